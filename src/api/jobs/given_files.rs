//! Lists the files that a job was sent, at the paths at which it found them.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use flockwork_model::array::{fill_text, has_placeholder};
use flockwork_model::file::{TOP, Tree, plain_path};
use flockwork_model::job::Job;
use flockwork_model::spec::Spec;
use flockwork_model::stored::Contents;

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// Returns the entries of `files_in` as one directory. For an array, it has the inputs of all tasks.
pub(super) async fn of(app: &App, job: &Job) -> Result<Contents, ApiError> {
    let (id, spec) = (job.shown_id(), job.spec());
    if !Requester::current().sees_input_of(spec) {
        return Err(ApiError::forbidden(format!(
            "the inputs of job {id} are only for its submitter and administrators"
        )));
    }
    let mut all = Contents::default();
    for (name, file) in &spec.files_in {
        let directory = app.answer(app.files().contents(*file)).await.map_err(|error| match error.status {
            StatusCode::NOT_FOUND => error.with_hint(format!("no node in reach has the input `{name}` of job {id}")),
            _ => error,
        })?;
        for path in paths_of(spec, name)? {
            let entry = match &directory {
                None => Tree { files: [(path, *file)].into(), ..Tree::default() }.into(),
                Some(whole) if path == TOP => Contents::clone(whole),
                Some(whole) if name.ends_with('/') => whole.moved_below(&path),
                Some(whole) => whole.select(&path).unwrap_or_default(),
            };
            let conflict = |path| {
                ApiError::conflict(format!("the tasks of {id} got different files `{path}`"))
                    .with_hint(format!("name one task, as `{id}.N`"))
            };
            all.merge(&entry, &mut BTreeSet::new()).map_err(conflict)?;
            tokio::task::yield_now().await;
        }
    }
    Ok(all)
}

/// Returns the paths at which the job, or one of its tasks, has the entry `name` of `files_in`.
pub(super) fn paths_of(spec: &Spec, name: &str) -> Result<BTreeSet<String>, ApiError> {
    let Some(array) = spec.array.as_ref().filter(|_| has_placeholder(name)) else {
        return Ok([plain_path(name)].into());
    };
    Ok(array.tasks()?.iter().map(|(number, input)| plain_path(&fill_text(name, input, &number.to_string()))).collect())
}
