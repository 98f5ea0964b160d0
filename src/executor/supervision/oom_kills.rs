//! Finds out whether the kernel has killed a pod because the machine ran out of memory.
//!
//! Such a pod ends by SIGKILL, as if a person had killed it. The kernel does not say which process it chose, but it counts
//! its kills. So a pod counts as the victim if it ends by SIGKILL just after the count has risen.
//!
//! - Each kill explains only one pod, because a victim may start again, and a command that has exited by itself must not.
//! - Only a kill during the life of a pod can explain its end. The count at its start is up to a second old.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::Core;
use crate::drivers::workers;
use crate::pod::Pod;
use flockwork_io::machine::MemoryKills;
use flockwork_model::attempt::Exit;
use flockwork_model::pod::{PodEnd, Shortage};

/// Maximum age of the count that is used for a starting pod.
const MAX_COUNT_AGE: Duration = Duration::from_secs(1);
/// The same for a pod that has succeeded. Very short jobs then share one read.
const MAX_COUNT_AGE_AT_SUCCESS: Duration = Duration::from_millis(50);
/// For how long a kill can explain the end of a pod. A machine that swaps needs seconds to end a large process.
const MAX_KILL_AGE: Duration = Duration::from_secs(20);
/// The counter of a whole machine can rise without end.
const MAX_UNEXPLAINED_KILLS: usize = 1_024;

/// Exit code that a shell returns if its child was killed by SIGKILL.
const CODE_OF_KILLED_CHILD: i32 = 137;

/// Reads the kernel's count of out-of-memory kills, and remembers the kills that have explained no pod yet.
#[derive(Debug)]
pub(crate) struct MemoryWatch {
    kills: MemoryKills,
    state: Mutex<UnexplainedKills>,
}

#[derive(Debug, Default)]
struct UnexplainedKills {
    /// The latest count, and when it was read.
    count: Option<(u64, Instant)>,
    /// The count that each kill has reached, and when the node noticed it. The oldest is first.
    kills: VecDeque<(u64, Instant)>,
    /// The counts of the latest kills that have explained a pod.
    explained: VecDeque<u64>,
}

impl UnexplainedKills {
    fn handle_count(&mut self, now: Instant, count: u64) {
        if let Some((before, _)) = self.count.replace((count, now)) {
            self.kills.extend((before + 1..=count).take(MAX_UNEXPLAINED_KILLS).map(|number| (number, now)));
        }
        self.kills.retain(|(_, at)| now.duration_since(*at) < MAX_KILL_AGE);
    }

    /// Whether a kill is left for a pod that has started at this count. If the pod was killed, it uses that kill up.
    fn explain(&mut self, at_start: u64, was_killed: bool) -> bool {
        let Some(position) = self.kills.iter().position(|(number, _)| *number > at_start) else { return false };
        if was_killed {
            self.note_explained(at_start);
            self.kills.remove(position);
        }
        true
    }

    /// Keeps one kill out of the notes of other pods.
    fn note_explained(&mut self, at_start: u64) {
        let mut numbers = self.kills.iter().map(|(number, _)| *number);
        if let Some(number) = numbers.find(|number| *number > at_start && !self.explained.contains(number)) {
            self.explained.push_front(number);
            self.explained.truncate(MAX_UNEXPLAINED_KILLS);
        }
    }

    /// The number of kills since a count that have not explained another pod.
    fn open_since(&self, at_start: u64) -> u64 {
        let all = self.count.map_or(0, |(count, _)| count.saturating_sub(at_start));
        if all == 0 {
            0
        } else {
            all.saturating_sub(self.explained.iter().filter(|number| **number > at_start).count() as u64)
        }
    }
}

impl MemoryWatch {
    pub(crate) fn new() -> Self {
        Self { kills: MemoryKills::around_this_process(), state: Mutex::default() }
    }

    /// Returns a count that is at most a second old. The node also calls this regularly, so that kills get their age. Blocks
    /// briefly.
    pub(crate) fn recent_count(&self) -> Option<u64> {
        self.count_within(MAX_COUNT_AGE)
    }

    fn count_within(&self, age: Duration) -> Option<u64> {
        let known = self.state.lock().count.filter(|(_, at)| at.elapsed() < age);
        known.map(|(count, _)| count).or_else(|| self.read_count())
    }

    fn read_count(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let count = self.kills.count()?;
        state.handle_count(Instant::now(), count);
        Some(count)
    }

    /// Describes the kills since a pod started, unless they have ended other pods. A job that loses one of its processes can
    /// fail with any exit code. Blocks briefly.
    pub(crate) fn kills_since(&self, at_start: Option<u64>) -> Option<String> {
        self.read_count()?;
        self.describe(at_start?)
    }

    /// The same for a pod that has succeeded, as `a | b` does although `a` was killed. A count of the whole machine says too
    /// little for that. Blocks briefly.
    pub(crate) fn doubt_of_success(&self, at_start: Option<u64>) -> Option<String> {
        let at_start = at_start.filter(|_| self.kills.is_of_cgroup())?;
        self.count_within(MAX_COUNT_AGE_AT_SUCCESS)?;
        self.describe(at_start).map(|kills| format!("{kills}, so its result may be incomplete"))
    }

    fn describe(&self, at_start: u64) -> Option<String> {
        let victims = Some(self.state.lock().open_since(at_start)).filter(|victims| *victims > 0)?;
        let processes = if victims == 1 { "process" } else { "processes" };
        let scope = self.kills.scope;
        Some(format!("the kernel killed {victims} {processes} {scope} to free memory while the job ran"))
    }
}

/// Judges a pod whose processes have just ended, and notes in its facts if it was killed. Returns the state of the machine
/// if the machine has run out of memory, and not only the pod. Blocks briefly.
pub(super) fn find_shortage(core: &Arc<Core>, pod: &Pod, end: &PodEnd) -> Option<Shortage> {
    let (spec, watch) = (pod.spec(), &core.cgroups.oom_kills);
    let runs_tasks = spec.array.is_some();
    let was_killed = match end {
        PodEnd::Exited(Exit::Code(0)) => return None,
        PodEnd::Exited(Exit::KILLED) => true,
        // A job with several tasks has the code of one task, which may have ended long ago.
        PodEnd::Exited(Exit::Code(code)) => *code == CODE_OF_KILLED_CHILD && !runs_tasks,
        // Such a job requeues itself after a kill.
        PodEnd::Stopped(_) if runs_tasks => false,
        PodEnd::Exited(Exit::Signal(_)) => false,
        PodEnd::Exited(Exit::TimedOut)
        | PodEnd::Stopped(_)
        | PodEnd::ResultLost
        | PodEnd::Silent(_)
        | PodEnd::KilledByGuard
        | PodEnd::CouldNotStart { .. }
        | PodEnd::NodeCannotStart { .. } => return None,
    };
    let at_start = pod.facts.memory_kills.get().copied();
    let kills = watch.kills_since(at_start);
    let is_recent = at_start.is_some_and(|at_start| watch.state.lock().explain(at_start, was_killed));
    if let (Some(at_start), PodEnd::Stopped(_)) = (at_start, end) {
        watch.state.lock().note_explained(at_start);
    }
    let has_own_proof = pod.facts.out_of_memory.get().is_some();
    let had_killed_task = runs_tasks && *end == PodEnd::Exited(Exit::Code(CODE_OF_KILLED_CHILD));
    if let Some(kills) = kills
        && (was_killed && is_recent || had_killed_task)
    {
        pod.facts.out_of_memory.get_or_init(|| format!("out of memory: {kills}"));
    }
    let peak_bytes = pod.facts.usage.get().and_then(|usage| usage.peak_memory_bytes).unwrap_or(0);
    // Without a control group, no limit stops a job that needs more than it has reserved.
    let has_reached_limit =
        pod.facts.has_reached_limit.load(Ordering::Relaxed) || spec.memory.bytes > 0 && peak_bytes > spec.memory.bytes;
    if has_reached_limit || !(is_recent || has_own_proof) {
        return None;
    }
    // The memory of idle workers would be missing again at the next start.
    let (available_bytes, idle_bytes) = workers::end_idle(core);
    let others = core.registry.pods();
    let others = others.iter().filter(|other| !std::ptr::eq(&***other, pod));
    let of_pods: Option<u64> = others.map(|other| other.activity.settled_memory_bytes()).sum();
    let neighbours_bytes = of_pods.map(|bytes| bytes + idle_bytes);
    Some(Shortage { is_victim: was_killed, peak_bytes, neighbours_bytes, available_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_explains_one_pod_that_ran_and_only_for_a_while() {
        let (mut kills, now) = (UnexplainedKills::default(), Instant::now());
        kills.handle_count(now, 5);
        assert!(!kills.explain(0, true), "the kills before the start of the node explain nothing");
        kills.handle_count(now, 7);
        assert!(!kills.explain(7, true), "this pod has started after the kills");
        assert_eq!([false, true, true, true].map(|was_killed| kills.explain(5, was_killed)), [true, true, true, false]);
        kills.handle_count(now, 8);
        assert_eq!([5, 8].map(|at_start| kills.open_since(at_start)), [1, 0]);
        kills.handle_count(now + MAX_KILL_AGE, 8);
        assert!(!kills.explain(5, true));
    }
}
