//! Detects that a firewall blocks UDP or TCP between this node and a member.
//!
//! - **UDP** counts as blocked if the member has answered over TCP for a while, and answered no datagram in that time.
//! - **TCP** counts as blocked if no connection could be opened for a while, although the member answered datagrams.
//!
//! Other faults do not look like this. A member that is down, frozen or slow answers over neither protocol. A network
//! that loses packets still delivers some of them.

use std::time::Duration;

use flockwork_model::reach::Protocol;
use flockwork_model::time::Moment;

/// When each protocol last worked, or failed, with one member.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProtocolHistory {
    /// The start of the first and of the last probe that the member answered over TCP only.
    only_tcp: Option<(Moment, Moment)>,
    /// When this node sent the last datagram that the member answered.
    answered_datagram: Option<Moment>,
    /// The first and the last failed attempt to open a connection, since the last success.
    no_connection: Option<(Moment, Moment)>,
}

impl ProtocolHistory {
    pub(super) fn handle_datagram_answered(&mut self, sent_at: Moment) {
        self.only_tcp = None;
        self.answered_datagram = self.answered_datagram.max(Some(sent_at));
    }

    /// Handles an answer over TCP. The probe began at `began` with a datagram.
    pub(super) fn handle_link_answered(&mut self, began: Moment) {
        self.no_connection = None;
        if self.answered_datagram < Some(began) {
            self.only_tcp = Some((self.only_tcp.map_or(began, |(first, _)| first), began));
        }
    }

    pub(super) fn handle_connected(&mut self) {
        self.no_connection = None;
    }

    pub(super) fn handle_no_connection(&mut self, now: Moment) {
        self.no_connection = Some((self.no_connection.map_or(now, |(first, _)| first), now));
    }

    /// Whether one of the protocols failed when it was last tried. Then the next probe should use both.
    pub(super) fn has_failure(&self) -> bool {
        self.only_tcp.is_some() || self.no_connection.is_some()
    }

    /// The protocol that has failed for at least `min_duration`, and still fails.
    pub(super) fn blocked(&self, now: Moment, min_duration: Duration) -> Option<Protocol> {
        let is_recent = |last: Moment| now <= last + min_duration * 2;
        if self.only_tcp.is_some_and(|(first, last)| last >= first + min_duration && is_recent(last)) {
            return Some(Protocol::Udp);
        }
        let ((first, last), answered) = (self.no_connection?, self.answered_datagram?);
        let since = first + min_duration;
        (last.min(answered) >= since && is_recent(last.min(answered))).then_some(Protocol::Tcp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_DURATION: Duration = Duration::from_secs(10);

    fn at(second: u64) -> Moment {
        Moment::START + Duration::from_secs(second)
    }

    #[test]
    fn udp_is_blocked_if_only_tcp_answers_for_a_while() {
        let mut history = ProtocolHistory::default();
        history.handle_datagram_answered(at(1));
        for second in 2..12 {
            history.handle_link_answered(at(second));
            assert_eq!(history.blocked(at(second), MIN_DURATION), None, "after {second} s");
        }
        history.handle_link_answered(at(12));
        assert_eq!(history.blocked(at(13), MIN_DURATION), Some(Protocol::Udp));
        assert_eq!(history.blocked(at(40), MIN_DURATION), None, "nothing answers any more");
        // One answer, even a late one, shows that datagrams get through.
        history.handle_datagram_answered(at(3));
        assert_eq!(history.blocked(at(30), MIN_DURATION), None);
        history.handle_datagram_answered(at(40));
        history.handle_link_answered(at(40));
        assert!(!history.has_failure(), "this datagram was answered as well");
    }

    #[test]
    fn tcp_is_blocked_if_datagrams_are_answered_while_no_connection_opens() {
        let mut history = ProtocolHistory::default();
        history.handle_datagram_answered(at(1));
        history.handle_no_connection(at(2));
        history.handle_datagram_answered(at(50));
        assert_eq!(history.blocked(at(50), MIN_DURATION), None, "it was tried only once");
        history.handle_no_connection(at(51));
        assert_eq!(history.blocked(at(51), MIN_DURATION), Some(Protocol::Tcp));
        history.handle_connected();
        assert_eq!(history.blocked(at(62), MIN_DURATION), None);
    }

    #[test]
    fn nothing_is_blocked_if_a_member_answers_over_neither_protocol() {
        let mut history = ProtocolHistory::default();
        history.handle_datagram_answered(at(1));
        (2..60).for_each(|second| history.handle_no_connection(at(second)));
        assert_eq!(history.blocked(at(60), MIN_DURATION), None);
    }
}
