//! Copies the files of one job that the user has named in full, each to a place of its own.
//!
//! The user has spelled the directories above such a name, so local links among them are followed. No link below it is.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::Failure;
use flockwork_model::file::{Attributes, FileRef, PIECE_BYTES, TOP, Tree};
use flockwork_model::job::JobState;
use flockwork_model::stored::{Contents, TimeOrder};
use flockwork_views::JobView;
use indicatif::{ProgressBar, ProgressFinish};

use super::copying::{Copier, Wanted};
use super::destination::{Destination, Partial};
use super::losses::Losses;
use super::report::Arrived;
use super::version::Version;
use super::{Source, cannot_write, files_of, has_content, paths_of};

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
    let mut source = Source::of(job, Version::at_end_of(job));
    let (mut list, _) = files_of(client, &source, false).await?;
    let mut copied = Copied::default();
    if job.state == JobState::Failed && paths.iter().any(|(_, name)| list.contents.select(name).is_none()) {
        // A node refuses this list unless it has kept the directory.
        let mut on_node = Source::of(job, Version::default());
        on_node.version.running = true;
        if let Ok((kept, _)) = files_of(client, &on_node, false).await {
            source = on_node;
            list = kept;
            copied.is_rescued = true;
        }
    }
    let mut by_parent: BTreeMap<(&Path, &str), Contents> = BTreeMap::new();
    for &(root, name) in paths {
        let parent = &name[..name.rfind('/').map_or(0, |slash| slash + 1)];
        match list.contents.select(name) {
            Some(part) => by_parent.entry((root, parent)).or_default().extend(part),
            None => copied.missing.push(name.to_owned()),
        }
    }
    let newest = list.contents.times.values().copied().max().unwrap_or_default();
    let now = SystemTime::now();
    let arrived = RefCell::new(Arrived::default());
    for ((root, parent), mut part) in by_parent {
        part.tree.files.retain(|name, file| !is_unchanged_data(job, name, &root.join(name), *file));
        let files = part.tree.files.iter().map(|(name, file)| Wanted {
            source: &source,
            name: name.clone(),
            path: name[parent.len()..].to_owned(),
            place: list.contents.places.get(&file.id).copied(),
            is_unstored: list.unstored.contains(name),
            modified: list.contents.times.get(name).map(|rank| TimeOrder::time_of(*rank, newest, now)),
        });
        let files = files.collect();
        let Attributes { directories, links, modes } = part.tree.attributes;
        let attributes = Attributes {
            directories: within(parent, directories),
            links: within(parent, links),
            modes: within(parent, modes),
        };
        let all = Tree { files: within(parent, part.tree.files), attributes };
        let bytes = all.files.values().map(|file| file.size).sum();
        let to = &Path::new(TOP).join(root).join(parent);
        let local: Vec<PathBuf> = paths_of(&all).map(|path| to.join(path)).collect();
        copied.paths.extend_from_slice(&local);
        let _guard = before_write(local, bytes).await;
        let bar = if bytes > PIECE_BYTES as u64 { progress_bar(bytes) } else { ProgressBar::hidden() };
        let bar = bar.with_prefix("returning ").with_finish(ProgressFinish::AndClear);
        write_tree(client, all, files, to, &bar, &arrived).await?;
        copied.bytes += bytes;
    }
    arrived.into_inner().check(&Losses::default())?;
    Ok(copied)
}

/// Whether `local` is the original of a file that the job got read-only. A copy would make the original read-only too.
pub(super) fn is_unchanged_data(job: &JobView, name: &str, local: &Path, file: FileRef) -> bool {
    job.spec.data.iter().any(|data| Path::new(name).starts_with(data)) && has_content(local, file)
}

async fn write_tree(
    client: &Client,
    all: Tree,
    files: Vec<Wanted<'_>>,
    to: &Path,
    bar: &ProgressBar,
    arrived: &RefCell<Arrived>,
) -> Result<(), Failure> {
    let destination = Destination::open(to, &all.attributes.directories).map_err(|error| cannot_write(to, &error))?;
    let check = |name: &str, written: io::Result<()>| {
        written.or_else(|error| arrived.borrow_mut().add_refusal(to, name, &error))
    };
    let complete = |file: &Wanted<'_>, whole: io::Result<Partial>| check(&file.path, whole.and_then(Partial::complete));
    let copier =
        Copier { client, all: &all, destination: &destination, dir: to, bar, keeps_equal: true, complete: &complete };
    copier.copy_all(files).await?;
    for path in all.attributes.directories.keys() {
        check(path, destination.directory(Path::new(path)).map(drop))?;
    }
    for (path, target) in &all.attributes.links {
        check(path, destination.link(Path::new(path), target))?;
    }
    destination.complete().map_err(|error| cannot_write(to, &error))
}

/// Removes `parent` from the beginning of each path.
fn within<T>(parent: &str, entries: BTreeMap<String, T>) -> BTreeMap<String, T> {
    entries.into_iter().map(|(path, entry)| (path[parent.len()..].to_owned(), entry)).collect()
}
