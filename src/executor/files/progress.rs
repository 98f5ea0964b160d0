//! Tells users how far a long transfer of files has come.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::context::Core;
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::PodEvent;
use flockwork_model::stored::Transfer;

/// Each report is a write to the record of the job.
const INTERVAL: Duration = Duration::from_secs(3);

/// Awaits `transfer`, which counts its `bytes`.
pub(crate) async fn report<T>(
    core: &Core,
    key: AttemptKey,
    bytes: &AtomicU64,
    kind: fn(u64) -> Transfer,
    mut transfer: BoxFuture<'_, T>,
) -> T {
    let mut reported = None;
    loop {
        let ended = tokio::time::timeout(INTERVAL, &mut transfer).await.ok();
        let state = ended.is_none().then(|| kind(bytes.load(Ordering::Relaxed)));
        if std::mem::replace(&mut reported, state) != state {
            core.registry.report(PodEvent::Transfer { key, transfer: state });
        }
        if let Some(result) = ended {
            return result;
        }
    }
}
