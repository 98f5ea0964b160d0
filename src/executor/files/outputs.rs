//! Finds the files that a pod stores in the cluster: the matches of `files_out`, and the changes of a job with `sync`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::path::PathBuf;

use super::access::JobDir;
use super::changes::Snapshot;
use super::keep::{Keep, What};
use super::search::Outputs;
use super::work_dirs::WorkDir;
use crate::launch::temporary_dir;
use crate::pod::Pod;
use flockwork_io::file_version::{STAMP_TICK, Stamp};
use flockwork_io::index::Index;
use flockwork_model::file::is_within;
use flockwork_model::spec::Spec;

/// The files and links among the inputs that match `files_out`, as they were before the start.
///
/// These stamps pass from one release to the next, in the handover and in the manifest of a work directory.
pub(crate) type MatchingInputs = BTreeMap<String, Stamp>;

/// Notes the matches in `own`, before the pod starts. A job with `sync` has a [`Snapshot`] instead.
pub(super) async fn note_inputs(pod: &Pod, own: PathBuf, spec: &Spec) {
    if Keep::of(spec).what != What::Matches {
        return;
    }
    let patterns = spec.files_out.clone();
    let list = move |own: &JobDir| {
        let Index { files, links, .. } = own.find_matches(&patterns)?.index;
        if !files.is_empty() {
            std::thread::sleep(STAMP_TICK);
        }
        let mut inputs: MatchingInputs = files.into_iter().map(|(path, entry)| (path, entry.stamp())).collect();
        for path in links.into_keys() {
            let link = own.path.join(&path).symlink_metadata()?;
            inputs.insert(path, Stamp::of(&link));
        }
        Ok(inputs)
    };
    let _ = pod.matching_inputs.set(JobDir::of_node(own).run(list).await.unwrap_or_default());
}

/// Removes the files that are still as they came with the inputs.
pub(super) fn remove_inputs(index: &mut Index, inputs: &MatchingInputs) {
    index.files.retain(|path, entry| inputs.get(path) != Some(&entry.stamp()));
}

/// Searches the directories of a pod for the files to store. An earlier directory hides the files of a later one.
pub(super) async fn search(pod: &Pod) -> io::Result<Vec<Outputs>> {
    let (spec, keep) = (pod.spec(), pod.keep());
    let Some(dir) = directory_of(pod).filter(|_| keep.is_stored()) else { return Ok(Vec::new()) };
    let snapshot = match pod.work_dir_path().filter(|_| keep.what == What::Changes) {
        Some(work_dir) => Some(Snapshot::read(work_dir).await?),
        None => None,
    };
    let (tmp, patterns, of_project) = (fallback_dir(pod), spec.files_out.clone(), project_matches(pod));
    // A heuristic for `uv run` and `pixi run`, whose environment is only a means. `uv sync` asks for one.
    let has_run = spec.command.iter().any(|line| line.split_whitespace().any(|word| word == "run"));
    let runs_in_own_environment = spec.software.is_some() && has_run;
    let find = move |dir: &JobDir| {
        let mut all = dir.find_with_fallback(tmp, &patterns)?;
        let found = &mut all[0];
        let is_untouched = |(path, stamp): &(String, Stamp)| {
            let has_stamp = |file: io::Result<Metadata>| file.is_ok_and(|file| Stamp::of(&file) == *stamp);
            let path = dir.path.join(path);
            has_stamp(path.symlink_metadata()) || has_stamp(path.metadata())
        };
        let old = of_project.into_iter().filter(is_untouched).map(|(path, _)| path).collect();
        found.remove_untouched(&old, &patterns)?;
        if let Some(snapshot) = snapshot {
            snapshot.find_changes(found)?;
            if runs_in_own_environment {
                found.environments.retain(|dir| dir != ".venv" && dir != ".pixi");
            }
            found.leave_out_foreign();
        }
        Ok(all)
    };
    dir.run(find).await
}

/// The working directory of a pod. A rank that has not started has none.
pub(super) fn directory_of(pod: &Pod) -> Option<JobDir> {
    Some(JobDir::new(pod, &pod.work_dir_path().unwrap_or_default(), pod.facts.cwd.get()?.clone()))
}

pub(super) fn fallback_dir(pod: &Pod) -> Option<PathBuf> {
    pod.work_dir_path().filter(|_| temporary_dir::is_separate(pod.spec())).map(|dir| WorkDir::kept(dir).tmp())
}

/// The matches of `files_out` that came with the project, and not with another input.
///
/// A project has whatever lay in the user's directory, such as the result of an earlier run. Other inputs were named on purpose.
fn project_matches(pod: &Pod) -> MatchingInputs {
    let spec = pod.spec();
    let names = spec.files_in.keys().chain(spec.files_from.keys());
    let named: BTreeSet<String> = names.map(|name| name.trim_end_matches('/').to_owned()).collect();
    let mut matches =
        pod.matching_inputs.get().filter(|_| spec.files_in.contains_key("./")).cloned().unwrap_or_default();
    matches.retain(|path, _| !is_within(path, &named));
    matches
}

/// The files to store that the node may not read, and such directories that may hide some.
pub(crate) async fn unreadable(pod: &Pod) -> io::Result<Vec<PathBuf>> {
    let found = search(pod).await?;
    Ok(tokio::task::spawn_blocking(move || found.iter().flat_map(Outputs::unreadable).collect()).await?)
}
