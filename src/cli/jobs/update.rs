//! `flockwork update`, `pause` and `resume` change jobs after their submit.

use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::http::call::Call;
use flockwork_client::http::endpoints::jobs::limit_as_json;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, printable};
use flockwork_client::session::Session;
use flockwork_model::job::WaitingFor;
use flockwork_model::time::duration;
use flockwork_views::{JobView, Word};
use serde_json::{Map, Value};

use super::JobArgs;

/// How long a node may take to keep all tasks of an array.
const KEEP_TIMEOUT: Duration = Duration::from_secs(600);

/// `flockwork update`.
#[derive(Debug, Clone, Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    values: NewValues,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true)]
struct NewValues {
    /// New priority. If an administrator sets one above 0, the job passes the jobs of other people
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    priority: Option<i32>,
    /// New time limit for each attempt, also for one that runs; it counts from the start of the attempt
    #[arg(long, value_name = "TIME|none", allow_hyphen_values = true, value_parser = time_limit)]
    timeout: Option<Value>,
    /// New time limit for the whole job; it counts from the submit
    #[arg(long, value_name = "TIME|none", allow_hyphen_values = true, value_parser = time_limit)]
    total_timeout: Option<Value>,
    /// How many tasks of an array may run at once; those that run continue
    #[arg(long, value_name = "N|none", allow_negative_numbers = true, value_parser = number_limit)]
    parallel: Option<Value>,
    /// Keep the job with its tasks, steps and files for at least this long from now; also after its end
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    #[arg(conflicts_with_all = ["priority", "timeout", "total_timeout", "parallel"])]
    ttl: Option<Duration>,
}

fn time_limit(text: &str) -> Result<Value, String> {
    match (text != "none").then(|| duration::parse(text)).transpose()? {
        Some(Duration::ZERO) => Err("it must be longer than zero; `none` removes the limit".to_owned()),
        limit => Ok(limit_as_json(limit)),
    }
}

fn number_limit(text: &str) -> Result<Value, String> {
    match text.parse::<u32>() {
        _ if text == "none" => Ok(Value::Null),
        Ok(number @ 1..) => Ok(number.into()),
        Ok(0) | Err(_) => Err("it must be 1 or more, or `none`; `flockwork pause` starts no more tasks".to_owned()),
    }
}

pub(crate) async fn update(session: &Session, args: &UpdateArgs) -> Outcome {
    let NewValues { priority, timeout, total_timeout, parallel, ttl } = args.values.clone();
    if ttl.is_some() {
        let body = serde_json::json!({"ttl": limit_as_json(ttl)});
        let date = |job: &JobView| job.kept_until.map(|at| format!("kept until {at}")).unwrap_or_default();
        let keeping =
            send(session, &args.job, Intent::Keep, date, |client, id| client.update(id, &body).within(KEEP_TIMEOUT));
        return keeping.await;
    }
    let values = [
        ("priority", priority.map(Value::from)),
        ("timeout", timeout),
        ("total_timeout", total_timeout),
        ("parallel", parallel),
    ];
    let body: Map<_, _> = values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let text = |(name, value): (&String, &Value)| match value {
        Value::Null => format!("no {name}"),
        Value::String(time) => format!("{name} {time}"),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => format!("{name} {value}"),
    };
    let changes = format!("{}; ", body.iter().map(text).collect::<Vec<_>>().join(", "));
    let body = Value::Object(body);
    let describe = |job: &JobView| format!("{changes}{}", job.reason);
    send(session, &args.job, Intent::Change, describe, |client, id| client.update(id, &body)).await
}

pub(crate) async fn pause(session: &Session, args: &JobArgs, is_paused: bool) -> Outcome {
    // The owner has not yet looked for a node, so it does not know whether the job must wait.
    let describe = |job: &JobView| match job.waiting_for {
        Some(Word::Known(WaitingFor::Resources)) => "resumed".to_owned(),
        _ => job.reason.clone(),
    };
    send(session, args, Intent::Change, describe, |client, id| client.set_paused(id, is_paused)).await
}

/// Returns the jobs that an argument names. `last` is all that was submitted last: a whole flow, or all arrays of a list.
async fn named_jobs(session: &Session, client: &Client, text: &str, intent: Intent) -> Result<Vec<String>, Failure> {
    let named = session.find(client, text, intent).await?;
    let mut ids =
        if intent == Intent::Keep { named.with_all_rows(&mut Works::new(client)).await? } else { named.ids() };
    if text == "last"
        && let [id] = ids.as_mut_slice()
        && let Some(flow) = client.job(&id).await?.flow
    {
        *id = flow.to_string();
    }
    Ok(ids)
}

/// Sends the request for each named job, and prints the job.
async fn send(
    session: &Session,
    args: &JobArgs,
    intent: Intent,
    describe: impl Fn(&JobView) -> String,
    request: impl for<'a> Fn(&'a Client, &str) -> Call<'a, JobView>,
) -> Outcome {
    let client = session.client()?;
    let (mut refusal, mut has_changed) = (None, false);
    for id in named_jobs(session, &client, &args.job, intent).await? {
        let answer = match with_spinner("changing the job", request(&client, &id).raw()).await {
            // The first arrays of a long list may have ended.
            Err(failure) if failure.kind == Kind::Refused => {
                refusal = Some(failure);
                continue;
            }
            answer => answer?,
        };
        has_changed = true;
        let job = answer.read()?;
        match session.printer.form {
            OutputForm::Table | OutputForm::Wide => {
                session.printer.line(&format!("{}  {}", job.id, printable(&describe(&job))))?;
            }
            OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
            OutputForm::Id => session.printer.line(&job.id.to_string())?,
        }
    }
    refusal.filter(|_| !has_changed).map_or(Ok(exit::SUCCESS), Err)
}
