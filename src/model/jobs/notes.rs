//! Defines the words of the nodes' notes, and counts the equal notes of many jobs for clients.
//!
//! A note says why a success is doubtful: the node has killed processes, deleted files, or found no file for a pattern.
//!
//! - The remark of an attempt is a list of notes. Nodes of all versions write the same words, so these must not change.
//! - [`Notes`] has a bounded size, and many notes of one kind never hide the only one of another.

use serde::{Deserialize, Serialize};

use crate::array::ArrayProgress;
use crate::attempt::{Attempt, EMPTY_DIRECTORY_NOTE};
use crate::file_layers::{DELETED_FILES_HINT, FEW_COPIES_NOTE};
use crate::id::Dot;
use crate::job::{Job, JobState, MAX_REASON_BYTES};
use crate::merging::Revised;

/// Stands between two notes of a remark.
pub const SEPARATOR: &str = "; ";
/// The names of the processes follow.
pub const KILLED_PROCESSES: &str = "killed processes that it left running: ";
/// Follows the patterns without a match.
pub const NO_MATCH: &str = " matched no file: ";
/// Begins each note about the patterns of `files_out`.
pub const OUT_OPTION: &str = "--out ";
/// Begins each note about the changes of a job with `sync`.
pub const SYNC_OPTION: &str = "--sync ";
/// Ends the note about a new environment or cache, which stays on the node.
pub const LEFT_ENVIRONMENT_HINT: &str = "to get an environment or cache back, name it with --out";
/// In the note about a missing directory, the name of the node follows.
pub const ON_NODE: &str = " on node ";
/// Begins the note of a job that has succeeded after a kill. The advice follows if the job has reserved no memory.
pub const STARTED_AGAIN: &str = "it had to start again, because its node ran out of memory";
pub const MEM_ADVICE: &str = ": `--mem SIZE` reserves memory";

/// So many different texts of one kind are kept.
const MAX_TEXTS_OF_KIND: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoteKind {
    MissingDirectory,
    KilledProcesses,
    DeletedFiles,
    NoMatch,
    FewCopies,
    StartedAgain,
    Other,
}

impl NoteKind {
    pub fn of(note: &str) -> Self {
        match note {
            _ if note.ends_with(EMPTY_DIRECTORY_NOTE) => Self::MissingDirectory,
            _ if note.ends_with(DELETED_FILES_HINT) => Self::DeletedFiles,
            _ if note.ends_with(FEW_COPIES_NOTE) => Self::FewCopies,
            _ if note.starts_with(STARTED_AGAIN) => Self::StartedAgain,
            _ if note.contains(NO_MATCH) => Self::NoMatch,
            _ if note.contains(KILLED_PROCESSES) => Self::KilledProcesses,
            _ => Self::Other,
        }
    }
}

/// Returns the notes of a remark. A name in backticks may contain the separator.
pub fn split(remark: &str) -> Vec<&str> {
    let mut notes = Vec::new();
    let mut begin = 0;
    for (at, _) in remark.match_indices(SEPARATOR) {
        if remark[begin..at].matches('`').count().is_multiple_of(2) {
            notes.push(&remark[begin..at]);
            begin = at + SEPARATOR.len();
        }
    }
    notes.push(&remark[begin..]);
    notes.retain(|note| !note.is_empty());
    notes
}

/// A note of the nodes about jobs that have succeeded, with the number of these jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CountedNote {
    /// The note, for people.
    pub text: String,
    /// ID of one job with this note. A task has the form `ARRAY.NUMBER`.
    pub job: String,
    /// Name of that job, if it has one.
    pub name: Option<String>,
    /// Number of jobs with this note.
    pub count: u32,
    /// Number of further jobs whose notes are of the same kind, and are left out.
    pub similar: u32,
}

impl CountedNote {
    /// Returns the notes in the remark of one job.
    pub fn of_remark(remark: &str, job: &str, name: Option<&str>) -> Vec<Self> {
        let note = |text: &str| Self {
            text: text.to_owned(),
            job: job.to_owned(),
            name: name.map(str::to_owned),
            count: 1,
            similar: 0,
        };
        split(remark).into_iter().map(note).collect()
    }

    pub fn kind(&self) -> NoteKind {
        NoteKind::of(&self.text)
    }

    /// The part of the text that equal notes share. A directory that several nodes lack makes one note.
    pub fn key(&self) -> &str {
        match self.text.rsplit_once(ON_NODE) {
            Some((directory, _)) if self.kind() == NoteKind::MissingDirectory => directory,
            Some(_) | None => &self.text,
        }
    }

    pub fn jobs(&self) -> u32 {
        self.count.saturating_add(self.similar)
    }
}

/// The notes of many jobs, in the order of their first appearance.
#[derive(Debug, Clone, Default)]
pub struct Notes(Vec<CountedNote>);

impl Notes {
    pub fn as_slice(&self) -> &[CountedNote] {
        &self.0
    }

    /// Returns whether the note has got an entry of its own.
    pub fn add(&mut self, note: &CountedNote) -> bool {
        if let Some(equal) = self.0.iter_mut().find(|known| known.key() == note.key()) {
            equal.count = equal.count.saturating_add(note.count);
            equal.similar = equal.similar.saturating_add(note.similar);
            return false;
        }
        let kind = note.kind();
        if let Some(last) = self.0.iter_mut().filter(|known| known.kind() == kind).nth(MAX_TEXTS_OF_KIND - 1) {
            last.similar = last.similar.saturating_add(note.jobs());
            return false;
        }
        self.0.push(note.clone());
        true
    }
}

impl Job {
    /// The notes on the success of this job, or on the successes of its tasks or steps.
    #[doc(hidden)]
    pub fn notes(&self) -> Vec<CountedNote> {
        if let Some(notes) = &self.notes {
            return notes.value.clone();
        }
        match self.representative_attempt().and_then(Attempt::executor_note) {
            Some(remark) if self.state() == JobState::Succeeded => {
                CountedNote::of_remark(remark, &self.shown_id(), self.spec().name.as_deref())
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Joins as many [notes](Self::notes) as fit into a remark.
    #[doc(hidden)]
    pub fn notes_as_remark(&self) -> String {
        let texts: Vec<String> = self.notes().into_iter().map(|note| note.text).collect();
        let mut remark = texts.join(SEPARATOR);
        remark.truncate(remark.floor_char_boundary(MAX_REASON_BYTES));
        remark
    }

    /// Like [`count_tasks`](Self::count_tasks). One write has both, so a reader that sees the end also sees all notes.
    #[doc(hidden)]
    pub fn count_tasks_with_notes(&mut self, dot: Dot, progress: ArrayProgress, Notes(notes): Notes) {
        let before = self.clock.clone();
        self.count_tasks(dot, progress);
        if self.clock != before && !notes.is_empty() {
            self.notes = Some(Revised { revision: progress.revision, value: notes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_released_nodes_are_understood() {
        let remark = "/a does not exist on node b, so the job ran in an empty directory; \
            killed processes that it left running: `sleep`; \
            1 file that it left in its own directory was deleted: `--out PATTERN` keeps files; \
            --out `a; b` matched no file: the working directory had no other file; \
            some of its files or checkpoints were stored with fewer copies than wanted: \
            `flockwork status` shows whether they have been copied since; Docker warns: no swap";
        let notes = CountedNote::of_remark(remark, "id", None);
        let kinds: Vec<NoteKind> = notes.iter().map(CountedNote::kind).collect();
        use NoteKind::{DeletedFiles, FewCopies, KilledProcesses, MissingDirectory, NoMatch, Other};
        assert_eq!(kinds, [MissingDirectory, KilledProcesses, DeletedFiles, NoMatch, FewCopies, Other]);
        assert_eq!(notes[0].key(), "/a does not exist");
        assert!(notes[3].text.starts_with(OUT_OPTION));
    }

    #[test]
    fn many_notes_stay_few_and_hide_no_other_kind() {
        let common = |task| format!("/a is missing{ON_NODE}{task}, {EMPTY_DIRECTORY_NOTE}; `{task}`{NO_MATCH}none");
        let mut notes = Notes::default();
        for remark in (0..1_000).map(common).chain([format!("{KILLED_PROCESSES}`a`")]) {
            for note in CountedNote::of_remark(&remark, "id", None) {
                notes.add(&note);
            }
        }
        let counts: Vec<(u32, u32)> = notes.0.iter().map(|note| (note.count, note.similar)).collect();
        assert_eq!(counts, [(1_000, 0), (1, 0), (1, 0), (1, 0), (1, 0), (1, 995), (1, 0)]);
    }
}
