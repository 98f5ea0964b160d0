//! `Pauses` decides what a node must doubt after its process has got no CPU time.
//!
//! Other nodes take over only after a whole grace period, and a lag makes that longer. A takeover of all partitions is
//! much work, which would cause the next pause. So a node keeps them after a pause that the lag explains.
//! The others may measure a smaller lag. But they cannot take over without a suspicion, which this node must refute.

use std::time::Duration;

use flockwork_model::config::Timing;
use flockwork_model::id::Incarnation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    Nothing,
    /// Only that a majority is still in reach. Exclusive jobs rely on that.
    Majority,
    /// Also that no other node has decided for the partitions of this one.
    Partitions,
}

#[derive(Debug, Default)]
pub(crate) struct Pauses {
    incarnation: Option<Incarnation>,
    has_excused_pause: bool,
}

impl Pauses {
    pub(crate) fn handle_pause(&mut self, pause: Duration, timing: &Timing, lag: Duration) -> Doubt {
        if pause < timing.suspicion_min / 2 {
            return Doubt::Nothing;
        }
        self.has_excused_pause = pause < (timing.suspicion_min + lag).min(timing.suspicion_max) / 2;
        if self.has_excused_pause { Doubt::Majority } else { Doubt::Partitions }
    }

    /// Handles the present incarnation of this node, which each refutation raises.
    pub(crate) fn handle_incarnation(&mut self, incarnation: Incarnation) -> Doubt {
        let has_refuted = self.incarnation.replace(incarnation) != Some(incarnation);
        if has_refuted && std::mem::take(&mut self.has_excused_pause) { Doubt::Partitions } else { Doubt::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lag_excuses_a_pause_of_up_to_half_the_longest_grace_period() {
        let doubt = |pause, lag| Pauses::default().handle_pause(pause, &Timing::default(), lag);
        assert_eq!(doubt(SECOND / 4, Duration::ZERO), Doubt::Nothing);
        assert_eq!(doubt(SECOND, Duration::ZERO), Doubt::Partitions);
        assert_eq!(doubt(SECOND, SECOND * 2), Doubt::Majority);
        assert_eq!(doubt(SECOND * 3, SECOND * 15), Doubt::Partitions);
    }

    #[test]
    fn refutation_withdraws_the_excuse_once() {
        let mut pauses = Pauses::default();
        pauses.handle_incarnation(Incarnation(0));
        pauses.handle_pause(SECOND, &Timing::default(), SECOND * 2);
        let doubts = [0, 1, 2].map(|number| pauses.handle_incarnation(Incarnation(number)));
        assert_eq!(doubts, [Doubt::Nothing, Doubt::Partitions, Doubt::Nothing]);
    }
}
