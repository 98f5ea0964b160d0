//! Gives the inputs that a command uploads a short lease, so that the removal of their jobs frees them.
//!
//! The end of a lease deletes nothing by itself. But from then on, the removal of any job with equal bytes may free them.
//! So a slow upload, or one that has waited for its submit, is checked before the first job names it.
//!
//! No job exists that could be removed after a refused submit. So a command that fails releases its uploads itself.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::session::Session;
use flockwork_model::file::FileRef;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

/// A longer lease keeps the disks full for longer. With a shorter one, the submit adds a lease of its own.
pub const SHORT_LEASE: Duration = Duration::from_secs(25);

/// How long a node may take to renew all parts of a large directory.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(600);

/// How long the release may delay the end of a command. A file that it misses expires after a day.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PARALLEL_RELEASES: usize = 8;

/// The files and directories that this process has stored with a short lease.
static UPLOADS: Mutex<BTreeSet<FileRef>> = Mutex::new(BTreeSet::new());

/// Notes an upload for [`release_after_failure`], and returns it.
pub(super) fn remember(client: Option<&Client>, file: FileRef) -> FileRef {
    if client.is_some_and(|client| client.lease().is_some()) {
        UPLOADS.lock().insert(file);
    }
    file
}

/// Asks the nodes to delete the uploads of a command that has failed. They keep each file that a job names.
pub async fn release_after_failure(session: &Session, outcome: &Outcome) {
    let uploads = std::mem::take(&mut *UPLOADS.lock());
    let code = outcome.as_ref().map_or_else(Failure::exit_code, |code| *code);
    // After an interruption, the user repeats the command, which continues the upload.
    if uploads.is_empty() || matches!(code, exit::SUCCESS | exit::UNREACHABLE | exit::CANCELLED) {
        return;
    }
    let Ok(client) = session.client() else { return };
    let releases = stream::iter(uploads).map(|file| client.release_file(file.id).into_future());
    releases.buffer_unordered(MAX_PARALLEL_RELEASES).take_until(tokio::time::sleep(RELEASE_TIMEOUT)).count().await;
}

pub fn with_short_lease(client: Client) -> Client {
    client.with_lease(Some(SHORT_LEASE))
}

/// Whether each of the files [is whole](is_whole). A dry run has no client, and has stored nothing that could go.
pub async fn are_whole(client: Option<&Client>, files: BTreeSet<FileRef>, since: SystemTime) -> Result<bool, Failure> {
    let Some(client) = client else { return Ok(true) };
    for file in files {
        if !is_whole(client, file, since).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a job that is submitted now finds all of `file`. `since` is the beginning of its upload by `client`.
pub async fn is_whole(client: &Client, file: FileRef, since: SystemTime) -> Result<bool, Failure> {
    if client.lease().is_none_or(|lease| since.elapsed().is_ok_and(|age| age < lease / 2)) {
        return Ok(true);
    }
    match client.renew_lease(file.id).within(RENEWAL_TIMEOUT).await {
        Err(failure) if failure.kind == Kind::NotFound => Ok(false),
        renewed => renewed.map(|_| true),
    }
}
