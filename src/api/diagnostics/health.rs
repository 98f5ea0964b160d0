//! Answers health checks and returns the metrics of the node.
//!
//! - Metrics are text in the format of Prometheus. The node names and describes its own counters (`node::counters`).
//! - Labels have few possible values, so the number of time series is limited. For instance, a request is counted under
//!   its route (`/v1/jobs/{id}`), not under its path.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::Instant;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::app::App;
use crate::cluster::nodes::state_word;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_io::machine::ProcessUsage;
use flockwork_io::telemetry::panics;
use flockwork_model::attempt::Phase;
use flockwork_model::job::JobState;
use flockwork_model::resources::Resources;
use flockwork_model::verdict::ClusterState;
use flockwork_node::counters;
use flockwork_protocol::histogram::Histogram;
use flockwork_protocol::job_statistics::JobStatistics;
use flockwork_protocol::snapshot::{Convergence, JobCounts, Snapshot};
use flockwork_views::ErrorBody;

/// Counts each answered request by its method, route and status.
pub(crate) async fn count(State(app): State<App>, request: Request, next: Next) -> Response {
    let method = match *request.method() {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => "other",
    };
    let route = request.extensions().get::<MatchedPath>().map_or("none", MatchedPath::as_str).to_owned();
    let begun = Instant::now();
    let response = next.run(request).await;
    let mut requests = app.counts().requests();
    requests.durations.entry((method, route.clone())).or_default().observe(begun.elapsed());
    *requests.answered.entry((method, route, response.status().as_u16())).or_default() += 1;
    drop(requests);
    response
}

/// The answer of a running process.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct LiveView {
    /// Always true.
    pub(crate) alive: bool,
}

/// Check that the process is alive
///
/// The answer is always 200. If no answer comes, restart the process.
#[utoipa::path(get, path = "/livez", tag = "health", operation_id = "check_alive", security(()), responses((status = 200, body = LiveView)))]
pub(crate) async fn live(_: NoQuery) -> Json<LiveView> {
    Json(LiveView { alive: true })
}

/// The answer of a node that accepts jobs.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ReadyView {
    /// Always true.
    ready: bool,
}

/// Check that the node accepts jobs
///
/// The answer is 503, with the reason, while the node joins the cluster, shuts down, or cannot write to its disk.
/// Clients should then use another node.
#[utoipa::path(get, path = "/readyz", tag = "health", operation_id = "check_ready", security(()),
    responses((status = 200, body = ReadyView), (status = 503, description = "The node does not accept jobs now. `message` has the reason", body = ErrorBody)))]
pub(crate) async fn ready(State(app): State<App>, _: NoQuery) -> Result<Json<ReadyView>, ApiError> {
    if app.stop().is_cancelled() {
        return Err(crate::app::shutting_down());
    }
    let snapshot = match app.answer(app.handle().fresh_snapshot()).await {
        // A busy node is ready: it refuses only some requests.
        Err(error) if error.status == StatusCode::TOO_MANY_REQUESTS => app.handle().snapshot(),
        answer => answer?,
    };
    match &snapshot.not_ready {
        None => Ok(Json(ReadyView { ready: true })),
        Some(reason) => Err(ApiError::unavailable(reason.clone())),
    }
}

/// Get metrics
///
/// The answer is text in the format of Prometheus.
#[utoipa::path(get, path = "/metrics", tag = "health", operation_id = "get_metrics", security(("token" = ["read"])),
    responses((status = 200, description = "Prometheus text", body = String, content_type = "text/plain")))]
pub(crate) async fn metrics(State(app): State<App>, _: NoQuery) -> impl IntoResponse {
    // If the node is too busy to answer, use its last snapshot.
    let snapshot = app.answer(app.handle().fresh_snapshot()).await.unwrap_or_else(|_| app.handle().snapshot());
    let text = metrics_text(&app, &snapshot);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

/// Builds text in the exposition format of Prometheus, one metric after the other.
#[derive(Debug, Default)]
struct PrometheusText(String);

impl PrometheusText {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, text)) in labels.iter().enumerate() {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        let end = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.0, "{end} {value}");
    }

    /// Writes the samples of a histogram, in seconds.
    fn histogram(&mut self, family: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let (bucket, count) = (format!("{family}_bucket"), histogram.count());
        for (limit, up_to) in histogram.cumulative() {
            let limit = limit.as_secs_f64().to_string();
            self.sample(&bucket, &[labels, &[("le", &limit)]].concat(), up_to);
        }
        self.sample(&bucket, &[labels, &[("le", "+Inf")]].concat(), count);
        self.sample(&format!("{family}_sum"), labels, histogram.sum().as_secs_f64());
        self.sample(&format!("{family}_count"), labels, count);
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, "gauge", help);
        self.sample(name, &[], value);
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.family(name, "counter", help);
        self.sample(name, &[], value);
    }
}

fn metrics_text(app: &App, snapshot: &Snapshot) -> String {
    let mut text = PrometheusText::default();
    text.family("flockwork_info", "gauge", "Always 1. The labels name the node and its version.");
    let (id, name) = (snapshot.node.to_string(), snapshot.node_info.name.as_str());
    text.sample("flockwork_info", &[("node", &id), ("name", name), ("version", &snapshot.node_info.version)], 1);
    text.gauge("flockwork_ready", "1 if the node accepts jobs, else 0.", u64::from(snapshot.not_ready.is_none()));

    text.gauge(
        "flockwork_local_health",
        "How unreliable this node considers its own timing and network, from 0 (healthy) to 8.",
        u64::from(snapshot.local_health),
    );
    text.gauge(
        "flockwork_complaints",
        "Number of problems with members that a person must solve. /debug/members lists them.",
        snapshot.complaints.len() as u64,
    );

    text.gauge(
        "flockwork_seeds_unanswered",
        "Seed addresses that have not answered. 0 as soon as the node has reached another member.",
        snapshot.seeds_unanswered as u64,
    );

    let skew = snapshot.clock_skews_ms.iter().map(|(_, skew)| skew.unsigned_abs()).max().unwrap_or(0);
    text.gauge(
        "flockwork_clock_skew_seconds",
        "Largest difference between the clock of this node and that of another member.",
        skew as f64 / 1_000.0,
    );

    let mut by_state: BTreeMap<&str, u64> =
        ["alive", "suspect", "down", "left", "draining", "away"].into_iter().map(|state| (state, 0)).collect();
    for member in snapshot.view.values() {
        // No alert is due for a part-time member that is down.
        let is_away = state_word(member) == "down" && snapshot.placement.is_part_time(member.info.node);
        *by_state.entry(if is_away { "away" } else { state_word(member) }).or_default() += 1;
    }
    text.family("flockwork_members", "gauge", "Members of the cluster, by the state that this node sees.");
    for (state, members) in by_state {
        text.sample("flockwork_members", &[("state", state)], members);
    }

    let JobCounts { held, open, owned, waiting, impossible, pods, .. } = snapshot.jobs;
    text.family(
        "flockwork_jobs",
        "gauge",
        "Jobs by role: held: stored here; open: of these, not ended, with schedules and queue settings; owned: of these, \
         this node decides where they run; waiting: of these, due and without free capacity; impossible: of these, no \
         live node can run them; running_here: run on this node.",
    );
    let roles = [
        ("held", held),
        ("open", open),
        ("owned", owned),
        ("waiting", waiting),
        ("impossible", impossible),
        ("running_here", pods),
    ];
    for (role, jobs) in roles {
        text.sample("flockwork_jobs", &[("role", role)], jobs);
    }
    resources_text(&mut text, snapshot);

    let assessment = &snapshot.assessment;
    text.family(
        "flockwork_cluster_state",
        "gauge",
        "1 for the state in this node's verdict on the cluster, 0 for the other states.",
    );
    for state in ClusterState::ALL {
        text.sample(
            "flockwork_cluster_state",
            &[("state", state.as_str())],
            u64::from(state == assessment.verdict.state),
        );
    }
    let Convergence { replicated_partitions, in_sync, misplaced_copies, missing_copies, ref behind, .. } =
        snapshot.convergence;
    text.gauge(
        "flockwork_converged",
        "1 if all live nodes have the same members and records, else 0.",
        u64::from(assessment.live_nodes_agree),
    );
    text.family(
        "flockwork_partitions",
        "gauge",
        "Partitions that this node stores: all (acting), equal on all live replicas (in_sync), and the others (behind).",
    );
    for (state, partitions) in
        [("acting", u64::from(replicated_partitions)), ("in_sync", u64::from(in_sync)), ("behind", behind.len() as u64)]
    {
        text.sample("flockwork_partitions", &[("state", state)], partitions);
    }
    text.gauge(
        "flockwork_stray_records",
        "Misplaced copies: records on this node that other nodes should store. The node hands them off.",
        u64::from(misplaced_copies),
    );
    text.gauge(
        "flockwork_objects_missing_copies",
        "Objects on this node that have too few copies, because members are down.",
        missing_copies.objects,
    );

    let moving = snapshot.convergence.moving.unwrap_or_default();
    text.gauge(
        "flockwork_moving_records",
        "Records that this node had to hand off in total since nodes last joined or left.",
        moving.records,
    );
    text.gauge(
        "flockwork_moving_partitions",
        "Highest number of partitions of this node that were behind at once since nodes last joined or left.",
        u64::from(moving.partitions),
    );
    text.gauge(
        "flockwork_records_waiting_to_be_sent",
        "Records that this node still has to send to nodes that lack them.",
        moving.waiting_to_be_sent,
    );

    jobs_text(&mut text, &snapshot.statistics);
    for (name, help, times) in [
        ("flockwork_commit_duration_seconds", "Time that the disk took to store changes.", &snapshot.commit_times),
        (
            "flockwork_peer_round_trip_seconds",
            "Time between a ping to another node and its answer, over UDP.",
            &snapshot.round_trips,
        ),
    ] {
        text.family(name, "histogram", help);
        text.histogram(name, &[], times);
    }
    for (name, value) in &snapshot.counters {
        text.counter(&counter_name(name), counters::help_of(name).unwrap_or_default(), *value);
    }
    text.counter(
        "flockwork_panics_total",
        "Panics (internal errors) of this node. Each one is logged as an error.",
        panics(),
    );
    text.counter("flockwork_http_panics_total", "HTTP requests that failed because of a panic.", app.counts().panics());
    text.family("flockwork_http_requests_total", "counter", "Answered HTTP requests.");
    let requests = app.counts().requests();
    for ((method, route, status), requests) in &requests.answered {
        let labels = [("method", *method), ("route", route.as_str()), ("status", &status.to_string())];
        text.sample("flockwork_http_requests_total", &labels, *requests);
    }
    let name = "flockwork_http_request_duration_seconds";
    text.family(name, "histogram", "Time until the answer to an HTTP request begins.");
    for ((method, route), durations) in &requests.durations {
        text.histogram(name, &[("method", *method), ("route", route.as_str())], durations);
    }
    text.0
}

/// Writes the resources of the node and of its process.
fn resources_text(text: &mut PrometheusText, snapshot: &Snapshot) {
    let (all, load) = (&snapshot.node_info.capacity, &snapshot.node_info.load);
    let cpus = |resources: &Resources| f64::from(resources.cpus.millis) / 1_000.0;
    let shares = [
        ("flockwork_slots", "Jobs that can run at once on this node", f64::from(all.slots), f64::from(load.used.slots)),
        ("flockwork_cpus", "Processors that jobs can reserve on this node", cpus(all), cpus(&load.used)),
        (
            "flockwork_memory_bytes",
            "Memory that jobs can reserve on this node",
            all.memory.bytes as f64,
            load.used.memory.bytes as f64,
        ),
    ];
    for (name, help, total, reserved) in shares {
        text.family(name, "gauge", &format!("{help}: all (total), and what jobs have reserved (reserved)."));
        text.sample(name, &[("kind", "total")], total);
        text.sample(name, &[("kind", "reserved")], reserved);
    }
    let cpu_load = f64::from(load.cpu_permille) / 1_000.0;
    text.gauge("flockwork_cpu_load_ratio", "Load of the processors on which the node may run, from 0 to 1.", cpu_load);
    text.gauge(
        "flockwork_disk_free_bytes",
        "Free space on the disk with the data of this node.",
        snapshot.free_disk_bytes,
    );
    let Some(process) = ProcessUsage::of_this_process() else { return };
    text.family("process_cpu_seconds_total", "counter", "Processor time of this process.");
    text.sample("process_cpu_seconds_total", &[], process.cpu_seconds);
    text.gauge("process_resident_memory_bytes", "Memory of this process.", process.resident_bytes);
    text.gauge("process_open_fds", "Open files and sockets of this process.", process.open_files);
    text.gauge("process_start_time_seconds", "Start of this process, in seconds since 1970.", process.started_at);
}

fn jobs_text(text: &mut PrometheusText, statistics: &JobStatistics) {
    let JobStatistics { ended, waiting_times, run_times } = statistics;
    let name = "flockwork_jobs_ended_total";
    text.family(name, "counter", "Jobs that ended, by state. The sum over all nodes counts each job once.");
    for state in [JobState::Succeeded, JobState::Failed, JobState::Cancelled] {
        text.sample(name, &[("state", state.as_str())], ended.get(&state).copied().unwrap_or_default());
    }
    let name = "flockwork_job_wait_seconds";
    text.family(
        name,
        "histogram",
        "Time from the submit of a job, or from the end of its `delay`, to the start of its first attempt.",
    );
    text.histogram(name, &[], waiting_times);
    let name = "flockwork_attempt_duration_seconds";
    text.family(
        name,
        "histogram",
        "Run time of the attempts on this node, by outcome. Lost attempts are not included.",
    );
    for (phase, outcome) in [
        (Phase::Succeeded, "succeeded"),
        (Phase::Failed, "failed"),
        (Phase::Stopped, "stopped"),
        (Phase::Returned, "returned"),
    ] {
        text.histogram(name, &[("outcome", outcome)], run_times.get(&phase).unwrap_or(&Histogram::default()));
    }
}

/// Converts the name of a counter to a valid metric name: `flockwork_..._total`.
fn counter_name(name: &str) -> String {
    let plain: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    let prefix = if plain.starts_with("flockwork_") { "" } else { "flockwork_" };
    let suffix = if plain.ends_with("_total") { "" } else { "_total" };
    format!("{prefix}{plain}{suffix}")
}
