//! Builds the lower parts of one node for unit tests. Other members exist only as node infos.

use std::sync::Arc;
use std::time::Duration;

use super::agenda::Agenda;
use super::base::Base;
use super::cluster::Cluster;
use super::replica::Replica;
use crate::client_requests::ClientRequests;
use crate::counters::PeerCounters;
use crate::effect::Effect;
use crate::placement::dispatcher::Dispatcher;
use crate::records::Records;
use crate::storage_queue::Outgoing;
use flockwork_model::config::{Config, Profile};
use flockwork_model::id::{Actor, Generation, NodeId};
use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::job::{Job, Submission};
use flockwork_model::member::{NodeInfo, Status};
use flockwork_model::resources::{Cpus, Resources};
use flockwork_model::spec::Spec;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;

pub(super) const ME: Actor = Actor { node: NodeId(1), generation: Generation(1) };
pub(super) const OTHER: NodeId = NodeId(2);
pub(super) const NOW: Now = Now { moment: Moment::START, wall: Timestamp(1_800_000_000_000) };

pub(super) fn after(time: Duration) -> Now {
    Now { moment: NOW.moment + time, wall: NOW.wall + time }
}

pub(super) fn config() -> Config {
    let mut config = Config::new(Profile::Lan, Resources { cpus: Cpus::whole(1), slots: 1, ..Resources::default() });
    config.cluster.partitions = 16;
    config
}

pub(super) fn info(node: NodeId) -> NodeInfo {
    let Config { cluster, capacity, drivers, weight, .. } = config();
    let cluster_addr = ([10, 0, 0, node.0 as u8], 7071).into();
    NodeInfo { cluster, capacity, drivers, weight, cluster_addr, ..NodeInfo::sample(node.0) }
}

pub(super) fn joining_cluster(has_seeds: bool) -> Cluster {
    joining_cluster_of(config(), has_seeds)
}

fn joining_cluster_of(config: Config, has_seeds: bool) -> Cluster {
    let records = Records::load(config.cluster.partitions, Vec::new(), NOW.moment, |_, _| NOW.moment);
    let own = NodeInfo { status: Status::Joining, ..info(ME.node) };
    Cluster::new(NOW, config, own, Vec::new(), has_seeds, &records, 1)
}

/// Returns a serving node that decides for all partitions.
pub(super) fn cluster_with(others: &[NodeId]) -> Cluster {
    cluster_of(config(), others)
}

/// The same with other settings.
pub(super) fn cluster_of(config: Config, others: &[NodeId]) -> Cluster {
    let mut cluster = joining_cluster_of(config, false);
    cluster.set_status(NOW, Status::Serving);
    cluster.handle_node_infos(NOW, others.iter().copied().map(info).collect());
    cluster.read_membership(NOW.moment);
    cluster.update_ring(NOW.moment);
    while cluster.poll_event().is_some() {}
    cluster.update_absences(NOW);
    for partition in cluster.ring().all() {
        cluster.take_over(NOW.moment, partition, [].into());
    }
    cluster
}

pub(super) const JOB: ObjectId = ObjectId(7);

pub(super) fn replica() -> Replica {
    Replica::new(NOW, ME, &config(), Vec::new(), &[].into(), &[])
}

pub(super) fn job(dot: Dot) -> Job {
    let spec = Spec { command: vec!["true".to_owned()], ..Spec::default() };
    Job::new(JOB, Arc::new(Submission::new(spec, NOW.wall, ME.node, vec![ME.node])), dot)
}

/// Writes a new job, and returns its revision.
pub(super) fn submit(replica: &mut Replica, cluster: &Cluster) -> u64 {
    let record = job(replica.next_dot());
    replica.save_and_push(cluster, NOW, record)
}

pub(super) fn commit(replica: &mut Replica, cluster: &Cluster) {
    let commit = replica.poll_commit(cluster, NOW).expect("something has changed");
    replica.handle_committed(cluster, NOW, commit.number);
}

pub(super) fn outgoing(replica: &mut Replica) -> Vec<Outgoing> {
    std::iter::from_fn(|| replica.poll_outgoing()).collect()
}

/// Returns a node that has [`JOB`] on its disk.
pub(super) fn base_with(others: &[NodeId]) -> Base {
    let (cluster, mut replica, timing) = (cluster_with(others), replica(), config().timing);
    submit(&mut replica, &cluster);
    commit(&mut replica, &cluster);
    Base {
        successes: Default::default(),
        agenda: Agenda::new(replica.records()),
        cluster,
        replica,
        dispatcher: Dispatcher::new(NOW, config().capacity, None, 1),
        client_requests: ClientRequests::new(ME.generation, timing.resend_after, timing.acknowledge_within),
        rng: StdRng::seed_from_u64(1),
        counters: PeerCounters::default(),
    }
}

pub(super) fn record(base: &Base) -> Arc<Job> {
    base.replica.records().get(JOB).expect("the job is held").record()
}

pub(super) fn messages(base: &mut Base) -> Vec<Message> {
    let mut messages = Vec::new();
    for next in outgoing(&mut base.replica) {
        if let Outgoing::Effect(Effect::Send { message, .. }) = next {
            messages.push(message);
        }
    }
    messages
}
