//! Lists and stores the current directory for `--project`, and says what was sent and left out.
//!
//! The id of a project depends only on the paths, contents and modes of its files. It must stay the same while a user
//! edits a table or collects results, because `--cache` compares it. So a project has none of these:
//!
//! - the paths of `--in` and `--data`, which are inputs of their own,
//! - the files that describe the jobs, such as a table,
//! - the files that flockwork has written (see `written.rs`), and
//! - empty directories, as in Git.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flockwork_model::array::fill_text;
use flockwork_model::file::{FileRef, TOP, listed, plain_pattern, quoted_pattern};
use flockwork_model::resources::Memory;
use flockwork_model::stored::{Contents, MAX_TREE_FILES};
use globset::GlobBuilder;

use super::ignore_rules::IgnoreRules;
use super::scan::{Listing, MAX_COUNTED_FILES};
use super::written::{Notes, real_path, redirected_to, state_dir};
use super::{of_option, send_tree, warn_of_entries};
use crate::client::Client;
use crate::output::error::Failure;
use crate::output::render::note;

/// The key of the project in `files_in`.
pub(crate) const PROJECT: &str = "./";

/// The largest project, in bytes. Each task gets a copy of it.
const MAX_PROJECT_BYTES: u64 = 1 << 30;

/// The number of left-out paths that the message names.
const MAX_NAMED: usize = 12;

/// The paths that the options of a command take out of its project.
#[derive(Debug, Clone, Default)]
pub(crate) struct TakenOut {
    /// The paths at which the job gets other inputs.
    pub(crate) inputs: BTreeSet<String>,
    /// Local paths that the job does not need.
    pub(crate) local: Vec<PathBuf>,
    /// The number of files in those inputs. For a flow, the highest number of one step.
    pub(crate) files: usize,
    /// Whether the paths of the last submit from this directory are taken out again.
    pub(crate) as_before: bool,
}

impl TakenOut {
    pub(crate) fn add(&mut self, other: &Self) {
        self.inputs.extend(other.inputs.iter().cloned());
        self.files = self.files.max(other.files);
        self.local.extend(other.local.iter().cloned());
    }
}

/// The files of the current directory that will be sent.
#[derive(Debug)]
pub(crate) struct Project {
    listing: Listing,
    notes: Option<Notes>,
    taken_out: BTreeSet<String>,
}

impl Project {
    /// Lists the project, and checks its limits.
    pub(crate) fn scan(taken_out: &TakenOut) -> Result<Self, Failure> {
        if taken_out.inputs.contains(TOP) {
            return Err(Failure::usage("--project and --in would both fill the working directory")
                .with_hint("give the directory of --in a name: --in NAME=PATH"));
        }
        let root = std::env::current_dir()
            .map_err(|error| Failure::usage(format!("--project needs a current directory: {error}")))?;
        Self::scan_dir(&root, taken_out).map_err(|failure| of_option("--project", failure))
    }

    fn scan_dir(root: &Path, options: &TakenOut) -> Result<Self, Failure> {
        let name_of = |path: &PathBuf| Some(real_path(path)?.strip_prefix(root).ok()?.to_str()?.to_owned());
        let notes = Notes::of(root);
        let mut taken_out: BTreeSet<String> = options.local.iter().filter_map(name_of).collect();
        taken_out.extend(notes.iter().filter(|_| options.as_before).flat_map(Notes::taken_out));
        // The state directory has the user's token.
        let own = [redirected_to(1), redirected_to(2), state_dir()];
        let mut always: BTreeSet<String> = own.iter().flatten().filter_map(name_of).collect();
        always.extend(taken_out.clone());
        let written = notes.iter().flat_map(|notes| notes.written().into_keys());
        let collected = written.filter(|name| !always.contains(name)).collect();
        let mut listing = Listing::of_project(IgnoreRules::new(root, always, collected)?);
        listing.skipped.clone_from(&options.inputs);
        listing.earlier_files = options.files;
        listing.add(TOP, Path::new(TOP))?;
        listing.drop_empty_directories();
        check_limits(&listing)?;
        listing.check_size()?;
        super::python_project::warn_of_missing_files(root, listing.has(".git/HEAD"));
        Ok(Self { listing, notes, taken_out })
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.listing.has(path)
    }

    /// Warns of files that a job would return as its output, also if it does not write them.
    pub(crate) fn warn_of_outputs<'a>(&self, patterns: impl IntoIterator<Item = &'a str>) {
        let patterns = patterns
            .into_iter()
            .map(plain_pattern)
            .flat_map(|text| [fill_text(&text, "*", "*"), quoted_pattern(&text)]);
        let globs = patterns.filter_map(|text| GlobBuilder::new(&text).literal_separator(true).build().ok());
        let matchers: Vec<_> = globs.map(|glob| glob.compile_matcher()).collect();
        let is_output = |name: &&String| {
            let mut paths = Path::new(name).ancestors().filter(|path| !path.as_os_str().is_empty());
            paths.any(|path| matchers.iter().any(|matcher| matcher.is_match(path)))
        };
        let old: Vec<&String> = self.listing.files.keys().filter(is_output).collect();
        if let Some(names) = listed(old.iter().copied().cloned(), old.len()) {
            note(&format!(
                "warning: --out matches files of the project: {names}; a job that does not write them returns these old \
                 copies, so delete them or name them in .flockworkignore"
            ));
        }
    }

    /// Stores the files. Without a client, only computes their ids.
    pub(crate) async fn store(&self, client: Option<&Client>) -> Result<StoredProject, Failure> {
        warn_of_entries("--project", &self.listing);
        let (contents, new) = super::store_files(client, &[&self.listing])
            .await
            .map_err(|failure| of_option("--project", failure))?
            .remove(0);
        let sent = match listed(new.keys().cloned(), new.len()) {
            _ if client.is_none() => String::new(),
            None => "; the cluster had all of them".to_owned(),
            Some(names) => format!("; sent {}: {names}", size_text(new.values().sum())),
        };
        let bytes = contents.tree.files.values().map(|file| file.size).sum();
        note(&format!("the project has {}{sent}", amount_text(contents.tree.files.len(), bytes)));
        self.note_left_out();
        if let Some(notes) = self.notes.as_ref().filter(|_| client.is_some())
            && let Err(error) = notes.note_submit(&self.taken_out)
        {
            note(&format!("cannot save the notes about this project: {error}"));
        }
        Ok(StoredProject { contents, variants: BTreeMap::new() })
    }

    fn note_left_out(&self) {
        let mut names: Vec<&str> = self.listing.ignored.iter().map(String::as_str).collect();
        names.sort_by_key(|name| (name.trim_end_matches('/').matches('/').count(), *name));
        let more = names.len().saturating_sub(MAX_NAMED);
        names.truncate(MAX_NAMED);
        if !names.is_empty() {
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            note(&format!("left out of the project: {}{more}", names.join(", ")));
        }
        let collected = &self.listing.collected;
        if let Some(names) = listed(collected.iter().cloned(), collected.len()) {
            note(&format!(
                "left out because `fetch` or `results` wrote them: {names}; `!NAME` in .flockworkignore sends one"
            ));
        }
    }
}

/// A project whose files are stored.
#[derive(Debug)]
pub(crate) struct StoredProject {
    contents: Contents,
    /// The stored directories, by the paths that they lack.
    variants: BTreeMap<BTreeSet<String>, FileRef>,
}

impl StoredProject {
    /// Stores the directory of the project, without the paths at which a job has other inputs.
    pub(crate) async fn directory(
        &mut self,
        client: Option<&Client>,
        without: &BTreeSet<String>,
    ) -> Result<FileRef, Failure> {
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
fn check_limits(listing: &Listing) -> Result<(), Failure> {
    let (files, bytes) = (listing.file_count(), listing.files.values().map(|file| file.size).sum::<u64>());
    if files <= MAX_TREE_FILES && bytes <= MAX_PROJECT_BYTES {
        return Ok(());
    }
    let mut parts: BTreeMap<&str, (usize, u64)> = BTreeMap::new();
    for (name, file) in &listing.files {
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
        "--project: the project has {}{}, and may have {}; the largest parts are {}",
        if files >= MAX_COUNTED_FILES { "at least " } else { "" },
        amount_text(files, bytes),
        amount_text(MAX_TREE_FILES, MAX_PROJECT_BYTES),
        listed(largest, 0).unwrap_or_default(),
    ))
    .with_hint("name what the job does not need in .flockworkignore, and send large inputs with --data PATH"))
}

fn amount_text(files: usize, bytes: u64) -> String {
    format!("{files} file{}, {}", if files == 1 { "" } else { "s" }, size_text(bytes))
}

fn size_text(bytes: u64) -> String {
    Memory { bytes }.rounded()
}
