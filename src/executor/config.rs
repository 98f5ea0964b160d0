//! The settings of an executor.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::drivers::handler::Handlers;
use super::reaping::guard::GuardProgram;
use flockwork_io::credentials::Credentials;
use flockwork_io::node_options::{DEFAULT_CACHE_LIMIT_BYTES, DEFAULT_STORE_TIMEOUT};
use flockwork_io::store::BlobReader;
use flockwork_model::id::Generation;
use flockwork_model::resources::Memory;

/// Settings of an executor.
#[derive(Debug, Clone)]
pub struct ExecutorConfig {
    /// Directory for logs and work directories. No other executor may use it.
    pub dir: PathBuf,
    /// Name of this node. Jobs see it as `FLOCKWORK_NODE`.
    pub node_name: String,
    /// Address on the loopback interface at which the node answers clients. Jobs see it as `FLOCKWORK_ADDR`.
    pub client_addr: Option<SocketAddr>,
    /// Generation of this start of the node. Later starts use it to look up how the pods of this start ended.
    pub generation: Generation,
    /// Limit in bytes for the log of each output (stdout, stderr) of an attempt. The newest bytes are kept: at least
    /// half of the limit, at most all of it. A higher value costs disk space for every attempt until its job is
    /// removed.
    pub log_limit_bytes: u64,
    /// Limit in bytes for the cached input files, and for the cache directory of each person. With a lower value, jobs fetch
    /// more files again. 0 keeps nothing between jobs.
    pub cache_limit_bytes: u64,
    /// Time between SIGTERM and SIGKILL for pods that are stopped or have reached their time limit. A higher value
    /// gives jobs more time to save their work. It also delays a drain, a shutdown and the next attempt.
    pub stop_grace: Duration,
    /// How many pods can run at the same time.
    pub slots: u32,
    /// The memory that the node offers to jobs, which idle workers share. Zero means all of the machine.
    pub offered_memory: Memory,
    /// How long the executor tries to store the files of an ended attempt.
    pub store_timeout: Duration,
    /// Further variables of this process that all jobs get, unless they set them.
    pub inherited_env: Vec<String>,
    /// Functions that jobs with the driver `handler` can run.
    pub handlers: Handlers,
    /// Program that ends the pods if this process is killed.
    pub guard: GuardProgram,
    /// Source of checkpoints. Without it, pods that continue from a checkpoint cannot start.
    pub blobs: Option<BlobReader>,
    /// Address at which other nodes and clients reach the services of the pods.
    pub address: IpAddr,
    /// The credentials of the node, with the secrets of the cluster. `None` if it runs without security.
    pub credentials: Option<Arc<Credentials>>,
    /// Socket of the local Docker daemon. The daemon may start later. Without a socket, this node runs no containers.
    pub docker: Option<PathBuf>,
}

impl ExecutorConfig {
    /// Settings with defaults: 64 MiB of log per output, 5 seconds grace period, one slot, no handlers, and a guard that
    /// works in any program.
    pub fn new(dir: impl Into<PathBuf>, node_name: impl Into<String>) -> Self {
        Self {
            dir: dir.into(),
            node_name: node_name.into(),
            client_addr: None,
            generation: Generation(0),
            log_limit_bytes: 64 << 20,
            cache_limit_bytes: DEFAULT_CACHE_LIMIT_BYTES,
            stop_grace: flockwork_model::sharing::DEFAULT_STOP_GRACE,
            slots: 1,
            offered_memory: Memory::default(),
            store_timeout: DEFAULT_STORE_TIMEOUT,
            inherited_env: Vec::new(),
            handlers: Handlers::new(),
            guard: GuardProgram::default(),
            blobs: None,
            address: Ipv4Addr::LOCALHOST.into(),
            credentials: None,
            docker: None,
        }
    }
}
