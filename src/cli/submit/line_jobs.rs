//! `submit --job-per-line` creates a job for each line of a file, instead of one array.
//!
//! - The specs are exactly those of `submit -a` in version 0.1.0. So with the same `--key`, the jobs have the same ids.
//! - `submit -a FILE --key K` first searches for such jobs, because an array would run all their lines again.

use std::time::Duration;

use flockwork_model::array::{fill_text, has_line, task_spec};
use flockwork_model::spec::{Spec, Stdin};
use flockwork_views::JobView;
use futures_util::future::join_all;
use serde_json::Value;

use super::lines::has_line_in_option;
use crate::client::Client;
use crate::output::error::Failure;
use crate::output::render::note;
use crate::submit::earlier_specs::job_with_key;
use crate::submit::job_options::check;

/// The maximum number of lines whose jobs are searched. Each takes one request. A single line is too few, because the
/// first jobs may have expired, and the last lines may be new.
const MAX_SEARCHED_LINES: usize = 32;

/// How long the search may delay a submit.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the standard input of the jobs, if it is text.
fn input_text(template: &Spec) -> Option<&str> {
    str::from_utf8(&template.stdin.as_ref()?.0).ok()
}

/// Returns a spec for each line that is not blank.
pub(super) fn specs(template: &Spec, lines: &[String]) -> Result<Vec<Value>, Failure> {
    let checked = |at: usize| {
        let spec = spec_of_line(template, lines, at);
        check(&spec)?;
        Ok(serde_json::to_value(&spec)?)
    };
    (0..lines.len()).filter(|at| !lines[*at].trim().is_empty()).map(checked).collect()
}

/// Returns the spec for the line with the index `at`.
fn spec_of_line(template: &Spec, lines: &[String], at: usize) -> Spec {
    let (line, number) = (&lines[at], u32::try_from(at + 1).unwrap_or(u32::MAX));
    let fill = |text: &str| fill_text(text, line, &number.to_string());
    let mut spec = task_spec(template, number, line);
    // Only tasks get variables with their line and number.
    spec.env = template.env.iter().map(|(name, value)| (fill(name), fill(value))).collect();
    spec.key = template.key.as_ref().map(|key| format!("{key}/{number}"));
    if let Some(text) = input_text(template) {
        spec.stdin = Some(Stdin(fill(text).into_bytes()));
    }
    let texts = template.command.iter().chain(template.env.values()).map(String::as_str);
    if !texts.chain(input_text(template)).any(has_line) && !has_line_in_option(template) {
        spec.command.push(line.clone());
    }
    spec
}

/// Whether an earlier submit with the key of `template` has created a job for each line, and no array.
///
/// If the cluster cannot tell, prints a warning and returns `false`: a submit must also work in a network partition.
pub(super) async fn were_submitted(client: &Client, template: &Spec, lines: &[String]) -> bool {
    let searched = tokio::time::timeout(SEARCH_TIMEOUT, search(client, template, lines)).await;
    let reason = match searched {
        Ok(Ok(found)) => return found,
        Ok(Err(failure)) => failure.message,
        Err(_) => "no answer in time".to_owned(),
    };
    note(&format!("warning: cannot check whether this --key already has a job for each line: {reason}"));
    false
}

async fn search(client: &Client, template: &Spec, lines: &[String]) -> Result<bool, Failure> {
    if job_with_key_of(client, template).await?.is_some() {
        return Ok(false);
    }
    let has_job = async |at: usize| {
        let spec = spec_of_line(template, lines, at);
        // Other forms of `submit` also create keys that end with a number.
        let is_of_line = |job: JobView| job.spec.array.is_none() && job.spec.command == spec.command;
        Ok(job_with_key_of(client, &spec).await?.is_some_and(is_of_line))
    };
    let answers: Vec<Result<bool, Failure>> = join_all(searched_lines(lines.len()).map(has_job)).await;
    if answers.iter().any(|answer| matches!(answer, Ok(true))) {
        return Ok(true);
    }
    answers.into_iter().find(Result::is_err).unwrap_or(Ok(false))
}

/// Returns the indexes of the first line, the last one, and others at equal distances.
fn searched_lines(lines: usize) -> impl Iterator<Item = usize> {
    let count = lines.min(MAX_SEARCHED_LINES);
    (0..count).map(move |step| step * (lines - 1) / (count - 1).max(1))
}

async fn job_with_key_of(client: &Client, spec: &Spec) -> Result<Option<JobView>, Failure> {
    match &spec.key {
        Some(key) => job_with_key(client, key, spec.queue.as_ref().map(|queue| &*queue.name)).await,
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_covers_short_files_and_both_ends_of_long_ones() {
        let searched = |lines| searched_lines(lines).collect::<Vec<_>>();
        assert_eq!((searched(0), searched(1), searched(3)), (vec![], vec![0], vec![0, 1, 2]));
        let long = searched(1_000);
        assert_eq!((long.len(), long[0], long[1], long[31]), (32, 0, 32, 999));
    }
}
