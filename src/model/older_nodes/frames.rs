//! Translates the frames of older nodes.

use rmp_serde::{decode, encode};
use serde::{Deserialize, Serialize};

use super::{CALLS_LEVEL, as_submit, read_submit};
use crate::activity::NodeActivity;
use crate::blob::BlobId;
use crate::call::{Answer, Call, ReadActivity, ReadBlobPart};
use crate::encoding::{at_most, read_untrusted, to_vec};
use crate::id::{Dot, ObjectId};
use crate::request::Request;
use crate::stored::Save;
use crate::wire::{BlobPart, Frame, LogChunk, LogRequest, MAX_KEPT_FILES, Message};

/// The frames that have another form today.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum OlderFrame {
    LogRequest { call: u64, request: LogRequest },
    LogResponse { call: u64, response: Result<LogChunk, String> },
    BlobRequest { call: u64, blob: BlobId, part: u32 },
    BlobResponse { call: u64, part: BlobPart },
    ActivityRequest { call: u64, job: Option<ObjectId> },
    ActivityResponse { call: u64, activity: NodeActivity },
    Replaced(Save),
    RemovedJobs(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    RemovedAttempts(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<Dot>),
    Released(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    AskNeeded(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Needed(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Verify(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Verified(#[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    AskKnown(u64, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
    Known(u64, u32, #[serde(deserialize_with = "at_most::<_, _, MAX_KEPT_FILES>")] Vec<ObjectId>),
}

pub(crate) fn read_frame(bytes: &[u8]) -> Result<Frame, decode::Error> {
    match read_untrusted(bytes) {
        Ok(Frame::Message(Message::Request { call, request: Request::Submit { jobs, accept_without_ownership } })) => {
            Ok(Frame::Message(Message::Request { call, request: read_submit(jobs, accept_without_ownership) }))
        }
        Ok(frame) => Ok(frame),
        Err(error) => read_untrusted::<OlderFrame>(bytes).map(Frame::from).map_err(|_| error),
    }
}

pub(crate) fn write_frame(frame: &Frame, feature_level: u16) -> Result<Vec<u8>, encode::Error> {
    if feature_level < CALLS_LEVEL {
        if let Some(older) = OlderFrame::of(frame) {
            return to_vec(&older);
        }
        if let Frame::Message(Message::Request { call, request }) = frame
            && let Some(request) = as_submit(request)
        {
            return to_vec(&Frame::Message(Message::Request { call: *call, request }));
        }
    }
    to_vec(frame)
}

impl OlderFrame {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the older forms are complete")]
    pub(crate) fn of(frame: &Frame) -> Option<Self> {
        Some(match frame {
            Frame::Call { id, call } => match call {
                Call::ReadLog(request) => Self::LogRequest { call: *id, request: request.clone() },
                Call::ReadBlobPart(wanted) => Self::BlobRequest { call: *id, blob: wanted.blob, part: wanted.part },
                Call::ReadActivity(wanted) => Self::ActivityRequest { call: *id, job: wanted.job },
                _ => return None,
            },
            Frame::Answer { id, answer: Ok(answer) } => match answer {
                Answer::ReadLog(response) => Self::LogResponse { call: *id, response: response.clone() },
                Answer::ReadBlobPart(part) => Self::BlobResponse { call: *id, part: part.clone() },
                Answer::ReadActivity(activity) => Self::ActivityResponse { call: *id, activity: activity.clone() },
                _ => return None,
            },
            Frame::Message(message) => match message {
                Message::DurableSave { save } => Self::Replaced(*save),
                Message::RemovedJobs { jobs } => Self::RemovedJobs(jobs.clone()),
                Message::RemovedAttempts { claims } => Self::RemovedAttempts(claims.clone()),
                Message::ReleasedFiles { files } => Self::Released(files.clone()),
                Message::AskNeeded { round, ids } => Self::AskNeeded(*round, ids.clone()),
                Message::Needed { round, ids } => Self::Needed(*round, ids.clone()),
                Message::Verify { jobs } => Self::Verify(jobs.clone()),
                Message::Verified { jobs } => Self::Verified(jobs.clone()),
                Message::AskKnown { round, jobs } => Self::AskKnown(*round, jobs.clone()),
                Message::Known { round, horizon, jobs } => Self::Known(*round, *horizon, jobs.clone()),
                _ => return None,
            },
            _ => return None,
        })
    }
}

impl From<OlderFrame> for Frame {
    fn from(older: OlderFrame) -> Self {
        let answer = |id, answer| Self::Answer { id, answer: Ok(answer) };
        match older {
            OlderFrame::LogRequest { call: id, request } => Self::Call { id, call: request.into() },
            OlderFrame::BlobRequest { call: id, blob, part } => {
                Self::Call { id, call: ReadBlobPart { blob, part }.into() }
            }
            OlderFrame::ActivityRequest { call: id, job } => Self::Call { id, call: ReadActivity { job }.into() },
            OlderFrame::LogResponse { call, response } => answer(call, Answer::ReadLog(response)),
            OlderFrame::BlobResponse { call, part } => answer(call, Answer::ReadBlobPart(part)),
            OlderFrame::ActivityResponse { call, activity } => answer(call, Answer::ReadActivity(activity)),
            OlderFrame::Replaced(save) => Self::Message(Message::DurableSave { save }),
            OlderFrame::RemovedJobs(jobs) => Self::Message(Message::RemovedJobs { jobs }),
            OlderFrame::RemovedAttempts(claims) => Self::Message(Message::RemovedAttempts { claims }),
            OlderFrame::Released(files) => Self::Message(Message::ReleasedFiles { files }),
            OlderFrame::AskNeeded(round, ids) => Self::Message(Message::AskNeeded { round, ids }),
            OlderFrame::Needed(round, ids) => Self::Message(Message::Needed { round, ids }),
            OlderFrame::Verify(jobs) => Self::Message(Message::Verify { jobs }),
            OlderFrame::Verified(jobs) => Self::Message(Message::Verified { jobs }),
            OlderFrame::AskKnown(round, jobs) => Self::Message(Message::AskKnown { round, jobs }),
            OlderFrame::Known(round, horizon, jobs) => Self::Message(Message::Known { round, horizon, jobs }),
        }
    }
}
