//! Checks the stored files that new specs name in `files_in`, so that a job is refused instead of failing later.
//!
//! A spec is refused only if the answer is certain. If a node is away or slow, the job is accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use crate::app::App;
use crate::http::errors::ApiError;
use flockwork_model::array::has_placeholder;
use flockwork_model::file::{FileRef, TOP, count_with_directories};
use flockwork_model::request::ErrorCode;
use flockwork_model::spec::Spec;
use flockwork_model::stored::{Contents, MAX_JOB_PATHS, Purpose};
use flockwork_node::files::ClusterFiles;

/// How long the check may delay a submit.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The number of files that are looked up at the same time. Each can be a directory of some MiB.
const MAX_LOOKUPS: usize = 8;

/// The result of the lookup for an entry of `files_in`.
#[derive(Debug, Clone, Copy)]
enum Input {
    Missing,
    /// The job gets at least this many files and directories.
    Paths(usize),
}

/// Checks for each spec that its input files exist, and that they are not too many. Looks up each entry once.
pub(crate) async fn check<'a>(app: &App, specs: impl Iterator<Item = &'a Spec> + Clone) -> Vec<Result<(), ApiError>> {
    let entries: BTreeSet<(String, FileRef)> =
        specs.clone().flat_map(|spec| &spec.files_in).map(|(path, file)| (path.clone(), *file)).collect();
    let files = &app.files();
    // Lookups wait for nodes that are away, and a submit must stay fast in a network partition.
    let lookups = stream::iter(entries).map(|(path, file)| async move {
        let input = if files.are_holders_alive(file) { look_up(files, &path, file).await } else { Input::Paths(0) };
        ((path, file), input)
    });
    let found: BTreeMap<(String, FileRef), Input> =
        lookups.buffer_unordered(MAX_LOOKUPS).take_until(tokio::time::sleep(TIMEOUT)).collect().await;
    specs.map(|spec| check_spec(spec, &found)).collect()
}

async fn look_up(files: &ClusterFiles, path: &str, file: FileRef) -> Input {
    // Otherwise `flockwork rm` of another job could free the file before this job is stored.
    let promised = async {
        files.promise(file, TIMEOUT * 3, Purpose::SUBMIT).await?;
        files.listed(file).await
    };
    match promised.await {
        Ok(None) => Input::Paths(count_with_directories([path])),
        Ok(Some(tree)) => Input::Paths(match path.strip_suffix('/') {
            Some(TOP) => paths_in(&tree),
            Some(dir) => count_with_directories([dir]) + paths_in(&tree),
            None if has_placeholder(path) => 0,
            None => tree.select(path).map_or(0, |own| paths_in(&own)),
        }),
        Err(error) if error.code == ErrorCode::NotFound && files.is_surely_missing(file).await => Input::Missing,
        Err(_) => Input::Paths(0),
    }
}

fn paths_in(contents: &Contents) -> usize {
    count_with_directories(contents.tree.paths())
}

fn check_spec(spec: &Spec, found: &BTreeMap<(String, FileRef), Input>) -> Result<(), ApiError> {
    let mut count = 0;
    for (path, file) in &spec.files_in {
        match found.get(&(path.clone(), *file)) {
            Some(Input::Missing) => {
                return Err(ApiError::invalid("files_in", format!("there is no stored file {} for `{path}`", file.id))
                    .with_hint("store it with POST /v1/files; a file that no job uses is kept for a day"));
            }
            Some(Input::Paths(paths)) => count += paths,
            None => {}
        }
    }
    if count > MAX_JOB_PATHS {
        let message = format!("has {count} files and directories: a job may get {MAX_JOB_PATHS}");
        return Err(ApiError::invalid("files_in", message).with_hint("store an archive instead"));
    }
    Ok(())
}
