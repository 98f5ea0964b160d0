//! The client of a chaos run submits jobs at a constant rate and repeats each submit until it is acknowledged.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::cluster::Cluster;
use crate::ledger::SCRIPT;

/// Begins the name and the key of each job that writes to the ledger.
pub const NAME_PREFIX: &str = "chaos-";
/// Longest time for a request. Then the client tries another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Shortest and longest wait before a request is repeated. The wait doubles each time, because a client that repeats at
/// a constant rate keeps an overloaded cluster overloaded.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(300);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time between two batches of new jobs.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
/// Limit for the batches that are not yet acknowledged. At this limit the client submits no new jobs.
const MAX_OPEN_BATCHES: usize = 64;
/// One in this many jobs runs for longer than a moment.
const LONG_JOB_DIVISOR: u32 = 12;
/// Longest run time of such a job, in half seconds.
const MAX_TURNS: u32 = 12;

/// Submits jobs and counts the results.
pub struct Workload {
    nodes: Vec<std::net::SocketAddr>,
    http: reqwest::Client,
    ledger: PathBuf,
    per_second: f64,
    seed: u64,
    rng: Mutex<StdRng>,
    /// IDs, by key, of the jobs whose receipt names as many synced copies as there are replicas.
    acknowledged: Mutex<BTreeMap<String, String>>,
    submitted: AtomicU64,
    retries: AtomicU64,
    /// Receipts with fewer synced copies than requested.
    incomplete: AtomicU64,
    /// Time from the first submit to the acknowledgement, for each acknowledged job.
    latencies: Mutex<Vec<Duration>>,
    /// Number of repeated requests and rejected jobs, by reason.
    reasons: Mutex<BTreeMap<String, u64>>,
}

impl Workload {
    pub fn new(cluster: &Cluster, options: &Options) -> anyhow::Result<Self> {
        Ok(Self {
            nodes: cluster.nodes.iter().map(|node| node.http_addr).collect(),
            http: reqwest::Client::builder().no_proxy().timeout(REQUEST_TIMEOUT).build()?,
            ledger: cluster.ledger.canonicalize()?,
            per_second: options.jobs_per_second,
            seed: options.seed,
            rng: Mutex::new(StdRng::seed_from_u64(options.seed ^ 0x5eed)),
            acknowledged: Mutex::default(),
            submitted: AtomicU64::new(0),
            retries: AtomicU64::new(0),
            incomplete: AtomicU64::new(0),
            latencies: Mutex::default(),
            reasons: Mutex::default(),
        })
    }

    /// Submits jobs until `stop` is cancelled, and returns when all submitted jobs are acknowledged.
    pub async fn submit_jobs(self: Arc<Self>, stop: CancellationToken) {
        let mut batches = JoinSet::new();
        let mut ticks = tokio::time::interval(BATCH_INTERVAL);
        let mut due = 0.0;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticks.tick() => {}
            }
            while batches.try_join_next().is_some() {}
            if batches.len() >= MAX_OPEN_BATCHES {
                continue;
            }
            due += self.per_second * BATCH_INTERVAL.as_secs_f64();
            let specs: Vec<Value> = (0..due as u64).map(|_| self.spec()).collect();
            due -= specs.len() as f64;
            if !specs.is_empty() {
                batches.spawn(Arc::clone(&self).submit_batch(specs));
            }
        }
        while batches.join_next().await.is_some() {}
    }

    fn spec(&self) -> Value {
        let number = self.submitted.fetch_add(1, Ordering::Relaxed);
        let key = format!("{NAME_PREFIX}{}-{number}", self.seed);
        let mut rng = self.rng();
        let turns = if rng.random_ratio(1, LONG_JOB_DIVISOR) { rng.random_range(1..=MAX_TURNS) } else { 0 };
        json!({
            "command": ["sh", "-c", SCRIPT, "sh", key, turns.to_string()],
            "env": {"LEDGER": self.ledger},
            "name": key,
            "key": key,
            "lost_limit": 1_000,
        })
    }

    /// Submits the jobs, each time through a random node, until each has as many synced copies as requested.
    async fn submit_batch(self: Arc<Self>, mut specs: Vec<Value>) {
        let begun = Instant::now();
        let mut pause = None;
        while !specs.is_empty() {
            if let Some(pause) = pause {
                self.retries.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(pause).await;
            }
            pause = Some(pause.map_or(MIN_RETRY_DELAY, |pause: Duration| MAX_RETRY_DELAY.min(pause * 2)));
            let via = self.nodes[self.rng().random_range(0..self.nodes.len())];
            let asked = self.http.post(format!("http://{via}/v1/jobs")).json(&specs).send().await;
            let answer = match asked {
                Ok(answer) => answer.json::<Value>().await,
                Err(error) => Err(error),
            };
            let answer = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    self.count(if error.is_timeout() { "timeout" } else { "connection failed" });
                    continue;
                }
            };
            let Some(jobs) = answer["jobs"].as_array().filter(|jobs| jobs.len() == specs.len()) else {
                self.count(answer["error"]["message"].as_str().unwrap_or("unexpected answer"));
                continue;
            };
            let mut left = Vec::new();
            for (spec, job) in specs.into_iter().zip(jobs) {
                let receipt = &job["receipt"];
                let is_enough = receipt["stored"].as_u64() >= receipt["wanted"].as_u64() && receipt.is_object();
                match (job["id"].as_str(), spec["key"].as_str()) {
                    (Some(id), Some(key)) if is_enough => {
                        self.acknowledged().insert(key.to_owned(), id.to_owned());
                        self.latencies.lock().unwrap_or_else(PoisonError::into_inner).push(begun.elapsed());
                        continue;
                    }
                    (Some(_), _) => {
                        self.incomplete.fetch_add(1, Ordering::Relaxed);
                    }
                    (None, _) => {
                        self.count(job["error"]["message"].as_str().unwrap_or("job rejected without a reason"));
                    }
                }
                left.push(spec);
            }
            specs = left;
        }
    }

    fn count(&self, reason: &str) {
        let mut reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        *reasons.entry(reason.to_owned()).or_default() += 1;
    }

    /// Lists the reasons for repeated requests and rejected jobs, with their numbers.
    pub fn reasons(&self) -> String {
        let reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        let reasons: Vec<String> = reasons.iter().map(|(reason, count)| format!("{count} × {reason}")).collect();
        reasons.join("; ")
    }

    fn rng(&self) -> MutexGuard<'_, StdRng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The IDs of the acknowledged jobs, by key.
    pub fn acknowledged(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Number of jobs that were submitted but not acknowledged.
    pub fn unacknowledged(&self) -> u64 {
        self.submitted.load(Ordering::Relaxed).saturating_sub(self.acknowledged().len() as u64)
    }

    pub fn progress(&self) -> String {
        format!(
            "{} jobs submitted, {} acknowledged, {} requests repeated, {} incomplete receipts",
            self.submitted.load(Ordering::Relaxed),
            self.acknowledged().len(),
            self.retries.load(Ordering::Relaxed),
            self.incomplete.load(Ordering::Relaxed),
        )
    }

    /// Median and 99th percentile of the time until a job was acknowledged, as text.
    pub fn latency(&self) -> String {
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner).clone();
        latencies.sort();
        let at = |share: f64| latencies.get((latencies.len() as f64 * share) as usize).copied().unwrap_or_default();
        format!("median {:.2?}, 99th percentile {:.2?}, including retries", at(0.5), at(0.99))
    }
}
