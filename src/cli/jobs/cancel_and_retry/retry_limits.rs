//! Gives the jobs of `flockwork retry` other limits, and suggests such a retry for a job that has reached one.

use std::time::Duration;

use clap::Args;
use flockwork_model::end_cause::EndCause;
use flockwork_model::job::JobState;
use flockwork_model::resources::{Cpus, Gpus, Memory};
use flockwork_model::time::duration;
use flockwork_views::{JobView, short_id};
use serde::Serialize;

/// The options of `retry` for new limits, with the names of the HTTP interface.
#[derive(Debug, Clone, Args, Serialize)]
pub(super) struct RetryLimits {
    /// Processors to reserve, instead of those of the old job
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    cpus: Option<Cpus>,
    /// Memory to reserve, instead of that of the old job
    #[arg(long = "mem", visible_alias = "memory", value_name = "SIZE", allow_negative_numbers = true)]
    #[arg(value_parser = crate::submit::doubts::job_memory)]
    memory: Option<Memory>,
    /// GPUs to reserve, instead of those of the old job
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    gpus: Option<Gpus>,
    /// New time limit for each attempt
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    #[serde(with = "duration::option")]
    timeout: Option<Duration>,
    /// New time limit for the whole job
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    #[serde(with = "duration::option")]
    total_timeout: Option<Duration>,
}

/// Returns the command that runs a job again with twice the memory or time, if it has run out of these. `id` names the job
/// or its array. For a step the command names the flow, so that the later steps run too.
pub(crate) fn retry_command(job: &JobView, id: &str) -> Option<String> {
    let attempt = job.representative_attempt().filter(|_| job.state == JobState::Failed && !job.spec.terminal)?;
    let twice = |limit: Duration| duration::format(limit * 2).replace(' ', "");
    let option = match job.end_cause() {
        Some(EndCause::Timeout) => format!("--timeout {}", twice(job.spec.timeout?)),
        Some(EndCause::TotalTimeout) => format!("--total-timeout {}", twice(job.spec.total_timeout?)),
        Some(EndCause::OutOfMemory) => {
            let peak = attempt.usage.as_ref().and_then(|usage| usage.peak_memory_bytes).unwrap_or(0);
            let reached =
                if peak > job.spec.memory.bytes { peak.next_multiple_of(1 << 20) } else { job.spec.memory.bytes };
            let largest = Memory { bytes: job.largest_node_bytes.unwrap_or(u64::MAX) >> 20 << 20 };
            match reached {
                0 => return None,
                // A killed job never shows its full size.
                _ if reached.saturating_add(reached / 4) > largest.bytes => {
                    return Some(format!("a node with more than {largest}, because no machine is large enough"));
                }
                _ => format!("--mem {}", Memory { bytes: reached.saturating_mul(2).min(largest.bytes) }),
            }
        }
        _ => return None,
    };
    let id = job.flow.map_or_else(|| id.to_owned(), short_id);
    Some(format!("flockwork retry {id} {option}{}", if job.can_resume() { " --resume" } else { "" }))
}
