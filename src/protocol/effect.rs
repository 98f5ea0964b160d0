//! Defines the actions that a [`Peer`](super::peer::Peer) requests from the node loop, as values in one ordered queue.
//!
//! - The node loop must carry out effects in the order in which they leave the queue. It may reorder only effects for
//!   different receivers.
//! - [`Effect::Commit`] is the only way to the disk.
//! - An effect that promises that something is stored leaves the queue only after the node loop has confirmed the
//!   commit. Examples are an acknowledgement, a reply, an event and the start of a pod.
//! - A pushed record promises nothing, so it may leave before the commit that stores it here.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub use flockwork_model::blob::BlobFetchResult;
use flockwork_model::blob::BlobRef;
pub use flockwork_model::commit::Commit;
use flockwork_model::file::FileRef;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
pub use flockwork_model::pod::{
    Host, OutputTails, PodArtifacts, PodEnd, PodEvent, PodReport, PodStart, RankStart, Rejected,
};
use flockwork_model::request::{Event, Receipt, Response};
use flockwork_model::stored::RepairPace;
use flockwork_model::sync_report::SyncReport;
use flockwork_model::wire::{Message, Probe};

use super::client_requests::RequestId;

/// An action for the node loop.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Write this to disk as one transaction, sync it, and report its number. At most one commit is in progress.
    Commit(Commit),
    /// Send a message over the peer connection. The message may be lost.
    Send { to: NodeId, message: Message },
    /// Send a packet of the failure detector. The packet may be lost.
    Probe {
        to: NodeId,
        addr: SocketAddr,
        probe: Probe,
        /// Whether to use the peer connection. Otherwise the packet is sent as a datagram.
        by_link: bool,
    },
    /// Gossip this node info and this report from now on.
    Gossip {
        /// The complete node info. It replaces the previous one.
        node_info: Box<NodeInfo>,
        report: Box<SyncReport>,
        /// Whether to gossip at once and not at the next interval.
        urgent: bool,
    },
    /// Exchange gossip at once with the node at this address, whichever node that is.
    ExchangeGossip { addr: SocketAddr },
    /// Drop the gossip messages that these members send, and of no others.
    IgnoreGossip { from: BTreeMap<NodeId, SocketAddr> },
    /// Start a pod.
    StartPod(PodStart),
    /// Start processes that share one slot: each starts when the one before has ended. The executor starts the first
    /// one in any case, and may report the others as [`PodEvent::Postponed`].
    StartSequence(Vec<PodStart>),
    /// End a pod: send SIGTERM, and SIGKILL after the grace period.
    StopPod(AttemptKey),
    /// End a pod only if it still fetches its inputs. The executor decides, because it reports a start with a delay.
    StopFetch(AttemptKey),
    /// Let the pod of a rank end: that of rank 0 after [`PodReport::Exited`], or an idle one with exit code 0.
    ReleaseRank {
        key: AttemptKey,
        /// For rank 0: the files that other ranks have left, with their numbers.
        files: Vec<(usize, FileRef)>,
    },
    /// Replace the time limit of a pod. It counts from the start of the pod.
    SetPodTimeout { key: AttemptKey, timeout: Option<Duration> },
    /// Revoke the pod's token for the pod API, because its job has ended or continues elsewhere. The pod's later
    /// reports are rejected.
    RevokePodAccess(AttemptKey),
    /// Answer a report of a pod.
    AnswerPod {
        /// The number that came with the report.
        answer: u64,
        /// The nodes that store the report, or the reason why it is not stored.
        result: Result<Receipt, Rejected>,
    },
    /// Request a blob from another node, and report the [`BlobFetchResult`].
    FetchBlob {
        from: NodeId,
        blob: BlobRef,
        /// Set if no work waits for the blob.
        repair: Option<RepairPace>,
    },
    /// Read these blobs from the disk for a draining node, and report the damaged ones.
    VerifyBlobs { asker: NodeId, blobs: Vec<BlobRef> },
    /// Answer a client of this node. An error is a [`Response::Refused`].
    Reply { request: RequestId, response: Response },
    /// Publish an event of the cluster to the clients that follow events.
    PublishEvent {
        /// The node that reported the event. It may be this node.
        node: NodeId,
        event: Event,
    },
    /// Write an event of this node to its own log.
    LogEvent(Event),
    /// Delete the local logs and work directories of a job, because its record was deleted from the cluster.
    DeleteJobFiles(ObjectId),
    /// Add a use to this saved directory and its files. Its attempt may run on, and would free them with its next save.
    HoldFiles(FileRef),
    /// Delete the copies of these stored files in the cache of inputs, because the cluster has freed them.
    DeleteCachedFiles(Vec<ObjectId>),
    /// Erase the bytes of deleted rows from the database, because this node may once have held a job that was removed.
    EraseDeleted,
    /// Allow the executor to delete the log of an ended attempt. From now on the log is needed only for output that the
    /// record does not contain.
    ReleaseLog {
        key: AttemptKey,
        /// Whether the log tails in the job's record are on disk: here, or on the replicas if this node has handed off
        /// the record.
        has_tails: bool,
    },
}
