//! Finds the *victims* of the OOM killer: the pods that have lost a process because memory ran out.
//!
//! The kernel counts its kills for each cgroup, but does not say which process it chose. So only a pod with a memory cgroup of
//! its own has proof. The others share one counter, and these heuristics decide:
//!
//! - When the counter rises, the kill is blamed on the largest process that has just vanished. If another one of similar size
//!   has vanished too, both pods are victims, because a needless start costs less than a wrong result.
//! - Otherwise the kill stays *unexplained*. It then explains one pod that ends by SIGKILL, or with a peak that no sample saw.
//!   Until then, each pod with child processes is incomplete, because its high `oom_score_adj` also draws the kill to a small one.
//!
//! Memory can run out between two regular samples, so all pods take another one whenever the free memory has fallen.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::Pid;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::usage::{FIRST_SAMPLE, LargeProcess, MIN_LARGE_BYTES};
use crate::context::Core;
use crate::drivers::workers;
use crate::pod::Pod;
use crate::reaping::process_origins::ProcessOrigins;
use flockwork_io::machine::{Machine, MemoryKills};
use flockwork_io::procfs::Status;
use flockwork_model::attempt::Exit;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodEvent, Shortage};

/// Maximum age of the count that is used for a starting pod.
const MAX_COUNT_AGE: Duration = Duration::from_secs(1);
/// For how long a kill can explain the end of a pod. A machine that swaps needs seconds to end a large process.
const MAX_KILL_AGE: Duration = Duration::from_secs(20);
/// The counter of a whole machine can rise without end.
const MAX_UNEXPLAINED_KILLS: usize = 1_024;
/// The watch looks again before programs that take this many bytes in a millisecond could have used up the free memory.
const FILL_BYTES_PER_MS: u64 = 16 << 20;
const MIN_PAUSE_MS: u64 = 20;
const MAX_PAUSE_MS: u64 = 250;

/// Exit code that a shell returns if its child was killed by SIGKILL.
const CODE_OF_KILLED_CHILD: i32 = 137;
const LOST_PROCESS: &str = "the kernel killed a process of the job";
pub(crate) const HUNG_VICTIM: &str = "the node has killed the rest of the job, which used no CPU for a minute";

/// Watches the free memory, and the counter of kills that the pods without a memory cgroup share.
#[derive(Debug)]
pub(crate) struct MemoryWatch {
    kills: MemoryKills,
    machine: Machine,
    /// The latest count, and when it was read.
    latest: Mutex<Option<(u64, Instant)>>,
    state: Mutex<JudgedKills>,
    /// One running pod watches for all, so an idle node does nothing.
    turn: tokio::sync::Mutex<()>,
    pub(super) memory_has_fallen: Notify,
    /// When that last happened. A kill may follow, so every later sample must see all processes of that moment.
    pub(super) fallen_at: Mutex<Option<Instant>>,
    pub(super) origins: Mutex<ProcessOrigins>,
}

#[derive(Debug, Default)]
struct JudgedKills {
    count: u64,
    /// The count that each unexplained kill has reached, and when the node noticed it. The newest is first.
    unexplained: VecDeque<(u64, Instant)>,
}

impl JudgedKills {
    /// Handles a higher count. Returns the victims among the pods whose processes have `vanished` since the last one.
    fn blame<P>(&mut self, now: Instant, count: u64, mut vanished: Vec<(P, LargeProcess)>) -> Vec<P> {
        let kills = count.saturating_sub(self.count).min(MAX_UNEXPLAINED_KILLS as u64) as usize;
        self.count = count;
        vanished.sort_by_key(|(_, process)| std::cmp::Reverse(process.bytes));
        let least_bytes = vanished.iter().take(kills).next_back().map_or(0, |(_, process)| process.bytes / 2);
        vanished.retain(|(_, process)| process.bytes >= least_bytes);
        // The exit status of a first process will tell whether it was killed.
        let (leaders, children): (Vec<_>, Vec<_>) = vanished.into_iter().partition(|(_, process)| process.is_leader);
        for _ in 0..kills.saturating_sub(children.len()).max(leaders.len().min(kills)) {
            self.unexplained.push_front((count, now));
        }
        self.unexplained.truncate(MAX_UNEXPLAINED_KILLS);
        children.into_iter().map(|(pod, _)| pod).collect()
    }

    /// Uses up a recent unexplained kill for a pod that has started at this count, if there is one.
    fn explain(&mut self, now: Instant, at_start: u64) -> bool {
        self.unexplained.pop_front_if(|(count, at)| *count > at_start && now - *at < MAX_KILL_AGE).is_some()
    }
}

impl MemoryWatch {
    pub(crate) fn new() -> Self {
        let kills = MemoryKills::around_this_process();
        Self {
            state: Mutex::new(JudgedKills { count: kills.count().unwrap_or(0), ..JudgedKills::default() }),
            kills,
            machine: Machine::new(Path::new("/")),
            latest: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            memory_has_fallen: Notify::new(),
            fallen_at: Mutex::default(),
            origins: Mutex::default(),
        }
    }

    /// Returns a count that is at most a second old. Blocks briefly.
    pub(crate) fn recent_count(&self) -> Option<u64> {
        self.count_within(MAX_COUNT_AGE)
    }

    fn count_within(&self, age: Duration) -> Option<u64> {
        let mut latest = self.latest.lock();
        if latest.is_none_or(|(_, at)| at.elapsed() >= age) {
            *latest = Some((self.kills.count()?, Instant::now()));
        }
        latest.map(|(count, _)| count)
    }
}

/// Waits for this pod's turn, and then watches for all pods until the future is dropped.
pub(super) async fn keep_watching(core: &Arc<Core>) -> ! {
    let watch = &core.cgroups.oom_kills;
    // Most short pods end before this.
    tokio::time::sleep(FIRST_SAMPLE).await;
    let _turn = watch.turn.lock().await;
    let mut sampled_at_bytes = 0;
    loop {
        let core = Arc::clone(core);
        let looking = tokio::task::spawn_blocking(move || {
            blame_new_kills(&core, true);
            core.cgroups.oom_kills.machine.available_bytes()
        });
        let available_bytes = looking.await.unwrap_or(0);
        sampled_at_bytes = available_bytes.max(sampled_at_bytes);
        if sampled_at_bytes - available_bytes >= MIN_LARGE_BYTES.max(sampled_at_bytes / 4) {
            sampled_at_bytes = available_bytes;
            *watch.fallen_at.lock() = Some(Instant::now());
            watch.memory_has_fallen.notify_waiters();
        }
        let pause_ms = (available_bytes / FILL_BYTES_PER_MS).clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Reads the shared counter, and marks the victims of new kills. `forgets_ended` drops the processes that have ended without a
/// kill, so that they are not blamed for a later one. Blocks briefly.
fn blame_new_kills(core: &Arc<Core>, forgets_ended: bool) {
    let watch = &core.cgroups.oom_kills;
    let mut state = watch.state.lock();
    let mut vanished = Vec::new();
    let mut collect = |has_vanished: fn(Pid) -> bool| {
        for pod in core.registry.pods() {
            let mut large = pod.supervised.samples.large.lock();
            let gone = large.extract_if(.., |process| has_vanished(process.id));
            vanished.extend(gone.map(|process| (Arc::clone(&pod), process)));
        }
    };
    // The kernel counts a kill before it sends the signal. So the count must be read after this search, and before the next one.
    if forgets_ended {
        collect(|process| rustix::process::test_kill_process(process) == Err(Errno::SRCH));
    }
    let Some(count) = watch.count_within(Duration::ZERO).filter(|count| *count != state.count) else { return };
    collect(|process| Status::of(process).is_none_or(|status| status.is_ending()));
    vanished.retain(|(pod, _)| pod.facts.memory_kills.get().is_some_and(|at_start| *at_start < count));
    for pod in state.blame(Instant::now(), count, vanished) {
        mark_victim(core, &pod, has_exceeded_reservation(&pod), LOST_PROCESS);
    }
}

/// Whether the kernel has killed a process of the pod, up to this moment. Blocks briefly.
pub(crate) fn is_victim(core: &Arc<Core>, pod: &Pod) -> bool {
    let cgroup = pod.entrance.surroundings.get().and_then(|around| around.cgroup.as_ref());
    if let Some(events) = cgroup.and_then(|cgroup| cgroup.memory_events()) {
        let has_new_hits = pod.supervised.samples.limit_hits.lock().get_or_insert_default().are_new(events.limit_hits);
        if events.kills > 0 {
            pod.facts.has_reached_limit.fetch_or(has_new_hits, Ordering::Relaxed);
            let processes = if events.kills == 1 { "process" } else { "processes" };
            let killed = format!("the kernel killed {} {processes} of the job", events.kills);
            let limit = format!("the job reached its limit of {}, and {killed}", pod.spec().memory);
            mark_victim(core, pod, has_new_hits, if has_new_hits { &limit } else { &killed });
        }
    } else if pod.facts.memory_kills.get().is_some() {
        blame_new_kills(core, false);
    }
    pod.facts.out_of_memory.get().is_some()
}

/// Lets the pod API ask about kills while a pod runs.
#[derive(Debug)]
pub(crate) struct KillProbe(pub(super) Weak<Core>, pub(super) Weak<Pod>);

impl KillProbe {
    /// Returns the pod if it is a victim. Blocks briefly.
    pub(crate) fn victim(&self) -> Option<Arc<Pod>> {
        let pod = self.1.upgrade()?;
        is_victim(&self.0.upgrade()?, &pod).then_some(pod)
    }
}

/// Judges a pod whose processes have just ended. Adds the note about kills, and returns the end. Blocks briefly.
///
/// A victim that has exited with 0 gets the code that a shell with `pipefail` would return, so that no client sees a success.
pub(super) fn judge_end(core: &Arc<Core>, pod: &Pod, end: PodEnd) -> PodEnd {
    let (watch, samples) = (&core.cgroups.oom_kills, &pod.supervised.samples);
    let mut has_unexplained_kill = false;
    if let Some(&at_start) = pod.facts.memory_kills.get()
        && !samples.has_own_counter()
    {
        // Very short jobs share one read.
        let was_small = end == PodEnd::Exited(Exit::Code(0)) && peak_bytes(pod) == 0;
        if !was_small || watch.count_within(FIRST_SAMPLE) != Some(at_start) {
            blame_new_kills(core, false);
        }
        let mut state = watch.state.lock();
        samples.large.lock().clear();
        has_unexplained_kill = state.unexplained.front().is_some_and(|(count, _)| *count > at_start);
        let was_killed = matches!(end, PodEnd::Exited(Exit::KILLED | Exit::Code(CODE_OF_KILLED_CHILD)));
        // A job with several tasks requeues itself after the kill of a task.
        let has_requeued = matches!(end, PodEnd::Stopped(_)) && pod.spec().array.is_some();
        let had_unseen_peak = || {
            peak_bytes(pod) > (2 * samples.peak_bytes.load(Ordering::Relaxed)).max(watch.machine.available_bytes() / 2)
        };
        let is_suspect = has_unexplained_kill && (was_killed || has_requeued || had_unseen_peak());
        if is_suspect && state.explain(Instant::now(), at_start) {
            mark_victim(core, pod, has_exceeded_reservation(pod), LOST_PROCESS);
        }
    }
    if let Some(text) = pod.facts.out_of_memory.get() {
        pod.facts.notes.lock().insert(0, Note::new(NoteKind::OutOfMemory, text));
        return if end == PodEnd::Exited(Exit::Code(0)) {
            PodEnd::Exited(Exit::Code(CODE_OF_KILLED_CHILD))
        } else {
            end
        };
    }
    // The counter of a whole machine also has the kills at the limits of other programs.
    if has_unexplained_kill && watch.kills.is_of_cgroup() && matches!(end, PodEnd::Exited(_)) {
        let text = "the kernel killed an unknown process to free memory, so its result may be incomplete";
        // The exit status shows the kill of a first process, but a pipeline hides that of a child.
        let had_children = samples.had_children.load(Ordering::Relaxed);
        pod.add_note(Note::new(if had_children { NoteKind::PossibleVictim } else { NoteKind::UnexplainedKill }, text));
    }
    end
}

fn peak_bytes(pod: &Pod) -> u64 {
    let at_end = pod.facts.usage.get().and_then(|usage| usage.peak_memory_bytes);
    at_end.unwrap_or_else(|| pod.supervised.samples.peak_bytes.load(Ordering::Relaxed))
}

/// Without a cgroup, no limit stops a job that needs more than it has reserved.
fn has_exceeded_reservation(pod: &Pod) -> bool {
    (1..peak_bytes(pod)).contains(&pod.spec().memory.bytes)
}

/// Records the first kill of a pod. Unless the pod's own limit was the cause, the node loop learns of the shortage at once,
/// because the neighbours may have ended when the victim does. Blocks briefly.
pub(crate) fn mark_victim(core: &Arc<Core>, pod: &Pod, has_reached_limit: bool, text: &str) {
    if pod.facts.out_of_memory.set(format!("out of memory: {text}")).is_err() || has_reached_limit {
        return;
    }
    // The memory of idle workers would be missing again at the next start.
    let (available_bytes, idle_bytes) = workers::end_idle(core);
    let others = core.registry.pods();
    let others = others.iter().filter(|other| !std::ptr::eq(&***other, pod));
    let of_pods: Option<u64> = others.map(|other| other.activity.settled_memory_bytes()).sum();
    let peak_bytes = peak_bytes(pod);
    let shortage = Shortage {
        peak_bytes,
        neighbours_bytes: of_pods.map(|bytes| bytes + idle_bytes),
        // The killed process may still have its memory.
        available_bytes: available_bytes.max(peak_bytes),
    };
    pod.session.report_start();
    core.registry.report(PodEvent::MachineOutOfMemory { key: pod.session.key, shortage });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn child(bytes: u64) -> LargeProcess {
        LargeProcess { id: Pid::INIT, bytes, is_leader: false }
    }

    #[test]
    fn kill_is_blamed_on_the_largest_processes_that_have_vanished() {
        let (mut kills, now) = (JudgedKills::default(), Instant::now());
        assert_eq!(kills.blame(now, 1, vec![("compiler", child(40)), ("sort", child(900))]), ["sort"]);
        assert_eq!(kills.blame(now, 2, vec![("a", child(600)), ("b", child(900))]), ["b", "a"], "it may be either");
        assert_eq!(kills.blame(now, 4, vec![("a", child(40)), ("b", child(900))]), ["b", "a"], "two kills");
        assert!(!kills.explain(now, 0));
    }

    #[test]
    fn other_kill_explains_one_pod_that_ran_and_only_for_a_while() {
        let (mut kills, now) = (JudgedKills::default(), Instant::now());
        let leader = LargeProcess { is_leader: true, ..child(900) };
        assert!(kills.blame(now, 1, vec![("compiler", child(40)), ("model", leader)]).is_empty());
        assert!(!kills.explain(now, 1), "this pod has started after the kill");
        assert!(!kills.explain(now + MAX_KILL_AGE, 0));
        assert_eq!([kills.explain(now, 0), kills.explain(now, 0)], [true, false]);
    }
}
