//! `Origin` copies the headers about the client of a submit into its specs.

use std::time::Duration;

use axum::http::HeaderMap;
use serde::de::DeserializeOwned;

use flockwork_model::id::ObjectId;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::{CWD_ORIGIN_HEADER, CwdOrigin, SUBMITTED_FROM_HEADER, Spec, SubmittedFrom};
use flockwork_model::work::names::{JOB_HEADER, OS_USER_HEADER};

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// The limit of Linux for the name of an OS user.
const MAX_OS_USER_BYTES: usize = 32;

/// Enough for two paths of the greatest length. Each job of the request stores a copy.
const MAX_HEADER_BYTES: usize = 10 << 10;

/// A job that submits its successor makes an endless chain, and gossip carries it.
const MAX_SUBMITTERS: usize = 3;

/// How long the check of the submitting job may delay a submit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Origin<'a> {
    /// Only for a client without a token.
    os_user: Option<&'a str>,
    jobs: Vec<ObjectId>,
    cwd: Option<Box<CwdOrigin>>,
    from: Option<Box<SubmittedFrom>>,
}

impl<'a> Origin<'a> {
    pub(super) async fn of(app: &App, headers: &'a HeaderMap) -> Result<Self, ApiError> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let os_user = header(OS_USER_HEADER)
            .filter(|user| (1..=MAX_OS_USER_BYTES).contains(&user.len()) && Requester::current().name().is_empty());
        let jobs = match header(JOB_HEADER).and_then(|id| id.parse().ok()) {
            Some(job) => with_submitters(app, job).await,
            None => Vec::new(),
        };
        Ok(Self { os_user, jobs, cwd: cwd_origin(headers)?, from: submitted_from(headers)? })
    }

    pub(super) fn draft(&self, mut spec: Spec) -> JobDraft {
        if spec.cwd_origin.is_none() {
            spec.cwd_origin.clone_from(&self.cwd);
        }
        if self.from.is_some() {
            spec.submitted_from.clone_from(&self.from);
        }
        // Only names need the OS user, so other jobs do without its bytes.
        spec.submitter_os_user =
            self.os_user.filter(|_| spec.name.is_some() || !spec.steps.is_empty()).map(str::to_owned);
        // No job waits for the runs of a schedule.
        let jobs = if spec.schedule.is_none() { self.jobs.as_slice() } else { &[] };
        spec.submitter_jobs = if spec.steps.is_empty() { jobs.to_vec() } else { Vec::new() };
        for step in &mut spec.steps {
            step.spec.submitter_jobs = jobs.to_vec();
        }
        JobDraft { spec, retry_of: None }
    }
}

pub(super) fn cwd_origin(headers: &HeaderMap) -> Result<Option<Box<CwdOrigin>>, ApiError> {
    json_header(headers, CWD_ORIGIN_HEADER, "CwdOrigin")
}

pub(super) fn submitted_from(headers: &HeaderMap) -> Result<Option<Box<SubmittedFrom>>, ApiError> {
    json_header(headers, SUBMITTED_FROM_HEADER, "SubmittedFrom")
}

/// A retry without input files runs the code that its directory has today. Only a client in that directory knows the commit.
pub(super) fn renew_commit(retry: &mut Spec, client: Option<&SubmittedFrom>) {
    if !retry.files_in.is_empty() {
        return;
    }
    retry.forget_commit();
    if let (Some(old), Some(client)) = (&mut retry.submitted_from, client)
        && old.directory == client.directory
    {
        client.clone_into(old);
    }
}

fn json_header<T: DeserializeOwned>(headers: &HeaderMap, name: &str, schema: &str) -> Result<Option<T>, ApiError> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    if value.len() > MAX_HEADER_BYTES {
        return Err(ApiError::invalid(name, format!("must have at most {MAX_HEADER_BYTES} bytes")));
    }
    serde_json::from_slice(value.as_bytes())
        .map_err(|error| ApiError::invalid(name, format!("must be a `{schema}` as JSON: {error}")))
}

/// Returns the job and its submitters, if it is the sender's. With the id of a colleague's job, a user could pass any hold.
async fn with_submitters(app: &App, job: ObjectId) -> Vec<ObjectId> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, app.job(job.into())).await.ok().and_then(Result::ok);
    let spec = found.as_ref().map(|found| found.record.spec());
    if !Requester::current().owns_jobs_of(spec.and_then(|spec| spec.submitted_by.as_ref())) {
        return Vec::new();
    }
    let earlier = spec.map(|spec| spec.submitter_jobs.clone()).unwrap_or_default();
    std::iter::once(job).chain(earlier).take(MAX_SUBMITTERS).collect()
}
