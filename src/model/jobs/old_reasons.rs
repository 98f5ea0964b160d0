//! Reads facts out of the reasons that versions up to 0.4.0 have written for people.
//!
//! Today each of these facts has a field, which takes priority. The texts here must not follow later changes of wording.

use crate::end_cause::EndCause;

/// The beginning of the reason of a running attempt that its executor returns.
pub const STOPPING_PREFIX: &str = "stopping: ";

/// Finds in the reason of a running attempt why it is being stopped.
pub fn why_stopping(reason: &str) -> Option<&str> {
    reason.strip_prefix(STOPPING_PREFIX)
}

/// Finds the cause in the reason of an ended attempt.
pub fn end_cause(reason: &str) -> Option<EndCause> {
    if reason.contains("out of memory") {
        return Some(EndCause::OutOfMemory);
    }
    reason.contains("it was preempted by a job that is not preemptible").then_some(EndCause::Preemption)
}
