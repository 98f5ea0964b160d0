//! `flockwork pod run-tasks` runs the tasks of a job that has several, one after the other.
//!
//! The node starts this program instead of the job's command, with the spec of the job as standard input. The tasks share
//! the job's directory, output and limits.
//!
//! The program regularly saves a checkpoint with the tasks that have ended. After a loss of the node, the next attempt runs
//! only the others. After a failure, a retry runs only those that have failed.
//!
//! If the kernel kills a task for lack of memory, the program requeues its job, and the node then runs fewer such jobs. After
//! `lost_limit` requeues, a killed task counts as failed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use parking_lot::{Mutex, MutexGuard};

use flockwork_io::machine::MemoryKills;
use flockwork_model::array::{numbers_of, range_text, task_spec};
use flockwork_model::encoding::is_default;
use flockwork_model::spec::Spec;
use flockwork_views::spec_and_unknown_fields;
use serde::{Deserialize, Serialize};
use serde_json::json;
use signal_hook::consts::{SIGKILL, SIGTERM};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::PodApi;

/// The exit code of a task that has lost a process to the OOM killer.
const KILLED: u8 = (SIGNAL_CODE + SIGKILL) as u8;
/// How often the progress and the checkpoint are sent, if tasks have ended. Each report costs the owner a commit.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time from the start or a report to the report of a failure. So short jobs and series of failures stay cheap.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The checkpoints take at most this part of the run time.
const MAX_SHARE_OF_REPORTS: u32 = 20;

/// The exit code of a program that was not found, as in shells.
const NOT_FOUND: u8 = 127;
/// The exit code of a program that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;
/// After the end by a signal, the exit code is this number plus that of the signal, as in shells.
const SIGNAL_CODE: i32 = 128;

/// The variables for checkpoints and results. A job has only one of each, and its tasks would replace them.
const VARIABLES_OF_THE_JOB: [&str; 4] =
    ["FLOCKWORK_POD_URL", "FLOCKWORK_POD_TOKEN", "FLOCKWORK_CHECKPOINT_FILE", "FLOCKWORK_RESULT_FILE"];

/// The content of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
struct Checkpoint {
    /// The numbers of the tasks that have succeeded, as a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    succeeded: Option<String>,
    /// The exit codes of the tasks that have failed, by number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    failed: BTreeMap<u32, u8>,
    #[serde(skip_serializing_if = "is_default")]
    memory_kills: u32,
}

/// The tasks that have ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct EndedTasks {
    succeeded: BTreeSet<u32>,
    /// The exit codes, by number.
    failed: BTreeMap<u32, u8>,
    /// How often the job has started again because a task was killed.
    memory_kills: u32,
}

impl EndedTasks {
    /// Reads the checkpoint of an earlier attempt. Without one, no task has ended.
    fn read() -> Result<Self, Failure> {
        let Some(file) = std::env::var_os("FLOCKWORK_CHECKPOINT_FILE") else { return Ok(Self::default()) };
        let wrong = |why: String| Failure::internal(format!("cannot read the checkpoint of the tasks: {why}"));
        let text = match std::fs::read(file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(wrong(error.to_string())),
        };
        let Checkpoint { succeeded, failed, memory_kills } =
            serde_json::from_slice(&text).map_err(|error| wrong(error.to_string()))?;
        let succeeded = succeeded.as_deref().map(numbers_of).transpose().map_err(|invalid| wrong(invalid.message))?;
        Ok(Self { succeeded: succeeded.unwrap_or_default().into_iter().collect(), failed, memory_kills })
    }

    fn has(&self, number: u32) -> bool {
        self.succeeded.contains(&number) || self.failed.contains_key(&number)
    }

    fn count(&self) -> usize {
        self.succeeded.len() + self.failed.len()
    }

    fn add(&mut self, number: u32, code: u8) {
        if code == exit::SUCCESS {
            self.succeeded.insert(number);
        } else {
            self.failed.insert(number, code);
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        let succeeded: Vec<u32> = self.succeeded.iter().copied().collect();
        Checkpoint {
            succeeded: Some(range_text(&succeeded)).filter(|range| !range.is_empty()),
            failed: self.failed.clone(),
            memory_kills: self.memory_kills,
        }
    }
}

/// Says when the next report is due.
#[derive(Debug)]
struct ReportTimer {
    interval: Duration,
    task_has_failed: Notify,
}

impl ReportTimer {
    fn of(spec: &Spec) -> Self {
        // The tasks cannot send heartbeats, so only the reports keep such a job alive.
        let interval = if spec.heartbeat_timeout.is_some() { MIN_REPORT_INTERVAL } else { REPORT_INTERVAL };
        Self { interval, task_has_failed: Notify::new() }
    }

    fn handle_failure(&self) {
        self.task_has_failed.notify_one();
    }

    /// Waits for the interval or for a failure, and at least for `min_pause`.
    async fn wait(&self, min_pause: Duration) {
        sleep(min_pause).await;
        let _ = timeout(self.interval.saturating_sub(min_pause), self.task_has_failed.notified()).await;
    }
}

/// Sends reports to the node while the tasks run.
#[derive(Debug)]
struct Reporter {
    api: PodApi,
    total: usize,
    ended: Mutex<EndedTasks>,
    timer: ReportTimer,
    /// Cancelled when no further task will run.
    finished: CancellationToken,
}

impl Reporter {
    fn ended(&self) -> MutexGuard<'_, EndedTasks> {
        self.ended.lock()
    }

    /// Sends reports until the tasks have ended. Returns how many ended tasks are in the last checkpoint.
    async fn run(&self, mut sigterm: Signal, mut saved: usize) -> usize {
        let mut min_pause = MIN_REPORT_INTERVAL;
        loop {
            tokio::select! {
                biased;
                () = self.finished.cancelled() => return saved,
                // If the running task outlasts the grace period, the node kills this program too.
                _ = sigterm.recv() => {}
                () = self.timer.wait(min_pause) => {}
            }
            let began = Instant::now();
            if self.ended().count() > saved {
                // After an error, the next report or the end of the job tries again.
                saved = self.send().await.unwrap_or(saved);
            }
            min_pause = MIN_REPORT_INTERVAL.max(began.elapsed() * MAX_SHARE_OF_REPORTS);
        }
    }

    /// Sends the progress and the checkpoint. Returns the number of ended tasks in them.
    async fn send(&self) -> Result<usize, Failure> {
        let ended = self.ended().clone();
        let (count, failed) = (ended.count(), ended.failed.len());
        let mut message = format!("{count} of {} tasks have ended", self.total);
        if failed > 0 {
            message.push_str(&format!(", {failed} failed"));
        }
        let progress = json!({"fraction": count as f64 / self.total as f64, "message": message});
        // A later report replaces one that was lost.
        let _ = self.api.send("progress", progress.to_string().into_bytes()).await;
        self.save(&ended.checkpoint()).await?;
        Ok(count)
    }

    async fn save(&self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        self.api.send("checkpoint", serde_json::to_vec(checkpoint)?).await.map(drop)
    }
}

/// Runs the tasks of this job. Returns the exit code of the first task that has failed.
pub(crate) fn run(api: PodApi) -> Outcome {
    let (mut spec, _) = io::read_to_string(io::stdin().lock())
        .map_err(serde_json::Error::io)
        .and_then(|text| spec_and_unknown_fields(&serde_json::from_str(&text)?).map_err(|error| error.into_inner()))
        .map_err(|error| Failure::usage(format!("standard input is not the spec of a job: {error}")))?;
    let array = spec.array.take().unwrap_or_default();
    let tasks = array.tasks().map_err(|invalid| Failure::usage(invalid.message))?;
    let cannot = |error| Failure::internal(format!("cannot run the tasks: {error}"));
    // The node sends this signal to the running task, too. The handler has run before the end of the task is known here.
    let is_stopped = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGTERM, Arc::clone(&is_stopped)).map_err(cannot)?;
    let is_stopped = || is_stopped.load(Ordering::Relaxed);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(cannot)?;
    let sigterm = runtime.block_on(async { signal(SignalKind::terminate()) }).map_err(cannot)?;
    let ended = EndedTasks::read()?;
    let saved = ended.count();
    let reporter = Arc::new(Reporter {
        api,
        total: tasks.len(),
        ended: Mutex::new(ended),
        timer: ReportTimer::of(&spec),
        finished: CancellationToken::new(),
    });
    let reporting = Arc::clone(&reporter);
    let reporting = runtime.spawn(async move { reporting.run(sigterm, saved).await });
    let kills = MemoryKills::around_this_process();
    let mut was_killed = false;
    for (number, input) in tasks {
        if is_stopped() {
            break;
        }
        if reporter.ended().has(number) {
            continue;
        }
        // With `--mem`, the job's own limit is the likely cause of a kill.
        let may_requeue = spec.memory.bytes == 0 && reporter.ended().memory_kills < spec.lost_limit;
        let kills_before = kills.count();
        let status = run_task(&spec, number, &input);
        // A pipeline can succeed without one of its processes, and only the node knows whose process the kernel has chosen.
        let has_lost_process = kills.count() > kills_before
            && (status.as_ref().is_ok_and(|status| code_of(*status) == KILLED)
                || runtime
                    .block_on(reporter.api.send("heartbeat", Vec::new()))
                    .map_or(true, |answer| answer.lost_process));
        let code = match status {
            // The next attempt repeats this task.
            Ok(status) if (has_lost_process || !status.success()) && is_stopped() => break,
            Ok(_) if has_lost_process && may_requeue => {
                note(&format!("task {number} was killed for lack of memory, and will start again"));
                was_killed = true;
                break;
            }
            Ok(_) if has_lost_process => {
                note(&format!("task {number} failed: it was killed for lack of memory"));
                KILLED
            }
            Ok(status) => {
                if !status.success() {
                    note(&format!("task {number} failed: {status}"));
                }
                code_of(status)
            }
            Err(error) => {
                let program = spec.command.first().map_or("", String::as_str);
                note(&format!("task {number}: `{program}` cannot be started: {error}"));
                if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }
            }
        };
        reporter.ended().add(number, code);
        if code != exit::SUCCESS {
            reporter.timer.handle_failure();
        }
    }
    reporter.finished.cancel();
    let mut ended = reporter.ended().clone();
    let failed = ended.failed.values().next().copied();
    if was_killed {
        ended.memory_kills += 1;
        return runtime.block_on(async {
            // The node accepts only one checkpoint at a time.
            let _ = reporting.await;
            reporter.save(&ended.checkpoint()).await?;
            let mut sigterm = signal(SignalKind::terminate()).map_err(cannot)?;
            reporter.api.send("requeue", Vec::new()).await?;
            // An exit before the node's signal would count as a failure.
            if !is_stopped() {
                sigterm.recv().await;
            }
            Ok((SIGNAL_CODE + SIGTERM) as u8)
        });
    }
    if is_stopped() || failed.is_some() && spec.retries > 0 {
        if !is_stopped() {
            // A retry repeats these tasks.
            ended.failed.clear();
        }
        let saving = async {
            // The node accepts only one checkpoint at a time.
            let saved = reporting.await.unwrap_or_default();
            if saved < ended.count() || !is_stopped() { reporter.save(&ended.checkpoint()).await } else { Ok(()) }
        };
        if let Err(failure) = runtime.block_on(saving) {
            note(&format!("the next attempt may repeat tasks that have ended: {}", failure.message));
        }
    }
    runtime.shutdown_background();
    Ok(if is_stopped() { (SIGNAL_CODE + SIGTERM) as u8 } else { failed.unwrap_or(exit::SUCCESS) })
}

/// Runs one task until its end.
///
/// # Errors
/// The program cannot be started.
fn run_task(template: &Spec, number: u32, input: &str) -> io::Result<ExitStatus> {
    let task = task_spec(template, number, input);
    // The spec was checked, so there is a command.
    let (program, arguments) = task.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    // This program has inherited the variables without placeholders. The node may have replaced some of them.
    command.envs(task.variables().filter(|(name, value)| template.env.get(*name) != Some(*value)));
    for name in VARIABLES_OF_THE_JOB {
        command.env_remove(name);
    }
    command.status()
}

/// The exit code of a task as shells write it.
fn code_of(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(SIGNAL_CODE + status.signal()?)).unwrap_or(SIGNAL_CODE);
    u8::try_from(code).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_has_the_ended_tasks() {
        let mut ended = EndedTasks::default();
        [(1, 0), (2, 0), (3, 7), (4, 0)].into_iter().for_each(|(number, code)| ended.add(number, code));
        let text = serde_json::to_string(&ended.checkpoint()).unwrap();
        assert_eq!(text, r#"{"succeeded":"1-2,4","failed":{"3":7}}"#);
        assert_eq!(serde_json::from_str::<Checkpoint>(&text).unwrap(), ended.checkpoint());
        assert_eq!(serde_json::from_str::<Checkpoint>("{}").unwrap(), EndedTasks::default().checkpoint());
    }

    #[tokio::test]
    async fn each_failure_ends_one_wait_for_the_interval() {
        let timer = ReportTimer { interval: Duration::from_secs(3_600), task_has_failed: Notify::new() };
        timer.handle_failure();
        timeout(Duration::from_secs(60), timer.wait(Duration::ZERO)).await.expect("the failure ends the wait");
        assert!(timeout(Duration::from_millis(20), timer.wait(Duration::ZERO)).await.is_err());
    }

    #[tokio::test]
    async fn failure_does_not_shorten_the_least_pause() {
        let timer = ReportTimer { interval: Duration::ZERO, task_has_failed: Notify::new() };
        timer.handle_failure();
        assert!(timeout(Duration::from_millis(20), timer.wait(Duration::from_secs(3_600))).await.is_err());
    }

    #[test]
    fn job_with_a_heartbeat_timeout_reports_each_second() {
        let interval = |spec| ReportTimer::of(&spec_and_unknown_fields(&spec).unwrap().0).interval.as_secs();
        assert_eq!(interval(json!({"command": ["true"]})), 10);
        assert_eq!(interval(json!({"command": ["true"], "heartbeat_timeout": "5s"})), 1);
    }
}
