//! Keeps a few connections to each node for the bytes of large blobs, and reads and writes on them.

use std::io;
use std::time::Duration;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use flockwork_io::calls::CallConnection;
use flockwork_io::http_connection::Stream;

/// How long a transfer may be without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unused connection is kept. The other node closes it a little later.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);
const CHUNK_BYTES: usize = 64 << 10;

/// The connections to one node in one direction. Many would crowd out the probes on a slow link.
pub(super) struct Line {
    pub(super) turns: Semaphore,
    idle: Mutex<Vec<(Instant, CallConnection)>>,
    /// How long the last transfer took for a piece, with its wait for a turn.
    pub(super) pace: Mutex<Duration>,
}

impl std::fmt::Debug for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Line").field("pace", &self.pace).finish_non_exhaustive()
    }
}

impl Line {
    pub(super) fn new(connections: usize) -> Self {
        Self { turns: Semaphore::new(connections), idle: Mutex::default(), pace: Mutex::default() }
    }

    pub(super) fn take(&self) -> Option<CallConnection> {
        self.idle.lock().pop().map(|(_, connection)| connection)
    }

    pub(super) fn give_back(&self, connection: CallConnection) {
        self.idle.lock().push((Instant::now(), connection));
    }

    /// Returns whether a connection stays open.
    pub(super) fn close_idle(&self) -> bool {
        let mut idle = self.idle.lock();
        idle.retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
        !idle.is_empty()
    }
}

/// Reads until `bytes` has this length. After an error, it has what has arrived.
pub(super) async fn receive(connection: &mut Box<dyn Stream>, bytes: &mut Vec<u8>, length: u64) -> io::Result<()> {
    let mut rest = connection.take(length - bytes.len() as u64);
    bytes.reserve_exact(rest.limit() as usize);
    while rest.limit() > 0 {
        if timeout(STALL_TIMEOUT, rest.read_buf(bytes)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

pub(super) async fn send(connection: &mut Box<dyn Stream>, bytes: &[u8], on_progress: impl Fn()) -> io::Result<()> {
    for chunk in bytes.chunks(CHUNK_BYTES) {
        // The kernel takes further bytes only when much of its buffer has left, so the receiver notices a stall first.
        timeout(STALL_TIMEOUT * 3, connection.write_all(chunk)).await??;
        on_progress();
    }
    timeout(STALL_TIMEOUT * 3, connection.flush()).await?
}
