//! Gives the inputs that a command uploads a short lease, so that the removal of their jobs frees them.
//!
//! The end of a lease deletes nothing by itself. But from then on, the removal of any job with equal bytes may free them.
//! So a slow upload, or one that has waited for its submit, is checked before the first job names it.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use flockwork_model::file::FileRef;

use crate::client::Client;
use crate::output::error::{Failure, Kind};

/// A longer lease keeps the disks full for longer. With a shorter one, the submit adds a lease of its own.
pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(25);

/// How long a node may take to renew all parts of a large directory.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn with_short_lease(client: Client) -> Client {
    client.with_lease(Some(SHORT_LEASE))
}

/// Whether each of the files [is whole](is_whole). A dry run has no client, and has stored nothing that could go.
pub(crate) async fn are_whole(
    client: Option<&Client>,
    files: BTreeSet<FileRef>,
    since: SystemTime,
) -> Result<bool, Failure> {
    let Some(client) = client else { return Ok(true) };
    for file in files {
        if !is_whole(client, file, since).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a job that is submitted now finds all of `file`. `since` is the beginning of its upload by `client`.
pub(crate) async fn is_whole(client: &Client, file: FileRef, since: SystemTime) -> Result<bool, Failure> {
    if client.lease().is_none_or(|lease| since.elapsed().is_ok_and(|age| age < lease / 2)) {
        return Ok(true);
    }
    match client.renew_lease(file.id).within(RENEWAL_TIMEOUT).await {
        Err(failure) if failure.kind == Kind::NotFound => Ok(false),
        renewed => renewed.map(|_| true),
    }
}
