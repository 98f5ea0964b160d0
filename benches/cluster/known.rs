//! Measures the cost of stored jobs (memory, start time), of an idle node, and of 1,000 sleeping processes.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use flockwork_io::store::Store;
use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::id::{Actor, Dot, ObjectId};
use flockwork_model::job::{Job, Seal, Submission};
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use flockwork_protocol::effect::Commit;
use serde_json::json;

use crate::charts::{Chart, Line};
use crate::nodes::{Nodes, eventually, expect};
use crate::peers::HyperQueue;
use crate::submits::waiting;
use crate::table::{Spread, Table};

/// Jobs in one request or commit.
const REQUEST: usize = 5_000;
/// Time over which the CPU time of a node is measured.
const SAMPLE_DURATION: Duration = Duration::from_secs(10);
/// Delay after a start or a submit, until the node has finished its work for it.
const SETTLE_DELAY: Duration = Duration::from_secs(8);

/// Memory and start time of a node with many stored jobs.
struct JobCosts {
    /// Bytes per job after the submits. `None` if the jobs were written to the store directly.
    bytes_as_they_came: Option<f64>,
    /// Bytes per job after each restart.
    bytes_after_a_start: Vec<f64>,
    /// Seconds until the node was ready, for each restart.
    open_after: Vec<f64>,
}

/// The state of the stored jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobKind {
    /// Submitted, and waiting for an hour.
    Waiting,
    /// Succeeded and sealed, as they stay on a node's disk for a week.
    Ended,
}

/// Measures memory per stored job, and the time until a node with these jobs is ready.
pub fn jobs(rounds: usize, count: usize, table: &mut Table) -> anyhow::Result<()> {
    let task_bytes = HyperQueue::start().and_then(|server| server.memory_of_a_task(count));
    let task_bytes = table.unless_skipped("HyperQueue", task_bytes);
    let beside = task_bytes.map(|bytes| format!("HyperQueue {bytes:.0}")).unwrap_or_default();
    for (which, kind) in [("waiting", JobKind::Waiting), ("ended", JobKind::Ended)] {
        let costs = measure_jobs(rounds, count, kind)?;
        if let Some(bytes) = costs.bytes_as_they_came {
            let what = format!("memory for each of {count} jobs known, {which}, as they came");
            table.add_row(&what, format!("{bytes:.0} bytes"), &beside);
        }
        let what = format!("memory for each of {count} jobs known, {which}, after a start");
        table.add_row(&what, format!("{} bytes", Spread::of(&costs.bytes_after_a_start, 0)), &beside);
        let what = format!("open a store of {count} jobs, {which}, until ready");
        table.add_row(&what, format!("{} s", Spread::of(&costs.open_after, 2)), format!("{rounds} starts"));
    }
    Ok(())
}

fn measure_jobs(starts: usize, count: usize, kind: JobKind) -> anyhow::Result<JobCosts> {
    let mut nodes = Nodes::start(1, "--replicas 1 --slots 4")?;
    thread::sleep(SETTLE_DELAY);
    let empty = nodes.memory(0)?;
    let a_job = |bytes: f64| (bytes - empty) / count as f64;
    let mut bytes_as_they_came = None;
    match kind {
        JobKind::Waiting => {
            let request = json!(vec![waiting(); REQUEST.min(count)]);
            let mut connection = nodes.connect(0)?;
            for _ in 0..count.div_ceil(REQUEST) {
                let (status, answer) = connection.submit(&request)?;
                expect(status, &answer)?;
            }
            thread::sleep(SETTLE_DELAY);
            bytes_as_they_came = Some(a_job(nodes.memory(0)?));
        }
        JobKind::Ended => {
            nodes.kill(0)?;
            write_ended_jobs(&nodes, count)?;
        }
    }
    let mut costs = JobCosts { bytes_as_they_came, bytes_after_a_start: Vec::new(), open_after: Vec::new() };
    for _ in 0..starts {
        nodes.kill(0)?;
        costs.open_after.push(nodes.restart(0)?.as_secs_f64());
        thread::sleep(SETTLE_DELAY);
        costs.bytes_after_a_start.push(a_job(nodes.memory(0)?));
    }
    Ok(costs)
}

/// Writes `count` ended jobs into the store of a stopped node.
fn write_ended_jobs(nodes: &Nodes, count: usize) -> anyhow::Result<()> {
    let now = Timestamp(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?);
    let (report, done) = channel();
    let (store, loaded) =
        Store::open(&nodes.data_dir(0), None, now, move |done| report.send(done).unwrap_or_default())?;
    let me = Actor { node: loaded.identity.node, generation: loaded.identity.generation };
    for (number, first) in (1..).zip((0..count).step_by(REQUEST)) {
        let jobs = first..count.min(first + REQUEST);
        let put = jobs.map(|job| Arc::new(ended(me, job as u64, now))).collect();
        store.commit(Commit { number, put, ..Commit::default() })?;
        done.recv()?.result?;
    }
    store.close();
    Ok(())
}

/// Returns the record of an ended job. Only its ID and its times differ from the others.
fn ended(me: Actor, job: u64, now: Timestamp) -> Job {
    let counter = job * 4 + 1;
    let dot = |after: u64| Dot { actor: me, counter: counter + after };
    let at = |after: u64| Timestamp(now.0 - 3_600_000 + job / 8 + after);
    let spec = Spec { command: vec!["/bin/true".into()], ..Spec::default() };
    let submission = Submission::new(spec, at(0), me.node, vec![me.node]);
    let mut record = Job::new(ObjectId(rand::random()), Arc::new(submission), dot(0));
    record.claim(dot(1), me, at(2));
    record.start(dot(2), dot(1), at(5));
    let (phase, exit) = (Phase::Succeeded, Some(Exit::Code(0)));
    record.advance(
        dot(1),
        AttemptOutcome { phase, reported_by_executor: true, dot: dot(3), at: at(9), exit, reason: String::new() },
    );
    let expires = now + Duration::from_secs(7 * 24 * 3_600);
    record.seal(Seal { expires_hour: expires.hour(), dot: dot(3), at: at(5_000) });
    record
}

/// Draws memory and start time by the number of stored jobs.
pub fn by_jobs(most: usize) -> anyhow::Result<Chart> {
    let mut chart = Chart::new("A node that starts, by jobs known", "jobs known", "bytes a job; milliseconds to ready");
    let (mut memory, mut open) = (Line::new("memory, bytes a job"), Line::new("time to ready, ms"));
    for count in [10_000, 30_000, 100_000, 300_000, 1_000_000].into_iter().filter(|count| *count <= most) {
        let costs = measure_jobs(1, count, JobKind::Ended)?;
        memory.add(count as f64, costs.bytes_after_a_start[0]);
        open.add(count as f64, costs.open_after[0] * 1e3);
    }
    chart.lines = vec![memory, open];
    chart.is_logarithmic = true;
    Ok(chart)
}

/// Measures memory and CPU use of an idle node in a cluster of three.
pub fn idle(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let nodes = Nodes::start(3, "")?;
    thread::sleep(SETTLE_DELAY);
    let (mut shares, mut megabytes) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        shares.push(percent_of_a_processor(&nodes)?);
        megabytes.push(nodes.memory(0)? / 1e6);
    }
    table.add_row("an idle node's memory", format!("{} MB", Spread::of(&megabytes, 1)), "proportional set size");
    table.add_row(
        "an idle node's processor",
        format!("{} % of one", Spread::of(&shares, 2)),
        "of three nodes, 10 s each",
    );
    Ok(())
}

/// Measures what 1,000 sleeping processes cost their node.
pub fn sleepers(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    const PODS: usize = 1_000;
    let nodes = Nodes::start(1, &format!("--replicas 1 --slots {PODS} --cpus {PODS}"))?;
    thread::sleep(SETTLE_DELAY);
    let memory = nodes.memory(0)?;
    let watch = || (0..rounds).map(|_| percent_of_a_processor(&nodes)).collect::<anyhow::Result<Vec<f64>>>();
    let idle = watch()?;
    let mut connection = nodes.connect(0)?;
    let (status, answer) = connection.submit(&json!(vec![json!({"command": ["sleep", "600"]}); PODS]))?;
    expect(status, &answer)?;
    eventually("all of them run", || {
        let running = connection.metric("flockwork_jobs{role=\"running_here\"}")?;
        Ok((running == PODS as f64).then_some(()))
    })?;
    thread::sleep(SETTLE_DELAY);
    let busy = watch()?;
    let bytes = (nodes.memory(0)? - memory) / PODS as f64;
    let without = format!("{} % without them", Spread::of(&idle, 2));
    let share = format!("{} % of one", Spread::of(&busy, 2));
    table.add_row("1,000 sleeping processes: the node's processor", share, &without);
    table.add_row("1,000 sleeping processes: the node's memory", format!("{:.1} kB for each", bytes / 1e3), "");
    Ok(())
}

/// Returns how much of one CPU the first node uses, in percent.
fn percent_of_a_processor(nodes: &Nodes) -> anyhow::Result<f64> {
    let (before, begun) = (nodes.processor_times(0)?, Instant::now());
    thread::sleep(SAMPLE_DURATION);
    Ok((nodes.processor_times(0)? - before).own / begun.elapsed().as_secs_f64() * 100.0)
}
