//! Keeps the methods of `Executor` that only the programs of users call.

use std::io;

use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use crate::{Executor, ExecutorConfig, ExecutorStart, PodEvents};
use flockwork_io::node_options::LaterOptions;
use flockwork_model::id::AttemptKey;
use flockwork_model::released::PodEvent;
use flockwork_model::resources::Memory;

impl Executor {
    /// Starts an executor, its guard and its pod API. Must be called within a Tokio runtime. The executor spawns its
    /// tasks there, and `tracker` counts them.
    ///
    /// The executor sends its reports to `events`. The queue needs no limit, because the number of reports is limited:
    /// two for each pod, one progress report per second, one log tail every few seconds, and as many checkpoints and
    /// results as fit into the memory reserved for them.
    ///
    /// # Errors
    /// If the directory cannot be created or read, if the guard program cannot be started, or if there is no Tokio
    /// runtime. If only `awk` for the default guard is missing, the executor logs a warning and runs without a guard.
    pub fn start(
        config: ExecutorConfig,
        events: mpsc::UnboundedSender<PodEvent>,
        tracker: TaskTracker,
    ) -> io::Result<Self> {
        let events = PodEvents::new(move |event| {
            if let Some(event) = event.into_released() {
                // The program may have dropped its receiver.
                let _ = events.send(event);
            }
        });
        Self::start_anew(ExecutorStart {
            config,
            options: LaterOptions::default(),
            offered_memory: Memory::default(),
            events,
            tracker,
        })
    }

    /// Does nothing, because every pod stores its files.
    pub fn keep_rank_files(&self, _key: AttemptKey) {}
}
