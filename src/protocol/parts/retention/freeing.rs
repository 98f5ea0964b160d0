//! `Retention` frees stored files before they expire: those of replaced checkpoints, failed saves, and removed or short-lived jobs.
//!
//! - Each replica ends a replaced save by itself. A replica that is off learns of it from the tombstones.
//! - All other uses end by a [`Sweep`](crate::copies::sweep::Sweep), from the top: job, directory, file, piece.
//! - All members hear of a file that was freed in this way, because any of them may have a copy in its cache.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::file::FileContent;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, Version};
use flockwork_model::part_time::full_time_members;
use flockwork_model::stored::Save;
use flockwork_model::time::Now;
use flockwork_model::wire::{MAX_KEPT_FILES, Message};

use super::Retention;
use crate::copies::sweep::{MIN_PAUSE, Standing};
use crate::parts::base::Base;
use crate::sabotage::Bug;
use crate::storage::file_index::{first_task, needs_of};

/// The time for which the offer to reuse an attempt, with its directories, can be on its way.
const OFFER_TIME: Duration = Duration::from_secs(10);

/// The time in which the tombstone of a swept file reaches its replicas. All of them have just answered.
const TOMBSTONE_TIME: Duration = Duration::from_mins(10);

impl Retention {
    pub(crate) fn end_earlier_saves(&mut self, base: &mut Base, now: Now, newest: Save) {
        let is_earlier = |save: &Save| save.series == newest.series && save.serial < newest.serial;
        for file in base.replica.records().files().saved_by(newest.series.0) {
            let record = base.replica.records().get(file).map(|held| held.record());
            let Some(mut record) =
                record.filter(|it| it.saves().any(|save| is_earlier(&save))).map(Arc::unwrap_or_clone)
            else {
                continue;
            };
            record.end_saves(is_earlier);
            if base.cluster.has_bug(Bug::FreeSharedWithSave) {
                record.end_shared_uses();
            }
            if !record.is_freed() {
                self.sweep.add(now.moment, file);
            }
            base.replica.save_and_push(&base.cluster, now, record);
        }
    }

    /// Makes candidates of the files of a failed save. The members must agree, because its serial has replaced that of the
    /// last good save on the pieces that both have.
    pub(crate) fn handle_abandoned_save(&mut self, base: &Base, now: Now, abandoned: Save) {
        let records = base.replica.records();
        for file in records.files().saved_by(abandoned.series.0) {
            if records.get(file).is_some_and(|held| held.record().saves().any(|save| save == abandoned)) {
                self.sweep.add_of_abandoned(now.moment, file, abandoned);
            }
        }
    }

    /// Makes candidates of the files that removed attempts have saved.
    pub(crate) fn handle_removed_attempts(&mut self, base: &Base, now: Now, claims: &[Dot]) {
        for claim in claims {
            for file in base.replica.records().files().saved_by(*claim) {
                self.sweep.add_of_removed(now.moment, file, *claim);
            }
        }
    }

    pub(crate) fn handle_released_files(&mut self, base: &Base, now: Now, files: &[ObjectId]) {
        for file in files.iter().filter(|file| base.replica.records().get(**file).is_some()) {
            self.sweep.add(now.moment, *file);
        }
    }

    /// Asks all members about the candidates that are due.
    pub(crate) fn ask_about_candidates(&mut self, base: &mut Base, now: Now) {
        if self.sweep.poll_timeout().is_none_or(|at| at > now.moment) {
            return;
        }
        let (members, horizon, wall) =
            (members_that_must_agree(base), base.cluster.horizon(now), base.cluster.clock().corrected(now).wall);
        let standing = |id| {
            let Some(held) = base.replica.records().get(id) else { return Standing::Gone };
            let record = held.record();
            match (record.submission.file.as_deref(), record.promised_until().filter(|until| *until > wall)) {
                (None, _) if !record.is_removed() => Standing::Gone,
                (Some(_), _) if record.is_freed() && held.counts_at(horizon) => Standing::Gone,
                // No attempt that can be reused has an expired directory.
                (Some(FileContent::Directory(_)), until) if held.counts_at(horizon) => {
                    // The time between the two rounds outlasts the rest of the promise, so the waits need not add up.
                    match until.map(|until| until.since(wall)) {
                        Some(left) if left > OFFER_TIME => Standing::Promised(left.saturating_sub(OFFER_TIME)),
                        _ => Standing::Open(held.version, OFFER_TIME),
                    }
                }
                (Some(_), Some(until)) => Standing::Promised(until.since(wall)),
                _ => Standing::Open(held.version, MIN_PAUSE),
            }
        };
        if let Some(question) = self.sweep.handle_timeout(now.moment, members, standing) {
            base.tell_all(&question);
        }
    }

    pub(crate) fn handle_needed(&mut self, base: &mut Base, now: Now, from: NodeId, round: u64, ids: &[ObjectId]) {
        let unused = self.sweep.handle_needed(now.moment, from, round, ids);
        self.free(base, now, unused);
    }

    /// Frees what no member needs, and makes candidates of the files to which it referred.
    fn free(&mut self, base: &mut Base, now: Now, unused: Vec<(ObjectId, Version)>) {
        let (mut files, mut claims) = (BTreeSet::new(), Vec::new());
        let mut freed = Vec::new();
        for (id, version) in unused {
            let Some(held) = base.replica.records().get(id).filter(|held| held.version == version) else {
                self.sweep.add(now.moment, id);
                continue;
            };
            let mut record = Arc::unwrap_or_clone(held.record());
            files.extend(record.files_before_removal().map(|file| file.id));
            if !record.is_file() {
                claims.extend(record.attempts.keys());
            } else if held.counts_at(base.cluster.horizon(now)) {
                record.end_saves(|save| self.sweep.ends(save));
                record.end_shared_uses();
                record.shorten_tombstone(base.cluster.clock().latest(now) + TOMBSTONE_TIME);
                if record.is_freed() {
                    freed.push(id);
                }
                base.replica.save_and_push(&base.cluster, now, record);
            } else {
                base.replica.expire_record(id);
            }
        }
        announce_freed(base, &freed);
        release_attempts(base, &claims);
        for files in Vec::from_iter(files).chunks(MAX_KEPT_FILES) {
            base.tell_all(&Message::ReleasedFiles { files: files.to_vec() });
        }
    }
}

/// Releases the files that these expired jobs have left, if the files would stay for longer than their jobs have.
pub(super) fn release_files_of_expired(base: &mut Base, expired: &[ObjectId]) {
    let (records, config, mut claims) = (base.replica.records(), base.cluster.config(), Vec::new());
    let owned = expired.iter().filter(|job| base.cluster.decides_for(records.partition_of(**job)));
    for held in owned.filter_map(|job| records.get(*job)).filter(|held| held.is_final() && held.summary.names_files()) {
        let record = held.record();
        if record.retention(config.retention) < config.file_retention {
            claims.extend(record.attempts.keys());
        }
    }
    release_attempts(base, &claims);
}

fn announce_freed(base: &mut Base, freed: &[ObjectId]) {
    for files in freed.chunks(MAX_KEPT_FILES) {
        base.tell_all(&Message::FreedFiles { files: files.to_vec() });
    }
}

fn release_attempts(base: &mut Base, claims: &[Dot]) {
    for claims in claims.chunks(MAX_KEPT_FILES) {
        base.tell_all(&Message::RemovedAttempts { claims: claims.to_vec() });
    }
}

/// Returns the members that must agree, or `None` if one that may hold a record cannot answer.
fn members_that_must_agree(base: &Base) -> Option<BTreeSet<NodeId>> {
    let (view, ring) = (base.cluster.view(), base.cluster.ring().fingerprint());
    let is_ready = full_time_members(view).all(|it| it.info.ring == ring)
        && flockwork_model::stored::absent_holders(view).next().is_none()
        && !base.cluster.status().is_starting()
        && base.cluster.hold_back().is_none();
    let live = view.values().filter(|member| member.is_live()).map(|member| member.info.node);
    (is_ready || base.cluster.has_bug(Bug::IgnoreAbsentMembers)).then(|| live.collect())
}

/// Answers to which of `ids` the records and the open submits of this node refer.
pub(crate) fn answer_sweep(base: &mut Base, from: NodeId, round: u64, mut ids: Vec<ObjectId>) {
    let dot = Dot { actor: base.cluster.me(), counter: 0 };
    let submits = base.client_requests.open_submits().map(|job| Job::new(job.id, Arc::clone(&job.submission), dot));
    let named: BTreeSet<ObjectId> = submits.flat_map(|job| needs_of(&job).collect::<Vec<_>>()).collect();
    ids.retain(|id| {
        [*id, first_task(*id)].iter().any(|id| named.contains(id) || base.replica.records().files().refers_to(*id))
    });
    base.tell(from, Message::Needed { round, ids });
}
