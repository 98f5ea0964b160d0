//! `flockwork traces` sends a trace of each ended job to an OpenTelemetry collector.
//!
//! - The command is an ordinary client that follows the events of the cluster. So the nodes need no connection to the
//!   collector, and the command can itself run as a job.
//! - A trace has a span from the submit of the job to its end, one for the time in which the job waited, and one for
//!   each attempt, also on nodes that went down.
//! - The spans have the JSON form of OTLP over HTTP. Their ids are computed ([`flockwork_model::trace`]), so a collector
//!   can recognize a span that was sent twice.

mod collector;

use clap::{ArgMatches, Args};
use flockwork_model::attempt::Phase;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::trace::Span;
use flockwork_views::{AttemptView, JobView, Word};
use serde_json::{Value, json};

use self::collector::Collector;
use crate::client::Client;
use crate::client::events::Event;
use crate::output::error::{Failure, Outcome};
use crate::output::render::note;
use crate::session::Session;

/// The number of the newest jobs that are sent when the command starts, and after a gap in the events.
const NEWEST_JOBS: usize = 1_000;

/// The number of jobs in one request to the collector.
const MAX_JOBS_PER_REQUEST: usize = 100;

/// The kind of a span that is neither a request nor an answer.
const INTERNAL: u32 = 1;

/// The status of a span that failed.
const ERROR: u32 = 2;

/// `flockwork traces`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TracesArgs {
    /// Address of the collector for OTLP over HTTP, such as http://localhost:4318
    #[arg(value_name = "URL", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    collector: Option<String>,
    /// Headers for the collector, separated by commas
    #[arg(
        long,
        value_name = "NAME=VALUE,...",
        env = "OTEL_EXPORTER_OTLP_HEADERS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    headers: Vec<String>,
}

pub(crate) async fn traces(session: &Session, args: &TracesArgs, matches: &ArgMatches) -> Outcome {
    let client = session.client()?.persistent();
    let collector = Collector::new(args, matches)?;
    loop {
        let mut stream = client.events().await?;
        send_newest(&collector, &client).await?;
        let lost = loop {
            let event = match stream.next_event().await {
                Ok(event) => event,
                Err(why) => break why,
            };
            if matches!(event, Event::Gap) {
                send_newest(&collector, &client).await?;
            }
            if let Some(id) = event.ended_job().map(|job| job.id) {
                match client.job(id).await {
                    Ok(job) => send(&collector, &[job]).await?,
                    Err(failure) => note(&format!("no trace of {id}: {failure}")),
                }
            }
        };
        note(&stream.give_up(&lost));
    }
}

/// Sends the newest jobs that have ended. Some of them may have been sent before.
async fn send_newest(collector: &Collector, client: &Client) -> Result<(), Failure> {
    let mut page = client.jobs().page(NEWEST_JOBS, None).await?;
    page.jobs.retain(|job| job.state.is_terminal());
    send(collector, &page.jobs).await
}

/// Sends the traces of these jobs.
async fn send(collector: &Collector, jobs: &[JobView]) -> Result<(), Failure> {
    for some in jobs.chunks(MAX_JOBS_PER_REQUEST) {
        let spans: Vec<Value> = some.iter().flat_map(spans_of).collect();
        let scope = json!({"scope": {"name": "flockwork", "version": env!("CARGO_PKG_VERSION")}, "spans": spans});
        let resource = json!({"attributes": [attribute("service.name", "flockwork")]});
        collector.export(&json!({"resourceSpans": [{"resource": resource, "scopeSpans": [scope]}]})).await?;
    }
    Ok(())
}

fn attribute(name: &str, value: &str) -> Value {
    json!({"key": name, "value": {"stringValue": value}})
}

/// Returns the spans of a job that has ended. Empty if the answer of the node lacks the times of the job.
fn spans_of(job: &JobView) -> Vec<Value> {
    let Some(ended) = job.ended_at else { return Vec::new() };
    let (trace, submitted) = (job.array.unwrap_or(job.id), job.submitted_at);
    let whole = Span::of_job(trace, job.number);
    let span = |span: Span, parent: Option<Span>, name: String, from: Timestamp, to: Timestamp| {
        json!({
            "traceId": trace.to_string(),
            "spanId": format!("{:016x}", span.id),
            "parentSpanId": parent.map(|parent| format!("{:016x}", parent.id)).unwrap_or_default(),
            "name": name,
            "kind": INTERNAL,
            "startTimeUnixNano": nanoseconds(from),
            "endTimeUnixNano": nanoseconds(to.max(from)),
        })
    };
    // The tasks of an array are parts of its span.
    let parent = job.number.map(|_| Span::of_job(trace, None));
    let mut root = span(whole, parent, job.spec.title(), submitted, ended);
    root["attributes"] =
        json!([attribute("flockwork.job", &job.id.to_string()), attribute("flockwork.state", job.state.as_str())]);
    if job.state != JobState::Succeeded {
        root["status"] = json!({"code": ERROR, "message": job.reason});
    }
    let mut spans = vec![root];
    if let Some(started) = job.started_at {
        spans.push(span(
            Span::of_attempt(trace, job.number, 0, "wait"),
            Some(whole),
            "wait".into(),
            submitted,
            started,
        ));
    }
    for attempt in &job.attempts {
        let AttemptView { number, phase, started_at: Some(started), .. } = attempt else { continue };
        let node = attempt.node_name.as_str();
        let place = Span::of_attempt(trace, job.number, *number, node);
        let name = format!("attempt {number} on {node}");
        let mut span = span(place, Some(whole), name, *started, attempt.ended_at.unwrap_or(ended));
        span["attributes"] =
            json!([attribute("flockwork.node", node), attribute("flockwork.outcome", &Word::Known(phase).to_string())]);
        if *phase != Phase::Succeeded {
            span["status"] = json!({"code": ERROR, "message": attempt.reason});
        }
        spans.push(span);
    }
    spans
}

/// Returns nanoseconds since 1970 as text, because JSON numbers are not exact enough.
fn nanoseconds(at: Timestamp) -> String {
    format!("{}000000", at.unix_ms())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_of_a_job_has_the_attempt_on_a_dead_node_and_its_successor() {
        let id = "0123456789abcdef0123456789abcdef";
        let time = |seconds: u64| format!("2026-12-23T10:00:{seconds:02}.000Z");
        let job = json!({
            "id": id, "state": "succeeded", "spec": {"name": "train"}, "submitted_at": time(0), "started_at": time(1),
            "ended_at": time(9),
            "attempts": [
                {"number": 1, "node_name": "a", "phase": "lost", "started_at": time(1), "ended_at": time(4)},
                {"number": 2, "node_name": "b", "phase": "succeeded", "started_at": time(5), "ended_at": time(9)},
            ],
        });
        let spans = spans_of(&serde_json::from_value(job).unwrap());
        let names: Vec<&str> = spans.iter().filter_map(|span| span["name"].as_str()).collect();
        assert_eq!(names, ["train", "wait", "attempt 1 on a", "attempt 2 on b"]);
        assert!(spans.iter().all(|span| span["traceId"] == id));
        assert!(spans[1..].iter().all(|span| span["parentSpanId"] == spans[0]["spanId"]));
        assert_eq!((&spans[2]["status"]["code"], &spans[3]["status"]), (&json!(ERROR), &Value::Null));
        assert_eq!(spans[3]["endTimeUnixNano"].as_str().unwrap().len(), 19);
    }
}
