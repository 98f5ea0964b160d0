//! Lists the stored files and the blobs to which a record refers.

use std::collections::BTreeSet;

use super::Job;
use crate::model::blob::BlobRef;
use crate::model::file::{FileContent, FileRef};

impl Job {
    /// Whether this is the record of a stored file.
    pub fn is_file(&self) -> bool {
        self.submission.file.is_some()
    }

    /// The stored files to which the record refers.
    pub fn files(&self) -> impl Iterator<Item = FileRef> + '_ {
        let parts = self.submission.file.iter().flat_map(|content| content.parts());
        let specs = std::iter::once(self.spec()).chain(self.spec().steps.iter().map(|step| &step.spec));
        let inputs = specs.flat_map(|spec| spec.files_in.values().copied());
        parts.chain(inputs).chain(self.attempts.values().filter_map(|attempt| attempt.files))
    }

    /// The blobs to which the record refers. Each node that has the record keeps them too.
    pub fn blobs(&self) -> BTreeSet<BlobRef> {
        let checkpoint = self.checkpoint.as_ref().map(|checkpoint| checkpoint.blob);
        let attempts = self.attempts.values().flat_map(|attempt| attempt.blobs());
        checkpoint.into_iter().chain(attempts).chain(self.piece()).collect()
    }

    /// Whether the record refers to any blob.
    pub fn names_blobs(&self) -> bool {
        self.checkpoint.is_some()
            || self.attempts.values().any(|attempt| attempt.blobs().next().is_some())
            || self.piece().is_some()
    }

    fn piece(&self) -> Option<BlobRef> {
        match self.submission.file.as_deref() {
            Some(FileContent::Piece(blob)) => Some(*blob),
            Some(FileContent::Pieces(_) | FileContent::Directory(_)) | None => None,
        }
    }
}
