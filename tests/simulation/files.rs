//! Simulates clients that store files, and checks at the end of a run that no stored file is lost.

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::ObjectId;
use flockwork_model::request::SubmitOutcome;

use crate::clients::ClientRequest;
use crate::network::short;
use crate::world::World;

impl World {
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
            let record = self.merged(file);
            let has = |node: &usize, blob: &_| self.nodes[*node].disk.blobs.contains_key(blob);
            let is_complete = record.is_some_and(|record| {
                record.blobs().iter().all(|blob| self.up().iter().any(|node| has(node, &blob.id)))
            });
            self.check("stored files are not lost", is_complete, || short(file.0));
        }
    }
}
