//! Prints the addresses of a node when it is ready, and says whether it has reached its cluster.
//!
//! - A node that has seeds, an invite or known members, and has reached none, is *alone*. It names what it has observed at
//!   each address.
//! - Such a node still serves and announces itself, because one node must be the first after a stop of the whole cluster.
//! - Programs get exactly one line.

use std::path::Path;
use std::time::Duration;

use flockwork_cli::{Announcement, Failure, OutputForm, Printer, printable};
use flockwork_model::member::MemberState;
use flockwork_node::{Node, Unreached};
use flockwork_protocol::snapshot::Snapshot;
use serde::Serialize;

use flockwork_io::log::warn;

/// How long the node waits for the members of a node that has answered. That node may have started just now.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

/// The line of JSON.
#[derive(Debug, Serialize)]
struct JsonLine<'a> {
    #[serde(flatten)]
    announcement: &'a Announcement,
    /// Whether the node has seeds, an invite or known members, and has reached none.
    alone: bool,
    unreached: &'a [Unreached],
}

/// Prints the addresses of the node when it is ready. Returns only if that fails.
pub(super) async fn when_ready(
    printer: Printer,
    node: &Node,
    data_dir: &Path,
    is_insecure: bool,
) -> Result<(), Failure> {
    let mut snapshots = node.handle().snapshots();
    if snapshots.wait_for(|snapshot| snapshot.not_ready.is_none()).await.is_err() {
        // The node has stopped. `Node::stopped` returns the reason.
        return std::future::pending().await;
    }
    let checks = async {
        let unreached = node.unreached().await;
        if unreached.iter().any(|other| other.has_answered) {
            tokio::time::sleep(MEMBERS_TIMEOUT).await;
        }
        unreached
    };
    let unreached = tokio::select! {
        biased;
        Ok(_) = snapshots.wait_for(|snapshot| has_company(snapshot)) => Vec::new(),
        unreached = checks => unreached,
    };
    let node_info = snapshots.borrow().node_info.clone();
    let announcement = Announcement {
        node: node_info.node.to_string(),
        name: node_info.name,
        cluster_addr: node_info.cluster_addr.to_string(),
        http_addr: node_info.http_addr.to_string(),
        pid: std::process::id(),
    };
    let alone = !unreached.is_empty();
    if alone && !printer.is_for_people() {
        let causes: Vec<String> = unreached.iter().map(Unreached::to_string).collect();
        warn!("this node is alone until it reaches another one: {}", causes.join("; "));
    }
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => {
            printer.line(&serde_json::to_string(&JsonLine {
                announcement: &announcement,
                alone,
                unreached: &unreached,
            })?)?;
        }
        OutputForm::Id => printer.line(&announcement.node)?,
        OutputForm::Table | OutputForm::Wide => {
            printer.line(&format!(
                "node     {} ({})\ncluster  {}\nhttp     {}://{}\npid      {}\ndata     {}\n{}",
                announcement.name,
                announcement.node,
                announcement.cluster_addr,
                // Other machines can use only https.
                if is_insecure || node_info.http_addr.ip().is_loopback() { "http" } else { "https" },
                announcement.http_addr,
                announcement.pid,
                data_dir.display(),
                printer.wrapped(&state(&unreached)),
            ))?;
            if alone && snapshots.wait_for(|snapshot| has_company(snapshot)).await.is_ok() {
                // The reader may be gone by now, which is no reason to stop the node.
                let _ = printer.line("reached the cluster\nready");
            }
        }
    }
    std::future::pending().await
}

/// Whether another member is alive. Members from an earlier start are suspects until they answer.
pub(super) fn has_company(snapshot: &Snapshot) -> bool {
    snapshot.view.values().any(|member| member.info.node != snapshot.node && member.state == MemberState::Alive)
}

/// Returns the last lines for people.
fn state(unreached: &[Unreached]) -> String {
    if unreached.is_empty() {
        return "ready".to_owned();
    }
    let causes = unreached.iter().map(|other| format!("  {}", printable(&other.to_string())));
    let head = "ready, but alone: this node has reached no other node, and keeps trying".to_owned();
    std::iter::once(head).chain(causes).collect::<Vec<_>>().join("\n")
}
