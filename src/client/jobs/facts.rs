//! Turns the facts about a job into the texts and exit codes that several commands share.

use flockwork_model::file_layers::FEW_COPIES_NOTE;
use flockwork_model::job::JobState;
use flockwork_model::notes::{CountedNote, NoteKind};
use flockwork_views::{JobView, ShortJobView};

use super::notes;
use crate::output::error::exit;

/// Returns the exit code for a job that has ended. Each command that waits for a job uses it.
pub fn exit_code_for_shell(job: &JobView) -> u8 {
    match job.state {
        JobState::Succeeded if job.incomplete => exit::INCOMPLETE,
        JobState::Succeeded => exit::SUCCESS,
        JobState::Cancelled if job.skipped => exit::FAILED,
        JobState::Cancelled => exit::CANCELLED,
        JobState::Pending | JobState::Running | JobState::Failed => {
            if job.timed_out {
                return exit::TIMED_OUT;
            }
            let by_code = job.exit_code.and_then(|code| u8::try_from(code).ok());
            let by_signal = job.signal.and_then(|signal| u8::try_from(128 + signal).ok());
            by_code.or(by_signal).filter(|code| *code != exit::SUCCESS).unwrap_or(exit::FAILED)
        }
    }
}

/// Returns the name of the first of several nodes, with the number of the others: `node-1 +3`.
pub fn with_other_nodes(first: &str, nodes: usize) -> String {
    if nodes > 1 { format!("{first} +{}", nodes - 1) } else { first.to_owned() }
}

/// A warning if the job, or one of its tasks, continues from a checkpoint whose files were not all stored.
pub fn gap_in_resumed_files(job: &JobView) -> Option<&'static str> {
    let has_gap = job.spec.resume.iter().any(|work| work.lacks_files);
    has_gap.then_some("some files of the old job are missing here, or older than its checkpoint")
}

/// A warning if the job, or one of these tasks, has stored files with too few copies, unless its reason or a note says so.
pub fn shortfall_of_copies(job: &JobView, tasks: &[ShortJobView]) -> Option<&'static str> {
    let mut of_parts = job.notes.iter().flatten().cloned().map(CountedNote::from);
    let is_said =
        notes::has(job, NoteKind::FewCopies) || of_parts.any(|counted| counted.note.kind == NoteKind::FewCopies);
    (has_lacked_copies(job, tasks) && !is_said).then_some(FEW_COPIES_NOTE)
}

fn has_lacked_copies(job: &JobView, tasks: &[ShortJobView]) -> bool {
    job.attempts.iter().any(|attempt| attempt.lacked_copies)
        || tasks.iter().flat_map(|task| &task.used).any(|used| used.lacked_copies)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const ID: &str = "3f2a9c0417be5d6880aa10c2fe49b7d1";

    #[track_caller]
    fn exit_code(json: serde_json::Value) -> u8 {
        let mut job = serde_json::json!({"id": ID, "state": "failed"});
        for (name, value) in json.as_object().unwrap() {
            job[name] = value.clone();
        }
        exit_code_for_shell(&JobView::deserialize(job).unwrap())
    }

    #[test]
    fn title_and_attempt_are_those_that_nodes_choose() {
        let attempts = [1, 2].map(|number| serde_json::json!({"number": number, "phase": "succeeded"}));
        let job =
            serde_json::json!({"id": ID, "state": "succeeded", "spec": {"image": "alpine"}, "attempts": attempts});
        let job = JobView::deserialize(&job).unwrap();
        assert_eq!(job.spec.title(), "alpine");
        assert_eq!(job.representative_attempt().unwrap().number, 1);
    }

    #[test]
    fn code_of_an_incomplete_result_replaces_only_zero() {
        let pairs = [(0, 125), (125, 0), (125, 1), (4, 125), (3, 1)];
        assert_eq!(pairs.map(|(first, second)| exit::combined(first, second)), [125, 125, 1, 4, 3]);
    }

    #[test]
    fn exit_code_follows_shell_conventions() {
        use serde_json::json;
        assert_eq!(exit_code(json!({"state": "succeeded", "exit_code": 0})), 0);
        assert_eq!(exit_code(json!({"state": "succeeded", "exit_code": 0, "incomplete": true})), 125);
        assert_eq!(exit_code(json!({"exit_code": 3})), 3);
        assert_eq!(exit_code(json!({"exit_code": 127})), 127);
        assert_eq!(exit_code(json!({"signal": 9})), 137);
        assert_eq!(exit_code(json!({"timed_out": true, "signal": 9})), 124);
        assert_eq!(exit_code(json!({"state": "cancelled", "signal": 15})), 130);
        assert_eq!(exit_code(json!({"state": "cancelled", "skipped": true})), 1);
        assert_eq!(exit_code(json!({})), 1);
        assert_eq!(exit_code(json!({"exit_code": 0})), 1, "a failed job never has exit code 0");
    }
}
