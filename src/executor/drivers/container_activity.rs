//! Asks Docker what a running container uses, because the node may be unable to see its processes.

use std::time::Duration;

use bollard::models::ContainerStatsResponse;
use bollard::query_parameters::StatsOptions;
use futures_util::StreamExt;

use super::docker::call;
use crate::supervision::activity::{Activity, MIN_PERIOD};

/// The time between two samples doubles up to this value.
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the container until the future is dropped. If Docker gives no figures, the earlier sample stays the newest.
pub(super) async fn keep_sampling(client: &bollard::Docker, name: &str, activity: &Activity) -> ! {
    let mut interval = MIN_PERIOD * 2;
    loop {
        tokio::time::sleep(interval).await;
        let mut answers = std::pin::pin!(client.stats(name, Some(StatsOptions { stream: false, one_shot: true })));
        let stats = call(async { answers.next().await.transpose() }).await;
        if let Some((cpu_ms, memory_bytes)) = stats.ok().flatten().and_then(totals) {
            activity.record(cpu_ms, memory_bytes);
        }
        interval = (interval * 2).min(MAX_INTERVAL);
    }
}

/// Returns the processor time in milliseconds, and the memory without the file cache that the kernel can drop.
fn totals(stats: ContainerStatsResponse) -> Option<(u64, u64)> {
    let memory = stats.memory_stats?;
    let details = memory.stats.unwrap_or_default();
    // The first name is that of control groups of version 1.
    let cache = details.get("total_inactive_file").or_else(|| details.get("inactive_file")).copied().unwrap_or(0);
    Some((stats.cpu_stats?.cpu_usage?.total_usage? / 1_000_000, memory.usage?.saturating_sub(cache)))
}
