//! Orders the jobs of one cancel, so that the end of one job starts none of the others.
//!
//! | first | then | reason |
//! |---|---|---|
//! | waiting jobs | running arrays and jobs | A running job frees its slot, its resources and its place in a queue. |
//! | running arrays | running jobs | An array has waiting tasks. |
//! | a job that waits with `:any` | the job that it waits for | A cancel is an end, too. |
//! | newer jobs | older jobs | If an old job gets a slot meanwhile, its cancel would pass the slot on to the next one. |

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::time::Timestamp;

/// The properties of a job that decide when it is cancelled.
#[derive(Debug, Clone)]
pub struct JobToCancel {
    id: ObjectId,
    stage: Stage,
    submitted_at: Timestamp,
    /// The jobs for which the job still waits.
    after: Vec<Dependency>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Waiting,
    RunningTasks,
    Running,
}

impl JobToCancel {
    pub fn of(record: &Job) -> Self {
        let stage = match record.state() {
            JobState::Running if record.has_tasks() => Stage::RunningTasks,
            JobState::Running => Stage::Running,
            JobState::Pending | JobState::Succeeded | JobState::Failed | JobState::Cancelled => Stage::Waiting,
        };
        let waits = record.state() == JobState::Pending && record.released_at.is_none();
        let after = if waits { record.spec().after.clone() } else { Vec::new() };
        Self { id: record.id, stage, submitted_at: record.submission.submitted_at, after }
    }
}

/// Divides jobs into rounds, and returns their positions in `jobs`. A round may begin when the previous one is done.
pub fn rounds(jobs: &[JobToCancel]) -> Vec<Vec<usize>> {
    let depths = depths(jobs);
    let mut rounds: BTreeMap<(Stage, usize), Vec<usize>> = BTreeMap::new();
    for (at, job) in jobs.iter().enumerate() {
        let depth = if job.stage == Stage::Waiting { depths[&job.id] } else { 0 };
        rounds.entry((job.stage, depth)).or_default().push(at);
    }
    for round in rounds.values_mut() {
        // The tasks of an array have one submit time, and their ids are in the order of their numbers.
        round.sort_by_key(|at| Reverse((jobs[*at].submitted_at, jobs[*at].id)));
    }
    rounds.into_values().collect()
}

/// Returns for each job the highest number of `:any` conditions on a chain of jobs that wait for it.
fn depths(jobs: &[JobToCancel]) -> BTreeMap<ObjectId, usize> {
    let by_id: BTreeMap<ObjectId, &JobToCancel> = jobs.iter().map(|job| (job.id, job)).collect();
    let mut depths: BTreeMap<ObjectId, usize> = by_id.keys().map(|id| (*id, 0)).collect();
    let mut dependents = depths.clone();
    for after in by_id.values().flat_map(|job| &job.after) {
        dependents.entry(after.job).and_modify(|count| *count += 1);
    }
    let mut known: Vec<ObjectId> = dependents.iter().filter(|(_, count)| **count == 0).map(|(id, _)| *id).collect();
    while let Some(id) = known.pop() {
        for after in &by_id[&id].after {
            let Some(count) = dependents.get_mut(&after.job) else { continue };
            let least = depths[&id] + usize::from(after.condition == Condition::Ended);
            depths.entry(after.job).and_modify(|depth| *depth = least.max(*depth));
            *count -= 1;
            if *count == 0 {
                known.push(after.job);
            }
        }
    }
    depths
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, stage: Stage, after: &[(u128, Condition)]) -> JobToCancel {
        let after = after.iter().map(|(job, condition)| Dependency { job: ObjectId(*job), condition: *condition });
        JobToCancel { id: ObjectId(id.into()), stage, submitted_at: Timestamp(id), after: after.collect() }
    }

    #[test]
    fn newest_waiting_job_is_first_and_running_jobs_are_last() {
        let stages = [Stage::Running, Stage::RunningTasks, Stage::Waiting, Stage::Waiting];
        let jobs: Vec<_> = (0..).zip(stages).map(|(id, stage)| job(id, stage, &[])).collect();
        assert_eq!(rounds(&jobs), [vec![3, 2], vec![1], vec![0]]);
    }

    #[test]
    fn job_is_cancelled_before_any_end_that_would_start_it() {
        let jobs = [
            job(0, Stage::Waiting, &[(9, Condition::Ended)]),
            job(1, Stage::Waiting, &[(0, Condition::Succeeded)]),
            job(2, Stage::Waiting, &[(1, Condition::Ended)]),
            job(3, Stage::Waiting, &[(2, Condition::Ended), (0, Condition::Ended)]),
        ];
        assert_eq!(rounds(&jobs), [vec![3], vec![2], vec![1, 0]]);
    }
}
