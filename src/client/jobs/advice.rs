//! Says how a job that has failed could succeed when it runs again.

use std::time::Duration;

use flockwork_model::end_cause::EndCause;
use flockwork_model::job::JobState;
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use flockwork_model::time::duration;
use flockwork_views::{JobView, short_id};

use crate::output::render::note;

pub const SERVICE_ADVICE: &str = "one crash ends this service for good. To keep it running, submit it with --restart";

pub fn is_service_without_retries(spec: &Spec) -> bool {
    !spec.serve.is_empty() && spec.retries == 0 && !spec.restart && !spec.terminal
}

/// Prints the command that runs a job again, if it has run out of memory or time.
pub fn suggest_retry(job: &JobView) {
    if let Some(command) = retry_command(job, &job.short_id()) {
        note(&format!("try: {command}"));
    }
    if is_service_without_retries(&job.spec) && job.state == JobState::Failed {
        note(SERVICE_ADVICE);
    }
}

/// Returns the command that runs a job again with twice the memory or time, if it has run out of these. `id` names the job
/// or its array. For a step the command names the flow, so that the later steps run too.
pub fn retry_command(job: &JobView, id: &str) -> Option<String> {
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
