//! Decides when gossip is sent, and to whom. Urgent changes are suspicions, refutations and changes of a node's status.
//!
//! | | small cluster | large cluster |
//! |---|---|---|
//! | an urgent change of any node | compare with three nodes | send `news` to the neighbours |
//! | another change of this node | compare with three nodes, once in an interval | compare with one neighbour, or wait for a round |
//! | a round, which repairs all losses | compare with three nodes | compare with one neighbour, on a fixed budget |
//!
//! The *neighbours* of a node are those before and behind it in the order of ids, so that news reaches every node, and
//! two that a hash selects, so that it needs few steps. They seldom change, so their links stay open.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::time::sleep;

use super::message_check::NodeRun;
use super::{Shared, lock, news};
use crate::net::pause::{pause, pause_until};
use flockwork_model::id::NodeId;
use flockwork_model::scale::{SMALL_CLUSTER, Scale};

/// The number of random nodes with which a node of a small cluster compares at once.
const FANOUT: usize = 3;
/// The number of neighbours that a hash selects.
const DISTANT_NEIGHBOURS: usize = 2;
/// For how long a node collects news after it has sent some, for each member. More members cause more news.
const NEWS_PAUSE_PER_MEMBER: Duration = Duration::from_millis(1);
/// The number of members to which a new node is referred.
const REFERRALS: usize = 2;

impl Shared {
    pub(super) fn scale(&self) -> Scale {
        lock(&self.view).scale()
    }

    /// For how much longer than `time` a node collects joins and changes of load: on an idle machine, and on a busy one.
    pub(super) fn delay_of_joins(&self, time: Duration) -> RangeInclusive<Duration> {
        if self.scale().is_quick() { Duration::ZERO..=time * 10 } else { time * 4..=time * 10 }
    }

    /// Sends an urgent change of this node's own run now, because the node may be about to stop.
    pub(super) async fn spread_urgently(&self, own: Option<NodeRun>) {
        if self.scale().is_small() {
            self.compare_with_some();
        } else {
            self.send_news_of(own.into_iter().collect(), &self.neighbours()).await;
        }
    }

    /// Compares with some random nodes now. This also brings them all news.
    pub(super) fn compare_with_some(&self) {
        lock(&self.view).take_news();
        let others = lock(&self.view).addresses().into_iter().map(|(_, addr)| addr);
        self.call(others.sample(&mut rand::rng(), FANOUT));
    }

    /// Whether this node is one of those that call a member whose state has changed. In a large cluster, news alone tells
    /// of a new member, and a few calls are enough for the others.
    pub(super) fn is_among_callers(&self, is_new_member: bool) -> bool {
        let scale = self.scale();
        scale.is_small() || !is_new_member && rand::random_range(0..scale.0) < SMALL_CLUSTER / 2
    }

    /// Sends news of other nodes to the neighbours: the first at once, and further ones together.
    pub(super) async fn send_news(self: Arc<Self>) {
        let sending = async {
            loop {
                self.has_news.notified().await;
                let runs = lock(&self.view).take_news();
                if !runs.is_empty() {
                    self.send_news_of(runs, &self.neighbours()).await;
                    let time = NEWS_PAUSE_PER_MEMBER * self.scale().0 as u32;
                    pause_until(time, self.delay_of_joins(time), self.has_pressing_news.notified()).await;
                }
            }
        };
        self.stop.run_until_cancelled(sending).await;
    }

    /// Answers the first call of a new node with news of some other members, which it then calls. Otherwise the seed of a
    /// large cluster would have to send all keys to each new node.
    pub(super) async fn refer_newcomers(self: Arc<Self>) {
        let referring = async {
            while let Some(newcomer) = self.wire.newcomers.next().await {
                let members = self.live_and_down().0.into_iter().sample(&mut rand::rng(), REFERRALS);
                let runs = members.into_iter().filter_map(|(_, addr)| self.wire.check().run_at(addr)).collect();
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
                let scale = self.scale();
                if scale.is_small() {
                    self.compare_with_some();
                } else if scale.pace(self.interval) < self.round {
                    self.compare_with_neighbour();
                }
                sleep(scale.pace(self.interval)).await;
            }
        };
        self.stop.run_until_cancelled(sending).await;
    }

    /// Begins the rounds. Nodes that are down are called too, more often the more of them there are.
    pub(super) async fn compare_regularly(self: Arc<Self>) {
        let comparing = async {
            loop {
                let scale = self.scale();
                let round = scale.round(self.round);
                pause(round, if scale.is_small() { Duration::ZERO } else { round * 2 }).await;
                let (live, down) = self.live_and_down();
                if self.scale().is_small() {
                    self.call(live.sample(&mut rand::rng(), FANOUT).map(|(_, addr)| *addr).collect());
                } else {
                    self.compare_with_neighbour();
                }
                if rand::random_range(0..=live.len()) < down.len() {
                    self.call(down.choose(&mut rand::rng()).map(|(_, addr)| *addr).into_iter().collect());
                }
            }
        };
        self.stop.run_until_cancelled(comparing).await;
    }

    pub(super) fn compare_with_neighbour(&self) {
        self.call(self.neighbours().choose(&mut rand::rng()).copied().into_iter().collect());
    }

    fn neighbours(&self) -> Vec<SocketAddr> {
        neighbours(self.node, self.live_and_down().0)
    }

    fn live_and_down(&self) -> (Vec<Peer>, Vec<Peer>) {
        let (others, down) = (lock(&self.view).addresses(), lock(&self.down));
        others.into_iter().partition(|(node, _)| !down.contains(node))
    }
}

type Peer = (NodeId, SocketAddr);

/// Returns the neighbours of `me` among `others`, which are sorted by id.
fn neighbours(me: NodeId, mut others: Vec<Peer>) -> Vec<SocketAddr> {
    let behind = others.partition_point(|(node, _)| *node < me);
    others.rotate_left(behind);
    if let [_, between @ .., _] = &mut others[..]
        && between.len() > DISTANT_NEIGHBOURS
    {
        between.select_nth_unstable_by_key(DISTANT_NEIGHBOURS, |(node, _)| mix(me, *node));
        others.drain(1 + DISTANT_NEIGHBOURS..others.len() - 1);
    }
    others.into_iter().map(|(_, addr)| addr).collect()
}

/// A hash of two ids: the last steps of SplitMix64.
fn mix(one: NodeId, other: NodeId) -> u64 {
    let both = u64::from(one.0) << 32 | u64::from(other.0);
    let mixed = (both ^ both >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_reaches_a_thousand_nodes_in_few_steps() {
        let peer = |port: u16| (NodeId(port.into()), SocketAddr::from(([127, 0, 0, 1], port)));
        let of = |me: u16| neighbours(peer(me).0, (0..1_000).filter(|port| *port != me).map(peer).collect());
        assert_eq!((of(0).len(), of(0)[0].port(), of(0)[3].port()), (4, 1, 999));
        let (mut reached, mut newest) = (BTreeSet::from([0]), vec![0]);
        for _ in 0..10 {
            newest = newest.into_iter().flat_map(of).map(|addr| addr.port()).filter(|to| reached.insert(*to)).collect();
        }
        assert_eq!(reached.len(), 1_000);
    }
}
