//! Simulates clients that store files, and checks at the end of a run that no stored file is lost.

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::pod::PodEvent;
use flockwork_model::request::{JobToCreate, Request, SubmitOutcome};
use flockwork_model::spec::Spec;
use flockwork_model::stored::{FileRequest, Purpose, Save, SaveKind};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::clients::ClientRequest;
use crate::network::short;
use crate::pods::work;
use crate::world::World;

/// The saves of attempts, and the jobs that clients have tried to remove.
#[derive(Debug, Default)]
pub struct UsesOfFiles {
    serial: u64,
    /// For each claim: its job, and the serial and file of its newest acknowledged save.
    saves: BTreeMap<Dot, (ObjectId, Option<(u64, ObjectId)>)>,
    removed: BTreeSet<ObjectId>,
}

impl World {
    /// Saves, names or removes one of a few contents, so that their uses meet.
    pub fn use_random_file(&mut self, node: usize) {
        let content = format!("weights {}", self.rng.number(0..4));
        let running: Vec<_> =
            self.ledger.running().map(|run| (run.node, AttemptKey { job: run.job, claim: run.claim })).collect();
        let has_files = |job: &ObjectId| self.ledger.spec_of(*job).is_some_and(Spec::has_input_files);
        let savers = self.clients.file_uses.saves.values().map(|(job, _)| *job);
        let users: Vec<ObjectId> = self.ledger.runs.iter().map(|run| run.job).filter(has_files).chain(savers).collect();
        match (self.rng.number(0..10), self.rng.pick(&running), self.rng.pick(&users)) {
            (0..4, Some((executor, key)), _) => {
                self.save_file(executor, key, &content);
                self.save_file(executor, key, &format!("weights of {}", key.claim));
            }
            (4..8, _, Some(job)) => self.remove_job(node, job),
            _ => _ = self.use_file(node, &content, Purpose::Read(5)),
        }
    }

    /// Lets an attempt store a file that replaces its earlier ones.
    pub fn save_file(&mut self, node: usize, key: AttemptKey, content: &str) -> FileRef {
        let uses = &mut self.clients.file_uses;
        uses.serial += 1;
        uses.saves.entry(key.claim).or_insert((key.job, None));
        let save = Save { series: (key.claim, SaveKind::Files), serial: uses.serial };
        self.use_file(node, content, Purpose::Save(save))
    }

    /// Stores a file. After `Purpose::Read`, the client submits a job that names it.
    pub fn use_file(&mut self, node: usize, content: &str, purpose: Purpose) -> FileRef {
        let blob = Blob::new(content.to_owned());
        let content = FileContent::Piece(blob.reference());
        let mut submission =
            Submission::new(Spec::default(), self.local_now(node).wall, self.nodes[node].id, Vec::new());
        submission.file = Some(Box::new(content.clone()));
        let file = JobToCreate { id: content.id(), submission: Arc::new(submission), blob: Some(blob), imported: None };
        let usage = FileRequest { purpose, ..FileRequest::default() };
        self.send_request(
            node,
            ClientRequest::Other(Request::StoreFile { file, usage, accept_without_ownership: false }),
        );
        content.reference()
    }

    pub fn remove_job(&mut self, node: usize, job: ObjectId) {
        self.clients.file_uses.removed.insert(job);
        self.send_request(node, ClientRequest::Other(Request::Remove { jobs: vec![job] }));
    }

    pub fn handle_used_file(
        &mut self,
        node: usize,
        asked: &JobToCreate,
        request: &FileRequest,
        outcomes: &[SubmitOutcome],
    ) {
        let (Some(content), [SubmitOutcome::Written(_)]) = (&asked.submission.file, outcomes) else { return };
        self.note(node, || format!("has stored the file {} for {:?}", short(asked.id.0), request.purpose));
        match request.purpose {
            Purpose::Upload => self.handle_stored_file(node, content.reference(), outcomes),
            Purpose::Read(_) => {
                let spec = Spec { files_in: [("input".to_owned(), content.reference())].into(), ..work(100, 0) };
                self.submit_drafts(node, vec![spec.into()]);
            }
            Purpose::Save(save) => {
                let (claim, now) = (save.series.0, self.local_now(node));
                let (job, newest) = self.clients.file_uses.saves.get_mut(&claim).expect("the save has begun");
                *newest = Some((save.serial, asked.id)).max(*newest);
                let key = AttemptKey { job: *job, claim };
                self.call(node, |peer| peer.handle_pod(now, PodEvent::Saved { key, save }));
            }
        }
    }

    /// Whether a running node has the bytes of the file, and no merge will free them.
    pub fn has_file(&self, file: ObjectId) -> bool {
        let has = |node: &usize, blob: &_| self.nodes[*node].disk.blobs.contains_key(blob);
        self.merged(file).is_some_and(|record| {
            !record.is_freed() && record.blobs().iter().all(|blob| self.up().iter().any(|node| has(node, &blob.id)))
        })
    }

    /// Stores a piece of a file. One in four is too large to be sent within the push of its record.
    pub fn store_random_file(&mut self, node: usize) {
        let size = if self.rng.chance(25.0) { 80 << 10 } else { 100 };
        let mut bytes = self.rng.bits().to_be_bytes().to_vec();
        bytes.resize(size, 0);
        let blob = Blob::new(bytes);
        self.store_file(node, FileContent::Piece(blob.reference()), Some(blob));
    }

    /// Stores a list of all files that were acknowledged so far, at most ten.
    pub fn store_random_list(&mut self, node: usize) {
        let pieces: Vec<FileRef> = self.clients.files.values().rev().take(10).copied().collect();
        if !pieces.is_empty() {
            self.store_file(node, FileContent::Pieces(pieces), None);
        }
    }

    pub fn store_file(&mut self, node: usize, content: FileContent, blob: Option<Blob>) {
        self.send_request(node, ClientRequest::File(content, blob));
    }

    /// Takes the answer to the request that stored `file`.
    pub fn handle_stored_file(&mut self, node: usize, file: FileRef, outcomes: &[SubmitOutcome]) {
        if let [SubmitOutcome::Written(submitted)] = outcomes {
            self.note(node, || format!("has stored the file {}", short(file.id.0)));
            self.check_receipt(submitted.id, &submitted.receipt);
            self.clients.files.insert(file.id, file);
        }
    }

    /// Checks that every acknowledged file is known, and that a running node has its bytes.
    pub fn judge_files(&mut self) {
        let files: Vec<ObjectId> = self.clients.files.keys().copied().collect();
        for file in files {
            self.check("stored files are not lost", self.has_file(file), || short(file.0));
        }
        let UsesOfFiles { saves, removed, .. } = &self.clients.file_uses;
        let saved = saves.values().filter_map(|(job, newest)| Some((*job, newest.as_ref()?.1)));
        let jobs = self.up().into_iter().flat_map(|node| self.nodes[node].disk.records.values());
        let named = jobs.flat_map(|job| job.spec().files_in.values().map(|file| (job.id, file.id)));
        let has_expired = |job: ObjectId| self.may_have_expired(job) && self.merged(job).is_none();
        // Some stories name files that were never stored.
        let needed: BTreeSet<_> = saved
            .chain(named.filter(|(_, file)| self.merged(*file).is_some()))
            .filter(|(job, _)| !removed.contains(job) && !has_expired(*job))
            .collect();
        for (job, file) in needed {
            self.check("no needed piece is deleted", self.has_file(file), || {
                format!("{} of {}", short(file.0), short(job.0))
            });
        }
    }
}
