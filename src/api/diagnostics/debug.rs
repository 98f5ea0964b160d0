//! Answers what this node knows about the cluster, for operators.
//!
//! - Convergence: do this node and the others have the same members, ring and records?
//! - Members: their details, and which nodes suspect them.
//! - Ring: which nodes store which partitions.

use std::collections::BTreeMap;

use axum::extract::State;

use crate::app::App;
use crate::cluster::nodes::{since, state_word};
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::Member;
use flockwork_model::sync_report::SyncReport;
use flockwork_protocol::membership::Verdict;
use flockwork_protocol::snapshot::{Moving, QuarantinedRecord, Snapshot};
use flockwork_views::{
    ClusterSettingsView, ConvergenceView, MemberDetailView, MemberView, MembersView, MissingCopiesView, MovingView,
    PartitionView, PartitionsView, QuarantinedView, RingAgreementView, RingView, ShareView, SuspicionView,
    SuspicionVoteView, SyncReportView, VerdictView, Word,
};

fn sync_report_view(report: &SyncReport) -> SyncReportView {
    SyncReportView {
        members: report.members,
        records: report.records,
        partitions_differing: report.differing,
        relayed: report.defects.relayed.clone(),
        without_path: report.defects.without_path.iter().copied().collect(),
    }
}

fn moving_view(moving: &Moving, snapshot: &Snapshot) -> MovingView {
    let Moving { since, since_moment, records, handed_off, partitions, waiting_to_be_sent } = *moving;
    let convergence = &snapshot.convergence;
    // At least one second, so that the rate is not too high right after the change.
    let seconds = snapshot.now.moment.since(since_moment).as_secs_f64().max(1.0);
    MovingView {
        since,
        records_left: convergence.misplaced_copies,
        records: records.max(u64::from(convergence.misplaced_copies)),
        records_per_second: (handed_off as f64 / seconds * 10.0).round() / 10.0,
        partitions_left: convergence.behind.len() as u32,
        partitions: partitions.max(convergence.behind.len() as u32),
        waiting_to_be_sent,
    }
}

fn quarantined_view(record: &QuarantinedRecord) -> QuarantinedView {
    QuarantinedView { job: record.job, reason: record.reason.clone() }
}

fn member_view(member: &Member, snapshot: &Snapshot) -> MemberView {
    MemberView {
        name: member.info.name.clone(),
        state: state_word(member).to_owned(),
        status: member.info.status.into(),
        since: since(member, snapshot),
        generation: member.info.generation,
        incarnation: member.info.incarnation,
    }
}

/// Show whether the nodes agree
///
/// `verdict` says whether all nodes have the same members, ring and records. After a node has gone
/// down, the live nodes soon agree again. `missing_copies` then has the number of objects with too few copies, and the
/// time at which other nodes begin to copy them.
#[utoipa::path(get, path = "/debug/convergence", tag = "debug", operation_id = "get_convergence", security(("token" = ["read"])), responses((status = 200, body = ConvergenceView)))]
pub(crate) async fn convergence(State(app): State<App>, _: NoQuery) -> Result<Json<ConvergenceView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let convergence = &snapshot.convergence;
    let own = snapshot.placement.fingerprint();
    let assessment = &snapshot.assessment;
    Ok(Json(ConvergenceView {
        verdict: assessment.verdict.clone(),
        converged: assessment.live_nodes_agree,
        since: assessment.agreement_changed_at,
        reports: assessment.reports.iter().map(|(node, report)| (*node, sync_report_view(report))).collect(),
        node: snapshot.node,
        members: snapshot.view.iter().map(|(node, member)| (*node, member_view(member, &snapshot))).collect(),
        ring: RingAgreementView {
            agree: convergence.fingerprints.iter().all(|(_, theirs)| *theirs == own),
            own: own.to_string(),
            fingerprints: convergence.fingerprints.iter().map(|(node, print)| (*node, print.to_string())).collect(),
        },
        partitions: PartitionsView {
            total: convergence.replicated_partitions,
            in_sync: convergence.in_sync,
            behind: convergence.behind.clone(),
        },
        quarantined: snapshot.quarantined.iter().map(quarantined_view).collect(),
        misplaced_copies: convergence.misplaced_copies,
        missing_copies: MissingCopiesView {
            objects: convergence.missing_copies.objects,
            copied_from: convergence.missing_copies.copied_from,
        },
        moving: convergence.moving.as_ref().map(|moving| moving_view(moving, &snapshot)),
    }))
}

pub(crate) fn verdict_view(verdict: &Verdict, names: Names<'_>) -> VerdictView {
    let Verdict { at, node, was, is, reason } = verdict.clone();
    VerdictView { at, node: node_ref(node, names), was: was.map(Word::Known), is: is.map(Word::Known), reason }
}

/// Show details about the members
///
/// The answer has the suspicions about each member, its response time and clock difference, and the latest changes of
/// state.
#[utoipa::path(get, path = "/debug/members", tag = "debug", operation_id = "get_members", security(("token" = ["read"])), responses((status = 200, body = MembersView)))]
pub(crate) async fn members(State(app): State<App>, _: NoQuery) -> Result<Json<MembersView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let report = app.answer(app.handle().members()).await?;
    let names = Names(&snapshot.view);
    let skews: BTreeMap<NodeId, i64> = snapshot.clock_skews_ms.iter().copied().collect();
    let detail = |member: &Member| {
        let info = &member.info;
        let reported = report.members.iter().find(|reported| reported.node == info.node);
        let doubt = reported.and_then(|reported| reported.suspicion.as_ref()).map(|suspicion| SuspicionVoteView {
            since: suspicion.since,
            until: suspicion.until,
            voters: suspicion.voters.iter().map(|voter| node_ref(*voter, names)).collect(),
            silent: suspicion.silent,
            refused: suspicion.refused,
            remembered: suspicion.remembered,
        });
        let suspicion = |(node, (generation, incarnation)): (&NodeId, &(Generation, Incarnation))| SuspicionView {
            node: node_ref(*node, names),
            generation: *generation,
            incarnation: *incarnation,
        };
        MemberDetailView {
            id: info.node,
            member: member_view(member, &snapshot),
            cluster_addr: info.cluster_addr,
            http_addr: info.http_addr,
            weight: info.weight,
            partitions_held: info.held_partitions.iter().count(),
            ring: info.ring.to_string(),
            cluster: ClusterSettingsView {
                name: info.cluster.name.clone(),
                partitions: info.cluster.partitions,
                replicas: info.cluster.replicas,
                forget_after_seconds: info.cluster.forget_after.as_secs_f64(),
            },
            wire_version: info.wire_version,
            version: info.version.clone(),
            round_trip_ms: reported.and_then(|reported| reported.round_trip_ms),
            clock_skew_ms: skews.get(&info.node).copied(),
            doubt,
            suspicions: info.suspicions.iter().map(suspicion).collect(),
        }
    };
    Ok(Json(MembersView {
        node: snapshot.node,
        local_health: report.local_health,
        withheld_until: report.withheld_until,
        conflict: report.conflict.clone(),
        complaints: report.complaints.clone(),
        members: snapshot.view.values().map(detail).collect(),
        history: report.history.iter().map(|verdict| verdict_view(verdict, names)).collect(),
    }))
}

/// Show the ring
///
/// The ring says which nodes store which partitions. A partition is a fixed part of all job ids.
#[utoipa::path(get, path = "/debug/ring", tag = "debug", operation_id = "get_ring", security(("token" = ["read"])), responses((status = 200, body = RingView)))]
pub(crate) async fn ring(State(app): State<App>, _: NoQuery) -> Result<Json<RingView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let placement = &snapshot.placement;
    let mut shares: BTreeMap<NodeId, (u32, u32, u32)> = BTreeMap::new();
    for partition in placement.all() {
        if let Some(owner) = placement.owner(partition) {
            shares.entry(owner).or_default().0 += 1;
        }
        for node in placement.active_replicas(partition) {
            shares.entry(*node).or_default().1 += 1;
        }
        for node in placement.preference_list(partition) {
            shares.entry(*node).or_default().2 += 1;
        }
    }
    let names = Names(&snapshot.view);
    let share = |(node, (owned, active_replicas, preference_lists))| ShareView {
        node: node_ref(node, names),
        owned,
        active_replicas,
        preference_lists,
    };
    let lists = |partition| PartitionView {
        partition,
        preference_list: placement.preference_list(partition).to_vec(),
        active_replicas: placement.active_replicas(partition).to_vec(),
    };
    Ok(Json(RingView {
        fingerprint: placement.fingerprint().to_string(),
        shares: shares.into_iter().map(share).collect(),
        partitions: placement.all().map(lists).collect(),
    }))
}
