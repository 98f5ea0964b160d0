//! Notices the addresses from which datagrams get no answer, so that copies can take the link.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long an answer may take before datagrams are in doubt.
const DOUBT_AFTER: Duration = Duration::from_secs(1);
/// For how long datagrams must have failed before users are told.
const CERTAIN_AFTER: Duration = Duration::from_secs(3);
/// After this time without a further question, the doubt ends.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// The first and the last unanswered question to each address.
#[derive(Debug, Default)]
pub(super) struct Unanswered(Mutex<BTreeMap<SocketAddr, (Instant, Instant)>>);

impl Unanswered {
    /// Notes a datagram to `addr` that a datagram should answer.
    pub(super) fn note_question(&self, addr: SocketAddr, now: Instant) {
        let mut questions = self.0.lock();
        questions.retain(|_, (_, last)| now.duration_since(*last) < FORGET_AFTER);
        questions.entry(addr).or_insert((now, now)).1 = now;
    }

    /// Notes that a datagram from `addr` has answered one of this node.
    pub(super) fn note_answer(&self, addr: SocketAddr) {
        self.0.lock().remove(&addr);
    }

    /// Whether datagrams to `addr` may not arrive.
    pub(super) fn is_in_doubt(&self, addr: SocketAddr, now: Instant) -> bool {
        let is_due = |(first, last): &(Instant, Instant)| {
            now.duration_since(*first) >= DOUBT_AFTER && now.duration_since(*last) < FORGET_AFTER
        };
        self.0.lock().get(&addr).is_some_and(is_due)
    }

    /// Whether several datagrams to `addr` have failed, with some time between them.
    pub(super) fn is_blocked(&self, addr: SocketAddr) -> bool {
        self.0.lock().get(&addr).is_some_and(|(first, last)| last.duration_since(*first) >= CERTAIN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_lost_datagram_is_a_doubt_and_an_answer_ends_it() {
        let (unanswered, addr, begun) = (Unanswered::default(), "10.0.0.1:7071".parse().unwrap(), Instant::now());
        unanswered.note_question(addr, begun);
        assert!(!unanswered.is_in_doubt(addr, begun));
        assert!(unanswered.is_in_doubt(addr, begun + CERTAIN_AFTER) && !unanswered.is_blocked(addr));
        assert!(!unanswered.is_in_doubt(addr, begun + FORGET_AFTER));
        unanswered.note_question(addr, begun + CERTAIN_AFTER);
        assert!(unanswered.is_blocked(addr));
        unanswered.note_answer(addr);
        assert!(!unanswered.is_in_doubt(addr, begun + CERTAIN_AFTER) && !unanswered.is_blocked(addr));
    }
}
