//! Scores signs that this node itself, and not the members, causes missing answers.
//!
//! If a node gets no answers at all, its own network or load is the most likely cause. So Lifeguard (arXiv 1707.00788,
//! section IV-A) counts signs of trouble at the node itself:
//!
//! - Helpers sent neither an answer nor a nack.
//! - The node had to refute a suspicion.
//! - The process was paused.
//!
//! With a higher score, this node waits longer for answers and probes less often. So a slow node does not suspect
//! healthy members.

/// The local health score. Zero is healthy.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalHealth {
    score: u32,
    max_score: u32,
}

impl LocalHealth {
    /// The highest score (S in Lifeguard).
    const MAX_SCORE: u32 = 8;

    /// Starts with a healthy score. If `on` is false, the score stays zero.
    pub(super) fn new(on: bool) -> Self {
        Self { score: 0, max_score: if on { Self::MAX_SCORE } else { 0 } }
    }

    /// Notes that a member answered a probe.
    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Adds this number of signs of trouble.
    pub(super) fn worsen(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.max_score);
    }

    /// The score, from 0 to [`Self::MAX_SCORE`].
    pub(super) fn score(self) -> u32 {
        self.score
    }

    /// The factor for this node's timeouts and its probe interval, from 1.
    pub(super) fn multiplier(self) -> u32 {
        self.score + 1
    }
}
