//! Measures how many handler jobs (functions in the node's own process) run per second.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::ensure;
use flockwork_executor::{GuardProgram, HandlerContext, Handlers};
use flockwork_io::node_options::NodeOptions;
use flockwork_model::config::{Config, Profile};
use flockwork_model::member::ClusterSettings;
use flockwork_model::request::JobDraft;
use flockwork_model::resources::{Cpus, Memory, Resources};
use flockwork_model::spec::{Driver, Spec};
use flockwork_node::Node;
use tempfile::TempDir;

use crate::limits;
use crate::peers::Dask;
use crate::table::Table;

/// Jobs in a round.
const JOBS: usize = 20_000;
/// Dask tasks in a round. Dask is slower, so there are fewer.
const TASKS: usize = 2_000;
/// Jobs in one submit.
const REQUEST: usize = 1_000;
/// Functions that run at the same time.
const SLOTS: u32 = 64;

/// Measures handler jobs on one node from their submit until their ends are synced.
///
/// The limit for comparison is a log that is synced for 64 writers, because each job writes at least three records:
/// submitted and claimed, running, and ended. Dask runs empty tasks in turn, without waiting for a disk.
pub fn throughput(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let (mut rates, mut limit, mut dask) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        rates.push(runtime.block_on(round())?);
        limit.push(limits::synced_log(64, 2.0)?);
        dask.extend(table.unless_skipped("Dask", Dask::start().and_then(|mut cluster| cluster.rate(TASKS))));
    }
    table.rates("no-op handlers, 1 durable node", &rates, "a synced log's records, 64 writers", &limit);
    let flockwork = "flockwork's handlers, synced";
    table.rates_of_peer("no-op tasks, Dask (in memory), 2 workers", &dask, flockwork, &rates);
    Ok(())
}

async fn round() -> anyhow::Result<f64> {
    let dir = TempDir::new()?;
    let called = Arc::new(AtomicUsize::new(0));
    let mut handlers = Handlers::new();
    handlers.register("nothing", {
        let called = Arc::clone(&called);
        move |_: HandlerContext| {
            called.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok(()))
        }
    });
    let capacity =
        Resources { cpus: Cpus::whole(SLOTS), memory: Memory { bytes: 1 << 40 }, slots: SLOTS, ..Resources::default() };
    let config = Config::new(Profile::Local, capacity);
    let cluster = ClusterSettings { replicas: 1, ..config.cluster.clone() };
    let options = NodeOptions::new(dir.path(), Config { cluster, ..config });
    let node = Node::start(options, handlers, GuardProgram::default()).await?;
    let handle = node.handle();
    handle.snapshots().wait_for(|snapshot| snapshot.not_ready.is_none()).await?;
    let spec = Spec { driver: Driver::Handler, handler: Some("nothing".into()), ..Spec::default() };
    let draft = JobDraft { spec, retry_of: None };
    let begun = Instant::now();
    for _ in 0..JOBS / REQUEST {
        for outcome in handle.submit(vec![draft.clone(); REQUEST]).await? {
            outcome?;
        }
    }
    while handle.fresh_snapshot().await?.jobs.open > 0 {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let rate = JOBS as f64 / begun.elapsed().as_secs_f64();
    node.shut_down().await;
    ensure!(called.load(Ordering::Relaxed) >= JOBS, "some jobs did not run");
    Ok(rate)
}
