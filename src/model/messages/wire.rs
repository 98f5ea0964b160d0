//! Defines the messages that nodes send each other, and their size limits.
//!
//! - Records travel in [`Message::Push`], and the receiver merges them. The other messages find out what to push, offer
//!   jobs, or forward client requests.
//! - Every message may be lost, repeated or late.
//! - Every list has a maximum length. The sender keeps to it, and the receiver enforces it while it reads, because a
//!   list can take a hundred times more memory than bytes on the wire. See also [`memory_for`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::call::{Answer, Call};
use super::request::{Request, RequestError, Response};
use crate::blob::Blob;
use crate::id::{Dot, Generation, Incarnation, KeyId, NodeId, ObjectId, Partition};
use crate::job::{Job, Version};
use crate::member::{AbsentMembers, Load};
use crate::resources::Resources;
use crate::roster::Statement;
use crate::sharing::{Head, MAX_HEADS, Ticket};
use crate::stored::Save;
use crate::time::Timestamp;

pub use super::limits::*;
pub(crate) use crate::encoding::read_untrusted;
pub use crate::encoding::{at_most, at_most_shared, memory_for, shared};
pub use crate::stream::Stream;

/// The first message of both ends of a peer connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The name of the sender's cluster.
    pub cluster: String,
    /// The version of the wire format, see [`WIRE_VERSION`](crate::member::WIRE_VERSION).
    pub wire_version: u16,
    /// The sender.
    pub node: NodeId,
    /// The generation of the sender.
    pub generation: Generation,
    /// The address at which the sender listens for peers.
    pub cluster_addr: SocketAddr,
}

/// Follows the [`Hello`] on encrypted connections, in both directions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The cluster of the sender.
    pub cluster: KeyId,
    /// Statements that prove that the sender belongs to the cluster. The answer to a new node also contains the
    /// statements that the new node needs for its own proof.
    #[serde(deserialize_with = "at_most::<_, _, MAX_PROOF_STATEMENTS>")]
    pub proof: Vec<Statement>,
    /// The reason why the sender does not admit the receiver, and closes the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// Everything that a peer connection carries after the [`Hello`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Frame {
    /// A message to the other node's `Peer`.
    Message(Message),
    /// A gossip message that is too large for a datagram, as the gossip library encoded it.
    Gossip(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A probe over TCP, in addition to UDP (Lifeguard, section 3.3).
    Probe(Probe),
    /// Compares the rosters of both nodes, or carries new statements.
    Roster {
        /// The version of the sender's roster.
        version: Version,
        /// Statements that the receiver may lack.
        #[serde(deserialize_with = "at_most::<_, _, MAX_ROSTER_STATEMENTS>")]
        statements: Vec<Statement>,
        /// Whether the receiver answers with the statements that this frame lacks, if the versions differ.
        wants_answer: bool,
    },
    /// Helps to open a connection to a node that cannot be dialled.
    Relay(RelayMessage),
    /// A call that takes the link. The answer repeats `id`.
    Call { id: u64, call: Call },
    /// Answers a `Call`.
    Answer { id: u64, answer: Result<Answer, RequestError> },
}

/// A random number by which a new connection names the call that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallTicket(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// A message between a hub and another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayMessage {
    /// Keeps the link to a hub open.
    Keep,
    /// Asks a hub to pass a call on.
    Connect {
        /// The ticket of the call.
        ticket: CallTicket,
        /// The node to call.
        to: NodeId,
        /// The address of the caller, if the node shall connect to it. Otherwise the hub relays the connection.
        join_at: Option<SocketAddr>,
    },
    /// Answers a `Connect`.
    Answer {
        /// The ticket of the call.
        ticket: CallTicket,
        /// The reason why the hub does not pass the call on.
        refusal: Option<String>,
    },
    /// Tells the called node to open a connection.
    Come {
        /// The ticket of the call.
        ticket: CallTicket,
        /// The address to connect to, if it is not that of the hub.
        join_at: Option<SocketAddr>,
    },
}

/// The error for a frame that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct UnreadableFrame {
    /// The invalid or unknown part of the frame.
    pub reason: String,
    /// The kind of the frame if it is well-formed. Most likely a newer version sent it. `None` for bytes that are no
    /// frame.
    pub kind: Option<UnknownFrame>,
}

/// The kind of a well-formed frame that this version does not know, with the request id if a node waits for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownFrame {
    /// A request with this id. Its sender waits for a [`Message::Response`].
    Request(u64),
    /// The answer to this node's request with this id.
    Response(u64),
    /// A call with this id. Its sender waits for a [`Frame::Answer`].
    Call(u64),
    /// The answer to this node's call with this id.
    Answer(u64),
    /// No node waits for an answer.
    Other,
}

impl Frame {
    /// Encodes the frame.
    pub fn to_vec(&self) -> Result<Vec<u8>, rmp_serde::encode::Error> {
        crate::encoding::to_vec(self)
    }

    /// Reads a frame.
    ///
    /// # Errors
    /// The bytes are no frame, or the frame comes from a newer version.
    pub fn read(bytes: &[u8]) -> Result<Self, UnreadableFrame> {
        read_untrusted(bytes)
            .map_err(|error| UnreadableFrame { reason: error.to_string(), kind: UnknownFrame::read(bytes) })
    }
}

impl UnknownFrame {
    /// Finds the request id in a frame that cannot be read. A frame is a map with one entry, whose key is the kind of
    /// the frame.
    fn read(bytes: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct OfMessage {
            call: u64,
        }
        #[derive(Deserialize)]
        struct OfCall {
            id: u64,
        }
        #[derive(Deserialize)]
        struct AnyMessage {
            #[serde(rename = "Request")]
            request: Option<OfMessage>,
            #[serde(rename = "Response")]
            response: Option<OfMessage>,
        }
        #[derive(Deserialize)]
        struct AnyFrame {
            #[serde(rename = "Message")]
            message: Option<AnyMessage>,
            #[serde(rename = "Call")]
            call: Option<OfCall>,
            #[serde(rename = "Answer")]
            answer: Option<OfCall>,
        }
        let AnyFrame { message, call, answer } = read_untrusted(bytes).ok()?;
        let (request, response) = message.map_or((None, None), |message| (message.request, message.response));
        Some(match (request, response, call, answer) {
            (Some(OfMessage { call }), ..) => Self::Request(call),
            (_, Some(OfMessage { call }), ..) => Self::Response(call),
            (_, _, Some(OfCall { id }), _) => Self::Call(id),
            (.., Some(OfCall { id })) => Self::Answer(id),
            (None, None, None, None) => Self::Other,
        })
    }
}

/// The size of each part of a blob except the last one, in bytes.
pub const BLOB_PART_BYTES: usize = 256 << 10;

/// The answer to a request for a part of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobPart {
    /// The bytes of the part.
    Bytes(bytes::Bytes),
    /// The node does not have this blob.
    Absent,
    /// The node is too busy to answer. It may have the blob.
    Busy,
}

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
        /// The pieces in this push for which a client or a job waits. The receiver fetches them before any repair.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "at_most::<_, _, MAX_PUSH_RECORDS>"
        )]
        awaited: Vec<ObjectId>,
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
    /// Says that this save is durable, so the earlier ones of its series have ended.
    DurableSave { save: Save },
    /// Says that this save has failed, so it ends for the files to which no record refers.
    AbandonedSave { save: Save },
    /// Says that these jobs were removed, so their logs must go.
    RemovedJobs {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
    },
    /// Says that the attempts with these claims belong to removed jobs that no other job needs.
    RemovedAttempts {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        claims: Vec<Dot>,
    },
    /// Says that these files have lost a reference.
    ReleasedFiles {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        files: Vec<ObjectId>,
    },
    /// Says that these files were freed, so their cached copies must go.
    FreedFiles {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        files: Vec<ObjectId>,
    },
    /// Asks to which of these files or jobs the receiver refers. The answer repeats `round`.
    AskNeeded {
        round: u64,
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        ids: Vec<ObjectId>,
    },
    /// Answers an `AskNeeded`.
    Needed {
        round: u64,
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        ids: Vec<ObjectId>,
    },
    /// Asks the receiver to read the blobs of these records, because the sender is about to drop its copies.
    Verify {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
    },
    /// Answers a `Verify` with the records whose blobs are whole.
    Verified {
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
    },
    /// Asks which of these jobs the receiver holds, because the sender was off for long. The answer repeats `round`.
    AskKnown {
        round: u64,
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
    },
    /// Answers an `AskKnown`.
    Known {
        round: u64,
        /// The hour up to which the sender has deleted records.
        horizon: u32,
        #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")]
        jobs: Vec<ObjectId>,
    },
    /// Asks the receiver to send `padding` back, which shows that large messages pass in both directions.
    CheckPath {
        #[serde(with = "serde_bytes")]
        padding: Vec<u8>,
    },
    /// Answers a `CheckPath`.
    PathChecked {
        #[serde(with = "serde_bytes")]
        padding: Vec<u8>,
    },
    /// Asks whether the receiver can run a job. If so, the receiver reserves capacity for a short time.
    Offer {
        /// The id of the job.
        job: ObjectId,
        /// The resources that the job needs.
        need: Resources,
        /// Whether the receiver reserves capacity for the job as it becomes free, if the job does not fit now. The
        /// sender repeats the offer every second until the job fits.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        grow: bool,
        /// The place of the job. The receiver declines if it knows a better job.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ticket: Option<Ticket>,
    },
    /// Answers an `Offer`.
    OfferAnswer {
        /// The id of the job.
        job: ObjectId,
        /// Whether the node reserved capacity for the job.
        accepted: bool,
        /// The load of the node, including this reservation. Its `sharing` has only `other_use`, `memory_gates` and `losses`.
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

/// A message of the failure detector (SWIM, section 3.1; Lifeguard, section 3.1 for `Nack`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The name of the cluster to which the message belongs.
    pub cluster: String,
    /// The sender.
    pub from: NodeId,
    /// The generation of the sender.
    pub generation: Generation,
    /// The receiver. A node with another id ignores the message, because its address belonged to another node before.
    pub to: NodeId,
    /// The content of the message.
    pub body: ProbeBody,
}

/// The content of a [`Probe`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeBody {
    /// Asks whether the receiver is alive.
    Ping {
        /// The number of the ping, repeated in the answer.
        seq: u64,
        /// Set if the sender suspects the receiver in this generation and incarnation. The receiver should refute it at
        /// once.
        suspected: Option<(Generation, Incarnation)>,
    },
    /// Answers a `Ping`.
    Ack {
        /// The number of the ping.
        seq: u64,
        /// The generation of the answering node.
        generation: Generation,
        /// The incarnation of the answering node.
        incarnation: Incarnation,
    },
    /// Asks the receiver to ping `target` and report the result.
    PingReq {
        /// The number of the request, repeated in the answer.
        seq: u64,
        /// The node to ping.
        target: NodeId,
        /// The address of that node.
        target_addr: SocketAddr,
    },
    /// Answers a `PingReq`: `target` is alive.
    IndirectAck {
        /// The number of the request.
        seq: u64,
        /// The node that answered the ping.
        target: NodeId,
        /// The generation of that node.
        generation: Generation,
        /// The incarnation of that node.
        incarnation: Incarnation,
    },
    /// Answers a `PingReq`: the sender is alive, but `target` has not answered it.
    Nack {
        /// The number of the request.
        seq: u64,
    },
}

/// A request for a part of one output of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The job.
    pub job: ObjectId,
    /// The write id of the attempt's claim.
    pub claim: Dot,
    /// The requested output.
    pub stream: Stream,
    /// The offset of the first requested byte in the whole output.
    pub offset: u64,
    /// The maximum number of bytes in the answer.
    pub limit: u32,
    /// How long the node waits for new output before it answers, in milliseconds. It waits only if there is none yet.
    pub wait_ms: u32,
    /// Whether the answer shall list its pieces, and the gaps between them.
    #[serde(default, skip_serializing_if = "is_false")]
    pub in_pieces: bool,
    /// If set, and `in_pieces` too, the answer also contains the other output from this offset on, in the order of
    /// writing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_offset: Option<u64>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_false(flag: &bool) -> bool {
    !flag
}

/// A part of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogChunk {
    /// The offset of the first byte. It is higher than the requested one if older output was rotated away.
    pub offset: u64,
    /// The output of the attempt.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// Whether this is the end of the log.
    pub end: bool,
    /// The pieces of which `bytes` consists, and the gaps between them.
    ///
    /// Absent if the request did not ask for pieces, or if the node is older. All bytes then belong to the requested
    /// output, without a gap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pieces: Option<Vec<LogPiece>>,
}

/// Consecutive bytes of one output: either bytes in the answer, or bytes that the node does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPiece {
    /// The output to which the bytes belong.
    pub stream: Stream,
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub size: u64,
    /// The reason why the node does not have these bytes, as text for users. Absent if the answer contains them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// When the node read the first of these bytes from the attempt, or shortly before. Absent if it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_at: Option<Timestamp>,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn written(frame: &impl Serialize) -> Vec<u8> {
        rmp_serde::to_vec_named(frame).unwrap()
    }

    /// Encodes a frame as a newer version might send it: maps within maps.
    fn newer(path: &[&str], call: u64) -> Vec<u8> {
        #[derive(Serialize)]
        struct Body {
            call: u64,
            request: BTreeMap<&'static str, u8>,
        }
        let mut bytes = written(&Body { call, request: [("Teleport", 1)].into() });
        for name in path.iter().rev() {
            bytes = [&[0x81][..], &written(name), &bytes].concat();
        }
        bytes
    }

    #[test]
    fn frame_of_a_newer_version_differs_from_garbage() {
        let kind = |bytes: &[u8]| Frame::read(bytes).unwrap_err().kind;
        assert_eq!(kind(&newer(&["Message", "Request"], 7)), Some(UnknownFrame::Request(7)));
        assert_eq!(kind(&newer(&["Message", "Response"], 8)), Some(UnknownFrame::Response(8)));
        let call = serde_json::json!({"Call": {"id": 9, "call": {"Teleport": 1}}});
        assert_eq!(kind(&written(&call)), Some(UnknownFrame::Call(9)));
        assert_eq!(kind(&newer(&["Message", "Teleport"], 1)), Some(UnknownFrame::Other));
        assert_eq!(kind(&newer(&["Letter"], 1)), Some(UnknownFrame::Other));
        assert_eq!(kind(b"garbage"), None);
        assert_eq!(kind(&[]), None);
    }

    #[test]
    fn too_long_list_is_refused() {
        let stored = |count| Frame::Message(Message::Stored { seq: 1, versions: vec![None; count] });
        assert_eq!(Frame::read(&written(&stored(MAX_PUSH_RECORDS))).unwrap(), stored(MAX_PUSH_RECORDS));
        let reason = Frame::read(&written(&stored(MAX_PUSH_RECORDS + 1))).unwrap_err().reason;
        assert!(reason.contains("at most 256 elements"), "{reason}");
    }

    #[test]
    fn deeply_nested_values_are_refused() {
        let nested = [&[0x81][..], &written(&"Letter"), &[0x91; 100_000], &[0]].concat();
        assert_eq!(Frame::read(&nested).unwrap_err().kind, None);
    }

    #[test]
    fn memory_is_estimated_by_the_number_of_values() {
        let empty_texts = written(&vec![""; 1_000_000]);
        assert!(memory_for(&empty_texts) >= 24 * 1_000_000);
        let json = format!("[{}]", vec!["1"; 1_000_000].join(","));
        assert!(memory_for(&written(&json)) >= 32 * 1_000_000, "texts may be JSON");
        let bytes = written(&serde_bytes::ByteBuf::from(vec![b','; 1 << 20]));
        assert!(memory_for(&bytes) < (1 << 20) + 100, "bytes are taken as they are");
        let versions: Vec<(ObjectId, Version)> = vec![(ObjectId(u128::MAX), Version(7)); 100_000];
        assert!(memory_for(&written(&versions)) < 100_000 * 64, "version lists stay within the limit");
    }
}
