//! `PreparedExecutor` is an executor that cannot start pods yet, because it lacks its ways to the cluster.
//!
//! Those ways lead through the `Peer`, which in turn needs to know what this machine can run and how its earlier pods ended.

use std::io;
use std::sync::Arc;

use tokio_util::task::TaskTracker;

use crate::{Adoption, ClusterAccess, Executor, ExecutorConfig, FileStore, PodEvents};
use flockwork_io::handover::{Descriptors, Record};
use flockwork_io::log::warn;
use flockwork_model::previous_run::PreviousRunOutcomes;

/// All that an executor needs from its node, beside the ways to the cluster.
#[derive(Debug)]
pub struct ExecutorStart {
    pub config: ExecutorConfig,
    pub events: PodEvents,
    pub tracker: TaskTracker,
}

#[derive(Debug)]
pub struct PreparedExecutor {
    executor: Executor,
    /// How the pods of the node's earlier runs have ended.
    pub previous_run: PreviousRunOutcomes,
}

impl PreparedExecutor {
    /// Ends the pods that an earlier start has left. With the record of a `frozen` executor, returns them for
    /// [`Executor::adopt`] instead.
    pub async fn new(
        start: ExecutorStart,
        frozen: Option<(&Record, &Descriptors)>,
    ) -> io::Result<(Self, Option<Adoption>)> {
        let (executor, adoption) = match frozen {
            Some(frozen) => {
                let (executor, adoption) = Executor::start_after(start, frozen).await?;
                (executor, Some(adoption))
            }
            None => (Executor::start(start)?, None),
        };
        let leftovers = if adoption.is_some() { Vec::new() } else { executor.reap_leftovers().await };
        for key in &leftovers {
            warn!(job = %key.job, claim = %key.claim, "ended a leftover pod of an earlier start of this node");
        }
        let previous_run = executor.previous_outcomes(&leftovers).await;
        Ok((Self { executor, previous_run }, adoption))
    }

    pub fn enforces_limits(&self) -> bool {
        self.executor.enforces_limits()
    }

    pub fn has_containers(&self) -> bool {
        self.executor.has_containers()
    }

    pub fn build(self, files: Arc<dyn FileStore>, cluster: Arc<dyn ClusterAccess>) -> Executor {
        let core = &self.executor.core;
        core.pod_api.set_cluster(Arc::clone(&cluster));
        core.cluster.get_or_init(|| cluster);
        self.executor.set_files(files);
        self.executor
    }
}
