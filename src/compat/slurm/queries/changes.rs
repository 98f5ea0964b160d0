//! `scontrol hold`, `release` and `update` change jobs that have not ended.

use flockwork_client::http::Client;
use flockwork_client::http::endpoints::jobs::limit_as_json;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::session::Session;
use serde_json::{Map, Value};

use super::job_rows::find;
use super::listing::unknown_job;
use crate::slurm::numbers::{job_names, with_numbers};
use crate::slurm::values::time_limit;

/// Holds or releases all these jobs that allow it. Fails with the reason of the last one that does not.
pub(super) async fn hold(session: &Session, jobs: &[&str], is_held: bool) -> Outcome {
    let jobs: Vec<&str> = jobs.iter().copied().filter(|word| !["job", "jobid"].contains(word)).collect();
    let (client, jobs, mut outcome) = (session.client()?, job_names(&jobs)?, Ok(exit::SUCCESS));
    for name in jobs.iter().flat_map(|job| job.path_names()) {
        if let Err(failure) = client.set_paused(&name, is_held).await {
            outcome = Err(with_numbers(failure, &jobs));
        }
    }
    outcome
}

/// `words` are the arguments after `update`, such as `JobId=17 TimeLimit=+30`.
pub(super) async fn update(session: &Session, words: &[String]) -> Outcome {
    let (mut jobs, mut values, mut words) = (Vec::new(), Vec::new(), words.iter());
    while let Some(word) = words.next() {
        let pair = word.split_once('=').or_else(|| Some((word, words.next()?)));
        let (name, value) = pair.ok_or_else(|| Failure::usage(format!("`{word}` is not NAME=VALUE")))?;
        match name.to_ascii_lowercase().as_str() {
            "job" | "jobid" => jobs.extend(job_names(&[value])?),
            _ => values.push((name, value)),
        }
    }
    if jobs.is_empty() || values.is_empty() {
        return Err(Failure::usage("only jobs can be updated")
            .with_hint("for example: scontrol update JobId=17 TimeLimit=2:00:00"));
    }
    let client = session.client()?;
    for job in jobs.iter().flat_map(|job| job.path_names()) {
        let mut body = Map::new();
        for (name, value) in &values {
            let (field, value) = field_of(&client, &job, name, value).await?;
            body.insert(field.to_owned(), value);
        }
        client.update(&job, &Value::Object(body)).await.map_err(|failure| with_numbers(failure, &jobs))?;
    }
    Ok(exit::SUCCESS)
}

/// Returns the field of the spec for a setting of Slurm, and its new value.
async fn field_of(client: &Client, job: &str, name: &str, value: &str) -> Result<(&'static str, Value), Failure> {
    let wrong = |why: &str| Failure::usage(format!("{name}={value}: {why}"));
    let number = || value.parse::<i32>().map_err(|_| wrong("it must be a whole number"));
    match name.trim_end_matches(['+', '-']).to_ascii_lowercase().as_str() {
        "timelimit" => {
            let given = time_limit(value.trim_start_matches(['+', '-'])).map_err(|why| wrong(&why))?;
            let has_sign = |sign| name.ends_with(sign) || value.starts_with(sign);
            if !has_sign('+') && !has_sign('-') {
                return Ok(("timeout", limit_as_json(given)));
            }
            let found = find(client, job).await?.ok_or_else(unknown_job)?;
            let (present, step) =
                found.spec.timeout.zip(given).ok_or_else(|| wrong("only a time limit can be moved, by a time"))?;
            let moved = if has_sign('+') { present.checked_add(step) } else { present.checked_sub(step) };
            Ok(("timeout", limit_as_json(Some(moved.ok_or_else(|| wrong("no time would be left"))?))))
        }
        "arraytaskthrottle" => Ok(("parallel", Some(number()?).filter(|most| *most != 0).into())),
        "priority" if number()? == 0 => Err(wrong("`scontrol hold` holds a job, and Nice=0 removes its priority")),
        "priority" => Ok(("priority", number()?.into())),
        "nice" => Ok(("priority", number()?.saturating_neg().into())),
        _ => Err(wrong("flockwork can change TimeLimit, ArrayTaskThrottle, Priority and Nice")),
    }
}
