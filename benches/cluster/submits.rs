//! Measures how many submits a second the nodes acknowledge. The jobs start only after an hour, so nothing runs
//! meanwhile.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::charts::{Chart, Line};
use crate::http::{Connection, submission};
use crate::limits;
use crate::nodes::{Nodes, expect};
use crate::table::Table;

const CONNECTIONS: usize = 64;
/// Number of connections that submit many jobs in each request.
const BULK_CONNECTIONS: usize = 4;
/// Delay before a client repeats a refused submit (HTTP 429).
const RETRY_DELAY: Duration = Duration::from_millis(10);
const SAMPLE_DURATION: Duration = Duration::from_secs(4);

/// Returns the spec of a job that starts after an hour.
pub fn waiting() -> Value {
    json!({"command": ["/bin/true"], "delay": "1h"})
}

/// Measures requests with 1 and with 1,000 jobs, on one node and on three.
pub fn rates(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let mut log = Vec::new();
    let (mut single, mut single_of_three, mut bulk, mut bulk_of_three) = (vec![], vec![], vec![], vec![]);
    for _ in 0..rounds {
        log.push(limits::synced_log(CONNECTIONS, 2.0)?);
        // New nodes for each round, so that none is slowed by what earlier rounds left.
        let one = Nodes::start(1, "--replicas 1")?;
        single.push(rate(&one, CONNECTIONS, 1)?);
        bulk.push(rate(&one, BULK_CONNECTIONS, 1_000)?);
        drop(one);
        let three = Nodes::start(3, "--replicas 3")?;
        single_of_three.push(rate(&three, CONNECTIONS, 1)?);
        bulk_of_three.push(rate(&three, BULK_CONNECTIONS, 1_000)?);
    }
    let limit = "a synced log's records, 64 writers";
    table.rates("durable submits, R=1, 64 connections, 1 job each", &single, limit, &log);
    table.rates("durable submits, R=3, 64 connections, 1 job each", &single_of_three, limit, &log);
    table.rates("durable submits, R=1, 1,000 jobs a request", &bulk, limit, &log);
    table.rates("durable submits, R=3, 1,000 jobs a request", &bulk_of_three, limit, &log);
    Ok(())
}

/// Returns the jobs acknowledged per second. The connections are spread over the nodes; each request contains `jobs`
/// jobs.
pub fn rate(nodes: &Nodes, connections: usize, jobs: usize) -> anyhow::Result<f64> {
    let request = submission(&if jobs == 1 { waiting() } else { json!(vec![waiting(); jobs]) });
    let (taken, begun) = (AtomicUsize::new(0), Instant::now());
    thread::scope(|scope| {
        let submit = |place: usize| {
            let mut connection = Connection::open(nodes.http(place))?;
            while begun.elapsed() < SAMPLE_DURATION {
                let (status, body) = connection.ask(&request)?;
                if status == 429 {
                    // The node asks for a longer delay. A short one measures how much it can accept.
                    thread::sleep(RETRY_DELAY);
                    continue;
                }
                expect(status, &json!(String::from_utf8_lossy(&body)))?;
                taken.fetch_add(jobs, Ordering::Relaxed);
            }
            anyhow::Ok(())
        };
        let clients: Vec<_> = (0..connections).map(|at| scope.spawn(move || submit(at % nodes.len()))).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("no client thread panics"))
    })?;
    Ok(taken.load(Ordering::Relaxed) as f64 / begun.elapsed().as_secs_f64())
}

/// Draws the rate by the number of jobs in a request.
pub fn by_request_size() -> anyhow::Result<Chart> {
    let mut chart = Chart::new("Durable submits, by jobs in a request", "jobs in a request", "jobs/s");
    for (name, count) in [("1 node, R=1", 1), ("3 nodes, R=3", 3)] {
        let mut line = Line::new(name);
        for jobs in [1, 10, 100, 1_000, 10_000] {
            let nodes = Nodes::start(count, &format!("--replicas {count}"))?;
            let connections = if jobs == 1 { CONNECTIONS } else { BULK_CONNECTIONS };
            line.add(jobs as f64, rate(&nodes, connections, jobs)?);
        }
        chart.lines.push(line);
    }
    chart.is_logarithmic = true;
    Ok(chart)
}
