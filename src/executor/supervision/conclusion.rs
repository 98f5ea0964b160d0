//! Decides how an attempt ended, and writes a note for people about its end.
//!
//! The note names everything that the job produced and that is lost:
//!
//! - If the job's result cannot be stored, the attempt has failed.
//! - If the job's shared data was changed while it ran, the attempt has failed.
//! - If files in the attempt's own directory were deleted, the note says how many, and how to keep them.
//! - If a pattern of `files_out` matched nothing, the note names the files that existed.
//! - If a failed job wrote a checkpoint to a file that is not saved, the note says how to save it.

use flockwork_model::attempt::{EMPTY_DIRECTORY_NOTE, Exit, NOTE_PREFIX};
use flockwork_model::file_layers::DELETED_FILES_HINT;
use flockwork_model::notes::{KILLED_PROCESSES, SEPARATOR};
use flockwork_model::pod::PodEnd;

use crate::processor;

/// Facts about the end of an attempt, besides the exit of its pod.
#[derive(Debug, Default)]
pub(crate) struct Circumstances {
    /// A note from the time when the pod ran, or about memory.
    pub(crate) remark: Option<String>,
    /// Why the attempt did not run in the directory from which its job was submitted.
    pub(crate) displaced: Option<String>,
    /// The working directory, if the user of the job may not write there.
    pub(crate) read_only: Option<String>,
    /// Whether the job failed, and its output points to a program for another processor.
    pub(crate) has_format_error: bool,
    /// How much of its output is lost, and why.
    pub(crate) lost_output: Option<String>,
    /// The names of the processes that still ran after its exit.
    pub(crate) killed_processes: Option<String>,
    /// Why its result cannot be stored.
    pub(crate) lost_result: Option<String>,
    /// Why its output files cannot be stored.
    pub(crate) lost_files: Option<String>,
    /// Notes about patterns without a match, and about matches that were not stored.
    pub(crate) unkept_files: Vec<String>,
    /// Number of deleted files that the job left in its working directory.
    pub(crate) deleted_files: u64,
    /// Whether the job failed after it wrote a checkpoint to `FLOCKWORK_CHECKPOINT_FILE`, which is only for reading.
    pub(crate) wrote_checkpoint: bool,
    /// Whether a process wrote to the shared data of the job, so that its result may be wrong.
    pub(crate) changed_data: bool,
    /// Why the attempt did not get the checkpoint of an earlier one.
    pub(crate) lost_checkpoint: Option<String>,
    pub(crate) input_note: Option<String>,
}

impl Circumstances {
    /// Returns how the attempt ended, and the note about its end.
    pub(crate) fn conclude(self, end: PodEnd) -> (PodEnd, String) {
        let is_spoiled = self.lost_result.is_some() || self.lost_files.is_some() || self.changed_data;
        let is_lost = end == PodEnd::Exited(Exit::Code(0)) && is_spoiled;
        let end = if is_lost { PodEnd::ResultLost } else { end };
        let has_failed = end != PodEnd::Exited(Exit::Code(0));
        let prefix = if has_failed { NOTE_PREFIX } else { "" };
        let displaced = self.displaced.map(|why| format!("{prefix}{why}, {EMPTY_DIRECTORY_NOTE}"));
        if let PodEnd::CouldNotStart { code, reason } = end {
            let reason = [Some(reason), displaced].into_iter().flatten().collect::<Vec<_>>().join(SEPARATOR);
            return (PodEnd::CouldNotStart { code, reason }, String::new());
        }
        let unsaved =
            "the job wrote to FLOCKWORK_CHECKPOINT_FILE, which saves nothing: use `flockwork pod checkpoint FILE`";
        let changed =
            "a job on this node changed a file of --data while this one ran: use --in for files that jobs change";
        let deleted = match self.deleted_files {
            0 => None,
            1 => Some("1 file that it left in its own directory was deleted".to_owned()),
            files => Some(format!("{files} files that it left in its own directory were deleted")),
        };
        let causes = [
            self.remark,
            self.changed_data.then(|| changed.to_owned()),
            self.lost_checkpoint.map(|why| format!("started from the beginning: the checkpoint cannot be read: {why}")),
            self.read_only.filter(|_| has_failed).map(|dir| format!("the user of the job may not write to {dir}")),
            self.lost_output,
            self.lost_result.map(|why| format!("its result is lost: {why}")),
            self.lost_files,
        ];
        let notes = [
            self.input_note,
            self.has_format_error.then(|| format!("{prefix}{}", processor::advice())),
            displaced,
            self.killed_processes.map(|names| format!("{prefix}{KILLED_PROCESSES}{names}")),
            deleted.map(|what| format!("{what}: {DELETED_FILES_HINT}")),
            self.wrote_checkpoint.then(|| unsaved.to_owned()),
        ];
        let mut remarks: Vec<String> = causes.into_iter().flatten().collect();
        let has_cause = !remarks.is_empty();
        remarks.extend(notes.into_iter().flatten().chain(self.unkept_files));
        // Readers take the first remark for the cause of a failure, unless it has the prefix.
        if let Some(first) = remarks.first_mut().filter(|first| !has_cause && !first.starts_with(prefix)) {
            first.insert_str(0, prefix);
        }
        (end, remarks.join(SEPARATOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: PodEnd = PodEnd::Exited(Exit::Code(0));
    const FAILED: PodEnd = PodEnd::Exited(Exit::Code(2));

    fn displaced() -> Circumstances {
        Circumstances { displaced: Some("/here does not exist on node b".to_owned()), ..Circumstances::default() }
    }

    #[test]
    fn missing_directory_is_named_at_any_end() {
        assert_eq!(
            displaced().conclude(DONE).1,
            "/here does not exist on node b, so the job ran in an empty directory"
        );
        let (end, remark) = displaced().conclude(FAILED);
        assert!(end == FAILED && remark.starts_with("note: /here does not exist on node b"), "{remark}");
        let (_, remark) = Circumstances { deleted_files: 2, ..displaced() }.conclude(DONE);
        assert!(remark.starts_with("/here does not exist on node b") && remark.contains("2 files"), "{remark}");
        let end = PodEnd::CouldNotStart { code: 127, reason: "no such program".to_owned() };
        let (PodEnd::CouldNotStart { reason, .. }, _) = displaced().conclude(end) else { panic!("it did not start") };
        assert!(reason.starts_with("no such program; note: /here does not exist on node b"), "{reason}");
    }

    #[test]
    fn directory_without_write_access_is_named_if_the_job_fails() {
        let read_only = || Circumstances { read_only: Some("/here".to_owned()), ..Circumstances::default() };
        assert_eq!(read_only().conclude(DONE).1, "");
        assert_eq!(read_only().conclude(FAILED).1, "the user of the job may not write to /here");
    }

    #[test]
    fn note_is_never_the_cause_of_a_failure() {
        let noted = || Circumstances { unkept_files: vec!["it left `.venv`".to_owned()], ..Circumstances::default() };
        assert_eq!(noted().conclude(DONE).1, "it left `.venv`");
        assert_eq!(noted().conclude(FAILED).1, "note: it left `.venv`");
    }

    #[test]
    fn lost_result_makes_the_attempt_fail() {
        let lost = || Circumstances { lost_result: Some("too large".to_owned()), ..Circumstances::default() };
        assert_eq!(lost().conclude(DONE), (PodEnd::ResultLost, "its result is lost: too large".to_owned()));
        assert_eq!(lost().conclude(FAILED).0, FAILED);
    }
}
