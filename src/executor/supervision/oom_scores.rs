//! Chooses the `oom_score_adj` of jobs, so that the OOM killer ends their processes before the node and before other programs.
//!
//! - Each point counts like a thousandth of the memory, and the kernel adds the use of each process.
//! - A job without `--mem` has the highest score. Another job has one point less for each thousandth that it has reserved. So
//!   within its reservation, it outlives the jobs without one.
//! - The score of a job stays above that of the node. With equal scores, a job of many small processes would end the node.

use std::path::Path;
use std::sync::LazyLock;

use rustix::process::getpid;

use crate::sandbox::isolation::Isolation;
use flockwork_io::machine::Machine;
use flockwork_io::priority::oom_score_adj;
use flockwork_model::spec::Spec;

/// The highest score of the kernel.
pub(crate) const OF_IDLE_WORKER: i32 = 1_000;

/// The smallest distances from the score of the node.
const TRUSTED_DISTANCE: i32 = 300;
const APART_DISTANCE: i32 = 800;

static TOTAL_BYTES: LazyLock<u64> = LazyLock::new(|| Machine::new(Path::new("/")).capacity().memory.bytes);

pub(crate) fn of_job(spec: &Spec, isolation: Isolation) -> i32 {
    static OF_NODE: LazyLock<i32> = LazyLock::new(|| oom_score_adj(getpid()).unwrap_or(0));
    let reserved_permille = spec.memory.bytes.min(*TOTAL_BYTES).saturating_mul(1_000).div_ceil(TOTAL_BYTES.max(1));
    score(*OF_NODE, isolation, reserved_permille as i32)
}

/// A negative score protects only the node.
fn score(of_node: i32, isolation: Isolation, reserved_permille: i32) -> i32 {
    let distance = if isolation >= Isolation::Apart { APART_DISTANCE } else { TRUSTED_DISTANCE };
    (OF_IDLE_WORKER - reserved_permille).max(of_node.max(0) + distance).min(OF_IDLE_WORKER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_go_before_a_node_with_a_score_of_its_own() {
        let scores =
            |of_node| [Isolation::Trusted, Isolation::OwnUser].map(|isolation| score(of_node, isolation, 1_000));
        assert_eq!([-1_000, 0, 200, 900].map(scores), [[300, 800], [300, 800], [500, 1_000], [1_000, 1_000]]);
    }

    #[test]
    fn reservation_lowers_the_score_by_its_share() {
        assert_eq!([0, 1, 600, 900].map(|reserved| score(0, Isolation::Trusted, reserved)), [1_000, 999, 400, 300]);
    }
}
