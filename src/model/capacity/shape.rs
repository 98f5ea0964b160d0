//! Tests which nodes can run a job, for the scheduler and for error messages.
//!
//! - Jobs of one [`Shape`] fit on the same nodes. So a scheduler tests each shape once instead of each job.
//! - An [`Obstacle`] is independent of load: the node could not run the job even if it ran nothing else.

use std::collections::BTreeMap;
use std::fmt;

use super::resources::Resources;
use crate::features::required_level;
use crate::job::Job;
use crate::member::{ClusterView, Member, MemberState, NodeInfo, Status};
use crate::resources::Memory;
use crate::spec::{Driver, Spec};

/// The label by which a shape asks for `gpu_memory`.
const GPU_MEMORY_LABEL: &str = "gpu.memory>";

/// The requirements of a job on the node that runs it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    /// The driver of the job.
    pub driver: Driver,
    /// Labels that the node must have.
    pub require: BTreeMap<String, String>,
    /// Resources that the job reserves.
    pub need: Resources,
    /// The lowest feature level that the node must have, see [`features`](crate::features).
    pub feature_level: u16,
}

/// The reason why a node cannot run a job, even if the node is idle.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The node is no live member, or takes no new work. The text completes the sentence "The node is ...".
    Unavailable(&'static str),
    /// The node runs this version, which is too old for the job.
    Version(String),
    /// The node has no such driver.
    Driver(Driver),
    /// The node lacks this label, as `name=value`.
    Label(String),
    /// The capacity of the node is too small. The fields are the capacity and the need of the job, as text.
    Capacity(String, String),
}

impl Shape {
    /// The shape of a job with this spec. For an array, it lacks the labels that differ between the tasks.
    pub fn of(spec: &Spec) -> Self {
        let is_common = |text: &str| spec.array.is_none() || !crate::array::has_placeholder(text);
        let require = spec.require.iter().filter(|(label, value)| is_common(label) && is_common(value));
        let gpu_memory = spec.gpu_memory.map(|memory| (GPU_MEMORY_LABEL.to_owned(), memory.to_string()));
        let arch = spec.software.as_ref().and_then(|software| Some(("arch".to_owned(), software.arch.clone()?)));
        Self {
            driver: spec.driver,
            require: require
                .map(|(label, value)| (label.clone(), value.clone()))
                .chain(gpu_memory)
                .chain(arch)
                .collect(),
            need: spec.need(),
            feature_level: required_level(spec),
        }
    }

    /// The shape of a stored job.
    pub fn of_job(record: &Job) -> Self {
        let mut shape = Self::of(record.spec());
        if record.is_hook() {
            shape.need = record.need();
        }
        shape
    }

    /// Whether `member` could run the job if nothing else ran there.
    pub fn fits(&self, member: &Member) -> bool {
        let info = &member.info;
        member.takes_work()
            && info.feature_level >= self.feature_level
            && info.capacity.fits(&self.need)
            && info.drivers.contains(&self.driver)
            && self.require.iter().all(|(label, value)| has_label(info, label, value))
            && self.lack_of_large_gpus(info).is_none()
    }

    fn lack_of_large_gpus(&self, info: &NodeInfo) -> Option<Obstacle> {
        let wanted: Memory = self.require.get(GPU_MEMORY_LABEL)?.parse().ok()?;
        let (large, needed) = (info.gpus.iter().filter(|gpu| gpu.has_memory(wanted)).count(), self.need.gpus.len());
        let plural = if large == 1 { "" } else { "s" };
        (large < needed)
            .then(|| Obstacle::Capacity(format!("{large} GPU{plural} with {}", wanted.rounded()), needed.to_string()))
    }

    /// Whether `member` could be one of the job's `nodes`. The ranks must be able to dial each other.
    pub fn fits_rank(&self, nodes: usize, member: &Member) -> bool {
        self.fits(member) && (nodes == 1 || member.info.can_be_dialled())
    }

    /// The reason why `member` could not be one of the job's `nodes`. `None` if it could.
    pub fn obstacle_of_rank(&self, nodes: usize, member: &Member) -> Option<Obstacle> {
        let out_of_reach = || Obstacle::Unavailable("behind a router or firewall, where other ranks cannot connect");
        self.obstacle(member).or_else(|| (!self.fits_rank(nodes, member)).then(out_of_reach))
    }

    /// The reason why `member` could not run the job even if nothing else ran there. `None` if it could.
    pub fn obstacle(&self, member: &Member) -> Option<Obstacle> {
        let info = &member.info;
        let unavailable = match (member.state, info.status) {
            (MemberState::Down, _) => Some("down"),
            (MemberState::Left, _) | (_, Status::Left) => Some("leaving the cluster"),
            (_, Status::Joining | Status::Restarting) => Some("still starting"),
            (_, Status::Draining) => Some("draining"),
            (_, Status::ReadOnly) => Some("out of disk space, or waiting for its disk"),
            _ if info.restart_stage().is_some() => Some("restarting"),
            _ if info.drivers.is_empty() => Some("closed to jobs while the command of --only-when fails"),
            (MemberState::Alive | MemberState::Suspect, Status::Serving) => None,
        };
        if let Some(unavailable) = unavailable {
            return Some(Obstacle::Unavailable(unavailable));
        }
        if info.feature_level < self.feature_level {
            return Some(Obstacle::Version(info.version.clone()));
        }
        if !info.drivers.contains(&self.driver) {
            return Some(Obstacle::Driver(self.driver));
        }
        if let Some(lack) = self.lack_of_large_gpus(info) {
            return Some(lack);
        }
        if let Some((label, value)) = self.require.iter().find(|(label, value)| !has_label(info, label, value)) {
            return Some(Obstacle::Label(format!("{label}={value}")));
        }
        let (need, capacity) = (&self.need, &info.capacity);
        if need.slots > capacity.slots {
            return Some(Obstacle::Capacity(format!("{} slots", capacity.slots), need.slots.to_string()));
        }
        if need.cpus > capacity.cpus {
            return Some(Obstacle::Capacity(format!("{} processors", capacity.cpus), need.cpus.to_string()));
        }
        if need.memory > capacity.memory {
            let has = format!("{} of memory", capacity.memory.rounded());
            return Some(Obstacle::Capacity(has, need.memory.to_string()));
        }
        if need.gpus.len() > capacity.gpus.len() {
            let has = match capacity.gpus.len() {
                0 => "no GPU".to_owned(),
                1 => "1 GPU".to_owned(),
                gpus => format!("{gpus} GPUs"),
            };
            return Some(Obstacle::Capacity(has, need.gpus.total().to_string()));
        }
        let scarce = need.named.iter().find(|(name, number)| **number > capacity.number_of(name));
        scarce.map(|(name, number)| {
            let has = match capacity.number_of(name) {
                0 => format!("no {name}"),
                some => format!("{some} {name}"),
            };
            Obstacle::Capacity(has, number.to_string())
        })
    }

    /// A sentence that says why no live node can run the job, or `None` if one can.
    ///
    /// Example: "no live node can run this job: 2 of 3 have no label gpu=yes, 1 of 3 is draining".
    pub fn no_fitting_node(&self, view: &ClusterView) -> Option<String> {
        self.too_few_nodes(None, view)
    }

    /// Like [`no_fitting_node`](Self::no_fitting_node), for a job with this value of the field `nodes`.
    pub fn too_few_nodes(&self, nodes: Option<u32>, view: &ClusterView) -> Option<String> {
        let live = || view.values().filter(|member| member.is_live());
        let wanted = nodes.unwrap_or(1) as usize;
        let fitting = live().filter(|member| self.fits_rank(wanted, member)).take(wanted).count();
        if fitting == wanted {
            return None;
        }
        let mut nodes_by_obstacle: BTreeMap<Obstacle, usize> = BTreeMap::new();
        for obstacle in live().filter_map(|member| self.obstacle_of_rank(wanted, member)) {
            *nodes_by_obstacle.entry(obstacle).or_default() += 1;
        }
        let mut obstacles: Vec<(Obstacle, usize)> = nodes_by_obstacle.into_iter().collect();
        obstacles.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
        let all = live().count();
        let down = view.values().filter(|member| member.state == MemberState::Down).count();
        let parts: Vec<String> = obstacles
            .iter()
            .map(|(obstacle, nodes)| format!("{nodes} of {all} {}", obstacle.of_nodes(*nodes)))
            .collect();
        Some(match fitting {
            0 => format!("no live node can run this job: {}", parts.join(", ")),
            _ if parts.is_empty() && down > 0 => {
                format!("the job needs {wanted} nodes, but the cluster has {all} up and {down} down")
            }
            _ if parts.is_empty() => format!("the job needs {wanted} nodes, but the cluster has {all}"),
            count => format!("the job needs {wanted} nodes, but only {count} can run it: {}", parts.join(", ")),
        })
    }
}

/// Whether the node has a label with one of the values between the commas. Each node also has the label `node`, with its name
/// and with its id. For `gpu.model`, one word of the model is enough: `a100` for `a100-sxm4-80gb`. A label that ends with `!`
/// excludes the values.
pub fn has_label(info: &NodeInfo, label: &str, value: &str) -> bool {
    // A node's own value may contain commas too.
    let mut values = value.split(',').map(str::trim).chain([value]);
    if let Some(excluded) = label.strip_suffix('!').filter(|_| !info.labels.contains_key(label)) {
        // A node with several models has no label for them.
        let models = || info.gpus.iter().filter(|_| excluded == "gpu.model").filter_map(|gpu| gpu.model_label());
        let has = |value: &str| {
            has_value(info, excluded, value)
                || models().any(|model| model == value || model.split('-').any(|word| word == value))
        };
        return !values.any(has);
    }
    // The GPUs are counted with the capacity.
    label == GPU_MEMORY_LABEL || values.any(|value| has_value(info, label, value))
}

fn has_value(info: &NodeInfo, label: &str, value: &str) -> bool {
    info.labels.get(label).is_some_and(|own| own == value)
        || label == "gpu.model" && info.labels.get(label).is_some_and(|own| own.split('-').any(|word| word == value))
        || label == "node"
            && (info.name == value || info.node.to_string() == value || info.node.is_long_name(&info.name, value))
}

impl Obstacle {
    /// The predicate of a sentence about this number of nodes: "has no label gpu=yes", "have no label gpu=yes".
    fn of_nodes(&self, nodes: usize) -> String {
        let (is, has) = if nodes == 1 { ("is", "has") } else { ("are", "have") };
        match self {
            Self::Unavailable(state) => format!("{is} {state}"),
            Self::Version(version) => {
                let runs = if nodes == 1 { "runs" } else { "run" };
                format!("{runs} {version}, which is too old for this job")
            }
            Self::Driver(driver) => format!("{has} no {} driver", driver.as_str()),
            Self::Label(label) if label.contains("!=") => format!("{is} excluded by {label}"),
            Self::Label(label) => format!("{has} no label {label}"),
            Self::Capacity(capacity, need) => format!("{has} {capacity}, and the job takes {need}"),
        }
    }
}

/// The predicate of a sentence about one node: "has no label gpu=yes".
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.of_nodes(1))
    }
}
