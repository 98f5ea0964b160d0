//! `flockwork cut` and `flockwork heal` simulate a network partition for tests.
//!
//! - Every node drops all messages to and from the nodes on the other side. Clients still reach all nodes.
//! - Nodes refuse this unless they were started with `--enable-fault-injection`. If one node refuses, no node changes.
//! - The node that lists the members may be cut off itself and report the others as down. The command therefore
//!   contacts every member that has not left, and names those that do not answer.
//! - `heal` goes on without such a member. `cut` does so only if the member is reported as down, because a live one would
//!   connect both sides.

use std::collections::BTreeSet;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_model::id::NodeId;
use flockwork_views::NodeView;
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};

use super::nodes::among;

/// `flockwork cut`.
#[derive(Debug, Clone, Args)]
pub struct CutArgs {
    /// IDs or names of the nodes on one side; all other nodes are on the other side
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

/// `flockwork heal`.
#[derive(Debug, Clone, Copy, Args)]
pub struct HealArgs {}

pub async fn cut(session: &Session, args: &CutArgs) -> Outcome {
    let targets = fault_targets(session, |node| node.state == "down").await?;
    let nodes: Vec<NodeView> = targets.iter().map(|target| target.node.clone()).collect();
    let named: BTreeSet<NodeId> =
        args.nodes.iter().map(|text| Ok(among(&nodes, text)?.id)).collect::<Result<_, Failure>>()?;
    let (here, there): (Vec<&NodeView>, Vec<&NodeView>) = nodes.iter().partition(|node| named.contains(&node.id));
    if there.is_empty() {
        return Err(Failure::usage("these are all nodes: a network partition needs nodes on both sides")
            .with_hint("name only the nodes of one side"));
    }
    let requests = targets.iter().map(|target| {
        let is_here = named.contains(&target.node.id);
        target.drop_messages_of(if is_here { &there } else { &here })
    });
    try_join_all(requests).await.map_err(partial_failure)?;
    let printer = session.printer;
    match printer.form {
        OutputForm::Table | OutputForm::Wide => printer.message(&format!(
            "simulated network partition\n\
             side 1: {}\n\
             side 2: {}\n\n\
             To use side 1:  --addr {}\n\
             To use side 2:  --addr {}\n\
             To end it:      flockwork heal",
            names(&here),
            names(&there),
            addresses(&here),
            addresses(&there),
        ))?,
        OutputForm::Json | OutputForm::Jsonl => printer.json(&json!({"sides": [brief(&here), brief(&there)]}))?,
        OutputForm::Id => here.iter().try_for_each(|node| printer.line(&node.id.to_string()))?,
    }
    Ok(exit::SUCCESS)
}

pub async fn heal(session: &Session, _: HealArgs) -> Outcome {
    let targets = fault_targets(session, |_| true).await?;
    // A node that dies now must not keep the others from healing, so all requests run to their end.
    for healed in join_all(targets.iter().map(|target| target.drop_messages_of(&[]))).await {
        healed.map_err(partial_failure)?;
    }
    let printer = session.printer;
    let nodes: Vec<&NodeView> = targets.iter().map(|target| &target.node).collect();
    match printer.form {
        OutputForm::Table | OutputForm::Wide => printer.message(&format!(
            "no simulated network partition is left between {}\n\n\
             Do the nodes agree?         flockwork debug --watch\n\
             Which jobs ran twice?       flockwork merges",
            names(&nodes)
        ))?,
        OutputForm::Json | OutputForm::Jsonl => printer.json(&json!({"healed": brief(&nodes)}))?,
        OutputForm::Id => nodes.iter().try_for_each(|node| printer.line(&node.id.to_string()))?,
    }
    Ok(exit::SUCCESS)
}

/// A node that can simulate faults.
#[derive(Debug)]
struct FaultTarget {
    node: NodeView,
    /// A client of this node only.
    client: Client,
    /// The faults that the node simulates now, as its JSON answer.
    plan: Value,
}

impl FaultTarget {
    /// Reads the faults of `node`. Returns `None` if the node does not answer, and `may_be_silent` allows that.
    async fn find(
        session: &Session,
        node: NodeView,
        may_be_silent: fn(&NodeView) -> bool,
    ) -> Result<Option<Self>, Failure> {
        let client = session.client_of(std::slice::from_ref(&node.addresses.http))?;
        match client.faults().await {
            Ok(plan) => Ok(Some(Self { node, client, plan })),
            Err(failure) if failure.kind == Kind::Unreachable && may_be_silent(&node) => {
                note(&format!("warning: {} does not answer, so it is left out", printable(&node.name)));
                Ok(None)
            }
            Err(failure) => {
                Err(Failure { message: format!("{}: {}", printable(&node.name), failure.message), ..failure })
            }
        }
    }

    /// Makes the node drop all messages to and from `others`, and from no other node. Its other faults stay as they
    /// are.
    async fn drop_messages_of(&self, others: &[&NodeView]) -> Result<(), Failure> {
        let others: Vec<&str> = others.iter().map(|node| node.addresses.cluster.as_str()).collect();
        drop_messages(&self.client, self.plan.clone(), &others).await
    }
}

/// Gives the node of `client` the faults in `plan`, and lets it drop all messages to and from the cluster addresses `others`.
pub(crate) async fn drop_messages(client: &Client, mut plan: Value, others: &[&str]) -> Result<(), Failure> {
    plan["drop_to"] = json!(others);
    plan["drop_from"] = json!(others);
    client.set_faults(&plan).await.map(drop)
}

/// Returns all nodes that answer, sorted by name. Fails if none answers, or if one of them does not simulate faults.
async fn fault_targets(session: &Session, may_be_silent: fn(&NodeView) -> bool) -> Result<Vec<FaultTarget>, Failure> {
    let mut nodes = members(&session.client()?).await?;
    nodes.retain(|node| !node.has_left());
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let found = join_all(nodes.into_iter().map(|node| FaultTarget::find(session, node, may_be_silent)))
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    if found.iter().all(Option::is_none) {
        return Err(Failure::new(Kind::Unreachable, "no node answers at its own HTTP address"));
    }
    Ok(found.into_iter().flatten().collect())
}

fn partial_failure(failure: Failure) -> Failure {
    failure.with_hint("some nodes may have changed: `flockwork heal` resets all of them")
}

fn names(nodes: &[&NodeView]) -> String {
    nodes.iter().map(|node| printable(&node.name)).collect::<Vec<_>>().join(", ")
}

fn addresses(nodes: &[&NodeView]) -> String {
    nodes.iter().map(|node| node.addresses.http.as_str()).collect::<Vec<_>>().join(",")
}

fn brief(nodes: &[&NodeView]) -> Value {
    let one = |node: &&NodeView| json!({"id": node.id, "name": node.name, "http": node.addresses.http});
    nodes.iter().map(one).collect()
}
