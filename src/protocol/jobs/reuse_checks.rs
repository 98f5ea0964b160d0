//! `ReuseChecks` makes sure for an owner that the files of an attempt still exist, before another job reuses that attempt.
//!
//! - Files have other replicas than their job, so a success can outlive them.
//! - The check reads the record of each directory, file, pack and piece, and no content.
//! - A file without an answer counts as lost, so the job runs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flockwork_model::file::FileContent;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{EqualJob, Job};
use flockwork_model::request::Response;
use flockwork_model::stored::fine_groups;

/// So many records are requested at the same time. More would delay the other messages of this node.
const MAX_OPEN_REQUESTS: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ReuseChecks {
    checks: BTreeMap<ObjectId, Check>,
    /// The jobs that wait for each file.
    waiting: BTreeMap<ObjectId, Vec<ObjectId>>,
    /// The files of `waiting` that have no open request yet.
    unasked: VecDeque<ObjectId>,
    decided: BTreeMap<ObjectId, Option<EqualJob>>,
}

#[derive(Debug)]
struct Check {
    offer: EqualJob,
    unconfirmed: BTreeSet<ObjectId>,
}

impl ReuseChecks {
    /// Begins to check the attempt that was found for a job.
    pub(crate) fn handle_offer(&mut self, job: ObjectId, offer: Option<EqualJob>) {
        let Some(offer) = offer else {
            self.decided.insert(job, None);
            return;
        };
        let directories = offer.attempt.file_layers().map(|directory| directory.id).collect();
        self.checks.insert(job, Check { offer, unconfirmed: BTreeSet::new() });
        self.await_files(job, &directories);
    }

    pub(crate) fn is_checking(&self, job: ObjectId) -> bool {
        self.checks.contains_key(&job)
    }

    /// Returns the next file whose record the owner must request.
    pub(crate) fn poll_request(&mut self) -> Option<ObjectId> {
        if self.waiting.len() - self.unasked.len() < MAX_OPEN_REQUESTS { self.unasked.pop_front() } else { None }
    }

    pub(crate) fn handle_response(&mut self, file: ObjectId, response: &Response) {
        let parts = if let Response::Job(answer) = response { stored_parts(&answer.record) } else { None };
        for job in self.waiting.remove(&file).unwrap_or_default() {
            if !self.checks.get_mut(&job).is_some_and(|check| check.unconfirmed.remove(&file)) {
                continue;
            }
            if let Some(parts) = &parts {
                self.await_files(job, parts);
            } else {
                self.checks.remove(&job);
                self.decided.insert(job, None);
            }
        }
    }

    /// Returns a job with the attempt to reuse, or with `None` if it must run.
    pub(crate) fn poll_decision(&mut self) -> Option<(ObjectId, Option<EqualJob>)> {
        self.decided.pop_first()
    }

    /// Forgets a job that is not due any more, or that another node owns now.
    pub(crate) fn remove(&mut self, job: ObjectId) {
        self.checks.remove(&job);
        self.decided.remove(&job);
    }

    fn await_files(&mut self, job: ObjectId, files: &BTreeSet<ObjectId>) {
        let Some(check) = self.checks.get_mut(&job) else { return };
        for &file in files {
            check.unconfirmed.insert(file);
            let jobs = self.waiting.entry(file).or_default();
            if jobs.is_empty() {
                self.unasked.push_back(file);
            }
            jobs.push(job);
        }
        if check.unconfirmed.is_empty() {
            self.decided.insert(job, self.checks.remove(&job).map(|check| check.offer));
        }
    }
}

/// Returns the further records that a reader of this file needs, or `None` if the file was deleted.
fn stored_parts(record: &Job) -> Option<BTreeSet<ObjectId>> {
    if record.is_freed() {
        return None;
    }
    let content = record.submission.file.as_deref()?;
    let mut parts: BTreeSet<ObjectId> = content.parts().map(|part| part.id).collect();
    let packs = &record.packs;
    if let FileContent::Directory(files) = content
        && !packs.is_empty()
    {
        for packed in fine_groups(files).concat() {
            parts.remove(&packed.id);
        }
        parts.extend(packs.iter().map(|pack| pack.id));
    }
    Some(parts)
}
