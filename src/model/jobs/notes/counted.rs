//! Counts the equal notes on the successes of many jobs, for arrays, flows and clients.
//!
//! [`Notes`] has a bounded size, and many notes of one kind never hide the only one of another.

use serde::{Deserialize, Serialize};

use super::Note;
use crate::array::ArrayProgress;
use crate::id::Dot;
use crate::job::{Job, JobState};
use crate::jobs::old_notes;
use crate::merging::Revised;

/// So many different texts of one kind are kept.
const MAX_TEXTS_OF_KIND: usize = 5;

/// A note about jobs that have succeeded, with the number of these jobs. The fields are those of [`WordedNote`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountedNote {
    pub note: Note,
    pub job: String,
    pub name: Option<String>,
    pub count: u32,
    pub similar: u32,
}

impl CountedNote {
    /// Counts each note of one job once.
    pub fn of_job(notes: &[Note], job: &str, name: Option<&str>) -> Vec<Self> {
        let counted = |note: &Note| Self {
            note: note.clone(),
            job: job.to_owned(),
            name: name.map(str::to_owned),
            count: 1,
            similar: 0,
        };
        notes.iter().map(counted).collect()
    }

    pub fn jobs(&self) -> u32 {
        self.count.saturating_add(self.similar)
    }
}

/// A note of the nodes about jobs that have succeeded, with the number of these jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = CountedNote)]
pub struct WordedNote {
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
    /// The note of that job, for programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<Note>,
}

impl From<CountedNote> for WordedNote {
    fn from(CountedNote { note, job, name, count, similar }: CountedNote) -> Self {
        Self { text: note.to_string(), job, name, count, similar, note: Some(note) }
    }
}

impl From<WordedNote> for CountedNote {
    fn from(WordedNote { text, job, name, count, similar, note }: WordedNote) -> Self {
        Self { note: note.unwrap_or_else(|| old_notes::read_sentence(&text)), job, name, count, similar }
    }
}

/// The notes of many jobs, in the order of their first appearance.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    counted: Vec<CountedNote>,
    /// Whether one of the jobs [has outputs](Job::has_outputs), also a failed one.
    pub has_outputs: bool,
}

impl Notes {
    pub fn as_slice(&self) -> &[CountedNote] {
        &self.counted
    }

    /// Returns whether the note has got an entry of its own.
    pub fn add(&mut self, added: &CountedNote) -> bool {
        if let Some(equal) = self.counted.iter_mut().find(|known| known.note.repeats(&added.note)) {
            equal.count = equal.count.saturating_add(added.count);
            equal.similar = equal.similar.saturating_add(added.similar);
            return false;
        }
        let mut of_kind = self.counted.iter_mut().filter(|known| known.note.kind == added.note.kind);
        if let Some(last) = of_kind.nth(MAX_TEXTS_OF_KIND - 1) {
            last.similar = last.similar.saturating_add(added.jobs());
            return false;
        }
        self.counted.push(added.clone());
        true
    }
}

impl Job {
    /// The notes on the success of this job, or on the successes of its tasks or steps.
    pub fn notes(&self) -> Vec<CountedNote> {
        let mut notes = self.stored_notes();
        // The count of an array or a flow has the note already if the result was replaced before that count.
        if let Some(note) = self.note_of_replaced_result()
            && notes.iter().all(|counted| counted.note.kind != note.kind)
        {
            notes.extend(CountedNote::of_job(&[note], &self.shown_id(), self.spec().name.as_deref()));
        }
        notes
    }

    fn stored_notes(&self) -> Vec<CountedNote> {
        // An owner of 0.8.0 writes only the texts.
        let revision = self.counted_notes.as_ref().map(|notes| notes.revision);
        if let Some(texts) = self.note_texts.as_ref().filter(|texts| Some(texts.revision) > revision) {
            let mut notes: Vec<_> = texts.value.iter().cloned().map(CountedNote::from).collect();
            old_notes::excuse_scratch_files(notes.iter_mut().map(|counted| &mut counted.note).collect());
            return notes;
        }
        if let Some(notes) = &self.counted_notes {
            return notes.value.clone();
        }
        match self.representative_attempt() {
            Some(attempt) if attempt.executor_remark().is_some() && self.state() == JobState::Succeeded => {
                CountedNote::of_job(&attempt.notes(), &self.shown_id(), self.spec().name.as_deref())
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Whether the job has succeeded, but its result is not whole, or that of one of its tasks or steps.
    ///
    /// The exit codes of all clients follow from this value, and so does reuse by `cache`.
    pub fn is_incomplete(&self) -> bool {
        self.state() == JobState::Succeeded && self.notes().iter().any(|counted| !counted.note.leaves_result_whole())
    }

    /// Like [`count_tasks`](Self::count_tasks). One write has both, so a reader that sees the end also sees all notes.
    pub fn count_tasks_with_notes(&mut self, dot: Dot, progress: ArrayProgress, notes: Notes) {
        let Notes { counted: notes, has_outputs } = notes;
        let before = self.clock.clone();
        self.count_tasks(dot, progress);
        self.has_part_outputs |= has_outputs && self.clock != before;
        if self.clock != before && !notes.is_empty() {
            let revision = progress.revision;
            let texts = notes.iter().map(|counted| WordedNote { note: None, ..counted.clone().into() }).collect();
            self.note_texts = Some(Revised { revision, value: texts });
            self.counted_notes = Some(Revised { revision, value: notes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notes::NoteKind;

    #[test]
    fn many_notes_stay_few_and_hide_no_other_kind() {
        let common = |task: u32| {
            let directory = Note::new(NoteKind::MissingDirectory, format!("not on node {task}")).with_paths(["/a"]);
            [directory, Note::new(NoteKind::NoMatch, format!("`{task}` matched no file"))]
        };
        let all: Vec<Note> = (0..1_000).flat_map(common).chain([Note::new(NoteKind::KilledProcesses, "`a`")]).collect();
        let mut notes = Notes::default();
        for note in CountedNote::of_job(&all, "id", None) {
            notes.add(&note);
        }
        let counts: Vec<(u32, u32)> = notes.counted.iter().map(|note| (note.count, note.similar)).collect();
        assert_eq!(counts, [(1_000, 0), (1, 0), (1, 0), (1, 0), (1, 0), (1, 995), (1, 0)]);
    }
}
