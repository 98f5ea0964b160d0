//! Defines the settings of a node, with the unit and the cost of each.
//!
//! - Most users choose only a [`Profile`], which sets all timings. [`Timing`] is for users who have measured and want
//!   to tune.
//! - [`Config::validate`] checks all settings and their relations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::member::ClusterSettings;
use crate::gpu::{Gpu, MAX_GPU_TEXT_BYTES, MAX_GPUS};
use crate::invalid_field::InvalidField;
use crate::jobs::driver::Driver;
use crate::resources::{Resources, invalid_named_resources};

/// The distance between the nodes. It sets the default of every timing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// All nodes run on one machine. This profile detects failures fastest.
    Local,
    /// All nodes are in one network, with round trips of about a millisecond.
    #[default]
    Lan,
    /// The nodes are connected by the internet. This profile tolerates long delays.
    Wan,
}

/// The maximum of every timing. A longer value is most likely a mistake in the unit.
const MAX_TIMING: Duration = Duration::from_secs(3_600);

/// The time settings of a node. The defaults depend on the [`Profile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timing {
    /// The minimum time between two gossip messages with this node's news. Urgent news, such as a suspicion, is sent at
    /// once. In every fourth interval, the node compares all node info with some other nodes.
    ///
    /// - Higher: load figures are older, and lost gossip takes longer to arrive.
    /// - Lower: more CPU time and traffic, even when the cluster is idle.
    #[serde(with = "crate::time::duration")]
    pub gossip_interval: Duration,
    /// The time between two probes (the protocol period of SWIM). Each probe tests one member. Must be longer than
    /// `probe_timeout`.
    ///
    /// - Higher: the first suspicion of a failed node comes later, by the same amount.
    /// - Lower: more datagrams and wake-ups, and less time for the other nodes that help with a probe.
    #[serde(with = "crate::time::duration")]
    pub probe_interval: Duration,
    /// How long a direct probe may stay unanswered before the node asks others to probe the same member. Members with a
    /// longer measured round trip get more time.
    ///
    /// - Higher: every suspicion comes later.
    /// - Lower than a few round trips: needless requests to other nodes, of up to ten packets each.
    #[serde(with = "crate::time::duration")]
    pub probe_timeout: Duration,
    /// The grace period of a suspicion that many nodes confirm. In a cluster of N > 32 members, this period and
    /// `suspicion_max` are log₃₂ N times as long.
    ///
    /// - Higher: other nodes take over the jobs of a failed node later.
    /// - Lower: more slow nodes are declared down, because a refutation needs time to spread.
    #[serde(with = "crate::time::duration")]
    pub suspicion_min: Duration,
    /// The grace period of a suspicion that no other node confirms. Must be at least `suspicion_min`.
    ///
    /// - Higher: failures are detected later in very small clusters, where no node is left to confirm. A node starts
    ///   later if all members that it knows are down.
    /// - Lower: a node that is disconnected or slow has less time to notice that the fault is its own.
    #[serde(with = "crate::time::duration")]
    pub suspicion_max: Duration,
    /// The grace period if the member's machine refuses connections. The node's process has then ended, so only a quick
    /// restart could refute the suspicion.
    ///
    /// - Higher: other nodes take over the jobs of a crashed node later.
    /// - Lower: other nodes take over the jobs even if the node restarts at once.
    #[serde(with = "crate::time::duration")]
    pub suspicion_refused: Duration,
    /// How long a starting node looks for its seed addresses before it serves alone.
    ///
    /// - Higher: the first node of a cluster starts later.
    /// - Lower: a node whose network comes up late serves alone until it finds the others.
    #[serde(with = "crate::time::duration")]
    pub join_grace: Duration,
    /// How long a node may be down before its records are copied to temporary replicas. Until then, temporary replicas
    /// get only new writes, as long as a majority of a partition's replicas is up.
    ///
    /// - Higher: these records have one copy less for longer.
    /// - Lower than the time of a restart: every restart moves the records away and back.
    #[serde(with = "crate::time::duration")]
    pub repair_after: Duration,
    /// The time between two comparisons of a replica with another one.
    ///
    /// - Higher: copies differ for longer after messages were lost.
    /// - Lower: more traffic, 18 bytes for each shared partition and comparison.
    #[serde(with = "crate::time::duration")]
    pub compare_interval: Duration,
    /// How long to wait for the answer of a peer before the message is sent again, or to another peer.
    ///
    /// - Higher: recovery from lost messages is slower.
    /// - Lower than a usual answer, which includes a disk sync: every message is sent twice.
    #[serde(with = "crate::time::duration")]
    pub resend_after: Duration,
    /// How long a submit waits for its copies before it is accepted with fewer.
    ///
    /// - Higher: clients wait longer while replicas do not answer.
    /// - Lower: more jobs are accepted with fewer copies than requested.
    #[serde(with = "crate::time::duration")]
    pub acknowledge_within: Duration,
}

impl Timing {
    /// The default timings of `profile`.
    pub fn of(profile: Profile) -> Self {
        let ms = Duration::from_millis;
        match profile {
            Profile::Local => Self {
                gossip_interval: ms(200),
                probe_interval: ms(250),
                probe_timeout: ms(100),
                suspicion_min: ms(600),
                suspicion_max: ms(3_000),
                suspicion_refused: ms(400),
                join_grace: ms(2_000),
                repair_after: ms(10_000),
                compare_interval: ms(2_000),
                resend_after: ms(300),
                acknowledge_within: ms(2_000),
            },
            Profile::Lan => Self {
                gossip_interval: ms(250),
                probe_interval: ms(400),
                probe_timeout: ms(150),
                suspicion_min: ms(900),
                suspicion_max: ms(5_000),
                suspicion_refused: ms(500),
                join_grace: ms(3_000),
                repair_after: ms(60_000),
                compare_interval: ms(3_000),
                resend_after: ms(400),
                acknowledge_within: ms(2_000),
            },
            Profile::Wan => Self {
                gossip_interval: ms(500),
                probe_interval: ms(1_500),
                probe_timeout: ms(700),
                suspicion_min: ms(4_000),
                suspicion_max: ms(20_000),
                suspicion_refused: ms(2_500),
                join_grace: ms(8_000),
                repair_after: ms(180_000),
                compare_interval: ms(8_000),
                resend_after: ms(1_500),
                acknowledge_within: ms(3_000),
            },
        }
    }

    fn all(&self) -> [(&'static str, Duration); 11] {
        [
            ("gossip_interval", self.gossip_interval),
            ("probe_interval", self.probe_interval),
            ("probe_timeout", self.probe_timeout),
            ("suspicion_min", self.suspicion_min),
            ("suspicion_max", self.suspicion_max),
            ("suspicion_refused", self.suspicion_refused),
            ("join_grace", self.join_grace),
            ("repair_after", self.repair_after),
            ("compare_interval", self.compare_interval),
            ("resend_after", self.resend_after),
            ("acknowledge_within", self.acknowledge_within),
        ]
    }

    fn validate(&self) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(format!("timing.{field}"), message));
        let too_long = self.all().into_iter().find(|(_, timing)| *timing > MAX_TIMING);
        if let Some((field, _)) = too_long {
            return wrong(field, "must be at most 1h");
        }
        if self.gossip_interval < Duration::from_millis(20) {
            return wrong("gossip_interval", "must be at least 20ms");
        }
        if self.probe_timeout.is_zero() || self.probe_timeout >= self.probe_interval {
            return wrong("probe_timeout", "must be longer than zero and shorter than probe_interval");
        }
        if self.suspicion_min < self.probe_timeout {
            return wrong("suspicion_min", "must be at least probe_timeout, so that the suspect has time to refute");
        }
        if self.suspicion_min < self.gossip_interval {
            return wrong("suspicion_min", "must be at least gossip_interval, so that a refutation has time to spread");
        }
        if self.suspicion_max < self.suspicion_min {
            return wrong("suspicion_max", "must be at least suspicion_min");
        }
        if self.suspicion_refused > self.suspicion_max {
            return wrong("suspicion_refused", "must be at most suspicion_max");
        }
        if self.join_grace < self.gossip_interval {
            return wrong("join_grace", "must be at least gossip_interval, so that a seed has time to answer");
        }
        if self.compare_interval.is_zero() {
            return wrong("compare_interval", "must be longer than zero");
        }
        if self.resend_after.is_zero() {
            return wrong("resend_after", "must be longer than zero");
        }
        if self.acknowledge_within < self.resend_after {
            return wrong("acknowledge_within", "must be at least resend_after");
        }
        Ok(())
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::of(Profile::default())
    }
}

/// The settings of a node that concern the cluster and its jobs. `NodeOptions` adds addresses and files.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The settings that all nodes of the cluster share.
    pub cluster: ClusterSettings,
    /// The time settings.
    pub timing: Timing,
    /// The resources that this node offers to jobs. A start of the node sets the GPUs in it to those of `gpus`.
    pub capacity: Resources,
    /// The GPUs that this node offers to jobs. A job sees only the GPUs that it has reserved. `None`: jobs cannot reserve
    /// GPUs, and see all GPUs of the machine.
    pub gpus: Option<Vec<Gpu>>,
    /// The node's share of the ring, relative to the other nodes, from 1 to [`MAX_WEIGHT`]. With
    /// [`PART_TIME_WEIGHT`](super::part_time::PART_TIME_WEIGHT), the node only runs jobs: it stores no replicas, and
    /// does not count for a majority.
    pub weight: u16,
    /// Labels of the node. Jobs select nodes by `require`.
    pub labels: BTreeMap<String, String>,
    /// The drivers that the node supports.
    pub drivers: BTreeSet<Driver>,
    /// How long ended jobs are kept after their seal, rounded to the hour. At least [`MIN_RETENTION`].
    ///
    /// - Higher: more disk and memory for every job.
    /// - Lower: ended jobs disappear sooner, and their idempotency keys are free again sooner.
    ///
    /// The retention may be shorter than `forget_after`. The owner seals a job only when every node that may have a
    /// copy has agreed, has left or was forgotten. If one of them had left or was forgotten, the record is kept for
    /// longer (see `protocol/parts/retention/seals.rs`). If a node agreed but missed the seal and the whole retention, the
    /// node brings back the ended job. The job is then visible until it is sealed and expires again.
    pub retention: Duration,
    /// How long work stays after its end if nobody has collected its outputs. With `None`, it stays only for `retention`.
    ///
    /// - Higher: forgotten results take disk space for longer.
    /// - Lower: a long absence of their user loses them.
    pub uncollected_retention: Option<Duration>,
    /// A shorter such time for the jobs of the role `submit`. They still stay for `retention`.
    pub uncollected_limit: Option<Duration>,
    /// How long stored files are kept after the last job that needs them has expired, and after an upload that no job
    /// has used yet.
    pub file_retention: Duration,
    /// Whether the program that runs this node stops it when it has been idle for some time. If several nodes are idle,
    /// such nodes leave first.
    pub leaves_when_idle: bool,
}

/// The default of [`Config::retention`]: 7 days.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The default of [`Config::uncollected_retention`]: 90 days.
pub const UNCOLLECTED_RETENTION: Duration = Duration::from_secs(90 * 24 * 3_600);

/// The minimum retention: 10 minutes. No message and no client request is under way for longer.
pub const MIN_RETENTION: Duration = Duration::from_secs(600);

/// The maximum weight of a node. Higher weights would only add virtual nodes to the ring.
pub const MAX_WEIGHT: u16 = 64;

/// The weight of a node that offers `capacity`: its number of processors.
pub(super) fn default_weight(capacity: &Resources) -> u16 {
    u16::try_from(capacity.cpus.millis.div_ceil(1_000)).unwrap_or(MAX_WEIGHT).clamp(1, MAX_WEIGHT)
}

impl Config {
    /// The default settings for a node that offers `capacity` to jobs. The cluster has the default name, and the weight
    /// is the number of processors.
    pub fn new(profile: Profile, capacity: Resources) -> Self {
        let weight = default_weight(&capacity);
        Self {
            cluster: ClusterSettings::default(),
            timing: Timing::of(profile),
            capacity,
            gpus: None,
            weight,
            labels: BTreeMap::new(),
            drivers: BTreeSet::from([Driver::Process]),
            retention: DEFAULT_RETENTION,
            uncollected_retention: Some(UNCOLLECTED_RETENTION),
            uncollected_limit: None,
            file_retention: Duration::from_secs(24 * 3_600),
            leaves_when_idle: false,
        }
    }

    /// Checks the settings and their relations.
    ///
    /// # Errors
    /// The first invalid setting, with its allowed values.
    pub fn validate(&self) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        let name = &self.cluster.name;
        if name.is_empty() || name.len() > 64 || !name.bytes().all(|b| b.is_ascii_graphic()) {
            return wrong("cluster", "must have 1 to 64 visible ASCII characters");
        }
        if !self.cluster.partitions.is_power_of_two() || self.cluster.partitions > 1 << 14 {
            return wrong("partitions", "must be a power of two, at most 16384");
        }
        if !(1..=15).contains(&self.cluster.replicas) {
            return wrong("replicas", "must be from 1 to 15");
        }
        if self.cluster.forget_after < self.timing.suspicion_max {
            return wrong("forget_after", "must be at least timing.suspicion_max");
        }
        if self.retention < MIN_RETENTION {
            return wrong(
                "retention",
                "must be at least 10m, because a delayed copy could otherwise start the job again",
            );
        }
        if self.retention > crate::time::MAX_DURATION {
            return wrong("retention", "must be at most 100 years");
        }
        if self.capacity.slots == 0 {
            return wrong("slots", "must be 1 or more");
        }
        let gpus = self.gpus.as_deref().unwrap_or_default();
        let is_plain = |text: &str| {
            (1..=MAX_GPU_TEXT_BYTES).contains(&text.len())
                && text.bytes().all(|byte| (b' '..=b'~').contains(&byte) && !b"\"\\".contains(&byte))
        };
        if gpus.len() > MAX_GPUS
            || !gpus.iter().flat_map(|gpu| [Some(&gpu.index), gpu.model.as_ref()]).flatten().all(|text| is_plain(text))
        {
            let message = format!(
                "must be at most {MAX_GPUS} GPUs, with indexes and models of 1 to {MAX_GPU_TEXT_BYTES} ASCII characters \
                 without quotes"
            );
            return Err(InvalidField::new("gpus", message));
        }
        if let Some(invalid) = invalid_named_resources(&self.capacity.named) {
            return Err(InvalidField::new("resource", invalid));
        }
        if self.weight > MAX_WEIGHT {
            return wrong("weight", "must be from 1 to 64, or 0 for a part-time node");
        }
        let fits = |text: &String| !text.is_empty() && text.len() <= 128;
        if self.labels.len() > 16 || self.labels.iter().any(|(name, value)| !fits(name) || value.len() > 128) {
            return wrong(
                "label",
                "must be at most 16 labels, with names of 1 to 128 bytes and values of up to 128 bytes",
            );
        }
        self.timing.validate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_timings_of_every_profile_are_valid() {
        for profile in [Profile::Local, Profile::Lan, Profile::Wan] {
            assert_eq!(Timing::of(profile).validate(), Ok(()));
        }
    }

    #[test]
    fn invalid_timing_is_refused_by_name() {
        let ms = Duration::from_millis;
        let lan = Timing::of(Profile::Lan);
        type Change = fn(&mut Timing, Duration);
        let table: &[(&str, Change, Duration, Duration)] = &[
            // The setting that the error names, the change, the nearest invalid value, and the nearest valid value.
            ("gossip_interval", |t, to| t.gossip_interval = to, ms(19), ms(20)),
            ("probe_timeout", |t, to| t.probe_timeout = to, ms(0), ms(1)),
            ("probe_timeout", |t, to| t.probe_timeout = to, lan.probe_interval, lan.probe_interval - ms(1)),
            ("probe_timeout", |t, to| t.probe_interval = to, lan.probe_timeout, lan.probe_timeout + ms(1)),
            ("suspicion_min", |t, to| (t.suspicion_min, t.gossip_interval) = (to, to - to / 8), ms(149), ms(150)),
            ("suspicion_min", |t, to| t.suspicion_min = to, ms(249), ms(250)),
            ("suspicion_max", |t, to| t.suspicion_max = to, ms(899), ms(900)),
            ("suspicion_refused", |t, to| t.suspicion_refused = to, ms(5_001), ms(5_000)),
            ("join_grace", |t, to| t.join_grace = to, ms(249), ms(250)),
            ("compare_interval", |t, to| t.compare_interval = to, ms(0), ms(1)),
            ("resend_after", |t, to| t.resend_after = to, ms(0), ms(1)),
            ("acknowledge_within", |t, to| t.acknowledge_within = to, ms(399), ms(400)),
            ("suspicion_max", |t, to| t.suspicion_max = to, ms(3_600_001), ms(3_600_000)),
            ("repair_after", |t, to| t.repair_after = to, ms(3_600_001), ms(0)),
        ];
        for (field, change, wrong, right) in table {
            let with = |to: Duration| {
                let mut config = Config::new(Profile::Lan, Resources { slots: 1, ..Resources::default() });
                config.cluster.forget_after = Duration::from_secs(24 * 3_600);
                change(&mut config.timing, to);
                config.validate().map_err(|refused| refused.field)
            };
            assert_eq!(with(*wrong), Err(format!("timing.{field}")), "at {wrong:?}");
            assert_eq!(with(*right), Ok(()), "{field} at {right:?}");
        }
    }

    #[test]
    fn invalid_cluster_or_node_setting_is_refused_by_name() {
        type Change = fn(&mut Config);
        let table: &[(&str, Change)] = &[
            ("cluster", |config| config.cluster.name.clear()),
            ("partitions", |config| config.cluster.partitions = 3),
            ("replicas", |config| config.cluster.replicas = 0),
            ("forget_after", |config| config.cluster.forget_after = Duration::from_millis(1)),
            ("retention", |config| config.retention = Duration::MAX),
            ("retention", |config| config.retention = MIN_RETENTION - Duration::from_secs(1)),
            ("slots", |config| config.capacity.slots = 0),
            ("weight", |config| config.weight = MAX_WEIGHT + 1),
            ("label", |config| drop(config.labels.insert(String::new(), String::new()))),
        ];
        for (field, change) in table {
            let mut config = Config::new(Profile::Lan, Resources { slots: 1, ..Resources::default() });
            assert_eq!(config.validate(), Ok(()));
            change(&mut config);
            assert_eq!(config.validate().map_err(|refused| refused.field), Err((*field).to_owned()));
        }
    }
}
