//! Talks to the cluster for `flockwork uninstall`: takes single nodes out of it, or asks the user about its end.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::question;
use flockwork_client::output::render::{note, shortened};
use flockwork_client::session::Session;
use flockwork_model::file::listed;
use flockwork_model::job::JobState;
use flockwork_model::member::Status;
use flockwork_model::resources::Memory;
use flockwork_views::{NodeView, ShortJobView, short_id};
use tokio::time::{Instant, sleep};

use crate::add::command::POLL_INTERVAL;
use crate::cluster::nodes::{can_take_data, client_for_drain, unstored_files};

/// The jobs that hold up a drain are named after this time. It doubles with each note.
const FIRST_NOTE_DELAY: Duration = Duration::from_secs(2);
/// How long the others may take to notice that a node has stopped.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// Refuses a drain that could not end.
pub(super) fn check_successor(others: &[NodeView]) -> Result<(), Failure> {
    if others.iter().any(can_take_data) {
        return Ok(());
    }
    let describe = |node: &NodeView| match node.is_live() && node.status != Status::Draining {
        true => format!("{} is part-time", node.name),
        false => format!("{} is {}", node.name, if node.is_live() { "draining" } else { "not running" }),
    };
    let states = listed(others.iter().map(describe), others.len()).unwrap_or_default();
    Err(Failure::new(Kind::Refused, format!("no other node can take the data: {states}")).with_hint(
        "to remove the whole cluster, name all hosts. First stop the nodes that `add` has not installed, and run \
         `flockwork forget NODE` for them and for machines that are gone",
    ))
}

/// Returns when other nodes have all jobs and data of this one.
pub(super) async fn drain(session: &Session, node: &NodeView) -> Result<(), Failure> {
    let client = client_for_drain(session, node)?.persistent();
    client.drain(node.id, false).await?;
    let (begun, mut note_delay, mut named) = (Instant::now(), FIRST_NOTE_DELAY, None);
    loop {
        let progress = match client.drain_progress(node.id).await {
            Err(Failure { kind: Kind::Refused, .. }) => {
                return Err(Failure::new(Kind::Failed, "the node has stopped answering during its drain"));
            }
            progress => progress?,
        };
        if progress.done {
            break;
        }
        if !progress.draining {
            return Err(Failure::new(Kind::Failed, "a reboot or `flockwork undrain` has ended the drain"));
        }
        check_successor(&Vec::from_iter(members(&client).await?.into_iter().filter(|other| other.id != node.id)))?;
        let services = client.services(None).await?.services;
        let services = BTreeSet::from_iter(services.iter().filter(|it| it.node == node.name).map(|it| it.job));
        // A service never ends. It keeps serving for as long as other jobs hold up the drain.
        if progress.running > 0 && progress.running <= services.len() as u64 {
            client.drain(node.id, true).await?;
        } else if progress.running > 0 && begun.elapsed() > note_delay && named != Some(progress.running) {
            (note_delay, named) = (note_delay * 2, Some(progress.running));
            let mut jobs = Vec::new();
            client
                .jobs()
                .on_node(Some(node.id))
                .in_state(JobState::Running)
                .rows()
                .for_each(|job| jobs.push(job))
                .await?;
            jobs.retain(|job| !services.contains(&job.id) && job.tasks.is_none());
            if let Some(jobs) = titles(&jobs) {
                note(&format!(
                    "{0} waits for {jobs}; `flockwork drain {0} --now` restarts them on other nodes",
                    node.name
                ));
            }
        }
        sleep(POLL_INTERVAL * 3).await;
    }
    match unstored_files(&client.impact(node.id).await?) {
        Some(files) => {
            Err(Failure::new(Kind::Failed, files).with_hint("if you do not need them, run `flockwork rm ID`"))
        }
        None => Ok(()),
    }
}

/// Returns a client that still works when all nodes but `others` have stopped.
pub(super) fn client_of(session: &Session, others: &[NodeView]) -> Result<Client, Failure> {
    let is_remote = |node: &&NodeView| node.addresses.http.parse().is_ok_and(|it: SocketAddr| !it.ip().is_loopback());
    let remote = others.iter().filter(|node| node.is_live()).filter(is_remote).map(|node| node.addresses.http.clone());
    session.client_of(&Vec::from_iter(session.addresses.value.iter().cloned().chain(remote)))
}

pub(super) async fn forget(client: &Client, node: &NodeView) -> Result<(), Failure> {
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    loop {
        match client.forget(node.id).await {
            Err(failure) if failure.kind == Kind::NotFound => return Ok(()),
            Err(_) if Instant::now() < deadline && is_seen_alive(client, node).await => sleep(POLL_INTERVAL).await,
            Err(_) => return client.forget(node.id).await.map(drop),
            Ok(_) => return Ok(()),
        }
    }
}

async fn is_seen_alive(client: &Client, node: &NodeView) -> bool {
    client.nodes().await.is_ok_and(|list| list.nodes.iter().any(|seen| seen.id == node.id && seen.is_live()))
}

/// Says what the end of the cluster costs.
pub(super) async fn describe_end_of_cluster(client: &Client, purge: bool) -> Result<(), Failure> {
    let mut jobs = Vec::new();
    for state in [JobState::Running, JobState::Pending] {
        client.jobs().in_state(state).rows().for_each(|job| jobs.push(job)).await?;
    }
    let space = client.disks().await?;
    let results = space.jobs.iter().filter(|job| job.space.left_bytes > 0);
    let results = Vec::from_iter(results.map(|job| format!("{} ({})", short_id(job.id), shortened(&job.title, 30))));
    let bytes = space.users.iter().map(|user| user.left_bytes).sum();
    note("these hosts are the whole cluster");
    note(
        &titles(&jobs).map_or("no job runs or waits".to_owned(), |jobs| format!("these jobs will not finish: {jobs}")),
    );
    if let Some(jobs) = listed(results.iter().cloned(), results.len()) {
        let fate = if purge { "will be deleted" } else { "stay on the hosts until you add them again" };
        note(&format!("{} of results {fate}, such as those of {jobs}", Memory { bytes }.rounded()));
    }
    Ok(())
}

/// Fails unless the user agrees.
pub(super) async fn confirm(question: &'static str, has_agreed: bool) -> Result<(), Failure> {
    if has_agreed {
        return Ok(());
    }
    if !question::can_ask() {
        return Err(Failure::usage("nothing was removed").with_hint("without a terminal, add --yes to agree"));
    }
    // Ctrl-C must end the command while it waits for the answer.
    match tokio::task::spawn_blocking(|| question::confirm(question)).await {
        Ok(Ok(true)) => Ok(()),
        Ok(_) | Err(_) => Err(Failure::new(Kind::Failed, "nothing was removed")),
    }
}

fn titles(jobs: &[ShortJobView]) -> Option<String> {
    let id = |job: &ShortJobView| match job.array.zip(job.number) {
        Some((array, number)) => format!("{}.{number}", short_id(array)),
        None => short_id(job.id),
    };
    listed(jobs.iter().map(|job| format!("{} ({})", id(job), shortened(&job.title, 30))), jobs.len())
}
