//! Declares each option of `flockwork node` once: its help, flag, variable, key in the settings file, and default.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use serde::{Deserialize, Serialize};

use super::period;
use super::values::{key_value, named_resource};
use crate::settings::config::{Setting, Source, Sources};
use flockwork_io::gpus::GpuList;
use flockwork_io::node_options::{
    DEFAULT_CACHE_LIMIT_BYTES, DEFAULT_CLUSTER_PORT, DEFAULT_HTTP_PORT, DEFAULT_LOG_LIMIT_BYTES, DEFAULT_MAX_TTL,
    DEFAULT_STORE_TIMEOUT,
};
use flockwork_model::config::{DEFAULT_RETENTION, Profile};
use flockwork_model::resources::{Cpus, Memory};
use flockwork_model::time::duration;

/// The environment variable with the invite of a node.
pub const JOIN_VARIABLE: &str = "FLOCKWORK_JOIN";

/// Each option has the form `name: Flag => Value as "module" = default;`.
///
/// - `as` names a serde module for the settings file and for `config show`, if the value needs one.
/// - An option without `=>` is only a flag.
macro_rules! node_options {
    ($($(#[$($attribute:tt)*])* $name:ident: $flag:ident $(<$inner:ty>)? $(=> $value:ty $(as $with:literal)? = $default:expr)?;)*) => {
        /// The settings of a node, as flags and environment variables.
        #[derive(Debug, Clone, Args)]
        #[command(next_help_heading = "Node")]
        pub struct NodeFlags {
            $($(#[$($attribute)*])* pub $name: $flag $(<$inner>)?,)*
        }

        /// The table `[node]` of the settings file. A missing key has its default.
        #[derive(Debug, Clone, PartialEq, Deserialize)]
        #[serde(default, deny_unknown_fields, expecting = "a table of settings")]
        pub struct NodeTable {
            $($($(#[serde(with = $with)])? pub(crate) $name: $value,)?)*
            /// Timings that replace those of the profile.
            pub timing: toml::Table,
        }

        impl Default for NodeTable {
            fn default() -> Self {
                Self { $($($name: $default,)?)* timing: toml::Table::new() }
            }
        }

        /// The value of each setting, with its source.
        #[derive(Debug, Clone)]
        pub struct NodeSettings {
            $($(pub $name: Setting<$value>,)?)*
        }

        impl NodeSettings {
            pub fn settle(flags: NodeFlags, sources: &Sources<'_>) -> Self {
                let table = sources.file.node.clone();
                Self {
                    $($($name: settle::<$value>(sources, stringify!($name), flags.$name.given(), table.$name),)?)*
                }
            }

            /// Returns every setting with its name in the settings file, its value and its source.
            pub fn into_entries(self) -> Vec<(&'static str, Option<serde_json::Value>, Source)> {
                vec![$($({
                    #[derive(Serialize)]
                    struct Shown($(#[serde(with = $with)])? $value);
                    let value = serde_json::to_value(Shown(self.$name.value)).ok().filter(|value| !value.is_null());
                    (stringify!($name), value, self.$name.source)
                },)?)*]
            }
        }
    };
}

node_options! {
    /// Name of the node, unique in the cluster [default: the host name, with the node's id if that name is taken]
    #[arg(long, value_name = "NAME", env = "FLOCKWORK_NAME")]
    name: Option<String> => Option<String> = None;
    /// Directory for its identity, job records and job logs [default: ~/.local/share/flockwork/node]
    #[arg(long, value_name = "DIR", env = "FLOCKWORK_DATA_DIR")]
    data_dir: Option<PathBuf> => PathBuf = PathBuf::new();
    /// Address for other nodes, TCP and UDP; :PORT keeps the default host, and port 0 selects a free port [default: port 7071
    /// of the address that reaches the seed, or else 127.0.0.1:7071]
    #[arg(long, value_name = "HOST:PORT", env = "FLOCKWORK_LISTEN")]
    listen: Option<String> => String = format!(":{DEFAULT_CLUSTER_PORT}");
    /// Address for clients; :PORT keeps the default host, and port 0 selects a free port [default: 127.0.0.1:7070]
    #[arg(long, value_name = "HOST:PORT", env = "FLOCKWORK_HTTP")]
    http: Option<String> => String = format!(":{DEFAULT_HTTP_PORT}");
    /// Host name that other nodes and clients use, if it differs from --listen and --http
    #[arg(long, value_name = "HOST", env = "FLOCKWORK_ADVERTISE")]
    advertise: Option<String> => Option<String> = None;
    /// Cluster address of any node; all nodes can get the same one. Without it, the node founds a cluster. May be repeated
    #[arg(long = "seed", value_name = "HOST:PORT", env = "FLOCKWORK_SEED", value_delimiter = ',')]
    seeds: Option<Vec<String>> => Vec<String> = Vec::new();
    /// Invite of the cluster to join at the first start, as `flockwork invite` prints it; - reads it from standard
    /// input
    #[arg(long, value_name = "INVITE", env = JOIN_VARIABLE, hide_env_values = true)]
    join: Option<String>;
    /// Forget the options that the data directory remembers from earlier starts
    #[arg(long)]
    reset_options: bool;
    /// How many jobs run here at once [default: one per processor]
    #[arg(long, value_name = "N", env = "FLOCKWORK_SLOTS")]
    slots: Option<u32> => Option<u32> = None;
    /// Processors that jobs can reserve [default: all]
    #[arg(long, value_name = "N", env = "FLOCKWORK_CPUS")]
    cpus: Option<Cpus> => Option<Cpus> = None;
    /// Memory that jobs can reserve [default: all]
    #[arg(long, value_name = "SIZE", env = "FLOCKWORK_MEMORY")]
    memory: Option<Memory> => Option<Memory> = None;
    /// Leave the cluster and end when no job has run here for this time, for machines of a batch system or a cloud
    /// [default: stay]
    #[arg(long, value_name = "TIME", env = "FLOCKWORK_IDLE_EXIT", value_parser = duration::parse)]
    idle_exit: Option<Duration> => Option<Duration> as "duration::option" = None;
    /// Take jobs only while this shell command succeeds; it runs every 5 seconds. When it fails, the running jobs are
    /// stopped and continue elsewhere [default: always]
    #[arg(long, value_name = "COMMAND", env = "FLOCKWORK_ONLY_WHEN")]
    only_when: Option<String> => Option<String> = None;
    /// Only run jobs: store no replicas, and do not count for the majority. For laptops, desktops and spot machines. The
    /// node still has the keys of a member
    #[arg(long, env = "FLOCKWORK_PART_TIME", value_parser = FalseyValueParser::new())]
    part_time: bool => bool = false;
    /// GPUs that jobs can reserve, as indexes or UUIDs such as 0,1, or none [default: those in CUDA_VISIBLE_DEVICES, or
    /// all that nvidia-smi reports]
    #[arg(long, value_name = "LIST|none")]
    gpus: Option<GpuList> => Option<GpuList> = None;
    /// Give out also the GPUs that other processes use heavily, or for which the driver reports an error
    #[arg(long)]
    ignore_gpu_state: bool => bool = false;
    /// Another resource that jobs can reserve, such as license=3. May be repeated
    #[arg(long = "resource", value_name = "NAME=N", value_parser = named_resource)]
    resources: Option<Vec<(String, u32)>> => BTreeMap<String, u32> = BTreeMap::new();
    /// Label that jobs can select with --require. May be repeated
    #[arg(long = "label", value_name = "K=V", value_parser = key_value)]
    labels: Option<Vec<(String, String)>> => BTreeMap<String, String> = BTreeMap::new();
    /// Variable of the node that all jobs get unless they set it, such as HTTPS_PROXY. May be repeated
    #[arg(long, value_name = "NAME", env = "FLOCKWORK_INHERIT_ENV", value_delimiter = ',')]
    inherit_env: Option<Vec<String>> => Vec<String> = Vec::new();
    /// Set of timings for the network between the nodes: local, lan or wan [default: lan]
    #[arg(long, value_name = "PROFILE", env = "FLOCKWORK_PROFILE", value_parser = profile)]
    profile: Option<Profile> => Profile = Profile::default();
    /// How many nodes store each job; must be equal on all nodes [default: 3]
    #[arg(long, value_name = "R", env = "FLOCKWORK_REPLICAS")]
    replicas: Option<u32> => u32 = 3;
    /// Number of partitions, a power of two; must be equal on all nodes [default: 1024]
    #[arg(long, value_name = "Q", env = "FLOCKWORK_PARTITIONS")]
    partitions: Option<u32> => u32 = 1_024;
    /// Name of the cluster; nodes of other clusters cannot join [default: flockwork]
    #[arg(long, value_name = "NAME", env = "FLOCKWORK_CLUSTER")]
    cluster: Option<String> => String = "flockwork".to_owned();
    /// Time until a node that is down is forgotten; must be equal on all nodes [default: 1day]
    #[arg(long, value_name = "TIME", env = "FLOCKWORK_FORGET_AFTER", value_parser = period::parse)]
    forget_after: Option<Duration> => Duration as "period" = Duration::from_hours(24);
    /// How long ended jobs are kept after all replicas agree on their end [default: 7days, or 90days with unread results]
    #[arg(long, value_name = "TIME", env = "FLOCKWORK_RETENTION", value_parser = period::parse)]
    retention: Option<Duration> => Duration as "period" = DEFAULT_RETENTION;
    /// Longest --ttl that the role submit may ask for; --retention is always allowed [default: 1day]
    #[arg(long, value_name = "TIME", env = "FLOCKWORK_MAX_TTL", value_parser = period::parse)]
    max_ttl: Option<Duration> => Duration as "period" = DEFAULT_MAX_TTL;
    /// How long to try to store the files of an ended attempt; then it fails, and they stay on this node [default: 30m]
    #[arg(long, value_name = "TIME", env = "FLOCKWORK_STORE_TIMEOUT", value_parser = period::parse)]
    store_timeout: Option<Duration> => Duration as "period" = DEFAULT_STORE_TIMEOUT;
    /// How much of each output stream of an attempt is kept [default: 64MiB]
    #[arg(long, value_name = "SIZE", env = "FLOCKWORK_LOG_LIMIT")]
    log_limit: Option<Memory> => Memory = Memory { bytes: DEFAULT_LOG_LIMIT_BYTES };
    /// Disk space for cached input files, and for the cache directory of each person [default: 20GiB]
    #[arg(long, value_name = "SIZE", env = "FLOCKWORK_CACHE_LIMIT")]
    cache_limit: Option<Memory> => Memory = Memory { bytes: DEFAULT_CACHE_LIMIT_BYTES };
    /// Docker socket of this machine, for jobs in containers: unix:///PATH, or off
    /// [default: DOCKER_HOST, or unix:///var/run/docker.sock]
    #[arg(long, value_name = "WHERE", env = "FLOCKWORK_DOCKER")]
    docker: Option<String> => String = default_docker();
    /// Additional host name that clients may use for this node. Allowed without it: localhost, IP addresses, the
    /// host name, and the names in --http, --listen and --advertise. May be repeated
    #[arg(long = "allow-host", value_name = "NAME", env = "FLOCKWORK_ALLOW_HOSTS", value_delimiter = ',')]
    allow_hosts: Option<Vec<String>> => Vec<String> = Vec::new();
    /// Answer everyone who can reach the node, and encrypt nothing. All nodes of a cluster need the same setting
    #[arg(long, env = "FLOCKWORK_INSECURE", value_parser = FalseyValueParser::new())]
    insecure: bool => bool = false;
}

/// `in_table` is the value in the settings file, or else the default.
fn settle<T: Clone>(sources: &Sources<'_>, name: &str, given: Option<T>, in_table: T) -> Setting<T> {
    let in_file = sources.file_has_node_setting(name).then(|| in_table.clone());
    sources.settle(name, given, in_file, in_table)
}

/// A flag whose setting has the type `T`.
trait Flag<T> {
    /// Returns `None` if the flag was not given.
    fn given(self) -> Option<T>;
}

impl<T> Flag<T> for Option<T> {
    fn given(self) -> Option<T> {
        self
    }
}

impl<T> Flag<Option<T>> for Option<T> {
    fn given(self) -> Option<Option<T>> {
        self.map(Some)
    }
}

impl<T> Flag<BTreeMap<String, T>> for Option<Vec<(String, T)>> {
    fn given(self) -> Option<BTreeMap<String, T>> {
        self.map(BTreeMap::from_iter)
    }
}

impl Flag<bool> for bool {
    /// A flag that is off counts as not given, so the settings file can still turn it on.
    fn given(self) -> Option<bool> {
        self.then_some(true)
    }
}

/// Returns the default socket of the Docker command line.
fn default_docker() -> String {
    std::env::var("DOCKER_HOST")
        .ok()
        .filter(|host| !host.is_empty())
        .unwrap_or_else(|| "unix:///var/run/docker.sock".to_owned())
}

fn profile(text: &str) -> Result<Profile, String> {
    match text {
        "local" => Ok(Profile::Local),
        "lan" => Ok(Profile::Lan),
        "wan" => Ok(Profile::Wan),
        _ => Err("it must be local, lan or wan".to_owned()),
    }
}
