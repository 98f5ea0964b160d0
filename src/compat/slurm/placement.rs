//! Turns the partitions, features and node of a job into the labels that its node must have.
//!
//! - A spec cannot require one of several labels. So `-p a,b` and `-C a|b` are decided at the submit.
//! - A spec has fixed amounts. So the size of the nodes for `--exclusive` is decided at the submit too.
//! - Nodes with the label `partition=*` stand in for each partition, feature and GPU model that no node has.
//! - Otherwise a job with an unknown name waits, because an autoscaler may start such a node.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::Status;
use flockwork_views::NodeView;

use super::allocation::Allocation;
use super::names::DEFAULT_PARTITION;
use super::options::JobFlags;
use super::queries::host_lists::hosts_of_option;

const PARTITION: &str = "partition";
const ANY_PARTITION: &str = "*";

type Labels = BTreeMap<String, String>;

/// The amounts that a job with `--exclusive` reserves on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeSize {
    pub(super) cpus: u32,
    pub(super) slots: u32,
    pub(super) gpus: u32,
}

impl NodeSize {
    fn common(self, other: Self) -> Self {
        Self { cpus: self.cpus.min(other.cpus), slots: self.slots.min(other.slots), gpus: self.gpus.min(other.gpus) }
    }
}

/// The nodes that were chosen for `--exclusive`.
#[derive(Debug)]
pub(super) struct WholeNodes {
    pub(super) size: NodeSize,
    /// The least memory of these nodes.
    pub(super) memory_bytes: u64,
    /// Whether the job may get a larger node, whose rest stays open for other jobs.
    pub(super) may_share: bool,
}

fn size_of_node(node: &NodeView) -> NodeSize {
    let usable = node.gpus.iter().filter(|gpu| gpu.withheld.is_none());
    NodeSize { cpus: node.capacity.cpus as u32, slots: node.slots.total, gpus: usable.count() as u32 }
}

fn has_label(node: &NodeView, label: &str, value: &str) -> bool {
    if let Some(excluded) = label.strip_suffix('!') {
        return !value.split(',').any(|value| has_label(node, excluded, value));
    }
    let own = node.labels.get(label).map(String::as_str);
    own == Some(value)
        || label == "gpu.model" && own.is_some_and(|model| model.split('-').any(|word| word == value))
        || label == "node"
            && (node.name == value || node.id.to_string() == value || node.id.is_long_name(&node.name, value))
}

/// Whether the node could run the job if nothing else ran there.
pub(super) fn fits(node: &NodeView, labels: &Labels, need: &Allocation) -> bool {
    let has = &node.capacity;
    node.state != "down"
        && labels.iter().all(|(label, value)| has_label(node, label, value))
        && (!need.reserves_cpus || f64::from(need.cpus) <= has.cpus)
        && need.memory_bytes <= has.memory.bytes
        && f64::from(need.gpus) <= has.gpus
        && need.named.iter().all(|(name, count)| has.resources.get(name) >= Some(count))
}

/// Returns the nodes of the cluster. Nodes that are down count, so that their partitions stay known.
pub(super) async fn candidates(client: &Client) -> Result<Vec<NodeView>, Failure> {
    Ok(client.nodes().await?.nodes.into_iter().filter(|node| !node.has_left()).collect())
}

/// Takes the services that will not end by themselves out of the capacity of their nodes, and returns these nodes.
pub(super) async fn subtract_services(client: &Client, nodes: &mut [NodeView]) -> BTreeSet<NodeId> {
    let services = client.services(None).await.map(|list| list.services).unwrap_or_default();
    let places: BTreeSet<(ObjectId, String)> = services.into_iter().map(|it| (it.job, it.node)).collect();
    let mut serving = BTreeSet::new();
    for (job, name) in places {
        // A job that this user may not read has at least one slot.
        let spec = client.job(job).await.map(|job| job.spec).unwrap_or_default();
        let stays = spec.timeout.is_none() && !spec.preemptible;
        for node in nodes.iter_mut().filter(|node| stays && node.name == name) {
            let gpus = (f64::from(spec.gpus.millis) / 1_000.0).ceil();
            node.slots.total = node.slots.total.saturating_sub(spec.slots);
            node.capacity.cpus -= f64::from(spec.cpus.millis) / 1_000.0;
            node.capacity.memory.bytes = node.capacity.memory.bytes.saturating_sub(spec.memory.bytes);
            node.capacity.gpus = (node.capacity.gpus - gpus).max(0.0);
            node.gpus.retain(|gpu| gpu.withheld.is_none());
            node.gpus.truncate(node.gpus.len().saturating_sub(gpus as usize));
            serving.insert(node.id);
        }
    }
    serving
}

/// The nodes on which a job may run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) labels: Labels,
    /// The partition, as the user calls it.
    pub(super) partition: String,
    /// The required labels that no node has, as `NAME=VALUE`.
    pub(super) unknown: Vec<String>,
}

impl Placement {
    /// Whether [`Self::choose`] needs the nodes for this job.
    pub(super) fn depends_on_nodes(flags: &JobFlags, need: &Allocation) -> bool {
        flags.partition.is_some()
            || flags.takes_whole_nodes
            || flags.exclude.is_some()
            || flags.constraint.is_some()
            || need.gpu_model.is_some()
            || !need.named.is_empty()
    }

    /// Chooses the partition and features with the most free slots. Among equal ones, the first one wins.
    pub(super) fn choose(flags: &JobFlags, need: &Allocation, nodes: &[NodeView]) -> Result<Self, Failure> {
        let is_offered = |name: &&String| nodes.iter().any(|node| node.capacity.resources.contains_key(*name));
        if let Some(name) = need.named.keys().find(|name| !is_offered(name)) {
            return Err(Failure::usage(format!("no node has the resource or license `{name}`"))
                .with_hint(format!("a node offers it with `flockwork node --resource {name}=NUMBER`")));
        }
        let mut fixed = Labels::new();
        if let Some(node) = &flags.nodelist {
            if node.contains([',', '[', '/']) || need.nodes > 1 {
                return Err(Failure::usage(format!("--nodelist={node}: only a job on one node can name its node"))
                    .with_hint("give the nodes a label NAME=yes, and ask with --constraint=NAME"));
            }
            fixed.insert("node".to_owned(), node.clone());
        }
        let excluded = hosts_of_option(flags.exclude.as_deref().unwrap_or_default())?;
        if !excluded.is_empty() {
            fixed.insert("node!".to_owned(), excluded.join(","));
        }
        let partitions = flags.partition.as_deref().filter(|list| !list.is_empty()).unwrap_or(DEFAULT_PARTITION);
        let features = feature_sets(flags.constraint.as_deref().unwrap_or_default())?;
        let mut choices = Vec::new();
        for partition in partitions.split(',') {
            for set in &features {
                let mut wanted: Labels = set.iter().map(|name| ((*name).to_owned(), "yes".to_owned())).collect();
                wanted.extend(need.gpu_model.clone().map(|model| ("gpu.model".to_owned(), model)));
                wanted.extend((partition != DEFAULT_PARTITION).then(|| (PARTITION.to_owned(), partition.to_owned())));
                let (mut choice, is_literal) = Self::resolve(partition, wanted, nodes);
                choice.labels.extend(fixed.clone());
                let fitting = || nodes.iter().filter(|node| fits(node, &choice.labels, need));
                let free: u32 = fitting().map(|node| node.slots.total.saturating_sub(node.slots.used)).sum();
                let rank = (fitting().count() >= need.nodes as usize, choice.unknown.is_empty(), is_literal, free);
                choices.push((std::cmp::Reverse(rank), choice));
            }
        }
        Ok(choices.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, choice)| choice).unwrap_or_default())
    }

    /// Chooses the size that the most idle nodes have, and excludes larger nodes. The `serving` nodes come last.
    /// `None` if no node fits the job.
    pub(super) fn take_whole_nodes(
        &mut self,
        need: &Allocation,
        nodes: &[NodeView],
        serving: &BTreeSet<NodeId>,
    ) -> Option<WholeNodes> {
        let can_work =
            |node: &&NodeView| node.status != Status::Draining && node.slots.total > 0 && size_of_node(node).cpus > 0;
        let fitting: Vec<&NodeView> =
            nodes.iter().filter(can_work).filter(|node| fits(node, &self.labels, need)).collect();
        let of_size =
            |size: NodeSize| fitting.iter().copied().filter(|node| size_of_node(node) == size).collect::<Vec<_>>();
        let sets =
            fitting.iter().map(|node| of_size(size_of_node(node))).filter(|set| set.len() >= need.nodes as usize);
        let idle = |set: &[&NodeView]| set.iter().filter(|node| node.slots.used == 0).count();
        let best = sets.max_by_key(|set| {
            let is_whole = set.iter().any(|node| !serving.contains(&node.id));
            (is_whole, idle(set), set.len(), std::cmp::Reverse(size_of_node(set[0]).gpus), size_of_node(set[0]).cpus)
        });
        let chosen = best.as_ref().unwrap_or(&fitting);
        let size = chosen.iter().map(|node| size_of_node(node)).reduce(NodeSize::common)?;
        let memory_bytes = chosen.iter().map(|node| node.capacity.memory.bytes).min()?;

        let larger =
            fitting.iter().filter(|node| size_of_node(node) != size && size_of_node(node).common(size) == size);
        let mut excluded: Vec<String> = larger.map(|node| node.name.clone()).collect();
        let may_share = !excluded.is_empty() && best.is_none();
        if !excluded.is_empty() && !may_share {
            excluded.extend(self.labels.remove("node!"));
            self.labels.insert("node!".to_owned(), excluded.join(","));
        }
        Some(WholeNodes { size, memory_bytes, may_share })
    }

    /// Replaces unknown labels by the stand-in, if there is one. The second value says whether all labels are known.
    fn resolve(partition: &str, wanted: Labels, nodes: &[NodeView]) -> (Self, bool) {
        let is_known = |label: &str, value: &str| nodes.iter().any(|node| has_label(node, label, value));
        let (mut labels, mut unknown): (Labels, Labels) =
            wanted.into_iter().partition(|(label, value)| is_known(label, value));
        let is_literal = unknown.is_empty();
        if !is_literal && is_known(PARTITION, ANY_PARTITION) {
            unknown.clear();
            labels.entry(PARTITION.to_owned()).or_insert_with(|| ANY_PARTITION.to_owned());
        }
        labels.extend(unknown.clone());
        let unknown = unknown.iter().map(|(label, value)| format!("{label}={value}")).collect();
        (Self { labels, partition: partition.to_owned(), unknown }, is_literal)
    }
}

/// Reads `a&b`, `a|b` or `[a|b]`, and returns the sets of features of which a node needs one.
fn feature_sets(constraint: &str) -> Result<Vec<Vec<&str>>, Failure> {
    let list = constraint.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(constraint);
    if list.contains(['[', '*', '(']) || list.contains('|') && list.contains(['&', ',']) {
        return Err(Failure::usage(format!("--constraint={constraint}: write NAME, NAME&NAME or NAME|NAME")));
    }
    Ok(list.split('|').map(|set| set.split(['&', ',']).filter(|name| !name.is_empty()).collect()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::options::sbatch;
    use super::*;

    fn slots(free: u32) -> serde_json::Value {
        json!({"total": free, "used": 0, "free": free})
    }

    /// Returns the required labels, in a cluster whose nodes have these partitions and free slots.
    fn required(options: &str, partitions: &[(&str, u32)]) -> Result<String, Failure> {
        let node = |(name, free): &(&str, u32)| json!({"id": "0000000a", "labels": {"partition": name}, "slots": slots(*free)});
        let nodes: Vec<NodeView> = serde_json::from_value(partitions.iter().map(node).collect()).unwrap();
        let flags = sbatch(options.split(' ').map(str::to_owned).collect()).unwrap().flags;
        let labels = Placement::choose(&flags, &Allocation::of(&flags)?, &nodes)?.labels;
        Ok(labels.iter().map(|(label, value)| format!("{label}={value}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn list_gets_the_partition_with_most_free_slots() {
        assert_eq!(required("-p x,a,b", &[("a", 0), ("b", 0)]).unwrap(), "partition=a");
        assert_eq!(required("-p x,a,b", &[("a", 1), ("b", 2)]).unwrap(), "partition=b");
        assert_eq!(required("-p x -C y", &[("a", 1)]).unwrap(), "partition=x y=yes");
        for wrong in ["-L x", "-C a&b|c", "-w a,b"] {
            assert!(required(wrong, &[("a", 1)]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn exclusive_job_gets_nodes_of_one_size() {
        let node = |(name, cpus): (&str, u32)| {
            json!({"id": "0000000a", "name": name, "capacity": {"cpus": cpus, "memory": 0, "slots": cpus},
                   "slots": slots(cpus),
                   "gpus": [{"index": "0", "free": 1}, {"index": "1", "free": 0, "withheld": "faulty"}]})
        };
        let nodes: Vec<NodeView> = serde_json::from_value([("a", 4), ("b", 4), ("c", 16)].map(node).into()).unwrap();
        let taken = |options: &str| {
            let flags = sbatch(vec![options.to_owned()]).unwrap().flags;
            let mut placement = Placement::default();
            let whole = placement.take_whole_nodes(&Allocation::of(&flags).unwrap(), &nodes, &BTreeSet::new())?;
            Some((whole.size.cpus, whole.size.gpus, placement.labels.remove("node!"), whole.may_share))
        };
        assert_eq!(taken("-N2"), Some((4, 1, Some("c".to_owned()), false)));
        assert_eq!(taken("-c5"), Some((16, 1, None, false)));
        assert_eq!(taken("-N3"), Some((4, 1, None, true)));
        assert_eq!(taken("-c17"), None);
    }

    #[test]
    fn star_stands_in_only_for_unknown_names() {
        let nodes = [("a", 0), ("*", 5)];
        assert_eq!(required("-p x -C y --gres=gpu:v100:1", &nodes).unwrap(), "partition=*");
        assert_eq!(required("-p x,a -C y|z", &nodes[..]).unwrap(), "partition=*");
        assert_eq!(required("-p x,a", &nodes).unwrap(), "partition=a");
        assert_eq!(required("-p flockwork", &nodes).unwrap(), "");
    }
}
