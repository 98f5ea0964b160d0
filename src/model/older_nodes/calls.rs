//! `CallCodec` encodes the calls and replies on one connection, in the form that the other end reads.
//!
//! Older nodes differ by the kind of the call. `None` is a sign of life.
//!
//! | call | the caller sends | the called node sends |
//! |---|---|---|
//! | `ReadBlob` | once an empty value, then `Transfer` | `bool` |
//! | `StorePiece` | the same | `Option<Result<Receipt>>` |
//! | `Restart` | `RestartRequest` | `Option<Result<RestartState>>` |
//! | `StoreLiveFiles` | `PodRequest` | `Result<()>`, then `Option<Result<StoredFiles>>` |
//! | `EndWorkers` | `PodRequest` | `Result<()>` |
//! | `OpenTunnel` | `TunnelRequest` | `Result<()>` |
#![expect(clippy::wildcard_enum_match_arm, reason = "the older forms are complete")]

use std::{io, mem};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::CALLS_LEVEL;
use crate::blob::BlobRef;
use crate::call::{Answer, BlobEncoding, Call, EndWorkers, ReadBlob, Reply, StoreLiveFiles, StorePiece};
use crate::encoding::{read_untrusted, to_vec};
use crate::id::AttemptKey;
use crate::job::CacheKey;
use crate::request::RequestError;
use crate::restart::RestartOrder;
use crate::stored::FileRequest;
use crate::tunnel::FilesFor;

type Outcome<T> = Result<T, RequestError>;

#[derive(Serialize, Deserialize)]
enum Transfer {
    Read(BlobRef, u64),
    Store(BlobRef, FileRequest),
}

#[derive(Serialize, Deserialize)]
struct RestartRequest {
    restart: RestartOrder,
}

#[derive(Serialize, Deserialize)]
struct PodRequest {
    attempt: AttemptKey,
    target: PodTarget,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PodTarget {
    Files(FilesFor),
    EndOfWorkers(CacheKey),
}

/// The state of one end of a connection. A call or a reply takes one or two encoded values.
#[derive(Debug, Default)]
pub struct CallCodec {
    /// The open call, if it has the older form.
    older_call: Option<Call>,
    /// Whether the empty value has passed.
    has_announced_transfers: bool,
    /// Whether the first reply to `StoreLiveFiles` has passed.
    has_accepted: bool,
}

impl CallCodec {
    /// Returns the values of a call to a node with this feature level.
    pub fn write_call(&mut self, call: Call, feature_level: u16) -> io::Result<Vec<Vec<u8>>> {
        self.older_call = None;
        let older = match &call {
            _ if feature_level >= CALLS_LEVEL => return Ok(vec![write(&call)?]),
            Call::ReadBlob(ReadBlob { blob, offset, .. }) => write(&Transfer::Read(*blob, *offset)),
            Call::StorePiece(StorePiece { piece, usage, .. }) => write(&Transfer::Store(*piece, usage.clone())),
            Call::Restart(order) => write(&RestartRequest { restart: order.clone() }),
            &Call::StoreLiveFiles(StoreLiveFiles { attempt, purpose }) => {
                write(&PodRequest { attempt, target: PodTarget::Files(purpose) })
            }
            &Call::EndWorkers(EndWorkers { attempt, spec }) => {
                write(&PodRequest { attempt, target: PodTarget::EndOfWorkers(spec) })
            }
            Call::OpenTunnel(request) => write(request),
            _ => return Ok(vec![write(&call)?]),
        }?;
        let is_transfer = matches!(call, Call::ReadBlob(_) | Call::StorePiece(_));
        (self.older_call, self.has_accepted) = (Some(call), false);
        if is_transfer && !mem::replace(&mut self.has_announced_transfers, true) {
            return Ok(vec![Vec::new(), older]);
        }
        Ok(vec![older])
    }

    /// Returns `None` if the call is in the next value.
    pub fn read_call(&mut self, value: &[u8]) -> io::Result<Option<Call>> {
        self.older_call = None;
        if value.is_empty() {
            return Ok(None);
        }
        let error = match read(value) {
            Ok(call) => return Ok(Some(call)),
            Err(error) => error,
        };
        (self.older_call, self.has_accepted) = (Some(read_older_call(value).ok_or(error)?), false);
        Ok(self.older_call.clone())
    }

    /// Returns the values of a reply, in the form of its call.
    pub fn write_reply(&mut self, reply: Reply) -> io::Result<Vec<Vec<u8>>> {
        let Some(call) = &self.older_call else { return Ok(vec![write(&reply)?]) };
        let mut values = Vec::new();
        if matches!(call, Call::StoreLiveFiles(_)) && !mem::replace(&mut self.has_accepted, true) {
            values.push(write(&Outcome::Ok(()))?);
        }
        values.push(match reply {
            Reply::Working => write(&None::<()>),
            Reply::Done(Ok(Answer::ReadBlob(has_blob))) => write(&has_blob),
            Reply::Done(Ok(Answer::StorePiece(receipt))) => write(&Outcome::Ok(receipt)),
            Reply::Done(Ok(Answer::Restart(state))) => write(&Outcome::Ok(state)),
            Reply::Done(Ok(Answer::StoreLiveFiles(files))) => write(&Outcome::Ok(files)),
            Reply::Done(outcome) => write(&outcome.map(drop)),
        }?);
        Ok(values)
    }

    pub fn read_reply(&mut self, value: &[u8]) -> io::Result<Reply> {
        match &self.older_call {
            Some(Call::ReadBlob(_)) => Ok(Reply::Done(Ok(Answer::ReadBlob(read(value)?)))),
            Some(Call::StorePiece(_)) => read_older_reply(value, Answer::StorePiece),
            Some(Call::Restart(_)) => read_older_reply(value, Answer::Restart),
            Some(Call::StoreLiveFiles(_)) if self.has_accepted => read_older_reply(value, Answer::StoreLiveFiles),
            Some(Call::StoreLiveFiles(_)) => {
                self.has_accepted = true;
                Ok(read::<Outcome<()>>(value)?.map_or_else(|refusal| Reply::Done(Err(refusal)), |()| Reply::Working))
            }
            Some(Call::EndWorkers(_)) => read_older_reply(value, Answer::EndWorkers),
            Some(Call::OpenTunnel(_)) => read_older_reply(value, Answer::OpenTunnel),
            _ => read(value),
        }
    }
}

fn read_older_call(value: &[u8]) -> Option<Call> {
    if let Ok(transfer) = read(value) {
        return Some(match transfer {
            Transfer::Read(blob, offset) => ReadBlob::raw(blob, offset).into(),
            Transfer::Store(piece, usage) => StorePiece { piece, usage, encoding: BlobEncoding::Raw }.into(),
        });
    }
    if let Ok(RestartRequest { restart }) = read(value) {
        return Some(restart.into());
    }
    if let Ok(PodRequest { attempt, target }) = read(value) {
        return Some(match target {
            PodTarget::Files(purpose) => StoreLiveFiles { attempt, purpose }.into(),
            PodTarget::EndOfWorkers(spec) => EndWorkers { attempt, spec }.into(),
        });
    }
    read(value).ok().map(Call::OpenTunnel)
}

fn read_older_reply<T: DeserializeOwned>(value: &[u8], answer: fn(T) -> Answer) -> io::Result<Reply> {
    Ok(read::<Option<Outcome<T>>>(value)?.map_or(Reply::Working, |outcome| Reply::Done(outcome.map(answer))))
}

fn read<T: DeserializeOwned>(value: &[u8]) -> io::Result<T> {
    read_untrusted(value).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn write(value: &impl Serialize) -> io::Result<Vec<u8>> {
    to_vec(value).map_err(io::Error::other)
}
