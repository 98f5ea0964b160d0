//! Writes into a record what happens to the ranks of its rounds.

use crdts::CmRDT;

use super::{Job, shorten};
use crate::id::Dot;
use crate::round::{Rank, Round};

impl Job {
    /// The round of the attempt `claim`. `None` if the job does not run on several nodes.
    pub fn round(&self, claim: Dot) -> Option<&Round> {
        self.attempts.get(&claim)?.round.as_deref()
    }

    /// Makes a round of the attempt `claim`. The caller does this in the write of the claim.
    pub fn set_ranks(&mut self, claim: Dot, ranks: Vec<Rank>) {
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            attempt.round = Some(Box::new(Round { ranks }));
        }
    }

    /// Changes one rank. `change` may only raise its fields.
    pub fn change_rank(&mut self, dot: Dot, claim: Dot, number: usize, change: impl FnOnce(&mut Rank)) {
        let is_open = !self.is_final();
        let round = self.attempts.get_mut(&claim).filter(|_| is_open).and_then(|attempt| attempt.round.as_mut());
        let Some(rank) = round.and_then(|round| round.ranks.get_mut(number)) else { return };
        let before = rank.clone();
        change(rank);
        rank.end.iter_mut().for_each(|end| shorten(&mut end.reason));
        if *rank != before {
            self.clock.apply(dot.into());
        }
    }
}
