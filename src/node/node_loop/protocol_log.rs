//! `ProtocolLog` logs each message and effect of a node, so that one job can be followed through a cluster.
//!
//! - A line has a kind, a member, a job and the state of its record. It never has a spec, a blob or a text of a user.
//! - A message about several jobs gets one line for each, so `grep` finds them all.
//! - An answer often has only the number of its question. Its lines name the jobs of that question.
//! - While the target is off, a call only reads the log level.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::{self, Debug, Write};
use std::sync::Arc;

use flockwork_io::log::{PROTOCOL_TARGET, is_protocol_traced, trace};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::request::{EventKind, Request, Response, SubmitOutcome};
use flockwork_model::wire::Message;
use flockwork_protocol::effect::Effect;
use flockwork_protocol::peer::Peer;

/// The answer to an older question is logged without its jobs.
const MAX_QUESTIONS: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct ProtocolLog {
    /// The latest questions about jobs, oldest first.
    questions: VecDeque<(Question, Vec<ObjectId>)>,
}

#[derive(Debug, PartialEq)]
struct Question {
    from: NodeId,
    to: NodeId,
    number: QuestionNumber,
}

#[derive(Debug, PartialEq)]
enum QuestionNumber {
    Push(u64),
    Compare(u64),
    Check(u64),
    Request(u64),
}

/// A job that a message or effect concerns.
struct Subject {
    job: ObjectId,
    /// The state of the record, if the message or effect carries it.
    record: Option<&'static str>,
}

impl ProtocolLog {
    pub(super) fn handle_message(&mut self, peer: &Peer, from: NodeId, message: &Message) {
        if is_protocol_traced() {
            let subjects = self.follow_exchange(peer, from, peer.membership().me().node, message);
            write_lines(peer, "receive", &kind_of_message(message), Some(from), &subjects);
        }
    }

    pub(super) fn handle_effect(&mut self, peer: &Peer, effect: &Effect) {
        if !is_protocol_traced() {
            return;
        }
        if let Effect::Send { to, message } = effect {
            let subjects = self.follow_exchange(peer, peer.membership().me().node, *to, message);
            write_lines(peer, "send", &kind_of_message(message), Some(*to), &subjects);
        } else {
            write_lines(peer, "effect", &variant_name(effect), member_of_effect(effect), &subjects_of_effect(effect));
        }
    }

    /// Returns the subjects of a message, and remembers those of a question for its answer.
    fn follow_exchange(&mut self, peer: &Peer, from: NodeId, to: NodeId, message: &Message) -> Vec<Subject> {
        if let Some(number) = answered_by(message) {
            let answered = Question { from: to, to: from, number };
            if let Some((_, jobs)) = self.questions.iter().rfind(|(question, _)| *question == answered) {
                return named(jobs);
            }
        }
        let subjects = subjects_of_message(peer, message);
        if let Some(number) = asked_by(message)
            && !subjects.is_empty()
        {
            if self.questions.len() == MAX_QUESTIONS {
                self.questions.pop_front();
            }
            let jobs = subjects.iter().map(|subject| subject.job).collect();
            self.questions.push_back((Question { from, to, number }, jobs));
        }
        subjects
    }
}

fn write_lines(peer: &Peer, verb: &str, kind: &str, node: Option<NodeId>, subjects: &[Subject]) {
    let view = peer.membership().view();
    let member = node.map(|node| view.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone()));
    if subjects.is_empty() {
        trace!(target: PROTOCOL_TARGET, %kind, member, "{verb}");
    }
    for Subject { job, record } in subjects {
        trace!(target: PROTOCOL_TARGET, %kind, member, record = record.map(display), %job, "{verb}");
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the answers to other messages name their jobs")]
fn asked_by(message: &Message) -> Option<QuestionNumber> {
    match message {
        Message::Push { seq, .. } => Some(QuestionNumber::Push(*seq)),
        Message::Compare { round, .. } => Some(QuestionNumber::Compare(*round)),
        Message::Check { round, .. } => Some(QuestionNumber::Check(*round)),
        Message::Request { call, .. } => Some(QuestionNumber::Request(*call)),
        _ => None,
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other answers name their jobs")]
fn answered_by(message: &Message) -> Option<QuestionNumber> {
    match message {
        Message::Stored { seq, .. } => Some(QuestionNumber::Push(*seq)),
        Message::Differences { round, .. } => Some(QuestionNumber::Compare(*round)),
        Message::Checked { round, .. } => Some(QuestionNumber::Check(*round)),
        Message::Response { call, .. } => Some(QuestionNumber::Request(*call)),
        _ => None,
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other messages have one purpose")]
fn kind_of_message(message: &Message) -> String {
    match message {
        Message::Compare { takeover: true, .. } => "Compare.Takeover".to_owned(),
        Message::Request { request, .. } => format!("Request.{}", variant_name(request)),
        Message::Response { response, .. } => format!("Response.{}", variant_name(response)),
        _ => variant_name(message),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other messages concern no single job")]
fn subjects_of_message(peer: &Peer, message: &Message) -> Vec<Subject> {
    match message {
        Message::Push { records, .. } | Message::Fetched { records, .. } => records.iter().map(carried).collect(),
        Message::Start { record, .. } => vec![carried(record)],
        Message::Compare { takeover: true, digests, .. } => {
            let partitions: BTreeSet<_> = digests.iter().map(|(partition, _)| *partition).collect();
            let unsealed = peer.records().open().iter().chain(peer.records().to_seal());
            named(unsealed.filter(|job| partitions.contains(&peer.records().partition_of(**job))))
        }
        Message::Check { versions, .. } => named(versions.iter().map(|(job, _)| job)),
        Message::RequestPush { jobs, .. }
        | Message::Fetch { jobs, .. }
        | Message::KeepJobs { jobs, .. }
        | Message::RemovedJobs { jobs, .. }
        | Message::Verify { jobs, .. }
        | Message::Verified { jobs, .. }
        | Message::AskKnown { jobs, .. }
        | Message::Known { jobs, .. } => named(jobs),
        Message::KeepFiles { files, .. } | Message::ReleasedFiles { files, .. } | Message::FreedFiles { files } => {
            named(files)
        }
        Message::AskNeeded { ids, .. } | Message::Needed { ids, .. } => named(ids),
        Message::Offer { job, .. }
        | Message::OfferAnswer { job, .. }
        | Message::CancelOffer { job, .. }
        | Message::KeepCapacity { job, .. }
        | Message::Preempt { job, .. }
        | Message::CannotPreempt { job, .. } => named([job]),
        Message::Request { request, .. } => subjects_of_request(request),
        Message::Response { response, .. } => subjects_of_response(response),
        _ => Vec::new(),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other requests name only the jobs that they write")]
fn subjects_of_request(request: &Request) -> Vec<Subject> {
    match request {
        Request::Watch { job, .. } => named([job]),
        // For a part of an id, only the response names the job.
        Request::Job(job)
        | Request::JobToRead(job)
        | Request::Explain(job)
        | Request::Copy(job)
        | Request::Cancel { job, .. }
        | Request::Pause { job, .. }
        | Request::Schedule { job, .. }
        | Request::Update { job, .. }
            if job.low == job.high =>
        {
            named([&job.task.map_or(job.low, |number| job.low.of_task(number))])
        }
        _ => named(&request.written_ids()),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other responses concern no single job")]
fn subjects_of_response(response: &Response) -> Vec<Subject> {
    match response {
        Response::Job(snapshot) => vec![carried(&snapshot.record)],
        Response::Submitted(outcomes) => named(outcomes.iter().filter_map(|outcome| {
            if let SubmitOutcome::Written(submitted) = outcome { Some(&submitted.id) } else { None }
        })),
        _ => Vec::new(),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other effects name no job")]
fn subjects_of_effect(effect: &Effect) -> Vec<Subject> {
    match effect {
        Effect::Commit(commit) => {
            let deleted = commit.delete.iter().map(|job| Subject { job: *job, record: Some("deleted") });
            commit.put.iter().map(carried).chain(deleted).collect()
        }
        Effect::StartPod(start) => named([&start.key.job]),
        Effect::StartSequence(starts) => named(starts.iter().map(|start| &start.key.job)),
        Effect::StopPod(key)
        | Effect::StopFetch(key)
        | Effect::RevokePodAccess(key)
        | Effect::ReleaseRank { key, .. }
        | Effect::SetPodTimeout { key, .. }
        | Effect::ReleaseLog { key, .. } => named([&key.job]),
        Effect::DeleteJobFiles(job) => named([job]),
        Effect::Reply { response, .. } => subjects_of_response(response),
        Effect::LogEvent(event) | Effect::PublishEvent { event, .. } => match &event.kind {
            EventKind::Job { job, .. } | EventKind::Overlap { job, .. } | EventKind::Rejected { job, .. } => {
                named([job])
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "other effects name no member")]
fn member_of_effect(effect: &Effect) -> Option<NodeId> {
    match effect {
        Effect::Probe { to: node, .. }
        | Effect::FetchBlob { from: node, .. }
        | Effect::VerifyBlobs { asker: node, .. } => Some(*node),
        _ => None,
    }
}

fn named<'a>(jobs: impl IntoIterator<Item = &'a ObjectId>) -> Vec<Subject> {
    jobs.into_iter().map(|job| Subject { job: *job, record: None }).collect()
}

fn carried(record: &Arc<Job>) -> Subject {
    let state = if record.is_file() {
        "file"
    } else if record.is_final() {
        "sealed"
    } else {
        record.state().as_str()
    };
    Subject { job: record.id, record: Some(state) }
}

/// Returns the first word of a derived `Debug` output. The fields are never formatted.
fn variant_name(value: &dyn Debug) -> String {
    struct FirstWord(String);

    impl Write for FirstWord {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let end = text.find(|character: char| !character.is_alphanumeric());
            self.0.push_str(&text[..end.unwrap_or(text.len())]);
            if end.is_some() { Err(fmt::Error) } else { Ok(()) }
        }
    }

    let mut word = FirstWord(String::new());
    // The error only ends the output.
    let _ = write!(word, "{value:?}");
    word.0
}
