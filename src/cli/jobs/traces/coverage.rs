//! `Coverage` knows until when the exporter has sent each ended job, and when it must look for missed ones.
//!
//! - A change of the members is a gap too, because the events of a node that fails are lost, and its jobs move.
//! - The time stands still while a member is away. Jobs that end on its side become known only when it returns.
//! - An exporter that runs as a job saves the time as its checkpoint, so its next attempt continues there.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_client::output::render::now;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Timestamp;
use flockwork_run::pod::PodApi;
use flockwork_views::{JobView, NodeView};

/// Covers clocks that differ, and the time that the end of a job needs to reach the other nodes.
const MARGIN: Duration = Duration::from_secs(120);
/// After a gap, the lists are read for this long, because the records arrive a little after their nodes.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// If more jobs were sent since the covered time, some may be sent twice.
const MAX_SENT_JOBS: usize = 1_000_000;

#[derive(Debug)]
pub(super) struct Coverage {
    until: Timestamp,
    saved_at: Option<Timestamp>,
    /// The last gap, until a complete list has closed it.
    gap_at: Option<Timestamp>,
    members: Vec<(NodeId, String)>,
    /// The jobs that were sent, with their ends.
    sent: BTreeMap<ObjectId, Timestamp>,
}

impl Coverage {
    /// Continues from the checkpoint of an earlier attempt, or else begins now.
    pub(super) fn resume() -> Self {
        let checkpoint = std::env::var_os("FLOCKWORK_CHECKPOINT_FILE").and_then(|file| std::fs::read(file).ok());
        let saved_at = checkpoint.and_then(|text| serde_json::from_slice(&text).ok());
        Self { until: saved_at.unwrap_or_else(now), saved_at, gap_at: None, members: Vec::new(), sent: BTreeMap::new() }
    }

    pub(super) fn is_new(&self) -> bool {
        self.saved_at.is_none()
    }

    pub(super) fn handle_gap(&mut self) {
        self.gap_at = Some(now());
    }

    /// Whether the job has ended, and is not sent yet.
    pub(super) fn lacks(&self, job: &JobView) -> bool {
        job.state.is_terminal() && job.ended_at.is_some() && self.sent.get(&job.id) != job.ended_at.as_ref()
    }

    /// Notes that a job is about to be sent. Returns whether it should be.
    pub(super) fn add(&mut self, job: &JobView) -> bool {
        let is_new = self.lacks(job);
        if self.sent.len() >= MAX_SENT_JOBS {
            self.sent.clear();
        }
        if let Some(end) = job.ended_at.filter(|_| is_new) {
            self.sent.insert(job.id, end);
        }
        is_new
    }

    /// Returns how far back the lists must be read, if there is a gap.
    pub(super) fn poll_period(&mut self, nodes: &[NodeView]) -> Option<Duration> {
        let members: Vec<(NodeId, String)> = nodes.iter().map(|node| (node.id, node.state.clone())).collect();
        if std::mem::replace(&mut self.members, members) != self.members {
            self.handle_gap();
        }
        self.gap_at.map(|_| now().since(self.until) + MARGIN)
    }

    pub(super) fn handle_list(&mut self, is_complete: bool) {
        self.gap_at.take_if(|gap_at| is_complete && now().since(*gap_at) >= SETTLE_TIME);
    }

    /// Moves the covered time to the present, unless jobs may be missing.
    pub(super) async fn advance(&mut self, nodes: &[NodeView]) {
        if self.gap_at.is_none() && nodes.iter().all(|node| node.is_live() || node.has_left()) {
            self.until = now();
            self.sent.retain(|_, end| *end + MARGIN >= self.until);
        }
        if self.saved_at.is_none_or(|saved| self.until.since(saved) >= SAVE_INTERVAL)
            && let (Ok(pod), Ok(time)) = (PodApi::of_this_job(), serde_json::to_vec(&self.until))
            && pod.send("checkpoint", time).await.is_ok()
        {
            self.saved_at = Some(self.until);
        }
    }
}
