//! Answers what this node knows about the cluster, for operators.
//!
//! - Convergence: do this node and the others have the same members, ring and records?
//! - Members: their details, and which nodes suspect them.
//! - Ring: which nodes store which partitions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::extract::State;
use serde::Serialize;

use crate::app::App;
use crate::cluster::nodes::{since, state_word};
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::NodeRef;
use flockwork_model::id::{Generation, Incarnation, NodeId, ObjectId, Partition};
use flockwork_model::member::{Member, MemberState, Status};
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterVerdict;
use flockwork_protocol::membership::Verdict;
use flockwork_protocol::snapshot::{Moving, QuarantinedRecord, Snapshot};

/// Whether the nodes have the same members, ring and records, and what is still missing.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ConvergenceView {
    /// The state of the whole cluster.
    verdict: ClusterVerdict,
    /// True if all live nodes agree: they compute the same ring, and their copies are equal, except for changes of the
    /// last seconds. In a network partition, each side can agree by itself.
    converged: bool,
    /// Time since which `converged` has this value.
    #[schema(value_type = String, format = DateTime)]
    since: Timestamp,
    /// ID of the node that answers.
    #[schema(value_type = String)]
    node: NodeId,
    /// The members by id, as the answering node sees them.
    #[schema(value_type = BTreeMap<String, MemberView>)]
    members: BTreeMap<NodeId, MemberView>,
    /// The latest report of each live member, by id. Versions before 0.5.0 send no report.
    #[schema(value_type = BTreeMap<String, SyncReportView>)]
    reports: BTreeMap<NodeId, SyncReportView>,
    /// Whether all members compute the same ring. The ring says which nodes store which partitions.
    ring: RingAgreementView,
    /// The partitions that the answering node stores.
    partitions: PartitionsView,
    /// Invalid job records. The node keeps those from its own disk without using them, and has rejected those from
    /// other nodes.
    quarantined: Vec<QuarantinedView>,
    /// Number of misplaced copies: objects that the node stores although other nodes should. The node hands them off.
    misplaced_copies: u32,
    /// The old name of `misplaced_copies`. The next release removes it.
    #[schema(deprecated)]
    strays: u32,
    /// The objects of the node that have too few copies, because members are down. `converged` does not depend on them.
    missing_copies: MissingCopiesView,
    /// How many job records this node has moved since nodes last joined, left or changed their weight. Null when all
    /// are moved.
    moving: Option<MovingView>,
}

/// How far one member agrees with the others.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SyncReportView {
    /// Number of live members that it sees, itself included.
    members: u32,
    /// Number of records that it stores.
    records: u64,
    /// Number of its partitions whose copies differ from those of other nodes, or belong to other nodes.
    partitions_differing: u32,
    /// IDs of up to 16 members to which its direct link fails, each with the ID of the member that relays it.
    #[schema(value_type = BTreeMap<String, String>)]
    relayed: BTreeMap<NodeId, NodeId>,
    /// IDs of up to 16 members whose probes it receives, although no connection carries their records.
    #[schema(value_type = Vec<String>)]
    without_path: Vec<NodeId>,
}

impl SyncReportView {
    fn new(report: &SyncReport) -> Self {
        Self {
            members: report.members,
            records: report.records,
            partitions_differing: report.differing,
            relayed: report.defects.relayed.clone(),
            without_path: report.defects.without_path.iter().copied().collect(),
        }
    }
}

/// Objects with too few copies.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MissingCopiesView {
    /// Number of objects with too few copies.
    objects: u64,
    /// Time at which other nodes begin to copy these objects, unless the members that are down return before. A time in
    /// the past means that they are being copied. Null if no copy is missing, or if no other node can take one.
    #[schema(value_type = Option<String>, format = DateTime)]
    copied_from: Option<Timestamp>,
}

/// Progress of moving job records after nodes last joined, left or changed their weight.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MovingView {
    /// Time of that change.
    #[schema(value_type = String, format = DateTime)]
    since: Timestamp,
    /// Number of records that the node has not handed off yet.
    records_left: u32,
    /// Number of all records that the node has to hand off, including those that it has handed off already.
    records: u64,
    /// Average number of records that the node hands off per second.
    records_per_second: f64,
    /// Number of partitions of this node that are still behind: a copy differs, or was not compared yet.
    partitions_left: u32,
    /// Highest number of partitions that were behind at once.
    partitions: u32,
    /// Number of records that the node still has to send to nodes that lack them.
    waiting_to_be_sent: u64,
}

impl MovingView {
    fn new(moving: &Moving, snapshot: &Snapshot) -> Self {
        let Moving { since, since_moment, records, handed_off, partitions, waiting_to_be_sent } = *moving;
        let convergence = &snapshot.convergence;
        // At least one second, so that the rate is not too high right after the change.
        let seconds = snapshot.now.moment.since(since_moment).as_secs_f64().max(1.0);
        Self {
            since,
            records_left: convergence.misplaced_copies,
            records: records.max(u64::from(convergence.misplaced_copies)),
            records_per_second: (handed_off as f64 / seconds * 10.0).round() / 10.0,
            partitions_left: convergence.behind.len() as u32,
            partitions: partitions.max(convergence.behind.len() as u32),
            waiting_to_be_sent,
        }
    }
}

/// A record that the node does not use, because it is invalid.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct QuarantinedView {
    /// ID of the job. Null if even the ID is damaged.
    #[schema(value_type = Option<String>)]
    job: Option<ObjectId>,
    /// The error in the record.
    reason: String,
}

impl QuarantinedView {
    fn new(record: &QuarantinedRecord) -> Self {
        Self { job: record.job, reason: record.reason.clone() }
    }
}

/// A member of the cluster, as the answering node sees it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MemberView {
    /// Name of the member.
    name: String,
    /// State of the member: `alive`, `suspect`, `down`, `left` or `draining`.
    #[schema(value_type = String)]
    state: &'static str,
    /// State of the member, as it reports itself: `joining`, `returning`, `serving`, `draining`, `readonly` or `left`.
    #[schema(value_type = String)]
    status: Status,
    /// Time of the last change of `state`.
    #[schema(value_type = String, format = DateTime)]
    since: Timestamp,
    /// A number that grows with each start of the member.
    #[schema(value_type = u64)]
    generation: Generation,
    /// A number that the member raises to refute that it is down.
    #[schema(value_type = u64)]
    incarnation: Incarnation,
}

/// Whether all members compute the same ring. The ring says which nodes store which partitions.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RingAgreementView {
    /// True if all members have the ring of the answering node.
    agree: bool,
    /// Fingerprint of the ring of the answering node.
    own: String,
    /// Fingerprints of the rings of all live members, by id.
    #[schema(value_type = BTreeMap<String, String>)]
    fingerprints: BTreeMap<NodeId, String>,
}

/// How many partitions of a node agree with the other replicas.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PartitionsView {
    /// Number of partitions that the node stores.
    total: u32,
    /// Number of partitions that agree with all other live replicas.
    in_sync: u32,
    /// The other partitions: a copy differs, or was not compared yet. Partitions that only have too few copies are not
    /// included.
    #[schema(value_type = Vec<u16>)]
    behind: Vec<Partition>,
}

impl MemberView {
    fn new(member: &Member, snapshot: &Snapshot) -> Self {
        Self {
            name: member.info.name.clone(),
            state: state_word(member),
            status: member.info.status,
            since: since(member, snapshot),
            generation: member.info.generation,
            incarnation: member.info.incarnation,
        }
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
    let assessment = app.handle().assessment();
    Ok(Json(ConvergenceView {
        verdict: assessment.verdict.clone(),
        converged: assessment.live_nodes_agree,
        since: assessment.agreement_changed_at,
        reports: assessment.reports.iter().map(|(node, report)| (*node, SyncReportView::new(report))).collect(),
        node: snapshot.node,
        members: snapshot.view.iter().map(|(node, member)| (*node, MemberView::new(member, &snapshot))).collect(),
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
        quarantined: snapshot.quarantined.iter().map(QuarantinedView::new).collect(),
        misplaced_copies: convergence.misplaced_copies,
        strays: convergence.misplaced_copies,
        missing_copies: MissingCopiesView {
            objects: convergence.missing_copies.objects,
            copied_from: convergence.missing_copies.copied_from,
        },
        moving: convergence.moving.as_ref().map(|moving| MovingView::new(moving, &snapshot)),
    }))
}

/// The members in detail, as the answering node sees them.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MembersView {
    /// ID of the node that answers.
    #[schema(value_type = String)]
    node: NodeId,
    /// How unreliable the node considers its own timing and network, from 0 (healthy) to 8. With a higher value it
    /// waits longer for answers of other nodes.
    local_health: u32,
    /// Time until which the node declares no other node down, because its own process was paused. Null if it was not.
    #[schema(value_type = Option<String>, format = DateTime)]
    withheld_until: Option<Timestamp>,
    /// Why the node must not serve, for instance because another node has the same name. Null if it may.
    conflict: Option<String>,
    /// Further problems that a person must solve.
    complaints: Vec<String>,
    /// The members in the order of their ids.
    members: Vec<MemberDetailView>,
    /// The latest changes of member states that the node saw, oldest first.
    history: Vec<VerdictView>,
}

/// A change of a member's state.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct VerdictView {
    /// Time of the change.
    #[schema(value_type = String, format = DateTime)]
    at: Timestamp,
    /// The member.
    #[serde(flatten)]
    node: NodeRef,
    /// State before the change. Null for a new member.
    #[schema(value_type = Option<String>)]
    was: Option<MemberState>,
    /// State after the change. Null for a member that was removed.
    #[schema(value_type = Option<String>)]
    is: Option<MemberState>,
    /// The reason.
    reason: String,
}

impl VerdictView {
    pub(crate) fn new(verdict: &Verdict, names: Names<'_>) -> Self {
        let Verdict { at, node, was, is, reason } = verdict.clone();
        Self { at, node: NodeRef::new(node, names), was, is, reason }
    }
}

/// A suspicion that a member is down.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SuspicionVoteView {
    /// Time since which the member is suspected.
    #[schema(value_type = String, format = DateTime)]
    since: Timestamp,
    /// Time at which the member is declared down, if it does not answer before.
    #[schema(value_type = String, format = DateTime)]
    until: Timestamp,
    /// The nodes that get no answer from the member.
    voters: Vec<NodeRef>,
    /// True if the answering node gets no answer from the member either. Otherwise it does not declare the member down.
    silent: bool,
    /// True if the member's machine refuses connections.
    refused: bool,
    /// True if the answering node has not heard from the member since its own last start.
    remembered: bool,
}

/// A member in detail.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct MemberDetailView {
    /// ID of the member.
    #[schema(value_type = String)]
    id: NodeId,
    /// State of the member.
    #[serde(flatten)]
    member: MemberView,
    /// The address for other nodes.
    #[schema(value_type = String)]
    cluster_addr: SocketAddr,
    /// The address for clients.
    #[schema(value_type = String)]
    http_addr: SocketAddr,
    /// How many partitions the member gets, relative to other members.
    weight: u16,
    /// Number of partitions from which the member stores job records.
    partitions_held: usize,
    /// Fingerprint of the ring that the member computes.
    ring: String,
    /// The cluster settings of the member.
    cluster: ClusterSettingsView,
    /// Version of the protocol that the member uses between nodes.
    wire_version: u16,
    /// Version of flockwork on the member.
    version: String,
    /// Usual time in which the member answers this node, in milliseconds. Null if it was not measured.
    round_trip_ms: Option<f64>,
    /// How far the clock of the member is ahead of the clock of this node, in milliseconds. A negative number means
    /// behind. Null if it was not measured.
    clock_skew_ms: Option<i64>,
    /// The suspicion that the member is down, if there is one.
    doubt: Option<SuspicionVoteView>,
    /// Other members that this member suspects of being down.
    suspicions: Vec<SuspicionView>,
}

/// Settings that all nodes of a cluster have in common.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ClusterSettingsView {
    /// Name of the cluster.
    name: String,
    /// Number of partitions.
    partitions: u32,
    /// Number of nodes that store each job.
    replicas: u32,
    /// Time after which a node that is down is removed, in seconds.
    forget_after_seconds: f64,
}

/// A member's suspicion that another one is down.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SuspicionView {
    /// The suspected node.
    #[serde(flatten)]
    node: NodeRef,
    /// Generation of the suspected node: the suspicion only applies to this start of the node.
    #[schema(value_type = u64)]
    generation: Generation,
    /// Incarnation of the suspected node. The node refutes the suspicion with a higher incarnation.
    #[schema(value_type = u64)]
    incarnation: Incarnation,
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
            voters: suspicion.voters.iter().map(|voter| NodeRef::new(*voter, names)).collect(),
            silent: suspicion.silent,
            refused: suspicion.refused,
            remembered: suspicion.remembered,
        });
        let suspicion = |(node, (generation, incarnation)): (&NodeId, &(Generation, Incarnation))| SuspicionView {
            node: NodeRef::new(*node, names),
            generation: *generation,
            incarnation: *incarnation,
        };
        MemberDetailView {
            id: info.node,
            member: MemberView::new(member, &snapshot),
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
        history: report.history.iter().map(|verdict| VerdictView::new(verdict, names)).collect(),
    }))
}

/// The ring: which nodes store which partitions.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RingView {
    /// Fingerprint of the ring. Nodes with the same fingerprint have the same ring.
    fingerprint: String,
    /// The number of partitions of each node.
    shares: Vec<ShareView>,
    /// All partitions, in order.
    partitions: Vec<PartitionView>,
}

/// The number of partitions of a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ShareView {
    /// The node.
    #[serde(flatten)]
    node: NodeRef,
    /// Number of partitions for which the node decides where jobs run.
    owned: u32,
    /// Number of partitions that the node stores now, as an active replica.
    active_replicas: u32,
    /// The old name of `active_replicas`. The next release removes it.
    acting: u32,
    /// Number of partitions that the node should store when all nodes are up: it is on their preference list.
    preference_lists: u32,
    /// The old name of `preference_lists`. The next release removes it.
    home: u32,
}

/// The nodes of a partition.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PartitionView {
    /// Number of the partition.
    #[schema(value_type = u16)]
    partition: Partition,
    /// IDs of the nodes that should store the partition when all nodes are up.
    #[schema(value_type = Vec<String>)]
    preference_list: Vec<NodeId>,
    /// The old name of `preference_list`. The next release removes it.
    #[schema(value_type = Vec<String>)]
    home: Vec<NodeId>,
    /// IDs of the nodes that store the partition now. The first one, the owner, decides where its jobs run.
    #[schema(value_type = Vec<String>)]
    active_replicas: Vec<NodeId>,
    /// The old name of `active_replicas`. The next release removes it.
    #[schema(value_type = Vec<String>)]
    acting: Vec<NodeId>,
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
        node: NodeRef::new(node, names),
        owned,
        active_replicas,
        acting: active_replicas,
        preference_lists,
        home: preference_lists,
    };
    let lists = |partition| PartitionView {
        partition,
        preference_list: placement.preference_list(partition).to_vec(),
        home: placement.preference_list(partition).to_vec(),
        active_replicas: placement.active_replicas(partition).to_vec(),
        acting: placement.active_replicas(partition).to_vec(),
    };
    Ok(Json(RingView {
        fingerprint: placement.fingerprint().to_string(),
        shares: shares.into_iter().map(share).collect(),
        partitions: placement.all().map(lists).collect(),
    }))
}
