//! `flockwork node` runs a node in this process until a signal stops it.
//!
//! - The HTTP listener is bound before the node starts, because other nodes need its address. It answers 503 until the
//!   node is ready.
//! - A node also answers clients on both loopback addresses. So commands on its machine need no address, and no job can
//!   answer for the name `localhost`.
//! - With `--idle-exit`, the node drains and leaves when it has been idle for that time and the others do not need it.
//! - With the first SIGTERM or Ctrl-C, the node leaves the cluster. The second one ends the process at once.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use super::restart::handover::{self, Purpose};
use super::restart::{Restarter, Running, check, link};
use flockwork_api::ApiConfig;
use flockwork_cli::{Failure, Interrupts, Kind, NodeArgs, NodePlan, Outcome, Session, docker_socket, exit, note};
use flockwork_executor::GuardProgram;
use flockwork_io::credentials::CredentialsError;
use flockwork_io::faults::Faults;
use flockwork_io::machine::Machine;
use flockwork_io::node_options::NodeOptions;
use flockwork_io::private::{self, Access};
use flockwork_io::{gpus, open_files, telemetry};
use flockwork_model::member::{Member, Status};
use flockwork_node::handle::Handle;
use flockwork_node::restarts::Inheritance;
use flockwork_node::{Node, StartError, Stopped};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{announce, only_when, systemd};
use flockwork_io::log::warn;

/// How long the HTTP server may take to finish its last answers after the node has left.
const HTTP_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) async fn serve(session: &Session, plan: &NodePlan, args: &NodeArgs) -> Outcome {
    if let Some(facts) = &args.check_restart {
        return check::answer(session.printer, plan, facts);
    }
    run(session, plan, args).await.inspect_err(|failure| handover::go_back(&failure.message))
}

async fn run(session: &Session, plan: &NodePlan, args: &NodeArgs) -> Outcome {
    let inherited =
        handover::inherited().map_err(|error| failed(format!("the record of the restart cannot be read: {error}")))?;
    link::remember(inherited.as_ref().and_then(|(carried, _)| carried.link.clone()));
    telemetry::init(args.log_format).map_err(|error| Failure::usage(error.to_string()))?;
    let mut interrupts = Interrupts::listen_as_node()?;
    if args.until_stdin_closes {
        interrupts.watch_stdin();
    }
    private::create_dir(&plan.settings.data_dir.value, Access::Passage).map_err(|error| {
        failed(format!("cannot create the directory {}: {error}", plan.settings.data_dir.value.display()))
    })?;
    let cannot_listen =
        |error| listen_failure(plan, format!("cannot listen for clients on {}: {error}", plan.http.value), &error);
    let (listeners, owns_localhost) = match &inherited {
        Some((carried, files)) => {
            carried.listeners(files, plan.http.value).await.map(|all| (all, carried.owns_localhost))
        }
        None => listen(plan, docker_socket(&plan.settings.docker)?).await,
    }
    .map_err(cannot_listen)?;
    let bound = listeners[0].local_addr().map_err(cannot_listen)?;
    let copies = listeners.iter().map(|listener| listener.as_fd().try_clone_to_owned().map_err(cannot_listen));
    let copies = copies.collect::<Result<_, _>>()?;
    let machine = Machine::new(&plan.settings.data_dir.value);
    let found = match inherited.as_ref().map(|(carried, _)| carried.gpus.clone()) {
        // The pods have their GPUs by the positions in this list.
        Some((chosen, gpus @ Some(_))) if chosen == plan.settings.gpus.value => {
            gpus::Found { gpus, warnings: Vec::new() }
        }
        Some(_) | None => gpus::find(plan.settings.gpus.value.clone()).await,
    };
    found.warnings.iter().for_each(|warning| warn!("{warning}"));
    let faults = if args.enable_fault_injection { Faults::armed() } else { Faults::disarmed() };
    let mut options =
        NodeOptions { faults: faults.clone(), ..plan.options(machine.capacity(), found.gpus.clone(), bound)? };
    let limit_of_jobs = inherited.as_ref().and_then(|(carried, _)| carried.open_files_of_jobs);
    open_files::raise_for(options.config.capacity.slots, limit_of_jobs);
    if !options.insecure && options.invite.is_none() {
        options.invite = session.state.local_invite().unwrap_or_else(|error| {
            note(&format!("further nodes on this machine need an invite to join this one: {error}"));
            None
        });
    }
    let data_dir = options.data_dir.clone();
    let (origin, (orders_to, orders)) = (inherited.as_ref().map(|(carried, _)| carried.clone()), mpsc::channel(1));
    let inheritance =
        inherited.map(|(it, files)| Inheritance { node: it.node, files, may_move: it.purpose == Purpose::Move });
    let (cause_to, cause) = watch::channel(format!("waiting for a seed: calling {}", options.seeds.join(", ")));
    let builder = Node::builder(options).guard(GuardProgram::ThisProgram).report_waiting(cause_to);
    let starting = builder.restartable(orders_to, inheritance).start();
    let started = tokio::select! {
        started = starting => started,
        never = flockwork_api::answer_while_waiting(&listeners, cause), if plan.waits_for_seed() => never,
        () = interrupts.next(), if plan.waits_for_seed() => return Ok(exit::SUCCESS),
    };
    if matches!(started, Err(StartError::NoMember(_) | StartError::NotAdmitted(_))) {
        plan.remember_failed_join();
    }
    let node = started.map_err(|error| start_failure(plan, &error))?;
    handover::finish();
    plan.remember();
    let handle = node.handle();
    let stop = CancellationToken::new();
    let config = ApiConfig {
        allowed_hosts: plan.host_names(),
        allows_localhost: owns_localhost || plan.settings.insecure.value,
        insecure: plan.settings.insecure.value,
        credentials: node.credentials(),
        faults,
        ..ApiConfig::default()
    };
    let mut serving = tokio::spawn(flockwork_api::serve(listeners, handle.clone(), config, stop.clone()));
    // This task ends with the node.
    tokio::spawn(systemd::report(handle.clone()));
    let is_first_start = origin.is_none();
    let restarts = node.restarts().expect("the builder was made restartable");
    let running =
        Running { plan, handle: handle.clone(), restarts, listeners: copies, owns_localhost, gpus: found.gpus };
    let mut restarter = Restarter::new(running, orders, origin);
    let mut duties = Box::pin(async {
        tokio::select! {
            ended = announce::when_ready(session.printer, &node, &data_dir, plan.settings.insecure.value), if is_first_start => ended,
            why = node.stopped() => Err(match why {
                Stopped::Refused(reason) => Failure::new(Kind::Refused, reason),
                Stopped::Left | Stopped::Failed(_) => failed(format!("the node stopped: {why}")),
            }),
            ended = &mut serving => Err(failed(format!("the HTTP server stopped: {ended:?}"))),
            () = drained_when_idle(&handle, plan.settings.idle_exit.value) => Ok(()),
            never = only_when::follow(&handle, plan.settings.only_when.value.as_deref()) => never,
        }
    });
    let ended = loop {
        tokio::select! {
            biased;
            () = interrupts.next() => break Ok(()),
            () = async {}, if flockwork_io::handover::must_stop() => break Ok(()),
            ended = &mut duties => break ended,
            frozen = restarter.until_frozen() => restarter.restart(frozen, &mut interrupts).await,
        }
    };
    let _extension = systemd::TimeoutExtension::begin();
    restarter.give_up(None);
    drop((restarter, duties));
    if ended.is_ok() {
        note("leaving the cluster; Ctrl-C again ends the node at once");
        tokio::select! {
            _ = node.shut_down() => {}
            () = interrupts.urgent() => return Ok(exit::CANCELLED),
        }
    }
    stop.cancel();
    // Connections that are still open after the timeout end with the process.
    let _ = tokio::time::timeout(HTTP_SHUTDOWN_TIMEOUT, serving).await;
    ended.map(|()| exit::SUCCESS)
}

/// Returns the listeners for clients, and whether they have both loopback addresses.
async fn listen(plan: &NodePlan, docker: Option<PathBuf>) -> std::io::Result<(Vec<TcpListener>, bool)> {
    let listener = match TcpListener::bind(plan.http.value).await {
        Err(_) if Node::remove_leftover_containers(&plan.settings.data_dir.value, docker).await => {
            TcpListener::bind(plan.http.value).await?
        }
        bound => bound?,
    };
    let (bound, mut listeners) = (listener.local_addr()?, vec![listener]);
    let owns_localhost = listen_on_loopback(bound, &mut listeners).await;
    Ok((listeners, owns_localhost))
}

/// Adds listeners for the loopback addresses that `bound` does not cover. Returns `false` if another program has one of them.
async fn listen_on_loopback(bound: SocketAddr, listeners: &mut Vec<TcpListener>) -> bool {
    // `[::]` includes IPv4, unless the machine has `net.ipv6.bindv6only`.
    let has_ipv4 =
        bound.is_ipv4() || listeners.iter().any(|first| SockRef::from(first).only_v6().is_ok_and(|only| !only));
    let is_covered = |ip: &IpAddr| {
        *ip == bound.ip() || bound.ip().is_unspecified() && if ip.is_ipv4() { has_ipv4 } else { bound.is_ipv6() }
    };
    let mut has_all = true;
    for ip in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into_iter().filter(|ip| !is_covered(ip)) {
        let local = SocketAddr::new(ip, bound.port());
        match TcpListener::bind(local).await {
            Ok(listener) => listeners.push(listener),
            // The machine has no IPv6.
            Err(error) if ip.is_ipv6() && error.kind() != ErrorKind::AddrInUse => {}
            Err(error) => {
                has_all = false;
                note(&format!(
                    "clients on this machine need the address {bound}, because {local} cannot be used: {error}"
                ));
            }
        }
    }
    has_all
}

fn start_failure(plan: &NodePlan, error: &StartError) -> Failure {
    let cannot_start = format!("the node cannot start: {error}");
    match error {
        StartError::Duplicate { .. } | StartError::Credentials(CredentialsError::OtherCluster { .. }) => {
            Failure::new(Kind::Refused, error.to_string())
        }
        StartError::NotAdmitted(reason) => {
            let mut failure = Failure::new(Kind::Refused, reason);
            failure.hint = plan.invite_hint();
            failure
        }
        StartError::NoMember(_) => Failure::new(Kind::Unreachable, error.to_string())
            .with_hint("this machine must reach the cluster port of a member by TCP: by default 7071, not 7070"),
        StartError::Listen { error, .. } => listen_failure(plan, cannot_start, error),
        StartError::Options(_)
        | StartError::Store(_)
        | StartError::Credentials(_)
        | StartError::Advertise { .. }
        | StartError::Executor(_)
        | StartError::Gossip(_) => failed(cannot_start),
    }
}

fn listen_failure(plan: &NodePlan, message: String, error: &std::io::Error) -> Failure {
    if error.kind() == ErrorKind::AddrInUse {
        failed(message).with_hint(plan.second_node_hint())
    } else {
        failed(message)
    }
}

fn failed(message: String) -> Failure {
    Failure::new(Kind::Failed, message)
}

/// Drains the node when no job has run on it for `idle`, and returns when it has drained.
///
/// At least one node stays. All nodes compute the same list of nodes that can leave. Shortly after a change, two lists can
/// differ, and all nodes may drain: they then take work again, and try once more.
async fn drained_when_idle(handle: &Handle, idle: Option<Duration>) {
    let Some(idle) = idle else { return std::future::pending().await };
    let mut snapshots = handle.snapshots();
    let mut is_leaving = false;
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let has_successor = flockwork_model::part_time::full_time_members(&snapshot.view)
            .any(|node| node.info.node != snapshot.node && Member::takes_work(node));
        let is_removable = snapshot.plan_scaling(idle, true).removable.contains(&snapshot.node);
        let status = snapshot.node_info.status;
        if status == Status::Draining && is_removable && snapshot.has_drained() {
            return;
        }
        if status == Status::Serving && is_removable && !is_leaving {
            note("no job has run here for a while: draining this node, and leaving the cluster then");
            is_leaving = handle.drain(true).await.is_ok();
        } else if status == Status::Draining && is_leaving && !has_successor {
            is_leaving = handle.drain(false).await.is_err();
        } else if status == Status::Serving && !is_removable {
            is_leaving = false;
        }
        if snapshots.changed().await.is_err() {
            // The node has stopped. `Node::stopped` returns the reason.
            return std::future::pending().await;
        }
    }
}
