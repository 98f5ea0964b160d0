//! `Origin` copies the headers about the client of a submit into its specs, if all members can store them.

use std::time::Duration;

use axum::http::HeaderMap;

use flockwork_model::id::ObjectId;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::Spec;
use flockwork_model::work::names::{JOB_HEADER, OS_USER_HEADER};

use crate::app::App;
use crate::auth::requester::Requester;

/// The limit of Linux for the name of an OS user.
const MAX_OS_USER_BYTES: usize = 32;

/// A job that submits its successor makes an endless chain, and gossip carries it.
const MAX_SUBMITTERS: usize = 3;

/// How long the check of the submitting job may delay a submit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Origin<'a> {
    /// Only for a client without a token.
    os_user: Option<&'a str>,
    jobs: Vec<ObjectId>,
}

impl<'a> Origin<'a> {
    pub(super) async fn of(app: &App, headers: &'a HeaderMap) -> Self {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let os_user = header(OS_USER_HEADER)
            .filter(|user| (1..=MAX_OS_USER_BYTES).contains(&user.len()) && Requester::current().name().is_empty());
        match header(JOB_HEADER).and_then(|id| id.parse().ok()) {
            Some(job) => Self { os_user, jobs: with_submitters(app, job).await },
            None => Self { os_user, jobs: Vec::new() },
        }
    }

    pub(super) fn draft(&self, mut spec: Spec) -> JobDraft {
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
