//! The `Effect` of version 0.3.0.

use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::blob::BlobRef;
use flockwork_model::file::FileRef;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
use flockwork_model::released::Message;
use flockwork_model::request::{Event, Receipt, Response};
use flockwork_model::stored::RepairBacklog;
use flockwork_model::sync_report::{Defects, SyncReport};
use flockwork_model::wire::Probe;
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::effect as inner;
pub use flockwork_protocol::effect::{
    BlobFetchResult, Commit, OutputTails, PodArtifacts, PodEnd, PodReport, PodStart, Rejected,
};

pub use flockwork_model::pod::{Host, RankStart};
pub use flockwork_model::released::PodEvent;

/// An action for the node loop.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    Commit(Commit),
    Send { to: NodeId, message: Message },
    Probe { to: NodeId, addr: SocketAddr, probe: Probe, by_link: bool },
    Gossip { node_info: Box<NodeInfo>, urgent: bool },
    ExchangeGossip { addr: SocketAddr },
    StartPod(PodStart),
    StartSequence(Vec<PodStart>),
    StopPod(AttemptKey),
    KeepRankFiles(AttemptKey),
    ReleaseRank { key: AttemptKey, files: Vec<(usize, FileRef)> },
    SetPodTimeout { key: AttemptKey, timeout: Option<Duration> },
    RevokePodAccess(AttemptKey),
    AnswerPod { answer: u64, result: Result<Receipt, Rejected> },
    FetchBlob { from: NodeId, blob: BlobRef },
    Reply { request: RequestId, response: Response },
    PublishEvent { node: NodeId, event: Event },
    LogEvent(Event),
    DeleteJobFiles(ObjectId),
    ReleaseLog { key: AttemptKey, has_tails: bool },
}

impl Effect {
    pub(super) fn from_inner(effect: inner::Effect) -> Option<Self> {
        Some(match effect {
            inner::Effect::Send { to, message } => Self::Send { to, message: message.into_released()? },
            inner::Effect::Gossip { node_info, urgent, .. } => Self::Gossip { node_info, urgent },
            inner::Effect::Commit(value) => Self::Commit(value),
            inner::Effect::Probe { to, addr, probe, by_link } => Self::Probe { to, addr, probe, by_link },
            inner::Effect::ExchangeGossip { addr } => Self::ExchangeGossip { addr },
            inner::Effect::StartPod(value) => Self::StartPod(value),
            inner::Effect::StartSequence(value) => Self::StartSequence(value),
            inner::Effect::StopPod(value) => Self::StopPod(value),
            inner::Effect::ReleaseRank { key, files } => Self::ReleaseRank { key, files },
            inner::Effect::SetPodTimeout { key, timeout } => Self::SetPodTimeout { key, timeout },
            inner::Effect::RevokePodAccess(value) => Self::RevokePodAccess(value),
            inner::Effect::AnswerPod { answer, result } => Self::AnswerPod { answer, result },
            inner::Effect::FetchBlob { from, blob, .. } => Self::FetchBlob { from, blob },
            inner::Effect::Reply { request, response } => Self::Reply { request, response },
            inner::Effect::PublishEvent { node, event } => Self::PublishEvent { node, event },
            inner::Effect::LogEvent(value) => Self::LogEvent(value),
            inner::Effect::DeleteJobFiles(value) => Self::DeleteJobFiles(value),
            inner::Effect::ReleaseLog { key, has_tails } => Self::ReleaseLog { key, has_tails },
            inner::Effect::VerifyBlobs { .. } | inner::Effect::IgnoreGossip { .. } | inner::Effect::StopFetch(_) => {
                return None;
            }
        })
    }

    pub(super) fn into_inner(self) -> Option<inner::Effect> {
        Some(match self {
            Self::Send { to, message } => inner::Effect::Send { to, message: message.into() },
            Self::Gossip { node_info, urgent } => {
                let report = SyncReport {
                    generation: node_info.generation,
                    members: 0,
                    records: 0,
                    differing: 0,
                    defects: Defects::default(),
                    problem: None,
                    backlog: RepairBacklog::default(),
                    is_stopping: false,
                };
                inner::Effect::Gossip { node_info, report: Box::new(report), urgent }
            }
            Self::Commit(value) => inner::Effect::Commit(value),
            Self::Probe { to, addr, probe, by_link } => inner::Effect::Probe { to, addr, probe, by_link },
            Self::ExchangeGossip { addr } => inner::Effect::ExchangeGossip { addr },
            Self::StartPod(value) => inner::Effect::StartPod(value),
            Self::StartSequence(value) => inner::Effect::StartSequence(value),
            Self::StopPod(value) => inner::Effect::StopPod(value),
            Self::ReleaseRank { key, files } => inner::Effect::ReleaseRank { key, files },
            Self::SetPodTimeout { key, timeout } => inner::Effect::SetPodTimeout { key, timeout },
            Self::RevokePodAccess(value) => inner::Effect::RevokePodAccess(value),
            Self::AnswerPod { answer, result } => inner::Effect::AnswerPod { answer, result },
            Self::FetchBlob { from, blob } => inner::Effect::FetchBlob { from, blob, repair: None },
            Self::Reply { request, response } => inner::Effect::Reply { request, response },
            Self::PublishEvent { node, event } => inner::Effect::PublishEvent { node, event },
            Self::LogEvent(value) => inner::Effect::LogEvent(value),
            Self::DeleteJobFiles(value) => inner::Effect::DeleteJobFiles(value),
            Self::ReleaseLog { key, has_tails } => inner::Effect::ReleaseLog { key, has_tails },
            // This effect asks for nothing.
            Self::KeepRankFiles(_) => return None,
        })
    }
}
