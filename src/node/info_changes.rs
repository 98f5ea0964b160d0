//! Selects the node infos that the loop passes to the `Peer` after gossip has changed.
//!
//! In a large cluster these are mostly the changed ones, because some node's load changes all the time. Now and then all
//! are passed: the membership forgets what gossip no longer mentions, and asks forgotten members that it still mentions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flockwork_io::gossip::SharedInfos;
use flockwork_model::member::NodeInfo;
use flockwork_model::scale::Scale;

/// The shortest time between two calls that return all infos of a large cluster.
const ALL_INTERVAL: Duration = Duration::from_secs(20);

/// The node infos that the `Peer` has got.
#[derive(Debug)]
pub(super) struct InfoChanges {
    passed: SharedInfos,
    all_passed_at: Instant,
}

impl InfoChanges {
    pub(super) fn new() -> Self {
        Self { passed: SharedInfos::default(), all_passed_at: Instant::now() }
    }

    /// Returns what to pass on, now that gossip knows `infos`. They are sorted by node.
    pub(super) fn take(&mut self, infos: SharedInfos) -> Vec<NodeInfo> {
        let mut passed = std::mem::replace(&mut self.passed, Arc::clone(&infos));
        if Scale(infos.len()).is_small() || self.all_passed_at.elapsed() >= ALL_INTERVAL {
            (passed, self.all_passed_at) = (SharedInfos::default(), Instant::now());
        }
        let is_new = |info: &&Arc<NodeInfo>| {
            let from_node = &passed[passed.partition_point(|known| known.node < info.node)..];
            !from_node.iter().take_while(|known| known.node == info.node).any(|known| Arc::ptr_eq(known, info))
        };
        infos.iter().filter(is_new).map(|info| NodeInfo::clone(info)).collect()
    }
}
