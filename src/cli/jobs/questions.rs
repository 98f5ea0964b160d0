//! `flockwork where` and `flockwork explain` ask a node one question about a job, and print its answer.

use flockwork_client::http::Client;
use flockwork_client::http::call::Call;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::task_names::with_task_names;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::json_tables;
use flockwork_client::output::render::{OutputForm, write_stderr};
use flockwork_client::session::Session;
use serde_json::Value;

use super::JobArgs;

/// Follows the table of nodes in `explain`. It goes to standard error, because scripts may read that table to its end.
const FIT_LEGEND: &str = "
FITS: the node could run the job if it were idle. FREE: it has room now.
LOAD: how full the node is, of which OTHERS is caused by other programs.
";

pub(crate) async fn locate(session: &Session, args: &JobArgs) -> Outcome {
    show_answer(session, &args.job, |client, id| client.locate(id)).await
}

pub(crate) async fn explain(session: &Session, args: &JobArgs) -> Outcome {
    show_answer(session, &args.job, |client, id| client.explain(id)).await
}

/// Prints the answer of a node to a question about a job.
async fn show_answer<T>(session: &Session, job: &str, ask: for<'a> fn(&'a Client, &str) -> Call<'a, T>) -> Outcome {
    let client = session.client()?;
    let id = session.find_one(&client, job, Intent::Read).await?;
    let mut answer = ask(&client, &id).raw().await?;
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => {
            if let Ok(job) = client.job(&id).await
                && answer.body.is_object()
            {
                answer.body["id"] = job.shown_id().into();
                if let Some(Value::String(reason)) = answer.body.get_mut("reason") {
                    *reason = with_task_names(&client, &job, reason).await;
                }
            }
            describe_fields(&mut answer.body);
            session.printer.line(&json_tables::format_answer(session.printer, &answer.body))?;
            if answer.body["nodes"][0].get("fits").is_some() {
                write_stderr(FIT_LEGEND);
            }
        }
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Id => {
            let id = answer.body.get("id").and_then(Value::as_str).unwrap_or(&id);
            session.printer.line(id)?;
        }
    }
    Ok(exit::SUCCESS)
}

/// Adds the meaning to the values of `explain` that say nothing by themselves.
fn describe_fields(answer: &mut Value) {
    // The reason says the same in words.
    if let Some(fields) = answer.as_object_mut() {
        fields.remove("waiting_for");
        fields.remove("avoidance");
    }
    if let Some(count) = answer["ahead"].as_u64() {
        let jobs = if count == 1 { "job waits" } else { "jobs wait" };
        answer["ahead"] = format!("{count} {jobs} before this one at its owner").into();
    }
    if let (Some(name), Some(id)) = (answer["owner"]["name"].as_str(), answer["owner"]["node"].as_str()) {
        answer["owner"] = format!("{name} ({id}), which decides when and where the job runs").into();
    }
}
