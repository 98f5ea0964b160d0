//! `flockwork up` runs a cluster of node processes on this machine until it is stopped.
//!
//! - The nodes listen on free ports of the loopback address. All other nodes get the address of the first one.
//! - `up` does not restart nodes, because people use it to see how a cluster reacts to the loss of a node. If a node
//!   ends, `up` prints the command that starts this node again. With `--max`, it does restart them (`elastic_cluster`).
//! - A user has at most one local cluster, because other commands find it without an address.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, note};
use flockwork_client::session::Session;
use flockwork_client::settings::config::Source;
use flockwork_client::settings::state::LocalCluster;
use flockwork_client::settings::values::named_resource;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::gpus::{self, GpuList};
use flockwork_model::time::duration;
use futures_util::FutureExt;
use futures_util::future::{join_all, select_all};
use serde::{Deserialize, Serialize};

use super::background_cluster;
use super::cluster_dir::ClusterDir;
use super::elastic_cluster::ElasticCluster;
use super::node_process::{Announcement, Launch, NodeProcess, shell_command};

/// How long a node may take to leave before it is killed.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);

/// The default of `--idle`.
const DEFAULT_IDLE: Duration = Duration::from_secs(60);

/// `flockwork up`.
#[derive(Debug, Clone, Args)]
pub struct UpArgs {
    /// Run in the background, and return when the cluster is ready; `flockwork down` stops it
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) nodes: u16,
    /// Start more nodes while jobs wait, up to this number in all
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) max: Option<u16>,
    /// How long an added node must be idle until it is removed [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = duration::parse, requires = "max")]
    pub(crate) idle: Option<Duration>,
    /// Directory for the data, which is kept and used again [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// How many jobs each node runs at once [default: one per processor]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,
    /// GPUs to share out among the nodes, as indexes or UUIDs such as 0,1, or none [default: all that this machine has]
    #[arg(long, value_name = "LIST|none")]
    pub(crate) gpus: Option<GpuList>,
    /// Another resource that jobs can reserve on each node, such as license=3. May be repeated
    #[arg(long = "resource", value_name = "NAME=N", value_parser = named_resource)]
    pub(crate) resources: Vec<(String, u32)>,
    /// Let clients simulate faults, for tests with `flockwork cut`
    #[arg(long)]
    pub(crate) enable_fault_injection: bool,
    /// Stop when standard input ends, so that no cluster outlives the program that started it
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
    /// Be the process that `up --detach` starts
    #[arg(long, hide = true)]
    pub(super) in_background: bool,
}

/// The line of JSON that `flockwork up -o json` prints when all nodes are ready.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadyCluster {
    /// The nodes, in the order of their names.
    nodes: Vec<Announcement>,
    /// Directory with the data and logs of the nodes.
    dir: PathBuf,
}

pub async fn up(session: &Session, args: &UpArgs) -> Outcome {
    if let Some(max) = args.max.filter(|max| *max < args.nodes) {
        let message = format!("--max {max} is below the {} nodes of the start", args.nodes);
        return Err(Failure::usage(message).with_hint("`--nodes` sets how many nodes start at once"));
    }
    refuse_second_cluster(session)?;
    if session.addresses.source == Source::Login && !args.in_background {
        note(
            "warning: you are logged in to another cluster, so your commands go there until you run `flockwork logout`",
        );
    }
    if args.detach {
        return background_cluster::start(session, args).await;
    }
    if args.in_background {
        background_cluster::leave_terminal()?;
    }
    let mut interrupts = Interrupts::listen()?;
    if args.until_stdin_closes {
        interrupts.watch_stdin();
    }
    let mut folder = match &args.dir {
        Some(dir) => ClusterDir::kept(dir)?,
        None => ClusterDir::temporary("up")?,
    };
    let found = tokio::select! {
        found = find_gpus(args.gpus.clone()) => found,
        () = interrupts.next() => return Ok(exit::CANCELLED),
    };
    found.warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    let gpus: GpuList = found.gpus.into_iter().flatten().collect();
    let gpus = gpus.split(args.max.unwrap_or(args.nodes).into());
    let launch = |number: u16| Launch {
        name: format!("node-{number}"),
        dir: folder.path().join(format!("node-{number}")),
        listen: None,
        http: None,
        seed: None,
        slots: args.slots,
        gpus: gpus.get(usize::from(number) - 1).cloned().unwrap_or_default(),
        resources: args.resources.clone(),
        is_permanent: number <= args.nodes,
        simulates_faults: args.enable_fault_injection,
    };
    let launches = (1..=args.nodes).map(launch);
    let mut nodes = tokio::select! {
        started = start_cluster(launches.collect()) => started?,
        () = interrupts.next() => return Ok(exit::CANCELLED),
    };
    refuse_second_cluster(session)?;
    let pid = i32::try_from(std::process::id()).map_err(|_| Failure::internal("this process has no usable id"))?;
    let addresses: Vec<String> = nodes.iter().map(|node| node.announcement.http_addr.clone()).collect();
    let local_cluster =
        LocalCluster { pid, addresses, dir: folder.path().to_owned(), is_temporary: args.dir.is_none() };
    let is_running = session.state.write_local_cluster(&local_cluster);
    if let Err(error) = &is_running {
        if args.in_background {
            return Err(Failure::internal(format!("`flockwork down` could not find this cluster: {error}")));
        }
        note(&format!("other commands need --addr to find this cluster: {error}"));
    }
    let ready = ReadyCluster {
        nodes: nodes.iter().map(|node| node.announcement.clone()).collect(),
        dir: folder.path().to_owned(),
    };
    let outcome = match ready.print(session.printer, args) {
        Ok(()) => match args.max {
            None => report_ended_nodes(&mut nodes, &mut interrupts).await,
            Some(max) => {
                let idle = args.idle.unwrap_or(DEFAULT_IDLE);
                let has_gpus_for_all = gpus.iter().all(|gpus| *gpus != GpuList::default());
                let permanent = args.nodes;
                let cluster =
                    ElasticCluster { nodes: &mut nodes, permanent, max, idle, has_gpus_for_all, launch: &launch };
                cluster.run(&mut interrupts).await
            }
        },
        Err(failure) => Err(failure),
    };
    // `down` has asked before its SIGTERM, and a program that owns the cluster wants it gone.
    let is_unasked = !interrupts.was_terminated() && !args.until_stdin_closes;
    if local_cluster.is_temporary && outcome.is_ok() && is_unasked {
        keep_for_uncollected_files(&mut folder, &local_cluster.addresses).await;
    }
    note("stopping the nodes; Ctrl-C again ends them at once");
    tokio::select! {
        () = stop_all(&mut nodes) => {}
        () = interrupts.urgent() => {
            for node in &mut nodes {
                // After an error, the node ends with this process.
                let _ = node.kill().await;
            }
        }
    }
    // `flockwork down` returns when the file is closed. A temporary directory must be gone by then.
    drop(folder);
    drop(is_running);
    outcome
}

/// Keeps a temporary directory that has the only copies of results, or may have them.
async fn keep_for_uncollected_files(folder: &mut ClusterDir, addresses: &[String]) {
    let why = match background_cluster::uncollected_jobs(addresses).await {
        Ok(None) => return,
        Ok(Some(jobs)) => format!("nobody has fetched the results of {jobs}"),
        Err(failure) => format!("cannot check for files to fetch ({})", failure.message),
    };
    folder.keep();
    note(&format!("{why}, so the data stays: `flockwork up --dir {}` starts it again", folder.path().display()));
}

/// Finds the GPUs of this machine, with a note if that takes more than a second.
async fn find_gpus(chosen: Option<GpuList>) -> gpus::Found {
    let mut finding = std::pin::pin!(gpus::find(chosen));
    if let Ok(found) = tokio::time::timeout(Duration::from_secs(1), &mut finding).await {
        return found;
    }
    note("waiting for nvidia-smi to list the GPUs");
    finding.await
}

fn refuse_second_cluster(session: &Session) -> Result<(), Failure> {
    let Some(running) = session.state.local_cluster() else { return Ok(()) };
    let message = format!("your local cluster already runs, with its data in {}", running.dir.display());
    Err(Failure::new(Kind::Failed, message).with_hint("`flockwork down` stops it"))
}

/// Starts the nodes. The first one founds the cluster, and the others get its address.
pub(crate) async fn start_cluster(launches: Vec<Launch>) -> Result<Vec<NodeProcess>, Failure> {
    let mut launches = launches.into_iter();
    let Some(first) = launches.next() else { return Ok(Vec::new()) };
    let first = NodeProcess::start(first).await?;
    let seed = first.announcement.cluster_addr.clone();
    let others = launches.map(|launch| NodeProcess::start(Launch { seed: Some(seed.clone()), ..launch }));
    let mut nodes = vec![first];
    for started in join_all(others).await {
        nodes.push(started?);
    }
    Ok(nodes)
}

/// Lets all nodes leave at the same time.
pub(crate) async fn stop_all(nodes: &mut [NodeProcess]) {
    let stops = nodes.iter_mut().map(async |node| {
        if let Err(error) = node.stop(LEAVE_TIMEOUT).await {
            note(&format!("cannot stop {}: {error}", node.name()));
        }
    });
    join_all(stops).await;
}

impl ReadyCluster {
    /// Prints the nodes, and commands to try.
    pub(crate) fn print(&self, printer: Printer, args: &UpArgs) -> Result<(), Failure> {
        match printer.form {
            OutputForm::Json | OutputForm::Jsonl => return Ok(printer.line(&serde_json::to_string(self)?)?),
            OutputForm::Id => {
                for node in &self.nodes {
                    printer.line(&node.node)?;
                }
                return Ok(());
            }
            OutputForm::Table | OutputForm::Wide => {}
        }
        let rows = self.nodes.iter().map(|node| {
            vec![
                node.name.clone(),
                node.node.clone(),
                format!("http://{}", node.http_addr),
                node.cluster_addr.clone(),
                node.pid.to_string(),
                self.dir.join(&node.name).join("log").display().to_string(),
            ]
        });
        printer.table(&["NODE", "ID", "HTTP", "CLUSTER", "PID", "LOG"], &[], rows.collect())?;
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node.http_addr.as_str()).collect();
        printer.message(&format!(
            "\nData in {} ({})\n\n\
             Open one of the addresses in a browser, or in {} terminal:\n",
            self.dir.display(),
            if args.dir.is_some() { "kept" } else { "removed at the end; --dir keeps it" },
            if args.detach { "any" } else { "another" },
        ))?;
        // A wrapped command could not be pasted.
        printer.line(&format!("  export FLOCKWORK_ADDR={}", addresses.join(",")))?;
        printer.message(&format!(
            "  flockwork run -- echo hello        # run a job and show its output\n  \
             flockwork submit -- sleep 30       # submit a job and print its id\n  \
             flockwork debug --watch            # do the nodes agree?\n  \
             {:<35}# kill a node; its jobs run again\n{}\n\
             {}",
            self.nodes.last().map(|node| format!("kill -9 {}", node.pid)).unwrap_or_default(),
            if args.enable_fault_injection {
                "  flockwork cut node-1               # simulate a network partition\n"
            } else {
                ""
            },
            if args.detach { "`flockwork down` stops all nodes." } else { "Ctrl-C stops all nodes." },
        ))?;
        Ok(())
    }
}

/// Prints a note for every node that ends. Returns when a signal arrives or no node is left.
async fn report_ended_nodes(nodes: &mut [NodeProcess], interrupts: &mut Interrupts) -> Outcome {
    let mut alive: Vec<usize> = (0..nodes.len()).collect();
    loop {
        let seed = alive.last().and_then(|at| nodes.get(*at)).map(|node| node.announcement.cluster_addr.clone());
        let ends: Vec<_> = nodes
            .iter_mut()
            .enumerate()
            .filter(|(at, _)| alive.contains(at))
            .map(|(at, node)| async move { (at, node.ended().await) }.boxed())
            .collect();
        if ends.is_empty() {
            return Err(Failure::new(Kind::Failed, "no node is left"));
        }
        let (at, end) = tokio::select! {
            ((at, end), _, _) = select_all(ends) => (at, end),
            () = interrupts.next() => return Ok(exit::SUCCESS),
        };
        alive.retain(|known| *known != at);
        let Some(node) = nodes.get(at) else { continue };
        let how = match end {
            Ok(status) => status.to_string(),
            Err(error) => format!("unknown exit status: {error}"),
        };
        note(&format!("{} ended ({how}); its log: {}", node.name(), node.log().display()));
        let seed = seed.filter(|seed| *seed != node.announcement.cluster_addr);
        note(&format!("to start it again: {}", shell_command(&node.relaunch(seed.as_deref()))));
    }
}
