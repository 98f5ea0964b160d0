//! Refuses the submit or the read of a job whose working directory no node has, if its client asks for that check.
//!
//! A job that needs its directory moves on to a node that has it. So a client may give up that need only if all nodes lack it.

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use flockwork_model::array::{differs_between_tasks, fill_text};
use flockwork_model::call::LacksDirectory;
use flockwork_model::roster::Role;
use flockwork_model::spec::Spec;
use flockwork_model::timeouts::ANSWER_TIMEOUT;
use flockwork_views::CHECK_CWD_HEADER;

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// How long the check may delay a submit. After that time, the job is accepted. It is long enough for a silent member to be
/// found down, and ends before the client gives up.
const CHECK_TIMEOUT: Duration = Duration::from_secs(ANSWER_TIMEOUT.as_secs() * 3 / 4);

/// False if the client has not asked for the check.
pub(super) async fn is_on_no_node(app: &App, headers: &HeaderMap, spec: &Spec) -> bool {
    let Err(refusal) = check(app, headers, spec).await else { return false };
    refusal.status == StatusCode::CONFLICT && refusal.view.field.as_deref() == Some(CHECK_CWD_HEADER)
}

pub(super) async fn check(app: &App, headers: &HeaderMap, spec: &Spec) -> Result<(), ApiError> {
    let Some(value) = headers.get(CHECK_CWD_HEADER) else { return Ok(()) };
    if value != "true" {
        return Err(ApiError::invalid(CHECK_CWD_HEADER, "must be `true`, or be left out"));
    }
    spec.validate()?;
    let origin = super::origin::cwd_origin(headers)?.or_else(|| spec.cwd_origin.clone());
    let path = match &spec.cwd {
        Some(cwd) if spec.array.is_none() || spec.cwd_optional => Some(cwd.clone()),
        Some(cwd) => (!differs_between_tasks(cwd)).then(|| fill_text(cwd, "", "")),
        None => origin.as_ref().and_then(|origin| origin.path.clone()),
    };
    let Some(path) = path else { return Ok(()) };
    let is_restricted = Requester::current().role() != Some(Role::Admin);
    let question = LacksDirectory { path: path.clone(), is_restricted, origin };
    let calls = app.handle().calls()?;
    if tokio::time::timeout(CHECK_TIMEOUT, calls.all_lack_directory(question)).await == Ok(true) {
        return Err(ApiError::conflict(format!("no live node has the directory {path}"))
            .with_field(CHECK_CWD_HEADER)
            .with_hint("set cwd_optional, and leave out this header"));
    }
    Ok(())
}
