//! Prepares the executor of a starting node, and adds what it can run to the node's settings.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::sync::mpsc;

use super::{DataDir, Identity, Start};
use crate::{PODS_DIR, StartError};
use flockwork_executor::{
    Adoption, ExecutorConfig, ExecutorStart, GuardProgram, Handlers, PodEvents, PreparedExecutor,
};
use flockwork_model::config::Config;
use flockwork_model::gpu::GpuShares;
use flockwork_model::pod::PodEvent;
use flockwork_model::spec::Driver;

/// The label `limits=enforced` marks nodes that enforce the CPU and memory reservations of their jobs. Jobs can require
/// this label.
const LIMITS_LABEL: &str = "limits";

/// The label with the architecture of the processor, for example `arch=aarch64`.
const ARCH_LABEL: &str = "arch";

/// The label `gpu=yes` marks nodes that offer GPUs to jobs.
const GPU_LABEL: &str = "gpu";

/// The label with the model of the GPUs, for example `gpu.model=h200`. Nodes with several models do not have it.
const GPU_MODEL_LABEL: &str = "gpu.model";

pub(super) struct Pods {
    pub(super) executor: PreparedExecutor,
    /// The pods that have outlasted a restart.
    pub(super) adoption: Option<Adoption>,
    pub(super) events: mpsc::UnboundedReceiver<PodEvent>,
    /// The settings of the node, with its drivers, GPUs and labels.
    pub(super) config: Config,
}

impl Pods {
    pub(super) async fn prepare(
        start: &Start,
        identity: &Identity,
        data: &DataDir,
        handlers: Handlers,
        guard: GuardProgram,
    ) -> Result<Self, StartError> {
        let (options, inheritance) = (&start.options, start.inheritance.as_ref());
        let mut config = options.config.clone();
        config.labels.entry(ARCH_LABEL.to_owned()).or_insert_with(flockwork_executor::architecture);
        offer_gpus(&mut config);
        if handlers.names().next().is_some() {
            config.drivers.insert(Driver::Handler);
        }
        let (events_to, events) = PodEvents::channel();
        let executor = ExecutorStart {
            config: ExecutorConfig {
                log_limit_bytes: options.log_limit_bytes,
                cache_limit_bytes: options.cache_limit_bytes,
                slots: config.capacity.slots,
                offered_memory: config.capacity.memory,
                store_timeout: options.store_timeout,
                inherited_env: options.inherited_env.clone(),
                handlers,
                guard,
                generation: inheritance.map_or(identity.transport.hello.generation, |old| old.node.peer.pods_since),
                blobs: Some(data.blobs.clone()),
                docker: options.docker.clone(),
                client_addr: loopback_addr(options.http_addr),
                address: identity.dialled_at.ip(),
                credentials: identity.transport.credentials.clone(),
                ..ExecutorConfig::new(options.data_dir.join(PODS_DIR), identity.naming.name().get())
            },
            events: events_to,
            tracker: start.tracker.clone(),
        };
        let frozen = inheritance.map(|old| (&old.node.executor, &*old.files));
        let (executor, adoption) = PreparedExecutor::new(executor, frozen).await.map_err(StartError::Executor)?;
        if executor.enforces_limits() {
            config.labels.entry(LIMITS_LABEL.to_owned()).or_insert_with(|| "enforced".to_owned());
        }
        if executor.has_containers() {
            config.drivers.insert(Driver::Container);
        }
        Ok(Self { executor, adoption, events, config })
    }
}

/// Adds the GPUs of the node to its capacity and its labels. Labels of the operator stay as they are.
fn offer_gpus(config: &mut Config) {
    let gpus = config.gpus.as_deref().unwrap_or_default();
    config.capacity.gpus = GpuShares::whole(gpus.len());
    let Some(first) = gpus.first() else { return };
    config.labels.entry(GPU_LABEL.to_owned()).or_insert_with(|| "yes".to_owned());
    if let Some(model) = first.model_label()
        && gpus.iter().all(|gpu| gpu.model == first.model)
    {
        config.labels.entry(GPU_MODEL_LABEL.to_owned()).or_insert(model);
    }
}

/// The address at which programs on this machine reach the HTTP listener. `None` if there is no listener.
fn loopback_addr(http: SocketAddr) -> Option<SocketAddr> {
    let ip = if http.ip().is_loopback() { http.ip() } else { Ipv4Addr::LOCALHOST.into() };
    (http.port() != 0).then(|| SocketAddr::new(ip, http.port()))
}
