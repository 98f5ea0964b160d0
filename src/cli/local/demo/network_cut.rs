//! Shows a network partition in the demo: both sides run a job, and know each other's job after the heal.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{AGREEMENT_TIMEOUT, DemoRun, POLL_INTERVAL};
use crate::client::{Client, random_key};
use crate::cluster::cut::drop_messages;
use crate::local::node_process::Announcement;
use crate::output::error::{Failure, Kind};

/// Cuts off the last node, and heals the network. Returns the time from the heal until all nodes have converged.
pub(super) async fn cut_and_heal(run: &DemoRun<'_>) -> Result<Duration, Failure> {
    let nodes: Vec<Announcement> = run.cluster.nodes.iter().map(|node| node.announcement.clone()).collect();
    let [first, second, alone] = &nodes[..] else { return Err(Failure::internal("the demo needs three nodes")) };
    drop_messages(&client_of(alone)?, json!({}), &[&first.cluster_addr, &second.cluster_addr]).await?;
    for node in [first, second] {
        drop_messages(&client_of(node)?, json!({}), &[&alone.cluster_addr]).await?;
    }
    run.say(&format!("cut the network between {} and the others", alone.name))?;
    for node in [first, alone] {
        run.say(&wait_for_verdict(node, "split").await?)?;
    }
    let (of_first, of_alone) = tokio::try_join!(run_job(first), run_job(alone))?;
    run.say("each side has accepted and run a further job")?;

    for node in &nodes {
        drop_messages(&client_of(node)?, json!({}), &[]).await?;
    }
    let healed = Instant::now();
    run.say("healed the network")?;
    for node in &nodes {
        run.say(&wait_for_verdict(node, "converged").await?)?;
    }
    let took = healed.elapsed();
    tokio::try_join!(wait_for_success(first, of_alone), wait_for_success(alone, of_first))?;
    run.say("each side has the job of the other")?;
    Ok(took)
}

fn client_of(node: &Announcement) -> Result<Client, Failure> {
    Ok(Client::new(std::slice::from_ref(&node.http_addr), None)?.persistent())
}

/// Waits until the verdict of `node` has this state, and returns it as a line for the user.
async fn wait_for_verdict(node: &Announcement, state: &str) -> Result<String, Failure> {
    let (client, deadline) = (client_of(node)?, Instant::now() + AGREEMENT_TIMEOUT);
    loop {
        let verdict =
            client.convergence().await?.verdict.ok_or_else(|| Failure::internal("the node has no verdict"))?;
        let found = verdict.state.as_str();
        let line = format!("{} says {found}: {}", node.name, verdict.reason);
        if found == state {
            return Ok(line);
        }
        if Instant::now() >= deadline {
            return Err(Failure::new(Kind::Failed, format!("timeout: instead of {state}, {line}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a job through `node`, and returns its id.
async fn run_job(node: &Announcement) -> Result<ObjectId, Failure> {
    let id = client_of(node)?.submit(&json!({"command": ["true"], "key": random_key()})).await?.id;
    wait_for_success(node, id).await?;
    Ok(id)
}

async fn wait_for_success(node: &Announcement, id: ObjectId) -> Result<(), Failure> {
    let (client, deadline) = (client_of(node)?, Instant::now() + AGREEMENT_TIMEOUT);
    while client.job(id).await?.state != JobState::Succeeded {
        if Instant::now() >= deadline {
            return Err(Failure::new(Kind::Failed, format!("timeout: {} does not see job {id} succeed", node.name)));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
