//! `Space` holds uploads back while the disks of the cluster need their room for the tasks that are under way.
//!
//! - Inputs are freed only after the results of their tasks were stored. So inputs must never fill the disks.
//! - An upload waits only while this command can free something. Afterwards the nodes accept or refuse it.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_workspace::input_files::leases::SHORT_LEASE;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::batch::BATCH_BYTES;

/// Beside its stored input, a task needs a copy in its directory, a result there, and the stored result.
const ROOM_PER_INPUT_BYTE: u64 = 3;

/// A command sends so much without asking for the room.
const UNCHECKED_BYTES: u64 = 4 * BATCH_BYTES;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the gossiped room can lag behind the disks.
pub(super) const ROOM_LAG: Duration = Duration::from_secs(5);

/// How long the nodes may take to free the files of a removed task.
const FREEING_TIME: Duration = SHORT_LEASE.saturating_mul(3);

#[derive(Debug, Default)]
pub(super) struct Space(Mutex<Shares>);

#[derive(Debug, Default)]
struct Shares {
    /// The bytes of each batch whose tasks are not all reported, by the number of its last task.
    open: BTreeMap<u32, u64>,
    /// The most recent of the other batches.
    ended: Vec<(Instant, u64)>,
    total_bytes: u64,
    room: Option<(Instant, u64)>,
}

/// The room that one batch needs, until this value is dropped.
#[derive(Debug)]
pub(super) struct Share {
    space: Arc<Space>,
    last_task: u32,
}

impl Space {
    pub(super) fn share(self: &Arc<Self>, last_task: u32, bytes: u64) -> Share {
        let mut shares = self.0.lock();
        shares.open.insert(last_task, bytes);
        shares.total_bytes += bytes;
        Share { space: Arc::clone(self), last_task }
    }

    async fn room(&self, client: &Client) -> Result<u64, Failure> {
        let known = self.0.lock().room;
        if let Some((_, room)) = known.filter(|(at, _)| at.elapsed() < POLL_INTERVAL) {
            return Ok(room);
        }
        let room = client.missing_pieces(&[]).await?.room_bytes.unwrap_or(u64::MAX);
        self.0.lock().room = Some((Instant::now(), room));
        Ok(room)
    }
}

impl Share {
    /// Whether earlier batches will give room back.
    pub(super) fn expects_room(&self) -> bool {
        let shares = self.space.0.lock();
        shares.open.range(..self.last_task).next().is_some()
            || shares.ended.last().is_some_and(|(at, _)| at.elapsed() < FREEING_TIME)
    }

    fn needed_room(&self) -> u64 {
        let shares = self.space.0.lock();
        let open = shares.open.range(..=self.last_task).map(|(_, bytes)| bytes);
        let recent = shares.ended.iter().filter(|(at, _)| at.elapsed() < ROOM_LAG).map(|(_, bytes)| bytes);
        open.chain(recent).sum::<u64>().saturating_mul(ROOM_PER_INPUT_BYTE)
    }

    pub(super) async fn wait_for_room(&self, client: &Client) {
        static NOTICE: Once = Once::new();
        if self.space.0.lock().total_bytes <= UNCHECKED_BYTES {
            return;
        }
        // If no node answers, the upload says so.
        while self.expects_room() && self.space.room(client).await.is_ok_and(|room| room < self.needed_room()) {
            let text = "the nodes are short of disk space, so further inputs wait until tasks have ended: \
                        see `flockwork df`";
            NOTICE.call_once(|| note(text));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Leaves out the bytes that the cluster had already.
    pub(super) fn set_new_bytes(&self, bytes: u64) {
        self.space.0.lock().open.insert(self.last_task, bytes);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut shares = self.space.0.lock();
        let bytes = shares.open.remove(&self.last_task).unwrap_or_default();
        shares.ended.retain(|(at, _)| at.elapsed() < ROOM_LAG);
        shares.ended.push((Instant::now(), bytes));
    }
}
