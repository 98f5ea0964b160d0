//! Refuses a job with `--after` that would see this directory without the files of the awaited job.
//!
//! `--sync` sends the directory at the submit, and only a command on this machine brings files back. So an order among
//! the jobs alone does not pass files on.

use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_workspace::fetch::sync::{SyncedDir, fetch_advice};

pub(super) async fn check(session: &Session, awaited: &[ObjectId]) -> Result<(), Failure> {
    let mut local = None;
    for id in awaited {
        let client = session.client()?;
        // The submit reports an unknown job.
        let Some(job) = client.job(id).await.ok().filter(|job| job.spec.sync) else { continue };
        if local.get_or_insert_with(SyncedDir::current).awaits_files_of(&client, &job).await? {
            let message = format!("--after {}: that job's files have not returned to this directory", job.short_id());
            return Err(Failure::usage(format!("{message}, so this job would read the old ones")).with_hint(format!(
                "write `flockwork run --sync A && flockwork run --sync B`; {}. If you want only the order, use --project",
                fetch_advice(&[job.id])
            )));
        }
    }
    Ok(())
}
