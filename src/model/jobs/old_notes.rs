//! Reads notes out of stored remarks, which is the only form that they had up to version 0.8.0.
//!
//! - The words here are those of 0.8.0, and must not follow later changes of wording. Other sentences are only shown.
//! - The entry of a rank above 0 also has only a remark, because it cannot get further fields. Its losses are values too.

use crate::notes::{Note, NoteKind};

const SEPARATOR: &str = "; ";
/// In the remark of a failure, this begins the first note that is no cause.
const CIRCUMSTANCE: &str = "note: ";

/// Returns the notes of a remark.
pub fn read_remark(remark: &str, has_failed: bool) -> Vec<Note> {
    let mut may_be_cause = has_failed;
    let mut notes = Vec::new();
    for part in split(remark) {
        let circumstance = part.strip_prefix(CIRCUMSTANCE);
        may_be_cause &= circumstance.is_none();
        let mut note = read_sentence(circumstance.unwrap_or(part));
        if may_be_cause && note.kind == NoteKind::Other {
            note.kind = NoteKind::EndReason.into();
        }
        may_be_cause &= note.is_cause();
        notes.push(note);
    }
    excuse_scratch_files(notes.iter_mut().collect());
    notes
}

/// Version 0.8.0 deleted all files that a job had not asked to keep. An equal job of today leaves them on its node, which is
/// a loss only if the node lacks the user's directory.
pub(super) fn excuse_scratch_files(notes: Vec<&mut Note>) {
    if notes.iter().any(|note| note.kind == NoteKind::MissingDirectory) {
        return;
    }
    for note in notes {
        // A rank of today also has only a remark, but other words for the files that its node could not keep.
        if note.kind == NoteKind::DeletedFiles && note.text.contains(" in its own directory ") {
            *note = Note::new(NoteKind::Other, note.to_string());
        }
    }
}

/// Splits a remark into its sentences. A name in backticks may contain the separator.
fn split(remark: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut begin = 0;
    for (at, _) in remark.match_indices(SEPARATOR) {
        if remark[begin..at].matches('`').count().is_multiple_of(2) {
            parts.push(&remark[begin..at]);
            begin = at + SEPARATOR.len();
        }
    }
    parts.push(&remark[begin..]);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Returns the note whose sentence this is.
pub fn read_sentence(sentence: &str) -> Note {
    let of_rank = sentence.strip_prefix("rank ").and_then(|rest| rest.split_once(": "));
    match of_rank.and_then(|(rank, rest)| Some((rank.parse().ok()?, rest))) {
        Some((rank, rest)) => Note { rank: Some(rank), ..read_without_rank(rest) },
        None => read_without_rank(sentence),
    }
}

fn read_without_rank(sentence: &str) -> Note {
    for (advice, kind) in [
        (": `--out PATTERN` keeps files", NoteKind::DeletedFiles),
        (": to get an environment or cache back, name it with --out", NoteKind::UnkeptEnvironment),
        (": `--mem SIZE` reserves memory", NoteKind::StartedAgainUnreserved),
    ] {
        if let Some(text) = sentence.strip_suffix(advice) {
            return Note::new(kind, text);
        }
    }
    if let Some(text) = sentence.strip_prefix("--out ") {
        return match text.split_once(" matched no file: ") {
            Some((patterns, _)) => {
                Note::new(NoteKind::NoMatch, text).with_paths(patterns.split('`').skip(1).step_by(2))
            }
            None => Note::new(NoteKind::UnkeptMatches, text),
        };
    }
    if let Some(why) = sentence.strip_suffix(", so the job ran in an empty directory") {
        let why = why.rsplit_once(" on node ").map_or(why, |(why, _)| why);
        let directory = why.strip_suffix(" does not exist").unwrap_or(why);
        return Note::new(NoteKind::MissingDirectory, sentence).with_paths([directory]);
    }
    let kind = if sentence.contains(", because only the current directory returns: ") {
        NoteKind::FilesAbove
    } else if sentence.contains(", because a directory of --data is only for reading: ") {
        NoteKind::FilesAmongData
    } else if sentence.contains(" on its node, which lacks your directory: ") {
        NoteKind::StrandedFiles
    } else if sentence.contains(" on its node: `flockwork fetch ") {
        NoteKind::KeptFiles
    } else if sentence.ends_with(", so its result may be incomplete") {
        NoteKind::UnexplainedKill
    } else {
        let known = BEGINNINGS.iter().find(|(beginning, _)| sentence.starts_with(beginning));
        known.map_or(NoteKind::Other, |(_, kind)| *kind)
    };
    Note::new(kind, sentence)
}

const BEGINNINGS: [(&str, NoteKind); 15] = [
    ("killed processes that it left running: ", NoteKind::KilledProcesses),
    ("some of its files or checkpoints were stored with fewer copies", NoteKind::FewCopies),
    ("it had to start again, because its node ran out of memory", NoteKind::StartedAgain),
    ("Docker rejects the container: ", NoteKind::RejectedContainer),
    ("the working directory ", NoteKind::UnusableDirectory),
    ("out of memory: ", NoteKind::OutOfMemory),
    ("the kernel killed ", NoteKind::OutOfMemory),
    ("a job on this node changed a file of --data", NoteKind::ChangedData),
    ("its result is lost: ", NoteKind::LostResult),
    ("its result is dropped: ", NoteKind::LostResult),
    ("its input lacks ", NoteKind::IncompleteInput),
    ("the launcher has started nothing", NoteKind::IdleRanks),
    ("files of other ranks replace ", NoteKind::ReplacedFiles),
    ("--sync keeps your copy of ", NoteKind::DeletedInputs),
    ("--sync did not keep ", NoteKind::UnkeptChanges),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use crate::job::{Job, Submission};
    use crate::merging::Revised;
    use crate::notes::{WordedNote, remark};
    use crate::spec::Spec;
    use crate::time::Timestamp;

    #[test]
    fn remark_of_a_success_is_read_and_worded_the_same_again() {
        use NoteKind::{DeletedFiles, FewCopies, KilledProcesses, MissingDirectory, NoMatch, Other};
        let stored = "/a does not exist on node b, so the job ran in an empty directory; \
            killed processes that it left running: `sleep`; \
            rank 2: 1 file that it left in its own directory was deleted: `--out PATTERN` keeps files; \
            --out `a; b`, `c` matched no file: the working directory had `d`; \
            some of its files or checkpoints were stored with fewer copies than wanted: \
            `flockwork status` shows whether they have been copied since; Docker warns: no swap";
        let notes = read_remark(stored, false);
        let kinds: Vec<NoteKind> = notes.iter().filter_map(|note| note.kind.known()).collect();
        assert_eq!(kinds, [MissingDirectory, KilledProcesses, DeletedFiles, NoMatch, FewCopies, Other]);
        assert_eq!((notes[0].key(), notes[2].rank), ("/a", Some(2)));
        assert_eq!(notes[3].paths, ["a; b", "c"]);
        assert_eq!(remark(&notes, false), stored);
    }

    #[test]
    fn scratch_file_is_a_loss_only_without_the_directory_of_the_user() {
        let scratch = "1 file that it left in its own directory was deleted: `--out PATTERN` keeps files";
        let displaced = format!("/a does not exist on node b, so the job ran in an empty directory; {scratch}");
        let unkept = "the files that it left were deleted, because the disk is full: `--out PATTERN` keeps files";
        for (stored, is_whole) in [(scratch, true), (&displaced, false), (unkept, false)] {
            let notes = read_remark(stored, false);
            assert_eq!(notes.iter().all(Note::leaves_result_whole), is_whole, "{stored}");
            assert_eq!(remark(&notes, false), stored);

            // An array has the sentences of its tasks.
            let sentence = |text: &str| WordedNote {
                text: text.to_owned(),
                job: "id.1".to_owned(),
                name: None,
                count: 1,
                similar: 0,
                note: None,
            };
            let actor = Actor { node: NodeId(1), generation: Generation(1) };
            let submission = Submission::new(Spec::default(), Timestamp(0), actor.node, Vec::new());
            let mut array = Job::new(ObjectId(1), submission.into(), Dot { actor, counter: 1 });
            array.note_texts = Some(Revised { revision: 1, value: split(stored).into_iter().map(sentence).collect() });
            assert_eq!(array.notes().iter().all(|counted| counted.note.leaves_result_whole()), is_whole, "{stored}");
        }
    }

    #[test]
    fn remark_of_a_failure_begins_with_its_causes() {
        let causes = |remark| read_remark(remark, true).iter().map(Note::is_cause).collect::<Vec<_>>();
        assert_eq!(causes("no program `a`; searched in /bin; note: it rained; it snowed"), [true, true, false, false]);
        assert_eq!(causes("note: rank 1 failed first"), [false]);
    }
}
