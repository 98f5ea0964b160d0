//! Defines the spec of a job: the command and the conditions that the user asked for.
//!
//! - A spec never changes after the submit, until `rm` erases its inherited variables. Later [changes](super::job::Changes) are stored beside it.
//! - A field that is not set is left out of the encoding, because keys hash these bytes. [`unknown`](crate::unknown) has the rules.
//! - [`Spec::validate`] checks every field that can be checked without knowing the cluster.

mod backoff;
mod cwd_origin;
pub mod fields;
mod inherited;
mod nodes;
pub mod software;
mod stdin;
mod submitted_from;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::array::{Array, Row};
use super::dependency::Dependency;
use super::flow::{self, Step};
use super::headline::TitleParts;
use super::queue::Queue;
use super::saved_work::ResumedWork;
use super::schedule::Schedule;
use super::service::Service;
use crate::crowding::GATE_VARIABLE;
use crate::encoding::{self, is_default, memory_for};
use crate::file::FileRef;
use crate::gpu::GpuShares;
use crate::id::{KeyId, NodeId, ObjectId};
use crate::ports::Ports;
use crate::resources::{Cpus, Gpus, Memory, Resources};
use crate::roster::Role;
use crate::time::{Timestamp, duration};
use crate::unknown::{Extensible, UnknownFields, keep_unknown_fields};

pub use self::backoff::Backoff;
pub use self::cwd_origin::{CWD_ORIGIN_HEADER, CwdOrigin, DirectoryId, FileSystemKind};
pub use self::inherited::is_credential;
pub use self::nodes::is_mpi_launcher;
pub use self::software::Software;
pub use self::stdin::{Base64Bytes, Stdin, TextOrBytes};
pub use self::submitted_from::{SUBMITTED_FROM_HEADER, SubmittedFrom};
pub use super::driver::{Driver, Pull};
pub use crate::invalid_field::InvalidField;
pub use crate::time::MAX_DURATION;

/// The longest value of `FLOCKWORK_INPUT` with which Linux starts a process.
pub const MAX_ROW_VARIABLE_BYTES: usize = (128 << 10) - "FLOCKWORK_INPUT=\0".len();

/// The variables that [`Spec::submitter_env`] may hold.
pub const SUBMITTER_VARIABLES: [&str; 3] = ["PATH", "VIRTUAL_ENV", "CONDA_PREFIX"];

/// Variables that list where programs search for code, separated by colons. A node removes the entries that the jobs of other
/// people could fill. The Python package sends its own search path as `FLOCKRUN_PATH`.
pub const SEARCH_PATH_VARIABLES: [&str; 16] = [
    "BASH_ENV",
    "CLASSPATH",
    "CONDA_PREFIX",
    "FLOCKRUN_PATH",
    "JULIA_LOAD_PATH",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "NODE_PATH",
    "PATH",
    "PERL5LIB",
    "PYTHONHOME",
    "PYTHONPATH",
    "RUBYLIB",
    "R_LIBS",
    "R_LIBS_USER",
    "VIRTUAL_ENV",
];

/// The value of [`Spec::user`] that gives each attempt an OS user of its own.
pub const ISOLATED_USER: &str = "isolated";

/// How many bytes of each output outlive their node if the job does not say more.
const DEFAULT_KEPT_OUTPUT_BYTES: u64 = 1 << 20;

/// The maximum length of the name of a job.
pub(super) const MAX_NAME_BYTES: usize = 256;

/// The maximum size of a spec as JSON, standard input included, in bytes.
pub const MAX_SPEC_BYTES: usize = 1 << 20;

/// How many nodes have the job on disk before a submit is answered: one, a majority of the replicas, or all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// One copy.
    One,
    /// A majority of the replicas.
    #[default]
    Majority,
    /// Every replica.
    All,
}

/// The behaviour of the job on a node that cannot reach a majority of the members. `run`: it runs, so it can run twice
/// during a network partition. `pause`: it does not start, and a running attempt is ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnPartition {
    /// The job runs. Attempts that overlapped are reported after the network partition.
    #[default]
    Run,
    /// The job does not start, and a running attempt is ended. So at most one side of a network partition runs it.
    Pause,
}

/// A limit for the resources of a process, set by `setrlimit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// Memory that one process may map, in bytes.
    AddressSpace,
    /// The maximum size of a core dump, in bytes.
    CoreSize,
    /// CPU time of one process, in seconds.
    CpuTime,
    /// The maximum size of a file that the process writes, in bytes.
    FileSize,
    /// The number of files that one process may have open.
    OpenFiles,
    /// The number of processes and threads that the job's user may have on the machine. For root, it is the number that
    /// the attempt may have. This needs a pids control group on the node.
    Processes,
}

impl Limit {
    /// All limits.
    pub const ALL: [Self; 6] =
        [Self::AddressSpace, Self::CoreSize, Self::CpuTime, Self::FileSize, Self::OpenFiles, Self::Processes];

    /// The name, as users write it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AddressSpace => "address_space",
            Self::CoreSize => "core_size",
            Self::CpuTime => "cpu_time",
            Self::FileSize => "file_size",
            Self::OpenFiles => "open_files",
            Self::Processes => "processes",
        }
    }
}

/// The command of a job, and the conditions under which it runs. `command` is required, except for containers and
/// handlers.
// Unknown fields from other nodes and from the disk are kept in `unknown`. `api/http/input.rs` refuses those of clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, remote = "Self")]
pub struct Spec {
    /// The program and its arguments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(example = json!(["sh", "-c", "echo hi"]))]
    pub command: Vec<String>,
    /// A name for users. Several jobs can have the same name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Environment variables of the job.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The working directory, on the node that runs the job. Without it the job starts in an empty directory of its
    /// own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// The operating system user that runs the job: a name, `UID` or `UID:GID`, or `isolated` for a user that no other
    /// attempt has. Only a node that runs as root can use another user than its own, which is the default. A job that was
    /// submitted with a token runs as the user of the token, or isolated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The umask of the job, in octal. The default is that of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "027")]
    pub umask: Option<String>,
    /// Limits for each process of the job, by name: `address_space`, `core_size` and `file_size` in bytes, `cpu_time`
    /// in seconds, `open_files` and `processes` as numbers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub limits: BTreeMap<Limit, u64>,
    /// The standard input of the job. It is empty by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<TextOrBytes>)]
    pub stdin: Option<Stdin>,
    /// The number of processors that the job reserves on its node.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(value_type = f64)]
    pub cpus: Cpus,
    /// Memory that the job reserves on its node: `512MiB`, or a number of bytes.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(value_type = String, example = "512MiB")]
    pub memory: Memory,
    /// Slots that the job takes on its node. A node runs as many jobs at once as it has slots.
    pub slots: u32,
    /// Labels that a node must have to run the job. Of several values between commas, one is enough.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub require: BTreeMap<String, String>,
    /// How long one attempt may run. Then the node ends it, and the attempt has failed.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>, example = "1m30s")]
    pub timeout: Option<Duration>,
    /// How long an attempt may run without a report (heartbeat, progress, checkpoint or result). Then the node ends the
    /// attempt, and it has failed.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>, example = "30s")]
    pub heartbeat_timeout: Option<Duration>,
    /// How long the job may wait for its first attempt. Then it fails.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>)]
    pub queue_timeout: Option<Duration>,
    /// How long the job may take in all, from submit to end. Then it fails.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>)]
    pub total_timeout: Option<Duration>,
    /// How many failed attempts may be followed by another one.
    pub retries: u32,
    /// The waiting time between a failed attempt and the next one.
    #[serde(skip_serializing_if = "is_default")]
    pub backoff: Backoff,
    /// Exit codes after which the job fails without another attempt.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub no_retry_on: BTreeSet<i32>,
    /// How many attempts may be lost because their node went down. If one more is lost, the job fails.
    pub lost_limit: u32,
    /// Idempotency key: submits with the same key and spec are one job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// How long the job waits before its first attempt.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>)]
    pub delay: Option<Duration>,
    /// How long the nodes keep the job after its end. The default is the retention time of the nodes. The role `submit` can
    /// ask for at most this time, or one day.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>)]
    pub ttl: Option<Duration>,
    /// Moves the job ahead of other waiting jobs of its person: each step counts like one minute of waiting. If an
    /// administrator sets a value above 0, the job also passes the jobs of other people.
    #[serde(skip_serializing_if = "is_default")]
    pub priority: i32,
    /// How many nodes have the job on disk before the submit is answered.
    pub durability: Durability,
    /// The behaviour of the job on a node that cannot reach a majority of the members.
    #[serde(skip_serializing_if = "is_default")]
    pub on_partition: OnPartition,
    /// How the job runs: as a process, a container or a handler.
    pub driver: Driver,
    /// The image, for the driver `container`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "debian:bookworm-slim")]
    pub image: Option<String>,
    /// When the node fetches the image.
    #[serde(skip_serializing_if = "is_default")]
    pub pull: Pull,
    /// The name of the handler, for the driver `handler`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handler: Option<String>,
    /// The input of the handler: any JSON value.
    #[serde(skip_serializing_if = "Option::is_none", with = "json_text")]
    #[schema(value_type = serde_json::Value)]
    pub payload: Option<serde_json::Value>,
    /// The jobs that must end before this one starts: the ID of each, and `:failed` or `:any` if it need not succeed.
    /// If a job ends in another way, this one is cancelled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>, example = json!(["3f2a9c0417be5d6880aa10c2fe49b7d1:any"]))]
    pub after: Vec<Dependency>,
    /// Lets the job use the HTTP interface of its node until it ends: `read` or `submit`. The job finds a token and the
    /// address in `FLOCKWORK_TOKEN` and `FLOCKWORK_ADDR`. A job that runs as the user of the node needs no token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Role>,
    /// The tasks of an array. The job then runs its command once for each task, as a job of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub array: Option<Box<Array>>,
    /// For the retry of an array, the IDs of the nodes on which tasks have only failed, each once for every failure, up to three
    /// times. They are the last choice, and after three failures the job waits for others. `key` and `cache` do not compare the field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub avoided_nodes: Vec<NodeId>,
    /// `true`: the job does not run if an equal job of the same person has succeeded and is still kept. The output, files
    /// and result of that job then count as its own.
    #[serde(skip_serializing_if = "is_default")]
    pub cache: bool,
    /// A file or directory in which the program saves its state, relative to the job's own directory. Whenever the program
    /// has finished writing it, the node stores it with the files that the job keeps. The next attempt starts with these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
    /// The behaviour on a node that has no directory `cwd`. `true`: the job starts in a directory of its own, as
    /// without `cwd`. `false`: the attempt fails. The command line sends its own directory with `true`.
    #[serde(skip_serializing_if = "is_default")]
    pub cwd_optional: bool,
    /// Which directory the client has at the path `cwd`. A node with another one there counts as lacking it. The node copies
    /// the field from the header `Flockwork-Cwd-Origin`, and `key` and `cache` do not compare it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwd_origin: Option<Box<CwdOrigin>>,
    /// The paths in `files_in` that the job only reads. One copy on each node serves all jobs.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schema(example = json!(["corpus.bin"]))]
    pub data: BTreeSet<String>,
    /// Directories with the files that other jobs left, by their relative paths in the working directory: the ID of each
    /// job, which must also be in `after`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>, example = json!({"model": "3f2a9c0417be5d6880aa10c2fe49b7d1"}))]
    pub files_from: BTreeMap<String, ObjectId>,
    /// Stored files that the job finds in its working directory, by their relative paths. `POST /v1/files` stores a
    /// file and returns its `id` and `size`. A path with `/` at its end takes all files of a stored directory. `./` is
    /// the working directory itself. Another path takes only the file or directory with the same path from a stored
    /// directory, so `{}` gives each task of an array its own one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files_in: BTreeMap<String, FileRef>,
    /// The files to store when the job has ended, as patterns for paths relative to its working directory. `*` stands
    /// for any part of a name, `**` for any directories. At most 100 patterns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(example = json!(["plots/*.png"]))]
    pub files_out: Vec<String>,
    /// The memory that each GPU of the job must have at least, such as `24GiB`. Needs `gpus`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub gpu_memory: Option<Memory>,
    /// The number of GPUs that the job reserves on its node: a part of one, such as `0.5`, or whole GPUs. Jobs that share
    /// a GPU must limit their own use of its memory.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(value_type = f64, example = 0.5)]
    pub gpus: Gpus,
    /// When an array ends early: `now,fail=3`, `soon,fail=20%` or `now,success=1`. `now` also stops running tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "now,fail=3")]
    pub halt: Option<String>,
    /// `true`: the job does not start until it is resumed.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: bool,
    /// The texts of the scripts with which `on_failure` and `on_end` begin, by their relative paths. A hook runs this copy
    /// if its node lacks the script. At most 64 KiB together. `key` and `cache` do not compare the field.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hook_scripts: BTreeMap<String, String>,
    /// How much of each output outlives the node that ran the job: a size such as `10MiB`, or `all`. The newest bytes
    /// are kept. The default is 1 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "all")]
    pub keep_output: Option<String>,
    /// With `nodes`. `true`: the command runs only on the first node, and starts its processes on the others itself, as `mpirun`
    /// does.
    #[serde(skip_serializing_if = "is_default")]
    pub launcher: bool,
    /// How long the node of an attempt may be silent before the attempt counts as lost. The default is a tenth of the
    /// time since the attempt's start or last checkpoint, and at most 10 minutes. With `0s`, the newest attempt always
    /// replaces the older ones.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>, example = "30m")]
    pub lost_after: Option<Duration>,
    /// The number of nodes on which the command runs at once, at most 256. Resources are for each node. If the command fails or
    /// is lost on one node, it is stopped on all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = 2)]
    pub nodes: Option<u32>,
    /// Like `on_failure`, but the command runs after any end, and after each run of a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_end: Option<String>,
    /// A shell command that runs as a job of its own if this job, array or flow fails. For a schedule, it runs at the first
    /// failure and at the recovery. Variables such as `FLOCKWORK_HOOK_STATE` and `FLOCKWORK_HOOK_REASON` describe the outcome.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<String>,
    /// How many tasks of an array may run at once. The default is as many as the nodes can run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
    /// `true`: the job gives way to waiting jobs that are not preemptible. It then uses no retry, and continues later from
    /// its checkpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub preemptible: bool,
    /// The queue of the job. It limits how many of its jobs run at once in the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<Queue>,
    /// With `cache`, the job runs although an equal one has succeeded. The node sets it for the retry of a success, and for
    /// a job that waits for retried work.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub renews_cache: bool,
    /// Named resources that the job reserves on its node, such as licenses, with the number of each.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(example = json!({"license": 1}))]
    pub resources: BTreeMap<String, u32>,
    /// `true`: the job starts again after any end but a cancel, also after exit code 0. It waits as `backoff` says, and has
    /// no limit for its attempts. Only `total_timeout` and `queue_timeout` can let it fail.
    #[serde(skip_serializing_if = "is_default")]
    pub restart: bool,
    /// The work of an earlier job from which this one continues. A retry with `resume` sets it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resume: Vec<ResumedWork>,
    /// The planned times of a schedule. The job then runs its command at each of them, as a job of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<Schedule>>,
    /// With `cache`: when each of the `secrets` was set, as of the submit. The node sets it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub secret_versions: BTreeMap<String, Timestamp>,
    /// Secrets of the cluster that the job gets as environment variables, by name. `POST /v1/secrets` sets them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schema(example = json!(["DB_PASSWORD"]))]
    pub secrets: BTreeSet<String>,
    /// The network services that the job offers while it runs. `GET /v1/services` lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub serve: Vec<Service>,
    /// The tools and the Python or conda environment of the submitter. Each node builds the environment once. `cache`
    /// compares the field, and `key` does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub software: Option<Box<Software>>,
    /// Lists of arrays that count as one array in `files_from`, which names the first of each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Vec<String>>)]
    pub source_groups: Vec<Vec<ObjectId>>,
    /// The steps of a flow, each after those for which it waits. The job then runs no command itself: each step becomes
    /// a job of its own, and gets the variables in `env` too.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "flow::read_steps")]
    pub steps: Vec<Step>,
    /// How long an attempt may take to end after SIGTERM, before it gets SIGKILL. The default is 5 seconds, the longest time
    /// one hour.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>, example = "2m")]
    pub stop_grace: Option<Duration>,
    /// The name of the token with which the job was submitted. The node sets it. Absent if no token was needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitted_by: Option<String>,
    /// The directory and the Git commit of the submit. The node copies the field from the header `Flockwork-Submitted-From`,
    /// and `key` and `cache` do not compare it. For a task, see its array.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitted_from: Option<Box<SubmittedFrom>>,
    /// `PATH`, `VIRTUAL_ENV` and `CONDA_PREFIX` of the shell that submitted the job. The job searches this `PATH`
    /// before the `PATH` of its node. `env` overrides all three.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(example = json!({"VIRTUAL_ENV": "/home/ana/venv", "PATH": "/home/ana/venv/bin:/usr/bin"}))]
    pub submitter_env: BTreeMap<String, String>,
    /// The job that has submitted this one, then the submitter of that job, and so on. The node reads the first from the
    /// header `Flockwork-Job`. While one of them is in the way of a hold, this job may use the held capacity.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub submitter_jobs: Vec<ObjectId>,
    /// The OS user who has submitted a named job without a token. The node copies it from the header `Flockwork-Os-User`.
    /// It decides which job a name means, and gives no permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitter_os_user: Option<String>,
    /// Keep the files that the job creates, changes or touches in its working directory, except for new environments and
    /// caches. `files_out` adds to them. Needs the entry `./` in `files_in`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sync: bool,
    /// `true`: the job has a terminal, and starts when a client attaches to it with `POST /v1/jobs/{id}/tunnel`. Only that
    /// client gets the output. The job is never started again.
    #[serde(skip_serializing_if = "is_default")]
    pub terminal: bool,
    /// ID of the token with which the job was submitted, if it has the role `submit`. The node sets it. The job is cancelled
    /// when this token is revoked.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub token_id: Option<KeyId>,
    /// The fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

impl Extensible for Spec {
    const LAST_UNSORTED_FIELD: &'static str = "payload";
    const HAS_OPEN_ENUMS: bool = true;
}

keep_unknown_fields!(Spec);

impl Default for Spec {
    fn default() -> Self {
        Self { slots: 1, lost_limit: 5, ..Self::with_empty_fields() }
    }
}

impl Spec {
    /// Whether the job is meant to keep running: it offers a network service, or has `restart`.
    pub fn is_service(&self) -> bool {
        self.restart || !self.serve.is_empty()
    }

    /// Whether the job has a delay or a time limit that starts with the submit.
    pub fn waits_for_a_time(&self) -> bool {
        self.delay.is_some() || self.queue_timeout.is_some() || self.total_timeout.is_some()
    }

    /// The variables of `env` that a process gets. A row that is too long for Linux is left out, unless the command names it.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        let of_job =
            self.env.iter().filter(|(name, _)| ![inherited::NAMES_VARIABLE, GATE_VARIABLE].contains(&name.as_str()));
        of_job.filter(|(name, value)| {
            value.len() <= MAX_ROW_VARIABLE_BYTES
                || *name != "FLOCKWORK_INPUT"
                || Row::parse(value).is_none()
                || self.command.iter().any(|word| word.contains(*name))
        })
    }

    /// The resources that the job reserves on its node.
    pub fn need(&self) -> Resources {
        Resources {
            cpus: self.cpus,
            memory: self.memory,
            slots: self.slots,
            gpus: GpuShares::needed(self.gpus),
            named: self.resources.clone(),
            ports: Ports::needed(self.serve.iter().map(|service| service.port)),
        }
    }

    /// The spec without the fields that depend on where and when the job was submitted: an optional `cwd`, `cwd_origin`,
    /// `submitter_env`, `submitter_jobs`, `submitter_os_user`, `token_id`, `secret_versions`, `hook_scripts`, `renews_cache`,
    /// `avoided_nodes`, `software` and `submitted_from`.
    ///
    /// Idempotency keys compare specs in this form. So a script can repeat a submit from another directory.
    pub fn without_submitter_context(&self) -> Self {
        let cwd = self.cwd.clone().filter(|_| !self.cwd_optional);
        let mut spec = Self {
            avoided_nodes: Vec::new(),
            cwd,
            cwd_optional: false,
            cwd_origin: None,
            hook_scripts: BTreeMap::new(),
            renews_cache: false,
            secret_versions: BTreeMap::new(),
            software: None,
            submitted_from: None,
            submitter_env: BTreeMap::new(),
            submitter_jobs: Vec::new(),
            submitter_os_user: None,
            token_id: None,
            ..self.clone()
        };
        spec.steps.iter_mut().for_each(|step| step.spec = step.spec.without_submitter_context());
        spec
    }

    /// Derives the id of the job from an idempotency key and this spec.
    pub fn id_with_key(&self, key: &str) -> ObjectId {
        let compared = self.without_submitter_context();
        let canonical = encoding::to_vec(&compared).expect("MessagePack can write every spec");
        ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), blake3::hash(&canonical).as_bytes())
    }

    /// Moves an id to the partition of the job's queue, if it has one.
    pub fn in_its_queue(&self, id: ObjectId) -> ObjectId {
        self.queue.as_ref().map_or(id, |queue| id.in_queue(&queue.name))
    }

    /// The umask as a number. `None` if there is none, or if it is invalid.
    pub fn umask_bits(&self) -> Option<u32> {
        let text = self.umask.as_ref().filter(|text| !text.is_empty() && text.len() <= 4)?;
        u32::from_str_radix(text, 8).ok().filter(|bits| *bits <= 0o777)
    }

    /// A title for users: the name, else the handler, the image or the command. A title is cut after 1,024 bytes.
    pub fn title(&self) -> String {
        let (name, handler, image) = (self.name.as_deref(), self.handler.as_deref(), self.image.as_deref());
        TitleParts { name, handler, image, steps: self.steps.len() }.title(&self.command)
    }

    /// Estimates the memory of this spec, in bytes. The time to copy, compare or encode the spec grows with this number.
    pub fn memory_bytes(&self) -> usize {
        memory_for(&encoding::to_vec(self).expect("MessagePack can write every spec"))
    }

    /// How many bytes of each output outlive the node that ran the job. `None` if `keep_output` is invalid.
    pub fn kept_output_bytes(&self) -> Option<u64> {
        match self.keep_output.as_deref() {
            None => Some(DEFAULT_KEPT_OUTPUT_BYTES),
            Some("all") => Some(u64::MAX),
            Some(size) => size.parse().ok().map(|Memory { bytes }| bytes),
        }
    }

    /// Whether the job finds stored files in its working directory.
    pub fn has_input_files(&self) -> bool {
        !(self.files_in.is_empty() && self.files_from.is_empty())
    }

    /// The stored files and directories that a node fetches for the job: those of `files_in`, and that of `software`.
    pub fn stored_inputs(&self) -> impl Iterator<Item = FileRef> + '_ {
        self.files_in.values().copied().chain(self.software.as_ref().map(|software| software.files))
    }

    /// Whether files of the job's working directory are stored.
    pub fn keeps_files(&self) -> bool {
        !self.files_out.is_empty() || self.sync
    }
}

/// Checks the form of [`Spec::user`].
///
/// # Errors
/// The user is invalid. The text says which users are valid.
pub fn check_user(user: &str) -> Result<(), String> {
    let is_valid = !user.is_empty() && user.len() <= 256 && !user.contains(['\0', '\n']);
    is_valid.then_some(()).ok_or_else(|| "must be the name of a user, or UID or UID:GID as numbers".to_owned())
}

/// Stores a JSON value as text inside a MessagePack document, because MessagePack cannot tell all JSON values apart.
mod json_text {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
    use serde_json::Value;

    pub(crate) fn serialize<S: Serializer>(value: &Option<Value>, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return value.serialize(serializer);
        }
        let text = value.as_ref().map(serde_json::to_string).transpose().map_err(ser::Error::custom)?;
        text.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
        if deserializer.is_human_readable() {
            return Option::<Value>::deserialize(deserializer);
        }
        let text = Option::<String>::deserialize(deserializer)?;
        text.map(|text| serde_json::from_str(&text)).transpose().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn echo() -> Spec {
        Spec { command: vec!["echo".into(), "hi".into()], ..Spec::default() }
    }

    #[test]
    fn spec_is_equal_after_json_and_messagepack() {
        let spec = Spec {
            stdin: Some(Stdin(vec![0xff, 0, 1])),
            timeout: Some(Duration::from_millis(1_500)),
            memory: "512MiB".parse().unwrap(),
            payload: Some(serde_json::json!({"a": [1, 2.5, null]})),
            ..echo()
        };
        let packed = rmp_serde::to_vec_named(&spec).unwrap();
        assert_eq!(rmp_serde::from_slice::<Spec>(&packed).unwrap(), spec);
        let text = serde_json::to_string(&spec).unwrap();
        assert_eq!(serde_json::from_str::<Spec>(&text).unwrap(), spec);
        assert!(text.contains("\"timeout\":\"1s 500ms\""), "{text}");
        assert!(text.contains("\"base64\""), "{text}");
    }

    #[test]
    fn submitter_context_is_ignored_when_specs_are_compared() {
        let submitter_env = [("PATH".into(), "/home/ana/bin".into())].into();
        let here = Spec { cwd: Some("/home/ana".into()), cwd_optional: true, submitter_env, ..echo() };
        assert_eq!(here.without_submitter_context(), echo());
        let strict = Spec { cwd: Some("/home/ana".into()), ..echo() };
        assert_eq!(strict.without_submitter_context(), strict, "a directory that the user named counts");
    }
}
