//! Runs a pod as a container of the local Docker daemon.
//!
//! Logs, limits, stops and reports work as for other pods. The steps:
//! 1. The node pulls the image if necessary, creates the container, attaches to its output, and starts it.
//! 2. If the pod must end, all its processes get SIGTERM, and the whole container SIGKILL after the grace period.
//! 3. After the end, the node asks Docker for the cause and removes the container.
//!
//! The container shares with its node only the network, so that it reaches the pod API on the loopback address, and two
//! directories, which are mounted below [`MOUNT_DIR`]. The first process in the container is Docker's init. It forwards
//! signals and reaps processes, which most programs do not do.
//!
//! Invariants and known limits:
//! - The guard learns the container's name before the container is created, so it can always remove the container.
//! - The container is removed in any case, even after an error at its creation: the daemon may have created it all the
//!   same.
//! - Docker reports the end by a signal as an exit code, like a shell. Codes from 129 to 159 are therefore reported as
//!   signals, even if the program itself exited with such a code.
//! - A container that Docker stops is interrupted, whatever its exit code. Its job runs again, and uses no retry.
//! - Containers can continue while the daemon does not answer. The node asks again for a while. Then it gives up the
//!   pod, and kills its processes by their marker if it has the permission.

use std::fs;
use std::future::Future;
use std::os::unix::fs::PermissionsExt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType, ResourcesUlimits,
};
use bollard::query_parameters::{
    AttachContainerOptions, CreateContainerOptions, CreateImageOptions, InspectContainerOptions, InspectImageOptions,
    StartContainerOptions, WaitContainerOptions,
};
use futures_util::{Stream, StreamExt};
use rustix::process::Signal;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::task::AbortOnDropHandle;

use super::container_activity;
use super::container_events;
use super::container_state::ContainerState;
use super::container_stop;
use super::docker::{self, call, error_text, status_of};
use super::docker_faults::{self, Request};
use super::podman_stop;
use super::process::{UNKILLABLE_TIMEOUT, read_checkpoint};
use crate::cgroups::open_cgroup::OpenCgroup;
use crate::cgroups::pod_cgroups;
use crate::context::Core;
use crate::files;
use crate::files::keep::{Keep, What, When};
use crate::files::unstored::{self, Stage};
use crate::files::work_dirs::WorkDir;
use crate::launch::account::Identity;
use crate::launch::failure::{could_not_start, node_cannot_start};
use crate::launch::gpu_access::{self, GpuVariables};
use crate::launch::permits::with_permit;
use crate::launch::{AttemptPaths, NODE_WAS_FROZEN, account_of, environment, job_variables, pod_access};
use crate::output::log::AttemptLog;
use crate::pod::Pod;
use crate::ranks;
use crate::reaping::pod_marker::{self, PodMarker};
use crate::sandbox::isolation::Isolation;
use crate::sandbox::seccomp;
use crate::sandbox::shares::Shares;
use crate::supervision::pod_deadlines::{Cause, PodDeadlines, StopStep};
use crate::supervision::shutdown;
use crate::supervision::{oom_kills, oom_scores};
use crate::tunnels::container::RunningContainer;
use crate::tunnels::docker_terminal;
use crate::tunnels::entrance::Inside;
use flockwork_io::crash_points::{self, CrashPoint};
use flockwork_io::log::{debug, warn};
use flockwork_io::machine::OwnGroups;
use flockwork_model::attempt::Exit;
use flockwork_model::blob::Blob;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::spec::{Limit, OnPartition, Pull, Spec};
use flockwork_model::wire::Stream as LogStream;

/// Directory in the container below which the shared directories are mounted.
const MOUNT_DIR: &str = "/flockwork";

/// Exit code of an attempt whose image or settings Docker rejects. The `docker` command uses the same code.
const REJECTED_EXIT_CODE: i32 = 125;

/// Maximum time without a progress message while an image is pulled.
const PULL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the rest of a container's output is read after its end.
const OUTPUT_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the node waits for Docker's last events about a container that has ended.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the node keeps asking a daemon that does not answer, and the pause between two questions.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Interval between two attempts to kill a container, until it has ended.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before the node attaches again to a running container whose output ended. It doubles after each try, up to the
/// second value. The output ends if the daemon restarts, or if the container closes it.
const REATTACH_DELAY: Duration = Duration::from_secs(1);
const MAX_REATTACH_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of received pieces of output that are written to the log together.
const MAX_PIECES_PER_WRITE: usize = 16;

/// The weight for the processor time of a job that must stay apart. The default is 1,024. With a much lower one, the container
/// would stand still while the node is busy.
const CPU_SHARES_APART: i64 = 128;

type Pieces = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;

/// A container and the client for its daemon.
struct Container<'a> {
    core: &'a Arc<Core>,
    client: bollard::Docker,
    mark: PodMarker,
    name: String,
    has_gpus: bool,
    is_podman: bool,
}

/// A container that has started.
struct Started {
    attached: AttachContainerResults,
    /// Docker's warnings about settings that it has dropped, such as a memory limit.
    warnings: Vec<String>,
}

/// How a container ended.
enum Ended {
    /// Exit code in the form of a shell.
    Code(i64),
    /// Exit code of a container that has ended while the daemon was away.
    CodeAfterAbsence(i64),
    /// Another client removed the container.
    Removed,
    /// The daemon does not answer any more, or the container does not end although it was killed.
    Unknown,
}

/// Runs the pod until its end.
pub(crate) async fn run(core: &Arc<Core>, pod: &Arc<Pod>, start: &PodStart) -> PodEnd {
    let Some(client) = core.docker.client() else { return node_cannot_start("Docker no longer answers on this node") };
    let mark = PodMarker { origin: core.origin.clone(), key: start.key };
    let has_gpus = gpu_access::device_request(start).is_some();
    let is_podman = match core.docker.is_podman(&client).await {
        Ok(is_podman) => is_podman,
        Err(error) => {
            core.docker.request_check();
            return node_cannot_start(&format!("Docker does not answer on this node: {}", error_text(&error)));
        }
    };
    let container = Container { core, client, name: docker::container_name(&mark), mark, has_gpus, is_podman };
    match container.prepare(pod, start).await {
        Ok(Started { attached, warnings }) => {
            let end = container.supervise(pod, start, attached).await;
            if !warnings.is_empty() {
                pod.add_note(Note::new(NoteKind::DockerWarning, format!("Docker warns: {}", warnings.join(" "))));
            }
            end
        }
        Err(end) => end,
    }
}

impl Container<'_> {
    /// Pulls the image, creates the container, attaches to its output, and starts it.
    async fn prepare(&self, pod: &Arc<Pod>, start: &PodStart) -> Result<Started, PodEnd> {
        let spec = &start.submission.spec;
        if self.has_gpus && self.is_podman {
            return Err(node_cannot_start("this node has Podman, which would ignore `gpus`: use a node with Docker"));
        }
        let core = self.core;
        let work_dir = files::fetch_inputs(core, pod, start).await?;
        let saved = read_checkpoint(self.core, start).await?;
        tokio::select! {
            biased;
            () = pod.stop.cancelled() => return Err(Cause::Stopped.before_start()),
            fetched = self.fetch_image(pod, spec, pod.sandbox.isolation()) => fetched?,
        }
        let Ok(permit) = self.core.launching.permits.acquire().await else {
            return Err(node_cannot_start("this node is shutting down"));
        };
        if pod.stop.is_cancelled() {
            return Err(Cause::Stopped.before_start());
        }
        let (core, kept, own_start) = (Arc::clone(self.core), Arc::clone(pod), start.clone());
        let making = tokio::task::spawn_blocking(move || {
            prepare_directories(&core, &kept, &own_start, saved.as_ref(), work_dir)
        });
        let mut body =
            with_permit(permit, making).await.map_err(|_| node_cannot_start("this node is shutting down"))??;
        if self.is_podman {
            podman_stop::hold_stops(&mut body);
        }
        let leased = (spec.on_partition == OnPartition::Pause).then_some(&self.mark);
        self.core.reaping.guard.add_container(&self.name, leased);
        let started = self.create_and_start(pod, body, leased.is_some()).await;
        if started.is_err() && !self.remove().await {
            self.kill_by_mark().await;
        }
        started
    }

    async fn create_and_start(&self, pod: &Pod, body: ContainerCreateBody, is_leased: bool) -> Result<Started, PodEnd> {
        let stdin = body.open_stdin == Some(true);
        let options = CreateContainerOptions { name: Some(self.name.clone()), ..CreateContainerOptions::default() };
        let created = call(self.client.create_container(Some(options), body)).await;
        let mut warnings = created.map_err(|error| self.failure(pod, &error))?.warnings;
        warnings.retain(|warning| !warning.is_empty());
        for warning in &warnings {
            warn!(job = %self.mark.key.job, warning, "Docker warns about a container");
        }
        let attached = if pod.spec().terminal {
            let path = format!("/containers/{}/attach?stream=1&stdin=1&stdout=1&stderr=1", self.name);
            call(docker_terminal::open(self.core.config.docker.as_deref(), &path, "")).await
        } else {
            call(self.client.attach_container(&self.name, Some(attach_options(stdin)))).await
        };
        let attached = attached.map_err(|error| self.failure(pod, &error))?;
        if pod.stop.is_cancelled() {
            return Err(Cause::Stopped.before_start());
        }
        // If the node was frozen before the container existed, the guard had nothing to kill.
        let was_frozen = || is_leased && self.core.was_frozen(pod);
        if was_frozen() {
            return Err(node_cannot_start(NODE_WAS_FROZEN));
        }
        let started = call(self.client.start_container(&self.name, None::<StartContainerOptions>)).await;
        started.map_err(|error| self.failure(pod, &error))?;
        if was_frozen() {
            return Err(PodEnd::KilledByGuard);
        }
        crash_points::pass(CrashPoint::Spawn);
        Ok(Started { attached, warnings })
    }

    /// Pulls the image if the pull policy requires it.
    async fn fetch_image(&self, pod: &Pod, spec: &Spec, isolation: Isolation) -> Result<(), PodEnd> {
        let image = spec.image.as_deref().unwrap_or_default();
        let is_there = match call(self.client.inspect_image(image, None::<InspectImageOptions>)).await {
            Ok(_) => true,
            Err(error) if status_of(&error) == Some(404) => false,
            Err(error) => return Err(self.failure(pod, &error)),
        };
        match (spec.pull, is_there) {
            (Pull::Missing | Pull::Never, true) => return Ok(()),
            (Pull::Never, false) => {
                let mut reason = format!("the image `{image}` is not on this node, and its pull policy is `never`");
                if isolation >= Isolation::Apart {
                    reason += "; the role submit pulls only official images: ask an administrator for `docker pull`";
                }
                return Err(could_not_start(REJECTED_EXIT_CODE, reason));
            }
            (Pull::Missing, false) | (Pull::Always, _) => {}
        }
        let options = CreateImageOptions { from_image: Some(with_tag(image)), ..CreateImageOptions::default() };
        let puller = self.client.clone().with_timeout(PULL_TIMEOUT);
        let mut words = std::pin::pin!(puller.create_image(Some(options), None, None));
        loop {
            let failed = match tokio::time::timeout(PULL_TIMEOUT, words.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(Ok(_))) => continue,
                // Docker also sends nothing while the registry of the image hangs.
                Ok(Some(Err(Error::RequestTimeoutError))) | Err(_) => {
                    format!("no data for {} seconds", PULL_TIMEOUT.as_secs())
                }
                Ok(Some(Err(error))) => match self.fault_of_node(Request::Pull, &error) {
                    Some(end) => return Err(end),
                    None => error_text(&error),
                },
            };
            return Err(could_not_start(REJECTED_EXIT_CODE, format!("the image `{image}` cannot be pulled: {failed}")));
        }
    }

    async fn supervise(&self, pod: &Arc<Pod>, start: &PodStart, attached: AttachContainerResults) -> PodEnd {
        let attached = self.open_entrance(pod, attached).await;
        pod.session.mark_started();
        pod.session.report_start();
        pod.activity.begin();
        let spec = &start.submission.spec;
        let mut watching = std::pin::pin!(async {
            let group = if pod.sandbox.isolation() >= Isolation::Apart { self.open_cgroup().await } else { None };
            let _watched = group.map(|group| self.core.sandboxing.monitor.watch(start.key.job, pod, group));
            container_activity::keep_sampling(&self.client, &self.name, &pod.activity).await;
        });
        let AttachContainerResults { output, input } = attached;
        let mut outputs = store_output(output, pod);
        let mut writing_input =
            std::pin::pin!(write_input(input, spec.stdin.as_ref().map_or(&[][..], |stdin| &stdin.0)));
        let mut ended = std::pin::pin!(self.wait());
        let mut deadlines = PodDeadlines::new(self.core.config.stop_grace, &pod.stop, &pod.session, spec);
        let (mut is_open, mut is_fed, mut pause) = (true, false, REATTACH_DELAY);
        let (mut ending, mut is_killed) = (None, false);
        let mut given_up = std::pin::pin!(async { tokio::time::sleep(UNKILLABLE_TIMEOUT).await });
        let mut asking = Box::pin(self.is_asked_to_end());
        let mut hanging = Box::pin(self.wait_for_hang(pod));
        let mut releasing = None;
        let mut was_asked = None;
        let how = loop {
            tokio::select! {
                biased;
                how = &mut ended => break how,
                step = deadlines.next_step() => {
                    is_killed |= matches!(step, StopStep::Kill);
                    if !is_killed {
                        Box::pin(crate::files::checkpoint_path::note_sigterm(self.core, pod, start.key, async {})).await;
                    }
                    ending = Some(self.start_stop_step(step));
                }
                // A process outside of the container can trace its processes, and so keep them from ending.
                () = &mut given_up, if is_killed => break Ended::Unknown,
                is_asked = &mut asking, if was_asked.is_none() => {
                    was_asked = Some(is_asked);
                    if is_asked {
                        pod.session.stopping.cancel();
                    }
                    if is_asked && self.is_podman {
                        let image = spec.image.clone().unwrap_or_default();
                        let release = podman_stop::release_stop(self.client.clone(), self.name.clone(), image);
                        releasing = Some(AbortOnDropHandle::new(self.core.tasks.spawn(release)));
                    }
                }
                never = &mut watching => never,
                () = &mut hanging, if !is_killed => {
                    pod.add_note(Note::new(NoteKind::EndReason, oom_kills::HUNG_VICTIM));
                    (ending, is_killed) = (Some(self.start_stop_step(StopStep::Kill)), true);
                }
                () = &mut outputs, if is_open => is_open = false,
                () = &mut writing_input, if !is_fed => is_fed = true,
                () = tokio::time::sleep(pause), if !is_open && !spec.terminal => {
                    pause = (pause * 2).min(MAX_REATTACH_DELAY);
                    let attaching = self.client.attach_container(&self.name, Some(attach_options(false)));
                    if let Ok(again) = call(attaching).await {
                        outputs = store_output(again.output, pod);
                        is_open = true;
                    }
                }
            }
        };
        pod.checkpoint_path.handle_exit();
        drop(ending);
        drop(releasing);
        let needs_last_events = !self.is_podman && deadlines.cause().is_none();
        if was_asked.is_none() && needs_last_events {
            was_asked = tokio::time::timeout(EVENTS_TIMEOUT, asking).await.ok();
        }
        if is_open && tokio::time::timeout(OUTPUT_CLOSE_TIMEOUT, &mut outputs).await.is_err() {
            debug!(job = %start.key.job, "the output of a container stayed open after its end");
        }
        let (exit, mut was_away) = match how {
            Ended::Code(code) => (exit_of(code), false),
            Ended::CodeAfterAbsence(code) => {
                let exit = exit_of(code);
                (exit, matches!(exit, Exit::Signal(_)) || !self.outlives_daemon().await)
            }
            Ended::Removed => (Exit::Signal(Signal::KILL.as_raw()), false),
            Ended::Unknown => {
                self.kill_by_mark().await;
                (Exit::Signal(Signal::KILL.as_raw()), true)
            }
        };
        let ends_with_node = deadlines.cause().is_none() && shutdown::has_interrupted(self.core, pod, exit).await;
        was_away |= !self.note_reason(pod, spec).await;
        self.remove().await;
        let is_killed = matches!(exit, Exit::Signal(_));
        if ends_with_node {
            return PodEnd::Stopped(exit);
        }
        if deadlines.cause().is_none() && (was_away || was_asked == Some(true)) {
            let cause = if was_away { "Docker stopped answering on this node" } else { "Docker stopped the container" };
            pod.add_note(Note::new(NoteKind::EndReason, format!("{cause} while the job ran")));
            return PodEnd::Stopped(exit);
        }
        if spec.on_partition == OnPartition::Pause
            && is_killed
            && self.core.was_frozen(pod)
            && let Some(end) = self.core.outcome_if_killed_by_guard(pod, start.key, deadlines.cause()).await
        {
            return end;
        }
        Cause::end(deadlines.cause(), exit)
    }

    /// Returns when the container hangs after an OOM kill.
    async fn wait_for_hang(&self, pod: &Pod) {
        let state = || ContainerState::of(self.core.config.docker.as_deref(), &self.name);
        while !(pod.activity.seems_hung() && state().await.is_ok_and(|state| state.oom_killed)) {
            tokio::time::sleep(container_activity::MAX_INTERVAL).await;
        }
    }

    /// Returns `true` when the daemon stops the container.
    async fn is_asked_to_end(&self) -> bool {
        if self.is_podman {
            podman_stop::wait_for_stop(self.core.config.docker.as_deref(), &self.name).await;
            return true;
        }
        container_events::is_asked_to_end(&self.client, &self.name).await
    }

    /// Lets tunnels into the container. Returns the streams for the log, which are empty if a client gets the terminal.
    async fn open_entrance(&self, pod: &Pod, attached: AttachContainerResults) -> AttachContainerResults {
        let (client, name, marker) = (self.client.clone(), self.name.clone(), self.mark.clone());
        let running = RunningContainer {
            client,
            socket: self.core.config.docker.clone(),
            name,
            marker,
            ended: pod.entrance.ended().clone(),
        };
        pod.entrance.open(Inside::Container(Box::new(running.clone())));
        let Some(terminal) = pod.entrance.terminal() else { return attached };
        pod.entrance.hand_over(running.terminal(attached, terminal.size).await);
        AttachContainerResults { output: Box::pin(futures_util::stream::empty()), input: Box::pin(tokio::io::sink()) }
    }

    /// Opens the container's control group of version 2, if this node sees one.
    async fn open_cgroup(&self) -> Option<OpenCgroup> {
        let found = call(self.client.inspect_container(&self.name, None::<InspectContainerOptions>)).await.ok()?;
        let (id, process) = (found.id?, found.state?.pid?);
        let open = move || {
            let dir = OwnGroups::of_process(&process.to_string()).unified?;
            // If the node runs in a container itself, the number means another process here.
            dir.to_string_lossy().contains(&id).then(|| OpenCgroup::open(&dir).ok())?
        };
        tokio::task::spawn_blocking(open).await.ok()?
    }

    /// Returns when the container has ended.
    async fn wait(&self) -> Ended {
        loop {
            let options = WaitContainerOptions { condition: "not-running".to_owned() };
            let heard = std::pin::pin!(self.client.wait_container(&self.name, Some(options))).next().await;
            // Podman sends nothing before the end.
            let is_timeout = matches!(heard, Some(Err(Error::RequestTimeoutError)));
            let code = match heard {
                Some(Ok(answer)) => Some(answer.status_code),
                Some(Err(Error::DockerContainerWaitError { code, .. })) => Some(code),
                Some(Err(error)) if status_of(&error) == Some(404) => return Ended::Removed,
                Some(Err(_)) | None => None,
            };
            // A busy Podman answers -1 for a container that has an exit code.
            if let Some(code @ 0..) = code {
                return Ended::Code(code);
            }
            let state = match tokio::time::timeout(DAEMON_TIMEOUT, self.wait_for_state()).await {
                Ok(Some(state)) => state,
                Ok(None) => return Ended::Removed,
                Err(_) => return Ended::Unknown,
            };
            if state.has_ended() {
                let was_away = code.is_none() && !is_timeout;
                return match state.exit_code() {
                    Some(code) if was_away => Ended::CodeAfterAbsence(code),
                    Some(code) => Ended::Code(code),
                    None => Ended::Unknown,
                };
            }
        }
    }

    /// Asks until the daemon answers. `None` if the container is removed.
    async fn wait_for_state(&self) -> Option<ContainerState> {
        loop {
            self.core.docker.request_check();
            tokio::time::sleep(RETRY_DELAY).await;
            match ContainerState::of(self.core.config.docker.as_deref(), &self.name).await {
                Ok(state) => return Some(state),
                Err(error) if status_of(&error) == Some(404) => return None,
                Err(_) => {}
            }
        }
    }

    /// Whether a restart of the daemon leaves its containers alone.
    async fn outlives_daemon(&self) -> bool {
        self.is_podman || call(self.client.info()).await.is_ok_and(|info| info.live_restore_enabled == Some(true))
    }

    /// Starts a task that asks the container to end, or kills it. The caller drops the task when the container has
    /// ended.
    fn start_stop_step(&self, step: StopStep) -> AbortOnDropHandle<()> {
        let (client, name, mark) = (self.client.clone(), self.name.clone(), self.mark.clone());
        let ending = async move {
            match step {
                StopStep::AskToEnd => container_stop::ask_to_end(&client, &name).await,
                StopStep::Kill => loop {
                    if let Err(error) = container_stop::send(&client, &name, "SIGKILL").await {
                        debug!(name, error = %error_text(&error), "Docker cannot kill a container");
                        kill_by_mark(mark.clone()).await;
                    }
                    tokio::time::sleep(KILL_INTERVAL).await;
                },
            }
        };
        AbortOnDropHandle::new(self.core.tasks.spawn(ending))
    }

    async fn kill_by_mark(&self) {
        kill_by_mark(self.mark.clone()).await;
    }

    /// Asks Docker why the container ended, and stores the reason as a note for people. Returns whether the daemon
    /// answers.
    async fn note_reason(&self, pod: &Pod, spec: &Spec) -> bool {
        let state = match ContainerState::of(self.core.config.docker.as_deref(), &self.name).await {
            Ok(state) => state,
            Err(error) => return status_of(&error).is_some(),
        };
        if state.oom_killed {
            let has_limit = spec.memory.bytes > 0;
            let killed = "the kernel killed a process of the container";
            let limit = format!("the container reached its limit of {}, and the kernel killed a process", spec.memory);
            oom_kills::mark_victim(self.core, pod, has_limit, if has_limit { &limit } else { killed });
        } else if !state.error.is_empty() {
            pod.add_note(Note::new(NoteKind::EndReason, state.error));
        }
        true
    }

    /// Removes the container, also from the guard's list. Returns whether it is removed.
    async fn remove(&self) -> bool {
        let is_gone = self.core.docker.remove(&self.client, &self.name).await;
        if is_gone {
            self.core.reaping.guard.remove_container(&self.name);
        }
        is_gone
    }

    /// The end of a pod for which Docker cannot create or start a container.
    fn failure(&self, pod: &Pod, error: &Error) -> PodEnd {
        self.fault_of_node(Request::Start { has_gpus: self.has_gpus }, error).unwrap_or_else(|| {
            let reason = format!("Docker rejects the container: {}", error_text(error));
            pod.add_note(Note::new(NoteKind::RejectedContainer, &reason));
            could_not_start(REJECTED_EXIT_CODE, reason)
        })
    }

    /// The end of the pod if this node has caused the error.
    fn fault_of_node(&self, request: Request, error: &Error) -> Option<PodEnd> {
        if !docker_faults::is_answer(error) {
            self.core.docker.request_check();
        }
        let fault = docker_faults::fault_of_node(request, error)?;
        Some(node_cannot_start(&format!("{fault}: {}", error_text(error))))
    }
}

async fn kill_by_mark(mine: PodMarker) {
    // Blocks, because it reads the environment of every process. If a shutdown interrupts it, the guard or the next
    // check of Docker finds the rest.
    let _ = tokio::task::spawn_blocking(move || pod_marker::kill_marked(|mark| *mark == mine).len()).await;
}

/// Creates the pod's work directory, and describes its container for Docker. Blocks.
fn prepare_directories(
    core: &Core,
    pod: &Pod,
    start: &PodStart,
    saved: Option<&Blob>,
    work_dir: Option<WorkDir>,
) -> Result<ContainerCreateBody, PodEnd> {
    let spec = &start.submission.spec;
    let work_dir = work_dir.map_or_else(|| core.work_dirs.take(spec), Ok)?;
    let dirs = [(work_dir.own(), "tmp"), (work_dir.exchange(), "exchange")];
    let isolation = pod.sandbox.isolation();
    let account = if isolation >= Isolation::Apart { account_of(core, pod, spec, &work_dir) } else { Ok(None) };
    let checkpoint_file = work_dir.checkpoint_file();
    // A result in `..` would otherwise go with the container.
    let what = pod.keep().what;
    let above = (what == What::Changes || what == What::ChangesOnNode && spec.has_input_files())
        .then(|| work_dir.above_container());
    // `cwd` is set only here.
    let _ = pod.facts.cwd.set(work_dir.own());
    pod.keep_work_dir(work_dir);
    unstored::record(pod, start.key, Stage::Running);
    // Only Docker knows the container's user, so every user gets access. The parent directory keeps out other users of
    // this machine.
    let open_up = |path: &std::path::Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    let opened = dirs.iter().try_for_each(|(dir, _)| open_up(dir, 0o777));
    // Docker would create the places for the mounts as root, and a node without root could not remove them.
    let make_above = |above: &std::path::PathBuf| {
        dirs.iter().try_for_each(|(_, name)| fs::create_dir_all(above.join(name)))?;
        open_up(above, 0o777)
    };
    opened.and_then(|()| above.iter().try_for_each(make_above)).map_err(|error| {
        node_cannot_start(&format!("cannot make the work directory accessible to the job: {error}"))
    })?;
    if let Some(saved) = saved {
        let written = fs::write(&checkpoint_file, saved.bytes()).and_then(|()| open_up(&checkpoint_file, 0o644));
        written.map_err(|error| node_cannot_start(&format!("the checkpoint cannot be written: {error}")))?;
    }
    ranks::variables::write_files(start, &dirs[1].0)
        .map_err(|error| node_cannot_start(&format!("the file with the hosts cannot be written: {error}")))?;
    let account = account?;
    // If the image decides about the user, the node needs no rights of its own either.
    pod.sandbox.set_container_user(account.as_ref().map_or(Identity::NOBODY, |account| account.rights.identity));
    let user = match account {
        // The image could give the name of this user to root. Root in a container may do everything on its node, because
        // both share the network. Further groups are left out, because they could open device files of the image.
        Some(account) => Some(format!("{}:{}", account.rights.identity.uid, account.rights.identity.gid)),
        None => spec.user.clone(),
    };
    let access = pod_access::variables(&core.config, &pod.api_token, start.key.job, spec, true)?;
    let mounts = dirs.iter().map(|(dir, name)| Mount {
        typ: Some(MountType::BIND),
        source: Some(dir.to_string_lossy().into_owned()),
        target: Some(format!("{MOUNT_DIR}/{name}")),
        ..Mount::default()
    });
    let [(own, _), _] = &dirs;
    let data = files::data_mounts(pod, spec, own).into_iter().map(|(source, path)| Mount {
        typ: Some(MountType::BIND),
        target: Some(format!("{MOUNT_DIR}/tmp/{}", path.strip_prefix(own).unwrap_or(&path).display())),
        source: Some(source.to_string_lossy().into_owned()),
        read_only: Some(true),
        ..Mount::default()
    });
    let above = above.map(|dir| Mount {
        typ: Some(MountType::BIND),
        source: Some(dir.to_string_lossy().into_owned()),
        target: Some(MOUNT_DIR.to_owned()),
        ..Mount::default()
    });
    let mounts = above.into_iter().chain(mounts).chain(data);
    let places = AttemptPaths {
        checkpoint: format!("{MOUNT_DIR}/exchange/checkpoint").into(),
        result: format!("{MOUNT_DIR}/exchange/result").into(),
        tmp: format!("{MOUNT_DIR}/tmp").into(),
    };
    let variables = job_variables(core, pod, start, places);
    let access = access.iter().map(|(name, value)| (name.as_str(), value.into()));
    let variables = access.chain(variables.iter().map(|(name, value)| (*name, value.to_string_lossy())));
    let variables = variables.chain(pod.entrance.terminal().map(|terminal| ("TERM", terminal.name.as_str().into())));
    Ok(ContainerCreateBody { user, ..container_request(core, start, isolation, mounts.collect(), variables) })
}

/// The request to create the container.
fn container_request<'a>(
    core: &Core,
    start: &PodStart,
    isolation: Isolation,
    mounts: Vec<Mount>,
    variables: impl Iterator<Item = (&'a str, std::borrow::Cow<'a, str>)>,
) -> ContainerCreateBody {
    let spec = &start.submission.spec;
    let mark = PodMarker { origin: core.origin.clone(), key: start.key };
    let labels = [
        (docker::LABEL_OF_DIRECTORY, format!("{:016x}", core.origin.directory)),
        (docker::LABEL_OF_POD, mark.to_string()),
        (docker::LABEL_OF_JOB, start.key.job.to_string()),
        (docker::LABEL_OF_ATTEMPT, start.number.to_string()),
        (docker::LABEL_OF_NODE, core.node_name().to_owned()),
    ];
    let gpus = GpuVariables::of_container(start);
    let text = |(name, value): (&str, String)| format!("{name}={value}");
    let of_rank = ranks::variables::defaults(start, &std::path::Path::new(MOUNT_DIR).join("exchange"));
    let env = environment::shared_threads(start).into_iter().chain(environment::defaults_for_programs(start));
    let env = env.chain(gpus.defaults).chain(of_rank).map(text);
    let env = env.chain(spec.variables().map(|(name, value)| format!("{name}={value}")));
    let env = env.chain(gpus.fixed.into_iter().map(text));
    let has_files = spec.has_input_files() || Keep::of(spec).when != When::Never;
    let has_input = spec.terminal || spec.stdin.as_ref().is_some_and(|stdin| !stdin.0.is_empty());
    let is_root = spec.user.as_ref().is_some_and(|user| matches!(user.split(':').next(), Some("root" | "0")));
    let is_apart = isolation >= Isolation::Apart;
    ContainerCreateBody {
        image: spec.image.clone(),
        cmd: (!spec.command.is_empty()).then(|| spec.command.clone()),
        // If a variable is set twice, the last value counts.
        env: Some(env.chain(variables.map(|(name, value)| format!("{name}={value}"))).collect()),
        // The job finds its input files, and leaves its output files, in its own directory.
        working_dir: spec.cwd.clone().or_else(|| has_files.then(|| format!("{MOUNT_DIR}/tmp"))),
        labels: Some(labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()),
        // Counts if Docker stops the container on its own.
        stop_timeout: spec.stop_grace.map(|grace| grace.as_secs().cast_signed()),
        tty: spec.terminal.then_some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        attach_stdin: Some(has_input),
        open_stdin: Some(has_input),
        stdin_once: Some(has_input),
        // Docker would run the check of the image beside the job, and no node reads its result.
        healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() }),
        host_config: Some(HostConfig {
            network_mode: Some("host".to_owned()),
            mounts: Some(mounts),
            device_requests: gpu_access::device_request(start).map(|request| vec![request]),
            init: Some(true),
            security_opt: is_apart.then(|| security_options(isolation, is_root)),
            // Files of an image can carry capabilities, which `no-new-privileges` does not always stop.
            cap_drop: (is_apart && !is_root).then(|| vec!["ALL".to_owned()]),
            oom_score_adj: Some(oom_scores::of_job(spec, isolation).into()),
            cpu_shares: is_apart.then_some(CPU_SHARES_APART),
            // The node reads the output and keeps it in its own log.
            log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
            ulimits: Some(spec.limits.iter().map(|(limit, value)| ulimit(*limit, *value)).collect()),
            ..limits(spec, isolation, core.sandboxing.shares)
        }),
        ..ContainerCreateBody::default()
    }
}

/// The security options for the container of a job that must stay apart.
fn security_options(isolation: Isolation, is_root: bool) -> Vec<String> {
    // The profile is for processes without capabilities.
    let profile =
        (isolation >= Isolation::Confined && !is_root).then(|| format!("seccomp={}", seccomp::container_profile()));
    // Otherwise a program of the image could make itself root.
    ["no-new-privileges".to_owned()].into_iter().chain(profile).collect()
}

/// Limits of the container's control group. CPU and memory that the job does not request are not limited, except for the
/// memory of a job that must stay apart.
fn limits(spec: &Spec, isolation: Isolation, shares: Shares) -> HostConfig {
    let of_others = if isolation >= Isolation::Apart { shares.memory.bytes } else { 0 };
    let memory = [spec.memory.bytes, of_others].into_iter().filter(|bytes| *bytes > 0).min();
    let memory = memory.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
    let cpu_quota = pod_cgroups::cpu_quota_us(spec, isolation);
    HostConfig {
        memory,
        // Limit for memory and swap together, so the container gets no swap.
        memory_swap: memory,
        // Docker's 64 MiB are too little for PyTorch. Only used pages take memory, and they count towards the limit.
        shm_size: memory.or_else(|| i64::try_from(shares.memory.bytes).ok().filter(|bytes| *bytes > 0)),
        // The container's user may be root, for whom the ulimit has no effect. One more process for Docker's init.
        pids_limit: shares.process_limit(spec, isolation).map(|most| i64::try_from(most).unwrap_or(i64::MAX - 1) + 1),
        cpu_period: cpu_quota.and(Some(pod_cgroups::CPU_PERIOD_US)),
        cpu_quota,
        ..HostConfig::default()
    }
}

fn ulimit(limit: Limit, value: u64) -> ResourcesUlimits {
    let name = match limit {
        Limit::AddressSpace => "as",
        Limit::CoreSize => "core",
        Limit::CpuTime => "cpu",
        Limit::FileSize => "fsize",
        Limit::OpenFiles => "nofile",
        Limit::Processes => "nproc",
    };
    let value = i64::try_from(value).unwrap_or(i64::MAX);
    ResourcesUlimits { name: Some(name.to_owned()), soft: Some(value), hard: Some(value) }
}

/// Adds the tag `latest` if there is none. Otherwise Docker would pull all tags of the image.
fn with_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

fn attach_options(stdin: bool) -> AttachContainerOptions {
    AttachContainerOptions { stdin, stdout: true, stderr: true, stream: true, ..AttachContainerOptions::default() }
}

fn exit_of(code: i64) -> Exit {
    match i32::try_from(code) {
        Ok(code @ 129..=159) => Exit::Signal(code - 128),
        Ok(code) => Exit::Code(code),
        Err(_) => Exit::Code(REJECTED_EXIT_CODE),
    }
}

/// Stores the container's output in the log until the output ends.
fn store_output(output: Pieces, pod: &Pod) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(store_pieces(output, Arc::clone(pod.own_output())))
}

async fn store_pieces(output: Pieces, log: Arc<AttemptLog>) {
    let mut pieces = output.ready_chunks(MAX_PIECES_PER_WRITE);
    let mut has_warned = false;
    while let Some(some) = pieces.next().await {
        // Consecutive pieces of the same output are written together.
        let (mut joined, mut is_over) = (Vec::<(LogStream, Vec<u8>)>::new(), false);
        for piece in some {
            let (stream, message) = match piece {
                Ok(LogOutput::StdOut { message } | LogOutput::Console { message }) => (LogStream::Stdout, message),
                Ok(LogOutput::StdErr { message }) => (LogStream::Stderr, message),
                Ok(LogOutput::StdIn { .. }) => continue,
                Err(error) => {
                    debug!(error = %error_text(&error), "cannot read more output of a container");
                    is_over = true;
                    continue;
                }
            };
            match joined.last_mut() {
                Some((last, bytes)) if *last == stream => bytes.extend_from_slice(&message),
                Some(_) | None => joined.push((stream, message.to_vec())),
            }
        }
        for (stream, bytes) in joined {
            if let (Err(error), _) = log.write(stream, bytes).await
                && !std::mem::replace(&mut has_warned, true)
            {
                warn!(%error, "cannot write the output of a pod to disk");
            }
        }
        if is_over {
            return;
        }
    }
}

/// Writes the pod's input and ends it. If the pod closes its input early, the rest is dropped. The connection also
/// carries the output, so it stays open in the other direction.
async fn write_input(mut pipe: Pin<Box<dyn AsyncWrite + Send>>, input: &[u8]) {
    if input.is_empty() {
        return;
    }
    let fed = async {
        pipe.write_all(input).await?;
        pipe.shutdown().await
    };
    if let Err(error) = fed.await {
        debug!(%error, "a container did not read all of its input");
    }
}
