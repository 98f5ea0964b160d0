//! Measures single parts of flockwork without IO: the ring, merging, digests, codecs, stored records and one whole
//! `Peer`.
//!
//! ```text
//! cargo bench --bench parts -- [WORD]
//! ```
//!
//! The times depend on the machine, so compare only results from the same one. `cargo bench --bench cluster` measures
//! real nodes, and compares them with the limits of the machine.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use divan::counter::{BytesCount, ItemsCount};
use divan::{Bencher, black_box};
use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::config::{Config, Profile};
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::id::{Actor, Dot, Generation, Incarnation, NodeId, ObjectId, Partition};
use flockwork_model::job::{Job, Submission};
use flockwork_model::member::{
    ClusterView, Fingerprint, Load, Member, MemberState, NodeInfo, PartitionSet, Status, WIRE_VERSION,
};
use flockwork_model::packed::{PackedRecord, Packer};
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::request::{JobDraft, JobFilter};
use flockwork_model::resources::{Cpus, Memory, Resources};
use flockwork_model::ring::Placement;
use flockwork_model::spec::Spec;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{Frame, Message};
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::effect::{Commit, Effect, PodArtifacts, PodEnd, PodEvent};
use flockwork_protocol::peer::{Peer, PeerStart};
use flockwork_protocol::records::Records;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const PARTITIONS: u32 = 1_024;
const REPLICAS: u32 = 3;
const START: Timestamp = Timestamp(1_750_000_000_000);

fn main() {
    divan::main();
}

fn actor(node: u32) -> Actor {
    Actor { node: NodeId(node), generation: Generation(1_750_000_000) }
}

fn dot(node: u32, counter: u64) -> Dot {
    Dot { actor: actor(node), counter }
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(7)
}

fn random_id(rng: &mut StdRng) -> ObjectId {
    ObjectId(u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()))
}

fn no_op() -> Spec {
    Spec { command: vec!["/bin/true".into()], ..Spec::default() }
}

/// Returns the record of a job that was only submitted.
fn waiting(id: ObjectId, number: u64) -> Job {
    let submission = Submission::new(
        no_op(),
        START + Duration::from_millis(number),
        NodeId(1),
        vec![NodeId(1), NodeId(2), NodeId(3)],
    );
    Job::new(id, Arc::new(submission), dot(1, number * 4 + 1))
}

/// Returns the record of a job whose only attempt succeeded.
fn ended(id: ObjectId, number: u64) -> Job {
    let mut record = waiting(id, number);
    let (claim, at) = (dot(1, number * 4 + 2), START + Duration::from_millis(number + 5));
    record.claim(claim, actor(2), at);
    record.start(dot(2, number * 4 + 3), claim, at);
    let (phase, exit, end) = (Phase::Succeeded, Some(Exit::Code(0)), dot(2, number * 4 + 4));
    record.advance(
        claim,
        AttemptOutcome { phase, reported_by_executor: true, dot: end, at, exit, reason: String::new() },
    );
    record
}

fn node_info(node: u32, config: &Config) -> NodeInfo {
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 1 + node as u16));
    NodeInfo {
        node: NodeId(node),
        name: format!("n{node}"),
        generation: actor(node).generation,
        incarnation: Incarnation::default(),
        cluster_addr: addr,
        http_addr: addr,
        status: Status::Joining,
        revision: 0,
        capacity: config.capacity.clone(),
        gpus: Vec::new(),
        weight: config.weight,
        load: Load::default(),
        idle_since: None,
        leaves_when_idle: false,
        lacks_root: false,
        waiting: Vec::new(),
        services: Vec::new(),
        labels: BTreeMap::new(),
        drivers: config.drivers.clone(),
        held_partitions: PartitionSet::default(),
        ring: Fingerprint::default(),
        cluster: config.cluster.clone(),
        wire_version: WIRE_VERSION,
        version: String::new(),
        feature_level: FEATURE_LEVEL,
        suspicions: BTreeMap::new(),
        departed: BTreeMap::new(),
        dismissed: BTreeMap::new(),
        awaited: None,
        hides_alias: false,
    }
}

fn config() -> Config {
    let capacity =
        Resources { cpus: Cpus::whole(64), memory: Memory { bytes: 1 << 40 }, slots: 64, ..Resources::default() };
    let config = Config::new(Profile::Local, capacity);
    let cluster = flockwork_model::member::ClusterSettings { replicas: 1, ..config.cluster.clone() };
    Config { cluster, ..config }
}

mod ring {
    use super::*;

    fn view(members: u32) -> ClusterView {
        let config = config();
        let member = |node| {
            let info = NodeInfo { status: Status::Serving, ..node_info(node, &config) };
            (info.node, Member { info, state: MemberState::Alive, since: Moment::START })
        };
        (0..members).map(member).collect()
    }

    /// Builds the ring and the preference lists of all partitions.
    #[divan::bench(args = [3, 10, 100, 1_000])]
    fn new(bencher: Bencher<'_, '_>, members: u32) {
        let view = view(members);
        bencher.bench(|| Placement::new(black_box(&view), PARTITIONS, REPLICAS));
    }

    /// Updates the placement after a member went down. The order of the ring is reused.
    #[divan::bench(args = [3, 10, 100, 1_000])]
    fn update_after_a_death(bencher: Bencher<'_, '_>, members: u32) {
        let mut view = view(members);
        let before = Placement::new(&view, PARTITIONS, REPLICAS);
        view.get_mut(&NodeId(1)).unwrap().state = MemberState::Down;
        bencher.bench(|| before.after(black_box(&view), REPLICAS));
    }

    /// Lists the nodes to which a job is offered, in order.
    #[divan::bench(args = [3, 100])]
    fn walk(bencher: Bencher<'_, '_>, members: u32) {
        let placement = Placement::new(&view(members), PARTITIONS, REPLICAS);
        let mut rng = rng();
        bencher.with_inputs(|| random_id(&mut rng)).bench_local_values(|job| placement.walk(job));
    }
}

mod record {
    use super::*;

    /// Merges the record of an ended job into an older copy.
    #[divan::bench]
    fn merge(bencher: Bencher<'_, '_>) {
        let ended = ended(ObjectId(1), 1);
        bencher.with_inputs(|| waiting(ObjectId(1), 1)).bench_local_refs(|record| record.merge(black_box(&ended)));
    }

    #[divan::bench]
    fn clone(bencher: Bencher<'_, '_>) {
        let ended = ended(ObjectId(1), 1);
        bencher.bench(|| Job::clone(black_box(&ended)));
    }

    /// Computes the version, which encodes and hashes the record. A node does this once for each change.
    #[divan::bench]
    fn version(bencher: Bencher<'_, '_>) {
        let ended = ended(ObjectId(1), 1);
        bencher.bench(|| black_box(&ended).version());
    }

    #[divan::bench]
    fn pack(bencher: Bencher<'_, '_>) {
        let (ended, mut packer) = (ended(ObjectId(1), 1), Packer::default());
        bencher.bench_local(|| packer.pack(black_box(&ended)));
    }

    #[divan::bench]
    fn unpack(bencher: Bencher<'_, '_>) {
        let packed = PackedRecord::from(&ended(ObjectId(1), 1));
        bencher.bench(|| black_box(&packed).unpack());
    }
}

mod codec {
    use super::*;

    /// Returns a push with 256 records, the most that one push contains.
    fn push() -> Frame {
        let mut rng = rng();
        let records = (0..256).map(|number| Arc::new(ended(random_id(&mut rng), number))).collect();
        Frame::Message(Message::Push {
            seq: 1,
            records,
            blobs: Vec::new(),
            lacking: Vec::new(),
            known_for: Vec::new(),
            awaited: Vec::new(),
        })
    }

    #[divan::bench]
    fn encode_push_of_256(bencher: Bencher<'_, '_>) {
        let push = push();
        let bytes = rmp_serde::to_vec_named(&push).unwrap().len();
        bencher.counter(BytesCount::new(bytes)).bench(|| rmp_serde::to_vec_named(black_box(&push)).unwrap());
    }

    #[divan::bench]
    fn decode_push_of_256(bencher: Bencher<'_, '_>) {
        let encoded = rmp_serde::to_vec_named(&push()).unwrap();
        let bytes = BytesCount::new(encoded.len());
        bencher.counter(bytes).bench(|| rmp_serde::from_slice::<Frame>(black_box(&encoded)).unwrap());
    }
}

mod records {
    use super::*;

    fn known(count: u64) -> Records {
        let mut rng = rng();
        let stored = (0..count).map(|number| PackedRecord::from(&ended(random_id(&mut rng), number))).collect();
        Records::load(PARTITIONS, stored, Moment::START, |_, _| Moment::START)
    }

    /// Stores a record among 100,000, and updates all indexes and the digest.
    #[divan::bench]
    fn put(bencher: Bencher<'_, '_>) {
        let (mut records, mut rng, mut number) = (known(100_000), rng(), 0);
        bencher
            .with_inputs(|| {
                number += 1;
                Arc::new(ended(random_id(&mut rng), number))
            })
            .bench_local_values(|record| records.put(Moment::START, record));
    }

    /// Lists the newest 100 of 100,000 jobs.
    #[divan::bench]
    fn first_page(bencher: Bencher<'_, '_>) {
        let records = known(100_000);
        let all = records.partitions_held();
        bencher.bench(|| records.list(black_box(&JobFilter::default()), None, 100, all));
    }

    /// Searches 100,000 jobs for a name that none of them has. No record is unpacked for this.
    #[divan::bench]
    fn page_filtered_by_an_unknown_name(bencher: Bencher<'_, '_>) {
        let records = known(100_000);
        let all = records.partitions_held();
        let filter = JobFilter { name: Some("nightly".into()), ..JobFilter::default() };
        bencher.bench(|| records.list(black_box(&filter), None, 100, all));
    }

    /// Computes the digests of all partitions, which nodes compare with each other.
    #[divan::bench]
    fn digests(bencher: Bencher<'_, '_>) {
        let records = known(100_000);
        bencher.bench(|| (0..PARTITIONS as u16).map(|at| records.digest(Partition(at), 0)).max());
    }
}

mod peer {
    use super::*;

    /// A cluster of one node, with a disk that needs no time and pods that end at once.
    struct SimulatedNode {
        peer: Peer,
        now: Now,
        next_request: u64,
        replies: usize,
        /// The commit that is being written.
        pending_commit: Option<Commit>,
        ended: usize,
    }

    impl SimulatedNode {
        fn new() -> Self {
            let config = config();
            let node_info = node_info(1, &config);
            let now = Now { moment: Moment::START, wall: START };
            let start = PeerStart {
                config,
                node_info,
                has_seeds: false,
                records: Vec::new(),
                known_at: BTreeMap::new(),
                blobs: Vec::new(),
                members: Vec::new(),
                previous_run: PreviousRunOutcomes::default(),
                seed: 1,
            };
            let peer = Peer::new(now, start);
            let mut node = Self { peer, now, next_request: 1, replies: 0, pending_commit: None, ended: 0 };
            while node.peer.snapshot(node.now).not_ready.is_some() {
                node.wait();
            }
            node
        }

        /// Advances the clock to the next timeout and handles it.
        fn wait(&mut self) {
            let next = self.peer.poll_timeout().unwrap();
            let passes = next.since(self.now.moment);
            self.now = Now { moment: self.now.moment + passes, wall: self.now.wall + passes };
            self.peer.handle_timeout(self.now);
            self.work();
        }

        /// Carries out effects until none is left. The clock stands still meanwhile.
        fn work(&mut self) {
            loop {
                let mut pods = Vec::new();
                while let Some(effect) = self.peer.poll_effect(self.now) {
                    match effect {
                        Effect::Commit(commit) => self.pending_commit = Some(commit),
                        Effect::StartPod(start) => pods.push(start.key),
                        Effect::StartSequence(starts) => pods.extend(starts.iter().map(|start| start.key)),
                        Effect::Reply { .. } => self.replies += 1,
                        Effect::Send { .. }
                        | Effect::Probe { .. }
                        | Effect::Gossip { .. }
                        | Effect::ExchangeGossip { .. }
                        | Effect::StopPod(_)
                        | Effect::StopFetch(_)
                        | Effect::IgnoreGossip { .. }
                        | Effect::VerifyBlobs { .. }
                        | Effect::ReleaseRank { .. }
                        | Effect::SetPodTimeout { .. }
                        | Effect::RevokePodAccess(_)
                        | Effect::AnswerPod { .. }
                        | Effect::FetchBlob { .. }
                        | Effect::PublishEvent { .. }
                        | Effect::DeleteJobFiles(_)
                        | Effect::HoldFiles(_)
                        | Effect::DeleteCachedFiles(_)
                        | Effect::EraseDeleted
                        | Effect::ReleaseLog { .. }
                        | Effect::LogEvent(_) => {}
                    }
                }
                if self.pending_commit.is_none() && pods.is_empty() {
                    return;
                }
                for key in pods {
                    let at = self.now.wall;
                    self.peer.handle_pod(self.now, PodEvent::Started { key, at });
                    let (end, left) = (PodEnd::Exited(Exit::Code(0)), Box::<PodArtifacts>::default());
                    self.peer.handle_pod(self.now, PodEvent::Ended { key, at, end, left });
                    self.ended += 1;
                }
                if let Some(commit) = self.pending_commit.take() {
                    self.peer.handle_committed(self.now, commit.number);
                }
            }
        }

        fn submit(&mut self, jobs: usize) {
            let draft = JobDraft { spec: no_op(), retry_of: None };
            self.peer.handle_submit(self.now, RequestId(self.next_request), vec![draft; jobs]);
            self.next_request += 1;
            self.work();
        }
    }

    /// Runs jobs from their submit to their ends: all the work that one node does for them, except IO.
    #[divan::bench(args = [1, 100, 1_000], sample_size = 1)]
    fn jobs(bencher: Bencher<'_, '_>, jobs: usize) {
        let mut node = SimulatedNode::new();
        bencher.counter(ItemsCount::new(jobs)).bench_local(|| {
            let before = node.ended;
            node.submit(jobs);
            assert_eq!(node.ended, before + jobs, "not every job has ended");
        });
    }
}
