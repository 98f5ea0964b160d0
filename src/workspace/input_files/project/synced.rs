//! Stores the project of `--sync`, and names the paths of which the user does not know yet.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_model::file::{FileRef, TOP};

use super::{Listing, MAX_NAMED, Project, path_list};
use crate::input_files::cached_sync::{CachedListing, entries_of};
use crate::input_files::{Fact, Ledger, send_tree, store_files, warn_of_entries};

impl Project {
    /// Names each path only once, because make runs a command for each line of a recipe. A dry run names all.
    pub(super) async fn store_synced(
        &self,
        client: Option<&Client>,
    ) -> Result<(FileRef, Option<CachedListing>), Failure> {
        let Listing { ignored, ignored_by_git, .. } = &self.listing;
        self.warn_once(client.is_none());
        let ledger = Ledger::of(Path::new(TOP));
        let is_new = |fact: Fact<'_>| client.is_none() || !ledger.has(&fact);
        warn_of_entries("--sync", &self.listing);
        if let Some(paths) = path_list(ignored.iter().filter(|path| is_new(Fact::LeftOut(path)))) {
            note(&format!("--sync leaves out: {paths} (to send one, add `!NAME` to .flockworkignore)"));
        }
        note_ignored_by_git(
            ignored_by_git.iter().filter(|path| is_new(Fact::MayBeSent(path)) && is_new(Fact::CameFromJob(path))),
        );
        if client.is_some() {
            ledger.add(ignored.iter().map(|path| Fact::LeftOut(path)));
            ledger.add(ignored_by_git.iter().map(|path| Fact::MayBeSent(path)));
        }
        let (contents, _) = store_files(client, &[&self.listing]).await?.remove(0);
        let listing = self.is_cached.then(|| (entries_of(&contents.tree), self.listed_at));
        let stored = send_tree(client, contents, false).await?;
        if client.is_some() {
            ledger.set_time([Fact::Sent(stored.id)], self.listed_at);
            self.note_submit();
        }
        Ok((stored, listing))
    }
}

/// Any of these paths could be a secret, so the list is never cut. Many paths with one extension are counted.
fn note_ignored_by_git<'a>(paths: impl Iterator<Item = &'a String>) {
    let mut by_extension: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for path in paths {
        by_extension.entry(Path::new(path).extension()).or_default().insert(path.clone());
    }
    let mut names = Vec::new();
    for (extension, paths) in by_extension {
        match extension.filter(|_| paths.len() > MAX_NAMED) {
            Some(extension) => names.push(format!("*.{} ({} files)", extension.display(), paths.len())),
            None => names.extend(paths),
        }
    }
    if !names.is_empty() {
        note(&format!(
            "--sync also sends files that Git ignores: {} (to leave one out, add it to .flockworkignore)",
            names.join(", ")
        ));
    }
}
