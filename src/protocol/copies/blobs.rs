//! Tracks the blobs to which this node's records refer, and fetches missing ones from other nodes.
//!
//! - A node acknowledges a record only if it has every blob of the record. The only exception is an unavailable blob:
//!   all live nodes that might have it have answered that they do not. Otherwise a blob that was lost with its only
//!   holder would block its job for ever.
//! - An unavailable blob is still requested from time to time, because its holder may return.
//! - The commit that removes the last reference to a blob also deletes the blob.
//! - Blob contents are in memory only until they are on disk, and their total size is limited.
//!
//! A small blob that a pod of this node has produced stays in memory a little longer. It is sent within the push of its
//! record, which saves the other replicas a request.
//!
//! Callers name the live nodes that may have a blob, and transfer its bytes.

mod invariants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flockwork_model::blob::{Blob, BlobId, BlobRef};
use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::time::Moment;

use super::fetch_queue::{FetchClass, FetchQueue};
use crate::effect::BlobFetchResult;

const MAX_FETCHES: usize = 16;
/// No further blob is requested while the requested blobs, and those that wait for the disk, have this many bytes.
const MAX_BYTES_IN_TRANSIT: u64 = 32 << 20;
/// The node refuses pieces of files while this many bytes are requested or wait for the disk.
const MAX_UNSTORED_BYTES: u64 = 256 << 20;
/// The largest blob that is sent within the push of its record.
const MAX_INLINE_BLOB_BYTES: u64 = 64 << 10;
/// The maximum number of bytes that are kept in memory for such pushes.
const MAX_INLINE_CACHE_BYTES: u64 = 8 << 20;
/// How long to wait after all candidates were asked for a blob without success. The delay doubles with each round, up
/// to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// All blobs to which records refer, and where their contents are.
#[derive(Debug, Default)]
pub struct Blobs {
    entries: BTreeMap<BlobId, BlobEntry>,
    /// Contents that have arrived before the records that refer to them.
    unreferenced: BTreeMap<BlobId, Blob>,
    /// Missing blobs that can be requested now.
    to_request: FetchQueue,
    /// Missing blobs for which all candidates were asked, by the time of the next round.
    next_rounds: BTreeSet<(Moment, BlobId)>,
    /// Requested blobs, with the node that was asked and the size.
    requested: BTreeMap<BlobId, (NodeId, u64)>,
    bytes_in_transit: u64,
    stored_bytes: u64,
    own: OwnBlobs,
}

#[derive(Debug)]
struct BlobEntry {
    size: u64,
    referenced_by: ReferencingJobs,
    location: BlobLocation,
}

#[derive(Debug)]
enum BlobLocation {
    /// The blob is on this node's disk.
    Stored,
    /// The blob waits for the next commit, or for the commit in progress.
    ToStore(Box<Blob>),
    Missing(Box<Search>),
}

/// The jobs whose records refer to a blob. Nearly every blob has one such job. A set for each blob would waste memory,
/// because there can be millions of blobs.
#[derive(Debug)]
enum ReferencingJobs {
    One(ObjectId),
    Many(BTreeSet<ObjectId>),
}

impl ReferencingJobs {
    fn insert(&mut self, job: ObjectId) {
        match self {
            Self::One(known) if *known == job => {}
            Self::One(known) => *self = Self::Many(BTreeSet::from([*known, job])),
            Self::Many(known) => _ = known.insert(job),
        }
    }

    fn remove(&mut self, job: ObjectId) -> bool {
        match self {
            Self::One(known) => *known == job,
            Self::Many(known) => {
                known.remove(&job);
                known.is_empty()
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = ObjectId> + '_ {
        let (one, many) = match self {
            Self::One(job) => (Some(*job), None),
            Self::Many(jobs) => (None, Some(jobs)),
        };
        one.into_iter().chain(many.into_iter().flatten().copied())
    }
}

/// Which nodes were asked for a missing blob in the present round.
#[derive(Debug, Default)]
struct Search {
    /// Nodes that sent a record with a reference to the blob.
    likely_holders: BTreeSet<NodeId>,
    /// Nodes that answered that they do not have the blob.
    denied_by: BTreeSet<NodeId>,
    /// Nodes that gave no valid answer.
    unanswered_by: BTreeSet<NodeId>,
    rounds: u32,
    /// True if all live candidates have answered that they do not have the blob.
    unavailable: bool,
    /// When the next round begins, if all candidates were asked in this one.
    paused_until: Option<Moment>,
}

/// The action of the next commit on a blob.
#[derive(Debug)]
pub enum BlobWrite {
    Put(Blob),
    Drop,
    /// Nothing: the blob is stored already, or it is missing.
    Nothing,
}

impl Blobs {
    pub fn new() -> Self {
        Self::default()
    }

    /// Loads the table at the start of the node, from the blobs on disk and the records' references. Returns the stored
    /// blobs to which no record refers.
    pub fn load(&mut self, stored: &[BlobRef], references: impl Iterator<Item = (ObjectId, BlobRef)>) -> Vec<BlobId> {
        let on_disk: BTreeSet<BlobId> = stored.iter().map(|blob| blob.id).collect();
        for (job, blob) in references {
            self.add_reference(job, blob);
        }
        for id in &on_disk {
            self.set_stored(*id);
        }
        on_disk.into_iter().filter(|id| !self.entries.contains_key(id)).collect()
    }

    /// Adds contents that have arrived. A content can arrive before the record that refers to it. It is then kept until
    /// [`drop_unreferenced_content`](Self::drop_unreferenced_content). Returns the blobs that were missing.
    pub fn add_content(&mut self, blobs: impl IntoIterator<Item = Blob>) -> Vec<BlobId> {
        let mut arrived = Vec::new();
        for blob in blobs {
            if self.accept_content(&blob) {
                arrived.push(blob.id());
            } else {
                self.unreferenced.insert(blob.id(), blob);
            }
        }
        arrived
    }

    /// Does the same as [`add_content`](Self::add_content) for a blob that a pod of this node has produced. A small
    /// blob is sent within the next push of its record.
    pub fn add_own_content(&mut self, blob: Blob) -> Vec<BlobId> {
        self.own.keep(&blob);
        self.add_content([blob])
    }

    /// Drops the contents to which no record refers.
    pub fn drop_unreferenced_content(&mut self) {
        self.unreferenced.clear();
    }

    /// Replaces the references of a job's record. Returns the blobs that the next commit has to store or delete.
    pub fn update_references(
        &mut self,
        job: ObjectId,
        before: &BTreeSet<BlobRef>,
        after: &BTreeSet<BlobRef>,
    ) -> Vec<BlobId> {
        let mut changed = Vec::new();
        for blob in after.difference(before) {
            if self.add_reference(job, *blob) {
                changed.push(blob.id);
            }
        }
        for blob in before.difference(after) {
            if self.remove_reference(job, blob.id) {
                changed.push(blob.id);
            }
        }
        changed
    }

    /// Returns whether the next commit has to store the blob.
    fn add_reference(&mut self, job: ObjectId, blob: BlobRef) -> bool {
        if let Some(entry) = self.entries.get_mut(&blob.id) {
            entry.referenced_by.insert(job);
            return false;
        }
        let search = BlobLocation::Missing(Box::default());
        self.entries
            .insert(blob.id, BlobEntry { size: blob.size, referenced_by: ReferencingJobs::One(job), location: search });
        self.to_request.insert(blob.id);
        match self.unreferenced.remove(&blob.id) {
            Some(content) => self.accept_content(&content),
            None => false,
        }
    }

    /// Returns whether this was the last reference.
    fn remove_reference(&mut self, job: ObjectId, id: BlobId) -> bool {
        let Some(entry) = self.entries.get_mut(&id) else {
            return false;
        };
        if !entry.referenced_by.remove(job) {
            return false;
        }
        let Some(entry) = self.entries.remove(&id) else {
            return false;
        };
        match entry.location {
            BlobLocation::ToStore(_) => self.bytes_in_transit = self.bytes_in_transit.saturating_sub(entry.size),
            BlobLocation::Missing(search) => self.stop_search(id, &search),
            BlobLocation::Stored => self.stored_bytes -= entry.size,
        }
        true
    }

    /// Takes the content of a missing blob. Returns false if the blob was not missing.
    fn accept_content(&mut self, blob: &Blob) -> bool {
        let Some(entry) =
            self.entries.get_mut(&blob.id()).filter(|entry| matches!(entry.location, BlobLocation::Missing(_)))
        else {
            return false;
        };
        // The size in the record may be wrong if another node is faulty.
        entry.size = blob.size();
        self.bytes_in_transit += blob.size();
        if let BlobLocation::Missing(search) =
            std::mem::replace(&mut entry.location, BlobLocation::ToStore(Box::new(blob.clone())))
        {
            self.stop_search(blob.id(), &search);
        }
        true
    }

    fn set_stored(&mut self, id: BlobId) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        if !matches!(entry.location, BlobLocation::Stored) {
            self.stored_bytes += entry.size;
        }
        match std::mem::replace(&mut entry.location, BlobLocation::Stored) {
            BlobLocation::ToStore(_) => self.bytes_in_transit = self.bytes_in_transit.saturating_sub(entry.size),
            BlobLocation::Missing(search) => self.stop_search(id, &search),
            BlobLocation::Stored => {}
        }
    }

    fn stop_search(&mut self, id: BlobId, search: &Search) {
        self.to_request.remove(id);
        if let Some(until) = search.paused_until {
            self.next_rounds.remove(&(until, id));
        }
    }

    /// Notes that `from` has sent a record with a reference to the blob, so it probably has the blob.
    pub fn note_likely_holder(&mut self, id: BlobId, from: NodeId) {
        if let Some(BlobEntry { location: BlobLocation::Missing(search), .. }) = self.entries.get_mut(&id)
            && !search.denied_by.contains(&from)
            && search.likely_holders.insert(from)
        {
            // The node is reachable, so it is asked again even if it did not answer the last request.
            search.unanswered_by.remove(&from);
            search.unavailable = false;
            if let Some(until) = search.paused_until.take() {
                self.next_rounds.remove(&(until, id));
            }
            self.to_request.insert(id);
        }
    }

    /// Notes that `from` has the blob now. An earlier answer that it lacks the blob no longer counts.
    pub fn note_holder(&mut self, id: BlobId, from: NodeId) {
        if let Some(BlobEntry { location: BlobLocation::Missing(search), .. }) = self.entries.get_mut(&id) {
            search.denied_by.remove(&from);
            search.likely_holders.remove(&from);
            self.note_likely_holder(id, from);
        }
    }

    /// Handles the return of a node: it is asked for all blobs that no other node has.
    pub fn handle_node_returned(&mut self, node: NodeId) {
        for (_, id) in std::mem::take(&mut self.next_rounds) {
            if let Some(BlobEntry { location: BlobLocation::Missing(search), .. }) = self.entries.get_mut(&id) {
                search.paused_until = None;
                search.denied_by.remove(&node);
                search.unanswered_by.remove(&node);
                self.to_request.insert(id);
            }
        }
    }

    /// Whether this node has the content of the blob, on disk or in memory.
    pub fn is_here(&self, id: BlobId) -> bool {
        let is_kept = self.entries.get(&id).is_some_and(|entry| !matches!(entry.location, BlobLocation::Missing(_)));
        is_kept || self.unreferenced.contains_key(&id)
    }

    /// Whether a record refers to the blob and the blob is missing.
    pub fn is_missing(&self, id: BlobId) -> bool {
        self.entries.get(&id).is_some_and(|entry| matches!(entry.location, BlobLocation::Missing(_)))
    }

    /// Returns the content of a blob that is not on disk yet. Call this before telling another node that the blob is
    /// absent here, because the other node relies on that answer.
    pub fn unstored(&self, id: BlobId) -> Option<&Blob> {
        match self.entries.get(&id).map(|entry| &entry.location) {
            Some(BlobLocation::ToStore(blob)) => Some(blob),
            Some(BlobLocation::Stored | BlobLocation::Missing(_)) | None => None,
        }
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// The blobs on the disk, beginning after `id` and ending with it.
    pub fn stored_after(&self, id: BlobId) -> impl Iterator<Item = BlobRef> + '_ {
        let all = self
            .entries
            .range((std::ops::Bound::Excluded(id), std::ops::Bound::Unbounded))
            .chain(self.entries.range(..=id));
        all.filter(|(_, entry)| matches!(entry.location, BlobLocation::Stored))
            .map(|(id, entry)| BlobRef { id: *id, size: entry.size })
    }

    /// The size of the blobs that are requested or wait for the disk.
    pub fn bytes_in_transit(&self) -> u64 {
        self.bytes_in_transit
    }

    /// Whether so many contents wait for the disk that the node must take no more files.
    pub fn is_disk_behind(&self) -> bool {
        self.bytes_in_transit >= MAX_UNSTORED_BYTES
    }

    /// Whether the blob is missing and another node may still have it.
    pub fn may_arrive(&self, id: BlobId) -> bool {
        self.entries.get(&id).is_some_and(|entry| match &entry.location {
            BlobLocation::Missing(search) => !search.unavailable,
            BlobLocation::Stored | BlobLocation::ToStore(_) => false,
        })
    }

    pub fn jobs_of(&self, id: BlobId) -> Vec<ObjectId> {
        self.entries.get(&id).map(|entry| entry.referenced_by.iter().collect()).unwrap_or_default()
    }

    pub fn missing_count(&self) -> usize {
        self.to_request.len() + self.next_rounds.len() + self.requested.len()
    }

    /// The number of missing blobs for which all candidates were asked.
    pub(crate) fn paused_count(&self) -> usize {
        self.next_rounds.len()
    }

    /// Sets the class of a missing blob. If several records refer to it, the most urgent class counts.
    pub(crate) fn classify(&mut self, blob: BlobRef, class: FetchClass) {
        if self.is_missing(blob.id) {
            self.to_request.classify(blob, class);
        }
    }

    pub(crate) fn awaits_repair(&self, id: BlobId) -> bool {
        matches!(self.to_request.class_of(id), FetchClass::Repair(_))
    }

    /// The size of the pieces that await their repair, for each partition that has some.
    pub(crate) fn repair_bytes(&self) -> &BTreeMap<Partition, u64> {
        self.to_request.repair_bytes()
    }

    /// Returns the next blob to request, and the node to ask. `candidates` returns the live nodes that may have the
    /// blobs of a job. Blobs that have just become unavailable are added to `unavailable`.
    pub fn poll_fetch(
        &mut self,
        now: Moment,
        candidates: impl Fn(ObjectId) -> BTreeSet<NodeId>,
        unavailable: &mut Vec<BlobId>,
    ) -> Option<(NodeId, BlobRef)> {
        if self.requested.len() >= MAX_FETCHES || self.bytes_in_transit >= MAX_BYTES_IN_TRANSIT {
            return None;
        }
        self.poll_class(now, FetchClass::Awaited, &candidates, unavailable)
            .or_else(|| self.poll_class(now, FetchClass::Usual, &candidates, unavailable))
    }

    /// Like [`poll_fetch`](Self::poll_fetch), for the pieces of a partition that await their repair.
    pub(crate) fn poll_repair(
        &mut self,
        now: Moment,
        partition: Partition,
        candidates: impl Fn(ObjectId) -> BTreeSet<NodeId>,
        unavailable: &mut Vec<BlobId>,
    ) -> Option<(NodeId, BlobRef)> {
        // With the limit of the other classes, steady work would starve the repair.
        if self.bytes_in_transit >= 2 * MAX_BYTES_IN_TRANSIT {
            return None;
        }
        self.poll_class(now, FetchClass::Repair(partition), &candidates, unavailable)
    }

    fn poll_class(
        &mut self,
        now: Moment,
        class: FetchClass,
        candidates: &dyn Fn(ObjectId) -> BTreeSet<NodeId>,
        unavailable: &mut Vec<BlobId>,
    ) -> Option<(NodeId, BlobRef)> {
        while let Some(id) = self.to_request.pop(class) {
            let Some(entry) = self.entries.get_mut(&id) else {
                continue;
            };
            let BlobLocation::Missing(search) = &mut entry.location else {
                continue;
            };
            if self.requested.contains_key(&id) {
                continue;
            }
            let not_asked = |node: &NodeId| !search.denied_by.contains(node) && !search.unanswered_by.contains(node);
            let likely: Vec<NodeId> = search.likely_holders.iter().copied().filter(not_asked).collect();
            // The hash spreads a repair over the holders.
            let place = if matches!(class, FetchClass::Repair(_)) { usize::from(id.0[31]) } else { 0 };
            let first = likely.get(place % likely.len().max(1)).copied();
            let chosen = first.or_else(|| entry.referenced_by.iter().flat_map(candidates).find(|node| not_asked(node)));
            if let Some(node) = chosen {
                self.requested.insert(id, (node, entry.size));
                self.bytes_in_transit += entry.size;
                return Some((node, BlobRef { id, size: entry.size }));
            }
            // All candidates were asked. A node that did not answer may still have the blob.
            if search.unanswered_by.is_empty() && !search.unavailable {
                search.unavailable = true;
                unavailable.push(id);
            }
            let pause = MIN_RETRY_DELAY.saturating_mul(1 << search.rounds.min(5)).min(MAX_RETRY_DELAY);
            search.rounds += 1;
            search.paused_until = Some(now + pause);
            self.next_rounds.insert((now + pause, id));
        }
        None
    }

    /// Handles the answer of `from` to a request. Returns whether the blob has arrived and must be stored.
    pub fn handle_fetched(&mut self, from: NodeId, id: BlobId, fetched: BlobFetchResult) -> bool {
        if self.requested.get(&id).is_none_or(|(asked, _)| *asked != from) {
            return false;
        }
        if let Some((_, size)) = self.requested.remove(&id) {
            self.bytes_in_transit = self.bytes_in_transit.saturating_sub(size);
        }
        let Some(BlobEntry { location: BlobLocation::Missing(search), .. }) = self.entries.get_mut(&id) else {
            return false;
        };
        match fetched {
            BlobFetchResult::Found(blob) if blob.id() == id => return self.accept_content(&blob),
            BlobFetchResult::Absent => search.denied_by.insert(from),
            BlobFetchResult::Found(_) | BlobFetchResult::Failed => search.unanswered_by.insert(from),
        };
        self.to_request.insert(id);
        false
    }

    /// Returns when the next missing blob is due for another round of requests.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.next_rounds.first().map(|(at, _)| *at)
    }

    /// Begins another round of requests for the missing blobs that are due.
    pub fn handle_timeout(&mut self, now: Moment) {
        while let Some((at, id)) = self.next_rounds.first().copied().filter(|(at, _)| *at <= now) {
            self.next_rounds.remove(&(at, id));
            if let Some(BlobEntry { location: BlobLocation::Missing(search), .. }) = self.entries.get_mut(&id) {
                search.paused_until = None;
                search.denied_by.clear();
                search.unanswered_by.clear();
                search.likely_holders.clear();
                self.to_request.insert(id);
            }
        }
    }

    /// Returns what the next commit does with a blob.
    pub fn pending_write(&self, id: BlobId) -> BlobWrite {
        match self.entries.get(&id).map(|entry| &entry.location) {
            Some(BlobLocation::ToStore(blob)) => BlobWrite::Put(Blob::clone(blob)),
            Some(BlobLocation::Stored | BlobLocation::Missing(_)) => BlobWrite::Nothing,
            None => BlobWrite::Drop,
        }
    }

    /// Notes that these blobs are on disk. Returns the blobs that counted as missing: while they were written, their
    /// last reference was removed and a new one was added.
    pub fn handle_stored(&mut self, ids: &[BlobId]) -> Vec<BlobId> {
        let found = ids.iter().copied().filter(|id| self.is_missing(*id)).collect();
        for id in ids {
            self.set_stored(*id);
        }
        found
    }

    /// Notes that the stored copy of a blob is damaged, and requests the blob again.
    pub fn handle_damaged(&mut self, id: BlobId) {
        if let Some(entry) = self.entries.get_mut(&id)
            && matches!(entry.location, BlobLocation::Stored)
        {
            entry.location = BlobLocation::Missing(Box::default());
            self.stored_bytes -= entry.size;
            self.to_request.insert(id);
        }
    }

    /// Returns the blobs to send within a push to `to`: small ones that pods of this node have produced, and that were
    /// not sent to this node before.
    pub fn take_inline_blobs(&mut self, to: NodeId, names: &BTreeSet<BlobRef>) -> Vec<Blob> {
        self.own.take_inline_blobs(to, names)
    }
}

/// Small blobs that pods of this node have produced lately, and the nodes to which they were sent.
#[derive(Debug, Default)]
struct OwnBlobs {
    kept: BTreeMap<BlobId, (Blob, BTreeSet<NodeId>)>,
    in_order: VecDeque<BlobId>,
    bytes: u64,
}

impl OwnBlobs {
    fn keep(&mut self, blob: &Blob) {
        if blob.size() > MAX_INLINE_BLOB_BYTES || self.kept.contains_key(&blob.id()) {
            return;
        }
        self.kept.insert(blob.id(), (blob.clone(), BTreeSet::new()));
        self.in_order.push_back(blob.id());
        self.bytes += blob.size();
        while self.bytes > MAX_INLINE_CACHE_BYTES {
            let Some((oldest, _)) = self.in_order.pop_front().and_then(|id| self.kept.remove(&id)) else { break };
            self.bytes -= oldest.size();
        }
    }

    fn take_inline_blobs(&mut self, to: NodeId, names: &BTreeSet<BlobRef>) -> Vec<Blob> {
        let mut inline_blobs = Vec::new();
        for name in names {
            if let Some((blob, sent_to)) = self.kept.get_mut(&name.id)
                && sent_to.insert(to)
            {
                inline_blobs.push(blob.clone());
            }
        }
        inline_blobs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: ObjectId = ObjectId(1);
    const A: NodeId = NodeId(0xa);
    const B: NodeId = NodeId(0xb);

    fn blob(text: &str) -> Blob {
        Blob::new(text.as_bytes().to_vec())
    }

    fn names(blobs: &[&Blob]) -> BTreeSet<BlobRef> {
        blobs.iter().map(|blob| blob.reference()).collect()
    }

    /// Returns a table with one missing blob. Node `A` sent the record that refers to it.
    fn with_missing(lost: &Blob) -> Blobs {
        let mut blobs = Blobs::new();
        assert_eq!(blobs.update_references(JOB, &names(&[]), &names(&[lost])), [], "there is nothing to store yet");
        blobs.note_likely_holder(lost.id(), A);
        assert!(blobs.is_missing(lost.id()) && blobs.may_arrive(lost.id()));
        blobs
    }

    /// Returns the node that is asked next, and the blobs that have become unavailable.
    fn ask(blobs: &mut Blobs, now: Moment, alive: &[NodeId]) -> (Option<NodeId>, Vec<BlobId>) {
        let mut unavailable = Vec::new();
        let asked = blobs.poll_fetch(now, |_| alive.iter().copied().collect(), &mut unavailable);
        (asked.map(|(node, _)| node), unavailable)
    }

    #[test]
    fn node_is_asked_again_after_it_received_the_blob() {
        let state = blob("state");
        let mut blobs = with_missing(&state);
        let now = Moment::START;
        assert_eq!(ask(&mut blobs, now, &[A]), (Some(A), vec![]));
        blobs.handle_fetched(A, state.id(), BlobFetchResult::Absent);
        assert_eq!(ask(&mut blobs, now, &[A]), (None, vec![state.id()]), "no node has the blob");
        assert!(!blobs.may_arrive(state.id()));

        blobs.note_likely_holder(state.id(), A);
        assert!(!blobs.may_arrive(state.id()), "the record alone does not prove that the node has the blob");
        blobs.note_holder(state.id(), A);
        assert!(blobs.may_arrive(state.id()), "the acknowledgement of the record must wait for the blob");
        assert_eq!(ask(&mut blobs, now, &[A]), (Some(A), vec![]));
        assert!(blobs.handle_fetched(A, state.id(), BlobFetchResult::Found(state.clone())));
        assert!(!blobs.is_missing(state.id()));
    }

    #[test]
    fn sender_of_the_record_is_asked_first() {
        let state = blob("state");
        let mut blobs = with_missing(&state);
        let now = Moment::START;
        assert_eq!(ask(&mut blobs, now, &[B, A]), (Some(A), vec![]));
        assert_eq!(ask(&mut blobs, now, &[B, A]), (None, vec![]), "only one node is asked at a time");
        assert!(!blobs.handle_fetched(B, state.id(), BlobFetchResult::Found(state.clone())), "node B was not asked");
        assert!(
            !blobs.handle_fetched(A, state.id(), BlobFetchResult::Found(blob("other"))),
            "this is a different blob"
        );
        assert_eq!(ask(&mut blobs, now, &[B, A]), (Some(B), vec![]));
        assert!(blobs.handle_fetched(B, state.id(), BlobFetchResult::Found(state.clone())));
        assert!(matches!(blobs.pending_write(state.id()), BlobWrite::Put(found) if found == state));
        blobs.handle_stored(&[state.id()]);
        assert!(matches!(blobs.pending_write(state.id()), BlobWrite::Nothing));
        assert_eq!(blobs.bytes_in_transit, 0);
    }

    #[test]
    fn blob_is_unavailable_only_if_every_node_denies_having_it() {
        let (lost, hidden) = (blob("lost"), blob("hidden"));
        let now = Moment::START;
        let mut blobs = with_missing(&lost);
        assert_eq!(ask(&mut blobs, now, &[A]).0, Some(A));
        blobs.handle_fetched(A, lost.id(), BlobFetchResult::Absent);
        assert_eq!(ask(&mut blobs, now, &[A]), (None, vec![lost.id()]));
        assert!(blobs.is_missing(lost.id()) && !blobs.may_arrive(lost.id()));
        blobs.note_likely_holder(lost.id(), A);
        assert!(!blobs.may_arrive(lost.id()), "the earlier answer of A still counts");
        blobs.note_likely_holder(lost.id(), B);
        assert!(blobs.may_arrive(lost.id()), "node B may have the blob");

        let mut blobs = with_missing(&hidden);
        assert_eq!(ask(&mut blobs, now, &[A, B]).0, Some(A));
        blobs.handle_fetched(A, hidden.id(), BlobFetchResult::Failed);
        assert_eq!(ask(&mut blobs, now, &[A, B]).0, Some(B));
        blobs.handle_fetched(B, hidden.id(), BlobFetchResult::Absent);
        assert_eq!(ask(&mut blobs, now, &[A, B]), (None, vec![]));
        assert!(blobs.may_arrive(hidden.id()), "node A has not denied that it has the blob");
        let again = blobs.poll_timeout().unwrap();
        blobs.handle_timeout(again);
        assert_eq!(ask(&mut blobs, again, &[A, B]).0, Some(A));
        blobs.handle_fetched(A, hidden.id(), BlobFetchResult::Found(hidden.clone()));
        assert!(!blobs.is_missing(hidden.id()));
        assert_eq!(blobs.poll_timeout(), None);
    }

    #[test]
    fn returning_node_is_asked_at_once() {
        let state = blob("state");
        let now = Moment::START;
        let mut blobs = with_missing(&state);
        for node in [A, B] {
            assert_eq!(ask(&mut blobs, now, &[A, B]).0, Some(node));
            blobs.handle_fetched(node, state.id(), BlobFetchResult::Absent);
        }
        assert_eq!(ask(&mut blobs, now, &[A, B]), (None, vec![state.id()]));
        blobs.handle_node_returned(B);
        assert_eq!(ask(&mut blobs, now, &[A, B]).0, Some(B));
    }

    #[test]
    fn blob_is_deleted_with_its_last_reference() {
        let (old, new) = (blob("old"), blob("new"));
        let mut blobs = Blobs::new();
        blobs.add_own_content(old.clone());
        assert_eq!(blobs.update_references(JOB, &names(&[]), &names(&[&old])), [old.id()]);
        assert_eq!(
            blobs.update_references(ObjectId(2), &names(&[]), &names(&[&old])),
            [],
            "two jobs may refer to the same blob"
        );
        blobs.handle_stored(&[old.id()]);
        blobs.add_own_content(new.clone());
        assert_eq!(blobs.update_references(JOB, &names(&[&old]), &names(&[&new])), [new.id()]);
        assert!(matches!(blobs.pending_write(old.id()), BlobWrite::Nothing));
        assert_eq!(blobs.update_references(ObjectId(2), &names(&[&old]), &names(&[])), [old.id()]);
        assert!(matches!(blobs.pending_write(old.id()), BlobWrite::Drop));
        assert_eq!(blobs.take_inline_blobs(A, &names(&[&new])), std::slice::from_ref(&new));
        assert_eq!(blobs.take_inline_blobs(A, &names(&[&new])), [], "the blob is sent once to each node");
    }

    #[test]
    fn requests_stop_at_the_memory_limit() {
        let mut blobs = Blobs::new();
        let large: BTreeSet<BlobRef> = (0..40_u8).map(|n| BlobRef { id: BlobId([n; 32]), size: 16 << 20 }).collect();
        blobs.update_references(JOB, &BTreeSet::new(), &large);
        let mut asked = 0;
        while ask(&mut blobs, Moment::START, &[A]).0.is_some() {
            asked += 1;
        }
        assert_eq!(asked, 2);
        assert_eq!(blobs.missing_count(), 40);
    }

    #[test]
    fn load_finds_unreferenced_and_missing_blobs() {
        let (kept, gone, unnamed) = (blob("kept"), blob("gone"), blob("unnamed"));
        let mut blobs = Blobs::new();
        let references = [(JOB, kept.reference()), (JOB, gone.reference())];
        let on_disk = [kept.reference(), unnamed.reference()];
        assert_eq!(blobs.load(&on_disk, references.into_iter()), [unnamed.id()]);
        assert!(!blobs.is_missing(kept.id()) && blobs.is_missing(gone.id()));
        blobs.handle_damaged(kept.id());
        assert!(blobs.may_arrive(kept.id()));
    }
}
