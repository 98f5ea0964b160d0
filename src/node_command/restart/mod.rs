//! `Restarter` carries out the orders of `flockwork restart` and `flockwork upgrade` for the node of this process.
//!
//! - An order must be repeated. So a client that goes away leaves no node closed.
//! - A new binary replaces the installed one only after it has met the cluster. If it dies, the service starts the old one.

pub(super) mod check;
pub(crate) mod handover;
pub(super) mod link;

use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::handover::{Carried, Purpose};
use self::link::installed;
use super::announce::has_company;
use super::systemd::TimeoutExtension;
use flockwork_cli::{Interrupts, NodePlan, restart_command};
use flockwork_executor::Frozen;
use flockwork_io::binary;
use flockwork_io::log::{info, warn};
use flockwork_io::routes::has_address;
use flockwork_model::gpu::Gpu;
use flockwork_model::member::Status;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::restart::{AwaitedJob, ORDER_LEASE, RestartOrder, RestartState};
use flockwork_node::files::ClusterFiles;
use flockwork_node::handle::Handle;
use flockwork_node::restarts::{Order, Restarts};

/// How long a new binary may take to meet a member.
const TRIAL_TIME: Duration = Duration::from_secs(30);

const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The parts of the program that a restart passes on.
pub(super) struct Running<'a> {
    pub(super) plan: &'a NodePlan,
    pub(super) handle: Handle,
    pub(super) restarts: &'a Restarts,
    pub(super) listeners: Vec<OwnedFd>,
    pub(super) owns_localhost: bool,
    pub(super) gpus: Option<Vec<Gpu>>,
}

pub(super) struct Restarter<'a> {
    running: Running<'a>,
    orders: mpsc::Receiver<Order>,
    /// The handover from which this start comes.
    origin: Option<Carried>,
    /// Decides about this binary, and installs it.
    trial: Option<LocalBoxFuture<'static, Result<(), String>>>,
    lost_address: Option<std::net::SocketAddr>,
    pending: Option<Pending<'a>>,
    /// Why the last restart was given up, until the next order learns it.
    failure: Option<String>,
    awaited: watch::Sender<Vec<AwaitedJob>>,
    own_sha256: OnceCell<String>,
}

/// A restart that waits for its node.
struct Pending<'a> {
    purpose: Purpose,
    /// The order with the end of its lease. The node's own restarts have none.
    order: Option<(RestartOrder, Instant)>,
    settling: LocalBoxFuture<'a, io::Result<Frozen>>,
    _extension: TimeoutExtension,
}

impl<'a> Restarter<'a> {
    pub(super) fn new(running: Running<'a>, orders: mpsc::Receiver<Order>, origin: Option<Carried>) -> Self {
        let trial = origin.clone().map(|origin| judge_binary(running.handle.clone(), origin).boxed_local());
        let lost_address = running.restarts.lost_address;
        let (pending, failure, awaited, own_sha256) = Default::default();
        Self { running, orders, origin, trial, lost_address, pending, failure, awaited, own_sha256 }
    }

    /// Serves orders until the pods are frozen for a restart.
    pub(super) async fn until_frozen(&mut self) -> Frozen {
        loop {
            let lease_ends = self.pending.as_ref().and_then(|it| Some(it.order.as_ref()?.1));
            let lost_address = self.lost_address.filter(|_| self.pending.is_none() && self.trial.is_none());
            tokio::select! {
                Some((order, answer)) = self.orders.recv() => drop(answer.send(self.serve(order).await)),
                settled = when(self.pending.as_mut().map(|it| &mut it.settling)) => match settled {
                    Ok(frozen) => return frozen,
                    Err(error) => self.give_up(Some(error)),
                },
                () = when(lease_ends.map(sleep_until)) => self.give_up(None),
                verdict = when(self.trial.as_mut()) => {
                    self.trial = None;
                    verdict.unwrap_or_else(|failure| self.begin(Purpose::Rollback(failure), None));
                }
                () = sleep(ADDRESS_CHECK_INTERVAL), if lost_address.is_some() => self.return_to_address().await,
            }
        }
    }

    /// Moves back to the address of the previous start when the machine has it beside the present one, as with a late VPN.
    async fn return_to_address(&mut self) {
        let is_back = |lost: &mut _| has_address(*lost) && has_address(self.running.plan.listen.value);
        if let Some(address) = self.lost_address.take_if(is_back) {
            match check::run(&installed(), self.running.plan, true).await {
                Ok(()) => self.begin(Purpose::Move, None),
                Err(error) => warn!(%address, %error, "cannot return to the earlier address"),
            }
        }
    }

    async fn serve(&mut self, order: RestartOrder) -> Result<RestartState, RequestError> {
        let snapshot = self.running.handle.snapshot();
        let own = order
            .binary
            .as_ref()
            .map(|_| self.own_sha256.get_or_try_init(|| check::sha256(Path::new(binary::RUNNING))));
        let own = futures_util::future::OptionFuture::from(own).await.transpose().map_err(refusal)?;
        let mut state = RestartState {
            generation: snapshot.generation.0,
            version: snapshot.node_info.version.clone(),
            has_binary: order.binary.as_ref().is_some_and(|new| Some(&new.sha256) == own),
            is_ready: self.trial.is_none() && self.pending.is_none() && !snapshot.node_info.status.is_starting(),
            carried_jobs: self.origin.as_ref().map_or(0, |origin| origin.node.peer.pods()),
            awaited: self.awaited.borrow().clone(),
            failure: None,
        };
        if order.generation.is_some_and(|meant| meant != state.generation) {
            state.failure = match self.origin.as_ref().map(|origin| &origin.purpose) {
                None => Some("it has ended, and was started anew without its jobs".to_owned()),
                Some(Purpose::Rollback(failure)) => Some(format!("{failure}; it runs its old binary again")),
                Some(Purpose::Restart | Purpose::Upgrade(_) | Purpose::Move) => None,
            };
            return Ok(state);
        }
        if snapshot.node_info.status == Status::ReadOnly {
            return Err(
                refusal("its disk is full or does not finish writes").with_hint("`flockwork status` says which")
            );
        }
        self.failure.take().map_or(Ok(()), |failure| Err(refusal(failure)))?;
        match self.pending.as_mut().map(|pending| &mut pending.order) {
            Some(Some((known, lease_ends))) if *known == order => *lease_ends = Instant::now() + ORDER_LEASE,
            Some(None) => {}
            None if self.trial.is_some() => {}
            Some(Some(_)) | None => {
                self.give_up(None);
                let purpose = self.check(&order, state.has_binary).await?;
                if order.generation.is_some() {
                    self.begin(purpose, Some((order, Instant::now() + ORDER_LEASE)));
                }
            }
        }
        Ok(RestartState { is_ready: state.is_ready && self.pending.is_none(), ..state })
    }

    async fn check(&self, order: &RestartOrder, has_binary: bool) -> Result<Purpose, RequestError> {
        let Running { plan, handle, .. } = &self.running;
        let new_file =
            order.binary.as_ref().map(|new| binary::version_path(&installed(), &new.sha256)).filter(|it| !it.exists());
        let purpose = match &order.binary {
            Some(_) if has_binary && order.generation.is_none() => return Ok(Purpose::Restart),
            Some(_) if plan.settings.insecure.value => {
                return Err(refusal("it runs with --insecure, so it accepts no binary")
                    .with_hint("replace its binary, and run `flockwork restart`"));
            }
            Some(new) => Purpose::Upgrade(check::fetch(&ClusterFiles::new(handle.clone()), new, &installed()).await?),
            None => Purpose::Restart,
        };
        // A refused file must not displace a kept version.
        let remove = |_: &_| drop(new_file.map(std::fs::remove_file));
        self.check_program(&purpose).await.inspect_err(remove).map(|()| purpose)
    }

    async fn check_program(&self, purpose: &Purpose) -> Result<(), RequestError> {
        let has_gpu_jobs =
            self.running.handle.fresh_snapshot().await?.node_info.load.used.gpus.positions().next().is_some();
        check::run(&program_for(purpose), self.running.plan, has_gpu_jobs).await
    }

    fn begin(&mut self, purpose: Purpose, order: Option<(RestartOrder, Instant)>) {
        let (restarts, awaited) = (self.running.restarts, self.awaited.clone());
        let returns_jobs = order.as_ref().is_some_and(|(order, _)| order.now);
        let settling = async move { restarts.settle(returns_jobs, &awaited).await }.boxed_local();
        self.pending = Some(Pending { purpose, order, settling, _extension: TimeoutExtension::begin() });
    }

    /// Ends the restart that waits, so that the pods go on and the node takes jobs.
    pub(super) fn give_up(&mut self, error: Option<io::Error>) {
        if self.pending.take().is_some() {
            self.failure = error.map(|error| error.to_string());
            info!(error = self.failure, "the restart is given up");
            self.awaited.send_replace(Vec::new());
            self.running.restarts.cancel();
        }
    }

    /// Executes the next binary. Returns only if the node goes on. The future must not be dropped.
    pub(super) async fn restart(&mut self, mut frozen: Frozen, interrupts: &mut Interrupts) {
        let _extension = TimeoutExtension::begin();
        let Some(Pending { purpose, order, .. }) = self.pending.take() else { return };
        let outcome = self.hand_over(&purpose, &mut frozen, interrupts).await;
        tokio::task::spawn_blocking(|| drop(frozen));
        self.begin(purpose, order);
        outcome.unwrap_or_else(|error| self.give_up(Some(error)));
    }

    async fn hand_over(&self, purpose: &Purpose, frozen: &mut Frozen, interrupts: &mut Interrupts) -> io::Result<()> {
        let Running { plan, handle, restarts, listeners, owns_localhost, gpus } = &self.running;
        // The node may have waited for hours, and its settings or its binary may have changed.
        self.check_program(purpose).await.map_err(io::Error::other)?;
        let next = restart_command(&program_for(purpose)).map_err(|failure| io::Error::other(failure.message))?;
        let old_binary = frozen.files.add(File::open(binary::RUNNING)?)?;
        let listeners = listeners.iter().map(|listener| frozen.files.add(listener)).collect::<io::Result<_>>()?;
        let Some(node) = restarts.hand_over(frozen).await? else { return Ok(()) };
        info!(?purpose, pods = node.peer.pods(), "restarting");
        flockwork_io::handover::catch_stop_signals();
        if timeout(Duration::from_millis(1), interrupts.next()).await.is_ok() {
            flockwork_io::handover::request_stop();
        }
        let carried = Carried {
            node,
            listeners,
            owns_localhost: *owns_localhost,
            gpus: (plan.settings.gpus.value.clone(), gpus.clone()),
            purpose: purpose.clone(),
            had_company: has_company(&handle.snapshot()),
            installed: installed(),
            link: link::path().map(Path::to_owned),
            open_files_of_jobs: flockwork_io::open_files::limit_of_jobs(),
        };
        handover::execute(next, &carried, old_binary, &frozen.files)
    }
}

/// Installs a new binary when its node has met the cluster. An error says why the old one must come back.
async fn judge_binary(handle: Handle, origin: Carried) -> Result<(), String> {
    let Purpose::Upgrade(new) = origin.purpose else { return Ok(()) };
    let mut snapshots = handle.snapshots();
    let meeting =
        snapshots.wait_for(|it| !it.node_info.status.is_starting() && (has_company(it) || !origin.had_company));
    if !timeout(TRIAL_TIME, meeting).await.is_ok_and(|met| met.is_ok()) {
        return Err("the new binary has not met the cluster".to_owned());
    }
    let installing = tokio::task::spawn_blocking(move || binary::install(&new, &installed())).await;
    installing
        .map_err(io::Error::from)
        .flatten()
        .map_err(|error| format!("{} cannot be replaced: {error}", installed().display()))
}

fn program_for(purpose: &Purpose) -> PathBuf {
    if let Purpose::Upgrade(new) = purpose { new.clone() } else { installed() }
}

/// Without a future, waits for ever.
async fn when<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

fn refusal(why: impl ToString) -> RequestError {
    RequestError::new(ErrorCode::Conflict, why.to_string())
}
