//! Lists the stored files and the blobs to which a record refers.

use std::collections::BTreeSet;

use super::{Job, JobState};
use crate::blob::BlobRef;
use crate::file::{FileContent, FileRef};

impl Job {
    /// Whether this is the record of a stored file.
    pub fn is_file(&self) -> bool {
        self.submission.file.is_some()
    }

    /// Whether the job has ended, and `flockwork rm` has removed its files, logs and checkpoints.
    #[doc(hidden)]
    pub fn is_removed(&self) -> bool {
        self.removed && self.state().is_terminal()
    }

    /// The stored files to which the record refers.
    pub fn files(&self) -> impl Iterator<Item = FileRef> + '_ {
        let has_any = !self.is_removed() && !self.is_freed();
        self.files_before_removal().take_while(move |_| has_any)
    }

    /// The same, also if the job was removed or the file was freed.
    #[doc(hidden)]
    pub fn files_before_removal(&self) -> impl Iterator<Item = FileRef> + '_ {
        let parts = self.submission.file.iter().flat_map(|content| content.parts());
        let specs = std::iter::once(self.spec()).chain(self.spec().steps.iter().map(|step| &step.spec));
        let resumed = specs.clone().flat_map(|spec| &spec.resume);
        let resumed = resumed.flat_map(|work| work.files.iter().copied().chain([work.checkpoint]));
        let inputs = specs.flat_map(|spec| spec.stored_inputs());
        // A checkpoint can be very large, and the work of a job that has succeeded is done.
        let is_done = || self.is_final() && self.state() == JobState::Succeeded;
        let checkpoint = self.checkpoint().filter(|_| !is_done()).and_then(|checkpoint| checkpoint.stored);
        let unmerged =
            self.attempts.values().filter(|attempt| attempt.is_live()).flat_map(|attempt| attempt.followers());
        parts
            .chain(self.packs.iter().copied())
            .chain(inputs)
            .chain(resumed)
            .chain(checkpoint.map(|stored| stored.content))
            .chain(self.attempts.values().flat_map(|attempt| attempt.kept_directories()))
            .chain(unmerged.filter_map(|rank| rank.files))
    }

    /// The blobs to which the record refers. Each node that has the record keeps them too.
    pub fn blobs(&self) -> BTreeSet<BlobRef> {
        if self.is_removed() {
            return self.attempts.values().filter_map(|attempt| Some(attempt.result?.blob())).collect();
        }
        let checkpoint = self.checkpoint.as_ref().map(|checkpoint| checkpoint.blob);
        let attempts = self.attempts.values().flat_map(|attempt| attempt.blobs());
        checkpoint.into_iter().chain(attempts).chain(self.piece()).chain(self.hook_tails()).collect()
    }

    /// Whether the record refers to any blob.
    pub fn names_blobs(&self) -> bool {
        self.checkpoint.is_some()
            || self.attempts.values().any(|attempt| attempt.blobs().next().is_some())
            || self.piece().is_some()
            || self.hook_tails().next().is_some()
    }

    fn piece(&self) -> Option<BlobRef> {
        match self.submission.file.as_deref() {
            Some(FileContent::Piece(blob)) => (!self.is_freed()).then_some(*blob),
            Some(FileContent::Pieces(_) | FileContent::Directory(_)) | None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::blob::Blob;
    use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use crate::job::Submission;
    use crate::report::{Checkpoint, StoredCheckpoint};
    use crate::spec::Spec;
    use crate::time::Timestamp;

    #[test]
    fn unfinished_job_keeps_its_stored_checkpoint() {
        let (node, saved_at) = (NodeId(1), Timestamp(0));
        let claim = Dot { actor: Actor { node, generation: Generation(1) }, counter: 1 };
        let mut job =
            Job::new(ObjectId(1), Arc::new(Submission::new(Spec::default(), saved_at, node, vec![node])), claim);
        let blob = Blob::new(StoredCheckpoint::STAND_IN).reference();
        let content = FileRef { id: ObjectId(2), size: 1 << 30, executable: false };
        let stored = Some(StoredCheckpoint { content, is_directory: false });
        let checkpoint = Checkpoint { chain: 0, number: 1, node, serial: 1, claim, blob, saved_at, stored };
        job.checkpoint = Some(Box::new(checkpoint.into()));
        assert_eq!(job.files().collect::<Vec<_>>(), [content]);
    }
}
