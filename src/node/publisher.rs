//! Publishes this node's info through gossip without blocking the node's loop.
//!
//! - Node info is published in order.
//! - If gossip is busy, only the newest node info is published, and older ones are skipped.

use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use flockwork_io::gossip::Gossip;
use flockwork_io::log::warn;
use flockwork_io::tasks::spawn_boxed;
use flockwork_model::member::NodeInfo;
use flockwork_model::sync_report::SyncReport;

/// Publishes the info of this node.
#[derive(Debug)]
pub(super) struct Publisher {
    newest: watch::Sender<PendingPublication>,
    /// The number of the last publication that has ended.
    published: watch::Receiver<u64>,
}

#[derive(Debug, Default, Clone)]
struct PendingPublication {
    number: u64,
    /// The number of the last urgent publication.
    urgent: u64,
    content: Option<(NodeInfo, SyncReport)>,
}

impl Publisher {
    pub(super) fn start(gossip: Gossip, tracker: &TaskTracker) -> Self {
        let (newest, to_publish) = watch::channel(PendingPublication::default());
        let (done, published) = watch::channel(0);
        spawn_boxed(tracker, publish_all(gossip, to_publish, done));
        Self { newest, published }
    }

    /// Publishes the node info as soon as gossip is free. If `urgent`, some other nodes get it at once.
    pub(super) fn publish(&self, node_info: NodeInfo, report: SyncReport, urgent: bool) {
        self.newest.send_modify(|publication| {
            publication.number += 1;
            publication.urgent = if urgent { publication.number } else { publication.urgent };
            publication.content = Some((node_info, report));
        });
    }

    /// Waits until gossip has published the newest node info, or has failed to.
    pub(super) async fn wait_until_published(&mut self) {
        let number = self.newest.borrow().number;
        // The task lives as long as `self`, except when the runtime shuts down. An error therefore needs no handling.
        let _ = self.published.wait_for(|published| *published >= number).await;
    }
}

async fn publish_all(gossip: Gossip, mut newest: watch::Receiver<PendingPublication>, done: watch::Sender<u64>) {
    let mut last = 0;
    while newest.changed().await.is_ok() {
        let PendingPublication { number, urgent, content } = newest.borrow_and_update().clone();
        if let Some((node_info, report)) = content
            && let Err(error) = gossip.publish_with_report(&node_info, &report, urgent > last).await
        {
            warn!(%error, "gossip cannot publish this node's info");
        }
        last = number;
        done.send_replace(number);
    }
}
