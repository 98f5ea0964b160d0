//! Lets a submit with `--sync --cache` reuse earlier tasks, although their results have changed the directory since.
//!
//! A job gets one of two directories, and never one from which single files were taken out:
//!
//! - the directory of an earlier submit of the same command with a common task, if only the outputs of that submit have
//!   changed here. Old tasks are then reused, and a new task runs as if it had been among them.
//! - the directory as it is. A command that appends to its outputs, or skips those that exist, then finds them.
//!
//! A lost note or fact only means that the tasks run again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_io::private;
use flockwork_model::array::fill_text;
use flockwork_model::file::{DIRECTORY_MODE, FileRef, TOP, Tree, is_within, plain_path};
use flockwork_model::id::ObjectId;
use flockwork_model::job::CacheKey;
use flockwork_model::spec::Spec;
use serde::{Deserialize, Serialize};

use super::ignore_rules::OWN_FILE;
use super::leases::{are_whole, with_short_lease};
use super::places::has_placeholder;
use super::project::note_changed_files;
use super::written::{notes_file, redirected_to};
use super::{Fact, Ledger, PROJECT, Stored, reference_of, tasks_in};

/// The number of submits that the notes of one directory keep. Each has a list of all files.
const MAX_SUBMITS: usize = 8;

/// The content and the mode of each path. The content is the id of a file, `->` and the target of a link, or `/`.
pub(crate) type Entries = BTreeMap<String, (String, u32)>;

/// The entries of a directory that was sent with `--sync --cache`, and the time of their listing.
pub(super) type CachedListing = (Entries, SystemTime);

/// Also lists the directories that a tree only implies.
pub(crate) fn entries_of(tree: &Tree) -> Entries {
    let parents = tree.paths().flat_map(|path| path.match_indices('/').map(move |(at, _)| &path[..at]));
    let mut entries: Entries = parents.map(|dir| (dir.to_owned(), ("/".to_owned(), DIRECTORY_MODE))).collect();
    entries.extend(tree.attributes.directories.iter().map(|(path, mode)| (path.clone(), ("/".to_owned(), *mode))));
    entries.extend(tree.attributes.links.iter().map(|(path, target)| (path.clone(), (format!("->{target}"), 0))));
    for (path, file) in &tree.files {
        entries.insert(path.clone(), (file.id.to_string(), tree.mode_of(path, *file)));
    }
    entries
}

/// Identifies the jobs that have run the command of `spec` in the directory `project`.
pub(crate) fn producer_of(spec: &Spec, project: ObjectId) -> CacheKey {
    CacheKey::of(&(&spec.command, &spec.env, project))
}

/// Counts the file into which `results` has printed the table of an array among the outputs of that array.
pub fn note_printed_table(array: &Spec) {
    let Some(project) = array.files_in.get(PROJECT).filter(|_| array.sync && array.cache) else { return };
    let (Some(path), Ok(here)) = (redirected_to(1), std::env::current_dir()) else { return };
    let Some(name) = path.strip_prefix(&here).ok().and_then(Path::to_str) else { return };
    let Ok(file) = reference_of(&path) else { return };
    let entries = entries_of(&Tree { files: BTreeMap::from([(name.to_owned(), file)]), ..Tree::default() });
    let producer = producer_of(array, project.id);
    Ledger::of(&here).add(entries.iter().map(|(path, (content, _))| Fact::Output { producer, path, content }));
}

/// One or more submits of a command that have got the same directory.
#[derive(Debug, Serialize, Deserialize)]
struct Submit {
    /// Covers what the cache keys of all its tasks have in common, except for their files.
    command: CacheKey,
    project: FileRef,
    /// The entries of the project, and the other inputs that all tasks get.
    entries: Entries,
    /// There can be several, because a new row may need other quotes in the command.
    producers: BTreeSet<CacheKey>,
    /// The inputs of its tasks. A single job has an empty one.
    tasks: BTreeSet<String>,
}

impl Submit {
    /// The paths that differ in `now`, except for the outputs of this submit. `checkpoints` are never outputs.
    fn changes<'a>(
        &'a self,
        now: &'a Entries,
        checkpoints: &BTreeSet<String>,
        ledger: &Ledger,
    ) -> BTreeSet<&'a String> {
        let is_output = |path: &str| {
            let is_state = is_within(path, checkpoints);
            let Some((content, _)) = now.get(path).filter(|_| !is_state) else { return false };
            self.producers.iter().any(|&producer| ledger.has(&Fact::Output { producer, path, content }))
        };
        // An edit of the rules counts through the files that it adds or leaves out.
        let paths = now.keys().chain(self.entries.keys()).filter(|path| !Path::new(path).ends_with(OWN_FILE));
        paths.filter(|path| now.get(*path) != self.entries.get(*path) && !is_output(path)).collect()
    }
}

impl Stored {
    /// Gives the specs the directory of an earlier submit if that lets `--cache` reuse its tasks, or else names the files
    /// that prevent it. `typed` is the command before its placeholders got quotes.
    pub async fn continue_earlier_submit(
        &self,
        session: &Session,
        is_dry_run: bool,
        typed: &[String],
        specs: &mut [Spec],
    ) -> Result<(), Failure> {
        let (Some((entries, listed_at)), Some(&project)) = (&self.cached_listing, self.files_in.get(PROJECT)) else {
            return Ok(());
        };
        let commands: BTreeSet<CacheKey> = specs.iter().map(|spec| command_key(typed, spec)).collect();
        // A spec of `--file` can override the options.
        let follows_options = specs.iter().all(|spec| spec.cache && spec.files_in.get(PROJECT) == Some(&project));
        let (Some(&command), 1, true) = (commands.first(), commands.len(), follows_options) else { return Ok(()) };
        let mut new = Submit { command, project, entries: entries.clone(), producers: [].into(), tasks: [].into() };
        let mut checkpoints = BTreeSet::new();
        for spec in &*specs {
            for (name, file) in spec.files_in.iter().filter(|(name, _)| *name != PROJECT && !has_placeholder(name)) {
                new.entries.insert(name.clone(), (file.id.to_string(), 0));
            }
            let tasks = if spec.array.is_some() { tasks_in(spec.array.as_deref())? } else { vec![Default::default()] };
            for (number, input) in tasks {
                let of_task = |path: &String| plain_path(&fill_text(path, &input, &number.to_string()));
                checkpoints.extend(spec.checkpoint.iter().map(of_task));
                new.tasks.insert(input);
            }
        }

        let Some(file) = notes_file("synced") else {
            return Ok(());
        };
        let mut submits: Vec<Submit> = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        let ledger = Ledger::of(Path::new(TOP));
        let is_related = |old: &Submit| old.command == command && !old.tasks.is_disjoint(&new.tasks);
        let is_same = |old: &Submit| is_related(old) && old.changes(&new.entries, &checkpoints, &ledger).is_empty();
        if let Some(at) = submits.iter().position(is_same) {
            let mut old = submits.remove(at);
            let client = if is_dry_run { None } else { Some(with_short_lease(session.client()?)) };
            // The directory expires with its jobs, and then nothing could be reused anyway.
            if are_whole(client.as_ref(), [old.project].into(), UNIX_EPOCH).await? {
                old.tasks.append(&mut new.tasks);
                new = old;
            }
        } else if let Some(last) = submits.iter().find(|old| is_related(old)) {
            note_changed_files(&last.changes(&new.entries, &checkpoints, &ledger));
        }
        for spec in &mut *specs {
            spec.files_in.insert(PROJECT.to_owned(), new.project);
        }
        if !is_dry_run {
            ledger.set_time([Fact::Sent(new.project.id)], *listed_at);
            new.producers.extend(specs.iter().map(|spec| producer_of(spec, new.project.id)));
            submits.insert(0, new);
            submits.truncate(MAX_SUBMITS);
            // A command must also work without a state directory.
            let _ = private::replace(&file, &serde_json::to_vec(&submits)?);
        }
        Ok(())
    }
}

fn command_key(typed: &[String], spec: &Spec) -> CacheKey {
    // The specs of `--file` have their own commands.
    let command = if typed.is_empty() { spec.command.clone() } else { typed.to_vec() };
    let deciding = spec.with_only(|field| field.decides_result);
    CacheKey::of(&Spec { command, array: None, files_in: BTreeMap::new(), ..deciding })
}
