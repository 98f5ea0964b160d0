//! This example runs flockwork nodes inside a Rust program, with an async function as the job.
//!
//! ```text
//! cargo run --example embedded -- 200000
//! ```
//!
//! It counts the primes below 200,000:
//!
//! 1. It starts two nodes in this process. A real program would start one node on each machine.
//! 2. It registers the async function [`count_primes`] as the handler `primes` on both nodes.
//! 3. It splits the range into 8 slices and submits one job for each slice to the first node.
//! 4. The cluster chooses a node for each job. The program waits for all jobs and adds up their results.
//!
//! Handler jobs behave like all other jobs. They are stored before the submit is acknowledged, they have retries and
//! timeouts, and they run again on another node if their node dies. `flockwork ps` shows them if the program also
//! serves the HTTP API (`flockwork::api::serve`).

#![allow(clippy::disallowed_methods, reason = "examples may read the clock")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use flockwork::{Config, GuardProgram, Handle, Invite, Machine, Node, NodeOptions, Profile, found_cluster};
use flockwork::{Driver, HandlerContext, HandlerError, Handlers, Spec};

/// Number of jobs, each of which counts the primes in one slice of the range.
const SLICES: u64 = 8;

/// Longest time until a job must have ended, including its wait for a free slot.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let below: u64 = std::env::args()
        .nth(1)
        .map_or(Ok(200_000), |text| text.parse())
        .context("the first argument must be a number, such as 200000")?;
    let dir = tempfile::tempdir()?;
    // Nodes with the same invite admit each other.
    let invite = found_cluster(Vec::new());
    let first = start_node(&dir.path().join("a"), "a", &invite, None).await?;
    let second = start_node(&dir.path().join("b"), "b", &invite, Some(first.cluster_addr())).await?;
    // Wait until the first node sees both nodes. Jobs submitted earlier would all run on the first node.
    first.handle().snapshots().wait_for(|snapshot| snapshot.view.len() == 2).await?;

    let counted = count_below(&first.handle(), below).await;
    // Shut the nodes down before `?` returns an error, so that they always leave the cluster in an orderly way.
    second.shut_down().await;
    first.shut_down().await;
    let found = counted?;
    for (node, (slices, primes)) in &found {
        println!("node {node} ran {slices} of {SLICES} slices and found {primes} primes");
    }
    let primes: u64 = found.values().map(|(_, primes)| primes).sum();
    println!("there are {primes} primes below {below}");
    Ok(())
}

/// Starts a node and waits until it accepts jobs. `seed` is the address of any node of the cluster to join.
async fn start_node(dir: &Path, name: &str, invite: &Invite, seed: Option<SocketAddr>) -> anyhow::Result<Node> {
    std::fs::create_dir_all(dir)?;
    let mut handlers = Handlers::new();
    handlers.register("primes", count_primes);
    let mut options = NodeOptions::new(dir, Config::new(Profile::Local, Machine::new(dir).capacity()));
    options.name = Some(name.to_owned());
    options.invite = Some(invite.clone());
    options.seeds = seed.iter().map(SocketAddr::to_string).collect();
    // The guard is a small process that ends all job processes if this program is killed. Handlers run inside this
    // program, so the example does not need a guard, but the same node can also run commands.
    let node = Node::start(options, handlers, GuardProgram::default()).await?;
    node.handle().snapshots().wait_for(|snapshot| snapshot.not_ready.is_none()).await?;
    Ok(node)
}

/// Submits one job for each slice and waits for the results. Returns for each node name the number of slices that the
/// node ran and the number of primes that it found.
async fn count_below(handle: &Handle, below: u64) -> anyhow::Result<BTreeMap<String, (u64, u64)>> {
    let slice = below.div_ceil(SLICES);
    let drafts = (0..SLICES).map(|at| {
        let payload = serde_json::json!({"from": at * slice, "to": ((at + 1) * slice).min(below)});
        let (driver, handler, payload) = (Driver::Handler, Some("primes".into()), Some(payload));
        Spec { driver, handler, payload, ..Spec::default() }.into()
    });
    let mut found = BTreeMap::<String, (u64, u64)>::new();
    for outcome in handle.submit(drafts.collect()).await? {
        let waiting = tokio::time::timeout(JOB_TIMEOUT, handle.wait_for_result(outcome?.id));
        let result = waiting.await.context("a job did not end in time")??.context("a job stored no result")?;
        let (node, primes): (String, u64) = serde_json::from_slice(&result)?;
        let of_node = found.entry(node).or_default();
        *of_node = (of_node.0 + 1, of_node.1 + primes);
    }
    Ok(found)
}

/// The handler: counts the primes from `from` up to, but not including, `to`.
///
/// It runs as a job, on any node on which it is registered. Its result is the name of that node and the count, as JSON.
async fn count_primes(context: HandlerContext) -> Result<(), HandlerError> {
    let payload = context.payload.as_ref().ok_or("the payload is missing: give {\"from\": A, \"to\": B}")?;
    let bound =
        |name: &str| payload[name].as_u64().ok_or_else(|| format!("`{name}` in the payload must be a whole number"));
    let (from, to) = (bound("from")?, bound("to")?);
    let mut primes = 0;
    for number in from..to {
        if number.is_multiple_of(1_024) {
            if context.cancelled.is_cancelled() {
                return Err(format!("cancelled at {number}").into());
            }
            // The node runs on the same threads as this loop. Let it do its own work in between.
            tokio::task::yield_now().await;
        }
        primes += u64::from(is_prime(number));
    }
    context.report.result(serde_json::to_vec(&(&context.node, primes))?).await?;
    Ok(())
}

fn is_prime(number: u64) -> bool {
    number >= 2
        && (2..).take_while(|divisor| divisor * divisor <= number).all(|divisor| !number.is_multiple_of(divisor))
}
