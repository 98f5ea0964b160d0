//! Keeps the addresses to which other members have moved in a file, so that the next start calls them there.
//!
//! The store has only the cluster address of each member, which stays that of the member's start.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flockwork_io::gossip::Gossip;
use flockwork_io::log::warn;
use flockwork_io::private;
use flockwork_io::transport::Transport;
use flockwork_model::id::NodeId;
use flockwork_model::member::NodeInfo;

const FILE_NAME: &str = "addresses.json";

/// The file, and what was written to it last.
#[derive(Debug)]
pub(super) struct FollowedAddresses {
    path: PathBuf,
    saved: BTreeMap<NodeId, SocketAddr>,
}

impl FollowedAddresses {
    /// Reads the addresses of `members` from the file in a data directory.
    pub(super) async fn load(data_dir: &Path, members: &[NodeInfo]) -> Self {
        let path = data_dir.join(FILE_NAME);
        let mut saved: BTreeMap<NodeId, SocketAddr> = BTreeMap::new();
        if let Ok(json) = tokio::fs::read(&path).await {
            match serde_json::from_slice(&json) {
                Ok(read) => saved = read,
                Err(error) => warn!(%error, "{FILE_NAME} is damaged: this node calls members where they started"),
            }
        }
        saved.retain(|node, _| members.iter().any(|member| member.node == *node));
        Self { path, saved }
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.saved.values().copied().collect()
    }

    /// Writes the file whenever a member has moved. An address stays when gossip forgets its silent member.
    pub(super) async fn keep_saved(mut self, gossip: Gossip, transport: Transport) {
        let mut infos = gossip.shared_infos();
        let mut has_failed = false;
        while infos.changed().await.is_ok() {
            let mut present = self.saved.clone();
            transport.update_followed_addresses(&mut present);
            if present == self.saved {
                continue;
            }
            let path = self.path.clone();
            let json = serde_json::to_vec(&present).unwrap_or_default();
            let Ok(written) = tokio::task::spawn_blocking(move || private::replace(&path, &json)).await else { return };
            match &written {
                Ok(()) => self.saved = present,
                Err(_) if has_failed => {}
                Err(error) => warn!(%error, "cannot write {FILE_NAME}: a restart would forget where members are now"),
            }
            has_failed = written.is_err();
        }
    }
}
