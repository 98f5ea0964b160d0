//! `flockwork restart` and `flockwork upgrade` check all chosen nodes, and then restart one after the other.
//!
//! No plan is stored. A repeated upgrade goes on where the last one has stopped, because it skips the nodes that have the binary.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::http::old_node::too_old;
use flockwork_client::output::bars::{progress_bar, with_spinner};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::render::{OutputForm, add_bar, note, printable, shortened};
use flockwork_client::session::Session;
use flockwork_io::binary;
use flockwork_model::attempt::Phase;
use flockwork_model::job::JobState;
use flockwork_model::restart::{NewBinary, ORDER_LEASE, RestartOrder, RestartState};
use flockwork_views::{NodeView, ShortJobView, short_id};
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::nodes::among;

/// A build with all debug information is smaller.
pub(crate) const MAX_BINARY_BYTES: u64 = 2 << 30;

/// The shortest and the longest pause between two orders.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// How long a node may take to fetch and check a binary.
const CHECK_TIMEOUT: Duration = Duration::from_mins(30);

/// How long the command waits until each suspected node is alive or down.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(30);

const MAX_PARALLEL_CHECKS: usize = 4;

/// `flockwork restart`.
#[derive(Debug, Clone, Args)]
pub struct RestartArgs {
    /// IDs or names of the nodes
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
    /// Restart all nodes, one after the other
    #[arg(long, conflicts_with = "nodes")]
    all: bool,
    /// Stop the jobs that cannot outlast the restart, instead of waiting for them; they use no retry
    #[arg(long)]
    now: bool,
}

/// `flockwork upgrade`.
#[derive(Debug, Clone, Args)]
pub struct UpgradeArgs {
    /// IDs or names of the nodes [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Binary for the nodes [default: this one]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Stop the jobs that cannot outlast the restart, instead of waiting for them; they use no retry
    #[arg(long)]
    now: bool,
}

pub async fn restart(session: &Session, args: &RestartArgs) -> Outcome {
    until_ctrl_c(run(session, &args.nodes, args.now, None)).await
}

pub async fn upgrade(session: &Session, args: &UpgradeArgs) -> Outcome {
    let path = args.binary.as_deref().unwrap_or(Path::new(binary::RUNNING));
    let wrong = |why: String| Failure::usage(format!("--binary {}: {why}", path.display()));
    check_size(path).map_err(wrong)?;
    let sha256 = binary::sha256(path).map_err(|error| wrong(error.to_string()))?;
    until_ctrl_c(run(session, &args.nodes, args.now, Some((path, sha256)))).await
}

async fn until_ctrl_c(command: impl Future<Output = Outcome>) -> Outcome {
    tokio::select! {
        outcome = command => outcome,
        _ = tokio::signal::ctrl_c() => {
            note(&format!("Ctrl-C: a node that still waits takes jobs again within {} s", ORDER_LEASE.as_secs()));
            Ok(exit::CANCELLED)
        }
    }
}

pub(crate) async fn run(session: &Session, names: &[String], now: bool, binary: Option<(&Path, String)>) -> Outcome {
    let client = session.client()?.persistent();
    let all = with_spinner("waiting for suspected nodes", settled_members(&client)).await?;
    if binary.is_some() {
        check_versions(&all)?;
    }
    let (nodes, absent): (Vec<_>, Vec<_>) = choose(all, names)?.into_iter().partition(NodeView::is_live);
    let mut order = RestartOrder { now, ..RestartOrder::default() };
    if let Some((path, sha256)) = binary.filter(|_| !nodes.is_empty()) {
        let bar = progress_bar(path.metadata()?.len()).with_finish(ProgressFinish::AndClear);
        let upload = client.store_file(path, bar).within(CHECK_TIMEOUT);
        order.binary = Some(NewBinary { file: upload.await?, sha256 });
    }
    let mut results = Vec::new();
    let outcome = restart_all(session, &client, &nodes, &order, &mut results).await;
    if session.printer.form == OutputForm::Json {
        session.printer.json(&json!({ "nodes": results }))?;
    }
    outcome?;
    if absent.is_empty() {
        return Ok(exit::SUCCESS);
    }
    let absent: Vec<&str> = absent.iter().map(|node| node.name.as_str()).collect();
    Err(Failure::new(Kind::Failed, format!("not running, and left out: {}", absent.join(", ")))
        .with_hint("repeat the command for these nodes when they are back"))
}

/// Refuses an upgrade beside a member that is too old, also one that is down. When it returns, the nodes that are not upgraded
/// yet would accept it and the others would not, so their rings would differ.
fn check_versions(members: &[NodeView]) -> Result<(), Failure> {
    for node in members.iter().filter(|node| !node.has_left()) {
        match too_old(node) {
            Some(refusal) if node.is_live() => return Err(refusal),
            Some(refusal) => {
                let name = &node.name;
                return Err(
                    refusal.with_hint(format!("{name} is down; if it will not return, run `flockwork forget {name}`"))
                );
            }
            None => {}
        }
    }
    Ok(())
}

/// Returns the named nodes, or all that have not left. The idlest comes first, because a failure costs least there.
fn choose(all: Vec<NodeView>, names: &[String]) -> Result<Vec<NodeView>, Failure> {
    let hint = |failure: Failure| {
        if failure.kind == Kind::NotFound {
            failure.with_hint("`flockwork nodes` lists the nodes; `flockwork retry ID` submits an ended job again")
        } else {
            failure
        }
    };
    let named =
        names.iter().map(|name| Ok(among(&all, name).map_err(hint)?.id)).collect::<Result<Vec<_>, Failure>>()?;
    let is_chosen = |node: &NodeView| if names.is_empty() { !node.has_left() } else { named.contains(&node.id) };
    let mut chosen: Vec<NodeView> = all.into_iter().filter(is_chosen).collect();
    chosen.sort_by_key(|node| (node.slots.used, node.name.clone()));
    Ok(chosen)
}

async fn settled_members(client: &Client) -> Result<Vec<NodeView>, Failure> {
    let deadline = Instant::now() + SUSPICION_TIMEOUT;
    loop {
        let all = members(client).await?;
        if all.iter().all(|node| node.state != "suspect") || Instant::now() >= deadline {
            return Ok(all);
        }
        tokio::time::sleep(POLL_INTERVALS.0 * 5).await;
    }
}

/// Returns the jobs that run on a node.
async fn running_on(client: &Client, node: &NodeView) -> Result<Vec<ShortJobView>, Failure> {
    let mut jobs = Vec::new();
    client.jobs().on_node(Some(node.id)).in_state(JobState::Running).rows().for_each(|job| jobs.push(job)).await?;
    Ok(jobs)
}

/// Names those of the jobs whose attempt was returned since the list was read.
async fn note_stopped(client: &Client, node: &NodeView, jobs: &[ShortJobView]) {
    for listed in jobs {
        let Ok(job) = client.job(listed.id).await else { continue };
        if job.attempts.iter().any(|it| Some(it.number) == listed.attempt && it.phase == Phase::Returned) {
            note(&format!("{} has stopped {} ({})", node.name, job.short_id(), shortened(&listed.title, 40)));
        }
    }
}

async fn restart_all(
    session: &Session,
    client: &Client,
    nodes: &[NodeView],
    order: &RestartOrder,
    results: &mut Vec<Value>,
) -> Result<(), Failure> {
    let style = ProgressStyle::with_template("{spinner} {msg} ({pos} of {len} done) {elapsed}")
        .expect("the template is a valid constant");
    let bar = add_bar(ProgressBar::new(nodes.len() as u64).with_style(style).with_finish(ProgressFinish::AndClear));
    bar.enable_steady_tick(POLL_INTERVALS.0);
    bar.set_message("checking the nodes");
    let checks = stream::iter(nodes).map(|node| send(client, node, order)).buffered(MAX_PARALLEL_CHECKS);
    let checks: Vec<_> = checks.inspect(|_| bar.inc(1)).collect().await;
    if let Some(kind) = checks.iter().find_map(|check| Some(check.as_ref().err()?.kind)) {
        checks.iter().filter_map(|check| check.as_ref().err()).for_each(print_failure);
        let hint = checks.iter().any(Result::is_ok).then(|| "to leave a node out, name the others".to_owned());
        return Err(Failure { hint, ..Failure::new(kind, "no node was restarted") });
    }
    bar.set_position(0);
    for (node, checked) in nodes.iter().zip(checks.into_iter().flatten()) {
        bar.set_message(format!("restarting {}", printable(&node.name)));
        let running = if order.now { running_on(client, node).await? } else { Vec::new() };
        let (result, state) = if checked.has_binary {
            // After an interrupted upgrade, the binary may still be on trial.
            ("unchanged", if checked.is_ready { checked } else { restart_one(client, node, order).await? })
        } else {
            let order = RestartOrder { generation: Some(checked.generation), ..order.clone() };
            (if order.binary.is_some() { "upgraded" } else { "restarted" }, restart_one(client, node, &order).await?)
        };
        note_stopped(client, node, &running).await;
        bar.inc(1);
        let jobs = if result == "unchanged" { 0 } else { state.carried_jobs };
        let row = json!({"node": node.id, "name": node.name, "result": result, "version": state.version, "carried_jobs": jobs});
        let kept = match jobs {
            0 => String::new(),
            1 => ", and its job runs on".to_owned(),
            _ => format!(", and its {jobs} jobs run on"),
        };
        match session.printer.form {
            OutputForm::Table | OutputForm::Wide => {
                session.printer.message(&printable(&format!("{}: {result} ({}){kept}", node.name, state.version)))?;
            }
            OutputForm::Jsonl => session.printer.json(&row)?,
            OutputForm::Id => session.printer.line(&node.id.to_string())?,
            OutputForm::Json => results.push(row),
        }
    }
    Ok(())
}

/// Restarts the only node of this client, whatever the state of the other members.
pub(crate) async fn restart_answering_node(client: &Client) -> Result<(), Failure> {
    let (id, all) = (client.membership().await?.node, members(client).await?);
    let node = among(&all, &id.to_string())?;
    let checked = send(client, node, &RestartOrder::default()).await?;
    restart_one(client, node, &RestartOrder { generation: Some(checked.generation), ..RestartOrder::default() })
        .await?;
    Ok(())
}

/// Repeats the order until the node has restarted, and is in its cluster again.
async fn restart_one(client: &Client, node: &NodeView, order: &RestartOrder) -> Result<RestartState, Failure> {
    let (mut named, mut pause) = (Vec::new(), POLL_INTERVALS.0);
    loop {
        let state = send(client, node, order).await?;
        if state.is_ready && Some(state.generation) != order.generation {
            let lacks_binary =
                (order.binary.is_some() && !state.has_binary).then(|| "another command has restarted it".to_owned());
            let Some(why) = state.failure.clone().or(lacks_binary) else { return Ok(state) };
            return Err(Failure::new(Kind::Failed, format!("{}: {why}", node.name))
                .with_hint("no further node was restarted; it is safe to repeat the command"));
        }
        for awaited in state.awaited {
            if !named.contains(&awaited.job) && pause > POLL_INTERVALS.0 * 2 {
                if named.is_empty() {
                    let way = if order.now { "" } else { " (--now stops those that cannot run on)" };
                    note(&format!("{} takes no new jobs, and waits for these{way}:", node.name));
                }
                note(&format!("  {}: {}", short_id(&awaited.job), awaited.reason));
                named.push(awaited.job);
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause + pause / 10).min(POLL_INTERVALS.1);
    }
}

async fn send(client: &Client, node: &NodeView, order: &RestartOrder) -> Result<RestartState, Failure> {
    client
        .restart(node.id, order)
        .within(CHECK_TIMEOUT)
        .await
        .map_err(|failure| Failure { message: format!("{}: {}", node.name, failure.message), ..failure })
}

/// Refuses a device or a data set in place of a binary, before its first byte is read.
pub(crate) fn check_size(binary: &Path) -> Result<(), String> {
    let found = binary.metadata().map_err(|error| error.to_string())?;
    if !found.is_file() {
        return Err("this is no file".to_owned());
    }
    if found.len() > MAX_BINARY_BYTES {
        return Err(format!("it has {} bytes, and a binary may have {} GiB", found.len(), MAX_BINARY_BYTES >> 30));
    }
    Ok(())
}
