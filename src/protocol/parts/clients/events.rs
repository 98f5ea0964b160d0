//! `Clients` publishes events about jobs and members.
//!
//! - The owner of a job's partition publishes the events about the job, after the change is on disk.
//! - If a sealed record replaces a copy that has further attempts, the node with that copy publishes them.
//! - The latest events are kept, so that a client that asks a little late misses none.
//! - Two attempts that ran at once, or may have, are always reported as an overlap.

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::id::NodeId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::notes::{Note, remark};
use flockwork_model::request::{Event, EventKind, Response};
use flockwork_model::time::{Moment, Now};

use super::Clients;
use crate::client_requests::Requester;
use crate::effect::Effect;
use crate::long_polls::Topic;
use crate::parts::base::Base;

/// The parts of a job record whose change causes an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct JobEventState {
    state: JobState,
    attempt: Option<(u32, NodeId, Phase)>,
    /// Number of pairs of attempts that may have run at once, and of those that certainly did.
    overlaps: (usize, usize),
}

impl Clients {
    /// Wakes the requests that watch a changed job, and publishes its event.
    pub(crate) fn handle_change(&mut self, base: &mut Base, now: Now, before: Option<&Job>, after: &Job) {
        self.wake(now.moment, Topic::Job(after.id));
        self.wake_watchers_of_uncreated_tasks(base, now, after.id);
        self.publish_state_change(base, now, before, after);
    }

    /// Publishes an event to the clients that read this node's events. An event about a job waits until the change is
    /// on disk.
    pub(crate) fn publish_event(&mut self, base: &mut Base, now: Now, kind: EventKind) {
        // Events about members describe no stored state, so they need not wait for the disk.
        let is_stored = matches!(kind, EventKind::Job { .. } | EventKind::Overlap { .. });
        let note = Effect::LogEvent(self.event_log.add(now.wall, kind));
        if is_stored {
            base.replica.emit_when_stored(note);
        } else {
            base.replica.emit(note);
        }
        self.wake(now.moment, Topic::Events);
    }

    /// Asks the live members for their next events, if a client of this node follows events.
    pub(crate) fn follow_events(&mut self, base: &mut Base, now: Moment) {
        for (node, request) in self.event_follower.poll_requests(base.cluster.view()) {
            base.request(now, Requester::EventFollower(node), request, Some(node));
        }
    }

    /// Passes the events of a member to the clients of this node, and asks for the next ones.
    pub(crate) fn handle_followed_events(&mut self, base: &mut Base, now: Moment, node: NodeId, response: Response) {
        // A member that did not answer is asked again at the next gossip interval.
        let Some(events) = self.event_follower.handle_response(node, response) else { return };
        // Each node publishes its own events about members. So this node ignores those of other nodes.
        let is_news = |event: &Event| node == base.cluster.id() || !matches!(event.kind, EventKind::Member { .. });
        for event in events.into_iter().filter(is_news) {
            base.replica.emit(Effect::PublishEvent { node, event });
        }
        self.follow_events(base, now);
    }

    /// Publishes an event if this node owns the job and its state, its representative attempt or its overlaps have
    /// changed.
    fn publish_state_change(&mut self, base: &mut Base, now: Now, before: Option<&Job>, record: &Job) {
        let job = record.id;
        if record.is_file() || !base.cluster.decides_for(base.replica.records().partition_of(job)) {
            return;
        }
        let (before, after) = (before.map(event_state), event_state(record));
        if before.is_none_or(|before| before.overlaps < after.overlaps) {
            self.publish_overlaps(base, now, record);
        }
        if before == Some(after) {
            return;
        }
        let shown = record.representative_attempt();
        let counted =
            if after.state == JobState::Succeeded && !record.has_tasks() { record.notes() } else { Vec::new() };
        let notes: Vec<Note> = counted.into_iter().map(|counted| counted.note).collect();
        let kind = EventKind::Job {
            job,
            task_of: record.submission.task_of,
            title: record.spec().title(),
            state: after.state,
            attempt: shown.map(|attempt| attempt.claim.number),
            node: shown.map(|attempt| attempt.claim.executor.node),
            reason: match shown {
                Some(attempt) => attempt.outcome.reason.clone(),
                // A client that waits for many flows reads only those that fail.
                None => remark(&notes, false),
            },
            notes,
        };
        self.publish_event(base, now, kind);
    }

    /// Publishes all pairs of attempts that ran at once, or may have.
    fn publish_overlaps(&mut self, base: &mut Base, now: Now, record: &Job) {
        for overlap in record.overlaps() {
            if let (Some(first), Some(second)) =
                (record.attempts.get(&overlap.first), record.attempts.get(&overlap.second))
            {
                self.publish_overlap(base, now, record, [first, second], overlap.certain);
            }
        }
    }

    fn publish_overlap(&mut self, base: &mut Base, now: Now, record: &Job, attempts: [&Attempt; 2], certain: bool) {
        base.counters.overlaps_published += 1;
        let attempts = attempts.map(|attempt| (attempt.claim.number, attempt.claim.executor.node));
        let (job, task_of, title) = (record.id, record.submission.task_of, record.spec().title());
        self.publish_event(base, now, EventKind::Overlap { job, task_of, title, attempts, certain });
    }

    /// Publishes the attempts of this node's copy that are missing in a sealed record, as overlaps. The seal replaces
    /// the copy, so no other node would report them.
    ///
    /// This happens if the owner did not ask this node before it sealed the record. Either this node had left during a
    /// network partition, or a client used the idempotency key again where no node knew the job.
    pub(crate) fn publish_attempts_missing_in_seal(&mut self, base: &mut Base, now: Now, sealed: &Job, copy: &Job) {
        if !sealed.is_final() || copy.is_final() {
            return;
        }
        let missing = copy.attempts.iter().filter(|(claim, _)| !sealed.attempts.contains_key(claim));
        for ended in missing.map(|(_, attempt)| attempt).filter(|attempt| attempt.may_have_run()) {
            if let Some(kept) = sealed.representative_attempt() {
                self.publish_overlap(base, now, sealed, [kept, ended], false);
            }
        }
    }
}

fn event_state(record: &Job) -> JobEventState {
    let attempt = record.representative_attempt().map(|a| (a.claim.number, a.claim.executor.node, a.phase()));
    JobEventState { state: record.state(), attempt, overlaps: overlaps_of(record) }
}

fn overlaps_of(record: &Job) -> (usize, usize) {
    // Most jobs have a single attempt.
    if record.attempts.len() < 2 {
        return (0, 0);
    }
    let overlaps = record.overlaps();
    (overlaps.len(), overlaps.iter().filter(|overlap| overlap.certain).count())
}
