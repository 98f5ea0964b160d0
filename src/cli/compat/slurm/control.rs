//! `scontrol` and `sinfo` describe jobs, nodes and partitions. `scontrol requeue` lets a job begin again.
//!
//! A partition is a value of the label `partition` of nodes. All nodes belong to the default partition, too.

use std::collections::{BTreeMap, BTreeSet};

use clap::{CommandFactory, Parser};
use flockwork::model::array::{MAX_TASKS, numbers_of};

use super::batch::JobIdentity;
use super::job_rows::{JobRow, Selection, read, time_text};
use super::listing::{MIN_JOB_AGE, print};
use super::names::{CLUSTER_NAME, DEFAULT_PARTITION};
use super::options::{ParseError, parse};
use super::table::{TableFlags, line};
use crate::cli::cluster::nodes::{Node, members};
use crate::cli::output::error::{Failure, Outcome};
use crate::cli::output::render::printable;
use crate::cli::session::Session;

/// The columns of `sinfo`.
const SINFO_FORMAT: &str = "%12P %5a %10l %6D %6t %N";

/// The arguments of `scontrol`.
#[derive(Debug, Clone, Parser)]
#[command(name = "scontrol", version, about = "Show jobs, nodes, partitions or settings", no_binary_name = true)]
struct ScontrolArgs {
    #[arg(short, long, hide = true)]
    oneliner: bool,
    #[arg(short = 'M', long, global = true, hide = true)]
    clusters: Option<String>,
    /// show config, show job [N], show node [NAME], show partition [NAME], show hostnames [LIST], or requeue N
    #[arg(required = true)]
    words: Vec<String>,
}

pub(super) async fn scontrol(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: ScontrolArgs = parse(ScontrolArgs::command(), arguments)?;
    let words: Vec<&str> = args.words.iter().map(String::as_str).collect();
    let entries: Vec<Vec<String>> = match words.as_slice() {
        ["show", "config"] => return print(session, &config()),
        ["show", "hostnames" | "hostname", rest @ ..] => {
            let list = match rest.first() {
                Some(list) => (*list).to_owned(),
                None => std::env::var("SLURM_JOB_NODELIST").unwrap_or_default(),
            };
            return print(session, &host_names(&list).map_err(Failure::usage)?);
        }
        ["show", "job" | "jobs", rest @ ..] => {
            let jobs = rest.iter().map(|job| job.parse()).collect::<Result<Vec<_>, _>>().map_err(Failure::usage)?;
            let selection = Selection { only_open: jobs.is_empty(), jobs, ..Selection::default() };
            let rows = read(&session.client()?, &selection).await?;
            if let (Some(job), true) = (rest.first(), rows.is_empty()) {
                return Err(Failure::usage(format!("there is no job {job}")).into());
            }
            rows.iter().map(job_lines).collect()
        }
        ["show", "node" | "nodes", rest @ ..] => {
            let nodes = members(&session.client()?).await?;
            nodes.iter().filter(|node| rest.is_empty() || rest.contains(&node.name.as_str())).map(node_lines).collect()
        }
        ["show", "partition" | "partitions", rest @ ..] => {
            let partitions = partitions(members(&session.client()?).await?);
            let wanted = partitions.iter().filter(|(name, _)| rest.is_empty() || rest.contains(&name.as_str()));
            wanted.map(|(name, nodes)| partition_lines(name, nodes)).collect()
        }
        ["requeue", jobs @ ..] if !jobs.is_empty() => return Ok(requeue(jobs).await?),
        _ => {
            let message = format!("`scontrol {}` is not supported", words.join(" "));
            return Err(Failure::usage(message)
                .with_hint("possible are: show config, job, node, partition and hostnames; requeue N")
                .into());
        }
    };
    let text = entries.iter().map(|lines| {
        let lines: Vec<_> = lines.iter().map(|line| printable(line)).collect();
        lines.join(if args.oneliner { " " } else { "\n   " })
    });
    let separator = if args.oneliner { "" } else { "\n" };
    print(session, &text.map(|entry| entry + separator).collect::<Vec<_>>())
}

/// Lets the job that calls this begin again. Scripts do this when their time limit is near, after they have saved their
/// work.
async fn requeue(jobs: &[&str]) -> Outcome {
    let own = JobIdentity::of_this_job().map(|identity| identity.name());
    match jobs.iter().find(|job| own.as_deref() != Some(**job)) {
        Some(other) => Err(Failure::usage(format!("a job can only requeue itself, and this is not job {other}"))
            .with_hint("`flockwork retry ID` runs an ended job again")),
        None => crate::cli::pod::requeue().await,
    }
}

/// The settings that programs ask for.
fn config() -> Vec<String> {
    let settings = [
        ("ClusterName", CLUSTER_NAME.to_owned()),
        ("MaxArraySize", (MAX_TASKS + 1).to_string()),
        ("MinJobAge", format!("{} sec", MIN_JOB_AGE.as_secs())),
        ("SLURM_VERSION", format!("flockwork {}", env!("CARGO_PKG_VERSION"))),
    ];
    settings.map(|(name, value)| format!("{name:<23} = {value}")).to_vec()
}

fn job_lines(row: &JobRow) -> Vec<String> {
    let reason =
        if row.state.is_open() && !row.reason.is_empty() { row.reason.replace(' ', "_") } else { "None".into() };
    vec![
        format!("JobId={} JobName={}", row.id(), row.name),
        format!("UserId={} Priority={}", row.user, row.priority),
        format!("JobState={} Reason={reason} Dependency=(null)", row.state.names().0),
        format!("Restarts={} ExitCode={}:{}", row.restarts, row.exit_code, row.signal),
        format!("RunTime={} TimeLimit={}", row.elapsed_text(), row.time_limit_text()),
        format!("SubmitTime={}", time_text(row.submitted_at, "Unknown")),
        format!("StartTime={} EndTime={}", time_text(row.started_at, "Unknown"), time_text(row.ended_at, "Unknown")),
        format!("Partition={} NodeList={}", row.partition, row.nodes),
        format!("NumNodes=1 NumCPUs={} MinMemoryNode={}M", row.cpus, row.memory.bytes >> 20),
        format!("WorkDir={}", row.dir),
    ]
}

fn node_lines(node: &Node) -> Vec<String> {
    vec![
        format!("NodeName={}", node.name),
        format!("CPUTot={} CPUAlloc={}", node.capacity.cpus, node.load.used.cpus),
        format!("RealMemory={} AllocMem={}", node.capacity.memory.bytes >> 20, node.load.used.memory.bytes >> 20),
        format!("State={} Partitions={}", state_of(node).to_uppercase(), partition_names(node).join(",")),
    ]
}

fn partition_lines(name: &str, nodes: &[Node]) -> Vec<String> {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let cpus: f64 = nodes.iter().map(|node| node.capacity.cpus).sum();
    vec![
        format!("PartitionName={name}"),
        format!("AllowGroups=ALL AllowAccounts=ALL Default={}", if name == DEFAULT_PARTITION { "YES" } else { "NO" }),
        "MaxNodes=1 MaxTime=UNLIMITED".to_owned(),
        format!("Nodes={}", names.join(",")),
        format!("State=UP TotalCPUs={cpus:.0} TotalNodes={}", nodes.len()),
    ]
}

/// Returns the state of a node in Slurm's words.
fn state_of(node: &Node) -> &'static str {
    match node.state.as_str() {
        "down" | "left" => "down",
        "draining" => "drain",
        _ if node.slots.used == 0 => "idle",
        _ if node.slots.used < node.slots.total => "mix",
        _ => "alloc",
    }
}

fn partition_names(node: &Node) -> Vec<&str> {
    [DEFAULT_PARTITION].into_iter().chain(node.labels.get("partition").map(String::as_str)).collect()
}

/// Returns the nodes of each partition.
fn partitions(nodes: Vec<Node>) -> BTreeMap<String, Vec<Node>> {
    let mut partitions: BTreeMap<String, Vec<Node>> = BTreeMap::new();
    for node in nodes.into_iter().filter(|node| node.state != "left") {
        for name in partition_names(&node) {
            partitions.entry(name.to_owned()).or_default().push(node.clone());
        }
    }
    partitions
}

/// Reads `a,node[1-3,07]`, as in SLURM_JOB_NODELIST.
fn host_names(list: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    let mut rest = list;
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let prefix = &rest[..end];
        rest = &rest[end..];
        if let Some(range) = rest.strip_prefix('[') {
            let (range, after) = range.split_once(']').ok_or_else(|| format!("`{list}` has no `]`"))?;
            for part in range.split(',') {
                let width = part.split('-').next().map_or(0, str::len);
                let numbers = numbers_of(part);
                let numbers = numbers.map_err(|invalid| format!("`{list}`: {}", invalid.message))?;
                names.extend(numbers.iter().map(|number| format!("{prefix}{number:0width$}")));
            }
            rest = after;
        } else if !prefix.is_empty() {
            names.push(prefix.to_owned());
        }
        rest = rest.strip_prefix(',').unwrap_or(rest);
    }
    Ok(names)
}

/// The options of `sinfo`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "sinfo",
    version,
    about = "List partitions and their nodes",
    no_binary_name = true,
    infer_long_args = true,
    disable_help_flag = true
)]
struct SinfoArgs {
    #[command(flatten)]
    table: TableFlags,
}

pub(super) async fn sinfo(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let SinfoArgs { table } = parse(SinfoArgs::command(), arguments)?;
    let (format, mut lines) = table.begin(SINFO_FORMAT, |letter| sinfo_field(letter, None))?;
    for (name, nodes) in partitions(members(&session.client()?).await?) {
        if !table.includes(&name) {
            continue;
        }
        let mut by_state: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
        for node in &nodes {
            by_state.entry(state_of(node)).or_default().push(node);
        }
        for group in by_state {
            let line = line(&format, |letter| sinfo_field(letter, Some((&name, &group)))).map_err(Failure::usage)?;
            // Formats without the state would repeat the same line.
            if lines.last() != Some(&line) {
                lines.push(line);
            }
        }
    }
    print(session, &lines)
}

/// Returns the title of a field of `sinfo`, or its value for the nodes of a partition that are in one state.
fn sinfo_field(letter: char, group: Option<(&str, &(&str, Vec<&Node>))>) -> Option<String> {
    let title = match letter {
        'P' | 'R' => "PARTITION",
        'a' => "AVAIL",
        'l' => "TIMELIMIT",
        'D' => "NODES",
        't' | 'T' => "STATE",
        'N' => "NODELIST",
        'c' => "CPUS",
        'm' => "MEMORY",
        'G' => "GRES",
        _ => return None,
    };
    let Some((partition, (state, nodes))) = group else { return Some(title.to_owned()) };
    let lowest = |value: fn(&Node) -> u64| nodes.iter().map(|node| value(node)).min().unwrap_or_default().to_string();
    Some(match letter {
        'P' if partition == DEFAULT_PARTITION => format!("{partition}*"),
        'P' | 'R' => partition.to_owned(),
        'a' => "up".to_owned(),
        'l' => "infinite".to_owned(),
        'D' => nodes.len().to_string(),
        't' => (*state).to_owned(),
        'T' => match *state {
            "mix" => "mixed",
            "alloc" => "allocated",
            "drain" => "drained",
            other => other,
        }
        .to_owned(),
        'N' => nodes
            .iter()
            .map(|node| node.name.as_str())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect::<Vec<_>>()
            .join(","),
        'c' => lowest(|node| node.capacity.cpus as u64),
        'm' => lowest(|node| node.capacity.memory.bytes >> 20),
        _ => "(null)".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lists_are_expanded() {
        let names = |list: &str| host_names(list).map(|names| names.join(" "));
        assert_eq!(names("a,node[1-3,07],b-c"), Ok("a node1 node2 node3 node07 b-c".into()));
        assert_eq!(names(""), Ok(String::new()));
        assert!(names("n[1-2").is_err() && names("n[x]").is_err());
    }

    #[test]
    fn partitions_are_labels_of_nodes() {
        let node = |name: &str, labels| -> Node {
            serde_json::from_value(serde_json::json!({"id": "1", "name": name, "state": "alive", "labels": labels}))
                .unwrap()
        };
        let nodes = vec![node("a", serde_json::json!({"partition": "long"})), node("b", serde_json::json!({}))];
        let partitions = partitions(nodes);
        assert_eq!(
            partitions.iter().map(|(name, nodes)| (name.as_str(), nodes.len())).collect::<Vec<_>>(),
            [("flockwork", 2), ("long", 1)]
        );
    }
}
