//! `Merged` joins the files of jobs without `--sync` in one directory, and writes them for `fetch`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use flockwork_client::http::node_clock;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::Failure;
use flockwork_model::file::Tree;
use flockwork_views::JobView;

use super::copying::Copier;
use super::file_list::{FileList, JobChange};
use super::observer::Observer;
use super::path_state::{PathState, parents_of};
use super::plan::Policy;
use super::root::Root;
use super::{Fetch, cannot_write, writer};

#[derive(Default)]
pub(super) struct Merged<'a> {
    lists: &'a [FileList<'a>],
    /// All entries, by their local paths.
    pub(super) tree: Tree,
    /// The links that differ between the jobs, and so are left out.
    pub(super) contested: BTreeSet<String>,
    directory_modes: BTreeMap<String, u32>,
    changes: Vec<JobChange<'a>>,
}

impl<'a> Merged<'a> {
    /// With `is_apart`, each job gets a directory of its own. Fails with a path at which two jobs have different files.
    pub(super) fn of(lists: &'a [FileList<'a>], is_apart: bool) -> Result<Self, String> {
        let mut all = Self { lists, ..Self::default() };
        for list in lists {
            let own = &list.source.directory;
            let dir = if is_apart { format!("{own}/") } else { String::new() };
            all.directory_modes.extend(list.directory_modes.iter().map(|(name, mode)| (format!("{dir}{name}"), *mode)));
            let changes = list.changes().map(|change| JobChange { path: format!("{dir}{}", change.name), ..change });
            all.changes
                .extend(changes.filter(|change| change.file.is_none() || !all.tree.files.contains_key(&change.path)));
            let tree = if is_apart { &list.tree.moved_below(own) } else { &list.tree };
            all.tree.merge(tree, &mut all.contested)?;
        }
        all.changes
            .retain(|change| !matches!(change.left, PathState::Link(_)) || !all.contested.contains(&change.path));
        for change in &mut all.changes {
            change.mode = all.tree.files.get(&change.path).map_or(0, |file| all.tree.mode_of(&change.path, *file));
        }
        Ok(all)
    }

    /// Writes the files into `to`, and prints their paths.
    pub(super) async fn write(&mut self, fetch: Fetch<'_>, job: &JobView, to: &Path) -> Result<(), Failure> {
        std::fs::create_dir_all(to).map_err(|error| cannot_write(to, &error))?;
        let root = &Root::new(to, Policy::KeepEdits);
        root.ledger.add(self.changes.iter().filter_map(|change| Some(root.fetched(&change.path, change.file?.id))));
        // A retry also delivers the tasks of its earlier runs. The time is rounded up, since it has only milliseconds.
        let first = self.lists.iter().map(|list| list.source.submitted_at).fold(job.submitted_at, Ord::min);
        let sent_at = node_clock::to_local(UNIX_EPOCH + Duration::from_millis(first.0.saturating_add(1)));
        let short_id = job.short_id();
        let observer = Observer { sent_at, ..Observer::new(root, &job.spec, &short_id) };
        let is_here = |change: &mut JobChange<'_>| change.is_unchanged_data(&job.spec, root) || is_linked(change, root);
        let here: Vec<JobChange> = self.changes.extract_if(.., is_here).collect();
        let bar = &progress_bar(self.changes.iter().map(JobChange::bytes).sum());
        let copier = Copier { client: fetch.client, staging: fetch.staging, losses: Some(fetch.losses), bar };
        let mut arrived = writer::write(&observer, copier, &self.changes, self.directory_modes.clone()).await?;
        bar.finish_and_clear();
        arrived
            .paths
            .extend(here.into_iter().filter(|change| change.left != PathState::Directory).map(|change| change.path));
        fetch.report(arrived, to)
    }
}

/// Whether the root has the entry as a link, or behind one. `--in` sends the targets of links, and `--out` may bring them
/// back unchanged.
fn is_linked(change: &JobChange<'_>, root: &Root) -> bool {
    let path = change.path.as_str();
    if let PathState::Link(target) = &change.left {
        return root.join(path).read_link().is_ok_and(|found| found == Path::new(target));
    }
    parents_of(path).chain([path]).any(|part| root.join(part).is_symlink()) && change.is_in(root)
}
