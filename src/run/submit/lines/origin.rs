//! Remembers the file of `--table` or `--arg-file`, so that a retry with today's files does not run rows that are gone from it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::{printable, shortened};
use flockwork_client::settings::text;
use flockwork_io::private;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{CacheKey, JobState};
use flockwork_views::JobView;
use flockwork_workspace::input_files::{notes_file, tasks_in};
use serde::{Deserialize, Serialize};

use super::columns::names_in;
use super::not_blank;
use super::table::Table;
use crate::submit::args::SubmitArgs;

/// The kind of the notes.
const LISTS: &str = "lists";

/// The number of submits that the notes of one directory keep.
const MAX_LISTS: usize = 256;

/// The file from which a submit has read its rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListOrigin {
    file: String,
    /// For a table, the columns that the command names. They decide which line is the header.
    columns: Option<BTreeSet<String>>,
    rows: CacheKey,
    jobs: Vec<ObjectId>,
}

impl ListOrigin {
    /// Takes the arguments as they were typed. Returns `None` if the rows cannot be read again.
    pub(in crate::submit) fn of(typed: &SubmitArgs, lines: &[String]) -> Option<Self> {
        let file = typed.table.as_ref().or(typed.arg_file.as_ref())?;
        if file == "-" || file.starts_with("/dev/") || file.starts_with("/proc/") || !Path::new(file).is_file() {
            return None;
        }
        let mut options = typed.options.clone();
        let mut texts = typed.command.clone();
        texts.extend(options.texts_mut().map(|text| text.clone()));
        let names = texts.iter().flat_map(|text| names_in(text).map(|(_, name)| name.to_lowercase()));
        let columns = typed.table.is_some().then(|| names.collect());
        Some(Self { file: file.clone(), columns, rows: CacheKey::of(&rows_in(lines)), jobs: Vec::new() })
    }

    pub(in crate::submit) fn remember(self, jobs: &[ObjectId]) {
        let mut all = Self::remembered();
        all.insert(0, Self { jobs: jobs.to_vec(), ..self });
        all.truncate(MAX_LISTS);
        if let (Some(file), Ok(json)) = (notes_file(LISTS), serde_json::to_vec(&all)) {
            // A command must also work without a state directory.
            let _ = private::replace(&file, &json);
        }
    }

    fn remembered() -> Vec<Self> {
        let json = notes_file(LISTS).and_then(|file| fs::read(file).ok());
        serde_json::from_slice(&json.unwrap_or_default()).unwrap_or_default()
    }

    /// Fails if a retry of these jobs would run a row that is no longer in its file. Returns remarks about other edits.
    pub async fn check_retry(client: &Client, old: &[JobView]) -> Result<BTreeSet<String>, Failure> {
        let (all, mut remarks) = (Self::remembered(), BTreeSet::new());
        for job in old {
            let Some(list) = Self::find(&all, client, job).await else { continue };
            let lines = list.read()?;
            let (file, rows) = (printable(&list.file), rows_in(&lines));
            if CacheKey::of(&rows) == list.rows {
                continue;
            }
            if let Some(row) = first_missing_row(client, job, &rows).await? {
                let message =
                    format!("the retry would run a row that is no longer in {file}: {}", shortened(&row, 200));
                return Err(Failure::usage(message).with_hint(
                    "repeat your `flockwork submit` with --cache: it skips the rows that have succeeded with --cache \
                     and the same files",
                ));
            }
            remarks.insert(format!(
                "{file} has changed, but a retry runs no new rows; for those, repeat your `flockwork submit` with --cache"
            ));
        }
        Ok(remarks)
    }

    /// Finds the list of a job or of its first run, if the file still exists.
    async fn find<'a>(all: &'a [Self], client: &Client, job: &JobView) -> Option<&'a Self> {
        let (mut id, mut earlier) = (job.array.unwrap_or(job.id), job.array.or(job.retry_of));
        loop {
            if let Some(list) = all.iter().find(|list| list.jobs.contains(&id)) {
                return Path::new(&list.file).is_file().then_some(list);
            }
            let job = client.job(earlier.filter(|_| !all.is_empty())?).patient().await.ok()?;
            (id, earlier) = (job.id, job.array.or(job.retry_of));
        }
    }

    fn read(&self) -> Result<Vec<String>, Failure> {
        let content = text::read(&self.file, text::LIST)?.text()?;
        let Some(columns) = &self.columns else { return Ok(content.lines().map(str::to_owned).collect()) };
        let table = Table::parse(&content, columns, usize::MAX);
        Ok(table.map_err(|why| Failure::usage(format!("--table {}: {why}", self.file)))?.lines())
    }
}

fn rows_in(lines: &[String]) -> BTreeSet<&str> {
    not_blank(lines).collect()
}

/// The first row that a retry of the job would run, and that is not among `rows`.
async fn first_missing_row(client: &Client, job: &JobView, rows: &BTreeSet<&str>) -> Result<Option<String>, Failure> {
    if !job.is_array() {
        return Ok(job.input().filter(|row| !rows.contains(*row)).map(str::to_owned));
    }
    let mut missing = tasks_in(job.spec.array.as_deref())?;
    missing.retain(|(_, row)| !rows.contains(row.as_str()));
    let mut done = BTreeSet::new();
    if !missing.is_empty() && job.state != JobState::Succeeded {
        client.tasks(job.id).in_state(JobState::Succeeded).for_each(|task| done.extend(task.number)).await?;
    }
    Ok(missing.into_iter().find(|(number, _)| !done.contains(number)).map(|(_, row)| row))
}
