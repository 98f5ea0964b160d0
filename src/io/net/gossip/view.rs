//! Keeps the latest node info of all other nodes for the membership.
//!
//! The gossip library lists every run of every node that it still remembers, and some of them are incomplete.
//!
//! - The view has one entry for each node and address: the info of the latest complete run there. If two processes use
//!   one node id, there are two entries, and the membership decides which one counts.
//! - If a run's keys cannot be read, the last valid info stays, and one warning is logged.
//! - The library forgets silent nodes after some minutes, and all nodes when it is restarted. The view keeps their info
//!   for another [`FORGET_DELAY`].
//! - The view reports each change of an urgent key once, so that it can be sent on at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::transport::Entry;
use flockwork_model::id::{Generation, Incarnation, NodeId};

use flockwork_model::member::{NodeInfo, Status};
use flockwork_model::reach::Reach;
use flockwork_model::scale::Scale;
use flockwork_model::spreading::NewsFilter;
use flockwork_model::sync_report::SyncReport;

use super::message_check::NodeRun;
use super::node_info::{self, DecodeNodeInfoError, FREQUENT, Keys, URGENT};
use crate::log::warn;

/// How long node info is kept after the library no longer lists the node. This is as long as the library itself
/// remembers silent nodes.
const FORGET_DELAY: Duration = super::FORGET_NODE_DELAY;

/// The number of low bits in the library's generation that hold the epoch, which counts restarts of the library. The
/// bits above hold the node's generation.
pub(super) const EPOCH_BITS: u32 = 20;

/// The most joins that a node sends on if it has learned them in one comparison.
const MAX_JOINS_OF_COMPARISON: usize = 4;

/// Whether the only urgent change is that a node has appeared, or has begun to serve for the first time.
fn is_join(before: Option<&NodeInfo>, after: &NodeInfo) -> bool {
    let is_plain = after.incarnation == Incarnation(0) && after.suspicions.is_empty();
    is_plain
        && matches!(after.status, Status::Joining | Status::Serving)
        && before.is_none_or(|before| before.generation == after.generation && before.status == Status::Joining)
}

/// One run of a node, as the library lists it.
pub(super) struct ListedRun {
    pub(super) run: NodeRun,
    pub(super) version: u64,
    /// The highest version among the urgent keys.
    pub(super) urgent: u64,
    /// The keys of the run, or `None` if they have not changed since the last time.
    pub(super) keys: Option<Keys>,
    /// Whether `keys` has only the changes since the info that the view has of this run.
    pub(super) are_changes: bool,
}

impl ListedRun {
    /// Reads `state`. Includes the keys only if `view` does not know this version of them.
    pub(super) fn of(state: &chitchat::NodeState, view: &GossipView) -> Option<Self> {
        let run = NodeRun::of(state.chitchat_id())?;
        let version = state.max_version();
        let urgent = URGENT.iter().filter_map(|key| state.get_versioned(key)).map(|value| value.version).max();
        if !view.wants(run, version) {
            return Some(Self { run, version, urgent: urgent.unwrap_or(0), keys: None, are_changes: false });
        }
        let after = |known: u64| state.iter_prefix("").filter(move |(_, value)| value.version > known);
        let base = view.decoded_version(run).filter(|known| after(*known).all(|(key, _)| FREQUENT.contains(&key)));
        let keys = after(base.unwrap_or(0)).map(|(key, value)| (key.to_owned(), value.value.clone())).collect();
        Some(Self { run, version, urgent: urgent.unwrap_or(0), keys: Some(keys), are_changes: base.is_some() })
    }
}

#[derive(Debug)]
struct KnownNode {
    /// The latest run at this address. Its generation is the library's.
    run: NodeRun,
    version: u64,
    urgent: u64,
    /// The last valid info. It is that of an earlier run until the keys of the latest run are complete.
    info: Option<Arc<NodeInfo>>,
    /// The reach that came with `info`.
    reach: Option<Reach>,
    report: Option<SyncReport>,
    /// The version of `run` from which `info` was read.
    decoded_version: Option<u64>,
    decode_error: Option<DecodeNodeInfoError>,
    listed_at: Instant,
}

impl KnownNode {
    fn has_left(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.status == Status::Left)
    }
}

/// The changes of one update.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The info of some node has changed.
    pub(super) info: bool,
    /// A change is more than the machine load of an idle node, so decisions may depend on it.
    pub(super) significant: bool,
    /// An urgent key has changed and should be sent on at once.
    pub(super) urgent: bool,
    /// The change is more than a join, so it cannot wait even on a busy machine.
    pub(super) pressing: bool,
    /// Addresses of nodes that were silent for so long that they were forgotten. They are worth a call now and then.
    pub(super) forgotten: Vec<SocketAddr>,
}

/// The other nodes, as they describe themselves.
#[derive(Debug, Default)]
pub(super) struct GossipView {
    seen: BTreeMap<(NodeId, SocketAddr), KnownNode>,
    /// The runs with changes that other nodes need at once, until they are taken.
    news: BTreeSet<NodeRun>,
    /// The runs that have joined in the latest update. They become news by `confirm_joins`.
    joins: Vec<NodeRun>,
    /// The number of entries in `seen` whose nodes have left.
    left: usize,
    filter: NewsFilter,
}

impl GossipView {
    fn wants(&self, run: NodeRun, version: u64) -> bool {
        self.seen
            .get(&(run.node, run.addr))
            .is_none_or(|seen| run > seen.run || (run == seen.run && version > seen.version))
    }

    fn decoded_version(&self, run: NodeRun) -> Option<u64> {
        self.seen.get(&(run.node, run.addr)).filter(|seen| seen.run == run)?.decoded_version
    }

    /// Updates the view with what the library lists now.
    pub(super) fn update(&mut self, listed: impl IntoIterator<Item = ListedRun>, now: Instant) -> Changes {
        let (mut changes, mut urgent_changes) = (Changes::default(), Vec::new());
        for ListedRun { run, version, urgent, keys, are_changes } in listed {
            let seen = self.seen.entry((run.node, run.addr)).or_insert_with(|| KnownNode {
                run,
                version: 0,
                urgent: 0,
                info: None,
                reach: None,
                report: None,
                decoded_version: None,
                decode_error: None,
                listed_at: now,
            });
            seen.listed_at = now;
            if run < seen.run {
                continue;
            }
            if run > seen.run {
                (seen.run, seen.version, seen.urgent, seen.decoded_version) = (run, 0, 0, None);
            }
            let Some(keys) = keys.filter(|_| version > seen.version) else {
                continue;
            };
            seen.version = version;
            let decoded = match seen.info.as_ref().filter(|_| are_changes) {
                Some(before) => node_info::update(before, &keys),
                None => node_info::decode(run.node, Generation(run.generation >> EPOCH_BITS), &keys),
            };
            match decoded {
                Ok(info) => {
                    seen.decoded_version = Some(version);
                    let info = Arc::new(info);
                    let reach = if are_changes { seen.reach.clone() } else { node_info::decode_reach(&keys) };
                    if reach != seen.reach {
                        (seen.reach, changes.info, changes.pressing) = (reach, true, true);
                        changes.significant = true;
                        self.news.insert(run);
                    }
                    let report = node_info::decode_report(&keys);
                    if report.is_some() && report != seen.report {
                        (seen.report, changes.info) = (report, true);
                        changes.significant = true;
                    }
                    if std::mem::replace(&mut seen.urgent, urgent) < urgent {
                        urgent_changes.push((run, seen.info.clone(), Arc::clone(&info)));
                    }
                    if seen.info.as_ref() != Some(&info) {
                        changes.info = true;
                        changes.significant = changes.significant
                            || seen.info.as_ref().is_none_or(|before| !node_info::is_idle_change(before, &info));
                        seen.info = Some(info);
                    }
                    seen.decode_error = None;
                }
                Err(DecodeNodeInfoError::Incomplete(_)) => {}
                Err(error) => {
                    if seen.decode_error.as_ref() != Some(&error) {
                        warn!(node = %run.node, %error, "ignored the invalid node info that a node sent");
                        seen.decode_error = Some(error);
                    }
                }
            }
        }
        changes.urgent = !urgent_changes.is_empty();
        for (run, before, after) in urgent_changes {
            if is_join(before.as_deref(), &after) {
                self.joins.push(run);
            } else if self.filter.handle_change(before.as_deref(), &after) {
                changes.pressing = true;
                self.news.insert(run);
            }
        }
        self.seen.retain(|_, seen| {
            let kept = now.duration_since(seen.listed_at) < FORGET_DELAY;
            if !kept {
                changes.info |= seen.info.is_some();
                changes.forgotten.push(seen.run.addr);
                self.filter.forget(seen.run.node);
            }
            kept
        });
        if changes.urgent || !changes.forgotten.is_empty() {
            self.left = self.seen.values().filter(|seen| seen.has_left()).count();
        }
        changes
    }

    /// Makes the joins of the latest update news, unless a comparison has brought many. Then only this node was behind.
    pub(super) fn confirm_joins(&mut self, came_as_news: bool) {
        let joins = std::mem::take(&mut self.joins);
        if came_as_news || joins.len() <= MAX_JOINS_OF_COMPARISON {
            self.news.extend(joins);
        }
    }

    /// Returns the runs with changes that other nodes need at once, each change once.
    pub(super) fn take_news(&mut self) -> BTreeSet<NodeRun> {
        std::mem::take(&mut self.news)
    }

    /// The size of the cluster: this node, and the others that have not left.
    pub(super) fn scale(&self) -> Scale {
        Scale(1 + self.seen.len() - self.left)
    }

    /// The latest complete info of every node, at each of its addresses. Sorted by node, then by generation.
    pub(super) fn node_infos(&self) -> Vec<Arc<NodeInfo>> {
        let mut infos: Vec<Arc<NodeInfo>> = self.seen.values().filter_map(|seen| seen.info.clone()).collect();
        infos.sort_by_key(|info| (info.node, info.generation));
        infos
    }

    pub(super) fn sync_reports(&self) -> Vec<(NodeId, SyncReport)> {
        self.seen.values().filter_map(|seen| Some((seen.run.node, seen.report.clone()?))).collect()
    }

    /// The addresses to gossip with: for each node, the one of its latest run. Nodes that have left are omitted.
    pub(super) fn addresses(&self) -> Vec<(NodeId, SocketAddr)> {
        self.latest_runs().filter(|seen| !seen.has_left()).map(|seen| (seen.run.node, seen.run.addr)).collect()
    }

    /// Where the latest run of each node can be reached.
    pub(super) fn directory(&self) -> BTreeMap<NodeId, Entry> {
        let entry = |seen: &KnownNode| Entry {
            cluster_addr: seen.run.addr,
            reach: seen.reach.clone(),
            info: seen.info.clone(),
        };
        self.latest_runs().map(|seen| (seen.run.node, entry(seen))).collect()
    }

    fn latest_runs(&self) -> impl Iterator<Item = &KnownNode> {
        let mut latest: BTreeMap<NodeId, &KnownNode> = BTreeMap::new();
        for seen in self.seen.values() {
            let known = latest.entry(seen.run.node).or_insert(seen);
            if seen.run.generation > known.run.generation {
                *known = seen;
            }
        }
        latest.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::node_info::tests::info as some_info;
    use flockwork_model::member::MAX_VOTES_PER_SUSPECT;

    fn addr() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 1_000))
    }

    fn run(generation: u64, epoch: u64) -> NodeRun {
        NodeRun { node: NodeId(1), generation: generation << EPOCH_BITS | epoch, addr: addr() }
    }

    fn listed(run: NodeRun, version: u64, urgent: u64, keys: Keys) -> ListedRun {
        ListedRun { run, version, urgent, keys: Some(keys), are_changes: false }
    }

    fn keys(generation: u64) -> Keys {
        node_info::encode(&some_info(1, generation, addr())).unwrap()
    }

    #[test]
    fn latest_complete_run_of_a_node_is_reported() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        let both = [listed(run(5, 0), 6, 3, keys(5)), listed(run(6, 0), 6, 3, keys(6))];
        assert_eq!(
            view.update(both, now),
            Changes { info: true, significant: true, urgent: true, pressing: true, forgotten: Vec::new() }
        );
        assert_eq!(view.node_infos()[0].generation, Generation(6));
        // A later run that is incomplete does not hide the info that is known.
        let mut half = keys(7);
        half.pop_last();
        assert!(!view.update([listed(run(7, 0), 3, 3, half)], now).info);
        assert_eq!(view.node_infos()[0].generation, Generation(6));
        assert!(view.update([listed(run(7, 0), 9, 3, keys(7))], now).info);
        assert_eq!(view.node_infos()[0].generation, Generation(7));
        // The earlier run is still listed, and changes nothing.
        assert_eq!(view.update([listed(run(6, 0), 20, 20, keys(6))], now), Changes::default());
    }

    #[test]
    fn two_runs_at_two_addresses_are_both_reported() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        let elsewhere = SocketAddr::from(([127, 0, 0, 1], 999));
        let later = NodeRun { addr: elsewhere, ..run(6, 0) };
        let keys_there = node_info::encode(&some_info(1, 6, elsewhere)).unwrap();
        let both = [listed(run(5, 0), 6, 3, keys(5)), listed(later, 6, 3, keys_there)];
        assert!(view.update(both, now).info);
        let generations: Vec<u64> = view.node_infos().iter().map(|info| info.generation.0).collect();
        assert_eq!(generations, [5, 6], "the earlier run comes first");
        assert_eq!(view.addresses(), [(NodeId(1), elsewhere)], "the later run is called");
    }

    #[test]
    fn unreadable_keys_leave_the_last_valid_info() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        view.update([listed(run(5, 0), 6, 3, keys(5))], now);
        let mut broken = keys(5);
        broken.insert("load".to_owned(), "{".to_owned());
        assert_eq!(view.update([listed(run(5, 0), 7, 3, broken)], now), Changes::default());
        assert_eq!(
            view.update([listed(run(5, 0), 8, 3, keys(6))], now),
            Changes::default(),
            "keys of another generation"
        );
        assert_eq!(view.node_infos(), [Arc::new(some_info(1, 5, addr()))]);
    }

    #[test]
    fn urgent_change_is_reported_once() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        view.update([listed(run(5, 0), 6, 3, keys(5))], now);
        let refuted = NodeInfo { incarnation: Incarnation(1), ..some_info(1, 5, addr()) };
        let keys = node_info::encode(&refuted).unwrap();
        assert!(view.update([listed(run(5, 0), 7, 7, keys.clone())], now).urgent);
        assert!(!view.update([listed(run(5, 0), 8, 7, keys)], now).urgent);
    }

    #[test]
    fn machine_load_of_an_idle_node_is_reported_but_not_significant() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        view.update([listed(run(5, 0), 6, 3, keys(5))], now);
        let mut info = some_info(1, 5, addr());
        info.load.cpu_permille = 950;
        let changes = view.update([listed(run(5, 0), 7, 3, node_info::encode(&info).unwrap())], now);
        assert_eq!(changes, Changes { info: true, ..Changes::default() });
        info.load.used.slots = 1;
        assert!(view.update([listed(run(5, 0), 8, 3, node_info::encode(&info).unwrap())], now).significant);
    }

    #[test]
    fn only_the_first_votes_against_a_suspect_are_news() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        let mut is_news = |voter: u32, version, incarnation: Option<u64>| {
            let vote = incarnation.map(|incarnation| (NodeId(99), (Generation(1), Incarnation(incarnation))));
            let info = NodeInfo { suspicions: vote.into_iter().collect(), ..some_info(voter, 5, addr()) };
            let run = NodeRun { node: NodeId(voter), ..run(5, 0) };
            view.update([listed(run, version, version, node_info::encode(&info).unwrap())], now);
            view.confirm_joins(false);
            view.take_news().contains(&run)
        };
        assert!((1..=20).all(|voter| is_news(voter, 1, None)), "a new run is news");
        assert_eq!((1..=20).filter(|voter| is_news(*voter, 2, Some(0))).count(), MAX_VOTES_PER_SUSPECT);
        assert!(!is_news(1, 3, None), "a withdrawn vote is no news");
        assert!(is_news(2, 3, Some(1)), "a vote against the next incarnation is news");
    }

    #[test]
    fn silent_node_is_forgotten_after_the_delay() {
        let (mut view, now) = (GossipView::default(), Instant::now());
        view.update([listed(run(5, 0), 6, 3, keys(5))], now);
        assert_eq!(view.update([], now + FORGET_DELAY / 2), Changes::default());
        let changes = view.update([], now + FORGET_DELAY);
        assert_eq!(changes, Changes { info: true, forgotten: vec![addr()], ..Changes::default() });
        assert!(view.node_infos().is_empty());
    }
}
