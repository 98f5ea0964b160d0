//! Defines the notes in which a node reports what a user should know about the end of an attempt.
//!
//! - Programs decide by the kind of a note, its paths and its count. The text is only shown.
//! - The text leaves out the options that clients name differently. [`Note::sentence`] adds them.
//! - The reason of an ended attempt is the [`remark`] of its notes, for readers that want one line.
//! - No note displaces another. If the space is short, the longest texts are shortened.

mod counted;
mod kind;

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::old_notes;
use crate::attempt::{Attempt, AttemptOutcome, Phase};
use crate::encoding::is_default;
use crate::file::listed;
use crate::id::Dot;
use crate::job::{Job, MAX_REASON_BYTES};
use crate::merging::keep_greater_bytes;
use crate::word::Word;

pub use self::counted::{CountedNote, Notes, WordedNote};
pub use self::kind::NoteKind;

/// The number of notes that an attempt stores. Only the ranks of a round can have more.
const MAX_NOTES: usize = 24;
/// The length of all stored texts of an attempt together.
const MAX_TEXT_BYTES: usize = 4 * MAX_REASON_BYTES;
const MAX_PATHS: usize = 5;
const MAX_PATH_BYTES: usize = 256;
const ELLIPSIS: &str = "...";

/// A fact about the end of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Note {
    /// The event, as a value by which programs decide.
    #[schema(value_type = NoteKind)]
    pub kind: Word<NoteKind>,
    /// The event, as text for people.
    pub text: String,
    /// Up to five of the files, directories or patterns that the note is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// The number of all of them. Absent if the note counts nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub count: u64,
    /// The rank that the note is about, if the job runs on several nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<u32>,
}

/// The names that one client has for the options to which notes refer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OptionNames {
    /// The option that sets `files_out`.
    pub files_out: &'static str,
    /// Says how to keep files with that option.
    pub how_to_keep: &'static str,
    /// The option that sets `memory`, if the client has one.
    pub memory: Option<&'static str>,
}

impl OptionNames {
    /// The options of `flockwork submit` and `run`. Nodes use them in remarks.
    pub const SUBMIT: Self =
        Self { files_out: "--out", how_to_keep: "`--out PATTERN` keeps files", memory: Some("--mem") };
}

impl Note {
    pub fn new(kind: NoteKind, text: impl Into<String>) -> Self {
        Self { kind: kind.into(), text: text.into(), paths: Vec::new(), count: 0, rank: None }
    }

    /// Creates a note about paths, if there are any. `text` gets a list of the first ones, in backticks.
    pub fn about(kind: NoteKind, paths: &[impl AsRef<str>], text: impl FnOnce(String) -> String) -> Option<Self> {
        let list = listed(paths.iter().map(|path| format!("`{}`", path.as_ref())), paths.len())?;
        Some(Self::new(kind, text(list)).with_paths(paths))
    }

    /// Counts the paths, and keeps the first ones that are short enough.
    #[must_use]
    pub fn with_paths(mut self, paths: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        for path in paths {
            self.count += 1;
            if self.paths.len() < MAX_PATHS && path.as_ref().len() <= MAX_PATH_BYTES {
                self.paths.push(path.as_ref().to_owned());
            }
        }
        self
    }

    /// Whether the result of the attempt is whole in spite of this note. A kind of a later version may mean a loss.
    pub fn leaves_result_whole(&self) -> bool {
        self.kind.known().is_some_and(NoteKind::leaves_result_whole)
    }

    /// Whether the note says that files have stayed on the node of the job.
    pub fn names_left_files(&self) -> bool {
        self.kind == NoteKind::KeptFiles || self.kind == NoteKind::StrandedFiles
    }

    /// Whether the note explains a failure, and is more than a circumstance of it.
    pub fn is_cause(&self) -> bool {
        self.kind.known().is_some_and(NoteKind::is_cause)
    }

    /// The part that equal notes of one kind share. A directory that several nodes lack makes one note.
    pub fn key(&self) -> &str {
        match self.paths.first() {
            Some(directory) if self.kind == NoteKind::MissingDirectory => directory,
            Some(_) | None => &self.text,
        }
    }

    fn repeats(&self, other: &Self) -> bool {
        self.kind == other.kind && self.key() == other.key()
    }

    /// Words the note for a client with these options.
    pub fn sentence(&self, options: &OptionNames) -> String {
        let (text, files_out) = (&self.text, options.files_out);
        let sentence = match (self.kind.known(), options.memory) {
            (Some(NoteKind::NoMatch | NoteKind::UnkeptMatches), _) => format!("{files_out} {text}"),
            (Some(NoteKind::DeletedFiles), _) => format!("{text}: {}", options.how_to_keep),
            (Some(NoteKind::UnkeptEnvironment), _) => {
                format!("{text}: to get an environment or cache back, name it with {files_out}")
            }
            (Some(NoteKind::StartedAgainUnreserved), Some(memory)) => {
                format!("{text}: `{memory} SIZE` reserves memory")
            }
            _ => text.clone(),
        };
        match self.rank {
            Some(rank) => format!("rank {rank}: {sentence}"),
            None => sentence,
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence(&OptionNames::SUBMIT))
    }
}

/// Joins notes to one line of at most [`MAX_REASON_BYTES`]. After a failure, those that are no cause are marked as notes.
pub fn remark(notes: &[Note], has_failed: bool) -> String {
    let join = |notes: &[Note]| {
        let sentence = |note: &Note| match has_failed && !note.is_cause() {
            true => format!("note: {note}"),
            false => note.to_string(),
        };
        // An environment that stays on the node is normal, and would only distract from the cause of a failure.
        let matters = |note: &&Note| !has_failed || note.kind != NoteKind::UnkeptEnvironment;
        notes.iter().filter(matters).map(sentence).collect::<Vec<_>>().join("; ")
    };
    let whole = join(notes);
    if whole.len() <= MAX_REASON_BYTES {
        return whole;
    }
    let other_bytes = whole.len().saturating_sub(notes.iter().map(|note| note.text.len()).sum());
    let mut notes = notes.to_vec();
    shorten_texts(&mut notes, MAX_REASON_BYTES.saturating_sub(other_bytes));
    let mut remark = join(&notes);
    remark.truncate(remark.floor_char_boundary(MAX_REASON_BYTES));
    remark
}

/// Shortens the longest texts to an equal length, so that all together fit into `bytes`.
fn shorten_texts(notes: &mut [Note], mut bytes: usize) {
    let mut texts: Vec<&mut String> = notes.iter_mut().map(|note| &mut note.text).collect();
    texts.sort_by_key(|text| text.len());
    let count = texts.len();
    for (done, text) in texts.into_iter().enumerate() {
        let share = bytes / (count - done);
        if text.len() > share {
            text.truncate(text.floor_char_boundary(share.saturating_sub(ELLIPSIS.len())));
            text.push_str(ELLIPSIS);
        }
        bytes = bytes.saturating_sub(text.len());
    }
}

/// Returns the notes as an attempt stores them: without repeats, within the limits, and with the causes first.
fn tidied(notes: &[Note]) -> Vec<Note> {
    let mut kept: Vec<Note> = Vec::new();
    for note in notes {
        if !kept.iter().any(|known| known.repeats(note)) {
            kept.push(note.clone());
        }
    }
    kept.sort_by_key(|note| !note.is_cause());
    while kept.len() > MAX_NOTES {
        // There are more places than one attempt has kinds, so the only note of a kind stays.
        let has_earlier = |at: &usize| kept[..*at].iter().any(|earlier| earlier.kind == kept[*at].kind);
        let spare = (0..kept.len()).rev().find(has_earlier).unwrap_or(MAX_NOTES);
        kept.remove(spare);
    }
    shorten_texts(&mut kept, MAX_TEXT_BYTES);
    kept
}

/// Returns `notes`, or reads them out of the `remark` if a node without notes as values has written it.
pub fn or_of_remark<'a>(notes: &'a [Note], remark: &str, has_failed: bool) -> Cow<'a, [Note]> {
    if notes.is_empty() { old_notes::read_remark(remark, has_failed).into() } else { notes.into() }
}

impl AttemptOutcome {
    /// Sets the reason to the remark of these notes.
    pub fn describe(&mut self, notes: &[Note]) {
        self.reason = remark(&tidied(notes), self.phase != Phase::Succeeded);
    }
}

impl Attempt {
    /// The notes of the executor about the end of the attempt.
    pub fn notes(&self) -> Cow<'_, [Note]> {
        match self.executor_remark() {
            Some(remark) => or_of_remark(&self.end_notes, remark, self.outcome.phase != Phase::Succeeded),
            None => Cow::Borrowed(&[]),
        }
    }

    /// Whether the attempt has not succeeded, and its reason names only circumstances. Its exit is then the cause.
    pub fn has_only_circumstances(&self) -> bool {
        let notes = self.notes();
        self.outcome.phase != Phase::Succeeded && !notes.is_empty() && !notes.iter().any(Note::is_cause)
    }
}

impl Job {
    /// Records the notes of a rank above 0 if one of them is a loss. The entry of the rank has only their text.
    pub fn add_rank_losses(&mut self, dot: Dot, claim: Dot, rank: u32, notes: &[Note]) {
        if !notes.iter().all(Note::leaves_result_whole) {
            let losses: Vec<Note> = notes.iter().map(|note| Note { rank: Some(rank), ..note.clone() }).collect();
            self.update_attempt(dot, claim, |attempt| {
                let all = tidied(&[attempt.rank_losses.clone(), losses].concat());
                keep_greater_bytes(&mut attempt.rank_losses, &all);
            });
        }
    }

    /// Records the end of an attempt like [`advance`](Self::advance), with its notes. They become its reason too.
    pub fn advance_with_notes(&mut self, claim: Dot, mut outcome: AttemptOutcome, notes: &[Note]) {
        outcome.describe(notes);
        if !self.is_final()
            && let Some(attempt) = self.attempts.get_mut(&claim)
            && outcome > *attempt.outcome
        {
            keep_greater_bytes(&mut attempt.end_notes, &tidied(notes));
        }
        self.advance(claim, outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding;

    #[test]
    fn long_note_cuts_off_no_other() {
        let long = Note::new(NoteKind::DockerWarning, "é".repeat(5_000));
        let loss = Note::new(NoteKind::UnkeptMatches, "did not keep `pipe`");
        let notes = tidied(&[long, loss.clone()]);
        assert!(notes[1] == loss && notes[0].text.len() < MAX_TEXT_BYTES);
        let remark = remark(&notes, false);
        assert!(remark.len() <= MAX_REASON_BYTES && remark.ends_with("é...; --out did not keep `pipe`"), "{remark}");
    }

    #[test]
    fn many_notes_of_one_kind_displace_no_other_kind() {
        let mut notes: Vec<Note> = (0..256).map(|rank| Note::new(NoteKind::NoMatch, rank.to_string())).collect();
        notes.push(Note::new(NoteKind::DeletedFiles, "deleted"));
        let notes = tidied(&notes);
        assert!(notes.len() == MAX_NOTES && notes[MAX_NOTES - 1].kind == NoteKind::DeletedFiles);
    }

    #[test]
    fn cause_of_a_failure_comes_before_its_circumstances() {
        let notes = tidied(&[Note::new(NoteKind::Other, "it rained"), Note::new(NoteKind::OutOfMemory, "no memory")]);
        assert_eq!(remark(&notes, true), "no memory; note: it rained");
        assert_eq!(remark(&notes, false), "no memory; it rained");
    }

    #[test]
    fn client_words_a_note_with_its_own_options() {
        let options = OptionNames { files_out: "--return", how_to_keep: "use --return", memory: None };
        let sentence = |kind| Note::new(kind, "text").sentence(&options);
        assert_eq!(sentence(NoteKind::NoMatch), "--return text");
        assert_eq!(sentence(NoteKind::DeletedFiles), "text: use --return");
        assert_eq!(sentence(NoteKind::StartedAgainUnreserved), "text");
    }

    #[test]
    fn kind_of_a_later_version_is_kept_and_counts_as_a_loss() {
        let bytes = encoding::to_vec(&serde_json::json!({"kind": "flooded", "text": "wet"})).unwrap();
        let note: Note = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!((note.to_string(), note.leaves_result_whole()), ("wet".to_owned(), false));
        assert_eq!(encoding::to_vec(&note).unwrap(), bytes);
    }
}
