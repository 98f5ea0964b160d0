//! Lists and stores the current directory for `--project` and `--sync`, and says what was sent and left out.
//!
//! The id of a project depends only on the paths, contents and modes of its files. It must stay the same while a user
//! edits a table or collects results, because `--cache` compares it. So a project has none of these:
//!
//! - the paths of `--in` and `--data`, which are inputs of their own,
//! - the files that describe the jobs, such as a table,
//! - the files that flockwork has written (see `written.rs`), and
//! - empty directories, as in Git.
//!
//! The project of `--sync` has the last two, because its command must find the directory as it is here.

mod listing_time;
mod synced;
mod warnings;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{add_bar, note};
use flockwork_model::file::{FileRef, TOP, listed};
use flockwork_model::resources::Memory;
use flockwork_model::stored::{Contents, MAX_TREE_FILES};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::cached_sync::CachedListing;
use super::deletions::Deletions;
use super::ignore_rules::IgnoreRules;
use super::ledger::{Fact, Ledger};
use super::scan::{Listing, MAX_COUNTED_FILES};
use super::secrets::SecretFilter;
use super::sources::LocalFile;
use super::written::{Notes, real_path, redirected_to, state_dir};
use super::{of_option, send_tree, warn_of_entries};

/// The key of the project in `files_in`.
pub const PROJECT: &str = "./";

/// The largest project, in bytes. Each task gets a copy of it.
const MAX_PROJECT_BYTES: u64 = 1 << 30;

/// The number of left-out paths that the message names.
const MAX_NAMED: usize = 12;

/// Stands for the files that flockwork has written, in the ledger.
const FETCHED: &str = "/fetched";

/// How often a project is listed if its files keep changing or disappearing during the upload.
const MAX_SCANS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProjectKind {
    Plain,
    Synced,
}

impl ProjectKind {
    /// Takes the values of `--project` and `--sync`.
    pub fn of_options(project: bool, sync: bool) -> Option<Self> {
        if sync { Some(Self::Synced) } else { project.then_some(Self::Plain) }
    }

    pub fn option(self) -> &'static str {
        match self {
            Self::Plain => "--project",
            Self::Synced => "--sync",
        }
    }
}

/// The paths that the options of a command take out of its project.
#[derive(Debug, Clone, Default)]
pub struct TakenOut {
    /// The paths at which the job gets other inputs.
    pub inputs: BTreeSet<String>,
    /// Local paths that the job does not need.
    pub local: Vec<PathBuf>,
    /// The number of files in those inputs. For a flow, the highest number of one step.
    pub files: usize,
    /// Whether the paths of the last submit from this directory are taken out again.
    pub as_before: bool,
}

impl TakenOut {
    pub fn add(&mut self, other: &Self) {
        self.inputs.extend(other.inputs.iter().cloned());
        self.files = self.files.max(other.files);
        self.local.extend(other.local.iter().cloned());
    }
}

/// The files of the current directory that will be sent.
#[derive(Debug)]
pub struct Project {
    kind: ProjectKind,
    options: TakenOut,
    listed_at: SystemTime,
    listing: Listing,
    notes: Option<Notes>,
    taken_out: BTreeSet<String>,
    /// Whether a job with this project has `--cache`.
    pub is_cached: bool,
}

impl Project {
    /// Lists the project, and checks its limits.
    pub fn scan(kind: ProjectKind, taken_out: &TakenOut) -> Result<Self, Failure> {
        let option = kind.option();
        if taken_out.inputs.contains(TOP) {
            return Err(Failure::usage(format!("{option} and --in would both fill the working directory"))
                .with_hint("give the directory of --in a name: --in NAME=PATH"));
        }
        let root = std::env::current_dir()
            .map_err(|error| Failure::usage(format!("{option} needs a current directory: {error}")))?;
        Self::scan_dir(&root, kind, taken_out).map_err(|failure| of_option(option, failure))
    }

    fn scan_dir(root: &Path, kind: ProjectKind, options: &TakenOut) -> Result<Self, Failure> {
        let name_of = |path: &PathBuf| Some(real_path(path)?.strip_prefix(root).ok()?.to_str()?.to_owned());
        let listed_at = if kind == ProjectKind::Synced { listing_time::now_in(root) } else { SystemTime::now() };
        let notes = Notes::of(root);
        let mut taken_out: BTreeSet<String> = options.local.iter().filter_map(name_of).collect();
        taken_out.extend(notes.iter().filter(|_| options.as_before).flat_map(Notes::taken_out));
        // The state directory has the user's token.
        let own = [redirected_to(1), redirected_to(2), state_dir()];
        let mut always: BTreeSet<String> = own.iter().flatten().filter_map(name_of).collect();
        always.extend(taken_out.clone());
        let written = notes.iter().filter(|_| kind == ProjectKind::Plain).flat_map(|notes| notes.written().into_keys());
        let collected = written.filter(|name| !always.contains(name)).collect();
        let mut listing =
            Listing::of_project(IgnoreRules::new(root, kind, always, collected)?, SecretFilter::new(root));
        listing.skipped.clone_from(&options.inputs);
        listing.earlier_files = options.files;
        listing.spinner = Some(listing_spinner());
        listing.add(TOP, Path::new(TOP))?;
        listing.spinner = None;
        // The file of `>out.txt` has nothing that a job could miss.
        let is_empty = |path: &&PathBuf| path.metadata().is_ok_and(|found| found.len() == 0);
        let empty: Vec<String> = own.iter().flatten().filter(is_empty).filter_map(name_of).collect();
        listing.ignored.retain(|name| !empty.contains(name));
        listing.secrets.save();
        listing.rules.as_ref().map(IgnoreRules::check_lines).transpose()?;
        match kind {
            ProjectKind::Plain => listing.drop_empty_directories(),
            ProjectKind::Synced => {
                listing.index.directories.remove(TOP);
                if let Some(deletions) = Deletions::of_make(&Ledger::of(root)).filter(|deletions| !deletions.is_empty())
                {
                    listing.remove(|name| deletions.contains(name));
                }
            }
        }
        check_limits(&listing)?;
        listing.check_size()?;
        listing.secrets.undecided.refuse()?;
        if listing.has("pyproject.toml") {
            super::python_project::refuse_workspace_member(root)?;
        }
        super::python_project::warn_of_missing_git(root, listing.has(".git/HEAD"));
        Ok(Self { kind, options: options.clone(), listed_at, listing, notes, taken_out, is_cached: false })
    }

    pub fn local_paths(&self) -> impl Iterator<Item = &Path> {
        self.listing.local_paths()
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.listing.has(path)
    }

    /// Keeps the messages from advising to send an environment of which the job gets a copy in another way. For the
    /// environments that uv and pixi build in the job, `prefix` is the project.
    pub fn note_sent_environment(&mut self, prefix: &Path) {
        let Some(prefix) = real_path(prefix) else { return };
        let prefixes = [prefix.join(".venv"), prefix.join(".pixi")];
        let is_sent = |dir: PathBuf| prefixes.iter().any(|prefix| prefix.starts_with(&dir));
        self.listing.ignored.retain(|dir| !real_path(Path::new(dir)).is_some_and(is_sent));
    }

    pub(super) fn file_count(&self) -> usize {
        self.listing.file_count()
    }

    /// Stores the files and their directory. Lists them again if another program has changed them so that this fails.
    pub(super) async fn store_whole(
        &self,
        client: Option<&Client>,
    ) -> Result<(FileRef, Option<CachedListing>), Failure> {
        let mut newer: Option<Self> = None;
        for _ in 1..MAX_SCANS {
            let project = newer.as_ref().unwrap_or(self);
            match project.store_once(client).await {
                Err(Failure { kind: Kind::Usage, .. })
                    if project.listing.index.files.values().any(LocalFile::has_changed) => {}
                stored => return stored,
            }
            newer = Some(Self { is_cached: self.is_cached, ..Self::scan(self.kind, &self.options)? });
        }
        newer.as_ref().unwrap_or(self).store_once(client).await
    }

    async fn store_once(&self, client: Option<&Client>) -> Result<(FileRef, Option<CachedListing>), Failure> {
        match self.kind {
            ProjectKind::Plain => Ok((self.store(client).await?.directory(client, &BTreeSet::new()).await?, None)),
            ProjectKind::Synced => self.store_synced(client).await.map_err(|failure| of_option("--sync", failure)),
        }
    }

    fn note_submit(&self) {
        if let Some(Err(error)) = self.notes.as_ref().map(|notes| notes.note_submit(&self.taken_out)) {
            note(&format!("cannot save the notes about this project: {error}"));
        }
    }

    /// Stores the files. Without a client, only computes their ids.
    pub async fn store(&self, client: Option<&Client>) -> Result<StoredProject, Failure> {
        let (contents, new) = self.store_files(client).await?;
        let amount = amount_text(contents.tree.files.len(), contents.tree.files.values().map(|file| file.size).sum());
        if client.is_none() {
            note(&format!("the project has {amount}"));
        } else if let Some(names) = listed(new.keys().cloned(), new.len()) {
            note(&format!("the project has {amount}; sent {}: {names}", size_text(new.values().sum())));
        }
        self.note_left_out(client.is_none());
        if client.is_some() {
            self.note_changes(&contents.tree.files);
        }
        Ok(StoredProject { contents, variants: BTreeMap::new() })
    }

    /// Stores the files and their directory, and prints only warnings.
    pub(super) async fn store_quietly(&self, client: Option<&Client>) -> Result<FileRef, Failure> {
        let (contents, _) = self.store_files(client).await?;
        send_tree(client, contents, false).await.map_err(|failure| of_option("--project", failure))
    }

    /// Also returns the sizes of the files that the cluster has lacked.
    async fn store_files(&self, client: Option<&Client>) -> Result<(Contents, BTreeMap<String, u64>), Failure> {
        warn_of_entries("--project", &self.listing);
        self.warn_once(client.is_none());
        let stored = super::store_files(client, &[&self.listing]).await;
        let stored = stored.map_err(|failure| of_option("--project", failure))?.remove(0);
        if client.is_some() {
            self.note_submit();
        }
        Ok(stored)
    }

    /// The paths that a rule leaves out, or that `fetch` has written.
    pub(super) fn left_out(&self) -> impl Iterator<Item = &String> {
        self.listing.ignored.iter().chain(&self.listing.collected)
    }

    /// Says why `--cache` reuses nothing. A saved plot is enough for that.
    fn note_changes(&self, files: &BTreeMap<String, FileRef>) {
        let earlier = self.notes.as_ref().filter(|_| self.is_cached).and_then(|notes| notes.replace_cached(files));
        let Some(earlier) = earlier else { return };
        let differs = |name: &&String| files.get(*name) != earlier.get(*name);
        note_changed_files(&files.keys().chain(earlier.keys()).filter(differs).collect());
    }

    /// Names each path only once. A dry run names all.
    fn note_left_out(&self, is_dry_run: bool) {
        let (ledger, Listing { ignored, collected, .. }) = (Ledger::of(Path::new(TOP)), &self.listing);
        let is_new = |path: &&String| is_dry_run || !ledger.has(&Fact::LeftOut(path));
        if let Some(paths) = path_list(ignored.iter().filter(is_new)) {
            note(&format!("left out of the project: {paths}"));
        }
        // Each fetch writes other names.
        let has_said = !is_dry_run && ledger.has(&Fact::LeftOut(FETCHED));
        if !is_dry_run {
            let paths = ignored.iter().map(String::as_str).chain((!collected.is_empty()).then_some(FETCHED));
            ledger.add(paths.map(Fact::LeftOut));
        }
        if let Some(names) = listed(collected.iter().cloned(), collected.len()).filter(|_| !has_said) {
            note(&format!(
                "left out because `fetch` or `results` wrote them: {names} (to send one, add `!NAME` to .flockworkignore)"
            ));
        }
    }
}

pub(super) fn note_changed_files(changed: &BTreeSet<&String>) {
    if let Some(names) = listed(changed.iter().copied().cloned(), changed.len()) {
        note(&format!(
            "--cache cannot reuse the last submit from here, because these files differ: {names}; name those that \
             the jobs do not read in .flockworkignore"
        ));
    }
}

/// Names the outer paths first.
pub(super) fn path_list<'a>(paths: impl Iterator<Item = &'a String>) -> Option<String> {
    let mut names: Vec<&str> = paths.map(String::as_str).collect();
    names.sort_by_key(|name| (name.trim_end_matches('/').matches('/').count(), *name));
    let more = names.len().saturating_sub(MAX_NAMED);
    names.truncate(MAX_NAMED);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!names.is_empty()).then(|| format!("{}{more}", names.join(", ")))
}

fn listing_spinner() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{spinner} listing: {pos} files").expect("the template is a valid constant");
    add_bar(ProgressBar::new_spinner().with_style(style)).with_finish(ProgressFinish::AndClear)
}

/// A project whose files are stored.
#[derive(Debug)]
pub struct StoredProject {
    contents: Contents,
    /// The stored directories, by the paths that they lack.
    variants: BTreeMap<BTreeSet<String>, FileRef>,
}

impl StoredProject {
    /// Stores the directory of the project, without the paths at which a job has other inputs.
    pub async fn directory(&mut self, client: Option<&Client>, without: &BTreeSet<String>) -> Result<FileRef, Failure> {
        if let Some(stored) = self.variants.get(without) {
            return Ok(*stored);
        }
        let mut contents = self.contents.clone();
        contents.tree.remove_all(without);
        let stored = send_tree(client, contents, false).await.map_err(|failure| of_option("--project", failure))?;
        self.variants.insert(without.clone(), stored);
        Ok(stored)
    }
}

/// Refuses a project that is too large, and names its largest directories and files.
pub(super) fn check_limits(listing: &Listing) -> Result<(), Failure> {
    let (files, bytes) = (listing.file_count(), listing.index.files.values().map(|file| file.size).sum::<u64>());
    if files <= MAX_TREE_FILES && bytes <= MAX_PROJECT_BYTES {
        return Ok(());
    }
    let mut parts: BTreeMap<&str, (usize, u64)> = BTreeMap::new();
    for (name, file) in &listing.index.files {
        let part = parts.entry(name.split_inclusive('/').next().unwrap_or(name)).or_default();
        *part = (part.0 + 1, part.1 + file.size);
    }
    let mut parts: Vec<_> = parts.into_iter().collect();
    parts.sort_by_key(|(_, (count, size))| Reverse(if bytes > MAX_PROJECT_BYTES { *size } else { *count as u64 }));
    let largest = parts.iter().map(|(name, (count, size))| match name.ends_with('/') {
        true => format!("{name} ({})", amount_text(*count, *size)),
        false => format!("{name} ({})", size_text(*size)),
    });
    Err(Failure::usage(format!(
        "--in: the project has {}{}, and may have {}; the largest parts are {}",
        if files >= MAX_COUNTED_FILES { "at least " } else { "" },
        amount_text(files, bytes),
        amount_text(MAX_TREE_FILES, MAX_PROJECT_BYTES),
        listed(largest, 0).unwrap_or_default(),
    ))
    .with_hint("name what the job does not need in .flockworkignore, and send large inputs with --data PATH"))
}

pub(super) fn amount_text(files: usize, bytes: u64) -> String {
    format!("{files} file{}, {}", if files == 1 { "" } else { "s" }, size_text(bytes))
}

fn size_text(bytes: u64) -> String {
    Memory { bytes }.rounded()
}
