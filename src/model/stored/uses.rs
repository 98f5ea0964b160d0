//! Records who uses a stored file, so that its bytes can go before its record expires.
//!
//! | use | recorded as | ends |
//! |---|---|---|
//! | an attempt has stored it | a [`Save`] | when the attempt replaces or abandons that save, or its job is removed |
//! | a client has uploaded it, or a job keeps it | a write in the record's vector clock | when all members agree |
//!
//! A file without uses is *freed*: its record stays as a tombstone, and refers to nothing. Only uses that a node has seen can end,
//! as in an observed-remove set. So a use on the other side of a network partition keeps the bytes there, and wins the merge.

use std::collections::BTreeMap;
use std::time::Duration;

use crdts::{CmRDT, CvRDT};
use serde::{Deserialize, Serialize};

use crate::file::FileRef;
use crate::id::{Clock, Dot};
use crate::job::Job;
use crate::merging::Revised;
use crate::stored::TimeOrder;
use crate::time::Timestamp;

/// Further attempts that store an equal file count as uploads. Each task of an array may leave the same file.
const MAX_SERIES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SaveKind {
    Checkpoint,
    /// The files of `files_out`, a large result and the output.
    Files,
}

/// The saves that replace each other: the claim of their attempt, and their kind.
pub type Series = (Dot, SaveKind);

/// One version of the checkpoint or of the files of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Save {
    pub series: Series,
    pub serial: u64,
}

impl Save {
    /// The save that no other one replaces.
    pub fn last(claim: Dot, kind: SaveKind) -> Self {
        Self { series: (claim, kind), serial: u64::MAX }
    }
}

/// Why a file is stored, or is needed again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// A client may name the file during the whole retention of files.
    #[default]
    Upload,
    /// A client needs the file for so many seconds.
    Read(u32),
    Save(Save),
}

impl Purpose {
    /// A client reads files that a running job may replace.
    pub const DOWNLOAD: Self = Self::Read(3_600);
    /// A job that names the file is about to be stored.
    pub const SUBMIT: Self = Self::Read(40);
}

/// The use that a request adds to a stored file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRequest {
    pub purpose: Purpose,
    pub time_order: Option<TimeOrder>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<FileRef>,
    /// Whether the request only waits longer for the copies of its use. A new write would let that wait begin again.
    #[serde(default, skip_serializing_if = "crate::encoding::is_default")]
    pub is_repeated: bool,
}

/// The uses of a file. Each field merges by a maximum, so the merge is commutative, associative and idempotent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUses {
    /// The newest save of each series that has the file, and whether that save was replaced.
    saves: BTreeMap<Series, (u64, bool)>,
    /// The writes whose uses have ended.
    ended: Clock,
    promised_until: Option<Timestamp>,
}

impl FileUses {
    /// Sets `own` to the merged uses, or to `other` if `own` is absent.
    pub(crate) fn merge_into(own: &mut Option<Self>, other: Option<&Self>) {
        let Some(other) = other else { return };
        let Some(own) = own else {
            *own = Some(other.clone());
            return;
        };
        for (series, save) in &other.saves {
            own.raise(*series, *save);
        }
        own.ended.merge(other.ended.clone());
        own.promised_until = own.promised_until.max(other.promised_until);
    }

    fn raise(&mut self, series: Series, save: (u64, bool)) {
        let known = self.saves.entry(series).or_default();
        *known = save.max(*known);
    }
}

impl Job {
    /// Whether this is a stored file whose uses have all ended.
    pub fn is_freed(&self) -> bool {
        self.uses.as_ref().is_some_and(|uses| self.clock <= uses.ended) && self.saves().next().is_none()
    }

    /// The saves that have this file, and are not replaced.
    pub fn saves(&self) -> impl Iterator<Item = Save> + '_ {
        let all = self.uses.iter().flat_map(|uses| &uses.saves);
        all.filter(|(_, (_, is_replaced))| !is_replaced)
            .map(|(series, (serial, _))| Save { series: *series, serial: *serial })
    }

    /// Until when a client may rely on the file. Older nodes do not say which of their writes were uploads.
    pub fn promised_until(&self) -> Option<Timestamp> {
        self.uses.as_ref().map_or(self.kept_until, |uses| uses.promised_until)
    }

    fn update_uses(&mut self, update: impl FnOnce(&mut FileUses)) {
        let earlier = FileUses { promised_until: self.promised_until(), ..FileUses::default() };
        update(self.uses.get_or_insert(earlier));
    }

    /// Adds a use of the file, and keeps its record for `retention`.
    pub fn add_use(&mut self, dot: Dot, now: Timestamp, retention: Duration, request: &FileRequest) {
        let has_place = |save: Save| {
            self.uses.as_ref().is_none_or(|it| it.saves.len() < MAX_SERIES || it.saves.contains_key(&save.series))
        };
        match request.purpose {
            Purpose::Save(save) if has_place(save) => {
                self.update_uses(|uses| uses.raise(save.series, (save.serial, false)));
            }
            Purpose::Save(_) | Purpose::Upload => self.promise(dot, now + retention),
            Purpose::Read(seconds) => self.promise(dot, now + retention.min(Duration::from_secs(seconds.into()))),
        }
        self.kept_until = self.kept_until.max(Some(now + retention));
        if !request.packs.is_empty() {
            self.packs.clone_from(&request.packs);
        }
        if let Some(order) = &request.time_order {
            let after_known = self.time_order.as_ref().map_or(0, |known| known.revision.saturating_add(1));
            self.time_order = Some(Revised { revision: after_known.max(now.unix_ms()), value: order.clone() });
        }
    }

    fn promise(&mut self, dot: Dot, until: Timestamp) {
        self.update_uses(|uses| uses.promised_until = uses.promised_until.max(Some(until)));
        self.clock.apply(dot.into());
    }

    /// Ends the saves for which `has_ended` is true.
    pub fn end_saves(&mut self, has_ended: impl FnMut(&Save) -> bool) {
        for save in self.saves().filter(has_ended).collect::<Vec<_>>() {
            self.update_uses(|uses| uses.raise(save.series, (save.serial, true)));
        }
    }

    /// Lets the record of a freed file expire after `time`. A further use cancels this.
    pub fn shorten_tombstone(&mut self, time: Timestamp) {
        if let Some(kept_until) = self.kept_until.filter(|until| *until > time && self.is_freed()) {
            self.tombstone = self.tombstone.max(Some((kept_until, time.hour())));
        }
    }

    pub(crate) fn last_hour_of_tombstone(&self) -> Option<u32> {
        let (kept_until, hour) = self.tombstone?;
        (self.kept_until == Some(kept_until) && self.is_freed()).then_some(hour)
    }

    /// Ends the uses by clients and jobs that this copy knows.
    pub fn end_shared_uses(&mut self) {
        let seen = self.clock.clone();
        self.update_uses(|uses| uses.ended.merge(seen));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob::Blob;
    use crate::file::FileContent;
    use crate::id::{Actor, Generation, NodeId, ObjectId};
    use crate::job::Submission;
    use crate::spec::Spec;
    use std::sync::Arc;

    fn dot(node: u32, counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(node), generation: Generation(1) }, counter }
    }

    /// Returns the copy of `node` after these steps.
    fn copy(node: u32, steps: &[u8]) -> Job {
        let file = Some(Box::new(FileContent::Piece(Blob::new("piece").reference())));
        let submission = Submission { file, ..Submission::new(Spec::default(), Timestamp(0), NodeId(1), Vec::new()) };
        let mut record = Job { clock: Clock::new(), ..Job::new(ObjectId(1), Arc::new(submission), dot(node, 1)) };
        for (serial, step) in (1..).zip(steps) {
            let save = Purpose::Save(Save { series: (dot(9, u64::from(*step)), SaveKind::Checkpoint), serial });
            let request =
                FileRequest { purpose: if *step == UPLOAD { Purpose::Upload } else { save }, ..FileRequest::default() };
            match *step {
                REPLACE => record.end_saves(|_| true),
                AGREE => record.end_shared_uses(),
                _ => record.add_use(dot(node, serial), Timestamp(serial), Duration::from_secs(9), &request),
            }
        }
        record
    }

    const UPLOAD: u8 = 0;
    const REPLACE: u8 = 1;
    const AGREE: u8 = 2;
    const SAVE: u8 = 3;
    const OTHER_SAVE: u8 = 4;

    fn merged(one: &Job, other: &Job) -> Job {
        let mut both = one.clone();
        both.merge(other);
        crate::encoding::read_untrusted(&crate::encoding::to_vec(&both).unwrap()).unwrap()
    }

    #[test]
    fn only_uses_that_were_seen_end() {
        let freed = copy(1, &[SAVE, UPLOAD, REPLACE, AGREE]);
        assert!(freed.is_freed() && freed.blobs().is_empty() && merged(&copy(1, &[SAVE, UPLOAD]), &freed).is_freed());
        for unseen in [&[UPLOAD][..], &[OTHER_SAVE], &[SAVE, SAVE]] {
            assert_eq!(merged(&freed, &copy(2, unseen)).blobs().len(), 1, "{unseen:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn merge_has_its_laws(steps in proptest::array::uniform3(proptest::collection::vec(0..5_u8, 0..6))) {
            let [a, b, c] = [0, 1, 2].map(|node| copy(node, &steps[node as usize]));
            assert_eq!((merged(&a, &b), merged(&a, &a)), (merged(&b, &a), a.clone()));
            assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        }
    }
}
