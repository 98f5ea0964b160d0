//! Pauses or kills the jobs of other people if they block the machine through locks of the kernel.
//!
//! A thread can lose its processor while it holds a lock, such as that of a directory or of a file system's journal. If its
//! job has thousands of busy threads, its next turn comes seconds later, and all other users of the lock wait so long. This
//! is called priority inversion. The monitor needs to know neither the lock nor its holder:
//!
//! | what the monitor sees | what it does |
//! |---|---|
//! | A thread of the job *starves*, and a thread outside of such jobs is blocked. | It pauses the job briefly. |
//! | The kernel does not even carry out the pause. | It kills the job whose thread has starved longest. |
//!
//! A thread starves if it is runnable, but gets hardly any processor time between two samples. In a paused job, the busy threads
//! stop first, so the holder of the lock runs at once. The blocked thread may only wait for a slow disk. The monitor cannot
//! tell, so it kills only if a pause is impossible. The monitor misses a holder that is blocked itself, because such a thread
//! looks like one that waits for a slow file server.
//!
//! The monitor has threads of its own, because a job can also delay the creation of threads, and with it the runtime. It needs
//! control groups of version 2.

use std::collections::HashSet;
use std::io;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use rustix::process::Pid;

use super::thread_waits::{self, ThreadState, ThreadWaits};
use crate::cgroups::freezer::Freezer;
use crate::cgroups::open_cgroup::OpenCgroup;
use crate::pod::Pod;
use flockwork_io::log::warn;
use flockwork_model::id::ObjectId;
use flockwork_model::notes::{Note, NoteKind};

/// The time between two samples. The monitor needs three samples to pause a job. A sample reads a file for each thread.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// For how many samples a paused job must have had no runnable thread before it continues. Others get their locks in this time.
const QUIET_SAMPLES: u8 = 2;

/// How long the kernel may take for the request to pause a job. It usually takes some milliseconds.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(2);

const BLOCKED_MACHINE: &str = "the node killed the job, because it blocked the machine: it had too many busy threads";

/// The handle of the monitor. Its threads end when this is dropped.
#[derive(Debug)]
pub(crate) struct JobMonitor {
    new_jobs: mpsc::Sender<Weak<WatchedJob>>,
}

/// The monitor watches a job as long as this exists.
#[derive(Debug)]
pub(crate) struct WatchedJob {
    id: ObjectId,
    pod: Arc<Pod>,
    group: Arc<OpenCgroup>,
}

impl JobMonitor {
    /// Starts the threads of the monitor. They sleep while no job is watched.
    ///
    /// # Errors
    /// No thread can be started.
    pub(crate) fn start() -> io::Result<Self> {
        let (new_jobs, received) = mpsc::channel();
        let sampler = Sampler { jobs: Vec::new(), blocked: ThreadWaits::default(), freezer: Freezer::start()? };
        std::thread::Builder::new().name("job-monitor".to_owned()).spawn(move || sampler.run(&received))?;
        Ok(Self { new_jobs })
    }

    /// Watches a pod. `group` must contain all of its processes.
    #[must_use]
    pub(crate) fn watch(&self, id: ObjectId, pod: &Arc<Pod>, group: OpenCgroup) -> Arc<WatchedJob> {
        let job = Arc::new(WatchedJob { id, pod: Arc::clone(pod), group: Arc::new(group) });
        // The thread runs as long as the sender exists.
        let _ = self.new_jobs.send(Arc::downgrade(&job));
        job
    }
}

/// The state of the monitor's thread.
struct Sampler {
    jobs: Vec<SampledJob>,
    /// The blocked threads of the machine. They are sampled only while a job starves.
    blocked: ThreadWaits,
    freezer: Freezer,
}

struct SampledJob {
    job: Weak<WatchedJob>,
    runnable: ThreadWaits,
    /// The longest time for which one of its threads has starved. `None` if it has no runnable thread.
    longest_wait: Option<Duration>,
    pause: Pause,
    was_logged: bool,
}

impl SampledJob {
    fn new(job: Weak<WatchedJob>) -> Self {
        Self { job, runnable: ThreadWaits::default(), longest_wait: None, pause: Pause::Off, was_logged: false }
    }
}

/// Whether a job is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    Off,
    On { quiet_samples: u8 },
}

impl Pause {
    /// The state after a sample. `longest_wait` is that of the job's runnable threads.
    fn next(self, longest_wait: Option<Duration>, is_machine_blocked: bool) -> Self {
        match self {
            Self::Off if is_machine_blocked && has_waited(longest_wait) => Self::On { quiet_samples: 0 },
            Self::Off => Self::Off,
            Self::On { .. } if longest_wait.is_some() => Self::On { quiet_samples: 0 },
            Self::On { quiet_samples } if quiet_samples + 1 < QUIET_SAMPLES => {
                Self::On { quiet_samples: quiet_samples + 1 }
            }
            Self::On { .. } => Self::Off,
        }
    }
}

/// Whether a thread has waited in at least two samples.
fn has_waited(longest_wait: Option<Duration>) -> bool {
    longest_wait > Some(Duration::ZERO)
}

impl Sampler {
    fn run(mut self, new_jobs: &mpsc::Receiver<Weak<WatchedJob>>) {
        while let Ok(first) = new_jobs.recv() {
            self.jobs.push(SampledJob::new(first));
            while !self.jobs.is_empty() {
                std::thread::sleep(SAMPLE_INTERVAL);
                self.jobs.extend(new_jobs.try_iter().map(SampledJob::new));
                self.jobs.retain(|sampled| sampled.job.strong_count() > 0);
                let is_machine_blocked = self.sample();
                self.pause_and_resume(is_machine_blocked);
                self.kill_if_pause_hangs();
            }
        }
    }

    /// Samples the threads of all jobs. Returns whether a job starves while another thread of the machine is blocked.
    fn sample(&mut self) -> bool {
        let mut of_starving_jobs = HashSet::<Pid>::new();
        for sampled in &mut self.jobs {
            let threads = sampled.job.upgrade().map(|job| job.group.threads()).unwrap_or_default();
            let runnable = thread_waits::sample(threads.iter().copied(), ThreadState::Runnable);
            sampled.longest_wait = sampled.runnable.handle_sample(runnable, Instant::now());
            if has_waited(sampled.longest_wait) {
                of_starving_jobs.extend(threads);
            }
        }
        let blocked = if of_starving_jobs.is_empty() {
            Vec::new()
        } else {
            let others = thread_waits::threads_of_machine(|process| !of_starving_jobs.contains(process));
            thread_waits::sample(others, ThreadState::Blocked)
        };
        has_waited(self.blocked.handle_sample(blocked, Instant::now()))
    }

    fn pause_and_resume(&mut self, is_machine_blocked: bool) {
        for sampled in &mut self.jobs {
            let was_paused = sampled.pause != Pause::Off;
            sampled.pause = sampled.pause.next(sampled.longest_wait, is_machine_blocked);
            let is_paused = sampled.pause != Pause::Off;
            let Some(job) = sampled.job.upgrade().filter(|_| is_paused != was_paused) else { continue };
            self.freezer.set_paused(Arc::clone(&job.group), is_paused);
            // The log may have to wait for the same lock as others, until the job is paused.
            if !is_paused && !std::mem::replace(&mut sampled.was_logged, true) {
                warn!(
                    job = %job.id,
                    "paused a job while others waited for the kernel, because its threads starve; further pauses are not logged"
                );
            }
        }
    }

    fn kill_if_pause_hangs(&self) {
        if self.freezer.busy_for() < PAUSE_TIMEOUT {
            return;
        }
        let starving = self.jobs.iter().filter(|sampled| sampled.longest_wait >= Some(PAUSE_TIMEOUT));
        if let Some(job) = starving.max_by_key(|sampled| sampled.longest_wait).and_then(|longest| longest.job.upgrade())
        {
            job.pod.add_note(Note::new(NoteKind::EndReason, BLOCKED_MACHINE));
            job.group.kill();
            warn!(job = %job.id, "{BLOCKED_MACHINE}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Option<Duration> = Some(Duration::ZERO);
    const STARVING: Option<Duration> = Some(SAMPLE_INTERVAL);

    #[test]
    fn job_is_paused_only_if_it_starves_while_others_are_blocked() {
        let is_paused = |wait, is_machine_blocked| Pause::Off.next(wait, is_machine_blocked) != Pause::Off;
        assert!(is_paused(STARVING, true));
        assert!(!is_paused(STARVING, false) && !is_paused(BUSY, true) && !is_paused(None, true));
    }

    #[test]
    fn job_continues_after_all_threads_have_stopped_even_if_others_stay_blocked() {
        let after = |waits: &[_]| waits.iter().fold(Pause::Off, |pause, wait| pause.next(*wait, true));
        assert_ne!(after(&[STARVING, STARVING, BUSY, None]), Pause::Off);
        assert_eq!(after(&[STARVING, STARVING, BUSY, None, None]), Pause::Off);
    }
}
