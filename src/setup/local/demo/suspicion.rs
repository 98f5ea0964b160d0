//! Shows SWIM in the demo: a frozen node is suspected, and refutes that within its grace period.

use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::span;
use flockwork_model::member::MemberState;
use flockwork_views::{MemberDetailView, Word};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::{AGREEMENT_TIMEOUT, DemoRun, client_of};

/// A small part of the shortest grace period.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The process continues when this is dropped, also after Ctrl-C.
struct FrozenProcess(Pid);

impl FrozenProcess {
    fn new(pid: u32) -> Result<Self, Failure> {
        let pid = Pid::from_raw(pid.cast_signed()).ok_or_else(|| Failure::internal("the node has no process id"))?;
        kill_process(pid, Signal::STOP).map_err(|error| Failure::internal(format!("cannot freeze a node: {error}")))?;
        Ok(Self(pid))
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        // This fails only if the process has ended.
        let _ = kill_process(self.0, Signal::CONT);
    }
}

pub(super) async fn freeze_and_thaw(run: &DemoRun<'_>) -> Result<(), Failure> {
    let [observer, node, ..] = &run.cluster.nodes[..] else {
        return Err(Failure::internal("the demo needs three nodes"));
    };
    let client = client_of(&observer.announcement)?;
    let name = node.name();
    let pid = node.announcement.pid;

    let frozen = FrozenProcess::new(pid)?;
    run.say(&format!("kill -STOP {pid}: froze {name}"))?;
    let silent = wait_for_member(&client, name, |seen| seen.member.state != "alive").await?;
    drop(frozen);
    if let Some(doubt) = &silent.doubt {
        let grace = span(doubt.until.since(doubt.since));
        run.say(&format!("SWIM: {name} answers no probe, and is suspect; its grace period is {grace}"))?;
    }
    run.say(&format!("kill -CONT {pid}: {name} runs again"))?;

    let back = wait_for_member(&client, name, |seen| seen.member.state == "alive").await?;
    let history = client.membership().await?.history;
    let last_change = history.iter().filter(|change| change.node.node == back.id).max_by_key(|change| change.at);
    let took = span(back.member.since.since(silent.member.since));
    if last_change.is_some_and(|change| matches!(change.was, Some(Word::Known(MemberState::Down)))) {
        run.say(&format!("SWIM: {name} was too late and counted as down, but is back after {took}"))
    } else {
        run.say(&format!("SWIM: {name} has refuted the suspicion after {took}, so nothing moves"))
    }
}

async fn wait_for_member(
    client: &Client,
    name: &str,
    is_awaited: fn(&MemberDetailView) -> bool,
) -> Result<MemberDetailView, Failure> {
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    while Instant::now() < deadline {
        let members = client.membership().await?.members;
        if let Some(seen) = members.into_iter().find(|seen| seen.member.name == name && is_awaited(seen)) {
            return Ok(seen);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(Kind::Failed, format!("timeout: the state of {name} does not change")))
}
