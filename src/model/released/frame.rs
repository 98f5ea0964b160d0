//! The `Frame` of version 0.3.0, and its errors.

use serde::{Deserialize, Serialize};

use super::Message;
use crate::activity::NodeActivity;
use crate::blob::BlobId;
use crate::encoding::{at_most, read_untrusted};
use crate::id::ObjectId;
use crate::job::Version;
use crate::older_nodes::OlderFrame;
use crate::roster::Statement;
use crate::wire::{self, BlobPart, LogChunk, LogRequest, MAX_ROSTER_STATEMENTS, Probe, RelayMessage};

/// Everything that a peer connection carries after the [`Hello`](wire::Hello).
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
    /// A request for a part of an attempt's log, to the node that ran the attempt.
    LogRequest {
        /// The id of the request, repeated in the answer.
        call: u64,
        /// The requested part.
        request: LogRequest,
    },
    /// The answer to a `LogRequest`.
    LogResponse {
        /// The id of the request.
        call: u64,
        /// The part of the log, or the reason why there is none.
        response: Result<LogChunk, String>,
    },
    /// A request for a part of a blob.
    BlobRequest {
        /// The id of the request, repeated in the answer.
        call: u64,
        /// The id of the blob.
        blob: BlobId,
        /// The index of the part, from 0.
        part: u32,
    },
    /// The answer to a `BlobRequest`.
    BlobResponse {
        /// The id of the request.
        call: u64,
        /// The part of the blob, or why there is none.
        part: BlobPart,
    },
    /// Helps to open a connection to a node that cannot be dialled.
    Relay(RelayMessage),
    /// Asks a node what its running attempts use.
    ActivityRequest {
        /// The id of the request, repeated in the answer.
        call: u64,
        /// Limits the answer to the attempts of this job, or of its tasks.
        job: Option<ObjectId>,
    },
    /// The answer to an `ActivityRequest`.
    ActivityResponse {
        /// The id of the request.
        call: u64,
        /// The running attempts.
        activity: NodeActivity,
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
    /// A log request with this id. Its sender waits for a [`Frame::LogResponse`].
    LogRequest(u64),
    /// The answer to this node's log request with this id.
    LogResponse(u64),
    /// No node waits for an answer.
    Other,
}

impl Frame {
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
        struct Call {
            call: u64,
        }
        #[derive(Deserialize)]
        struct AnyMessage {
            #[serde(rename = "Request")]
            request: Option<Call>,
            #[serde(rename = "Response")]
            response: Option<Call>,
        }
        #[derive(Deserialize)]
        struct AnyFrame {
            #[serde(rename = "Message")]
            message: Option<AnyMessage>,
            #[serde(rename = "LogRequest")]
            log_request: Option<Call>,
            #[serde(rename = "LogResponse")]
            log_response: Option<Call>,
        }
        let AnyFrame { message, log_request, log_response } = read_untrusted(bytes).ok()?;
        let (request, response) = message.map_or((None, None), |message| (message.request, message.response));
        Some(match (request, response, log_request, log_response) {
            (Some(Call { call }), ..) => Self::Request(call),
            (_, Some(Call { call }), ..) => Self::Response(call),
            (_, _, Some(Call { call }), _) => Self::LogRequest(call),
            (.., Some(Call { call })) => Self::LogResponse(call),
            (None, None, None, None) => Self::Other,
        })
    }
}

impl From<Frame> for wire::Frame {
    fn from(frame: Frame) -> Self {
        match frame {
            Frame::Message(message) => Self::Message(message.into()),
            Frame::Gossip(value) => Self::Gossip(value),
            Frame::Probe(value) => Self::Probe(value),
            Frame::Roster { version, statements, wants_answer } => Self::Roster { version, statements, wants_answer },
            Frame::Relay(value) => Self::Relay(value),
            Frame::LogRequest { call, request } => OlderFrame::LogRequest { call, request }.into(),
            Frame::LogResponse { call, response } => OlderFrame::LogResponse { call, response }.into(),
            Frame::BlobRequest { call, blob, part } => OlderFrame::BlobRequest { call, blob, part }.into(),
            Frame::BlobResponse { call, part } => OlderFrame::BlobResponse { call, part }.into(),
            Frame::ActivityRequest { call, job } => OlderFrame::ActivityRequest { call, job }.into(),
            Frame::ActivityResponse { call, activity } => OlderFrame::ActivityResponse { call, activity }.into(),
        }
    }
}

impl wire::Frame {
    #[expect(clippy::wildcard_enum_match_arm, reason = "later variants have no released form")]
    pub fn into_released(self) -> Option<Frame> {
        Some(match self {
            Self::Message(message) => Frame::Message(message.into_released()?),
            Self::Gossip(value) => Frame::Gossip(value),
            Self::Probe(value) => Frame::Probe(value),
            Self::Roster { version, statements, wants_answer } => Frame::Roster { version, statements, wants_answer },
            Self::Relay(value) => Frame::Relay(value),
            other => match OlderFrame::of(&other)? {
                OlderFrame::LogRequest { call, request } => Frame::LogRequest { call, request },
                OlderFrame::LogResponse { call, response } => Frame::LogResponse { call, response },
                OlderFrame::BlobRequest { call, blob, part } => Frame::BlobRequest { call, blob, part },
                OlderFrame::BlobResponse { call, part } => Frame::BlobResponse { call, part },
                OlderFrame::ActivityRequest { call, job } => Frame::ActivityRequest { call, job },
                OlderFrame::ActivityResponse { call, activity } => Frame::ActivityResponse { call, activity },
                _ => return None,
            },
        })
    }
}

impl wire::UnknownFrame {
    pub fn into_released(self) -> UnknownFrame {
        match self {
            Self::Request(call) => UnknownFrame::Request(call),
            Self::Response(call) => UnknownFrame::Response(call),
            Self::Call(_) | Self::Answer(_) | Self::Other => UnknownFrame::Other,
        }
    }
}
