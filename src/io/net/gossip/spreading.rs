//! Sends gossip to the nodes that [`Spreading`] chooses, and keeps the pauses between these messages.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::message_check::NodeRun;
use super::{Shared, lock, news};
use crate::net::pause::{pause, pause_until};
use flockwork_model::id::NodeId;
use flockwork_model::reach::alias;
use flockwork_model::scale::Scale;
use flockwork_model::spreading::{Others, Spread, Spreading};

/// For how long a node collects news after it has sent some, for each member. More members cause more news.
const NEWS_PAUSE_PER_MEMBER: Duration = Duration::from_millis(1);

/// Collects joins and changes of load for `time`. On a busy machine it waits up to ten times longer, or until `pressing`.
pub(super) async fn collect_joins(time: Duration, pressing: &Notify) {
    pause_until(time, time * 10, pressing.notified()).await;
}

impl Shared {
    pub(super) fn scale(&self) -> Scale {
        lock(&self.view).scale()
    }

    /// Sends the urgent changes of these runs now.
    pub(super) async fn spread_urgently(&self, runs: BTreeSet<NodeRun>) {
        match self.decide(Spreading::handle_urgent_change) {
            Spread::Compare(nodes) => self.call(self.addresses_of(&nodes)),
            Spread::News(nodes) => self.send_news_of(runs, &self.addresses_of(&nodes)).await,
        }
    }

    /// Sends news of other nodes to the neighbours: the first at once, and further ones together.
    pub(super) async fn send_news(self: Arc<Self>) {
        let sending = async {
            loop {
                self.has_news.notified().await;
                let runs = lock(&self.view).take_news();
                if !runs.is_empty() {
                    self.spread_urgently(runs).await;
                    collect_joins(NEWS_PAUSE_PER_MEMBER * self.scale().0 as u32, &self.has_pressing_news).await;
                }
            }
        };
        self.stop.run_until_cancelled(sending).await;
    }

    /// Answers the first call of a new node with news of some other members, which it then calls.
    pub(super) async fn refer_newcomers(self: Arc<Self>) {
        let referring = async {
            while let Some(newcomer) = self.wire.newcomers.next().await {
                let members = self.addresses_of(&self.decide(Spreading::handle_newcomer));
                let runs = members.into_iter().filter_map(|addr| self.wire.check().run_at(addr)).collect();
                self.send_news_of(runs, &[newcomer]).await;
                self.wire.newcomers.end(newcomer);
            }
        };
        self.stop.run_until_cancelled(referring).await;
    }

    async fn send_news_of(&self, runs: BTreeSet<NodeRun>, to: &[SocketAddr]) {
        let Some(chitchat) = self.handle().map(|handle| handle.chitchat()) else { return };
        let chitchat = chitchat.lock().await;
        let messages = news::encode(runs.iter().filter_map(|run| chitchat.node_state(&run.id())));
        drop(chitchat);
        messages.iter().for_each(|message| self.wire.send(to, message));
    }

    /// Sends this node's own changes that are not urgent.
    pub(super) async fn send_own_changes(self: Arc<Self>) {
        let sending = async {
            loop {
                self.own_change.notified().await;
                self.compare(Spreading::handle_own_change);
                if self.scale().is_small() {
                    sleep(self.interval).await;
                }
            }
        };
        self.stop.run_until_cancelled(sending).await;
    }

    pub(super) async fn compare_regularly(self: Arc<Self>) {
        let comparing = async {
            loop {
                let scale = self.scale();
                let round = lock(&self.spreading).round(scale);
                pause(round, if scale.is_small() { Duration::ZERO } else { round * 2 }).await;
                self.compare(Spreading::handle_round);
            }
        };
        self.stop.run_until_cancelled(comparing).await;
    }

    /// Compares with the nodes that `event` returns.
    pub(super) fn compare(&self, event: fn(&mut Spreading, &Others) -> Vec<NodeId>) {
        let nodes = self.decide(event);
        if !nodes.is_empty() {
            self.call(self.addresses_of(&nodes));
        }
    }

    fn decide<T>(&self, event: fn(&mut Spreading, &Others) -> T) -> T {
        let nodes = lock(&self.view).addresses().into_iter().map(|(node, _)| node);
        let (down, live) = nodes.partition(|node| lock(&self.down).contains(node));
        event(&mut lock(&self.spreading), &Others { live, down })
    }

    fn addresses_of(&self, nodes: &[NodeId]) -> Vec<SocketAddr> {
        let all = lock(&self.view).addresses();
        // A node that has moved keeps its cluster address, and a new node can start there. The alias tells them apart.
        let distinct = |(node, addr): (NodeId, SocketAddr)| {
            if addr == self.addr && self.wire.transport().is_connected(node) { alias(node, 0) } else { addr }
        };
        all.into_iter().filter(|(node, _)| nodes.contains(node)).map(distinct).collect()
    }
}
