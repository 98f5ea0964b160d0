use std::sync::Arc;

use super::*;
use crate::attempt::AttemptOutcome;
use crate::id::{Actor, Generation, NodeId, ObjectId};
use crate::job::Submission;
use crate::saved_work::CheckpointFiles;
use crate::spec::Spec;
use crate::time::Timestamp;

pub(super) fn dot(counter: u64) -> Dot {
    Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
}

fn directory(id: u128) -> Option<FileRef> {
    (id > 0).then_some(FileRef { id: ObjectId(id), size: 1, executable: false })
}

/// Each row is an attempt: the attempt that it continues, its directories at the checkpoint and at the end, and its phase.
fn job_of(attempts: &[(u64, u128, u128, Phase)]) -> Job {
    let at = Timestamp(0);
    let mut job = Job::new(ObjectId(1), Arc::new(Submission::new(Spec::default(), at, NodeId(1), vec![])), dot(1));
    for (claim, (continued, at_checkpoint, at_end, phase)) in (1..).map(dot).zip(attempts.iter().copied()) {
        job.claim(claim, claim.actor, at);
        job.start(claim, claim, at);
        job.update_attempt(claim, claim, |attempt| {
            attempt.continues = (continued > 0).then(|| dot(continued));
            attempt.checkpoint_files =
                Some(CheckpointFiles { directory: directory(at_checkpoint), ..Default::default() });
        });
        directory(at_end).into_iter().for_each(|files| job.save_files(claim, claim, files));
        let reason = String::new();
        job.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot: claim, at, exit: None, reason });
    }
    job
}

fn ids(files: impl IntoIterator<Item = FileRef>) -> Vec<u128> {
    files.into_iter().map(|file| file.id.0).collect()
}

#[test]
fn only_continued_attempts_count_and_replaced_versions_are_freed() {
    let job = job_of(&[(0, 10, 0, Phase::Lost), (1, 0, 21, Phase::Failed), (1, 30, 31, Phase::Succeeded)]);
    assert_eq!((ids(job.file_layers()), ids(job.files())), (vec![10, 31], vec![10, 21, 31]));
}

#[test]
fn whole_directory_replaces_the_layers_and_hands_on_its_last_save() {
    let mut job = job_of(&[(0, 10, 11, Phase::Lost), (0, 20, 21, Phase::Failed)]);
    job.update_attempt(dot(3), dot(2), |attempt| attempt.has_whole_directory = true);
    assert_eq!(ids(job.file_layers()), [21]);
    assert_eq!(ids(job.file_layers_up_to(job.attempt_with_files())), [20]);
    assert_eq!(ids(job.files()), [10, 11, 20, 21]);
}

#[test]
fn save_is_no_result_of_a_job_that_keeps_no_files() {
    let mut job = job_of(&[(0, 10, 0, Phase::Succeeded)]);
    let spec = Spec { checkpoint: Some("state".to_owned()), ..Spec::default() };
    job.submission = Arc::new(Submission::new(spec, Timestamp(0), NodeId(1), vec![]));
    assert_eq!((job.file_layers(), ids(job.files_to_restore(Some(dot(1))))), (vec![], vec![10]));
}

#[test]
fn attempt_that_was_stopped_without_files_hides_no_earlier_ones() {
    let layers = |last| ids(job_of(&[(0, 0, 11, Phase::Returned), (0, 0, 0, last)]).file_layers());
    assert_eq!([Phase::Stopped, Phase::Succeeded, Phase::Running].map(layers), [vec![11], vec![], vec![]]);
}

#[test]
fn newest_files_of_a_checkpoint_win_a_merge() {
    let at = |serial: u64| {
        let files = CheckpointFiles { serial, directory: directory(u128::from(!serial)), is_behind: false };
        let mut job = job_of(&[(0, 0, 0, Phase::Running)]);
        job.update_attempt(dot(2), dot(1), |attempt| attempt.checkpoint_files = Some(files));
        job
    };
    for serial in [1, 127, 255, 65_535] {
        let mut merged = at(serial);
        merged.merge(&at(serial + 1));
        merged.merge(&at(serial));
        assert_eq!(merged, at(serial + 1));
    }
}

#[test]
fn attempts_of_0_4_0_need_only_the_directories_that_it_has_kept() {
    let job = job_of(&[(0, 10, 11, Phase::Failed), (1, 20, 21, Phase::Lost), (2, 30, 31, Phase::Succeeded)]);
    assert_eq!((ids(job.file_layers()), ids(job.files())), (vec![11, 20, 31], vec![11, 20, 21, 31]));
}

#[test]
fn lost_attempt_that_has_run_on_hands_on_only_the_files_that_its_successor_has_got() {
    let at_start = job_of(&[(0, 10, 0, Phase::Lost)]).files_to_continue(dot(1));
    let mut job = job_of(&[(0, 11, 12, Phase::Stopped), (1, 20, 21, Phase::Succeeded)]);
    job.update_attempt(dot(3), dot(2), |attempt| attempt.continued_files = at_start);
    assert_eq!(ids(job.file_layers()), [10, 21]);
    assert_eq!(ids(job.file_layers_before(&job.attempts[&dot(2)])), [10]);
    assert!(ids(job.files()).contains(&10));
}
