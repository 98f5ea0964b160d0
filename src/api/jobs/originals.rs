//! Says what a job with `sync` got at the paths that it has changed. A client replaces a local file only if it is still that.

use axum::http::StatusCode;
use flockwork_model::file::{DELETED_FILE, TOP, Tree, usual_mode};
use flockwork_model::spec::Spec;
use flockwork_views::OriginalsView;
use futures_util::TryStreamExt;

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// Returns `None` for other jobs, and for a requester who may not see the ids of the inputs.
pub(super) async fn of(app: &App, spec: &Spec, changed: &Tree) -> Result<Option<OriginalsView>, ApiError> {
    if !spec.sync || changed.entries() == 0 || !Requester::current().sees_input_of(spec) {
        return Ok(None);
    }
    match read(app, spec, changed).await {
        // The results must stay readable if the inputs are lost. The client then takes each changed file for a conflict.
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        read => read.map(Some),
    }
}

async fn read(app: &App, spec: &Spec, changed: &Tree) -> Result<OriginalsView, ApiError> {
    let deleted = deleted_in(app, changed).await?;
    let paths = || changed.paths().chain(deleted.split_terminator('\0'));
    let directories = deleted.split('\0').filter_map(|path| path.strip_suffix('/')).map(str::to_owned).collect();
    let mut originals = OriginalsView { directories, ..OriginalsView::default() };
    for (name, stored) in &spec.files_in {
        // Data can have a million files, and seldom changes.
        if spec.data.contains(name) && paths().all(|path| path_in_input(name, path).is_none()) {
            continue;
        }
        let Some(contents) = app.answer(app.files().contents_with_any_times(*stored)).await? else {
            originals.files.extend(paths().any(|path| path == name).then(|| (name.clone(), *stored)));
            continue;
        };
        for path in paths() {
            let Some(inner) = path_in_input(name, path) else { continue };
            let Tree { files, attributes } = &contents.tree;
            originals.files.extend(files.get(inner).map(|file| (path.to_owned(), *file)));
            originals.modes.extend(attributes.modes.get(inner).map(|mode| (path.to_owned(), *mode)));
            originals.links.extend(attributes.links.get(inner).map(|target| (path.to_owned(), target.clone())));
        }
    }
    // The job got its data read-only. That is no change of the mode which the local file should follow.
    let is_data = |path: &str| spec.data.iter().any(|name| path_in_input(name, path).is_some());
    let data = originals.files.iter().filter(|(path, _)| is_data(path));
    originals.modes.extend(data.map(|(path, file)| (path.clone(), usual_mode(*file) & 0o555)));
    Ok(originals)
}

async fn deleted_in(app: &App, changed: &Tree) -> Result<String, ApiError> {
    let Some(list) = changed.files.get(DELETED_FILE) else { return Ok(String::new()) };
    let parts: Vec<_> = super::files::content_of(app, *list, None, 0).await?.try_collect().await?;
    Ok(String::from_utf8_lossy(&parts.concat()).into_owned())
}

/// The path in the stored directory of the input `name` that the job has at `path`.
fn path_in_input<'a>(name: &str, path: &'a str) -> Option<&'a str> {
    match name.strip_suffix('/') {
        Some(TOP) => Some(path),
        Some(_) => path.strip_prefix(name),
        None => std::path::Path::new(path).starts_with(name).then_some(path),
    }
}
