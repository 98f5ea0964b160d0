//! `flockwork traces` sends a trace of each ended job to an OpenTelemetry collector.
//!
//! - The command is an ordinary client that follows the events of the cluster. So the nodes need no connection to the
//!   collector, and the command can itself run as a job.
//! - A trace has a span from the submit of the job to its end, one for the time in which the job waited, and one for
//!   each attempt, also on nodes that went down.
//! - Events get lost when nodes fail. The command then reads the jobs that have ended since its [`Coverage`].
//! - The spans have the JSON form of OTLP over HTTP. Their ids are computed ([`flockwork_model::trace`]), so a collector
//!   can recognize a span that was sent twice.

mod collector;
mod coverage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::{ArgMatches, Args};
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::http::events::Event;
use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::trace::Span;
use flockwork_views::{AttemptView, JobView, Word};
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;

use self::collector::Collector;
use self::coverage::Coverage;

/// The number of the newest jobs that are sent when the command first starts.
const NEWEST_JOBS: usize = 1_000;

/// How often the command looks whether a node has failed or returned.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);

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
    let mut exporter = Exporter { client: &client, collector, coverage: Coverage::resume(), flows: BTreeMap::new() };
    let mut reviews = tokio::time::interval(REVIEW_INTERVAL);
    reviews.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_first = exporter.coverage.is_new();
    loop {
        let mut stream = client.events().await?;
        if std::mem::take(&mut is_first) {
            let mut newest = client.jobs().page(NEWEST_JOBS, None).await?.jobs;
            newest.extend(exporter.flows_of(&newest).await);
            exporter.send(newest).await?;
        }
        exporter.coverage.handle_gap();
        let lost = loop {
            // The read goes on during a review, because it may have taken half an event.
            let mut next = std::pin::pin!(stream.next_event());
            let event = loop {
                tokio::select! {
                    biased;
                    _ = reviews.tick() => exporter.review().await?,
                    event = &mut next => break event,
                }
            };
            match event {
                Ok(event) => exporter.handle_event(&event).await?,
                Err(why) => break why,
            }
        };
        note(&stream.give_up(&lost));
    }
}

struct Exporter<'a> {
    client: &'a Client,
    collector: Collector,
    coverage: Coverage,
    /// The flow of each array whose tasks were sent since the last review.
    flows: BTreeMap<ObjectId, Option<ObjectId>>,
}

impl Exporter<'_> {
    async fn handle_event(&mut self, event: &Event) -> Result<(), Failure> {
        if matches!(event, Event::Gap) {
            self.coverage.handle_gap();
        }
        let Some(ended) = event.ended_job() else { return Ok(()) };
        match self.client.job(ended.id).await {
            Ok(job) if job.state.is_terminal() => return self.send(vec![job]).await,
            // A node that knows more will answer later.
            Ok(_) | Err(_) => self.coverage.handle_gap(),
        }
        Ok(())
    }

    /// Sends the jobs whose events may have been lost.
    async fn review(&mut self) -> Result<(), Failure> {
        self.flows.clear();
        let Ok(nodes) = members(self.client).await else { return Ok(()) };
        if let Some(period) = self.coverage.poll_period(&nodes) {
            match self.ended_within(period).await {
                Ok((jobs, is_complete)) => {
                    self.send(jobs).await?;
                    self.coverage.handle_list(is_complete);
                }
                Err(failure) => note(&format!("cannot read the jobs that have ended meanwhile: {failure}")),
            }
        }
        self.coverage.advance(&nodes).await;
        Ok(())
    }

    /// Returns the jobs, tasks and flows that have ended within the `period` or still run, and whether all nodes have answered.
    async fn ended_within(&self, period: Duration) -> Result<(Vec<JobView>, bool), Failure> {
        let (mut jobs, mut tasks) = (Vec::new(), Vec::new());
        let mut missing = self.client.jobs().since(Some(period)).for_each(|job| jobs.push(job)).await?;
        for parent in jobs.iter().filter(|job| job.is_array() || job.is_schedule()) {
            let listing = self.client.tasks(parent.id).since(Some(period)).for_each(|task| {
                if self.coverage.lacks(&task) {
                    tasks.push(task);
                }
            });
            missing.extend(listing.await?);
        }
        tasks.extend(self.flows_of(&jobs).await);
        jobs.extend(tasks);
        Ok((jobs, missing.is_empty()))
    }

    /// Lists have steps, but not their flows.
    async fn flows_of(&self, jobs: &[JobView]) -> Vec<JobView> {
        let mut flows = Vec::new();
        for id in jobs.iter().filter_map(|job| job.flow).collect::<BTreeSet<_>>() {
            flows.extend(self.client.job(id).await);
        }
        flows
    }

    async fn flow_of(&mut self, job: &JobView) -> Option<ObjectId> {
        let Some(array) = job.array else { return job.flow };
        if !self.flows.contains_key(&array) {
            self.flows.insert(array, self.client.job(array).await.ok()?.flow);
        }
        self.flows[&array]
    }

    /// Sends the traces of those jobs that have ended, unless they were sent already.
    async fn send(&mut self, mut jobs: Vec<JobView>) -> Result<(), Failure> {
        jobs.retain(|job| self.coverage.add(job));
        for some in jobs.chunks(MAX_JOBS_PER_REQUEST) {
            let mut spans = Vec::new();
            for job in some {
                spans.extend(spans_of(job, self.flow_of(job).await));
            }
            let scope = json!({"scope": {"name": "flockwork", "version": env!("CARGO_PKG_VERSION")}, "spans": spans});
            let resource = json!({"attributes": [attribute("service.name", "flockwork")]});
            self.collector.export(&json!({"resourceSpans": [{"resource": resource, "scopeSpans": [scope]}]})).await?;
        }
        Ok(())
    }
}

fn attribute(name: &str, value: &str) -> Value {
    json!({"key": name, "value": {"stringValue": value}})
}

/// Returns the spans of a job that has ended. Empty if the answer of the node lacks the times of the job.
fn spans_of(job: &JobView, flow: Option<ObjectId>) -> Vec<Value> {
    let Some(ended) = job.ended_at else { return Vec::new() };
    // The steps of a scheduled flow know only their run, so that has a trace of its own.
    let task = job.number.filter(|_| job.spec.steps.is_empty());
    let trace = task.and(job.array).unwrap_or(job.id);
    let submitted = job.submitted_at;
    let whole = Span::of_job(trace, task);
    let span = |span: Span, parent: Option<Span>, name: String, from: Timestamp, to: Timestamp| {
        json!({
            "traceId": span.in_flow(flow).trace.to_string(),
            "spanId": format!("{:016x}", span.id),
            "parentSpanId": parent.map(|parent| format!("{:016x}", parent.id)).unwrap_or_default(),
            "name": name,
            "kind": INTERNAL,
            "startTimeUnixNano": nanoseconds(from),
            "endTimeUnixNano": nanoseconds(to.max(from)),
        })
    };
    // The tasks of an array are parts of its span, and so are the steps of a flow.
    let parent = task.map(|_| trace).or(flow).map(|parent| Span::of_job(parent, None));
    let mut root = span(whole, parent, job.spec.title(), submitted, ended);
    root["attributes"] =
        json!([attribute("flockwork.job", &job.id.to_string()), attribute("flockwork.state", job.state.as_str())]);
    if job.state != JobState::Succeeded {
        root["status"] = json!({"code": ERROR, "message": job.reason});
    }
    let mut spans = vec![root];
    if let Some(started) = job.started_at {
        spans.push(span(Span::of_attempt(trace, task, 0, "wait"), Some(whole), "wait".into(), submitted, started));
    }
    for attempt in &job.attempts {
        let AttemptView { number, phase, started_at: Some(started), .. } = attempt else { continue };
        let node = attempt.node_name.as_str();
        let place = Span::of_attempt(trace, task, *number, node);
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
        let spans = spans_of(&serde_json::from_value(job).unwrap(), None);
        let names: Vec<&str> = spans.iter().filter_map(|span| span["name"].as_str()).collect();
        assert_eq!(names, ["train", "wait", "attempt 1 on a", "attempt 2 on b"]);
        assert!(spans.iter().all(|span| span["traceId"] == id));
        assert!(spans[1..].iter().all(|span| span["parentSpanId"] == spans[0]["spanId"]));
        assert_eq!((&spans[2]["status"]["code"], &spans[3]["status"]), (&json!(ERROR), &Value::Null));
        assert_eq!(spans[3]["endTimeUnixNano"].as_str().unwrap().len(), 19);
    }
}
