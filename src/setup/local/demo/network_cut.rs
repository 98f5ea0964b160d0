//! Shows a network partition in the demo: both sides keep working, and their copies merge after the heal.

use std::time::Duration;

use flockwork_client::http::random_key;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::now;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_views::JobView;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{AGREEMENT_TIMEOUT, DemoRun, POLL_INTERVAL, client_of};
use crate::cluster::cut::drop_messages;
use crate::local::node_process::Announcement;

/// Attempt N runs until the file `$0-N` exists.
const GATED_SCRIPT: &str = r#"until [ -e "$0-$FLOCKWORK_ATTEMPT" ]; do sleep 0.1; done"#;

/// Cuts off a node that runs a job, and heals the network. Returns the time from the heal until all nodes have converged.
pub(super) async fn cut_and_heal(run: &DemoRun<'_>) -> Result<Duration, Failure> {
    let mut nodes: Vec<Announcement> = run.cluster.nodes.iter().map(|node| node.announcement.clone()).collect();
    let gate = run.cluster.folder.path().join("gate").display().to_string();
    let command = ["sh", "-c", GATED_SCRIPT, &gate].map(str::to_owned).into();
    let spec = Spec { command, name: Some("twin".into()), key: Some(random_key()), ..Spec::default() };
    let twin = run.client.submit(&spec).await?.id;
    let mut attempt = (0, String::new());
    for node in &nodes {
        attempt = wait_for_job(node, twin, "start", |job| running_attempt_after(job, 0)).await?;
    }
    let (number, executor) = attempt;
    nodes.sort_by_key(|node| node.name == executor);
    let [first, second, alone] = &nodes[..] else { return Err(Failure::internal("the demo needs three nodes")) };
    drop_messages(&client_of(alone)?, json!({}), &[&first.cluster_addr, &second.cluster_addr]).await?;
    for node in [first, second] {
        drop_messages(&client_of(node)?, json!({}), &[&alone.cluster_addr]).await?;
    }
    run.say(&format!("cut the network between {executor}, which runs the job twin, and the others"))?;
    for node in [first, alone] {
        run.say(&wait_for_verdict(node, "split").await?)?;
    }
    let (of_first, of_alone) = tokio::try_join!(run_job(first), run_job(alone))?;
    run.say("each side has accepted and run a further job")?;
    let (_, replacement) = wait_for_job(first, twin, "start again", |job| running_attempt_after(job, number)).await?;
    std::fs::write(format!("{gate}-{number}"), "")
        .map_err(|error| Failure::internal(format!("cannot create {gate}-{number}: {error}")))?;
    wait_for_success(alone, twin).await?;
    run.say(&format!("twin succeeds on {executor}, while the other side runs it again on {replacement}"))?;

    let cut_until = now();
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
    wait_for_success(first, twin).await?;
    let merges = run.client.copies(&twin.to_string()).await?.merges;
    let across_cut = merges.iter().find(|merge| merge.at >= cut_until);
    if let Some(merge) = across_cut {
        run.say(&format!("CRDT: {} has merged two concurrent copies of twin:", merge.receiver.name))?;
        run.display.show_merge(merge)?;
    }
    Ok(took)
}

/// Returns the number and the node of a running attempt with a higher number than `earlier`.
fn running_attempt_after(job: &JobView, earlier: u32) -> Option<(u32, String)> {
    let attempt = job.attempts.iter().find(|attempt| attempt.number > earlier && attempt.phase == Phase::Running)?;
    Some((attempt.number, attempt.node_name.clone()))
}

/// Waits until the verdict of `node` has this state, and returns it as a line for the user.
async fn wait_for_verdict(node: &Announcement, state: &str) -> Result<String, Failure> {
    let (client, deadline) = (client_of(node)?, Instant::now() + AGREEMENT_TIMEOUT);
    loop {
        let verdict = client.convergence().await?.verdict;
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
    let spec = Spec { command: vec!["true".into()], key: Some(random_key()), ..Spec::default() };
    let id = client_of(node)?.submit(&spec).await?.id;
    wait_for_success(node, id).await?;
    Ok(id)
}

async fn wait_for_success(node: &Announcement, id: ObjectId) -> Result<(), Failure> {
    wait_for_job(node, id, "succeed", |job| (job.state == JobState::Succeeded).then_some(())).await
}

async fn wait_for_job<T>(
    node: &Announcement,
    id: ObjectId,
    verb: &str,
    find: impl Fn(&JobView) -> Option<T>,
) -> Result<T, Failure> {
    let client = client_of(node)?;
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(found) = find(&client.job(id).await?) {
            return Ok(found);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(Kind::Failed, format!("timeout: {} does not see job {id} {verb}", node.name)))
}
