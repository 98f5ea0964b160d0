//! Orders the waiting hooks of a [`Scheduler`], which compete only with each other.
//!
//! People take turns, so a thousand hooks of one person do not delay the hook of another.

use super::{Position, Scheduler};
use flockwork_model::id::ObjectId;

impl Scheduler {
    /// The first waiting hook of each class, beginning with the person whose turn it is.
    pub(crate) fn next_hooks(&self) -> impl Iterator<Item = ObjectId> + use<> {
        let mut heads: Vec<Position> = self.hook_heads.iter().copied().collect();
        heads.sort_by_key(|head| (head.lane <= self.last_hook_lane, head.lane));
        heads.into_iter().map(|head| head.job)
    }

    /// Notes that this waiting hook gets a slot, so that other people come next.
    pub(crate) fn end_turn_of(&mut self, hook: ObjectId) {
        if let Some(waiting) = self.waiting.get(&hook) {
            self.last_hook_lane = waiting.position.lane;
        }
    }
}
