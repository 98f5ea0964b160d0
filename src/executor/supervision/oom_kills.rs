//! Finds out whether a killed pod may have been killed because the machine ran out of memory.
//!
//! If the kernel kills a pod to free memory, the pod ends by SIGKILL, as if a person had killed it. The kernel does not
//! say which process it chose, but it counts its kills. The executor reads the count when a pod starts (at most once a
//! second) and again when a pod has failed. If the count has increased, it says so in a note, but does not claim that
//! this pod was the victim.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use flockwork_io::machine::MemoryKills;
use flockwork_model::attempt::Exit;

/// Maximum age of the count that is used for a starting pod.
const MAX_COUNT_AGE: Duration = Duration::from_secs(1);

/// Exit code that a shell returns if its child was killed by SIGKILL.
const CODE_OF_KILLED_CHILD: i32 = 137;

/// Reads and caches the kernel's count of out-of-memory kills.
#[derive(Debug)]
pub(crate) struct MemoryWatch {
    kills: MemoryKills,
    last: Mutex<Option<(Instant, Option<u64>)>>,
}

impl MemoryWatch {
    pub(crate) fn new() -> Self {
        Self { kills: MemoryKills::around_this_process(), last: Mutex::default() }
    }

    /// The count for a pod that starts now. Blocks briefly.
    pub(crate) fn count_at_start(&self) -> Option<u64> {
        let mut last = self.last.lock();
        let now = Instant::now();
        match *last {
            Some((at, count)) if now.duration_since(at) < MAX_COUNT_AGE => count,
            _ => {
                let count = self.kills.count();
                *last = Some((now, count));
                count
            }
        }
    }

    /// A note about memory for a pod that ended with `exit`. `at_start` is the count when the pod started. Blocks
    /// briefly.
    pub(crate) fn remark(&self, exit: Exit, at_start: Option<u64>) -> Option<String> {
        let was_killed = match exit {
            Exit::Signal(signal) => signal == rustix::process::Signal::KILL.as_raw(),
            Exit::Code(code) => code == CODE_OF_KILLED_CHILD,
            Exit::TimedOut => false,
        };
        if !was_killed {
            return None;
        }
        self.kills_since(at_start).map(|kills| format!("out of memory: {kills}"))
    }

    /// Describes the kills since a pod started. A job that loses one of its processes can fail with any exit code. Blocks
    /// briefly.
    pub(crate) fn kills_since(&self, at_start: Option<u64>) -> Option<String> {
        let (before, after) = (at_start?, self.kills.count()?);
        let victims = after.checked_sub(before).filter(|victims| *victims > 0)?;
        let processes = if victims == 1 { "process" } else { "processes" };
        let scope = self.kills.scope;
        Some(format!("the kernel killed {victims} {processes} {scope} to free memory while the job ran"))
    }
}
