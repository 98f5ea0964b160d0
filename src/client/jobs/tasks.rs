//! Reads the run that counts for each task of an array, with its input.

use std::collections::BTreeMap;

use flockwork_model::file::listed;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::work::{Reach, Row};
use flockwork_views::JobView;

use super::work::Works;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// A row of the table, without its result.
#[derive(Debug)]
pub struct Task {
    pub number: u32,
    /// The id of the job that counts, as commands accept it.
    pub id: String,
    /// The line of the task. `None` if the array has only numbers.
    pub input: Option<String>,
    pub state: JobState,
    /// `None` if the task was not created, or has expired.
    pub job: Option<JobView>,
    pub is_retry: bool,
    /// The array of that job, or the job itself if the task was retried alone.
    pub source: ObjectId,
}

/// Returns all tasks of an array. If it is a retry, these are the tasks of the first array.
pub async fn tasks_of(works: &mut Works<'_>, named: &JobView, needs_files: bool) -> Result<Vec<Task>, Failure> {
    let mut work = works.members(named, Reach::Retries).await?;
    if let Some(earlier) = work.expired_source() {
        note(&format!("warning: the array retries some tasks of {earlier}, whose other tasks have expired"));
    }
    let mut inputs = BTreeMap::new();
    for planned in work.arrays().into_iter().filter_map(|array| works.job(array)?.spec.array.as_ref()) {
        if !planned.lines.is_empty() && planned.tasks_per_job() == 1 {
            let lines = planned.tasks().map_err(|invalid| Failure::internal(invalid.to_string()))?;
            inputs.extend(lines.into_iter().map(|(number, line)| (number, line.into_owned())));
        }
    }
    let mut jobs = works.add_tasks(&mut work).await?;
    let rows = work.rows();
    note_rows(&rows, "a later retry of these tasks did not succeed, so their earlier success counts", |row| {
        row.counted() != row.newest()
    });
    note_rows(&rows, "warning: the retries of these tasks have not ended", |row| {
        row.runs().len() > 1 && !row.counted().state.is_terminal()
    });
    note_rows(&rows, "warning: newer runs of these tasks were removed, so their older files count", |row| {
        needs_files && row.for_fetch(named.id) != row.counted()
    });
    let task_of = |row: &Row| {
        let number = row.number?;
        let run = if needs_files { row.for_fetch(named.id) } else { row.counted() };
        Some(Task {
            number,
            id: run.shown_id(),
            input: inputs.remove(&number),
            state: run.state,
            job: jobs.remove(&run.job).or_else(|| works.job(run.job).cloned()),
            is_retry: row.runs().first() != Some(run),
            source: run.member,
        })
    };
    Ok(rows.iter().filter_map(task_of).collect())
}

fn note_rows(rows: &[Row], text: &str, is_meant: impl Fn(&Row) -> bool) {
    let numbers: Vec<u32> = rows.iter().filter(|row| is_meant(row)).filter_map(|row| row.number).collect();
    if let Some(numbers) = listed(numbers.iter().map(u32::to_string), numbers.len()) {
        note(&format!("{text}: {numbers}"));
    }
}

pub fn check_kind(job: &JobView) -> Result<(), Failure> {
    let id = job.short_id();
    let (what, hint) = if job.is_schedule() {
        ("is a schedule", format!("`flockwork ps {id}` lists its runs, and `flockwork job RUN` shows a result"))
    } else if !job.spec.steps.is_empty() {
        ("is a flow", format!("name one of its steps that is an array; `flockwork ps {id}` lists them"))
    } else if job.spec.array.as_ref().is_some_and(|array| array.tasks_per_job() > 1) {
        ("runs several tasks in each job", format!("such tasks have no results; try `flockwork logs {id}`"))
    } else if job.spec.array.is_none() {
        (
            "is a single job",
            format!("`flockwork job {id}` shows its result, and `flockwork fetch {id}` copies its files"),
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(Kind::Refused, format!("results needs an array with a job for each task, but {id} {what}"))
        .with_hint(hint))
}

/// Returns the number of each task of an array, with the job that has its row.
/// With `expects_ends`, a warning names the tasks that have not ended.
pub async fn counted_jobs(
    works: &mut Works<'_>,
    array: &JobView,
    expects_ends: bool,
) -> Result<Vec<(u32, JobView)>, Failure> {
    let tasks = tasks_of(works, array, true).await?;
    let retried: Vec<String> = tasks.iter().filter(|task| task.is_retry).map(|task| task.number.to_string()).collect();
    if let Some(numbers) = listed(retried.iter().cloned(), retried.len()) {
        note(&format!("these tasks were retried, so you get the files of their newest run: {numbers}"));
    }
    let failed: Vec<&Task> = tasks.iter().filter(|task| task.state == JobState::Failed).collect();
    if let Some(numbers) = listed(failed.iter().map(|task| task.number.to_string()), failed.len()) {
        note(&format!("warning: these tasks have failed, so their files may be incomplete: {numbers}"));
    }
    let open: Vec<&Task> = tasks.iter().filter(|task| !task.state.is_terminal() && !task.is_retry).collect();
    if expects_ends && let Some(numbers) = listed(open.iter().map(|task| task.number.to_string()), open.len()) {
        note(&format!("warning: these tasks have not ended: {numbers}; `fetch --follow` waits for their files"));
    }
    Ok(tasks.into_iter().filter_map(|task| Some((task.number, task.job?))).collect())
}
