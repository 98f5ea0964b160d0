//! Gives a node's requests, pushes and events numbers that stay unique after a restart.
//!
//! - No two runs of a node use the same number, because each run has its own range of 2^32 numbers.
//! - Later numbers are higher.
//!
//! A peer may answer late, when the node has already been restarted. Without separate ranges, the new run could take
//! that answer for the answer to one of its own requests.

use crate::id::Generation;

/// The count of numbers in the range of one run.
pub const NUMBERS_PER_RUN: u64 = 1 << 32;

/// Gives out the numbers of one run in increasing order.
#[derive(Debug)]
pub struct SequenceNumbers {
    next: u64,
}

impl SequenceNumbers {
    pub fn of(start: Generation) -> Self {
        Self { next: start.0.wrapping_mul(NUMBERS_PER_RUN).wrapping_add(1) }
    }

    pub fn take(&mut self) -> u64 {
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        number
    }

    /// Returns the number taken last. Before the first call of [`take`](Self::take), this is the number before the
    /// range.
    pub fn last(&self) -> u64 {
        self.next.wrapping_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_use_different_numbers() {
        let taken = |start| {
            let mut numbers = SequenceNumbers::of(Generation(start));
            (0..1_000).map(move |_| numbers.take()).collect::<std::collections::BTreeSet<u64>>()
        };
        assert_eq!(taken(7).len(), 1_000);
        assert!(taken(7).is_disjoint(&taken(8)));
    }
}
