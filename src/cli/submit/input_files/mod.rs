//! Stores the files of `--in` in the cluster, so that the job finds them in its working directory on any node.

mod places;
mod scan;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use flockwork::model::blob::Blob;
use flockwork::model::file::{
    DIRECTORY_MODE, FileContent, FileRef, MAX_INPUT_FILES, PIECE_BYTES, TOP, Tree, check_path, listed, plain_path,
};
use flockwork::model::spec::Spec;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::job_options::check;
use crate::cli::client::{Client, Request, RetrySafety};
use crate::cli::output::error::{Failure, Kind};
use crate::cli::output::render::{add_bar, note};
pub(crate) use places::Task;
use places::{Place, has_placeholder, path_below, places_of};
use scan::{Listing, too_large, unreadable};

/// The number of files that are sent at the same time.
const MAX_PARALLEL_FILES: usize = 8;

/// A value of `--in`: `PATH`, or `NAME=PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InputFile(String);

impl InputFile {
    pub(crate) fn is_for_each_task(&self) -> bool {
        has_placeholder(&self.0)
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
pub(crate) struct Stored {
    /// The field of the spec.
    pub(crate) files_in: BTreeMap<String, FileRef>,
    /// That field as version 0.2.0 wrote it. Its directories are not stored.
    pub(crate) without_attributes: BTreeMap<String, FileRef>,
}

/// Stores the files. A path with `{}` stands for one file or directory for
/// each of `tasks`. Nothing is sent unless all inputs can be read and are within the limits.
///
/// A `program` with a relative path is sent too, because the job starts in an empty directory. Without a client, nothing
/// is stored, and the result is the same. Relative paths begin at `base`, which is empty for the current directory.
pub(crate) async fn store(
    client: Option<&Client>,
    base: &Path,
    inputs: &[InputFile],
    program: Option<&str>,
    tasks: &[Task],
) -> Result<Stored, Failure> {
    let values: Vec<&str> = inputs.iter().map(|input| input.0.as_str()).collect();
    let mut places = places_of(base, &values, tasks)?;
    if let Some(program) = program.map(plain_path)
        && check_path("in", &program).is_ok()
        && base.join(&program).is_file()
        && !places.iter().any(|place| has_program(place, &program))
    {
        places.push(Place::Shared { path: base.join(&program), name: program });
    }
    let listings = places.into_iter().map(list).collect::<Result<Vec<_>, _>>()?;
    check_limits(&listings)?;
    for (_, _, listing) in &listings {
        warn_of("leaves out pipes, sockets and devices", &listing.left_out);
        warn_of("leaves out links to nothing, or to a directory above them", &listing.unfollowed);
        warn_of("sends the targets of links that leave their directory", &listing.followed);
    }
    let bar =
        progress_bar(listings.iter().flat_map(|(.., listing)| listing.files.values()).map(|file| file.size).sum());
    let mut trees: Vec<Tree> = listings.iter().map(|(.., listing)| listing.outline()).collect();
    let mut sending = Vec::new();
    for (tree, (.., listing)) in trees.iter_mut().zip(&listings) {
        for (file, upload) in tree.files.values_mut().zip(listing.files.values()) {
            let bar = &bar;
            sending.push(async move {
                *file = FileRef { executable: file.executable, ..send_file(client, &upload.path, bar).await? };
                Ok::<_, Failure>(())
            });
        }
    }
    stream::iter(sending).buffer_unordered(MAX_PARALLEL_FILES).try_collect::<()>().await?;
    let mut stored = Stored::default();
    for (tree, (name, form, listing)) in trees.into_iter().zip(listings) {
        let own_files = tree.files.iter().filter(|(path, _)| !listing.files[*path].is_behind_link);
        let own_files: BTreeMap<String, FileRef> = own_files.map(|(path, file)| (path.clone(), *file)).collect();
        let plain = match own_files.values().next() {
            Some(file) if form == Form::File => *file,
            _ => FileContent::Directory(own_files).reference(),
        };
        stored.without_attributes.insert(name.clone(), plain);
        // Only a directory has modes, so a private file is stored in one. The job finds it there by its fixed name.
        let is_private = || tree.paths_that_need_attributes().next().is_some() && !has_placeholder(&name);
        let file = match tree.files.values().next() {
            Some(file) if form == Form::File && !is_private() => *file,
            _ => send_tree(client, tree, form == Form::PerTask && !listing.directories.is_empty()).await?,
        };
        stored.files_in.insert(name, file);
    }
    bar.finish_and_clear();
    Ok(stored)
}

fn warn_of(what: &str, paths: &[PathBuf]) {
    if let Some(paths) = listed(paths.iter().map(|path| path.display().to_string()), paths.len()) {
        note(&format!("warning: --in {what}: {paths}"));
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

/// Returns the key of a place in `files_in`, and its local files.
fn list(place: Place) -> Result<(String, Form, Listing), Failure> {
    let mut listing = Listing::default();
    let (key, form) = match place {
        Place::Shared { name, path } if path.is_dir() => {
            listing.add(TOP, &path)?;
            (format!("{name}/"), Form::Directory)
        }
        Place::Shared { name, path } => {
            listing.add(&name, &path)?;
            (name, Form::File)
        }
        Place::PerTask { name, each } => {
            each.iter().try_for_each(|(name, path)| listing.add(name, path))?;
            (name, Form::PerTask)
        }
    };
    listing.check_size()?;
    Ok((key, form, listing))
}

/// Checks the limits for all inputs of a job together.
fn check_limits(listings: &[(String, Form, Listing)]) -> Result<(), Failure> {
    let shared = listings.iter().filter(|(_, form, _)| *form != Form::PerTask);
    let above = |name: &str| name.matches('/').count();
    let count: usize =
        shared.map(|(name, form, all)| all.count() + if *form == Form::File { 0 } else { above(name) }).sum();
    if count > MAX_INPUT_FILES {
        return Err(too_large(&format!("--in has {count} files and directories: a job may get {MAX_INPUT_FILES}")));
    }
    let no_content = FileContent::Pieces(Vec::new()).reference();
    let files_in = listings.iter().map(|(name, ..)| (name.clone(), no_content)).collect();
    check(&Spec { command: vec!["true".to_owned()], files_in, ..Spec::default() })
}

async fn send_file(client: Option<&Client>, path: &Path, bar: &ProgressBar) -> Result<FileRef, Failure> {
    match client {
        Some(client) => client.read(&Request::post("/v1/files", RetrySafety::Freely).file(path, bar.clone())).await,
        None => reference_of(path).map_err(|error| unreadable(path, &error)),
    }
}

/// Stores a directory. While the cluster has nodes of version 0.2.0, it stores only the files, with a warning. These nodes
/// cannot give each task a directory, so `has_task_directories` needs the attributes.
async fn send_tree(client: Option<&Client>, mut tree: Tree, has_task_directories: bool) -> Result<FileRef, Failure> {
    if has_task_directories {
        tree.attributes.directories.entry(TOP.to_owned()).or_insert(DIRECTORY_MODE);
    }
    let Some(client) = client else {
        return tree.reference().map_err(|invalid| Failure::usage(format!("--in: {invalid}")));
    };
    let post = async |body| client.read(&Request::post("/v1/directories", RetrySafety::Freely).json(&body)).await;
    if tree.attributes.is_empty() {
        return post(json!({"files": tree.files})).await;
    }
    match post(json!({"files": tree.files, "attributes": tree.attributes})).await {
        Err(refused) if matches!(refused.kind, Kind::Refused | Kind::Usage) => {
            // If the files alone are accepted, the attributes were the cause.
            let stored = post(json!({"files": tree.files})).await?;
            if has_task_directories {
                let message = "--in: a node of this cluster is too old to give each task a directory";
                return Err(Failure::new(Kind::Refused, message).with_hint("upgrade it first"));
            }
            let paths = || tree.paths_that_need_attributes().map(str::to_owned);
            if let Some(paths) = listed(paths(), paths().count()) {
                note(&format!(
                    "warning: --in: a node of this cluster is too old for links, empty directories and modes: {paths}"
                ));
            }
            Ok(stored)
        }
        stored => stored,
    }
}

/// The reference that the file will have when it is stored.
pub(crate) fn reference_of(path: &Path) -> std::io::Result<FileRef> {
    let mut file = std::fs::File::open(path)?;
    let mut pieces = Vec::new();
    loop {
        let mut bytes = Vec::new();
        (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut bytes)?;
        if bytes.is_empty() && !pieces.is_empty() {
            break;
        }
        pieces.push(FileContent::Piece(Blob::new(bytes).reference()).reference());
    }
    Ok(if pieces.len() == 1 { pieces[0] } else { FileContent::Pieces(pieces).reference() })
}

/// Shows how much of `bytes` was sent or received.
pub(crate) fn progress_bar(bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(bytes).with_style(style))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_files_in_several_directories_are_refused() {
        let listing = |number: usize| {
            let mut listing = Listing::default();
            listing.directories = (0..9_999).map(|name: u32| (name.to_string(), DIRECTORY_MODE)).collect();
            (format!("{number}/"), Form::Directory, listing)
        };
        let listings: Vec<_> = (0..11).map(listing).collect();
        assert!(check_limits(&listings[..10]).is_ok());
        assert!(check_limits(&listings).unwrap_err().message.contains("110000 files and directories"));
    }
}
