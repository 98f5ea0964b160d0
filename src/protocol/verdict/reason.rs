//! Puts a finding into words for operators.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Status};
use flockwork_model::resources::Memory;
use flockwork_model::sync_report::ProblemKind;
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterVerdict;

use super::company::Company;
use super::finding::Finding;
use super::replaced::describe_silence;
use crate::state_reason::Names;

/// The most relayed links that a reason names.
const MAX_NAMED_LINKS: usize = 3;

impl Finding {
    pub(super) fn into_verdict(self, view: &ClusterView, company: &Company, since: Timestamp) -> ClusterVerdict {
        let (state, reason) = (self.state(), self.reason(view, company));
        let nodes = match self {
            Self::SeedsUnanswered(_) | Self::OnlyPartTime | Self::CallingSeeds => Vec::new(),
            Self::OutOfReach(nodes)
            | Self::NoCopy(nodes, _)
            | Self::NoPath { members: nodes, .. }
            | Self::StalledDisks(nodes)
            | Self::FullDisks(nodes)
            | Self::Suspect(nodes)
            | Self::Starting(nodes)
            | Self::OtherRing(nodes)
            | Self::NoReport(nodes) => nodes,
            Self::Reported { reporters, blamed, .. } => reporters.into_iter().chain(blamed).collect(),
            Self::Agreement { stopped, relayed, .. } => {
                let named: BTreeSet<NodeId> = relayed.into_keys().flatten().chain(stopped).collect();
                named.into_iter().collect()
            }
        };
        ClusterVerdict { state, reason, nodes: Names(view).sorted(&nodes), since }
    }

    fn reason(&self, view: &ClusterView, company: &Company) -> String {
        let names = Names(view);
        match self {
            Self::SeedsUnanswered(causes) => format!("no seed has answered: {}", causes.join("; ")),
            Self::OutOfReach(nodes) => describe_silence(view, company, nodes),
            Self::NoCopy(nodes, unreached) => {
                format!("{}; {}", Self::OutOfReach(nodes.clone()).reason(view, company), unreached.describe())
            }
            Self::OnlyPartTime => "only part-time nodes are in reach, and they store no jobs".to_owned(),
            Self::NoPath { members, reporters } => format!(
                "probes of {} reach {}, but no connection carries records: check the MTU, and firewalls for TCP",
                names.list(members),
                names.list(reporters)
            ),
            Self::StalledDisks(nodes) => {
                format!("writes to the disk take too long on {}, so the other nodes do the work", names.list(nodes))
            }
            Self::FullDisks(nodes) => format!("the disk is full on {}", names.list(nodes)),
            Self::Reported { kind, is_stuck, reporters, blamed } => {
                let drains = |node| view.get(node).is_some_and(|member| member.info.status == Status::Draining);
                let is_handoff = !is_stuck && reporters.iter().all(drains);
                let (reporters, blamed) = (names.list(reporters), names.list(blamed.as_slice()));
                match kind {
                    ProblemKind::Commit => format!("a write to the disk does not finish on {reporters}"),
                    ProblemKind::Start => format!("the start does not finish on {reporters}"),
                    ProblemKind::Unanswered if *is_stuck => {
                        format!("{blamed} is alive, but does not answer {reporters}: check routes, firewalls and load")
                    }
                    ProblemKind::Unanswered => format!("{blamed} is alive, but does not answer {reporters}"),
                    ProblemKind::Ring => format!("{blamed} sees other members than {reporters}"),
                    ProblemKind::Copies if is_handoff => format!("records are being handed off by {reporters}"),
                    ProblemKind::Copies => format!("copies differ on {reporters}"),
                    ProblemKind::Unknown => format!("a newer version reports a problem on {reporters}"),
                }
            }
            Self::Suspect(nodes) => format!("{} not answer", names.with_verb(nodes, "does", "do")),
            Self::Starting(nodes) => format!("{} starting", names.with_verb(nodes, "is", "are")),
            Self::OtherRing(nodes) => format!("{} another ring", names.with_verb(nodes, "has", "have")),
            Self::NoReport(nodes) => format!("{} not reported yet", names.with_verb(nodes, "has", "have")),
            Self::CallingSeeds => "this node is calling its seeds".to_owned(),
            Self::Agreement { stopped, relayed, deferred_bytes } => agreement(view, stopped, relayed, *deferred_bytes),
        }
    }
}

fn agreement(
    view: &ClusterView,
    stopped: &[NodeId],
    relayed: &BTreeMap<[NodeId; 2], NodeId>,
    deferred_bytes: u64,
) -> String {
    let names = Names(view);
    let live: Vec<NodeId> = view.values().filter(|member| member.is_live()).map(|member| member.info.node).collect();
    let node = if stopped.is_empty() { "node" } else { "running node" };
    let mut parts = vec![match live.len() {
        1 => format!("{} is the only {node}", names.list(&live)),
        2 => format!("both {node}s agree"),
        count => format!("all {count} {node}s agree"),
    }];
    if !stopped.is_empty() {
        parts.push(format!("{} down", names.with_verb(stopped, "is", "are")));
    }
    if deferred_bytes > 0 {
        parts.push(format!("{} of files lack a copy", Memory { bytes: deferred_bytes }.rounded()));
    }
    for (pair, hub) in relayed.iter().take(MAX_NAMED_LINKS) {
        parts.push(format!("{} have no direct link, and talk through {}", names.list(pair), names.list(&[*hub])));
    }
    if relayed.len() > MAX_NAMED_LINKS {
        parts.push(format!("{} links are relayed in all", relayed.len()));
    }
    parts.join("; ")
}
