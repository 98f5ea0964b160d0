//! Copies the output of all ranks into the log of rank 0, with the rank before each line.
//!
//! - Whole lines are copied, so that the lines of ranks do not mix.
//! - A line without its end follows after [`LINE_TIMEOUT`], and a progress bar after [`BAR_TIMEOUT`].
//! - Bytes that cannot be read are replaced by a line that says so.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::PodRank;
use crate::cluster_access::ClusterAccess;
use crate::output::log::AttemptLog;
use flockwork_model::id::AttemptKey;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::wire::{LogChunk, LogRequest, Stream};

/// How long the beginning of a line waits for its end.
const LINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a line with a carriage return.
const BAR_TIMEOUT: Duration = Duration::from_millis(300);

/// How long one request waits for new output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a request is repeated that has failed. The rank may not have started yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long the rest of the output is awaited from a silent node, after all ranks have ended or are lost.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// The size of one request, and the length at which a line is copied without its end.
const CHUNK_BYTES: u32 = 256 << 10;

/// The log of rank 0, with the rank whose line has not ended in each output.
struct Lines<'a> {
    log: &'a Arc<AttemptLog>,
    open: Mutex<[Option<usize>; 2]>,
}

impl Lines<'_> {
    async fn write(&self, rank: usize, stream: Stream, bytes: &[u8]) {
        let mut open = self.open.lock().await;
        let labelled = with_labels(rank, &mut open[stream as usize], bytes);
        // The log counts the bytes that it cannot store, and the end of the attempt reports them.
        let _ = self.log.write(stream, labelled).await;
    }
}

/// Returns `bytes` with a label before each line. `open` is the rank whose line has not ended.
fn with_labels(rank: usize, open: &mut Option<usize>, bytes: &[u8]) -> Vec<u8> {
    let (label, mut labelled) = (format!("[{rank}] "), Vec::with_capacity(bytes.len()));
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        if *open != Some(rank) {
            labelled.extend(open.map(|_| b'\n'));
            labelled.extend(label.as_bytes());
        }
        // A progress bar returns to the beginning of its line, and would overwrite the label.
        for (at, byte) in line.iter().enumerate() {
            labelled.push(*byte);
            if *byte == b'\r' && line.get(at + 1).is_some_and(|next| *next != b'\n') {
                labelled.extend(label.as_bytes());
            }
        }
        *open = (!line.ends_with(b"\n")).then_some(rank);
    }
    labelled
}

/// Returns when the output of all ranks is in `log`. Returns at once if the pod collects none.
pub(super) async fn collect(
    key: AttemptKey,
    first: &PodRank,
    others: Option<&dyn ClusterAccess>,
    log: &Arc<AttemptLog>,
) {
    let Some(own) = &first.own_output else { return };
    let lines = Lines { log, open: Mutex::default() };
    let readers = (0..first.start.hosts.len()).map(|rank| Reader { key, rank, first, own, others, lines: &lines });
    join_all(readers.map(Reader::copy)).await;
    let own = Arc::clone(own);
    // A failure leaves files, which are removed with the other logs of the job.
    let _ = tokio::task::spawn_blocking(move || own.remove_files()).await;
}

/// Copies the output of one rank.
struct Reader<'a> {
    key: AttemptKey,
    rank: usize,
    first: &'a PodRank,
    own: &'a Arc<AttemptLog>,
    others: Option<&'a dyn ClusterAccess>,
    lines: &'a Lines<'a>,
}

impl Reader<'_> {
    async fn copy(self) {
        let (mut offsets, mut unended) = ([0; 2], [Vec::new(), Vec::new()]);
        let mut unended_since = None;
        let failure = loop {
            let was_released = self.first.released.is_cancelled();
            let chunk =
                match self.read(offsets, if unended_since.is_some() { BAR_TIMEOUT } else { OUTPUT_TIMEOUT }).await {
                    Ok(chunk) => chunk,
                    // A rank without output has no log after its end.
                    Err(error) if was_released => break Some(error).filter(|error| error.code != ErrorCode::NotFound),
                    Err(_) => {
                        self.first.released.run_until_cancelled(sleep(RETRY_DELAY)).await;
                        continue;
                    }
                };
            let (pieces, mut bytes) = (chunk.pieces.unwrap_or_default(), &chunk.bytes[..]);
            for piece in &pieces {
                let line = &mut unended[piece.stream as usize];
                offsets[piece.stream as usize] = piece.offset.saturating_add(piece.size);
                match &piece.missing {
                    Some(why) => line.extend(format!("flockwork: {} bytes are missing: {why}\n", piece.size).bytes()),
                    None => line.extend(bytes.split_off(..piece.size as usize).unwrap_or_default()),
                }
                let ended = line.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
                self.lines.write(self.rank, piece.stream, &line[..ended]).await;
                line.drain(..ended);
                unended_since.take_if(|_| ended > 0);
            }
            // A rank that counts as lost may still run.
            if chunk.end || was_released && pieces.is_empty() && self.rank > 0 {
                break None;
            }
            let length: usize = unended.iter().map(Vec::len).sum();
            let since = *unended_since.get_or_insert_with(Instant::now);
            let timeout = if unended.iter().any(|line| line.contains(&b'\r')) { BAR_TIMEOUT } else { LINE_TIMEOUT };
            if length == 0 || length >= CHUNK_BYTES as usize || since.elapsed() >= timeout {
                self.flush(&mut unended).await;
                unended_since = None;
            }
        };
        unended.iter_mut().filter(|line| !line.is_empty()).for_each(|line| line.push(b'\n'));
        self.flush(&mut unended).await;
        if failure.is_some() {
            let name = &self.first.start.hosts[self.rank].name;
            let line = format!("flockwork: output may be missing, because node {name} does not answer\n");
            self.lines.write(self.rank, Stream::Stderr, line.as_bytes()).await;
        }
    }

    async fn flush(&self, unended: &mut [Vec<u8>; 2]) {
        for stream in Stream::BOTH {
            self.lines.write(self.rank, stream, &std::mem::take(&mut unended[stream as usize])).await;
        }
    }

    async fn read(&self, [offset, other]: [u64; 2], wait: Duration) -> Result<LogChunk, RequestError> {
        let request = LogRequest {
            job: self.key.job,
            claim: self.key.claim,
            stream: Stream::Stdout,
            offset,
            limit: CHUNK_BYTES,
            wait_ms: wait.as_millis() as u32,
            in_pieces: true,
            other_offset: Some(other),
        };
        let unavailable = |reason: String| RequestError::new(ErrorCode::Unavailable, reason);
        if self.rank == 0 {
            return self.own.read(&request, Instant::now() + wait).await.map_err(unavailable);
        }
        let others = self.others.ok_or_else(|| unavailable("this node reaches no others".to_owned()))?;
        let overdue = async {
            self.first.released.cancelled().await;
            sleep(LAST_OUTPUT_TIMEOUT).await;
        };
        tokio::select! {
            chunk = others.read_log(self.first.start.hosts[self.rank].node, request) => chunk,
            () = overdue => Err(unavailable("no answer in time".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_has_the_label_of_its_rank() {
        let mut open = None;
        let parts: [(usize, &str); 5] = [(0, "a\nb"), (0, "c"), (1, "d\r\n"), (0, "\r1%\r2%"), (1, "")];
        let labelled = parts.map(|(rank, text)| with_labels(rank, &mut open, text.as_bytes())).concat();
        assert_eq!(str::from_utf8(&labelled).unwrap(), "[0] a\n[0] bc\n[1] d\r\n[0] \r[0] 1%\r[0] 2%");
    }
}
