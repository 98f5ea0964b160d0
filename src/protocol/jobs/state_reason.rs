//! Describes in a sentence why a job is in its state, for people.
//!
//! The sentence depends only on the job record, the time, and the members as this node sees them. Answers that need more,
//! for instance the length of a queue, come from the owner (`GET /v1/jobs/{id}/explain`).

use crate::pending_reason::{PendingReason, obstacle_of_tasks};
use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::{Attempt, Exit, Phase};
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::NodeId;
use flockwork_model::job::{Job, JobState, StopKind};
use flockwork_model::member::ClusterView;
use flockwork_model::time::Timestamp;

/// Finds the names of nodes in a cluster view.
#[derive(Debug, Clone, Copy)]
pub struct Names<'a>(pub &'a ClusterView);

impl Names<'_> {
    /// Returns the name of a node, or its id if the node is not in the view.
    pub fn of(self, node: NodeId) -> String {
        self.0.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone())
    }

    pub(crate) fn sorted(self, nodes: &[NodeId]) -> Vec<String> {
        let mut names: Vec<String> = nodes.iter().map(|node| self.of(*node)).collect();
        names.sort();
        names
    }

    /// Returns the names for a sentence: `a and b`, or `a, b, c and 4 more`.
    pub(crate) fn list(self, nodes: &[NodeId]) -> String {
        match self.sorted(nodes).as_slice() {
            [first, second, third, more @ ..] if more.len() > 1 => {
                format!("{first}, {second}, {third} and {} more", more.len())
            }
            [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
            names => names.concat(),
        }
    }

    /// Returns the [`list`](Self::list), followed by the verb that fits their number.
    pub(crate) fn with_verb(self, nodes: &[NodeId], singular: &str, plural: &str) -> String {
        format!("{} {}", self.list(nodes), if nodes.len() == 1 { singular } else { plural })
    }
}

/// Returns the reason for the state that the job has at `now`. `pending` says why the job is pending, if it is.
pub fn of(record: &Job, pending: Option<&PendingReason>, view: &ClusterView, now: Timestamp) -> String {
    if let Some(text) = record.flow_text() {
        return text;
    }
    let (names, representative) = (Names(view), record.representative_attempt());
    if let Some(runs) = record.counts_text().filter(|_| record.spec().schedule.is_some()) {
        let next = record.next_runs(now, 1).first().map(|next| format!("the next run begins at {next}"));
        let next = next.unwrap_or_else(|| {
            record.stop.as_ref().map_or_else(|| "paused".to_owned(), |stop| with_reason("cancelled", &stop.reason))
        });
        return format!("{next}; recent runs: {}", runs.replace("runs ", ""));
    }
    if let (Some(progress), Some(counts)) = (&record.tasks, record.counts_text()) {
        return of_array(record, &progress.tasks, counts, names);
    }
    match record.state() {
        JobState::Pending => of_pending(record, representative, pending, names),
        JobState::Running => running(record, representative, names),
        JobState::Succeeded => representative.map_or_else(String::new, |attempt| {
            let (number, node) = (attempt.claim.number, nodes_of(attempt, names));
            let what = match record.representative_reuse() {
                Some(reuse) => format!("reused from {}, which succeeded on {node}", reuse.shown_origin()),
                None => format!("attempt {number} succeeded on {node}"),
            };
            with_reason(&what, &attempt.outcome.reason)
        }),
        JobState::Cancelled => match &record.stop {
            Some(stop) if stop.skipped => with_reason("skipped", &stop.reason),
            Some(stop) => with_reason("cancelled", &stop.reason),
            None => "cancelled".to_owned(),
        },
        JobState::Failed => failed(record, representative, names),
    }
}

/// Describes the tasks of an array, and why it was stopped or why none of them runs. `counts` are its tasks as text.
fn of_array(record: &Job, tasks: &TaskCounts, counts: String, names: Names<'_>) -> String {
    let why = match &record.stop {
        Some(stop) => {
            let what = match stop.kind {
                StopKind::Cancelled if stop.skipped => "skipped",
                StopKind::Cancelled => "cancelled",
                StopKind::TimedOut => "time limit reached",
            };
            with_reason(what, &stop.reason)
        }
        None if record.tasks.as_ref().is_some_and(|progress| progress.is_halted) => "ended by --halt".to_owned(),
        None if tasks.unfinished() > 0 => obstacle_of_tasks(record, names.0).unwrap_or_default(),
        None => String::new(),
    };
    if why.is_empty() { counts } else { format!("{counts}; {why}") }
}

/// Describes the last attempt, if there is one, and what the job waits for.
fn of_pending(
    record: &Job,
    representative: Option<&Attempt>,
    pending: Option<&PendingReason>,
    names: Names<'_>,
) -> String {
    let waits = pending.map_or("", |reason| &reason.sentence);
    match representative {
        Some(last) if record.spec().restart => format!("{}; {waits}", end_of(last, names)),
        Some(last) if last.failed_cut_off => {
            format!("{}; its node was cut off, so this uses no retry; {waits}", end_of(last, names))
        }
        Some(last) if last.outcome.phase == Phase::Failed && record.spec().retries > 0 => {
            format!("{}; {}; {waits}", end_of(last, names), retries_used(record))
        }
        Some(last) => format!("{}; {waits}", end_of(last, names)),
        None => waits.to_owned(),
    }
}

/// Names the node of an attempt, or the first nodes of a round.
fn nodes_of(attempt: &Attempt, names: Names<'_>) -> String {
    const MAX_NAMES: usize = 4;
    let named: Vec<String> = attempt.nodes().take(MAX_NAMES).map(|node| names.of(node)).collect();
    match attempt.nodes().skip(MAX_NAMES).count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn running(record: &Job, representative: Option<&Attempt>, names: Names<'_>) -> String {
    let Some(attempt) = representative else { return String::new() };
    let (number, node) = (attempt.claim.number, nodes_of(attempt, names));
    match (&record.stop, attempt.outcome.phase) {
        (Some(stop), _) => {
            let why = match stop.kind {
                StopKind::Cancelled if stop.skipped => "skipped",
                StopKind::Cancelled => "cancelled",
                StopKind::TimedOut => "time limit reached",
            };
            format!("stopping ({}): attempt {number} is being stopped on {node}", with_reason(why, &stop.reason))
        }
        (None, Phase::Claimed) => format!("attempt {number} is about to start on {node}"),
        (None, _) => match attempt.reason_for_stopping() {
            Some(why) => format!("stopping ({why}): attempt {number} is being stopped on {node}"),
            None => format!("attempt {number} runs on {node}"),
        },
    }
}

fn failed(record: &Job, representative: Option<&Attempt>, names: Names<'_>) -> String {
    if let Some(stop) = &record.stop {
        return with_reason("time limit reached", &stop.reason);
    }
    let Some(last) = representative else { return String::new() };
    let spec = record.spec();
    let verdict = match last.outcome.exit {
        Some(Exit::Code(code)) if last.outcome.phase == Phase::Failed && spec.no_retry_on.contains(&code) => {
            "it is not retried, because `no_retry_on` names this exit code".to_owned()
        }
        _ if spec.terminal => "a job with a terminal is never started again".to_owned(),
        _ if record.exceeds_lost_limit() => {
            let lost = match record.losses() {
                1 => "1 attempt was lost".to_owned(),
                losses => format!("{losses} attempts were lost"),
            };
            format!("{lost}, and the limit is {}", spec.lost_limit)
        }
        _ if spec.retries == 0 && record.attempts.len() == 1 => return end_of(last, names),
        _ => retries_used(record),
    };
    format!("{}; {verdict}", end_of(last, names))
}

fn end_of(attempt: &Attempt, names: Names<'_>) -> String {
    let (number, node, outcome) = (attempt.claim.number, names.of(attempt.node_of_outcome()), &attempt.outcome);
    let what = match (outcome.phase, outcome.exit) {
        (Phase::Lost, _) => format!("attempt {number} was lost with {node}"),
        (Phase::Returned, _) => format!("attempt {number} was returned by {node}"),
        (Phase::Stopped, _) => format!("attempt {number} was stopped on {node}"),
        (_, Some(exit)) => format!("attempt {number}: {} on {node}", exit.text()),
        (_, None) => format!("attempt {number} failed on {node}"),
    };
    with_outcome(&what, attempt)
}

/// Adds the reason of an ended attempt to `what`. A colon introduces a cause, so mere circumstances follow a semicolon.
pub fn with_outcome(what: &str, attempt: &Attempt) -> String {
    let reason = &attempt.outcome.reason;
    if attempt.has_only_circumstances() { format!("{what}; {reason}") } else { with_reason(what, reason) }
}

pub fn with_reason(what: &str, reason: &str) -> String {
    if reason.is_empty() { what.to_owned() } else { format!("{what}: {reason}") }
}

fn retries_used(record: &Job) -> String {
    // Without retries, a job gets here only after several attempts, and "attempt 3" needs an explanation.
    let never_started = record.attempts.values().all(|attempt| attempt.end_cause() == Some(EndCause::NotStarted));
    match record.spec().retries {
        0 if never_started => "the earlier attempts could not start either".to_owned(),
        0 => "the earlier attempts did not count as failures".to_owned(),
        retries => format!("{} of {retries} retries used", record.failures().saturating_sub(1).min(retries)),
    }
}
