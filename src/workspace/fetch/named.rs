//! Copies the files of one job that the user has named in full, each to a place of its own.
//!
//! The user has spelled the directories above such a name, so local links among them are followed. No link below it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::file::{PIECE_BYTES, TOP};
use flockwork_model::job::JobState;
use flockwork_views::JobView;

use super::copying::Copier;
use super::file_list::{FileList, JobChange};
use super::losses::Losses;
use super::observer::Observer;
use super::path_state::directory_of;
use super::plan::Policy;
use super::report::Arrived;
use super::root::Root;
use super::version::Version;
use super::{Source, returning_bar, writer};

#[derive(Debug, Default)]
pub struct Copied {
    pub bytes: u64,
    /// The local paths that were written. They are not synced.
    pub paths: Vec<PathBuf>,
    /// The names that the job has not left.
    pub missing: Vec<String>,
    /// Whether the files came from the directory of the attempt, because its node could not store them.
    pub is_rescued: bool,
}

/// Each of `paths` is a local directory, and the name of a file or directory below it and in the job.
///
/// `before_write` gets some local paths and their bytes. Its result is dropped when their write has ended.
pub async fn copy_named<Guard>(
    client: &Client,
    job: &JobView,
    paths: &[(&Path, &str)],
    before_write: impl AsyncFn(Vec<PathBuf>, u64) -> Guard,
) -> Result<Copied, Failure> {
    let source = Source::of(job, Version::at_end_of(job));
    let mut on_node = Source::of(job, Version::default());
    on_node.version.running = true;
    let mut list = FileList::read(client, &source).await?;
    let mut copied = Copied::default();
    if job.state == JobState::Failed
        && paths.iter().any(|(_, name)| list.tree.select(name).is_none())
        // A node refuses this list unless it has kept the directory.
        && let Ok(kept) = FileList::read(client, &on_node).await
    {
        list = kept;
        copied.is_rescued = true;
    }
    let mut by_parent: BTreeMap<(&Path, &str), BTreeSet<String>> = BTreeMap::new();
    for &(top, name) in paths {
        match list.tree.select(name) {
            Some(part) => {
                by_parent.entry((top, directory_of(name))).or_default().extend(part.paths().map(str::to_owned));
            }
            None => copied.missing.push(name.to_owned()),
        }
    }
    let mut arrived = Arrived::default();
    for ((top, parent), names) in by_parent {
        let root = Root::new(&Path::new(TOP).join(top).join(parent), Policy::Replace);
        let changes = list.changes().filter(|change| names.contains(change.name));
        let changes = changes.map(|change| JobChange { path: change.name[parent.len()..].to_owned(), ..change });
        let changes: Vec<JobChange> = changes.filter(|change| !change.is_unchanged_data(&job.spec, &root)).collect();
        let modes = list.directory_modes.iter();
        let modes = modes.filter_map(|(name, mode)| Some((name.strip_prefix(parent)?.to_owned(), *mode))).collect();
        let bytes = changes.iter().map(JobChange::bytes).sum();
        let local: Vec<PathBuf> = changes.iter().map(|change| root.join(&change.path)).collect();
        copied.paths.extend_from_slice(&local);
        copied.bytes += bytes;
        let _guard = before_write(local, bytes).await;
        let copier = Copier { client, staging: None, losses: None, bar: &returning_bar(bytes, PIECE_BYTES) };
        let observer = Observer::new(&root, &job.spec, &source.short_id);
        arrived.merge(writer::write(&observer, copier, &changes, modes).await?);
    }
    arrived.check(&Losses::default())?;
    Ok(copied)
}
