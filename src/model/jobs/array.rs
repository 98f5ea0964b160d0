//! Defines arrays: jobs that run one command for each of many tasks.
//!
//! - An array is a job whose spec has the field `array`. Its owner creates a job for each task, and counts the tasks.
//! - The spec of the array is the template for its tasks: see [`template`] and [`task_spec`].
//! - A job can also run several tasks, one after the other ([`Array::tasks_per_job`]). So a million short tasks need few
//!   jobs. The spec of such a job has an `array` with only its own tasks.
//! - The id of a task follows from the id of its array and its number ([`ObjectId::of_task`]). So all nodes give a task
//!   the same id, and it lies in the partition of its array: one owner sees the array and all its tasks.

#[doc(hidden)]
pub mod group;
mod placeholders;
mod row;
#[doc(hidden)]
pub mod shell_line;
pub(crate) mod shown_line;
pub(crate) mod written_line;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter, Write as _};
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dependency::{Condition, Dependency};
use super::spec::{Driver, InvalidField, MAX_NAME_BYTES, MAX_SPEC_BYTES, Spec};
use super::state::JobState;
use crate::id::ObjectId;
use crate::time::Timestamp;
use crate::unknown::Extensible;
pub(crate) use placeholders::input_placeholder_at;
use placeholders::texts_of_whole_job;
pub use placeholders::{
    COLUMN_PREFIX, column_placeholder, columns_in, differs_between_tasks, fill_text, has_placeholder, task_spec,
    with_literal_braces,
};
#[doc(hidden)]
pub use placeholders::{any_text_of_array, has_line, has_path_parts, path_parts_in};
pub use row::Row;

/// The maximum number of jobs of an array. Usually each job runs one task.
pub const MAX_TASKS: usize = 1 << 16;

/// The maximum of [`Array::tasks_per_job`].
pub const MAX_TASKS_PER_JOB: u32 = 1_000;

/// The default of [`Array::tasks_per_job`] for more than [`MAX_TASKS`] tasks. With so many, a job costs little in comparison
/// with the processes of its tasks.
const LARGE_ARRAY_TASKS_PER_JOB: u32 = 100;

/// The maximum size of the standard input of all tasks together, in bytes. Each task has a copy of its own.
const MAX_STDIN_BYTES: usize = 256 << 20;

/// A range with at most this many numbers is not checked for repeats.
const FEW_NUMBERS: u64 = 1_000;

/// The longest text for the numbers of a job with several tasks: two numbers with ten digits, and a dash.
const MAX_NUMBERS_TEXT: usize = 21;

/// The maximum memory for the specs of all tasks together, in bytes. Every replica keeps a copy of each task.
const MAX_TASK_BYTES: usize = 1 << 30;

/// The tasks of an array: numbers, lines of input, or both.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Array {
    /// The numbers of the tasks, such as `1-100`, `0-90:10` or `3,5,8-10`. By default, `lines` are numbered from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "1-100")]
    pub range: Option<String>,
    /// The input of each task, in the order of the numbers. Without lines, the input of a task is its number. If the
    /// lines are JSON objects, `{#column:NAME}` stands for their field NAME wherever `{}` works.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
    /// How many tasks each job of the array runs, one after the other. The default is 1. A node sets more if a new array
    /// has more than 65,536 tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 1_000)]
    pub tasks_per_job: Option<u32>,
}

/// A part of [`Array::range`]: the numbers from `first` to `last` with the distance `step`.
#[derive(Debug, Clone, Copy)]
struct Part {
    first: u32,
    last: u32,
    step: u32,
}

impl Part {
    fn len(self) -> u64 {
        u64::from((self.last - self.first) / self.step) + 1
    }

    /// The number at this position of the part, which must be less than its length.
    fn at(self, position: u64) -> u32 {
        self.first + position as u32 * self.step
    }
}

impl Display for Part {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match (self.len(), self.step) {
            (1, _) => write!(f, "{}", self.first),
            (_, 1) => write!(f, "{}-{}", self.first, self.last),
            (_, step) => write!(f, "{}-{}:{step}", self.first, self.last),
        }
    }
}

impl Array {
    /// An array with these numbers, and without lines.
    pub fn of_range(range: impl Into<String>) -> Self {
        Self { range: Some(range.into()), ..Self::default() }
    }

    /// How many tasks each job of the array runs.
    pub fn tasks_per_job(&self) -> u32 {
        self.tasks_per_job.unwrap_or(1)
    }

    /// Sets `tasks_per_job` if a new array has more tasks than an array can have jobs.
    pub fn choose_tasks_per_job(&mut self) {
        if self.tasks_per_job.is_none() && self.parts().is_ok_and(|parts| length_of(&parts) > MAX_TASKS as u64) {
            self.tasks_per_job = Some(LARGE_ARRAY_TASKS_PER_JOB);
        }
    }

    /// Whether `range` names its numbers more than twice on average. Reading it then takes far longer than its size shows.
    pub fn has_many_repeats(&self) -> bool {
        let named = self.parts().map_or(0, |parts| length_of(&parts));
        let most = |jobs: ArrayJobs| 2 * jobs.numbers.len() as u64 * u64::from(self.tasks_per_job());
        named > FEW_NUMBERS && self.jobs().is_ok_and(|jobs| named > most(jobs))
    }

    /// The numbers of the jobs, in ascending order. A job has the number of its first task.
    ///
    /// # Errors
    /// `range` is invalid, or the number of tasks differs from the number of lines.
    pub fn numbers(&self) -> Result<Vec<u32>, InvalidField> {
        Ok(self.jobs()?.numbers)
    }

    /// Divides the tasks into jobs.
    ///
    /// # Errors
    /// As [`numbers`](Self::numbers).
    pub fn jobs(&self) -> Result<ArrayJobs, InvalidField> {
        let wrong = |message: String| Err(InvalidField::new("array.range", message));
        let parts = self.parts()?;
        let mut tasks = length_of(&parts);
        let per_job = u64::from(self.tasks_per_job().max(1));
        if tasks.div_ceil(per_job) > MAX_TASKS as u64 {
            return wrong(format!("must have at most {} tasks", MAX_TASKS as u64 * per_job));
        }
        // Sorting many millions of numbers would take too long.
        if per_job > 1 && parts.windows(2).any(|parts| parts[0].last >= parts[1].first) {
            return wrong("must be in ascending order if each job runs several tasks".to_owned());
        }
        let (mut numbers, mut ends, mut next, mut end) = (Vec::new(), Vec::new(), 0, 0);
        for part in parts {
            let begin = end;
            end += part.len();
            while next < end {
                numbers.push(part.at(next - begin));
                next += per_job;
            }
            if per_job > 1 {
                ends.push((end, part));
            }
        }
        numbers.sort_unstable();
        numbers.dedup();
        if per_job == 1 {
            tasks = numbers.len() as u64;
        }
        if !self.lines.is_empty() && self.lines.len() as u64 != tasks {
            return wrong(format!("has {tasks} numbers for {} lines", self.lines.len()));
        }
        Ok(ArrayJobs { numbers, parts: ends })
    }

    /// The parts of `range`, in the order in which they are written.
    fn parts(&self) -> Result<Vec<Part>, InvalidField> {
        let Some(text) = &self.range else {
            let last = self.lines.len() as u32;
            return Ok((last > 0).then_some(Part { first: 1, last, step: 1 }).into_iter().collect());
        };
        let parse = |part: &str| {
            parse_range(part.trim()).ok_or_else(|| {
                let message = format!("`{part}` is not a number, FIRST-LAST or FIRST-LAST:STEP");
                InvalidField::new("array.range", message)
            })
        };
        let parts = text.split(',').take(MAX_TASKS + 1).map(parse).collect::<Result<Vec<_>, _>>()?;
        if parts.len() > MAX_TASKS {
            return Err(InvalidField::new("array.range", format!("must have at most {MAX_TASKS} parts")));
        }
        Ok(parts)
    }

    /// The array with only the tasks of the jobs at these positions of `jobs`. Only for arrays whose jobs run several tasks.
    fn of_jobs(&self, jobs: &ArrayJobs, positions: Range<usize>) -> Self {
        let per_job = self.tasks_per_job();
        let (from, to) = (positions.start as u64 * u64::from(per_job), positions.end as u64 * u64::from(per_job));
        let first = jobs.parts.partition_point(|(end, _)| *end <= from);
        let parts = jobs.parts[first..].iter().map(|(end, part)| (end - part.len(), *end, part));
        let parts = parts.take_while(|(begin, ..)| *begin < to).map(|(begin, end, part)| {
            let (first, last) = (part.at(from.saturating_sub(begin)), part.at(to.min(end) - 1 - begin));
            Part { first, last, ..*part }.to_string()
        });
        let range = Some(parts.collect::<Vec<_>>().join(","));
        let lines = self.lines.iter().skip(from as usize).take((to - from) as usize).cloned().collect();
        Self { range, lines, tasks_per_job: Some(per_job) }
    }

    /// The number and the input of each task, for a job that runs several.
    ///
    /// # Errors
    /// As [`numbers`](Self::numbers).
    pub fn tasks(&self) -> Result<Vec<(u32, Cow<'_, str>)>, InvalidField> {
        let numbers = Self { tasks_per_job: None, ..self.clone() }.numbers()?;
        Ok(numbers.into_iter().enumerate().map(|(at, number)| (number, self.input(at, number))).collect())
    }

    /// The input of the task `number`, which is at position `at` of the numbers: its line, or its number if there are
    /// no lines.
    pub fn input(&self, at: usize, number: u32) -> Cow<'_, str> {
        self.lines.get(at).map_or_else(|| Cow::Owned(number.to_string()), |line| Cow::Borrowed(line.as_str()))
    }

    /// Returns the array with only those jobs whose numbers `keep` accepts.
    ///
    /// # Errors
    /// As [`numbers`](Self::numbers).
    pub fn filtered(&self, keep: impl Fn(u32) -> bool) -> Result<Self, InvalidField> {
        let jobs = self.jobs()?;
        let numbers = &jobs.numbers;
        let tasks_per_job = Some(self.tasks_per_job()).filter(|tasks| *tasks > 1);
        if tasks_per_job.is_none() {
            let kept: Vec<u32> = numbers.iter().copied().filter(|number| keep(*number)).collect();
            let lines = self.lines.iter().zip(numbers).filter(|(_, number)| keep(**number));
            let lines = lines.map(|(line, _)| line.clone()).collect();
            return Ok(Self { range: Some(range_text(&kept)), lines, tasks_per_job });
        }
        let (mut ranges, mut lines, mut at) = (Vec::new(), Vec::new(), 0);
        for run in numbers.chunk_by(|one, next| keep(*one) == keep(*next)) {
            let positions = at..at + run.len();
            at = positions.end;
            if keep(run[0]) {
                let kept = self.of_jobs(&jobs, positions);
                ranges.extend(kept.range);
                lines.extend(kept.lines);
            }
        }
        Ok(Self { range: Some(ranges.join(",")), lines, tasks_per_job })
    }
}

/// The jobs of an array.
#[derive(Debug, Clone, Default)]
pub struct ArrayJobs {
    /// The number of each job, in ascending order: that of its first task.
    pub numbers: Vec<u32>,
    /// If the jobs run several tasks: the parts of the range, each with the number of tasks up to its end.
    parts: Vec<(u64, Part)>,
}

impl ArrayJobs {
    /// Returns the position of the job that runs the task `number`, or `None` if the array has no such task.
    pub fn position_of(&self, number: u32) -> Option<usize> {
        let part = self.parts.get(self.parts.partition_point(|(_, part)| part.last < number));
        let is_in_part =
            part.is_some_and(|(_, part)| part.first <= number && (number - part.first).is_multiple_of(part.step));
        self.numbers.binary_search(&number).map_or_else(|next| next.checked_sub(1).filter(|_| is_in_part), Some)
    }

    /// Returns the spec of the job at position `at` of the numbers. If the jobs run several tasks, the field `array` of this
    /// spec has those of the job.
    pub fn spec(&self, array: &Array, template: &Spec, at: usize) -> Spec {
        let number = self.numbers[at];
        if array.tasks_per_job() == 1 {
            return task_spec(template, number, &array.input(at, number)).with_work_of_task(number);
        }
        let own = array.of_jobs(self, at..at + 1);
        let last = own.parts().ok().and_then(|parts| Some(parts.last()?.last)).unwrap_or(number);
        let tasks = Part { first: number, last, step: 1 }.to_string();
        let name = template.name.as_ref().map(|name| {
            let name = fill_text(name, &tasks, &tasks);
            name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
        });
        // The tasks share the directory, so only `{braces}` is replaced in it.
        let cwd =
            template.cwd.clone().map(|dir| if template.cwd_optional { dir } else { fill_text(&dir, "{}", "{#}") });
        Spec { name, cwd, array: Some(Box::new(own)), ..template.clone() }
    }
}

/// Returns the numbers in a text like [`Array::range`], in ascending order.
///
/// # Errors
/// The text is invalid, or contains more than [`MAX_TASKS`] numbers.
pub fn numbers_of(range: &str) -> Result<Vec<u32>, InvalidField> {
    Array::of_range(range).numbers()
}

fn length_of(parts: &[Part]) -> u64 {
    parts.iter().copied().map(Part::len).sum()
}

/// Reads `7`, `1-9` or `1-9:2`.
fn parse_range(text: &str) -> Option<Part> {
    let (range, step) = text.split_once(':').unwrap_or((text, "1"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last, step) = (first.parse().ok()?, last.parse().ok()?, step.parse().ok()?);
    (first <= last && step > 0).then_some(Part { first, last, step })
}

/// Writes ascending numbers as [`Array::range`].
pub fn range_text(numbers: &[u32]) -> String {
    let mut text = String::new();
    for run in numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
        let comma = if text.is_empty() { "" } else { "," };
        // Writing to a String does not fail.
        let _ = match run {
            [first, .., last] => write!(text, "{comma}{first}-{last}"),
            only => write!(text, "{comma}{}", only[0]),
        };
    }
    text
}

/// A rule that ends an array early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Halt {
    /// Whether running tasks are stopped (`now`). Otherwise they continue to their ends (`soon`).
    pub stops_running: bool,
    condition: HaltCondition,
}

/// When an array ends early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HaltCondition {
    Failed(u32),
    FailedPercent(u32),
    Succeeded(u32),
}

impl Halt {
    /// Whether the array ends early with these tasks.
    pub fn applies(&self, tasks: &TaskCounts) -> bool {
        match self.condition {
            HaltCondition::Failed(limit) => tasks.failed >= limit,
            HaltCondition::FailedPercent(limit) => {
                tasks.failed > 0 && u64::from(tasks.failed) * 100 >= u64::from(tasks.total()) * u64::from(limit)
            }
            HaltCondition::Succeeded(_) => self.is_success(tasks),
        }
    }

    /// Whether enough tasks have succeeded, so that the whole array counts as succeeded.
    pub fn is_success(&self, tasks: &TaskCounts) -> bool {
        matches!(self.condition, HaltCondition::Succeeded(limit) if tasks.succeeded >= limit)
    }
}

/// Reads a rule in the notation of GNU parallel: `now,fail=3`, `soon,fail=20%` or `now,success=1`.
impl FromStr for Halt {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "must be `now` or `soon`, a comma, and `fail=N`, `fail=P%` or `success=N`";
        let parse = || {
            let (when, condition) = text.split_once(',')?;
            let (what, limit) = condition.split_once('=')?;
            let number = |limit: &str| limit.parse::<u32>().ok().filter(|limit| *limit > 0);
            let condition = match (what, limit.strip_suffix('%')) {
                ("fail", Some(percent)) => HaltCondition::FailedPercent(number(percent).filter(|limit| *limit <= 100)?),
                ("fail", None) => HaltCondition::Failed(number(limit)?),
                ("success", None) => HaltCondition::Succeeded(number(limit)?),
                _ => return None,
            };
            matches!(when, "now" | "soon").then_some(Self { stops_running: when == "now", condition })
        };
        parse().ok_or(EXPECTED)
    }
}

/// The array and the number of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOf {
    /// The id of the array.
    pub array: ObjectId,
    /// The number of the task.
    pub number: u32,
}

/// The number of tasks in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TaskCounts {
    /// Tasks that wait, also for their creation.
    pub pending: u32,
    /// Tasks that run.
    pub running: u32,
    /// Tasks that succeeded.
    pub succeeded: u32,
    /// Tasks that failed.
    pub failed: u32,
    /// Tasks that were cancelled, also before they were created.
    pub cancelled: u32,
}

impl TaskCounts {
    /// The number of tasks in this state.
    pub fn of(&mut self, state: JobState) -> &mut u32 {
        match state {
            JobState::Pending => &mut self.pending,
            JobState::Running => &mut self.running,
            JobState::Succeeded => &mut self.succeeded,
            JobState::Failed => &mut self.failed,
            JobState::Cancelled => &mut self.cancelled,
        }
    }

    /// The state of the tasks together. It is a success only if all have succeeded.
    pub fn state(mut self) -> JobState {
        let states = [JobState::Running, JobState::Pending, JobState::Failed, JobState::Cancelled];
        states.into_iter().find(|state| *self.of(*state) > 0).unwrap_or(JobState::Succeeded)
    }

    /// The number of all tasks.
    pub fn total(&self) -> u32 {
        self.unfinished().saturating_add(self.ended())
    }

    /// The number of tasks that have not ended.
    pub fn unfinished(&self) -> u32 {
        self.pending.saturating_add(self.running)
    }

    /// The counts as text, such as `512 of 1000 tasks succeeded, 3 failed, 8 running, 477 waiting`. `what` is the word
    /// for `tasks`.
    pub fn text(&self, what: &str) -> String {
        let mut text = format!("{} of {} {what} succeeded", self.succeeded, self.total());
        for (count, what) in [
            (self.failed, "failed"),
            (self.cancelled, "cancelled"),
            (self.running, "running"),
            (self.pending, "waiting"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {what}"));
            }
        }
        text
    }

    /// The number of tasks that have ended.
    pub fn ended(&self) -> u32 {
        self.succeeded.saturating_add(self.failed).saturating_add(self.cancelled)
    }
}

/// The state of an array, as its owner last counted it.
///
/// Merges by maximum in the order of the fields, so the count with the highest number replaces all others. If two
/// owners counted during a network partition, the next owner counts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArrayProgress {
    /// The number of this count.
    pub revision: u64,
    /// The time of this count, by the owner's clock.
    pub at: Timestamp,
    /// The time of the first count.
    pub started_at: Timestamp,
    /// Whether the rule in `halt` has ended the array. This is stored, so that a late success cannot undo it.
    pub is_halted: bool,
    /// The tasks.
    pub tasks: TaskCounts,
}

impl ArrayProgress {
    /// Returns the count that follows `stored`, for a schedule or a flow.
    #[doc(hidden)]
    pub fn following(stored: Option<Self>, at: Timestamp, tasks: TaskCounts) -> Self {
        let revision = stored.map_or(1, |stored| stored.revision.saturating_add(1));
        Self { revision, at, started_at: stored.map_or(at, |stored| stored.started_at), is_halted: false, tasks }
    }
}

impl Extensible for ArrayProgress {
    const LAST_UNSORTED_FIELD: &'static str = "tasks";
}

/// Checks the fields of an array's spec that other jobs do not have.
///
/// # Errors
/// The first invalid field, with its allowed values.
pub(crate) fn validate(spec: &Spec) -> Result<(), InvalidField> {
    let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
    let Some(array) = &spec.array else {
        return match (spec.parallel, &spec.halt) {
            (None, None) => Ok(()),
            (Some(_), _) => wrong("parallel", "is allowed only with array"),
            (None, Some(_)) => wrong("halt", "is allowed only with array"),
        };
    };
    if array.tasks_per_job.is_some_and(|tasks| !(1..=MAX_TASKS_PER_JOB).contains(&tasks)) {
        return Err(InvalidField::new("array.tasks_per_job", format!("must be from 1 to {MAX_TASKS_PER_JOB}")));
    }
    let tasks = array.numbers()?.len();
    if tasks == 0 {
        return wrong("array", "must have 1 or more tasks");
    }
    if array.lines.len() > MAX_TASKS {
        return Err(InvalidField::new("array.lines", format!("must have at most {MAX_TASKS} lines")));
    }
    if array.tasks_per_job() > 1 {
        validate_shared_job(spec)?;
    }
    if array.lines.iter().any(|line| line.contains('\0')) {
        return wrong("array.lines", "must not contain a NUL character");
    }
    if let Some(line) = repeated_cached_line(spec, &array.lines) {
        let line: String = line.chars().take(100).collect();
        let message = format!("must differ with `cache`, or they would share one result, but `{line}` is repeated");
        return Err(InvalidField::new("array.lines", message));
    }
    if spec.parallel == Some(0) {
        return wrong("parallel", "must be 1 or more");
    }
    if let Some(Err(expected)) = spec.halt.as_ref().map(|halt| halt.parse::<Halt>()) {
        return wrong("halt", expected);
    }
    // Each task must be a valid job, too.
    let longest = array.lines.iter().map(String::len).max().unwrap_or_default().max(MAX_NUMBERS_TEXT);
    let largest = |text: &str| text.len() + text.matches("{}").count().saturating_mul(longest);
    if spec.name.as_ref().is_some_and(|name| largest(name) > MAX_NAME_BYTES) {
        return wrong("name", "must have at most 256 bytes in each task");
    }
    let payload = spec.payload.as_ref().map(Value::to_string);
    let of_columns =
        |text: &str| (text.matches(COLUMN_PREFIX).count() + path_parts_in(text).count()).saturating_mul(longest);
    let bytes = texts_with_input(spec).chain(&payload).map(|text| largest(text).saturating_add(of_columns(text)));
    let bytes = bytes.fold(spec.name.as_deref().map_or(0, of_columns).saturating_add(longest), usize::saturating_add);
    if bytes > MAX_SPEC_BYTES {
        return wrong("array.lines", "are too long: each task must fit into 1 MiB after `{}` was replaced");
    }
    if spec.stdin.as_ref().is_some_and(|stdin| stdin.0.len().saturating_mul(tasks) > MAX_STDIN_BYTES) {
        return wrong("stdin", "is too large: each task gets a copy, and all copies together must fit into 256 MiB");
    }
    Ok(())
}

/// Returns a line that would give several tasks one cache key. They would all reuse the result of one earlier task.
pub fn repeated_cached_line<'a>(spec: &Spec, lines: impl IntoIterator<Item = &'a String>) -> Option<&'a String> {
    let has_number = |text: &String| text.contains("{#}") || text.contains("FLOCKWORK_TASK");
    if !spec.cache || spec.command.iter().chain(spec.env.values()).any(has_number) {
        return None;
    }
    let mut seen = BTreeSet::new();
    lines.into_iter().find(|line| !seen.insert(*line))
}

/// The texts of a spec that can get the input of a task, except for the name and the payload.
fn texts_with_input(spec: &Spec) -> impl Iterator<Item = &String> {
    let texts = spec.command.iter().chain(spec.env.values()).chain(spec.require.values());
    let of_whole_job = texts_of_whole_job(spec).map(|(_, text)| text);
    let of_whole_job = of_whole_job.filter(|text| has_line(text) || text.contains(COLUMN_PREFIX));
    texts.chain(spec.files_in.keys()).chain(&spec.data).chain(&spec.files_out).chain(of_whole_job)
}

/// Checks that each of the inputs has all columns that the spec names.
fn validate_columns(spec: &Spec, inputs: &[String]) -> Result<(), InvalidField> {
    let payload = spec.payload.as_ref().map(Value::to_string);
    let texts = texts_with_input(spec).chain(&spec.name).chain(&payload);
    let columns: BTreeSet<&str> = texts.flat_map(|text| columns_in(text)).collect();
    for (at, input) in inputs.iter().enumerate().filter(|_| !columns.is_empty()) {
        let row = Row::parse(input).unwrap_or_default();
        let present: BTreeSet<&str> = row.0.iter().map(|(name, _)| name.as_str()).collect();
        if let Some(missing) = columns.difference(&present).next() {
            let message = format!("must be JSON objects with the field `{missing}`, but line {} is not", at + 1);
            return Err(InvalidField::new("array.lines", message));
        }
    }
    Ok(())
}

/// Checks the fields that the tasks of one job share.
fn validate_shared_job(spec: &Spec) -> Result<(), InvalidField> {
    let wrong = |field: &str, message: &str| {
        let message = format!("{message} if each job runs several tasks");
        Err(InvalidField::new(field, message))
    };
    if spec.driver != Driver::Process {
        return wrong("driver", "must be \"process\"");
    }
    if spec.stdin.is_some() {
        return wrong("stdin", "must be absent");
    }
    let is_different = |text: &String| fill_text(text, "", "") != *text;
    let texts = [
        ("require", spec.require.values().any(is_different)),
        ("files_in", spec.files_in.keys().any(is_different)),
        ("files_out", spec.files_out.iter().any(is_different)),
    ];
    texts
        .into_iter()
        .find(|(_, is_different)| *is_different)
        .map_or(Ok(()), |(field, _)| wrong(field, "must not contain {} or {#}"))
}

/// The [memory](Spec::memory_bytes) for the specs of an array's tasks, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct TaskMemory {
    /// The memory for the task with the longest input.
    pub largest: usize,
    /// The memory for all tasks together.
    pub total: usize,
}

/// Checks the specs of the tasks of a new array, because their texts are known only when `{}` is replaced.
///
/// # Errors
/// The first invalid field.
pub fn validate_tasks(spec: &Spec) -> Result<TaskMemory, InvalidField> {
    let Some(array) = &spec.array else { return Ok(TaskMemory::default()) };
    // `validate` leaves this out, because version 0.2.0 has stored such arrays.
    let is_of_task = |(field, text): &(&str, &String)| match *field {
        "cwd" => differs_between_tasks(text),
        _ => has_placeholder(text),
    };
    if let Some((field, _)) = texts_of_whole_job(spec).find(is_of_task).filter(|_| array.tasks_per_job() > 1) {
        return Err(InvalidField::new(field, "must not contain {} or {#} if each job runs several tasks"));
    }
    let (jobs, template) = (array.jobs()?, template(spec).with_work_of_task(0));
    let last = jobs.numbers.last().copied().unwrap_or_default();
    // Numbers are equally valid, so one is enough.
    let number = [last.to_string()];
    let inputs = if array.lines.is_empty() { &number[..] } else { &array.lines };
    validate_columns(spec, inputs)?;
    // Either part of a path can be as long as the line.
    let parts = if has_path_parts(spec) { 2 } else { 1 };
    let memory_with =
        |input_bytes: usize| task_spec(&template, last, &vec!["x".repeat(input_bytes); parts].join("/")).memory_bytes();
    let lengths = || inputs.iter().map(String::len);
    let total = memory_with(lengths().sum::<usize>().div_ceil(inputs.len())) * jobs.numbers.len().max(inputs.len());
    if total > MAX_TASK_BYTES {
        let message = format!("has too many tasks for so long a spec: together at most {} GiB", MAX_TASK_BYTES >> 30);
        return Err(InvalidField::new("array", message));
    }
    let largest = memory_with(lengths().max().unwrap_or_default());
    // These fields are equal in all tasks, and can be large.
    let mut template = Spec { stdin: None, ..template };
    template.files_from.retain(|path, _| has_placeholder(path));
    template.source_groups.clear();
    template.after.retain(|after| template.files_from.values().any(|job| *job == after.job));
    inputs.iter().try_for_each(|input| task_spec(&template, last, input).validate())?;
    Ok(TaskMemory { largest, total })
}

/// Returns the common part of all tasks: the spec of the array without the fields that concern the array as a whole.
pub fn template(array: &Spec) -> Spec {
    let mut without_lines = Spec { array: None, ..array.clone() };
    without_lines.hook_scripts.clear();
    // The array waits for other jobs. Its tasks name only those whose files they get.
    let sources = array.after.iter().filter(|after| array.sources().any(|job| job == after.job));
    let after = sources.map(|after| Dependency { condition: Condition::Ended, ..*after }).collect();
    Spec {
        after,
        halt: None,
        on_end: None,
        on_failure: None,
        hold: false,
        parallel: None,
        key: None,
        delay: None,
        total_timeout: None,
        submitted_from: None,
        ..without_lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(range: &str, lines: &[&str]) -> Array {
        let range = Some(range.to_owned()).filter(|range| !range.is_empty());
        Array { range, lines: lines.iter().map(|line| (*line).to_owned()).collect(), tasks_per_job: None }
    }

    #[test]
    fn number_of_a_task_leads_to_its_job() {
        let positions = |tasks_per_job| {
            let jobs = Array { tasks_per_job, ..Array::of_range("1-5:2,7-8") }.jobs().unwrap();
            (0..10).filter_map(|number| Some((number, jobs.position_of(number)?))).collect::<Vec<_>>()
        };
        assert_eq!(positions(None), [(1, 0), (3, 1), (5, 2), (7, 3), (8, 4)]);
        assert_eq!(positions(Some(2)), [(1, 0), (3, 0), (5, 1), (7, 1), (8, 2)]);
    }

    #[test]
    fn ranges_are_read_and_written() {
        assert_eq!(array("8-10,3,0-4:2", &[]).numbers(), Ok(vec![0, 2, 3, 4, 8, 9, 10]));
        assert_eq!(array("", &["a", "b"]).numbers(), Ok(vec![1, 2]));
        assert_eq!(range_text(&[0, 2, 3, 4, 8]), "0,2-4,8");
        for wrong in ["", "a", "3-1", "1-9:0", "1,", "1-65537", "0-4294967295", "-1"] {
            assert!(Array::of_range(wrong).numbers().is_err(), "{wrong}");
        }
        assert!(array("1-3", &["a", "b"]).numbers().unwrap_err().message.contains("3 numbers for 2 lines"));
        assert_eq!(array("1-3", &["a", "b", "c"]).filtered(|number| number != 2), Ok(array("1,3", &["a", "c"])));
    }

    #[test]
    fn one_job_can_run_several_tasks() {
        let lines = ["a", "b", "c", "d", "e"].map(str::to_owned).to_vec();
        let array = Array { lines, tasks_per_job: Some(2), ..Array::of_range("1-3,10-30:20") };
        assert_eq!(array.numbers(), Ok(vec![1, 3, 30]));
        let spec = Spec { name: Some("t {}".into()), array: Some(Box::new(array.clone())), ..Spec::default() };
        let second = array.jobs().unwrap().spec(&array, &template(&spec), 1);
        assert_eq!(second.name.as_deref(), Some("t 3-10"));
        assert_eq!(second.array.unwrap().tasks(), Ok(vec![(3, "c".into()), (10, "d".into())]));
        let kept = array.filtered(|number| number != 3).unwrap();
        assert_eq!((kept.range.as_deref(), kept.lines.concat()), (Some("1-2,30"), "abe".to_owned()));
        assert_eq!(kept.numbers(), Ok(vec![1, 30]));
    }

    #[test]
    fn large_array_has_few_jobs() {
        let mut array = Array::of_range("1-1000000");
        assert_eq!(array.numbers().unwrap_err().field, "array.range");
        array.choose_tasks_per_job();
        let jobs = array.jobs().unwrap();
        assert_eq!((jobs.numbers.len(), jobs.numbers[1], jobs.numbers[9_999]), (10_000, 101, 999_901));
        assert_eq!(array.of_jobs(&jobs, 9_999..10_000).range.as_deref(), Some("999901-1000000"));
        assert_eq!(array.filtered(|number| number > 500).unwrap().range.as_deref(), Some("501-1000000"));
        for wrong in ["1-4000000000", "5-100000,1-9"] {
            let array = Array { tasks_per_job: Some(MAX_TASKS_PER_JOB), ..Array::of_range(wrong) };
            assert_eq!(array.numbers().unwrap_err().field, "array.range", "{wrong}");
        }
    }

    #[test]
    fn tasks_of_one_job_share_its_fields() {
        let spec: Spec = serde_json::from_value(serde_json::json!({
            "command": ["true"], "env": {"A": "{}"}, "array": {"range": "1-9", "tasks_per_job": 3}
        }))
        .unwrap();
        assert_eq!(validate(&spec), Ok(()));
        let with = |field: &str, value: Value| -> Spec {
            let mut json = serde_json::to_value(&spec).unwrap();
            json[field] = value;
            serde_json::from_value(json).unwrap()
        };
        let wrong = [
            ("stdin", "x".into()),
            ("require", serde_json::json!({"node": "{}"})),
            ("files_out", serde_json::json!(["{#}.txt"])),
            ("driver", "container".into()),
        ];
        for (field, value) in wrong {
            assert_eq!(validate(&with(field, value)).unwrap_err().field, field);
        }
        let none = with("array", serde_json::json!({"range": "1-9", "tasks_per_job": 0}));
        assert_eq!(validate(&none).unwrap_err().field, "array.tasks_per_job");
    }

    #[test]
    fn tasks_cannot_be_too_large_together() {
        let refused = |range: &str, bytes: usize| {
            let env = [("A".to_owned(), "x".repeat(bytes))].into();
            let array = Some(Box::new(array(range, &[])));
            validate_tasks(&Spec { command: vec!["true".into()], env, array, ..Spec::default() }).is_err()
        };
        assert_eq!(
            [refused("1-65536", 10_000), refused("1-65536", 20_000), refused("1-1000", 20_000)],
            [false, true, false]
        );
    }

    #[test]
    fn placeholders_cannot_make_a_task_too_large() {
        let many = "{}".repeat(20_000);
        let line = "x".repeat(1_000);
        let spec = |field: &str| -> Spec {
            let mut spec = serde_json::json!({"command": ["true"], "array": {"lines": [line]}});
            spec[field] = match field {
                "command" | "files_out" => serde_json::json!([many]),
                _ => serde_json::json!({"a": many}),
            };
            serde_json::from_value(spec).unwrap()
        };
        for field in ["command", "files_out", "env", "require", "payload"] {
            assert_eq!(validate(&spec(field)).unwrap_err().field, "array.lines", "{field}");
        }
    }

    #[test]
    fn halt_rules_apply_from_their_limit_on() {
        let tasks = |failed, succeeded| TaskCounts { failed, succeeded, pending: 10 - failed, ..TaskCounts::default() };
        let applies = |rule: &str, counts| rule.parse::<Halt>().unwrap().applies(&counts);
        assert!(applies("now,fail=2", tasks(2, 0)) && !applies("now,fail=2", tasks(1, 5)));
        assert!(applies("soon,fail=20%", tasks(2, 0)) && !applies("soon,fail=20%", tasks(1, 0)));
        assert!(applies("now,success=1", tasks(0, 1)) && !applies("now,success=1", tasks(9, 0)));
        for wrong in ["fail=1", "now,fail=0", "later,fail=1", "now,fail=101%", "now,success=5%", "now,done=1"] {
            assert!(wrong.parse::<Halt>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn task_gets_its_input_in_every_text() {
        let spec = Spec {
            command: vec!["gzip".into(), "in/{}".into(), "{#}.gz".into(), "{name}".into()],
            name: Some("zip {}".into()),
            env: [("FILE".into(), "{}".into())].into(),
            payload: Some(serde_json::json!({"file": ["{}"]})),
            key: Some("once".into()),
            array: Some(Box::new(array("", &["x", "a {#} b"]))),
            parallel: Some(3),
            ..Spec::default()
        };
        let task = task_spec(&template(&spec), 2, &spec.array.as_ref().unwrap().input(1, 2));
        assert_eq!(task.command, ["gzip", "in/a {#} b", "2.gz", "{name}"]);
        assert_eq!((task.name.as_deref(), task.env["FILE"].as_str()), (Some("zip a {#} b"), "a {#} b"));
        assert_eq!((task.env["FLOCKWORK_TASK"].as_str(), &task.payload.unwrap()["file"][0]), ("2", &"a {#} b".into()));
        assert_eq!((task.key, task.array, task.parallel), (None, None, None));
    }

    #[test]
    fn line_is_text_in_the_paths_of_files() {
        let file = crate::file::FileContent::Pieces(Vec::new()).reference();
        let spec = |line: &str| Spec {
            files_in: [("{}".into(), file), ("all/".into(), file)].into(),
            files_out: vec!["{}/*.gz".into()],
            array: Some(Box::new(array("", &[line]))),
            ..Spec::default()
        };
        let task = task_spec(&template(&spec("x")), 1, "./a [1]/");
        assert_eq!(task.files_in.into_keys().collect::<Vec<_>>(), ["a [1]", "all/"]);
        assert_eq!(task.files_out, [r"a \[1\]/*.gz"]);
    }

    #[test]
    fn long_range_may_repeat_only_some_numbers() {
        let ranges = ["1,1,1".to_owned(), "1-5000,4000-9000".to_owned(), ["1-256"; 256].join(",")];
        assert_eq!(ranges.map(|range| Array::of_range(range).has_many_repeats()), [false, false, true]);
    }
}
