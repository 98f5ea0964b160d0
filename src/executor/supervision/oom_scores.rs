//! Chooses the `oom_score_adj` of jobs, so that the OOM killer ends their processes before the node and before other programs.
//!
//! - Each point counts like a thousandth of the memory, and the kernel adds the use of each process.
//! - A job without `--mem` has the highest score. Another job has one point less for each thousandth that it has reserved. So
//!   within its reservation, it outlives the jobs without one.
//! - The score of a job stays above that of the node. With equal scores, a job of many small processes would end the node.
//! - `posix_spawn` cannot set a score. So the node sets it after the start, and later for the children that were faster.
//!   While memory is short, the node takes the slower way and sets it before `exec`.

use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, getpid};

use super::usage::{MAX_SAMPLED, process_tree};
use crate::sandbox::isolation::Isolation;
use flockwork_io::machine::Machine;
use flockwork_io::priority::{oom_score_adj, set_oom_score_adj};
use flockwork_model::spec::Spec;

/// The highest score of the kernel.
pub(crate) const OF_IDLE_WORKER: i32 = 1_000;

/// The smallest distances from the score of the node.
const TRUSTED_DISTANCE: i32 = 300;
const APART_DISTANCE: i32 = 800;

/// Memory is short below this part of the machine: 10 means a tenth.
const SHORT_MEMORY_DIVISOR: u64 = 10;
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(1);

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

/// Whether a new job could exhaust the memory before the node has set its score. Blocks briefly.
pub(crate) fn is_memory_short() -> bool {
    static LATEST: Mutex<Option<(Machine, Instant, bool)>> = Mutex::new(None);
    let is_short =
        |machine: &mut Machine| machine.sample().memory_available_bytes < *TOTAL_BYTES / SHORT_MEMORY_DIVISOR;
    let mut latest = LATEST.lock();
    let (machine, at, was_short) = latest.get_or_insert_with(|| {
        let mut machine = Machine::new(Path::new("/"));
        let was_short = is_short(&mut machine);
        (machine, Instant::now(), was_short)
    });
    if at.elapsed() >= MAX_SAMPLE_AGE {
        *at = Instant::now();
        *was_short = is_short(machine);
    }
    *was_short
}

/// Raises the scores of the processes that a trusted job has started before it had its own score. Blocks.
pub(super) fn raise_for_early_children(leader: Pid, score: i32) {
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
        let scores =
            |of_node| [Isolation::Trusted, Isolation::OwnUser].map(|isolation| score(of_node, isolation, 1_000));
        assert_eq!([-1_000, 0, 200, 900].map(scores), [[300, 800], [300, 800], [500, 1_000], [1_000, 1_000]]);
    }

    #[test]
    fn reservation_lowers_the_score_by_its_share() {
        assert_eq!([0, 1, 600, 900].map(|reserved| score(0, Isolation::Trusted, reserved)), [1_000, 999, 400, 300]);
    }
}
