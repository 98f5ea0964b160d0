//! Defines what nodes tell each other so that they share their capacity: waiting jobs, and the use by each person.
//!
//! - A *person* is the name of a token. All jobs that were submitted without a token belong to the empty name.
//! - Use is measured in slots multiplied by time. A job counts as the largest part that it takes of any resource of its node.
//! - Each executor counts only for itself, and readers add. So the counts need no merge after a network partition.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::resources::Resources;
use crate::bid::Bid;
use crate::crowding::{GateRoom, MAX_MEMORY_GATES, Program};
use crate::encoding::{at_most, is_default};
use crate::gpu::WithheldGpus;
use crate::id::Generation;
use crate::id::{NodeId, ObjectId};
use crate::job::Job;
use crate::jobs::driver::Driver;
use crate::load::OtherUse;
use crate::member::NodeInfo;
use crate::resources::Memory;
use crate::restart::{RestartStage, SavedClock};
use crate::shared_losses::SharedLosses;
use crate::stored::Disk;
use crate::time::Timestamp;

/// The time after which past use counts half.
pub const HALF_LIFE: Duration = Duration::from_secs(24 * 3_600);
/// The time between SIGTERM and SIGKILL for a job without `stop_grace`.
pub const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(5);

/// The maximum number of waiting jobs that a node names.
pub const MAX_HEADS: usize = 12;
/// The maximum number of avoided nodes that are named for one job.
pub const MAX_AVOIDED_NODES: usize = 8;

/// The maximum number of people whose use a node names.
pub const MAX_PEOPLE: usize = 32;
/// The maximum size of [`Sharing`] as JSON, in bytes. It must fit into one gossip value beside the rest of the load.
const MAX_SHARING_BYTES: usize = 2_048;

/// Waiting jobs that start in the order of their ranks.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Lane {
    /// Whether the jobs give way to others.
    #[serde(skip_serializing_if = "is_default")]
    pub preemptible: bool,
    /// Whether an administrator has given the jobs a priority above zero.
    #[serde(skip_serializing_if = "is_default")]
    pub urgent: bool,
    /// The person who has submitted the jobs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub person: String,
}

/// The place of a waiting job in the order of the cluster, and what a node must know to let it start.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket {
    /// The lane of the job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lane: Lane,
    /// Since when the job has waited, minus a minute for each step of its priority, in seconds since 1970.
    pub rank: i64,
    /// The milliseconds beyond `rank`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub millis: Option<u16>,
    /// The time limit of an attempt with its grace, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u32>,
    /// The number of nodes on which the job runs at once, less one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub other_nodes: u32,
    /// The memory that each GPU of the job must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_memory: Option<Memory>,
    /// The jobs that have submitted this one, also through others, and may wait for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub submitters: Vec<ObjectId>,
    /// Present in offers. A [`Head`] has it only while some node has a memory gate for the program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<Program>,
    /// The job starts on no node whose jobs share these losses.
    #[serde(default, skip_serializing_if = "SharedLosses::is_empty")]
    pub losses: SharedLosses,
}

impl Ticket {
    /// The ticket of a job with this rank.
    pub fn of(record: &Job, rank: i64) -> Self {
        let spec = record.spec();
        let time = record.timeout().map(|limit| limit + spec.stop_grace.unwrap_or(DEFAULT_STOP_GRACE));
        Self {
            lane: record.lane(),
            rank,
            millis: None,
            seconds: time.map(|time| time.as_secs_f64().ceil() as u32),
            other_nodes: spec.nodes.unwrap_or(1).saturating_sub(1),
            gpu_memory: spec.gpu_memory,
            submitters: spec.submitter_jobs.clone(),
            program: Program::of(record),
            losses: SharedLosses::of(record),
        }
    }

    pub fn rank_ms(&self) -> i64 {
        self.rank.saturating_mul(1_000).saturating_add(self.millis.unwrap_or(0).into())
    }

    /// The longest time for which an attempt has its capacity.
    pub fn time(&self) -> Option<Duration> {
        self.seconds.map(|seconds| Duration::from_secs(seconds.into()))
    }

    /// Returns `resources` of a node without the GPUs that are too small for the job.
    pub fn usable(&self, resources: Resources, node: &NodeInfo) -> Resources {
        let Some(wanted) = self.gpu_memory else { return resources };
        Resources {
            gpus: resources.gpus.only(|at| node.gpus.get(at).is_some_and(|gpu| gpu.has_memory(wanted))),
            ..resources
        }
    }

    /// Whether this job comes before `other`, however much their users have used.
    pub fn outranks(&self, other: &Self) -> bool {
        if self.lane.preemptible != other.lane.preemptible {
            return other.lane.preemptible;
        }
        (self.lane.urgent || self.lane.person == other.lane.person) && self.rank_ms() < other.rank_ms()
    }
}

/// The first of some jobs that wait on one owner, and that have the same lane and the same requirements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The place of the job.
    pub ticket: Ticket,
    /// The resources that the job reserves.
    pub need: Resources,
    /// The name of the job's driver, unless it is a process. A newer version may know more drivers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    /// The labels that a node must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub require: BTreeMap<String, String>,
    /// Whether no node is to hold capacity for the job, because its last hold has lapsed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_passive: bool,
    /// Some of the nodes that the job avoids now.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "at_most::<_, _, MAX_AVOIDED_NODES>")]
    pub avoids: Vec<NodeId>,
}

impl Head {
    /// Whether the job needs this driver.
    pub fn needs(&self, driver: Driver) -> bool {
        self.driver.as_deref().unwrap_or(Driver::Process.as_str()) == driver.as_str()
    }
}

/// The capacity that the jobs of one person have used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PersonUse {
    /// The person.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub person: String,
    /// The past use, faded by [`HALF_LIFE`], in slots multiplied by milliseconds.
    #[serde(rename = "past")]
    pub slot_ms: u64,
    /// The capacity of the jobs that run, in thousandths of a slot.
    #[serde(rename = "running", skip_serializing_if = "is_default")]
    pub running_millis: u64,
}

/// The capacity that preemptible jobs would give up on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reclaimable {
    /// The sum of the resources of these jobs.
    pub resources: Resources,
    /// The latest start or checkpoint among them. A later time means that less work is lost.
    pub saved_at: Timestamp,
}

/// The part of a node's load by which the nodes agree on one order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// The number of changes of `heads` in this start of the node.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: u64,
    /// The best waiting jobs that the node owns, the most important first.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "at_most::<_, _, MAX_HEADS>")]
    pub heads: Vec<Head>,
    /// The use of this node by each person, the largest first.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "at_most::<_, _, MAX_PEOPLE>")]
    pub people: Vec<PersonUse>,
    /// The time of `people`, in seconds since 1970.
    #[serde(skip_serializing_if = "is_default")]
    pub counted_at: u32,
    /// Absent if no job on the node can be preempted now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reclaimable: Option<Reclaimable>,
    /// When the node could start the job that is first for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bid: Option<Bid>,
    /// The most nodes that one of the waiting jobs needs at once, if that is more than one.
    #[serde(skip_serializing_if = "is_default")]
    pub widest: u32,
    /// Whether the last jobs with GPUs have all failed on the node. Packing then fills other nodes first.
    #[serde(skip_serializing_if = "is_default")]
    pub fails_gpu_jobs: bool,
    /// The GPUs that the node does not give out.
    #[serde(skip_serializing_if = "is_default")]
    pub withheld_gpus: WithheldGpus,
    #[serde(skip_serializing_if = "is_default")]
    pub other_use: OtherUse,
    /// The programs of which the node runs fewer jobs, because it has run out of memory.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "at_most::<_, _, MAX_MEMORY_GATES>")]
    pub memory_gates: Vec<GateRoom>,
    /// The losses of the jobs that have capacity of the node.
    #[serde(skip_serializing_if = "SharedLosses::is_empty")]
    pub losses: SharedLosses,
    /// Whether an autoscaler asks this node how many nodes the jobs need.
    #[serde(skip_serializing_if = "is_default")]
    pub has_autoscaler: bool,
    /// The number of nodes that this autoscaler keeps.
    #[serde(skip_serializing_if = "is_default")]
    pub min_nodes: u32,
    /// The disk of the data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<Disk>,
    /// Present if the node has taken over the pods of earlier starts: the oldest of those.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pods_since: Option<Generation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartStage>,
    /// Only in the info that a node stores about itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved_clock: Option<SavedClock>,
}

impl Sharing {
    /// Returns the use by each person, with the past use faded until `now`.
    pub fn people_at(&self, now: Timestamp) -> impl Iterator<Item = PersonUse> + '_ {
        let left = left_after(now.since(Timestamp::from_secs(self.counted_at.into())));
        self.people.iter().map(move |used| PersonUse { slot_ms: (used.slot_ms as f64 * left) as u64, ..used.clone() })
    }

    /// Leaves out the least important entries until the value fits into gossip.
    pub fn shrink(&mut self) {
        fn bytes(value: &impl Serialize) -> usize {
            serde_json::to_vec(value).map_or(usize::MAX, |json| json.len())
        }
        while bytes(self) > MAX_SHARING_BYTES {
            if bytes(&self.reclaimable) > MAX_SHARING_BYTES / 2 {
                self.reclaimable = None;
            } else if bytes(&self.heads) > bytes(&self.people) {
                self.heads.pop();
            } else {
                self.people.pop();
            }
        }
    }
}

/// Returns the part of past use that still counts after `time`, from 0 to 1.
pub fn left_after(time: Duration) -> f64 {
    (-time.div_duration_f64(HALF_LIFE)).exp2()
}

/// Returns as how many thousandths of a slot a job counts on a node with this capacity.
pub fn weight_of(need: &Resources, capacity: &Resources) -> u64 {
    (need.permille_of(capacity).min(1_000) * u64::from(capacity.slots)).max(u64::from(need.slots) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::Memory;

    #[test]
    fn job_counts_as_its_largest_part_of_the_node() {
        let with = |slots, bytes| Resources { slots, memory: Memory { bytes }, ..Resources::default() };
        assert_eq!(weight_of(&with(1, 0), &with(3, 800)), 1_000);
        assert_eq!(weight_of(&with(1, 400), &with(8, 800)), 4_000);
    }

    #[test]
    fn past_use_halves_in_a_day() {
        let people = vec![PersonUse { person: "ana".into(), slot_ms: 8_000, running_millis: 1_000 }];
        let sharing = Sharing { people, counted_at: 100, ..Sharing::default() };
        let later: Vec<_> = sharing.people_at(Timestamp::from_secs(100) + HALF_LIFE * 2).collect();
        assert_eq!((later[0].slot_ms, later[0].running_millis), (2_000, 1_000));
    }

    #[test]
    fn long_names_and_labels_fit_into_gossip() {
        let ticket = Ticket::default();
        let require = [("label".to_owned(), "x".repeat(300))].into();
        let heads = vec![Head { ticket, require, ..Head::default() }; MAX_HEADS];
        let people = vec![PersonUse { person: "y".repeat(64), ..PersonUse::default() }; MAX_PEOPLE];
        let mut sharing = Sharing { heads, people, ..Sharing::default() };
        sharing.shrink();
        assert!(serde_json::to_vec(&sharing).unwrap().len() <= MAX_SHARING_BYTES);
        assert!(!sharing.heads.is_empty() && !sharing.people.is_empty());
    }
}
