//! Chooses the `oom_score_adj` of jobs, so that the OOM killer ends their processes before the node.
//!
//! - Each point counts like a thousandth of the memory. With equal scores, a job of many small processes would end the node.
//! - The order is: idle workers, the jobs of other users, the jobs of administrators, the node.
//! - `posix_spawn` cannot set a score. So the node sets it after the start, and later for the children that were faster.

use std::sync::LazyLock;

use rustix::process::{Pid, getpid};

use super::usage::{MAX_SAMPLED, process_tree};
use crate::sandbox::isolation::Isolation;
use flockwork_io::priority::{oom_score_adj, set_oom_score_adj};

/// The highest score of the kernel.
pub(crate) const OF_IDLE_WORKER: i32 = 1_000;

/// The distances from the score of the node.
const TRUSTED_DISTANCE: i32 = 300;
const APART_DISTANCE: i32 = 800;

pub(crate) fn of_job(isolation: Isolation) -> i32 {
    static OF_NODE: LazyLock<i32> = LazyLock::new(|| oom_score_adj(getpid()).unwrap_or(0));
    above(*OF_NODE, isolation)
}

/// A negative score protects only the node.
fn above(of_node: i32, isolation: Isolation) -> i32 {
    let distance = if isolation >= Isolation::Apart { APART_DISTANCE } else { TRUSTED_DISTANCE };
    (of_node.max(0) + distance).min(OF_IDLE_WORKER)
}

/// Raises the scores of the processes that a trusted job has started before it had its own score. Blocks.
pub(super) fn raise_for_early_children(leader: Pid) {
    let score = of_job(Isolation::Trusted);
    for (child, _) in process_tree(leader, MAX_SAMPLED).skip(1) {
        if oom_score_adj(child).is_some_and(|now| now < score) {
            set_oom_score_adj(child, score);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_go_before_a_node_with_a_score_of_its_own() {
        let scores = |of_node| [Isolation::Trusted, Isolation::OwnUser].map(|isolation| above(of_node, isolation));
        assert_eq!([-1_000, 0, 200, 900].map(scores), [[300, 800], [300, 800], [500, 1_000], [1_000, 1_000]]);
    }
}
