//! Converts between the ids of jobs and the decimal job numbers of Slurm.
//!
//! - The number of a job is the first 15 hexadecimal digits of its id, read as a number. So a number gives the
//!   beginning of the id, which nodes accept.
//! - A task of an array is `NUMBER_TASK`, where `NUMBER` is that of the array. Scripts also need a plain number for it.
//!   This number has a tag in its highest bits, then fewer digits of the array's id, and then the task.
//! - Every number fits into an `i64`, so that shells can compute with it.
//!
//! Nodes of every release derive the same number from an id, without a counter. With 32 bits, as in Slurm, two of
//! 77,000 jobs would probably share a number.

use std::fmt;
use std::str::FromStr;

use flockwork_client::output::error::Failure;
use flockwork_model::array::numbers_of;
use flockwork_model::id::ObjectId;

/// The number of hexadecimal digits in a job number. It then has at most 19 decimal digits, and fits into an `i64`.
const DIGITS: usize = 15;

/// How many hexadecimal digits the task takes in the plain number of a task. The tag is the position here, plus 1.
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
}

impl fmt::Display for JobNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A job, or some tasks of an array, as users name them: `N`, `N_3`, `N_[1-5,8]`, or the plain number of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobName {
    number: JobNumber,
    /// How many of the last hexadecimal digits of `number` are unknown, and 0.
    unknown_digits: usize,
    /// Numbers of the tasks. Without them, the whole job is meant.
    pub(super) tasks: Option<Vec<u32>>,
}

impl JobName {
    /// Names a whole job or array.
    pub(super) fn of(number: JobNumber) -> Self {
        Self { number, unknown_digits: 0, tasks: None }
    }

    /// Returns the first digits of the id of the job, or of the array.
    pub(super) fn id_prefix(&self) -> String {
        format!("{:0DIGITS$x}", self.number.0)[..DIGITS - self.unknown_digits].to_owned()
    }

    /// Returns the names under which nodes know these jobs: `PREFIX`, or `PREFIX.TASK` for each task.
    pub(super) fn path_names(&self) -> Vec<String> {
        let prefix = self.id_prefix();
        match &self.tasks {
            None => vec![prefix],
            Some(tasks) => tasks.iter().map(|task| format!("{prefix}.{task}")).collect(),
        }
    }

    /// Whether the name includes this task of this job. `None` stands for a job that is no task.
    pub(super) fn includes(&self, number: JobNumber, task: Option<u32>) -> bool {
        let has_task = |tasks: &Vec<u32>| task.is_some_and(|task| tasks.binary_search(&task).is_ok());
        number.without_last(self.unknown_digits) == self.number && self.tasks.as_ref().is_none_or(has_task)
    }

    /// Whether this name, which may be a plain number, means the same job or tasks as `whole`, which has all digits.
    pub(super) fn is_same_as(&self, whole: &Self) -> bool {
        whole.number.without_last(self.unknown_digits) == self.number && self.tasks == whole.tasks
    }

    /// Reads the plain number of a task. `None` if it has no known tag.
    fn of_plain_task(plain: u64) -> Option<Self> {
        let tag = usize::try_from(plain >> (4 * DIGITS)).ok()?;
        let unknown_digits = *TASK_DIGITS.get(tag.checked_sub(1)?)?;
        let untagged = plain % (1 << (4 * DIGITS));
        let number = JobNumber(untagged).without_last(unknown_digits);
        Some(Self { number, unknown_digits, tasks: Some(vec![u32::try_from(untagged - number.0).ok()?]) })
    }
}

impl FromStr for JobName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is no job number: write N, N_3 or N_[1-5], as sbatch and squeue print it");
        // `sacct -j N.batch` names a step. A job has only one here.
        let job = text.split_once('.').map_or(text, |(job, _)| job);
        let (number, tasks) = job.split_once('_').map_or((job, None), |(number, tasks)| (number, Some(tasks)));
        let number: u64 = number.parse().map_err(|_| wrong())?;
        if number >= 1 << (4 * DIGITS) {
            return Self::of_plain_task(number).filter(|_| tasks.is_none()).ok_or_else(wrong);
        }
        let read_tasks = |tasks: &str| {
            let range = tasks.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(tasks);
            let range = range.split_once('%').map_or(range, |(range, _)| range);
            numbers_of(range).map_err(|_| wrong())
        };
        Ok(Self { tasks: tasks.map(read_tasks).transpose()?, ..Self::of(JobNumber(number)) })
    }
}

/// Splits a list at the commas that are not within brackets, such as `17_[1,3],18` or `a,node[1,3]`.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    let mut is_in_brackets = false;
    let separates = move |character| {
        is_in_brackets = character == '[' || (is_in_brackets && character != ']');
        character == ',' && !is_in_brackets
    };
    text.split(separates).filter(|part| !part.is_empty())
}

/// Reads the names of jobs. Each text can have several, separated by commas.
pub(super) fn job_names(lists: &[impl AsRef<str>]) -> Result<Vec<JobName>, Failure> {
    let names = lists.iter().flat_map(|list| split_list(list.as_ref()));
    names.map(|name| name.parse().map_err(Failure::usage)).collect()
}

/// Replaces the beginnings of ids in the message of a node by job numbers.
pub(super) fn with_numbers(failure: Failure, jobs: &[JobName]) -> Failure {
    let replace = |message: String, job: &JobName| match job.tasks.as_deref() {
        Some([task]) if job.unknown_digits > 0 => {
            let (prefix, plain) = (job.id_prefix(), job.number.of_task(*task).to_string());
            message.replace(&format!("{prefix}.{task}"), &prefix).replace(&prefix, &plain)
        }
        Some(_) | None => message.replace(&job.id_prefix(), &job.number.to_string()),
    };
    let message =
        jobs.iter().fold(failure.message, |message, job| replace(shorten_ids(&message, &job.id_prefix()), job));
    Failure { message, ..failure }
}

/// Replaces each whole id that begins with `prefix` by `prefix`.
fn shorten_ids(message: &str, prefix: &str) -> String {
    let words = message.split_inclusive(|it: char| !it.is_ascii_hexdigit());
    let shorten = |word: &str| {
        let id = word.trim_end_matches(|it: char| !it.is_ascii_hexdigit());
        if id.starts_with(prefix) && JobNumber::of_id(id).is_some() {
            word.replacen(id, prefix, 1)
        } else {
            word.to_owned()
        }
    };
    words.map(shorten).collect()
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
            let name: JobName = number.to_string().parse().unwrap();
            assert!(id.starts_with(&name.id_prefix()) && number.to_string().len() <= 19, "{id}: {number}");
            assert_eq!(name, JobName::of(number));
            for task in [0, 7, 65_535, 65_536, 1 << 24, u32::MAX] {
                let plain = i64::try_from(number.of_task(task)).unwrap();
                let name: JobName = plain.to_string().parse().unwrap();
                assert!(id.starts_with(&name.id_prefix()), "{id}: {plain}");
                assert!(name.includes(number, Some(task)) && !name.includes(number, Some(task ^ 1)), "{id}: {plain}");
            }
        }
        assert_eq!(JobNumber::of_id("3f2a"), None);
    }

    #[test]
    fn names_of_tasks_are_read() {
        let tasks = |text: &str| text.parse::<JobName>().unwrap().tasks;
        assert_eq!(tasks("17_3"), Some(vec![3]));
        assert_eq!(tasks("17_[1-3,8%2]"), Some(vec![1, 2, 3, 8]));
        assert_eq!(tasks("17.batch"), None);
        assert_eq!(job_names(&["17_[1,3],18,", "19"]).unwrap().len(), 3);
        assert_eq!("17_[0-1]".parse::<JobName>().unwrap().path_names(), ["000000000000011.0", "000000000000011.1"]);
        for wrong in [
            "",
            "x",
            "_3",
            "17_",
            "17_x",
            "17_[",
            "99999999999999999999",
            "4611686018427387904",
            "1152921504606846976_1",
            "-1",
        ] {
            assert!(wrong.parse::<JobName>().is_err(), "{wrong}");
        }
    }
}
