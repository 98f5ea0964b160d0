//! Checks flockwork's promises at the end of a chaos run, and lists what broke each of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::{StreamExt, stream};
use serde_json::Value;

use crate::Options;
use crate::cluster::{Cluster, elapsed};
use crate::faults::{FaultInjector, FaultRecord};
use crate::ledger::{self, Run};
use crate::transfers::TransferReport;
use crate::work::{NAME_PREFIX, Workload};

/// Time between two checks whether the cluster has converged.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two lines that say why it has not converged yet.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Number of jobs that are checked at the same time.
const MAX_CONCURRENT: usize = 16;
/// Shorter overlaps may be measuring errors: the ledger's clock has a resolution of 0.01 s.
const CLOCK_ERROR_SECONDS: f64 = 0.02;
/// Time after the end of a fault in which it can still cause an overlap: until all nodes know of the fault and its end.
const FAULT_EFFECT_SECONDS: f64 = 60.0;
/// Longest list of violations that is printed for a promise.
const MAX_SHOWN: usize = 5;

/// The node's log message for an overlap, without its fields.
const OVERLAP_LOG_MESSAGE: &str = "attempts ran, or may have run, at the same time";

/// The promises. [`Verdict::add_violation`] names them by their position.
const PROMISES: [&str; 9] = [
    "no acknowledged job is lost",
    "every job succeeds",
    "every output is correct",
    "the job records match the ledger",
    "every overlap is reported",
    "no overlap without a fault",
    "all nodes and replicas agree",
    "no node panics or exits unexpectedly",
    "files arrive, and exit code 0 means right bytes",
];

/// The result of all checks.
pub struct Verdict {
    /// The violations of each promise.
    violations: BTreeMap<&'static str, Vec<String>>,
    /// Lines about the run, printed before the promises.
    summary: Vec<String>,
}

impl Verdict {
    pub fn is_good(&self) -> bool {
        self.violations.values().all(Vec::is_empty)
    }

    fn add_violation(&mut self, promise: usize, what: String) {
        self.violations.entry(PROMISES[promise]).or_default().push(what);
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.summary {
            writeln!(f, "{line}")?;
        }
        for promise in PROMISES {
            let violations = self.violations.get(promise).map(Vec::as_slice).unwrap_or_default();
            let word = if violations.is_empty() { "kept" } else { "BROKEN" };
            writeln!(
                f,
                "{word:<7} {promise}{}",
                if violations.is_empty() { String::new() } else { format!(": {}", violations.len()) }
            )?;
            for what in violations.iter().take(MAX_SHOWN) {
                writeln!(f, "          {what}")?;
            }
        }
        write!(f, "verdict: {}", if self.is_good() { "all promises were kept" } else { "PROMISES WERE BROKEN" })
    }
}

/// Waits until the cluster has converged, and then checks all promises.
pub async fn check_promises(
    cluster: &Cluster,
    workload: &Workload,
    transfers: &TransferReport,
    injector: &FaultInjector,
    options: &Options,
) -> anyhow::Result<Verdict> {
    let mut verdict = Verdict { violations: BTreeMap::new(), summary: Vec::new() };
    let begun = Instant::now();
    let calm = wait_for_convergence(cluster, Duration::from_secs(options.calm_within)).await;
    match calm {
        Ok(()) => println!("{} the cluster converged after {:.1} s", elapsed(), begun.elapsed().as_secs_f64()),
        Err(why) => {
            verdict.add_violation(6, format!("the cluster did not converge within {} s: {why}", options.calm_within));
        }
    }
    if workload.unacknowledged() > 0 {
        let within = options.calm_within;
        verdict.add_violation(
            1,
            format!("{} jobs were not acknowledged within {within} s after the last fault", workload.unacknowledged()),
        );
    }
    let acknowledged = workload.acknowledged().clone();
    let ledger = ledger::read(&cluster.ledger)?;
    let first = cluster.nodes.first().context("the cluster has no nodes")?;
    // Drop the specs to save memory: they are long, and almost equal.
    let jobs = list(cluster, first, |mut job| {
        job["spec"] = Value::Null;
        job
    })
    .await?;
    for node in cluster.nodes.iter().skip(1) {
        let theirs = list(cluster, node, |job| job["state"].clone()).await?;
        for (id, job) in &jobs {
            match theirs.get(id) {
                None => verdict.add_violation(6, format!("{} does not list job {id}", node.name)),
                Some(state) if *state != job["state"] => {
                    verdict.add_violation(
                        6,
                        format!("job {id} is {} on {}, but {state} on {}", job["state"], first.name, node.name),
                    );
                }
                Some(_) => {}
            }
        }
        for id in theirs.keys().filter(|id| !jobs.contains_key(*id)) {
            verdict.add_violation(6, format!("{} lists job {id}, but {} does not", node.name, first.name));
        }
    }
    for (key, id) in &acknowledged {
        if !jobs.contains_key(id) {
            verdict.add_violation(0, format!("job {id} ({key}) is missing in the job list of {}", first.name));
        }
    }
    let fault_log = injector.log().clone();
    let mut overlaps = Overlaps { logged: logged_overlaps(cluster)?, ..Overlaps::default() };
    for job in jobs.values() {
        check_job(&mut verdict, &mut overlaps, cluster, job, &ledger, &fault_log);
    }
    check_each(&mut verdict, cluster, &jobs).await;
    for failure in cluster.node_failures() {
        verdict.add_violation(7, failure);
    }
    for violation in transfers.violations() {
        verdict.add_violation(8, violation);
    }
    let runs: usize = ledger.values().map(Vec::len).sum();
    verdict.summary = vec![
        format!("jobs      {}", workload.progress()),
        format!("receipts  {}", workload.latency()),
        format!("repeated  {}", workload.reasons()),
        format!("transfers {}", transfers.summary()),
        format!("faults    {}", injector.progress()),
        format!("records   {} jobs on {} nodes; {runs} executions in the ledger", jobs.len(), cluster.nodes.len()),
        format!(
            "overlaps  {} in the ledger; reported: {} certain, {} possible, and {} attempts that a seal removed",
            overlaps.seen, overlaps.certain, overlaps.possible, overlaps.removed_by_seal
        ),
    ];
    Ok(verdict)
}

/// Waits until all jobs have ended and all nodes agree. Returns the reason if that takes longer than `within`.
async fn wait_for_convergence(cluster: &Cluster, within: Duration) -> Result<(), String> {
    let deadline = Instant::now() + within;
    let mut last_printed = Instant::now();
    loop {
        match check_convergence(cluster).await {
            Ok(()) => return Ok(()),
            Err(why) if Instant::now() >= deadline => return Err(format!("{why:#}")),
            Err(why) if last_printed.elapsed() >= PROGRESS_INTERVAL => {
                last_printed = Instant::now();
                println!("{} not converged yet: {why:#}", elapsed());
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns an error that names the first node, ring or job that is not as it should be.
async fn check_convergence(cluster: &Cluster) -> anyhow::Result<()> {
    let mut rings = BTreeSet::new();
    for node in &cluster.nodes {
        let view = cluster.get(node, "/debug/convergence").await?;
        let alive =
            view["members"].as_object().map_or(0, |members| members.values().filter(|m| m["state"] == "alive").count());
        let partitions = &view["partitions"];
        let all = cluster.nodes.len();
        anyhow::ensure!(alive == all, "{} sees {alive} of {all} nodes alive", node.name);
        anyhow::ensure!(
            view["converged"] == true
                && partitions["in_sync"] == partitions["total"]
                && view["misplaced_copies"] == 0
                && view["missing_copies"]["objects"] == 0,
            "{} has not converged: {} of {} partitions in sync, {} misplaced copies, {} objects with too few copies",
            node.name,
            partitions["in_sync"],
            partitions["total"],
            view["misplaced_copies"],
            view["missing_copies"]["objects"]
        );
        rings.insert(view["ring"]["own"].to_string());
    }
    anyhow::ensure!(rings.len() == 1, "the nodes have {} different rings", rings.len());
    let first = cluster.nodes.first().context("the cluster has no nodes")?;
    for state in ["pending", "running"] {
        let open = cluster.get(first, &format!("/v1/jobs?limit=1&state={state}")).await?;
        let job = open["jobs"].as_array().and_then(|jobs| jobs.first());
        anyhow::ensure!(open["partial"] == false, "the job list of {} is partial: {}", first.name, open["missing"]);
        anyhow::ensure!(job.is_none(), "job {} is {state}", job.map_or(&Value::Null, |job| &job["id"]));
    }
    Ok(())
}

/// Lists the jobs of the workload through a node, and returns by ID what `keep` retains of each.
async fn list(
    cluster: &Cluster,
    node: &crate::cluster::Node,
    keep: impl Fn(Value) -> Value,
) -> anyhow::Result<BTreeMap<String, Value>> {
    let mut all = BTreeMap::new();
    let mut cursor = String::new();
    loop {
        let mut page = cluster.get(node, &format!("/v1/jobs?limit=1000{cursor}")).await?;
        anyhow::ensure!(page["partial"] == false, "the job list of {} is partial: {}", node.name, page["missing"]);
        let Some(Value::Array(jobs)) = page.get_mut("jobs").map(Value::take) else {
            anyhow::bail!("{} did not answer with a job list: {page}", node.name)
        };
        for job in jobs {
            // The jobs of transfers write no ledger, and `parallel` removes its own.
            if !job["name"].as_str().is_some_and(|name| name.starts_with(NAME_PREFIX)) {
                continue;
            }
            all.insert(job["id"].as_str().context("a listed job has no id")?.to_owned(), keep(job));
        }
        match page["next_cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return Ok(all),
        }
    }
}

/// Counts of overlapping attempts.
#[derive(Default)]
struct Overlaps {
    /// Overlaps in the ledger.
    seen: usize,
    /// Reported overlaps that certainly happened.
    certain: usize,
    /// Reported overlaps that may have happened.
    possible: usize,
    /// Overlaps from the nodes' logs: for each job ID, the number and node name of each attempt.
    logged: BTreeMap<String, BTreeSet<(u64, String)>>,
    /// Executions that a log reports, but no job record contains. This happens if two sides of a network partition ran
    /// the same job, and the copy of one side was then replaced by the other side's sealed copy.
    removed_by_seal: usize,
}

/// Reads the overlaps from the nodes' logs.
fn logged_overlaps(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, BTreeSet<(u64, String)>>> {
    let mut logged: BTreeMap<String, BTreeSet<(u64, String)>> = BTreeMap::new();
    for node in &cluster.nodes {
        let log = node.log()?;
        for line in log.lines().filter(|line| line.contains(OVERLAP_LOG_MESSAGE)) {
            let Some((job, attempts)) = line.split_once("job=").and_then(|(_, rest)| rest.split_once(" attempts=["))
            else {
                continue;
            };
            let Some((attempts, _)) = attempts.split_once(']') else { continue };
            for attempt in attempts.split("), (") {
                let Some((number, node)) = attempt.trim_matches(['(', ')']).split_once(", ") else { continue };
                logged.entry(job.to_owned()).or_default().insert((number.parse()?, cluster.name_of(node).to_owned()));
            }
        }
    }
    Ok(logged)
}

/// Compares a job record with the ledger, and checks all its overlaps.
fn check_job(
    verdict: &mut Verdict,
    overlaps: &mut Overlaps,
    cluster: &Cluster,
    job: &Value,
    ledger: &BTreeMap<String, Vec<Run>>,
    fault_log: &[FaultRecord],
) {
    let (id, key) = (job["id"].as_str().unwrap_or_default(), job["name"].as_str().unwrap_or_default());
    if job["state"] != "succeeded" {
        verdict.add_violation(1, format!("job {id} ({key}) is {}: {}", job["state"], job["reason"]));
    }
    let no_attempts = Vec::new();
    let attempts = job["attempts"].as_array().unwrap_or(&no_attempts);
    let attempt_of = |run: &Run| {
        let is_it = |attempt: &&Value| {
            attempt["number"] == run.number && cluster.name_of(attempt["node"].as_str().unwrap_or_default()) == run.node
        };
        attempts.iter().find(is_it)
    };
    let logged = overlaps.logged.remove(id).unwrap_or_default();
    let was_logged = |run: &Run| logged.contains(&(run.number, run.node.clone()));
    let nothing = Vec::new();
    let runs = ledger.get(key).unwrap_or(&nothing);
    let all_listed = job["attempts_omitted"].as_u64().unwrap_or(0) == 0;
    for run in runs {
        if run.starts != 1 {
            verdict.add_violation(
                3,
                format!("{key}: attempt {} on {} started {} times", run.number, run.node, run.starts),
            );
        }
        if attempt_of(run).is_none() && all_listed && was_logged(run) {
            overlaps.removed_by_seal += 1;
        } else if attempt_of(run).is_none() && all_listed {
            verdict.add_violation(
                3,
                format!("{key}: attempt {} on {} ran, but is missing in the record of job {id}", run.number, run.node),
            );
        }
    }
    for attempt in attempts {
        let node = cluster.name_of(attempt["node"].as_str().unwrap_or_default());
        let has_run = runs.iter().any(|run| attempt["number"] == run.number && run.node == node && run.has_ended);
        if attempt["phase"] == "succeeded" && !has_run {
            verdict.add_violation(
                3,
                format!("{key}: attempt {} on {node} succeeded, but never finished in the ledger", attempt["number"]),
            );
        }
        for overlap in attempt["overlaps"].as_array().unwrap_or(&no_attempts) {
            // Both attempts list the overlap. Count it only once.
            let is_first = (overlap["number"].as_u64(), overlap["node"].as_str())
                > (attempt["number"].as_u64(), attempt["node"].as_str());
            overlaps.certain += usize::from(is_first && overlap["certain"] == true);
            overlaps.possible += usize::from(is_first && overlap["certain"] != true);
        }
    }
    for (at, one) in runs.iter().enumerate() {
        for other in &runs[at + 1..] {
            let (from, until) = (one.from.max(other.from), one.until.min(other.until));
            if until - from <= CLOCK_ERROR_SECONDS {
                continue;
            }
            overlaps.seen += 1;
            let is_reported = attempt_of(one).zip(attempt_of(other)).is_some_and(|(attempt, with)| {
                let reported = attempt["overlaps"].as_array().unwrap_or(&no_attempts);
                reported.iter().any(|overlap| overlap["number"] == with["number"] && overlap["node"] == with["node"])
            });
            let description = format!(
                "{key}, job {id}: attempt {} on {} and attempt {} on {} for {:.2} s",
                one.number,
                one.node,
                other.number,
                other.node,
                until - from
            );
            if !is_reported && all_listed && !(was_logged(one) && was_logged(other)) {
                verdict.add_violation(4, description.clone());
            }
            let explains = |fault: &FaultRecord| {
                fault.from <= from && from <= fault.until.unwrap_or(f64::MAX) + FAULT_EFFECT_SECONDS
            };
            if !fault_log.iter().any(explains) {
                verdict.add_violation(5, description);
            }
        }
    }
}

/// Checks for each job that its output is correct and that its replicas are equal.
async fn check_each(verdict: &mut Verdict, cluster: &Cluster, jobs: &BTreeMap<String, Value>) {
    let nodes = cluster.nodes.len();
    let asked = jobs.iter().enumerate().map(|(turn, (id, job))| async move {
        let node = &cluster.nodes[turn % nodes];
        let mut wrong = Vec::new();
        match cluster.get(node, &format!("/v1/jobs/{id}")).await {
            Ok(view) if view["replicas"]["agree"] == view["replicas"]["of"] && view["replicas"].is_object() => {}
            Ok(view) => wrong.push((6, format!("job {id} by {}: replicas {}", node.name, view["replicas"]))),
            Err(error) => wrong.push((6, format!("job {id} by {}: {error:#}", node.name))),
        }
        let right = format!("done {}\n", job["name"].as_str().unwrap_or_default());
        let url = format!("http://{}/v1/jobs/{id}/logs?stream=stdout", node.http_addr);
        let output = async { cluster.http.get(url).timeout(Duration::from_secs(30)).send().await?.text().await };
        match output.await {
            Ok(output) if output == right => {}
            Ok(output) => wrong.push((2, format!("job {id} by {}: {output:?}", node.name))),
            Err(error) => wrong.push((2, format!("job {id} by {}: {error}", node.name))),
        }
        wrong
    });
    let violations: Vec<_> = stream::iter(asked).buffer_unordered(MAX_CONCURRENT).collect().await;
    for (promise, what) in violations.into_iter().flatten() {
        verdict.add_violation(promise, what);
    }
}
