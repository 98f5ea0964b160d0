//! Decides how an attempt ended, and writes the notes about its end.
//!
//! The notes name everything that the job produced and that is lost:
//!
//! - If the job's result cannot be stored, the attempt has failed.
//! - If the node has killed the last command of the job's shell line, the attempt has failed.
//! - If the job's shared data was changed while it ran, the attempt has failed.
//! - If files stay on the node, or were written above the job's directory, a note says how to fetch them.
//! - If a pattern of `files_out` matched nothing, a note names the files that existed.
//! - If a failed job wrote a checkpoint to a file that is not saved, a note says how to save it.

use flockwork_model::attempt::Exit;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodEnd;

use crate::processor;

/// Facts about the end of an attempt, besides the exit of its pod.
#[derive(Debug, Default)]
pub(crate) struct Circumstances {
    /// The notes from the time when the pod ran, and about memory.
    pub(crate) earlier: Vec<Note>,
    /// Why the attempt did not run in the directory from which its job was submitted, and that directory.
    pub(crate) displaced: Option<(String, String)>,
    /// The working directory, if the user of the job may not write there.
    pub(crate) read_only: Option<String>,
    /// Whether the job failed, and its output points to a program for another processor.
    pub(crate) has_format_error: bool,
    /// How much of its output is lost, and why.
    pub(crate) lost_output: Option<String>,
    /// The names of the processes that still ran after its exit.
    pub(crate) killed_processes: Option<String>,
    /// Whether the last command of its shell line was among these processes.
    pub(crate) has_killed_work: bool,
    /// Why its result cannot be stored.
    pub(crate) lost_result: Option<String>,
    /// Why its output files cannot be stored.
    pub(crate) lost_files: Option<String>,
    /// Notes about patterns without a match, and about files that were not stored or are not in their place.
    pub(crate) unkept_files: Vec<Note>,
    /// Whether the job failed after it wrote a checkpoint to `FLOCKWORK_CHECKPOINT_FILE`, which is only for reading.
    pub(crate) wrote_checkpoint: bool,
    /// Whether a process wrote to the shared data of the job, so that its result may be wrong.
    pub(crate) changed_data: bool,
    /// Why the attempt did not get the checkpoint of an earlier one.
    pub(crate) lost_checkpoint: Option<String>,
}

impl Circumstances {
    /// Returns how the attempt ended, and the notes about its end.
    pub(crate) fn conclude(self, end: PodEnd) -> (PodEnd, Vec<Note>) {
        let is_spoiled =
            self.lost_result.is_some() || self.lost_files.is_some() || self.changed_data || self.has_killed_work;
        let is_lost = end == PodEnd::Exited(Exit::Code(0)) && is_spoiled;
        let end = if is_lost { PodEnd::ResultLost } else { end };
        let has_failed = end != PodEnd::Exited(Exit::Code(0));
        let mut notes = self.earlier;
        if let Some((why, directory)) = self.displaced {
            let text = format!("{why}, so the job ran in an empty directory");
            notes.push(Note::new(NoteKind::MissingDirectory, text).with_paths([directory]));
        }
        if matches!(end, PodEnd::CouldNotStart { .. } | PodEnd::NodeCannotStart { .. }) {
            return (end, notes);
        }
        if self.changed_data {
            let text =
                "a job on this node changed a file of --data while this one ran: use --in for files that jobs change";
            notes.push(Note::new(NoteKind::ChangedData, text));
        }
        if let Some(why) = self.lost_checkpoint {
            let text = format!("started from the beginning: the checkpoint cannot be read: {why}");
            notes.push(Note::new(NoteKind::LostCheckpoint, text));
        }
        if has_failed && let Some(dir) = self.read_only {
            let text = format!("the user of the job may not write to {dir}");
            notes.push(Note::new(NoteKind::ReadOnlyDirectory, text).with_paths([dir]));
        }
        if let Some(text) = self.lost_output {
            notes.push(Note::new(NoteKind::LostOutput, text));
        }
        if let Some(why) = self.lost_result {
            notes.push(Note::new(NoteKind::LostResult, format!("its result is lost: {why}")));
        }
        if let Some(text) = self.lost_files {
            notes.push(Note::new(NoteKind::LostFiles, text));
        }
        if self.has_format_error {
            notes.push(Note::new(NoteKind::WrongProcessor, processor::advice()));
        }
        if let Some(names) = self.killed_processes {
            notes.push(if self.has_killed_work {
                let advice = "add `wait` after the `&`, and write `>FILE 2>&1` for `&>FILE`";
                let text =
                    format!("its last command still ran in the background, so the node killed {names}: {advice}");
                Note::new(NoteKind::KilledWork, text)
            } else {
                Note::new(NoteKind::KilledProcesses, format!("killed processes that it left running: {names}"))
            });
        }
        if self.wrote_checkpoint {
            let text =
                "the job wrote to FLOCKWORK_CHECKPOINT_FILE, which saves nothing: use `flockwork pod checkpoint FILE`";
            notes.push(Note::new(NoteKind::UnsavedCheckpoint, text));
        }
        notes.extend(self.unkept_files);
        (end, notes)
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::notes::remark;
    use flockwork_model::old_notes::read_remark;

    use super::*;

    const DONE: PodEnd = PodEnd::Exited(Exit::Code(0));
    const FAILED: PodEnd = PodEnd::Exited(Exit::Code(2));

    fn displaced() -> Circumstances {
        let displaced = Some(("/here does not exist on node b".to_owned(), "/here".to_owned()));
        Circumstances { displaced, ..Circumstances::default() }
    }

    #[test]
    fn missing_directory_is_named_at_any_end() {
        for end in [DONE, FAILED, PodEnd::CouldNotStart { code: 127, reason: "no such program".to_owned() }] {
            let (concluded, notes) = displaced().conclude(end.clone());
            assert_eq!((concluded, notes[0].key(), notes[0].is_cause()), (end, "/here", false));
            assert_eq!(remark(&notes, false), "/here does not exist on node b, so the job ran in an empty directory");
        }
    }

    #[test]
    fn each_note_is_kept_and_its_kind_can_be_read_from_the_remark() {
        let earlier = vec![Note::new(NoteKind::OutOfMemory, "out of memory: a"), Note::new(NoteKind::Other, "b")];
        let killed_processes = Some("`sleep`".to_owned());
        let unkept_files = vec![Note::new(NoteKind::DeletedFiles, "c")];
        let (_, notes) = Circumstances { earlier, killed_processes, unkept_files, ..displaced() }.conclude(DONE);
        let kinds = |notes: &[Note]| notes.iter().map(|note| note.kind.clone()).collect::<Vec<_>>();
        assert_eq!((notes.len(), notes[4].leaves_result_whole()), (5, false));
        assert_eq!(kinds(&read_remark(&remark(&notes, false), false)), kinds(&notes));
    }

    #[test]
    fn directory_without_write_access_is_named_if_the_job_fails() {
        let read_only = || Circumstances { read_only: Some("/here".to_owned()), ..Circumstances::default() };
        assert_eq!(read_only().conclude(DONE).1, []);
        assert_eq!(remark(&read_only().conclude(FAILED).1, true), "the user of the job may not write to /here");
    }

    #[test]
    fn lost_result_makes_the_attempt_fail() {
        let lost = || Circumstances { lost_result: Some("too large".to_owned()), ..Circumstances::default() };
        let note = Note::new(NoteKind::LostResult, "its result is lost: too large");
        assert_eq!(lost().conclude(DONE), (PodEnd::ResultLost, vec![note]));
        assert_eq!(lost().conclude(FAILED).0, FAILED);
    }
}
