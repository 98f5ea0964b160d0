//! Stores the files of `--in`, `--data` and `--project` in the cluster, so that the job finds them on any node.
//!
//! Each path of the job has one source. `--data` takes its paths out of the directories of `--in`, and both take theirs
//! out of the project.

mod bundle;
mod cached_sync;
pub mod client_project;
mod deletions;
mod directory;
mod git;
pub mod git_command;
mod hash_index;
pub mod hook_scripts;
mod ignore_rules;
pub mod leases;
mod ledger;
mod patching;
mod places;
mod project;
mod python_project;
mod scan;
mod secrets;
mod shared_upload;
pub mod sources;
mod task_inputs;
pub(crate) mod temporary_names;
mod turn;
mod undecided;
mod untidy_lines;
mod upload;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::spec_check::check;
use flockwork_model::array::Array;
use flockwork_model::file::{FileContent, FileRef, TOP, check_path, is_within, listed, plain_path};
use flockwork_model::spec::Spec;
use flockwork_model::stored::MAX_JOB_PATHS;

use self::directory::{send_tree, store_files};
pub(crate) use bundle::{Bundle, cache_dir_for};
pub use cached_sync::note_printed_table;
pub(crate) use cached_sync::{entries_of, producer_of};
pub(crate) use deletions::Deletions;
pub(crate) use ledger::{Fact, Ledger};
pub use places::Task;
use places::{Place, has_placeholder, path_below, places_of};
pub use project::{PROJECT, Project, ProjectKind, StoredProject, TakenOut};
use scan::{Listing, too_large};
pub use task_inputs::{SharedInputs, TaskInputs};
pub use turn::{Turn, Turns};
pub(crate) use upload::{file_of, reference_of};
pub use written::{Written, notes_file, redirected_to};

/// A value of `--in` or `--data`: `PATH`, or `NAME=PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InputFile(String);

impl InputFile {
    pub fn is_for_each_task(&self) -> bool {
        has_placeholder(&self.0)
    }

    /// The value as it was typed.
    pub fn text_mut(&mut self) -> &mut String {
        &mut self.0
    }
}

impl FromStr for InputFile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() { Err("it must name a file or a directory".to_owned()) } else { Ok(Self(text.to_owned())) }
    }
}

/// How a job finds its input in what is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    File,
    Directory,
    /// A directory from which each task takes its own entry.
    PerTask,
}

/// The inputs of a job, after they were stored.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// The field of the spec.
    pub files_in: BTreeMap<String, FileRef>,
    /// The field `data` of the spec.
    pub data: BTreeSet<String>,
    project_files: usize,
    cached_listing: Option<cached_sync::CachedListing>,
}

impl Stored {
    /// Warns if the copies of the project for so many tasks will take longer than most work. `remedy` names an option.
    pub fn warn_of_copies(&self, tasks: usize, remedy: &str) {
        const MANY_FILES: usize = 200_000;
        const MANY_BYTES: u64 = 20 << 30;
        let bytes = self.files_in.get(PROJECT).map_or(0, |project| project.size) * tasks as u64;
        let files = self.project_files * tasks;
        if tasks > 1 && (files > MANY_FILES || bytes > MANY_BYTES) {
            let amount = project::amount_text(files, bytes);
            note(&format!(
                "warning: --sync copies the directory for each of {tasks} tasks, {amount} in all; use {remedy} to \
                 give each task only its own file, or --data for files that they only read"
            ));
        }
    }
}

/// The local files of `--in` and `--data`. All of them can be read and are within the limits.
#[derive(Debug)]
pub struct LocalInputs {
    /// Each with its key in `files_in`.
    listings: Vec<(String, Form, Listing)>,
    /// The keys that belong to `--data`.
    data: BTreeSet<String>,
    places: Vec<Place>,
    taken_out: TakenOut,
}

impl LocalInputs {
    /// Lists the files. A path with `{}` stands for one file or directory for each of `tasks`. Relative paths begin at
    /// `base`, which is empty for the current directory.
    pub fn scan(base: &Path, inputs: &[InputFile], data: &[InputFile], tasks: &[Task]) -> Result<Self, Failure> {
        let places_of = |values: &[InputFile]| {
            places_of(base, &values.iter().map(|value| value.0.as_str()).collect::<Vec<_>>(), tasks)
        };
        let of_data = |failure| of_option("--data", failure);
        let (inputs, data) = (places_of(inputs)?, places_of(data).map_err(of_data)?);
        let names_of = |places: &[Place]| -> BTreeSet<String> {
            places.iter().flat_map(Place::entries).map(|(name, _)| name.clone()).collect()
        };
        let (input_names, data_names) = (names_of(&inputs), names_of(&data));
        if data_names.contains(TOP) {
            return Err(Failure::usage("--data: the working directory of a job cannot be read-only")
                .with_hint("give the directory a name: --data NAME=PATH"));
        }
        if let Some(name) = input_names.iter().find(|name| is_within(name, &data_names)) {
            return Err(Failure::usage(format!("--in: `{name}` is a path of --data, which is read-only"))
                .with_hint("give one of them another name: --in NAME=PATH"));
        }
        let mut listings = Vec::new();
        for place in &data {
            listings.push(list(place, &BTreeSet::new(), &listings).map_err(of_data)?);
        }
        let keys = listings.iter().map(|(key, ..)| key.clone()).collect();
        for place in &inputs {
            listings.push(list(place, &data_names, &listings)?);
        }
        check_limits(&listings)?;
        // The source of `--data NAME=PATH` is large, and the job knows it by the other name.
        let renamed = data.iter().flat_map(Place::entries).filter(|(name, path)| !path.ends_with(name));
        let local = renamed.map(|(_, path)| path.clone()).collect();
        let taken_out =
            TakenOut { inputs: &input_names | &data_names, local, files: files_in(&listings), as_before: false };
        Ok(Self { listings, data: keys, places: inputs.into_iter().chain(data).collect(), taken_out })
    }

    /// The paths that a project leaves to these inputs.
    pub fn taken_out(&self) -> &TakenOut {
        &self.taken_out
    }

    /// Adds a program with a relative path, because the job starts in a directory of its own. Does nothing if there is no
    /// such file, or the job gets it anyway.
    pub fn add_program(&mut self, base: &Path, program: &str, project: Option<&Project>) -> Result<(), Failure> {
        let name = plain_path(program);
        if check_path("in", &name).is_ok()
            && base.join(&name).is_file()
            && self.listings.iter().all(|(key, ..)| *key != name)
            && !self.places.iter().any(|place| has_program(place, &name))
            && !project.is_some_and(|project| project.has(&name))
        {
            self.listings.push(list(
                &Place::Shared { path: base.join(&name), name },
                &BTreeSet::new(),
                &self.listings,
            )?);
        }
        check_limits(&self.listings)
    }

    /// Stores the files. Without a client, nothing is stored, and the result is the same.
    pub async fn store(&self, client: Option<&Client>) -> Result<Stored, Failure> {
        for (key, _, listing) in &self.listings {
            warn_of_entries(if self.data.contains(key) { "--data" } else { "--in" }, listing);
        }
        let uploaded =
            store_files(client, &self.listings.iter().map(|(.., listing)| listing).collect::<Vec<_>>()).await?;
        let mut stored = Stored { data: self.data.clone(), ..Stored::default() };
        for ((name, form, listing), (mut contents, _)) in self.listings.iter().zip(uploaded) {
            if stored.data.contains(name) {
                contents.times.clear();
            }
            let tree = &contents.tree;
            // Only a directory has modes, so a private file is stored in one. The job finds it there by its fixed name.
            let is_private = || tree.paths_that_need_attributes().next().is_some() && !has_placeholder(name);
            let file = match tree.files.values().next() {
                Some(file) if *form == Form::File && !is_private() => leases::remember(client, *file),
                _ => {
                    send_tree(client, contents, *form == Form::PerTask && !listing.index.directories.is_empty()).await?
                }
            };
            stored.files_in.insert(name.clone(), file);
        }
        Ok(stored)
    }

    /// Stores the files, and the project beside them. Repeats that if the removal of a job has freed a part meanwhile.
    pub async fn store_with(&self, client: Option<&Client>, project: Option<&Project>) -> Result<Stored, Failure> {
        let since = SystemTime::now();
        let stored = self.store_once(client, project).await?;
        if leases::are_whole(client, stored.files_in.values().copied().collect(), since).await? {
            return Ok(stored);
        }
        if self.listings.iter().any(|(.., listing)| listing.index.files.values().any(|file| file.is_pipe)) {
            let message = "a job with the same files was removed during the upload, and a pipe cannot be read twice";
            return Err(Failure::new(Kind::Refused, message).with_hint("try again"));
        }
        self.store_once(client, project).await
    }

    async fn store_once(&self, client: Option<&Client>, project: Option<&Project>) -> Result<Stored, Failure> {
        let mut stored = self.store(client).await?;
        if let Some(project) = project {
            let (directory, listing) = project.store_whole(client).await?;
            stored.files_in.insert(PROJECT.to_owned(), directory);
            stored.cached_listing = listing;
            stored.project_files = project.file_count();
        }
        Ok(stored)
    }
}

/// The numbers and inputs of the tasks in the field `array` of a spec. There are none if the field is absent.
pub fn tasks_in(array: Option<&Array>) -> Result<Vec<Task>, Failure> {
    let Some(array) = array else { return Ok(Vec::new()) };
    let tasks = array.tasks().map_err(|invalid| Failure::usage(invalid.to_string()))?;
    Ok(tasks.into_iter().map(|(number, input)| (number, input.into_owned())).collect())
}

/// Makes an error about `--in` one about another option.
fn of_option(option: &str, failure: Failure) -> Failure {
    let renamed = |text: String| text.replace("--in ", &format!("{option} ")).replace("--in:", &format!("{option}:"));
    Failure { message: renamed(failure.message), hint: failure.hint.map(renamed), ..failure }
}

/// Warns of the entries that the job does not get as they are.
fn warn_of_entries(option: &str, listing: &Listing) {
    for (what, paths) in [
        ("leaves out pipes, sockets and devices", &listing.left_out),
        ("leaves out links to nothing, or to a directory above them", &listing.unfollowed),
        ("leaves out the data directory of a node, because it has the node's private key", &listing.node_dirs),
        ("sends the targets of links that leave their directory", &listing.followed),
    ] {
        if let Some(paths) = listed(paths.iter().map(|path: &PathBuf| path.display().to_string()), paths.len()) {
            note(&format!("warning: {option} {what}: {paths}"));
        }
    }
}

/// Whether the job gets something at the path of its program from this place.
fn has_program(place: &Place, program: &str) -> bool {
    match place {
        Place::Shared { name, path } => {
            path_below(program, name).is_some_and(|rest| name != TOP || path.join(rest).exists())
        }
        Place::PerTask { each, .. } => each.contains_key(program) || each.contains_key(TOP),
    }
}

/// Returns the key of a place in `files_in`, and its local files. `skipped` are paths of the job that it leaves out.
fn list(
    place: &Place,
    skipped: &BTreeSet<String>,
    earlier: &[(String, Form, Listing)],
) -> Result<(String, Form, Listing), Failure> {
    let mut listing = Listing::default();
    listing.earlier_files = files_in(earlier);
    let (key, form) = match place {
        Place::Shared { name, path } if path.is_dir() => {
            let below = skipped.iter().filter_map(|skipped| path_below(skipped, name)?.to_str());
            listing.skipped = below.map(str::to_owned).collect();
            listing.add(TOP, path)?;
            (format!("{name}/"), Form::Directory)
        }
        Place::Shared { name, path } => {
            listing.add(name, path)?;
            (name.clone(), Form::File)
        }
        Place::PerTask { name, each } => {
            listing.skipped.clone_from(skipped);
            each.iter().try_for_each(|(name, path)| listing.add(name, path))?;
            (name.clone(), Form::PerTask)
        }
    };
    listing.check_size()?;
    Ok((key, form, listing))
}

fn files_in(listings: &[(String, Form, Listing)]) -> usize {
    listings.iter().map(|(.., listing)| listing.file_count()).sum()
}

/// Checks the limits for all inputs of a job together.
fn check_limits(listings: &[(String, Form, Listing)]) -> Result<(), Failure> {
    let shared = listings.iter().filter(|(_, form, _)| *form != Form::PerTask);
    let above = |name: &str| name.matches('/').count();
    let count: usize =
        shared.map(|(name, form, all)| all.count() + if *form == Form::File { 0 } else { above(name) }).sum();
    if count > MAX_JOB_PATHS {
        return Err(too_large(&format!("--in has {count} files and directories: a job may get {MAX_JOB_PATHS}")));
    }
    let no_content = FileContent::Pieces(Vec::new()).reference();
    let files_in = listings.iter().map(|(name, ..)| (name.clone(), no_content)).collect();
    check(&Spec { command: vec!["true".to_owned()], files_in, ..Spec::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::file::DIRECTORY_MODE;

    #[test]
    fn too_many_files_in_several_directories_are_refused() {
        let listing = |number: usize| {
            let mut listing = Listing::default();
            listing.index.directories =
                (0..399).map(|name: u32| (format!("{name}{}", "/a".repeat(499)), DIRECTORY_MODE)).collect();
            (format!("{number}/"), Form::Directory, listing)
        };
        let listings: Vec<_> = (0..11).map(listing).collect();
        assert!(check_limits(&listings[..10]).is_ok());
        assert!(check_limits(&listings).unwrap_err().message.contains("2194511 files and directories"));
    }
}
