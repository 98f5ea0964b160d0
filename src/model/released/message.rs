//! The `Message` of version 0.3.0.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Request;
use crate::blob::Blob;
use crate::encoding::{at_most, at_most_shared};
use crate::id::{Dot, ObjectId, Partition};
use crate::job::{Job, Version};
use crate::member::{AbsentMembers, Load};
use crate::request::Response;
use crate::resources::Resources;
use crate::sharing::{Head, MAX_HEADS, Ticket};
use crate::time::Timestamp;
use crate::wire::{
    self, MAX_CHECK_RECORDS, MAX_COMPARE_PARTITIONS, MAX_FETCH_JOBS, MAX_FETCHED_RECORDS, MAX_KEPT_FILES,
    MAX_PUSH_RECORDS,
};

/// A message between the `Peer`s of two nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// Carries records. The receiver merges them and answers with `Stored` when they are on disk.
    Push {
        /// The number of this push, repeated in the answer.
        seq: u64,
        /// The records.
        #[serde(deserialize_with = "at_most_shared::<_, _, MAX_PUSH_RECORDS>")]
        records: Vec<Arc<Job>>,
        /// Small blobs of these records that the receiver most likely lacks. The receiver requests all others.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        blobs: Vec<Blob>,
        /// The jobs in this push for which the sender lacks a blob, so the receiver must ask another node. The sender
        /// has all blobs of the other jobs, and keeps them until the push is acknowledged.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "at_most::<_, _, MAX_PUSH_RECORDS>"
        )]
        lacking: Vec<ObjectId>,
        /// How long the sender has known each record that waits for a time to pass. Durations are sent because clocks
        /// differ.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "at_most::<_, _, MAX_PUSH_RECORDS>"
        )]
        known_for: Vec<(ObjectId, Duration)>,
    },
    /// Acknowledges a push: its records are merged and on disk.
    Stored {
        /// The number of the push.
        seq: u64,
        /// The versions of the merged records, in the order of the push. `None` for a record that was refused, or that
        /// still lacks blobs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_PUSH_RECORDS>")]
        versions: Vec<Option<Version>>,
    },
    /// Asks for another push of these records. The first one was not acknowledged because blobs were missing, and now
    /// they have arrived.
    #[serde(rename = "PushAgain")]
    RequestPush {
        /// The jobs whose records are requested.
        #[serde(deserialize_with = "at_most::<_, _, MAX_PUSH_RECORDS>")]
        jobs: Vec<ObjectId>,
    },
    /// Sends what the sender knows about absent members, because the receiver computes a different ring.
    #[serde(rename = "Remember")]
    AbsentMembers {
        /// The absent members.
        #[serde(rename = "memories")]
        members: AbsentMembers,
    },
    /// Asks in which of these partitions the receiver's records differ.
    Compare {
        /// The id of the comparison, repeated in the answer.
        round: u64,
        /// Whether the sender is about to become the owner of these partitions. The receiver then stops deciding for
        /// them.
        takeover: bool,
        /// Sealed records that expire before this hour are ignored.
        horizon: u32,
        /// The digest of each partition.
        #[serde(deserialize_with = "at_most::<_, _, MAX_COMPARE_PARTITIONS>")]
        digests: Vec<(Partition, Version)>,
    },
    /// Answers a `Compare` with the records in the partitions that differ.
    #[serde(rename = "Differ")]
    Differences {
        /// The id of the comparison.
        round: u64,
        /// Sealed records that expire before this hour were ignored. If this hour is later than that of the request,
        /// nothing was compared. The other node then repeats the comparison with this hour.
        horizon: u32,
        /// The job ids and record versions on the answering node, for each partition that differs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_COMPARE_PARTITIONS>")]
        partitions: Vec<(Partition, Vec<(ObjectId, Version)>)>,
        /// The records of all requested partitions that the answering node has not yet written to its disk. They do not
        /// count as copies.
        unsaved: Vec<ObjectId>,
    },
    /// Requests records.
    Fetch {
        /// The id of the comparison that led to this request, repeated in the answer.
        round: u64,
        /// The jobs whose records are requested.
        #[serde(deserialize_with = "at_most::<_, _, MAX_FETCH_JOBS>")]
        jobs: Vec<ObjectId>,
    },
    /// Answers a `Fetch` with those records that the node has.
    Fetched {
        /// The id of the comparison.
        round: u64,
        /// The records.
        #[serde(deserialize_with = "at_most_shared::<_, _, MAX_FETCHED_RECORDS>")]
        records: Vec<Arc<Job>>,
        /// The same as in `Push`.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "at_most::<_, _, MAX_FETCHED_RECORDS>"
        )]
        known_for: Vec<(ObjectId, Duration)>,
        /// Whether this is the last message of the answer.
        last: bool,
    },
    /// Asks whether the receiver has these records in these versions. The owner does this before it seals them.
    Check {
        /// The id of the check, repeated in the answer.
        round: u64,
        /// The versions of ended records.
        #[serde(deserialize_with = "at_most::<_, _, MAX_CHECK_RECORDS>")]
        versions: Vec<(ObjectId, Version)>,
    },
    /// Answers a `Check`.
    Checked {
        /// The id of the check.
        round: u64,
        /// For each record, in the order of the check: whether the node has the same version on disk.
        #[serde(deserialize_with = "at_most::<_, _, MAX_CHECK_RECORDS>")]
        same: Vec<bool>,
    },
    /// Asks the owner of these stored files to keep them until a later time, because a job needs them.
    KeepFiles {
        /// The ids of the files.
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        files: Vec<ObjectId>,
        /// The time, by the sender's clock.
        until: Timestamp,
        /// Whether the files are parts of other files. Otherwise jobs refer to them.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        are_parts: bool,
    },
    /// Asks the owner of these jobs to keep them, because a job that has not ended needs them.
    KeepJobs {
        /// The ids of the jobs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
        /// Whether their files are needed, or only their outcomes.
        with_files: bool,
    },
    /// Asks whether the receiver can run a job. If so, the receiver reserves capacity for a short time.
    Offer {
        /// The id of the job.
        job: ObjectId,
        /// The resources that the job needs.
        need: Resources,
        /// Whether the receiver reserves capacity for the job as it becomes free, if the job does not fit now. The
        /// sender repeats the offer every second until the job fits. Version 0.1.0 ignores this field.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        grow: bool,
        /// The place of the job. The receiver declines if it knows a better job. Version 0.2.0 neither sends nor reads it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ticket: Option<Ticket>,
    },
    /// Answers an `Offer`.
    OfferAnswer {
        /// The id of the job.
        job: ObjectId,
        /// Whether the node reserved capacity for the job.
        accepted: bool,
        /// The load of the node, including this reservation.
        load: Load,
    },
    /// Releases the capacity that the receiver reserved for a job.
    #[serde(rename = "Withdraw")]
    CancelOffer {
        /// The id of the job.
        job: ObjectId,
    },
    /// Tells the executor to start the pod of a claim, because enough nodes have stored the claim.
    Start {
        /// The record with the claim, in case the executor does not have it yet.
        record: Arc<Job>,
        /// The write id of the claim.
        claim: Dot,
    },
    /// Asks an owner to offer jobs of its backlog, because the sender has free capacity.
    #[serde(rename = "Idle")]
    RequestWork {
        /// The free capacity.
        free: Resources,
    },
    /// Asks an owner to offer the jobs that are next in the order of the cluster. `Heads` follows the offers.
    RequestTurn {
        /// The free capacity.
        free: Resources,
        /// The lane of the jobs, their worst rank, and their longest time limit.
        until: Ticket,
        /// The maximum number of jobs. With 0, the sender only says that the job for which it holds capacity fits.
        jobs: u32,
    },
    /// Answers a `RequestTurn` with the jobs that still wait. Gossip would bring this later.
    Heads {
        /// Whether the owner has offered any job.
        has_offered: bool,
        /// The number of changes of `heads` in this start of the owner.
        revision: u64,
        /// The best waiting jobs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_HEADS>")]
        heads: Vec<Head>,
    },
    /// Asks the receiver to keep the capacity that becomes free for a job. The owner repeats this every second, and
    /// ends it with a need of nothing.
    KeepCapacity {
        /// The id of the job.
        job: ObjectId,
        /// The resources that the rank needs.
        need: Resources,
        /// The place of the job. A job with a lower rank takes over the kept capacity.
        ticket: Ticket,
    },
    /// Asks the receiver to stop preemptible jobs, so that a waiting job fits. The owner repeats this every second.
    Preempt {
        /// The id of the waiting job.
        job: ObjectId,
        /// The resources that it needs.
        need: Resources,
    },
    /// Answers a `Preempt`, if the preemptible jobs have too little capacity.
    CannotPreempt {
        /// The id of the waiting job.
        job: ObjectId,
    },
    /// Forwards a request of a client.
    Request {
        /// The id of the request, repeated in the answer.
        call: u64,
        /// The request of the client.
        request: Request,
    },
    /// Answers a `Request`.
    Response {
        /// The id of the request.
        call: u64,
        /// The answer.
        response: Response,
    },
}

impl From<Message> for wire::Message {
    fn from(message: Message) -> Self {
        match message {
            Message::Push { seq, records, blobs, lacking, known_for } => {
                Self::Push { seq, records, blobs, lacking, known_for, awaited: Vec::new() }
            }
            Message::Stored { seq, versions } => Self::Stored { seq, versions },
            Message::RequestPush { jobs } => Self::RequestPush { jobs },
            Message::AbsentMembers { members } => Self::AbsentMembers { members },
            Message::Compare { round, takeover, horizon, digests } => {
                Self::Compare { round, takeover, horizon, digests }
            }
            Message::Differences { round, horizon, partitions, unsaved } => {
                Self::Differences { round, horizon, partitions, unsaved }
            }
            Message::Fetch { round, jobs } => Self::Fetch { round, jobs },
            Message::Fetched { round, records, known_for, last } => Self::Fetched { round, records, known_for, last },
            Message::Check { round, versions } => Self::Check { round, versions },
            Message::Checked { round, same } => Self::Checked { round, same },
            Message::KeepFiles { files, until, are_parts } => Self::KeepFiles { files, until, are_parts },
            Message::KeepJobs { jobs, with_files } => Self::KeepJobs { jobs, with_files },
            Message::Offer { job, need, grow, ticket } => Self::Offer { job, need, grow, ticket },
            Message::OfferAnswer { job, accepted, load } => Self::OfferAnswer { job, accepted, load },
            Message::CancelOffer { job } => Self::CancelOffer { job },
            Message::Start { record, claim } => Self::Start { record, claim },
            Message::RequestWork { free } => Self::RequestWork { free },
            Message::RequestTurn { free, until, jobs } => Self::RequestTurn { free, until, jobs },
            Message::Heads { has_offered, revision, heads } => Self::Heads { has_offered, revision, heads },
            Message::KeepCapacity { job, need, ticket } => Self::KeepCapacity { job, need, ticket },
            Message::Preempt { job, need } => Self::Preempt { job, need },
            Message::CannotPreempt { job } => Self::CannotPreempt { job },
            Message::Response { call, response } => Self::Response { call, response },
            Message::Request { call, request } => Self::Request { call, request: request.into() },
        }
    }
}

impl wire::Message {
    #[expect(clippy::wildcard_enum_match_arm, reason = "later variants have no released form")]
    pub fn into_released(self) -> Option<Message> {
        Some(match self {
            Self::Push { seq, records, blobs, lacking, known_for, .. } => {
                Message::Push { seq, records, blobs, lacking, known_for }
            }
            Self::Stored { seq, versions } => Message::Stored { seq, versions },
            Self::RequestPush { jobs } => Message::RequestPush { jobs },
            Self::AbsentMembers { members } => Message::AbsentMembers { members },
            Self::Compare { round, takeover, horizon, digests } => {
                Message::Compare { round, takeover, horizon, digests }
            }
            Self::Differences { round, horizon, partitions, unsaved } => {
                Message::Differences { round, horizon, partitions, unsaved }
            }
            Self::Fetch { round, jobs } => Message::Fetch { round, jobs },
            Self::Fetched { round, records, known_for, last } => Message::Fetched { round, records, known_for, last },
            Self::Check { round, versions } => Message::Check { round, versions },
            Self::Checked { round, same } => Message::Checked { round, same },
            Self::KeepFiles { files, until, are_parts } => Message::KeepFiles { files, until, are_parts },
            Self::KeepJobs { jobs, with_files } => Message::KeepJobs { jobs, with_files },
            Self::Offer { job, need, grow, ticket } => Message::Offer { job, need, grow, ticket },
            Self::OfferAnswer { job, accepted, load } => Message::OfferAnswer { job, accepted, load },
            Self::CancelOffer { job } => Message::CancelOffer { job },
            Self::Start { record, claim } => Message::Start { record, claim },
            Self::RequestWork { free } => Message::RequestWork { free },
            Self::RequestTurn { free, until, jobs } => Message::RequestTurn { free, until, jobs },
            Self::Heads { has_offered, revision, heads } => Message::Heads { has_offered, revision, heads },
            Self::KeepCapacity { job, need, ticket } => Message::KeepCapacity { job, need, ticket },
            Self::Preempt { job, need } => Message::Preempt { job, need },
            Self::CannotPreempt { job } => Message::CannotPreempt { job },
            Self::Response { call, response } => Message::Response { call, response },
            Self::Request { call, request } => Message::Request { call, request: request.into_released()? },
            _ => return None,
        })
    }
}
