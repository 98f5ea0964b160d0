//! `sinfo` lists partitions and their nodes, and `scontrol` gets its lines about them from here.
//!
//! - A partition is a value of the label `partition` of nodes. All nodes belong to the default partition, too.
//! - A node with `partition=*` belongs to every partition that a command names.

use std::collections::BTreeMap;

use clap::{CommandFactory, Parser};
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_views::NodeView;

use super::host_lists::{host_list, host_names};
use super::table::FieldKind::Total;
use super::table::{Field, TableFlags, accepts, compare, or_null, print};
use crate::slurm::names::DEFAULT_PARTITION;
use crate::slurm::options::{ParseError, parse};

/// The options of `sinfo`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "sinfo",
    version,
    about = "List partitions and their nodes",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true,
    disable_help_flag = true
)]
struct SinfoArgs {
    #[command(flatten)]
    table: TableFlags,
    /// Print a line for each node and partition
    #[arg(short = 'N', long = "Node")]
    by_node: bool,
    /// Print a line for each partition
    #[arg(short, long)]
    summarize: bool,
    /// Only these nodes
    #[arg(short, long)]
    nodes: Option<String>,
    /// Only nodes in these states: idle, mix, alloc, drain or down
    #[arg(short = 't', long)]
    states: Option<String>,
    /// Only nodes that answer
    #[arg(short, long)]
    responding: bool,
    /// Only nodes that are down
    #[arg(short, long)]
    dead: bool,
    /// Only nodes that are down or drain, with the reason
    #[arg(short = 'R', long)]
    list_reasons: bool,
    // Nodes share a line only if all their values are equal.
    #[arg(short, long, hide = true)]
    exact: bool,
}

/// The states of nodes, each with its short and its long name.
const STATES: [[&str; 2]; 5] = [IDLE, MIXED, ALLOCATED, DRAINED, DOWN];
const IDLE: [&str; 2] = ["idle", "idle"];
const MIXED: [&str; 2] = ["mix", "mixed"];
const ALLOCATED: [&str; 2] = ["alloc", "allocated"];
const DRAINED: [&str; 2] = ["drain", "drained"];
const DOWN: [&str; 2] = ["down", "down"];

/// Nodes that share a line of `sinfo`. There is at least one.
#[derive(Debug, Clone)]
struct NodeGroup {
    partition: String,
    nodes: Vec<NodeView>,
}

pub(crate) async fn sinfo(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: SinfoArgs = parse(SinfoArgs::command(), arguments)?;
    let format = match (args.by_node, args.table.long) {
        _ if args.list_reasons => "%20E %9u %19H %N",
        _ if args.summarize => "%#P %.5a %.10l %.16F %N",
        (false, false) => "%#P %.5a %.10l %.6D %.6t %N",
        (false, true) => "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N",
        (true, false) => "%#N %.6D %.#P %6t",
        (true, true) => "%#N %.6D %.#P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
    };
    let table = args.table.table(FIELDS, "SINFO_FORMAT", format)?;
    let names = args.nodes.as_deref().map(host_names).transpose()?;
    let states = args.states.as_deref().or(args.list_reasons.then_some("drain,down")).map(read_states).transpose()?;
    let mut nodes = present_nodes(&session.client()?).await?;
    nodes.retain(|node| {
        names.as_ref().is_none_or(|names| names.contains(&node.name))
            && states.as_ref().is_none_or(|states| states.contains(&state_of(node)))
            && if node.is_live() { !args.dead } else { !args.responding }
    });
    let mut groups: Vec<NodeGroup> = Vec::new();
    let mut positions = BTreeMap::new();
    for (partition, nodes) in partitions(&nodes, args.table.partition.as_deref()) {
        for node in nodes {
            let single = NodeGroup { partition: partition.clone(), nodes: vec![node.clone()] };
            let own_line = args.by_node.then(|| (partition.clone(), node.id));
            let at = *positions.entry((own_line, table.distinct_values(&single))).or_insert(groups.len());
            match groups.get_mut(at) {
                None => groups.push(single),
                // A format without the partition counts each node once.
                Some(group) if group.nodes.iter().any(|known| known.id == node.id) => {}
                Some(group) => group.nodes.push(node),
            }
        }
    }
    if args.by_node {
        groups.sort_by(|one, other| compare(&one.nodes[0].name, &other.nodes[0].name));
    }
    Ok(print(session, &table.lines(groups))?)
}

/// Reads `idle,MIXED`.
fn read_states(text: &str) -> Result<Vec<[&'static str; 2]>, Failure> {
    let read = |name: &str| {
        let lower = name.to_ascii_lowercase();
        let short = if lower == "draining" { "drain" } else { &lower };
        let unknown = || Failure::usage(format!("--states={name}: write idle, mix, alloc, drain or down"));
        STATES.into_iter().find(|names| names.contains(&short)).ok_or_else(unknown)
    };
    if text.eq_ignore_ascii_case("all") { Ok(STATES.to_vec()) } else { text.split(',').map(read).collect() }
}

/// Returns the members that have not left, by name.
pub(super) async fn present_nodes(client: &Client) -> Result<Vec<NodeView>, Failure> {
    let mut nodes = members(client).await?;
    nodes.retain(|node| !node.has_left());
    nodes.sort_by(|one, other| compare(&one.name, &other.name));
    Ok(nodes)
}

/// Returns the nodes of each partition in the list `wanted`, or else of all.
pub(crate) fn partitions(nodes: &[NodeView], wanted: Option<&str>) -> BTreeMap<String, Vec<NodeView>> {
    let mut partitions: BTreeMap<String, Vec<NodeView>> = BTreeMap::new();
    for node in nodes {
        let names = match wanted {
            Some(wanted) if node.labels.get("partition").is_some_and(|name| name == "*") => wanted.split(',').collect(),
            Some(_) | None => partition_names(node),
        };
        for name in names.into_iter().filter(|name| accepts(wanted, name)) {
            partitions.entry(name.to_owned()).or_default().push(node.clone());
        }
    }
    partitions
}

fn partition_names(node: &NodeView) -> Vec<&str> {
    let own = node.labels.get("partition").map(String::as_str).filter(|name| !["*", DEFAULT_PARTITION].contains(name));
    [DEFAULT_PARTITION].into_iter().chain(own).collect()
}

fn state_of(node: &NodeView) -> [&'static str; 2] {
    match node.state.as_str() {
        "down" => DOWN,
        "draining" => DRAINED,
        _ if node.slots.used == 0 => IDLE,
        _ if node.slots.used < node.slots.total && used_cpus(node) < cpus(node) => MIXED,
        _ => ALLOCATED,
    }
}

fn cpus(node: &NodeView) -> u64 {
    node.capacity.cpus as u64
}

fn used_cpus(node: &NodeView) -> u64 {
    (node.load.used.cpus.ceil() as u64).min(cpus(node))
}

/// Returns the labels that `--constraint` can name.
fn features(node: &NodeView) -> String {
    let names = node.labels.iter().filter(|(_, value)| *value == "yes").map(|(name, _)| name.as_str());
    or_null(&names.collect::<Vec<_>>().join(","))
}

fn gres(gpus: f64) -> String {
    if gpus > 0.0 { format!("gpu:{}", gpus.ceil()) } else { or_null("") }
}

fn names(nodes: &[NodeView]) -> String {
    let mut names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
    names.sort_by(|one, other| compare(one, other));
    host_list(&names)
}

/// Returns `ALLOCATED/IDLE/OTHER/TOTAL`. `count` returns how many units of a node are in use, and how many it has.
fn usage(nodes: &[NodeView], count: fn(&NodeView) -> (u64, u64)) -> String {
    let (mut allocated, mut idle, mut other) = (0, 0, 0);
    for node in nodes {
        let (used, all) = count(node);
        let used = if node.is_live() { used } else { 0 };
        allocated += used;
        *if [DOWN, DRAINED].contains(&state_of(node)) { &mut other } else { &mut idle } += all - used;
    }
    format!("{allocated}/{idle}/{other}/{}", allocated + idle + other)
}

fn node_usage(group: &NodeGroup) -> String {
    usage(&group.nodes, |node| (u64::from(node.slots.used > 0), 1))
}

const fn field(
    letter: char,
    name: &'static str,
    title: &'static str,
    value: fn(&NodeGroup) -> String,
) -> Field<NodeGroup> {
    Field::new(letter, name, title, value)
}

const FIELDS: &[Field<NodeGroup>] = &[
    field('P', "Partition", "PARTITION", |group| match group.partition.as_str() {
        DEFAULT_PARTITION => format!("{DEFAULT_PARTITION}*"),
        other => other.to_owned(),
    }),
    field('R', "PartitionName", "PARTITION", |group| group.partition.clone()),
    field('D', "Nodes", "NODES", |group| group.nodes.len().to_string()).with(Total),
    field('N', "NodeList", "NODELIST", |group| names(&group.nodes)).with(Total),
    field('F', "NodeAIOT", "NODES(A/I/O/T)", node_usage).with(Total),
    field('A', "NodeAI", "NODES(A/I)", |group| node_usage(group).split('/').take(2).collect::<Vec<_>>().join("/"))
        .with(Total),
    field('C', "CPUsState", "CPUS(A/I/O/T)", |group| usage(&group.nodes, |node| (used_cpus(node), cpus(node))))
        .with(Total),
    field('n', "NodeHost", "HOSTNAMES", |group| group.nodes[0].name.clone()),
    field('t', "StateCompact", "STATE", |group| state_of(&group.nodes[0])[0].to_owned()),
    field('T', "StateLong", "STATE", |group| state_of(&group.nodes[0])[1].to_owned()),
    field('E', "Reason", "REASON", |group| match state_of(&group.nodes[0]) {
        DOWN => "Not responding".to_owned(),
        DRAINED => "flockwork drain".to_owned(),
        _ => "none".to_owned(),
    }),
    field('c', "CPUs", "CPUS", |group| cpus(&group.nodes[0]).to_string()),
    field('z', "SocketCoreThread", "S:C:T", |group| format!("{}:1:1", cpus(&group.nodes[0]))),
    field('m', "Memory", "MEMORY", |group| (group.nodes[0].capacity.memory.bytes >> 20).to_string()),
    field(' ', "AllocMem", "ALLOCMEM", |group| (group.nodes[0].load.used.memory.bytes >> 20).to_string()),
    field('e', "FreeMem", "FREE_MEM", |group| {
        let NodeView { capacity, load, .. } = &group.nodes[0];
        (capacity.memory.bytes.saturating_sub(load.used.memory.bytes) >> 20).to_string()
    }),
    field('G', "Gres", "GRES", |group| gres(group.nodes[0].capacity.gpus)),
    field(' ', "GresUsed", "GRES_USED", |group| gres(group.nodes[0].load.used.gpus)),
    field('f', "Features", "AVAIL_FEATURES", |group| features(&group.nodes[0])),
    field('b', "features_act", "ACTIVE_FEATURES", |group| features(&group.nodes[0])),
    // Partitions have no settings, so the other fields are the same for all.
    field('a', "Available", "AVAIL", |_| "up".to_owned()),
    field('l', "Time", "TIMELIMIT", |_| "infinite".to_owned()),
    field('L', "DefaultTime", "DEFAULTTIME", |_| "n/a".to_owned()),
    field('s', "Size", "JOB_SIZE", |_| "1".to_owned()),
    field('r', "Root", "ROOT", |_| "no".to_owned()),
    field('h', "OverSubscribe", "OVERSUBSCRIBE", |_| "NO".to_owned()),
    field('g', "Groups", "GROUPS", |_| "all".to_owned()),
    field('d', "Disk", "TMP_DISK", |_| "0".to_owned()),
    field('w', "Weight", "WEIGHT", |_| "1".to_owned()),
    field('u', "User", "USER", |_| "Unknown".to_owned()),
    field('H', "TimeStamp", "TIMESTAMP", |_| "Unknown".to_owned()),
];

/// Returns the lines of `scontrol show node`.
pub(super) fn node_lines(node: &NodeView) -> Vec<String> {
    vec![
        format!("NodeName={}", node.name),
        format!("CPUAlloc={} CPUTot={}", used_cpus(node), cpus(node)),
        format!("AvailableFeatures={}", features(node)),
        format!("Gres={}", gres(node.capacity.gpus)),
        format!("RealMemory={} AllocMem={}", node.capacity.memory.bytes >> 20, node.load.used.memory.bytes >> 20),
        format!("State={}", state_of(node)[1].to_uppercase()),
        format!("Partitions={}", partition_names(node).join(",")),
    ]
}

/// Returns the lines of `scontrol show partition`.
pub(super) fn partition_lines(name: &str, nodes: &[NodeView]) -> Vec<String> {
    vec![
        format!("PartitionName={name}"),
        format!("AllowGroups=ALL AllowAccounts=ALL Default={}", if name == DEFAULT_PARTITION { "YES" } else { "NO" }),
        "DefaultTime=NONE MaxNodes=1 MaxTime=UNLIMITED".to_owned(),
        format!("Nodes={}", names(nodes)),
        format!("State=UP TotalCPUs={} TotalNodes={}", nodes.iter().map(cpus).sum::<u64>(), nodes.len()),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, state: &str, partition: &str) -> NodeView {
        let node =
            json!({"id": format!("{name:0>8}"), "name": name, "state": state, "labels": {"partition": partition}});
        let mut node: NodeView = serde_json::from_value(node).unwrap();
        (node.capacity.cpus, node.load.used.cpus, node.slots.total, node.slots.used) = (4.0, 1.0, 4, 1);
        node
    }

    #[test]
    fn partitions_are_labels_of_nodes() {
        let nodes = [node("a", "alive", "long"), node("b", "alive", "flockwork"), node("c", "alive", "*")];
        let listed = |wanted| {
            let lines = partitions(&nodes, wanted).into_iter().map(|(name, nodes)| format!("{name}:{}", names(&nodes)));
            lines.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(listed(None), "flockwork:a,b,c long:a");
        assert_eq!(listed(Some("long,gpu")), "gpu:c long:a,c");
    }

    #[test]
    fn processors_of_absent_nodes_are_not_idle() {
        let nodes = [node("a", "alive", "x"), node("b", "draining", "x"), node("c", "down", "x")];
        assert_eq!(usage(&nodes, |node| (used_cpus(node), cpus(node))), "2/3/7/12");
    }
}
