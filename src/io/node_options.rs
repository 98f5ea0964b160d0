//! Defines the options with which a node starts: settings, addresses and files.
//!
//! - The command line builds them from flags, environment variables and a file. Embedding programs build them directly.
//! - [`NodeOptions::validate`] checks both in the same way.
//! - Other nodes must prove that they belong to the cluster, and clients on other machines need a token. So a node can
//!   listen on any address. The option `insecure` removes both rules.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::faults::Faults;
use flockwork_model::config::Config;
use flockwork_model::invite::Invite;
use flockwork_model::spec::InvalidField;

/// The default port for other nodes (TCP and UDP).
pub const DEFAULT_CLUSTER_PORT: u16 = 7071;

/// The default port for clients (HTTP).
pub const DEFAULT_HTTP_PORT: u16 = 7070;

/// The default of [`NodeOptions::log_limit_bytes`]: 64 MiB.
pub const DEFAULT_LOG_LIMIT_BYTES: u64 = 64 << 20;

/// The default of [`NodeOptions::cache_limit_bytes`]: 20 GiB.
pub const DEFAULT_CACHE_LIMIT_BYTES: u64 = 20 << 30;

/// The default of [`NodeOptions::store_timeout`].
pub const DEFAULT_STORE_TIMEOUT: Duration = Duration::from_mins(30);

/// The default of [`NodeOptions::max_ttl`].
pub const DEFAULT_MAX_TTL: Duration = Duration::from_hours(24);

/// The options with which a node starts. Later versions add fields, so begin with [`new`](Self::new).
#[derive(Debug, Clone, PartialEq)]
pub struct NodeOptions {
    /// The name of the node, unique in the cluster. By default, a new node has the name of its host, followed by its
    /// id if another member has that name. A node keeps the name of its last start.
    pub name: Option<String>,
    /// The directory for the node's identity, its records and the logs of its jobs. Only one running node can use it.
    pub data_dir: PathBuf,
    /// The address on which the node listens for other nodes, by TCP and UDP. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The address for clients, which the node gossips. It must be the address of the HTTP listener after binding.
    pub http_addr: SocketAddr,
    /// The host name or IP address that the node gossips. Set it if the node listens on all interfaces, or behind
    /// address translation.
    pub advertise: Option<String>,
    /// Cluster addresses of other nodes, as `host:port`. One that answers is enough. Without any, the node starts a new
    /// cluster.
    pub seeds: Vec<String>,
    /// The invite that admits the node to its cluster at the first start. Later starts do not need it. Nodes that found
    /// a cluster together have the same invite from [`found_cluster`](crate::keys::found_cluster). Without an
    /// invite, the node founds a cluster of its own.
    pub invite: Option<Invite>,
    /// The settings that concern the cluster and its jobs.
    pub config: Config,
    /// If true, the node neither encrypts nor checks connections, so everyone who can reach it can run commands on it.
    /// All nodes of a cluster need the same value.
    pub insecure: bool,
    /// The maximum size of the stored log, in bytes, for each of an attempt's two outputs.
    pub log_limit_bytes: u64,
    /// The maximum size of the cached input files, and of the cache directory of each person, in bytes.
    pub cache_limit_bytes: u64,
    /// The socket of this machine's Docker daemon. The node accepts jobs with the driver `container` while a daemon
    /// answers there. Without a socket it accepts none.
    pub docker: Option<PathBuf>,
    /// Simulated faults, for tests. Disarmed by default.
    pub faults: Faults,
    /// If false, the node takes no jobs until `Handle::set_open` allows it.
    pub starts_open: bool,
    /// How long the node tries to store the files of an ended attempt, which keeps its capacity meanwhile. Afterwards the
    /// attempt fails, and its files stay on this node.
    pub store_timeout: Duration,
    /// The longest `ttl` of the role `submit`, unless the retention is longer.
    pub max_ttl: Duration,
    /// If true, jobs also get the GPUs that other processes use heavily, or for which the driver reports an error.
    pub ignores_gpu_state: bool,
    /// Further variables of this process that all jobs get, unless they set them.
    pub inherited_env: Vec<String>,
    /// Whether the first start of a secure node waits until a seed answers, instead of founding a cluster.
    pub waits_for_seed: bool,
}

impl NodeOptions {
    /// Options for a single node that stores its files in `data_dir` and listens on a free port of loopback.
    pub fn new(data_dir: impl Into<PathBuf>, config: Config) -> Self {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self {
            name: None,
            data_dir: data_dir.into(),
            listen: loopback,
            http_addr: loopback,
            advertise: None,
            seeds: Vec::new(),
            invite: None,
            config,
            insecure: false,
            log_limit_bytes: DEFAULT_LOG_LIMIT_BYTES,
            cache_limit_bytes: DEFAULT_CACHE_LIMIT_BYTES,
            docker: None,
            faults: Faults::disarmed(),
            starts_open: true,
            store_timeout: DEFAULT_STORE_TIMEOUT,
            max_ttl: DEFAULT_MAX_TTL,
            ignores_gpu_state: false,
            inherited_env: Vec::new(),
            waits_for_seed: false,
        }
    }

    /// Checks the options and their relations, including the settings in `config`.
    ///
    /// # Errors
    /// The first invalid option, with its allowed values.
    pub fn validate(&self) -> Result<(), InvalidField> {
        if let Some(name) = &self.name
            && (name.is_empty() || name.len() > 64 || !name.bytes().all(|b| b.is_ascii_graphic()))
        {
            return Err(InvalidField::new("name", "must have 1 to 64 visible ASCII characters"));
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            let message =
                format!("must be set to an address of this machine, because other nodes cannot reach {}", self.listen);
            return Err(InvalidField::new("advertise", message));
        }
        self.config.validate()
    }
}
