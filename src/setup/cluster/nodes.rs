//! Commands about nodes: `nodes`, `impact`, `drain`, `undrain` and `forget`.
//!
//! Every node has its own view of the cluster, and the views differ for a moment after every change. `nodes` shows the
//! view of the node that answers.

mod impact;
mod membership;
mod path;

use std::fmt::Display;
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::lists::{Entry, List, state_hash, watch};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, note, now, printable, shortened};
use flockwork_client::session::Session;
use flockwork_model::member::Status;
use flockwork_model::time::duration;
use flockwork_views::{DrainView, GpuView, NodeView, NodesView};
use serde_json::Value;

pub(crate) use self::impact::unstored_files;

/// `flockwork nodes`.
#[derive(Debug, Clone, Copy, Args)]
pub struct NodesArgs {
    /// Print the list again after each change, until Ctrl-C
    #[arg(short, long)]
    watch: bool,
}

/// The arguments of commands about one node.
#[derive(Debug, Clone, Args)]
pub struct NodeNameArgs {
    /// ID or name of the node
    #[arg(value_name = "NODE")]
    node: String,
}

/// `flockwork forget`.
#[derive(Debug, Clone, Args)]
pub struct ForgetArgs {
    /// IDs or names of the nodes
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

/// `flockwork drain`.
#[derive(Debug, Clone, Args)]
pub struct DrainArgs {
    /// ID or name of the node
    #[arg(value_name = "NODE", required_unless_present = "itself")]
    node: Option<String>,
    /// Drain the node that answers at --addr, for scripts on its machine
    #[arg(long = "self", conflicts_with = "node")]
    itself: bool,
    /// Longest time to wait [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration::parse, conflicts_with = "no_wait")]
    deadline: Option<Duration>,
    /// Return at once, without waiting for the end
    #[arg(long)]
    no_wait: bool,
    /// Stop the running jobs, so that they continue elsewhere from their checkpoints; they use no retry
    #[arg(long)]
    now: bool,
}

/// How often `drain` reads the progress of the draining node.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(300);

fn withheld_gpus(node: &NodeView) -> impl Iterator<Item = String> {
    let sentence = |gpu: &GpuView| {
        Some(format!("GPU {} of {} is not given out: {}", gpu.index, node.name, gpu.withheld.as_ref()?))
    };
    node.gpus.iter().filter(|_| node.is_live()).filter_map(sentence)
}

/// A node keeps the state `draining` after its drain, which looks as if the drain were stuck.
fn describe_idle_drain(node: &NodeView) -> Option<String> {
    if node.state != "draining" || node.slots.used > 0 {
        return None;
    }
    let name = printable(&node.name);
    Some(format!(
        "{name} runs no more jobs, and stays `draining` until it stops or you run `flockwork undrain {name}`. \
         `flockwork drain {name}` says whether it has handed off its data"
    ))
}

/// The named resources of the node, each with the number in use: `license=1/3`.
fn named_resources(node: &NodeView) -> String {
    let used = |name| node.load.used.resources.get(name).copied().unwrap_or(0);
    let all = node.capacity.resources.iter().map(|(name, all)| format!("{}={}/{all}", printable(name), used(name)));
    all.collect::<Vec<_>>().join(",")
}

/// Returns all members as one node sees them, each with the JSON of the answer, and the warnings of that node.
async fn list(client: &Client) -> Result<(Vec<(NodeView, Value)>, Vec<String>), Failure> {
    let answer = client.nodes().raw().await?;
    let NodesView { nodes, warnings, .. } = answer.read()?;
    Ok((nodes.into_iter().zip(answer.into_items("nodes")).collect(), warnings))
}

pub async fn nodes(session: &Session, args: NodesArgs) -> Outcome {
    let client = session.client()?;
    let form = session.printer.form;
    if args.watch {
        let client = client.persistent();
        return watch(&client, form, async || Ok(table(Printer::new(form), list(&client).await?.0))).await;
    }
    let (nodes, warnings) = list(&client).await?;
    let printer = session.printer;
    let expected = nodes.iter().map(|(node, _)| node).filter(|node| !node.has_left());
    let failures: Vec<String> = expected.filter_map(|node| path::failure(&node.path, &node.name)).collect();
    let withheld: Vec<String> = nodes.iter().flat_map(|(node, _)| withheld_gpus(node)).collect();
    let idle_drains: Vec<String> = nodes.iter().filter_map(|(node, _)| describe_idle_drain(node)).collect();
    table(printer, nodes).print(printer)?;
    if form == OutputForm::Wide {
        failures.iter().try_for_each(|failure| printer.line(failure))?;
        let report = client.membership().await?;
        printer.line(&format!("\n{}", membership::format_members(printer, &report, now())))?;
    }
    if printer.is_for_people() {
        warnings.iter().chain(&withheld).for_each(|warning| note(&format!("warning: {}", printable(warning))));
        for sentence in &idle_drains {
            note(sentence);
        }
    }
    Ok(exit::SUCCESS)
}

fn table(printer: Printer, nodes: Vec<(NodeView, Value)>) -> List {
    // Most clusters have neither GPUs nor named resources.
    let has_gpus = nodes.iter().any(|(node, _)| node.capacity.gpus > 0.0);
    let has_named_resources = nodes.iter().any(|(node, _)| !node.capacity.resources.is_empty());
    let has_part_time = nodes.iter().any(|(node, _)| node.part_time);
    let entry = |(node, raw): (NodeView, Value)| {
        let labels: Vec<String> = node.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let labels = labels.join(",");
        // The last report of a node that is gone says nothing about its use now.
        let used_of = |used: &dyn Display, all: &dyn Display| match node.is_live() {
            true => format!("{used}/{all}"),
            false => format!("-/{all}"),
        };
        let slots = used_of(&node.slots.used, &node.slots.total);
        let is_closed = node.status == Status::Serving && node.is_closed();
        let status = if is_closed { "closed".to_owned() } else { node.status.to_string() };
        let state = format!("{} {status} {slots}", node.state);
        let gpus = has_gpus.then(|| used_of(&node.load.used.gpus, &node.capacity.gpus));
        let mut row = vec![
            printable(&node.name).into_owned(),
            node.id.to_string(),
            printer.paint(&node.state, Tone::of_node(&node.state)),
            if status == "serving" && !node.is_live() { "-".to_owned() } else { status },
            slots,
            used_of(&node.load.used.cpus, &node.capacity.cpus),
            used_of(&node.load.used.memory.rounded(), &node.capacity.memory.rounded()),
        ];
        row.extend(has_part_time.then(|| if node.part_time { "yes" } else { "no" }.to_owned()));
        row.extend(gpus);
        row.extend(has_named_resources.then(|| named_resources(&node)));
        row.extend([
            node.addresses.http.clone(),
            node.backlog.to_string(),
            format!("{:.0}%", node.load.cpu * 100.0),
            if printer.form == OutputForm::Wide { printable(&labels).into_owned() } else { shortened(&labels, 53) },
            printable(&node.version).into_owned(),
        ]);
        row.extend((printer.form == OutputForm::Wide).then(|| path::summary(&node.path)));
        Entry { id: node.id.to_string(), raw, row: row.join("\t"), state: state_hash(&state) }
    };
    let entries = nodes.into_iter().map(entry).collect();
    let mut header = vec!["NAME", "ID", "STATE", "STATUS", "SLOTS", "CPUS", "MEMORY"];
    header.extend(has_part_time.then_some("PART-TIME"));
    header.extend(has_gpus.then_some("GPUS"));
    header.extend(has_named_resources.then_some("RESOURCES"));
    header.extend(["HTTP", "BACKLOG", "LOAD", "LABELS", "VERSION"]);
    header.extend((printer.form == OutputForm::Wide).then_some("PATH"));
    List { header, texts: &["NAME"], entries }
}

/// Prints the version of this program, and that of each node.
pub async fn version(session: &Session) -> Outcome {
    let printer = session.printer;
    let own = env!("CARGO_PKG_VERSION");
    let nodes = match session.client() {
        Ok(client) => members(&client).await,
        Err(failure) => Err(failure),
    };
    if !printer.is_for_people() {
        let versions =
            |nodes: Vec<NodeView>| nodes.into_iter().map(|node| (node.name, Value::String(node.version))).collect();
        let nodes: serde_json::Map<String, Value> = nodes.map(versions).unwrap_or_default();
        printer.json(&serde_json::json!({"program": own, "nodes": nodes}))?;
        return Ok(exit::SUCCESS);
    }
    printer.line(&format!("flockwork {own}"))?;
    match nodes {
        Ok(nodes) => {
            let row = |node: NodeView| vec![printable(&node.name).into_owned(), printable(&node.version).into_owned()];
            printer.table(&["NODE", "VERSION"], &["NODE"], nodes.into_iter().map(row).collect())?;
        }
        Err(failure) => note(&failure.message),
    }
    Ok(exit::SUCCESS)
}

fn drain_summary(progress: &DrainView) -> String {
    let mut left = Vec::new();
    if progress.running > 0 {
        left.push(format!("{} still running", progress.running));
    }
    if progress.to_hand_over > 0 {
        left.push(format!("{} records or logs to hand off", progress.to_hand_over));
    }
    if progress.partitions > 0 {
        left.push(format!("{} partitions that no other node has taken over", progress.partitions));
    }
    if left.is_empty() { "nothing is left to do".to_owned() } else { left.join(", ") }
}

/// Starts to drain a node, and waits until the node reports that it has drained.
pub async fn drain(session: &Session, args: &DrainArgs) -> Outcome {
    let (node, itself) = match &args.node {
        Some(name) => find(session, name).await?,
        None => find_local(session).await?,
    };
    let answer = itself.drain(node.id, args.now).await?;
    let name = printable(&node.name);
    if !args.no_wait {
        let until = args.deadline.map(|deadline| tokio::time::Instant::now() + deadline);
        let mut shown = DrainView::default();
        loop {
            let now = itself.drain_progress(node.id).await?;
            if now.done {
                break;
            }
            if now != shown {
                note(&format!("{name} is draining: {}", drain_summary(&now)));
            }
            // A hook of a shutdown only delays the stop if it waits for a node that may join later.
            if args.itself && until.is_some() && now.running == 0 && !has_successor(&itself).await {
                return Err(Failure::new(
                    Kind::Failed,
                    format!("{name} runs no job, but no node is left to take its data"),
                )
                .with_hint("you can stop the node: keep its data directory"));
            }
            if until.is_some_and(|until| until <= tokio::time::Instant::now()) {
                return Err(Failure::new(
                    Kind::Failed,
                    format!("{name} has not drained in time: {}", drain_summary(&now)),
                )
                .with_hint("the node continues to drain; `flockwork undrain` stops that"));
            }
            shown = now;
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide if args.no_wait => {
            let verb = if args.now { "stops" } else { "finishes" };
            session.printer.message(&format!("{name} is draining: it {verb} its jobs and takes no new ones"))?;
        }
        OutputForm::Table | OutputForm::Wide => {
            let report = itself.impact(node.id).await;
            let unstored = report.ok().and_then(|report| unstored_files(&report));
            let data = unstored.map_or("and other nodes have its data".to_owned(), |files| format!("but {files}"));
            session.printer.message(&format!("{name} has drained: no job runs there, {data}"))?;
        }
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer)?,
        OutputForm::Id => session.printer.line(&node.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}

/// Whether a member may take the data of a draining node. Without an answer, that stays possible.
async fn has_successor(client: &Client) -> bool {
    let Ok(nodes) = members(client).await else { return true };
    nodes.iter().any(can_take_data)
}

pub(crate) fn can_take_data(node: &NodeView) -> bool {
    node.is_live() && !node.part_time && node.status != Status::Draining
}

pub async fn undrain(session: &Session, args: &NodeNameArgs) -> Outcome {
    let (node, itself) = find(session, &args.node).await?;
    let answer = itself.undrain(node.id).await?;
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => {
            let when = if node.is_closed() { "when the command of --only-when succeeds" } else { "again" };
            session.printer.message(&format!("{} takes jobs {when}", printable(&node.name)))?;
        }
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer)?,
        OutputForm::Id => session.printer.line(&node.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}

/// Shows what would happen if the node stopped now.
pub async fn impact(session: &Session, args: &NodeNameArgs) -> Outcome {
    let client = session.client()?;
    let node = named(&client, &args.node).await?;
    let impact = client.impact(node.id).raw().await?;
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => impact::print_impact(session.printer, &impact.read()?)?,
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&impact.body)?,
        OutputForm::Id => session.printer.line(&node.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}

/// Removes members that are down and will not return.
pub async fn forget(session: &Session, args: &ForgetArgs) -> Outcome {
    let client = session.client()?;
    let members = members(&client).await?;
    let mut nodes = Vec::new();
    for name in &args.nodes {
        // Only a node that is down can be forgotten. If several nodes share the name, that node is meant.
        nodes.push(preferred(&members, name, |node| !node.is_live())?);
    }
    // The refusal of a live node comes before any change.
    nodes.sort_by_key(|node| (!node.is_live(), node.name.clone(), node.id));
    nodes.dedup_by_key(|node| node.id);
    let mut has_warned = false;
    for node in nodes {
        let answer = client.forget(node.id).await?;
        if !has_warned && let Some(warning) = answer["warning"].as_str() {
            note(&format!("warning: {}", printable(warning)));
            has_warned = true;
        }
        match session.printer.form {
            OutputForm::Table | OutputForm::Wide => {
                let name = printable(&node.name);
                session.printer.message(&format!("{name} is forgotten; other nodes take its place"))?;
            }
            OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer)?,
            OutputForm::Id => session.printer.line(&node.id.to_string())?,
        }
    }
    Ok(exit::SUCCESS)
}

/// Returns the node that `text` names, and a client that reaches it.
async fn find(session: &Session, text: &str) -> Result<(NodeView, Client), Failure> {
    let node = named(&session.client()?, text).await?;
    let client = client_for_drain(session, &node)?;
    Ok((node, client))
}

/// Returns a client through which `node` can be drained. The answering node passes no request on to a member that it
/// takes for down, but that member may only be behind a network partition.
pub(crate) fn client_for_drain(session: &Session, node: &NodeView) -> Result<Client, Failure> {
    if node.is_live() || node.path.is_indirect {
        session.client()
    } else {
        session.client_of(std::slice::from_ref(&node.addresses.http))
    }
}

/// Returns the node at the first address of `--addr`, and a client of that node only. The client uses this address, which
/// may need no token, instead of the one that the node advertises.
async fn find_local(session: &Session) -> Result<(NodeView, Client), Failure> {
    let first = session.addresses.value.iter().take(1).cloned().collect::<Vec<_>>();
    let itself = session.client_of(&first)?;
    let id = itself.convergence().await?.node;
    Ok((named(&itself, &id.to_string()).await?, itself))
}

/// Returns the node that `text` names, as an id or a name.
async fn named(client: &Client, text: &str) -> Result<NodeView, Failure> {
    among(&members(client).await?, text).cloned()
}

/// Returns the node that `text` names, from `nodes`. Live nodes have precedence over other nodes with the same name.
pub(crate) fn among<'a>(nodes: &'a [NodeView], text: &str) -> Result<&'a NodeView, Failure> {
    preferred(nodes, text, NodeView::is_live)
}

/// Returns the node with the id or name `text`. If several nodes have the name, the preferred one is meant.
fn preferred<'a>(
    nodes: &'a [NodeView],
    text: &str,
    is_preferred: impl Fn(&NodeView) -> bool,
) -> Result<&'a NodeView, Failure> {
    if let Some(node) = nodes.iter().find(|node| node.id.to_string() == text || node.id.is_long_name(&node.name, text))
    {
        return Ok(node);
    }
    let named = nodes.iter().filter(|node| node.name == text);
    let (preferred, others): (Vec<&NodeView>, Vec<&NodeView>) = named.partition(|node| is_preferred(node));
    match if preferred.is_empty() { others } else { preferred }.as_slice() {
        [only] => Ok(only),
        [] => Err(Failure::new(Kind::NotFound, format!("no node has the id or name `{text}`"))
            .with_hint("`flockwork nodes` lists all nodes")),
        several => {
            let ids: Vec<String> = several.iter().map(|node| format!("{} ({})", node.id, node.state)).collect();
            Err(Failure::usage(format!("several nodes have the name `{text}`: {}", ids.join(", ")))
                .with_hint("use the id of the node instead"))
        }
    }
}
