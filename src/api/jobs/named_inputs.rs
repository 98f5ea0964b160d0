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
use flockwork_model::request::ErrorCause;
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

type InputsByPath = BTreeMap<String, Input>;

/// Checks for each spec that its input files exist, and that they are not too many. Looks up each file once.
pub(crate) async fn check<'a>(app: &App, specs: impl Iterator<Item = &'a Spec> + Clone) -> Vec<Result<(), ApiError>> {
    let mut paths_of: BTreeMap<FileRef, BTreeSet<String>> = BTreeMap::new();
    for (path, file) in specs.clone().flat_map(|spec| &spec.files_in) {
        paths_of.entry(*file).or_default().insert(path.clone());
    }
    let files = &app.files();
    // Lookups wait for nodes that are away, and a submit must stay fast in a network partition.
    let lookups = stream::iter(paths_of).map(|(file, paths)| async move {
        (file, if files.are_holders_alive(file) { look_up(files, file, paths).await } else { InputsByPath::new() })
    });
    let found: BTreeMap<FileRef, InputsByPath> =
        lookups.buffer_unordered(MAX_LOOKUPS).take_until(tokio::time::sleep(TIMEOUT)).collect().await;
    specs.map(|spec| check_spec(spec, &found)).collect()
}

async fn look_up(files: &ClusterFiles, file: FileRef, paths: BTreeSet<String>) -> InputsByPath {
    // Otherwise `flockwork rm` of another job could free the file before this job is stored.
    let promised = async {
        files.promise(file, TIMEOUT * 2, Purpose::SUBMIT).await?;
        files.listed(file).await
    };
    let tree = match promised.await {
        Ok(tree) => tree,
        Err(error) if error.code == ErrorCode::NotFound && files.is_surely_missing(file).await => {
            return paths.into_iter().map(|path| (path, Input::Missing)).collect();
        }
        Err(_) => return InputsByPath::new(),
    };
    let whole = tree.as_deref().map_or(0, paths_in);
    let mut inputs = InputsByPath::new();
    for path in paths {
        let count = match (&tree, path.strip_suffix('/')) {
            (None, _) => count_with_directories([path.as_str()]),
            (Some(_), Some(TOP)) => whole,
            (Some(_), Some(dir)) => count_with_directories([dir]) + whole,
            (Some(_), None) if has_placeholder(&path) => 0,
            (Some(tree), None) => {
                // A selection can take long, and the timeout must be able to end the lookup.
                tokio::task::yield_now().await;
                tree.select(&path).map_or(0, |own| paths_in(&own))
            }
        };
        inputs.insert(path, Input::Paths(count));
    }
    inputs
}

fn paths_in(contents: &Contents) -> usize {
    count_with_directories(contents.tree.paths())
}

fn check_spec(spec: &Spec, found: &BTreeMap<FileRef, InputsByPath>) -> Result<(), ApiError> {
    let mut count = 0;
    for (path, file) in &spec.files_in {
        match found.get(file).and_then(|inputs| inputs.get(path)) {
            Some(Input::Missing) => {
                return Err(ApiError::invalid("files_in", format!("there is no stored file {} for `{path}`", file.id))
                    .with_cause(ErrorCause::NoStoredFile)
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
