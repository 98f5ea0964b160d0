//! Names jobs and attempts in traces of OpenTelemetry.
//!
//! The id of a job is also the id of its trace, so nobody has to search for it. A span id is computed from what the span
//! describes. So a job knows the id of its own attempt, and a span that is sent twice is still one span.

use std::fmt;

use crate::id::ObjectId;

/// A place in a trace, as the standard *W3C Trace Context* defines it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The id of the trace: that of the job, or of the array or flow to which it belongs.
    pub trace: ObjectId,
    /// The id of the span.
    pub id: u64,
}

impl Span {
    /// The span from the submit of a job to its end. `task` is the number of a task of the array `trace`, or `None` for
    /// the array and for all other jobs.
    pub fn of_job(trace: ObjectId, task: Option<u32>) -> Self {
        Self::new(trace, task, 0, "")
    }

    /// The span of one attempt, on the node with this name.
    pub fn of_attempt(trace: ObjectId, task: Option<u32>, number: u32, node_name: &str) -> Self {
        Self::new(trace, task, number, node_name)
    }

    /// The same span within the trace of a flow, if its job belongs to one.
    #[must_use]
    pub fn in_flow(self, flow: Option<ObjectId>) -> Self {
        Self { trace: flow.unwrap_or(self.trace), ..self }
    }

    fn new(trace: ObjectId, task: Option<u32>, attempt: u32, node_name: &str) -> Self {
        let task = task.map(|task| task.to_string()).unwrap_or_default();
        let hash = blake3::hash(format!("{trace}.{task} {attempt} {node_name}").as_bytes());
        let id = hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        // An id of only zeros is invalid.
        Self { trace, id: id.max(1) }
    }
}

/// Writes the value of the header `traceparent`.
impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{}-{:016x}-01", self.trace, self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_of_different_things_have_different_ids() {
        let trace = ObjectId(7);
        let spans = [
            Span::of_job(trace, None),
            Span::of_job(trace, Some(1)),
            Span::of_attempt(trace, None, 1, "a"),
            Span::of_attempt(trace, None, 1, "b"),
            Span::of_attempt(trace, None, 11, "a"),
            Span::of_attempt(trace, Some(1), 1, "a"),
        ];
        let ids: std::collections::BTreeSet<u64> = spans.iter().map(|span| span.id).collect();
        assert_eq!(ids.len(), spans.len());
        let header = spans[0].to_string();
        assert!(header.starts_with("00-00000000000000000000000000000007-") && header.ends_with("-01"), "{header}");
        assert_eq!(header.len(), 55);
    }
}
