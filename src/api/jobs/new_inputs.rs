//! Replaces the input files of jobs that are retried.
//!
//! A node refuses two inputs at one path. So a stored directory loses the paths at which the new job has other inputs.

use std::collections::{BTreeMap, BTreeSet};

use crate::app::App;
use crate::http::errors::ApiError;
use flockwork_executor::FileStore;
use flockwork_model::file::{FileRef, MAX_INPUT_FILES, TOP, is_within, plain_path};
use flockwork_model::request::JobDraft;
use flockwork_model::spec::{Spec, SubmittedFrom};

/// The files that a request gives to all its new jobs.
#[derive(Debug)]
pub(super) struct NewInputs {
    files_in: BTreeMap<String, FileRef>,
    has_project: bool,
    /// Where the new files come from.
    from: Option<Box<SubmittedFrom>>,
    /// The stored directories that were made, by the whole directory and the paths that they lack.
    trimmed: BTreeMap<(FileRef, BTreeSet<String>), FileRef>,
}

impl NewInputs {
    pub(super) fn new(
        project: Option<FileRef>,
        mut files_in: BTreeMap<String, FileRef>,
        from: Option<Box<SubmittedFrom>>,
    ) -> Self {
        files_in.extend(project.map(|project| (format!("{TOP}/"), project)));
        Self { files_in, has_project: project.is_some(), from, trimmed: BTreeMap::new() }
    }

    /// Changes the drafts. A draft that cannot have the files becomes an error.
    pub(super) async fn give_to(mut self, app: &App, drafts: &mut [Result<JobDraft, ApiError>]) {
        if self.files_in.is_empty() {
            return;
        }
        for outcome in drafts {
            if let Ok(draft) = outcome
                && let Err(error) = self.change(app, &mut draft.spec).await
            {
                *outcome = Err(error);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn change(&mut self, app: &App, spec: &mut Spec) -> Result<(), ApiError> {
        let new_paths: BTreeSet<String> = self.files_in.keys().map(|name| plain_path(name)).collect();
        spec.files_in.retain(|name, _| !is_within(&plain_path(name), &new_paths));
        // A job with both old and new code stands for no commit.
        if self.has_project || spec.files_in.keys().all(|name| spec.data.contains(name)) {
            spec.submitted_from.clone_from(&self.from);
        } else {
            spec.forget_commit();
        }
        spec.files_in.extend(self.files_in.clone());
        let data: BTreeSet<String> = spec.data.iter().map(|name| plain_path(name)).collect();
        if let Some(path) = new_paths.iter().find(|path| !data.contains(*path) && is_within(path, &data)) {
            return Err(ApiError::invalid("files_in", format!("`{path}` is in a directory of `data`"))
                .with_hint("send that whole directory"));
        }
        spec.data = spec.files_in.keys().filter(|name| data.contains(&plain_path(name))).cloned().collect();
        if spec.cwd_optional {
            (spec.cwd, spec.cwd_optional, spec.cwd_origin) = (None, false, None);
        }
        if self.has_project {
            spec.submitter_env.clear();
        }
        spec.validate()?;
        let paths = paths_of(spec)?;
        for (name, directory) in &mut spec.files_in {
            let Some(dir) = name.strip_suffix('/') else { continue };
            let below = |path: &String| match dir {
                TOP => Some(path.clone()).filter(|path| path != TOP),
                _ => path.strip_prefix(name.as_str()).map(str::to_owned),
            };
            *directory = self.without(app, *directory, paths.iter().filter_map(below).collect()).await?;
        }
        Ok(())
    }

    /// Returns a stored directory that has all entries of `directory` except for these paths.
    async fn without(&mut self, app: &App, directory: FileRef, paths: BTreeSet<String>) -> Result<FileRef, ApiError> {
        let key = (directory, paths);
        if let Some(known) = if key.1.is_empty() { Some(&directory) } else { self.trimmed.get(&key) } {
            return Ok(*known);
        }
        let files = app.files();
        let Some(whole) = app.answer(files.contents(directory)).await? else { return Ok(directory) };
        let mut contents = (*whole).clone();
        contents.tree.remove_all(&key.1);
        let stored = if contents == *whole { directory } else { app.in_time(files.store_contents(&contents)).await? };
        self.trimmed.insert(key, stored);
        Ok(stored)
    }
}

/// The paths at which the job, or one of its tasks, has an entry of `files_in`.
fn paths_of(spec: &Spec) -> Result<BTreeSet<String>, ApiError> {
    let mut paths = BTreeSet::new();
    for name in spec.files_in.keys() {
        paths.extend(super::given_files::paths_of(spec, name)?);
        if paths.len() > MAX_INPUT_FILES {
            let message = format!("names more than {MAX_INPUT_FILES} paths for all tasks together");
            return Err(ApiError::invalid("files_in", message).with_hint("submit the tasks as a new job"));
        }
    }
    Ok(paths)
}
