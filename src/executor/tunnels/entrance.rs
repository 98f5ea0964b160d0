//! Holds what tunnels need to know about one pod, and closes the pod for them at its end.
//!
//! The driver closes the entrance before it reaps the pod's first process. So the id of that process is valid during a visit.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::container::RunningContainer;
use super::process_io::ProcessIo;
use crate::cgroups::pod_cgroups::PodCgroup;
use crate::launch::failure::could_not_start;
use crate::reaping::pod_marker::PodMarker;
use crate::supervision::pod_deadlines::Cause;
use flockwork_io::log::warn;
use flockwork_model::job::Submission;
use flockwork_model::pod::PodEnd;
use flockwork_model::spec::Spec;
use flockwork_model::tunnel::Terminal;

pub(super) const MAX_TUNNELS_OF_POD: usize = 64;

/// How long a job with a terminal holds its slots without a client.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the end of a pod waits for the killed commands of tunnels.
const VISITS_TIMEOUT: Duration = Duration::from_secs(3);

/// A pod that runs.
#[derive(Debug, Clone)]
pub(crate) enum Inside {
    /// The first process.
    Process(Pid),
    Container(Box<RunningContainer>),
}

/// The surroundings in which the first process of a pod has started.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Surroundings {
    pub(crate) environment: Vec<(OsString, OsString)>,
    pub(crate) cwd: PathBuf,
    pub(crate) cgroup: Option<PodCgroup>,
    pub(crate) has_own_mounts: bool,
    pub(crate) marker: PodMarker,
}

/// The way into one pod.
#[derive(Debug)]
pub(crate) struct Entrance {
    pub(crate) submission: Arc<Submission>,
    pub(crate) surroundings: OnceLock<Arc<Surroundings>>,
    inside: Mutex<Option<Inside>>,
    visits: TaskTracker,
    ended: CancellationToken,
    places: OnceLock<Arc<Semaphore>>,
    /// The terminal of the client that has attached to the job.
    terminal: OnceLock<Terminal>,
    client: Mutex<Option<oneshot::Sender<ProcessIo>>>,
    attached: Notify,
    /// The inode of the last listening socket that was found to belong to the pod.
    pub(super) own_listener: Mutex<Option<u32>>,
}

impl Entrance {
    pub(crate) fn new(submission: Arc<Submission>) -> Self {
        Self {
            submission,
            surroundings: OnceLock::new(),
            inside: Mutex::default(),
            visits: TaskTracker::new(),
            ended: CancellationToken::new(),
            places: OnceLock::new(),
            terminal: OnceLock::new(),
            client: Mutex::default(),
            attached: Notify::new(),
            own_listener: Mutex::default(),
        }
    }

    pub(crate) fn spec(&self) -> &Spec {
        &self.submission.spec
    }

    pub(super) fn places(&self) -> &Arc<Semaphore> {
        self.places.get_or_init(|| Arc::new(Semaphore::new(MAX_TUNNELS_OF_POD)))
    }

    /// A token that is cancelled when the pod has ended.
    pub(crate) fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    pub(crate) fn open(&self, inside: Inside) {
        *self.inside.lock() = Some(inside);
    }

    /// `None` for a container, and if the pod does not run.
    pub(crate) fn first_process(&self) -> Option<Pid> {
        match self.inside.lock().as_ref()? {
            Inside::Process(leader) => Some(*leader),
            Inside::Container(_) => None,
        }
    }

    /// Begins a visit, which lasts until the token is dropped. `None` if the pod does not run.
    pub(super) fn enter(&self) -> Option<(Inside, TaskTrackerToken)> {
        self.inside.lock().as_ref().map(|inside| (inside.clone(), self.visits.token()))
    }

    /// Refuses further visits, and waits until the commands of tunnels were killed.
    pub(crate) async fn close(&self) {
        *self.inside.lock() = None;
        self.ended.cancel();
        self.visits.close();
        if !self.visits.is_empty() && tokio::time::timeout(VISITS_TIMEOUT, self.visits.wait()).await.is_err() {
            warn!("a killed command of `flockwork exec` does not end");
        }
    }

    /// Makes a client the user of the job's terminal.
    pub(super) fn attach(&self, terminal: Terminal) -> Result<oneshot::Receiver<ProcessIo>, String> {
        if !self.spec().terminal || self.terminal.set(terminal).is_err() {
            return Err("the job has no terminal that waits for a client".to_owned());
        }
        let (client, started) = oneshot::channel();
        *self.client.lock() = Some(client);
        self.attached.notify_one();
        Ok(started)
    }

    /// Waits for the client of a job with a terminal.
    ///
    /// # Errors
    /// The pod was stopped, or no client came.
    pub(crate) async fn await_client(&self, stop: &CancellationToken) -> Result<(), PodEnd> {
        match tokio::time::timeout(ATTACH_TIMEOUT, stop.run_until_cancelled(self.attached.notified())).await {
            Ok(attached) => attached.ok_or_else(|| Cause::Stopped.before_start()),
            Err(_) => Err(could_not_start(126, "no client has attached to its terminal".to_owned())),
        }
    }

    /// The terminal with which the pod must start.
    pub(crate) fn terminal(&self) -> Option<&Terminal> {
        self.terminal.get()
    }

    /// Gives the terminal of the started pod to its client. If the client has left, the pod gets SIGHUP.
    pub(crate) fn hand_over(&self, process: ProcessIo) {
        if let Some(client) = self.client.lock().take() {
            drop(client.send(process));
        }
    }
}
