//! Reads blobs from other nodes, and answers their reads.
//!
//! - After a broken connection, a read continues where it was. So it does when it leaves a slow holder for a quicker one.
//! - A node fetches a blob once, also if a job and its own replica need it at the same time.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::progress::Progress;
use super::{LineKind, Transfers, blocks, hashed, holding, not_in_reach};
use flockwork_io::blob_parts;
use flockwork_io::calls::{CallConnection, CallError, PeerAddress};
use flockwork_io::log::debug;
use flockwork_io::store::BlobError;
use flockwork_model::blob::{Blob, BlobFetchResult, BlobRef, MAX_CHECKPOINT_BYTES};
use flockwork_model::call::{Answer, ReadBlob, Route};
use flockwork_model::file::FileContent;
use flockwork_model::member::Member;
use flockwork_model::stored::{MAX_SMALL_BLOB_BYTES, RepairPace, absent_holders};

/// How long this node's disk is asked for a blob alone. A read may wait behind a commit that hangs.
const OWN_DISK_HEAD_START: Duration = Duration::from_millis(500);
/// A write that takes longer no longer counts as progress.
const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(10);

impl Transfers {
    /// Reads a blob from this node's disk, or from the best of `others` that has it.
    pub(crate) async fn find(&self, blob: BlobRef, others: Vec<PeerAddress>) -> Option<Blob> {
        let mut reading = pin!(self.reader.read(blob));
        match tokio::time::timeout(OWN_DISK_HEAD_START, &mut reading).await {
            Ok(Ok(found)) => Some(found),
            Ok(Err(_)) => self.find_elsewhere(blob, others).await,
            Err(_) => tokio::select! {
                Ok(found) = reading => Some(found),
                Some(found) = self.find_elsewhere(blob, others) => Some(found),
                else => None,
            },
        }
    }

    async fn find_elsewhere(&self, blob: BlobRef, mut others: Vec<PeerAddress>) -> Option<Blob> {
        // Keeps the bytes that a failed holder has sent.
        let _transit = self.transit(blob);
        if blob.size > MAX_SMALL_BLOB_BYTES {
            others = self.rank(others, blob, LineKind::Read).await.into_iter().map(|(_, peer)| peer).collect();
        }
        for &from in &others {
            if let BlobFetchResult::Found(found) = self.fetch(from, &others, blob, None).await {
                return Some(found);
            }
        }
        None
    }

    /// Asks all members for a piece that its replicas lack, as they do after many nodes have joined. The piece is
    /// `Absent` only if each member that may hold a copy has said so.
    pub(crate) async fn search(&self, piece: BlobRef) -> BlobFetchResult {
        let snapshot = self.handle.snapshot();
        let mut is_lost = match self.reader.read(piece).await {
            Ok(found) => return BlobFetchResult::Found(found),
            Err(error) => error == BlobError::Absent && absent_holders(&snapshot.view).next().is_none(),
        };
        let partition = snapshot.placement.partition_of(FileContent::Piece(piece).id());
        let is_holder = |member: &Member| member.info.held_partitions.contains(partition);
        let mut members: Vec<&Member> =
            snapshot.view.values().filter(|member| member.is_live() && member.info.node != snapshot.node).collect();
        members.sort_by_key(|member| !is_holder(member));
        for member in members {
            if !is_lost && !is_holder(member) {
                break;
            }
            match self.fetch((member.info.node, member.info.cluster_addr), &[], piece, None).await {
                found @ BlobFetchResult::Found(_) => return found,
                BlobFetchResult::Failed => is_lost = false,
                BlobFetchResult::Absent => {}
            }
        }
        if is_lost { BlobFetchResult::Absent } else { BlobFetchResult::Failed }
    }

    /// Whether one of these other nodes has recently read the blob, and found its hash right. A large blob stays there.
    pub(crate) async fn is_intact_on(&self, blob: BlobRef, others: Vec<PeerAddress>) -> bool {
        for (_, holder) in self.rank(others, blob, LineKind::Read).await {
            let is_intact = if Self::takes_line(blob) {
                self.check(holder, blob).await.unwrap_or(false)
            } else {
                matches!(self.fetch(holder, &[], blob, None).await, BlobFetchResult::Found(_))
            };
            if is_intact {
                return true;
            }
        }
        false
    }

    pub(super) async fn check(&self, holder: PeerAddress, blob: BlobRef) -> Result<bool, CallError> {
        let line = self.line(holder.0, LineKind::Read);
        let _turn = line.turns.acquire().await;
        let mut connection = self.connect(holder, line.take()).await?;
        let is_intact = connection.call(ReadBlob::raw(blob, blob.size)).await?;
        line.give_back(connection);
        Ok(is_intact)
    }

    /// Fetches a blob for this node's replica, and writes it to the disk.
    pub(crate) async fn copy(&self, from: PeerAddress, blob: BlobRef, repair: Option<RepairPace>) -> BlobFetchResult {
        let is_awaited = repair.is_none() && blob.size > MAX_SMALL_BLOB_BYTES;
        let counted = is_awaited.then(|| self.copying.begin());
        // Until the blob is written, a job finds it here.
        let _transit = self.transit(blob);
        // Such a job waits for this fetch, so the fetch must not stay with a slow node either.
        let others = if is_awaited { self.replicas_of(blob) } else { Vec::new() };
        match self.fetch(from, &others, blob, repair).await {
            BlobFetchResult::Found(found) => {
                BlobFetchResult::Found(holding(counted, HUNG_DISK_TIMEOUT, self.reader.stage(found)).await)
            }
            missing @ (BlobFetchResult::Absent | BlobFetchResult::Failed) => missing,
        }
    }

    fn takes_line(blob: BlobRef) -> bool {
        (MAX_SMALL_BLOB_BYTES + 1..=MAX_CHECKPOINT_BYTES).contains(&blob.size)
    }

    /// If `from` is slow, one of `others` may send the rest.
    async fn fetch(
        &self,
        from: PeerAddress,
        others: &[PeerAddress],
        blob: BlobRef,
        repair: Option<RepairPace>,
    ) -> BlobFetchResult {
        if !Self::takes_line(blob) {
            return blob_parts::fetch(&self.caller, from, blob).await;
        }
        // A job must not wait for the turn of a repair.
        let transit = if repair.is_some() { Arc::default() } else { self.transit(blob) };
        let mut transit = transit.lock().await;
        if transit.whole.is_none() {
            match self.read_or_leave(from, others, blob, repair, &mut transit.bytes).await {
                Ok(true) => transit.whole = hashed(std::mem::take(&mut transit.bytes), blob).await.ok(),
                Ok(false) => return BlobFetchResult::Absent,
                Err(error) => debug!(node = %from.0, blob = %blob.id, %error, "a blob has not arrived"),
            }
        }
        transit.whole.clone().map_or(BlobFetchResult::Failed, BlobFetchResult::Found)
    }

    /// Completes `bytes`. Returns `false` if `from` lacks the blob.
    async fn read_or_leave(
        &self,
        from: PeerAddress,
        others: &[PeerAddress],
        blob: BlobRef,
        repair: Option<RepairPace>,
        bytes: &mut Vec<u8>,
    ) -> Result<bool, CallError> {
        let me = self.handle.snapshot().node;
        let mut others = others.to_vec();
        others.retain(|(node, _)| *node != me && Self::takes_line(blob));
        let mut holder = from;
        loop {
            let progress = Progress::new(&self.downlink, holder.0, blob.size as usize - bytes.len());
            holder = tokio::select! {
                read = self.read(holder, &progress, blob, repair, bytes) => match read {
                    Ok(false) | Err(_) if holder != from => from,
                    read => return read,
                },
                quicker = self.until_quicker(&progress, &others, blob, LineKind::Read) => quicker,
            };
            others.clear();
        }
    }

    async fn read(
        &self,
        from: PeerAddress,
        progress: &Progress<'_>,
        blob: BlobRef,
        repair: Option<RepairPace>,
        bytes: &mut Vec<u8>,
    ) -> Result<bool, CallError> {
        let line = self.line(from.0, if repair.is_some() { LineKind::Repair } else { LineKind::Read });
        let _counted = line.open.begin();
        let turn = self.downlink.turn(repair).await;
        let _connection_turn = line.turns.acquire().await;
        let mut idle = line.take();
        loop {
            let offset = bytes.len();
            let was_idle = idle.is_some();
            let reading = async {
                let mut connection = self.connect(from, idle.take()).await?;
                let encoding = Self::encoding_for(from, &line);
                let mut taken = None;
                if connection.call(ReadBlob { blob, offset: offset as u64, encoding, repair }).await? {
                    let begun = Instant::now();
                    progress.begin();
                    let count = |bytes| progress.count(bytes);
                    let received =
                        blocks::receive(connection.stream(), bytes, blob.size as usize, encoding, count).await?;
                    progress.end(received);
                    self.transport.count_blob(received, false);
                    line.note_transfer(bytes.len() - offset, received, begun.elapsed());
                    taken = Some(begun.elapsed());
                }
                line.give_back(connection);
                Ok(taken)
            };
            let read = reading.await;
            match read {
                Ok(Some(taken)) => {
                    turn.end(taken);
                    return Ok(true);
                }
                Ok(None) => return Ok(false),
                Err(error) if bytes.len() == offset && !was_idle => {
                    line.note_failure();
                    return Err(error);
                }
                Err(_) => {}
            }
        }
    }

    pub(crate) async fn send_blob(&self, connection: &mut CallConnection, wanted: ReadBlob) -> io::Result<()> {
        let ReadBlob { blob, offset, encoding, repair } = wanted;
        let turn = connection.wait_for(Route::PatientConnection, Box::pin(self.uplink.turn(repair))).await?;
        // A request for no bytes only asks whether the blob is intact.
        if offset == blob.size && self.reader.was_checked(blob).await {
            connection.send_answer(Ok(Answer::ReadBlob(true))).await?;
            return blocks::send(connection.stream(), bytes::Bytes::new(), encoding, |_| ()).await.map(drop);
        }
        let found = match self.handle.read_blob(blob, Vec::new()).await {
            Err(error) if error != not_in_reach() => return Err(io::Error::other(error.message)),
            found => found.ok().filter(|found| found.reference() == blob && offset <= blob.size),
        };
        connection.send_answer(Ok(Answer::ReadBlob(found.is_some()))).await?;
        if let Some(found) = found {
            let begun = Instant::now();
            let rest = found.bytes().slice(offset as usize..);
            let sent = blocks::send(connection.stream(), rest, encoding, |bytes| self.uplink.count(bytes)).await?;
            self.transport.count_blob(sent, true);
            turn.end(begun.elapsed());
        }
        Ok(())
    }
}
