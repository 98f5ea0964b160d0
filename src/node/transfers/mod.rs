//! Moves large blobs between nodes, on connections of their own.
//!
//! - TCP adapts to the link, and no record or probe waits behind these bytes.
//! - A transfer fails only without progress. It leaves a slow node for a quicker one at most once: see [`speeds`].
//! - Small blobs travel among the records: see [`blob_parts`](flockwork_io::blob_parts).

mod blocks;
mod choice;
mod lines;
mod link;
mod progress;
mod reads;
mod speeds;
mod stores;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::lines::Line;
use self::link::{Link, OpenCount};
use crate::handle::Handle;
use flockwork_io::calls::{CallConnection, CallError, Caller, PeerAddress};
use flockwork_io::faults::Faults;
use flockwork_io::store::BlobReader;
use flockwork_io::transport::Transport;
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::call::BlobEncoding;
use flockwork_model::id::NodeId;
use flockwork_model::request::{ErrorCode, RequestError};

/// The value is the number of connections. A store also waits for the disks of the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LineKind {
    Repair = 1,
    Read = 2,
    Store = 4,
}

/// A blob that this node is fetching or storing. All who need it meanwhile share these bytes.
#[derive(Debug, Default)]
struct Transit {
    bytes: Vec<u8>,
    whole: Option<Blob>,
}

#[derive(Debug)]
pub(crate) struct Transfers {
    handle: Handle,
    transport: Transport,
    faults: Faults,
    pub(crate) reader: BlobReader,
    caller: Caller,
    lines: Mutex<BTreeMap<(NodeId, LineKind), Arc<Line>>>,
    transits: Mutex<BTreeMap<BlobRef, Weak<tokio::sync::Mutex<Transit>>>>,
    uplink: Link,
    downlink: Link,
    /// The awaited blobs that this node fetches or writes as their replica.
    copying: OpenCount,
    store_turns: Semaphore,
}

impl Transfers {
    pub(crate) fn new(
        handle: Handle,
        transport: Transport,
        faults: Faults,
        reader: BlobReader,
        caller: Caller,
    ) -> Self {
        Self {
            handle,
            transport,
            faults,
            reader,
            caller,
            lines: Mutex::default(),
            transits: Mutex::default(),
            uplink: Link::default(),
            downlink: Link::default(),
            copying: OpenCount::default(),
            store_turns: Semaphore::new(stores::MAX_SENDING),
        }
    }

    /// Closes unused connections, and forgets old speeds. Call this every few seconds.
    pub(crate) fn clean_up(&self) {
        self.lines.lock().retain(|_, line| line.close_idle() || Arc::strong_count(line) > 1);
        self.transits.lock().retain(|_, transit| transit.strong_count() > 0);
        self.uplink.speeds.lock().forget_old(Instant::now());
        self.downlink.speeds.lock().forget_old(Instant::now());
    }

    fn line(&self, node: NodeId, kind: LineKind) -> Arc<Line> {
        Arc::clone(self.lines.lock().entry((node, kind)).or_insert_with(|| Arc::new(Line::new(kind as usize))))
    }

    fn transit(&self, blob: BlobRef) -> Arc<tokio::sync::Mutex<Transit>> {
        let mut transits = self.transits.lock();
        let transit: Arc<_> = transits.get(&blob).and_then(Weak::upgrade).unwrap_or_default();
        transits.insert(blob, Arc::downgrade(&transit));
        transit
    }

    async fn connect(&self, to: PeerAddress, idle: Option<CallConnection>) -> Result<CallConnection, CallError> {
        match idle.filter(|_| !self.faults.separates_from(to.1)) {
            Some(connection) => Ok(connection),
            None => self.caller.connect(to).await,
        }
    }

    fn encoding_for((_, addr): PeerAddress, line: &Line) -> BlobEncoding {
        if addr.ip().is_loopback() || line.outruns_compression() { BlobEncoding::Raw } else { BlobEncoding::Blocks }
    }
}

pub(crate) fn not_in_reach() -> RequestError {
    RequestError::new(ErrorCode::Unavailable, "no node in reach has this blob now")
}

/// Runs `work` to its end, and keeps `guard` meanwhile, but for at most `limit`.
async fn holding<T>(guard: impl Sized, limit: Duration, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(result) = tokio::time::timeout(limit, &mut work).await {
        return result;
    }
    drop(guard);
    work.await
}

async fn hashed(bytes: Vec<u8>, expected: BlobRef) -> io::Result<Blob> {
    let blob = tokio::task::spawn_blocking(|| Blob::new(bytes)).await?;
    if blob.reference() == expected { Ok(blob) } else { Err(io::Error::other("the hash of a blob is wrong")) }
}
