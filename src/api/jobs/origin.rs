//! `Origin` copies the headers about the client of a submit into its specs, if all members can store them.

use std::time::Duration;

use axum::http::HeaderMap;

use flockwork_model::features::MIN_FEATURE_LEVEL;
use flockwork_model::id::ObjectId;
use flockwork_model::member::Member;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::{CWD_ORIGIN_HEADER, CwdOrigin, Spec};
use flockwork_model::work::names::{JOB_HEADER, OS_USER_HEADER};

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// The limit of Linux for the name of an OS user.
const MAX_OS_USER_BYTES: usize = 32;

/// The feature level of the field `cwd_origin`.
const CWD_ORIGIN_LEVEL: u16 = 8;

/// Enough for two paths of the greatest length. Each job of the request stores a copy.
const MAX_CWD_ORIGIN_BYTES: usize = 10 << 10;

/// A job that submits its successor makes an endless chain, and gossip carries it.
const MAX_SUBMITTERS: usize = 3;

/// How long the check of the submitting job may delay a submit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Origin<'a> {
    /// Only for a client without a token.
    os_user: Option<&'a str>,
    jobs: Vec<ObjectId>,
    cwd: Option<Box<CwdOrigin>>,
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
        let mut cwd = cwd_origin(headers)?;
        cwd.take_if(|_| !can_store_cwd_origin(app));
        Ok(Self { os_user, jobs, cwd })
    }

    pub(super) fn draft(&self, mut spec: Spec) -> JobDraft {
        if spec.cwd_origin.is_none() {
            spec.cwd_origin.clone_from(&self.cwd);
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

/// An older member acts on no job with an unknown field. That also counts for one that is away and may return.
pub(super) fn can_store_cwd_origin(app: &App) -> bool {
    let is_older = |member: &Member| (MIN_FEATURE_LEVEL..CWD_ORIGIN_LEVEL).contains(&member.info.feature_level);
    !app.handle().snapshot().view.values().any(is_older)
}

pub(super) fn cwd_origin(headers: &HeaderMap) -> Result<Option<Box<CwdOrigin>>, ApiError> {
    let Some(value) = headers.get(CWD_ORIGIN_HEADER) else { return Ok(None) };
    if value.len() > MAX_CWD_ORIGIN_BYTES {
        return Err(ApiError::invalid(CWD_ORIGIN_HEADER, format!("must have at most {MAX_CWD_ORIGIN_BYTES} bytes")));
    }
    serde_json::from_slice(value.as_bytes())
        .map_err(|error| ApiError::invalid(CWD_ORIGIN_HEADER, format!("must be a `CwdOrigin` as JSON: {error}")))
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
