//! Reads one output of a log as a stream of bytes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use tokio_util::io::StreamReader;

use super::log::AttemptLog;
use crate::files::FileReader;
use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use flockwork_model::wire::{LogRequest, Stream};

/// The size of the parts in which the log is read.
const LOG_PART_BYTES: u32 = 64 << 10;

/// Reads an output of the pod from `offset` to its end. Bytes that the log has lost are left out.
pub(crate) fn log_reader(log: Arc<AttemptLog>, stream: Stream, offset: u64) -> FileReader {
    let parts = stream::try_unfold(Some(offset), move |offset| {
        let log = Arc::clone(&log);
        async move {
            let Some(offset) = offset else { return Ok(None) };
            // The log belongs to one attempt, so the ids have no meaning here.
            let request = LogRequest {
                job: ObjectId(0),
                claim: Dot { actor: Actor { node: NodeId(0), generation: Generation(0) }, counter: 0 },
                stream,
                offset,
                limit: LOG_PART_BYTES,
                wait_ms: 0,
                in_pieces: false,
                other_offset: None,
            };
            let chunk = log.read(&request, Instant::now()).await.map_err(io::Error::other)?;
            let next = chunk.offset + chunk.bytes.len() as u64;
            Ok::<_, io::Error>(Some((Bytes::from(chunk.bytes), (!chunk.end).then_some(next))))
        }
    });
    Box::new(StreamReader::new(parts.boxed()))
}
