//! Limits how many submits a node handles at once, so that clients get quick answers.
//!
//! If more submits arrive than the node can handle, a queue only makes all clients wait: the number of jobs per second
//! stays the same. Therefore the node refuses a submit above the limit at once. The client can try again or ask another
//! node.
//!
//! The right limit depends on the machine, the disk and the replicas. The node finds it as TCP finds the capacity of a
//! network path (Chiu and Jain, "Analysis of the increase and decrease algorithms for congestion avoidance", 1989):
//!
//! - While answers are fast, the limit grows by an eighth each time it is reached.
//! - When answers become slow, the limit shrinks by a fifth.
//! - "Slow" is relative to the fastest answers of the last 30 to 60 seconds.
//!
//! Requests that submit several jobs do not count. They take as long as they are large, and the limits for request
//! bodies apply to them.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Lowest limit, however slow the answers are. With fewer submits at once, each commit to the disk would contain too
/// few.
const MIN_CONCURRENT: usize = 16;
/// Highest limit, however fast the answers are.
const MAX_CONCURRENT: usize = 512;
/// Limit after the start of the node.
const INITIAL_CONCURRENT: usize = 128;

/// Lowest number of answers between two changes of the limit.
const MIN_ANSWERS: u32 = 16;
/// Shortest time between two changes of the limit.
const MIN_CHANGE_INTERVAL: Duration = Duration::from_millis(100);

/// Answers are slow if their average time exceeds this many times the fastest answer.
const MAX_SLOWDOWN: u32 = 5;
/// Answers with a lower average time are never slow.
const MIN_SLOW_DELAY: Duration = Duration::from_millis(10);
/// The fastest answer is searched in the last one or two intervals of this length.
const FASTEST_INTERVAL: Duration = Duration::from_secs(30);

/// Decides whether the node handles a further submit.
#[derive(Debug)]
pub(crate) struct Admission(Mutex<State>);

#[derive(Debug)]
struct State {
    limit: usize,
    in_progress: usize,
    /// Time of the last change of the limit. The next three fields count from here.
    since: Instant,
    answers: u32,
    took: Duration,
    was_reached: bool,
    /// The fastest answers of this interval and of the one before.
    fastest: [Option<Duration>; 2],
    interval_began: Instant,
    /// True if answers were slow in this interval while the limit was above its minimum. The fastest answer of such an
    /// interval does not show how fast the node is without load.
    was_overloaded: bool,
}

/// A submit in progress. It counts towards the limit until this value is dropped.
#[derive(Debug)]
pub(crate) struct Admitted<'a> {
    admission: &'a Admission,
    since: Instant,
}

impl Admission {
    pub(crate) fn new(now: Instant) -> Self {
        Self(Mutex::new(State {
            limit: INITIAL_CONCURRENT,
            in_progress: 0,
            since: now,
            answers: 0,
            took: Duration::ZERO,
            was_reached: false,
            fastest: [None; 2],
            interval_began: now,
            was_overloaded: false,
        }))
    }

    /// Starts a submit. Returns `None` if the limit is reached.
    pub(crate) fn admit(&self, now: Instant) -> Option<Admitted<'_>> {
        let mut state = self.state();
        if state.in_progress >= state.limit {
            state.was_reached = true;
            return None;
        }
        state.in_progress += 1;
        Some(Admitted { admission: self, since: now })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Admitted<'_> {
    /// Ends a successful submit, and measures how long it took. Other submits are only dropped: their times say nothing
    /// about the speed of the node.
    pub(crate) fn answered(self, now: Instant) {
        self.admission.state().record_answer(now, now.saturating_duration_since(self.since));
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.admission.state().in_progress -= 1;
    }
}

impl State {
    fn record_answer(&mut self, now: Instant, took: Duration) {
        self.answers += 1;
        self.took += took;
        self.was_reached |= self.in_progress >= self.limit;
        let fastest = self.fastest[0].get_or_insert(took);
        *fastest = took.min(*fastest);
        if self.answers < MIN_ANSWERS || now.saturating_duration_since(self.since) < MIN_CHANGE_INTERVAL {
            return;
        }
        let fastest = self.fastest.iter().flatten().min().copied().unwrap_or(took);
        let slow = (fastest * MAX_SLOWDOWN).max(MIN_SLOW_DELAY);
        if self.took / self.answers > slow {
            self.was_overloaded |= self.limit > MIN_CONCURRENT;
            self.limit = (self.limit * 4 / 5).max(MIN_CONCURRENT);
        } else if self.was_reached {
            self.limit = (self.limit + self.limit / 8 + 1).min(MAX_CONCURRENT);
        }
        (self.since, self.answers, self.took, self.was_reached) = (now, 0, Duration::ZERO, false);
        if now.saturating_duration_since(self.interval_began) >= FASTEST_INTERVAL {
            if !std::mem::take(&mut self.was_overloaded) {
                self.fastest = [None, self.fastest[0]];
            }
            self.interval_began = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated node that handles a fixed number of submits per second, with clients that always have a further one.
    struct Node {
        admission: Admission,
        now: Instant,
        submits_per_second: u32,
    }

    impl Node {
        fn new(submits_per_second: u32) -> Self {
            let now = Instant::now();
            Self { admission: Admission::new(now), now, submits_per_second }
        }

        /// Simulates `clients` for the time `span`. Returns the wait of the last accepted submit, and the number of
        /// refused submits in the last round.
        fn run(&mut self, clients: usize, span: Duration) -> (Duration, usize) {
            let begun = self.now;
            let (mut took, mut refused) = (Duration::ZERO, 0);
            while self.now - begun < span {
                let submitted_at = self.now;
                let admitted: Vec<_> = (0..clients).filter_map(|_| self.admission.admit(submitted_at)).collect();
                refused = clients - admitted.len();
                for (position, submit) in admitted.into_iter().enumerate() {
                    took = Duration::from_secs(position as u64 + 1) / self.submits_per_second;
                    self.now = submitted_at + took;
                    submit.answered(self.now);
                }
            }
            (took, refused)
        }
    }

    #[test]
    fn few_submits_are_always_accepted() {
        let mut node = Node::new(1_000);
        assert_eq!(node.run(8, Duration::from_secs(10)).1, 0);
        let mut slow = Node::new(5);
        assert_eq!(slow.run(MIN_CONCURRENT, Duration::from_secs(300)).1, 0);
    }

    #[test]
    fn overloaded_node_refuses_submits_and_answers_the_others_quickly() {
        let mut node = Node::new(2_000);
        node.run(4, Duration::from_secs(2));
        let (took, refused) = node.run(400, Duration::from_secs(120));
        assert!(took < MIN_SLOW_DELAY * 4, "{took:?}");
        assert!(refused > 200, "{refused}");
        assert!(node.run(4, Duration::from_secs(1)).1 == 0, "all submits are accepted again after the overload");
    }

    #[test]
    fn fast_node_raises_its_limit() {
        let mut node = Node::new(100_000);
        let (_, refused) = node.run(400, Duration::from_secs(20));
        assert_eq!(refused, 0);
    }

    #[test]
    fn dropped_submit_frees_its_slot_and_is_not_measured() {
        let node = Node::new(1);
        let all: Vec<_> = (0..INITIAL_CONCURRENT).filter_map(|_| node.admission.admit(node.now)).collect();
        assert!(all.len() == INITIAL_CONCURRENT && node.admission.admit(node.now).is_none());
        drop(all);
        assert!(node.admission.admit(node.now).is_some());
        assert_eq!(node.admission.state().answers, 0);
    }
}
