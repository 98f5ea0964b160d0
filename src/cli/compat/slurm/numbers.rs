//! Converts between the ids of jobs and the decimal job numbers of Slurm.
//!
//! - The number of a job is the first 15 hexadecimal digits of its id, read as a number. So a number gives the
//!   beginning of the id, which nodes accept.
//! - A task of an array is `NUMBER_TASK`, where `NUMBER` is that of the array. The ids of all tasks of an array begin
//!   with the same digits, so they have no numbers of their own.

use std::fmt;
use std::str::FromStr;

use flockwork::model::array::numbers_of;
use flockwork::model::id::ObjectId;

use crate::cli::output::error::Failure;

/// The number of hexadecimal digits in a job number. It then has at most 19 decimal digits, and fits into an `i64`.
const DIGITS: usize = 15;
const TASK_DIGITS: [usize; 3] = [4, 6, 8];

/// The number of a job that is no task, as Slurm's clients see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct JobNumber(u64);

impl JobNumber {
    /// Returns the number of a job or an array. `None` if `id` is no complete job id.
    pub(super) fn of_id(id: &str) -> Option<Self> {
        let ObjectId(bits) = id.parse().ok()?;
        u64::try_from(bits >> (128 - 4 * DIGITS)).ok().map(Self)
    }

    /// Returns the plain number of a task of this array.
    pub(super) fn of_task(self, task: u32) -> u64 {
        let task = u64::from(task);
        let layout = (1u64..).zip(TASK_DIGITS).find(|(_, digits)| task >> (4 * digits) == 0);
        let (tag, digits) = layout.expect("8 digits hold every task");
        tag << (4 * DIGITS) | self.without_last(digits).0 | task
    }

    /// Sets the last hexadecimal digits to 0.
    fn without_last(self, digits: usize) -> Self {
        Self(self.0 >> (4 * digits) << (4 * digits))
    }

    /// Returns the first digits of the job's id.
    pub(super) fn id_prefix(self) -> String {
        format!("{:0DIGITS$x}", self.0)
    }
}

impl fmt::Display for JobNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A job, or some tasks of an array, as users name them: `N`, `N_3` or `N_[1-5,8]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobName {
    pub(super) number: JobNumber,
    /// Numbers of the tasks. Without them, the whole job is meant.
    pub(super) tasks: Option<Vec<u32>>,
}

impl JobName {
    /// Returns the names under which nodes know these jobs: `PREFIX`, or `PREFIX.TASK` for each task.
    pub(super) fn path_names(&self) -> Vec<String> {
        let prefix = self.number.id_prefix();
        match &self.tasks {
            None => vec![prefix],
            Some(tasks) => tasks.iter().map(|task| format!("{prefix}.{task}")).collect(),
        }
    }

    /// Whether the name includes this task. `None` stands for a job that is no task.
    pub(super) fn includes(&self, task: Option<u32>) -> bool {
        self.tasks.as_ref().is_none_or(|tasks| task.is_some_and(|task| tasks.contains(&task)))
    }
}

impl FromStr for JobName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is no job number: write N, N_3 or N_[1-5], as sbatch and squeue print it");
        // `sacct -j N.batch` names a step. A job has only one here.
        let job = text.split_once('.').map_or(text, |(job, _)| job);
        let (number, tasks) = job.split_once('_').map_or((job, None), |(number, tasks)| (number, Some(tasks)));
        let number = number.parse().ok().filter(|number: &u64| *number < 1 << (4 * DIGITS)).ok_or_else(wrong)?;
        let read_tasks = |tasks: &str| {
            let range = tasks.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(tasks);
            let range = range.split_once('%').map_or(range, |(range, _)| range);
            numbers_of(range).map_err(|_| wrong())
        };
        Ok(Self { number: JobNumber(number), tasks: tasks.map(read_tasks).transpose()? })
    }
}

/// Replaces the beginnings of ids in the message of a node by job numbers.
pub(super) fn with_numbers(failure: Failure, jobs: &[JobName]) -> Failure {
    let message = jobs
        .iter()
        .fold(failure.message, |message, job| message.replace(&job.number.id_prefix(), &job.number.to_string()));
    Failure { message, ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_leads_back_to_its_id() {
        for id in
            ["3f2a9c0417be5d6880aa10c2fe49b7d1", "000000000000001fffffffffffffffff", "ffffffffffffffffffffffffffffffff"]
        {
            let number = JobNumber::of_id(id).unwrap();
            assert!(id.starts_with(&number.id_prefix()) && number.to_string().len() <= 19, "{id}: {number}");
            let name: JobName = number.to_string().parse().unwrap();
            assert_eq!(name, JobName { number, tasks: None });
        }
        assert_eq!(JobNumber::of_id("3f2a"), None);
    }

    #[test]
    fn names_of_tasks_are_read() {
        let tasks = |text: &str| text.parse::<JobName>().unwrap().tasks;
        assert_eq!(tasks("17_3"), Some(vec![3]));
        assert_eq!(tasks("17_[1-3,8%2]"), Some(vec![1, 2, 3, 8]));
        assert_eq!(tasks("17.batch"), None);
        assert_eq!("17_[0-1]".parse::<JobName>().unwrap().path_names(), ["000000000000011.0", "000000000000011.1"]);
        for wrong in ["", "x", "_3", "17_", "17_x", "17_[", "99999999999999999999", "1152921504606846976", "-1"] {
            assert!(wrong.parse::<JobName>().is_err(), "{wrong}");
        }
    }
}
