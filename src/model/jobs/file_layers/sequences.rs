//! Compares the files of a job with a reference model, after each end in seeded sequences of writes, checkpoints and ends.
#![allow(clippy::wildcard_enum_match_arm, clippy::enum_glob_use, reason = "each match names the steps that differ")]

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::tests::dot;
use super::{GraceUse, is_interruption};
use crate::attempt::{AttemptOutcome, Exit, Phase};
use crate::file::FileRef;
use crate::id::{Dot, NodeId, ObjectId};
use crate::job::{Job, Submission};
use crate::pod::PodEnd;
use crate::report::StoredCheckpoint;
use crate::saved_work::{CheckpointFiles, ResumedWork};
use crate::spec::Spec;
use crate::time::Timestamp;
use Step::*;

/// For each path, the number of the step that has written it.
type Files = BTreeMap<char, usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Write(char),
    Delete(char),
    Checkpoint,
    CheckpointWithoutFiles,
    Succeed,
    Fail,
    FailAndResume,
    ExitAtStop,
    DieAtStop,
    SaveAtStop,
    SaveAtStopAndHang,
    Crash,
}

const WORK: [Step; 7] =
    [Write('a'), Write('b'), Write('c'), Delete('a'), Checkpoint, Checkpoint, CheckpointWithoutFiles];
const ENDS: [Step; 8] = [Succeed, Fail, FailAndResume, ExitAtStop, DieAtStop, SaveAtStop, SaveAtStopAndHang, Crash];

fn laid_over<'a>(layers: impl IntoIterator<Item = &'a Files>) -> Files {
    layers.into_iter().flat_map(Files::clone).collect()
}

/// The rule as the manual states it. It knows neither records nor directories.
#[derive(Default)]
struct Reference {
    finished: Files,
    doubtful: Files,
    /// The saved files of the running attempt, and whether they are those of its last checkpoint.
    saved: Option<(Files, bool)>,
}

impl Reference {
    fn checkpoint(&mut self, disk: Option<&Files>) {
        let (earlier, _) = self.saved.take().unwrap_or_default();
        self.saved = Some((disk.cloned().unwrap_or(earlier), disk.is_some()));
    }

    /// Returns the files of the job, if no attempt follows.
    fn end(&mut self, step: Step, disk: &Files) -> Files {
        let files = match step {
            Crash => laid_over([&self.doubtful, disk, &self.finished, &self.saved.clone().unwrap_or_default().0]),
            _ => laid_over([&self.doubtful, &self.finished, disk]),
        };
        match self.saved.take() {
            Some(_) if [ExitAtStop, SaveAtStop].contains(&step) => self.finished.extend(disk),
            Some((saved, is_current)) => {
                self.finished.extend(saved);
                if !is_current {
                    self.doubtful.extend(disk);
                }
            }
            None => {}
        }
        if step == FailAndResume {
            self.finished = laid_over([&std::mem::take(&mut self.doubtful), &self.finished]);
        }
        files
    }
}

/// Writes a record as executors do, and frees each directory as soon as the record lets go of it.
struct Recorded {
    job: Job,
    claim: Dot,
    saver: Option<Dot>,
    directories: Vec<Option<Files>>,
}

impl Recorded {
    fn submit(spec: Spec, directories: Vec<Option<Files>>) -> Self {
        let job = Job::new(ObjectId(1), Arc::new(Submission::new(spec, Timestamp(0), NodeId(1), vec![])), dot(1));
        let mut recorded = Self { job, claim: dot(1), saver: None, directories };
        recorded.start();
        recorded
    }

    fn start(&mut self) {
        self.claim.counter += 1;
        self.job.claim(self.claim, self.claim.actor, Timestamp(0));
        self.job.start(self.claim, self.claim, Timestamp(0));
        self.job.update_attempt(self.claim, self.claim, |attempt| attempt.continues = self.saver);
    }

    fn store(&mut self, disk: &Files) -> FileRef {
        self.directories.push(Some(disk.clone()));
        FileRef { id: ObjectId(self.directories.len() as u128 - 1), size: 1, executable: false }
    }

    fn checkpoint(&mut self, disk: Option<&Files>) {
        let stored = disk.map(|disk| self.store(disk));
        self.saver = Some(self.claim);
        self.job.update_attempt(self.claim, self.claim, |attempt| {
            let directory = stored.or(attempt.checkpoint_files.unwrap_or_default().directory);
            attempt.checkpoint_files = Some(CheckpointFiles { serial: 0, directory, is_behind: stored.is_none() });
        });
    }

    /// Returns `None` if the job needs a freed directory.
    fn end(&mut self, step: Step, disk: &Files) -> Option<Files> {
        let (phase, end) = match step {
            Succeed => (Phase::Succeeded, Some(PodEnd::Exited(Exit::Code(0)))),
            Fail | FailAndResume => (Phase::Failed, Some(PodEnd::Exited(Exit::Code(1)))),
            ExitAtStop => (Phase::Returned, Some(PodEnd::Stopped(Exit::Code(0)))),
            Crash => (Phase::Lost, None),
            _ => (Phase::Returned, Some(PodEnd::Stopped(Exit::Signal(15)))),
        };
        let was_killed = step == SaveAtStopAndHang;
        let grace = GraceUse { saved_checkpoint: was_killed || step == SaveAtStop, was_killed };
        let (dot, files, at, reason) = (self.claim, self.store(disk), Timestamp(0), String::new());
        if self.saver == Some(dot) && end.is_some_and(|end| is_interruption(&end, grace)) {
            self.job.update_attempt(dot, dot, |attempt| attempt.was_interrupted = true);
        }
        self.job.save_files(dot, dot, files);
        self.job.advance(dot, AttemptOutcome { phase, reported_by_executor: true, dot, at, exit: None, reason });
        for (id, directory) in (0..).zip(&mut self.directories) {
            directory.take_if(|_| self.job.files().all(|kept| kept.id.0 != id));
        }
        let layers = self.job.file_layers().into_iter().map(|layer| self.directories[layer.id.0 as usize].as_ref());
        layers.collect::<Option<Vec<_>>>().map(laid_over)
    }

    fn resume(mut self) -> Self {
        let checkpoint = StoredCheckpoint { content: self.store(&Files::new()), is_directory: true };
        let saver = self.saver.and_then(|claim| self.job.attempts.get(&claim)).map(|attempt| &**attempt);
        let resume = vec![ResumedWork::new(checkpoint, self.job.file_layers_up_to(saver))];
        let spec = Spec { resume, ..Spec::default() };
        Self::submit(spec, self.directories)
    }
}

fn first_difference(steps: &[Step]) -> Option<String> {
    let (mut reference, mut disk) = (Reference::default(), Files::new());
    let mut recorded = Recorded::submit(Spec::default(), Vec::new());
    for (number, step) in steps.iter().copied().enumerate() {
        if [Checkpoint, CheckpointWithoutFiles, SaveAtStop, SaveAtStopAndHang].contains(&step) {
            let files = (step == Checkpoint).then_some(&disk);
            reference.checkpoint(files);
            recorded.checkpoint(files);
        }
        if ENDS.contains(&step) {
            let (expected, found) = (reference.end(step, &disk), recorded.end(step, &disk));
            if found.as_ref() != Some(&expected) {
                return Some(format!("expected {expected:?}, found {found:?}"));
            }
            disk.clear();
        }
        match step {
            Write(path) => _ = disk.insert(path, number),
            Delete(path) => _ = disk.remove(&path),
            Checkpoint | CheckpointWithoutFiles => {}
            Succeed => break,
            FailAndResume => recorded = recorded.resume(),
            _ => recorded.start(),
        }
    }
    None
}

fn shortest(steps: Vec<Step>) -> Vec<Step> {
    let mut shorter = (0..steps.len()).map(|at| [&steps[..at], &steps[at + 1..]].concat());
    shorter.find(|steps| first_difference(steps).is_some()).map_or(steps, shortest)
}

#[test]
fn files_equal_those_of_the_reference_after_each_end() {
    let choices = [&WORK[..], &WORK, &WORK, &ENDS].concat();
    for seed in 0..2_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let steps: Vec<Step> = (0..30).map(|_| *choices.choose(&mut rng).unwrap()).collect();
        if first_difference(&steps).is_some() {
            let steps = shortest(steps);
            panic!("random seed {seed}: after {steps:?}: {}", first_difference(&steps).unwrap());
        }
    }
}
