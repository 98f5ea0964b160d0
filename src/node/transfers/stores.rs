//! Stores a piece on its replicas, so that its origin sends it once.
//!
//! 1. The origin sends the piece to one other replica, which pushes its record.
//! 2. The remaining replicas fetch it from there. If the origin is one of them, it takes the piece from its memory.
//! 3. The first replica answers when enough copies exist, or when no further one makes progress.
//!
//! If a replica falls silent, the origin also tries the next one. The first receipt counts.
//! If the link of a replica is slow, the origin stops sending, and begins again with a quicker replica.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::lines::MIN_BULK_BYTES;
use super::progress::Progress;
use super::{LineKind, Transfers, blocks, hashed, holding};
use flockwork_io::calls::{CallConnection, CallError, PeerAddress, output_of};
use flockwork_io::log::debug;
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::call::{Answer, Route, StorePiece};
use flockwork_model::file::{FileContent, PIECE_BYTES};
use flockwork_model::request::{ErrorCode, Receipt, RequestError};
use flockwork_model::stored::FileRequest;
use flockwork_model::timeouts::MAX_REPLICA_WAIT;

/// The pieces that share the link at a time. If all did, they would end together, and the link would idle while they are
/// copied.
pub(super) const MAX_SENDING: usize = 3;
/// After this time, the next piece begins beside a slow one, and the origin checks that its replica still answers.
const PATIENCE: Duration = Duration::from_secs(1);
/// An origin that is a replica waits so long for the receipt of a piece that it has sent. Only two syncs are left then.
const RECEIPT_TIMEOUT: Duration = PATIENCE.saturating_mul(4);
/// The longest wait for replicas that make progress.
const COPY_TIMEOUT: Duration = Duration::from_mins(15);

/// How the try with one replica has ended, unless it has failed.
enum Try {
    Stored(Receipt),
    Left { slow: PeerAddress, quicker: PeerAddress },
}

impl Transfers {
    /// Returns `None` if no replica has answered.
    pub(crate) async fn store(&self, piece: &Blob, request: &FileRequest) -> Option<Result<Receipt, RequestError>> {
        let transit = self.transit(piece.reference());
        if let Ok(mut transit) = transit.try_lock() {
            transit.whole = Some(piece.clone());
        }
        let me = self.handle.snapshot().node;
        let mut untried = VecDeque::from(self.replicas_in_order(piece.reference()).await);
        let mut tries = FuturesUnordered::new();
        let mut refusal = None;
        let mut may_leave = true;
        loop {
            let next = untried.pop_front();
            let sent_at = Arc::new(OnceLock::new());
            if let Some(replica) = next {
                let sent_at = Arc::clone(&sent_at);
                // This node is no way out, because each other replica would then fetch the piece over our link.
                let others: Vec<_> = untried.iter().copied().filter(|(node, _)| may_leave && *node != me).collect();
                tries.push(async move {
                    if replica.0 == me {
                        Ok(Try::Stored(self.store_here(piece.clone(), request).await?))
                    } else {
                        self.store_there(replica, &others, piece, request, &sent_at).await
                    }
                });
            }
            let doubt = async {
                self.until_doubtful(next?, piece.reference(), &sent_at).await;
                next
            };
            tokio::select! {
                stored = tries.next() => match stored {
                    None => return refusal,
                    Some(Ok(Try::Stored(receipt))) => return Some(Ok(receipt)),
                    Some(Ok(Try::Left { slow, quicker })) => {
                        may_leave = false;
                        untried.make_contiguous().sort_by_key(|replica| *replica != quicker);
                        untried.push_back(slow);
                    }
                    Some(Err(CallError::Refused(error))) if error.code == ErrorCode::Full => refusal = Some(Err(error)),
                    Some(Err(error)) => debug!(%error, "a replica has not taken a piece"),
                },
                Some((node, _)) = doubt, if !untried.is_empty() => self.line(node, LineKind::Store).note_failure(),
            }
        }
    }

    pub(super) fn replicas_of(&self, piece: BlobRef) -> Vec<PeerAddress> {
        let snapshot = self.handle.snapshot();
        let partition = snapshot.placement.partition_of(FileContent::Piece(piece).id());
        let members = snapshot.placement.active_replicas(partition).iter().filter_map(|node| snapshot.view.get(node));
        members.map(|member| (member.info.node, member.info.cluster_addr)).collect()
    }

    /// This node comes second, or first if it has the piece already or no other replica is sound.
    async fn replicas_in_order(&self, piece: BlobRef) -> Vec<PeerAddress> {
        let me = self.handle.snapshot().node;
        let (own, others): (Vec<_>, Vec<_>) = self.replicas_of(piece).into_iter().partition(|(node, _)| *node == me);
        let ranked = self.rank(others, piece, LineKind::Store).await;
        let is_second = ranked.first().is_some_and(|(rank, _)| !rank.is_impaired) && !self.reader.has_file(piece.id);
        let mut replicas: Vec<PeerAddress> = ranked.into_iter().map(|(_, replica)| replica).collect();
        if let Some(own) = own.first() {
            replicas.insert(usize::from(is_second), *own);
        }
        replicas
    }

    /// Returns when a replica that was given the piece has lost that role, does not answer, or owes a quick receipt.
    async fn until_doubtful(&self, replica: PeerAddress, piece: BlobRef, sent_at: &OnceLock<Instant>) {
        let me = self.handle.snapshot().node;
        loop {
            sleep(PATIENCE).await;
            let replicas = self.replicas_of(piece);
            let is_overdue = sent_at.get().is_some_and(|at| at.elapsed() > RECEIPT_TIMEOUT);
            if !replicas.contains(&replica)
                || is_overdue && replicas.iter().any(|(node, _)| *node == me)
                || replica.0 != me && self.load_of(replica).await.is_none()
            {
                return;
            }
        }
    }

    async fn store_there(
        &self,
        to: PeerAddress,
        others: &[PeerAddress],
        piece: &Blob,
        request: &FileRequest,
        sent_at: &OnceLock<Instant>,
    ) -> Result<Try, CallError> {
        let line = self.line(to.0, LineKind::Store);
        let _counted = line.open.begin();
        let work = self.uplink.work.begin();
        let progress = Progress::new(&self.uplink, to.0, piece.bytes().len());
        let sending = async {
            let mut connection = self.connect(to, line.take()).await?;
            let encoding = Self::encoding_for(to, &line);
            let begun = Instant::now();
            connection
                .send_call(StorePiece { piece: piece.reference(), usage: request.clone(), encoding }.into())
                .await?;
            progress.begin();
            let count = |bytes| progress.count(bytes);
            let sent = blocks::send(connection.stream(), piece.bytes().clone(), encoding, count).await?;
            progress.end(sent);
            self.transport.count_blob(sent, true);
            line.note_transfer(piece.bytes().len(), sent, begun.elapsed());
            Ok::<_, CallError>(connection)
        };
        let sending_in_turn = async {
            let connection_turn = line.turns.acquire().await;
            let turn = self.store_turns.acquire().await;
            (connection_turn, holding(turn, PATIENCE, sending).await)
        };
        let (_connection_turn, sent) = tokio::select! {
            sent = sending_in_turn => sent,
            quicker = self.until_quicker(&progress, others, piece.reference(), LineKind::Store) => {
                return Ok(Try::Left { slow: to, quicker });
            }
        };
        let mut connection = sent.inspect_err(|_| line.note_failure())?;
        drop(work);
        sent_at.get_or_init(Instant::now);
        // The kernel takes a small piece at once, so only a late receipt shows that its link is slow.
        let is_small = piece.bytes().len() < MIN_BULK_BYTES;
        let stored = tokio::select! {
            answer = connection.receive_answer() => answer.and_then(output_of::<StorePiece>),
            never = progress.keep_measuring(), if is_small => never,
        };
        if stored.is_err() {
            line.note_failure();
        }
        if matches!(stored, Ok(_) | Err(CallError::Refused(_))) {
            line.give_back(connection);
        }
        stored.map(Try::Stored)
    }

    async fn store_here(&self, piece: Blob, request: &FileRequest) -> Result<Receipt, RequestError> {
        let content = FileContent::Piece(piece.reference());
        let me = self.handle.snapshot().node;
        let begun = Instant::now();
        let piece = self.reader.stage(piece).await;
        let mut last_progress = Instant::now();
        let mut request = request.clone();
        loop {
            let stored =
                self.handle.store_file_at(Some(me), content.clone(), Some(piece.clone()), request.clone()).await;
            request.is_repeated = true;
            let receipt = match stored {
                Err(error) if error.is_late_write() && begun.elapsed() < MAX_REPLICA_WAIT => {
                    // The wait for this node's own disk must not use up the time of the other replicas.
                    last_progress = Instant::now();
                    continue;
                }
                stored => stored?,
            };
            if receipt.stored >= receipt.wanted || begun.elapsed() > COPY_TIMEOUT {
                return Ok(receipt);
            }
            if self.is_being_copied(piece.reference(), &receipt).await {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > RECEIPT_TIMEOUT {
                return Ok(receipt);
            }
        }
    }

    /// Whether a replica that is not on the receipt is fetching or writing awaited pieces.
    async fn is_being_copied(&self, piece: BlobRef, receipt: &Receipt) -> bool {
        let me = self.handle.snapshot().node;
        let mut lacking = self.replicas_of(piece);
        lacking.retain(|(node, _)| *node != me && !receipt.replicas.contains(node));
        let answers = lacking.into_iter().map(|replica| async move {
            match self.load_of(replica).await {
                Some(load) => load.copying > 0,
                None => self.uplink.work.get() > 0,
            }
        });
        join_all(answers).await.contains(&true)
    }

    pub(crate) async fn receive_piece(&self, connection: &mut CallConnection, offered: StorePiece) -> io::Result<()> {
        let StorePiece { piece, usage, encoding } = offered;
        let mut bytes = Vec::new();
        let work = self.downlink.work.begin();
        let size = piece.size.min(PIECE_BYTES as u64) as usize;
        let count = |bytes| self.downlink.count(bytes);
        self.transport
            .count_blob(blocks::receive(connection.stream(), &mut bytes, size, encoding, count).await?, false);
        drop(work);
        let piece = hashed(bytes, piece).await?;
        let storing = async { self.store_here(piece, &usage).await.map(Answer::StorePiece) };
        connection.answer_with(Route::PatientConnection, Box::pin(storing)).await
    }
}
