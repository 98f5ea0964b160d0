//! Tells the cluster that the files of some work have arrived here, so that it may expire at its usual time.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_views::JobView;

use crate::http::Client;

/// Without the mark the work only stays for longer, so a command does not wait long for it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Never fails. Another user's work, for example, stays uncollected.
pub async fn mark_collected(client: &Client, jobs: impl IntoIterator<Item = ObjectId>) {
    let marking = async {
        for job in jobs {
            let _ = client.collect(job).await;
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, marking).await;
}

/// The same for a job that the command has read. The further results of a running array are still to come.
pub async fn mark_if_ended(client: &Client, job: &JobView) {
    if job.state.is_terminal() {
        mark_collected(client, [job.id]).await;
    }
}
