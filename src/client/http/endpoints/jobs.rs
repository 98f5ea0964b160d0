//! The endpoints that submit, read and change jobs.

use std::fmt::Display;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::spec::{CWD_ORIGIN_HEADER, CwdOrigin, SUBMITTED_FROM_HEADER, Spec, SubmittedFrom};
use flockwork_model::time::duration;
use flockwork_model::work::names::{JOB_HEADER, OS_USER_HEADER};
use flockwork_views::{
    BulkView, CHECK_CWD_HEADER, CancelledView, ExplanationView, JobView, QueuesView, ServicesView, SharesView,
    SubmittedView, TopView, UsageHistoryView, short_id,
};
use reqwest::header::HeaderValue;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::http::RetrySafety::{Freely, OnlyIfUnsent};
use crate::http::call::{Call, Download};
use crate::http::{Client, Request};
use crate::settings::os_user;
use crate::settings::state::enclosing_job;

/// Where this command runs. A submit sets it, and requests before that have no origin.
pub static SUBMITTED_FROM: OnceCell<Option<SubmittedFrom>> = OnceCell::const_new();

/// How long a node may take to answer a request that can be about many jobs.
const BULK_TIMEOUT: Duration = Duration::from_secs(60);

const ADVICE_IF_MANY_ARE_LOST: &str =
    "some jobs may exist: see `flockwork ps`. With --key, a repeated submit creates none twice";

impl<T> Call<'_, T> {
    /// Says that the jobs of a submit start in the current directory, if there is an `origin`. If the directory
    /// `is_required`, the submit is refused if no node has it.
    pub fn starting_in(mut self, origin: Option<&CwdOrigin>, is_required: bool) -> Self {
        self.request = with_json_header(self.request, CWD_ORIGIN_HEADER, origin);
        if is_required {
            self.request = self.request.header(CHECK_CWD_HEADER, true);
        }
        self
    }
}

impl Client {
    /// The spec or the call needs a key, because the request may be sent twice.
    pub fn submit(&self, spec: &Spec) -> Call<'_, SubmittedView> {
        self.call(submit_request(spec, advice_if_lost(spec)))
    }

    /// Each spec needs a key.
    pub fn submit_many(&self, specs: &[Spec]) -> Call<'_, BulkView> {
        self.call(submit_request(&specs, ADVICE_IF_MANY_ARE_LOST.to_owned()))
    }

    pub fn job(&self, job: impl Display) -> Call<'_, JobView> {
        self.call(Request::get(format!("/v1/jobs/{job}")))
    }

    /// Like [`job`](Self::job), but refused if no node has the job's directory.
    pub(crate) fn job_checking_cwd(&self, job: impl Display) -> Call<'_, JobView> {
        self.call(Request::get(format!("/v1/jobs/{job}")).header(CHECK_CWD_HEADER, true))
    }

    /// One long poll: the node answers at the end of the job, or after `timeout`.
    pub(crate) fn poll_job(&self, job: ObjectId, timeout: Duration) -> Call<'_, JobView> {
        self.call(Request::get(format!("/v1/jobs/{job}/wait")).query("timeout", timeout.as_secs_f64()))
    }

    pub fn explain(&self, job: impl Display) -> Call<'_, ExplanationView> {
        self.call(Request::get(format!("/v1/jobs/{job}/explain")))
    }

    pub fn locate(&self, job: impl Display) -> Call<'_, Value> {
        self.call(Request::get(format!("/v1/jobs/{job}/where")))
    }

    pub fn cancel(&self, job: impl Display, reason: Option<&str>) -> Call<'_, JobView> {
        self.call(Request::delete(format!("/v1/jobs/{job}"), Freely).optional("reason", reason))
    }

    pub fn cancel_many(&self, jobs: &[String], reason: Option<&str>, skip_running: bool) -> Call<'_, CancelledView> {
        let mut body = json!({"jobs": jobs, "reason": reason});
        if skip_running {
            body["skip_running"] = true.into();
        }
        self.call(Request::post("/v1/jobs/cancel", Freely).json(&body)).within(BULK_TIMEOUT)
    }

    pub fn retry(&self, job: impl Display, key: &str) -> Call<'_, SubmittedView> {
        self.call(from_here(Request::post(format!("/v1/jobs/{job}/retry"), Freely))).with_key(key).patient()
    }

    /// `body` has the jobs, and the changes for all of them. With one key, each job is retried only once.
    pub fn retry_many(&self, body: &Value, key: &str) -> Call<'_, BulkView> {
        self.call(from_here(Request::post("/v1/jobs/retry", Freely)).json(body)).with_key(key).patient()
    }

    pub fn update(&self, job: impl Display, values: &Value) -> Call<'_, JobView> {
        self.call(Request::post(format!("/v1/jobs/{job}/update"), Freely).json(values))
    }

    pub fn set_paused(&self, job: impl Display, is_paused: bool) -> Call<'_, JobView> {
        self.call(Request::post(format!("/v1/jobs/{job}/{}", if is_paused { "pause" } else { "resume" }), Freely))
    }

    /// Starts a run of a schedule, and returns the run. A repeated request would start a second one.
    pub fn trigger(&self, schedule: impl Display) -> Call<'_, JobView> {
        self.call(Request::post(format!("/v1/jobs/{schedule}/trigger"), OnlyIfUnsent))
    }

    /// Ends a schedule after its present runs.
    pub fn retire(&self, schedule: ObjectId, reason: &str) -> Call<'_, Value> {
        self.call(Request::post(format!("/v1/jobs/{schedule}/retire"), Freely).query("reason", reason))
    }

    pub fn queues(&self) -> Call<'_, QueuesView> {
        self.call(Request::get("/v1/queues"))
    }

    pub fn usage(&self, period: Duration) -> Call<'_, UsageHistoryView> {
        self.call(Request::get("/v1/usage").query("since", format!("{}ms", period.as_millis())))
    }

    pub fn shares(&self) -> Call<'_, SharesView> {
        self.call(Request::get("/v1/shares"))
    }

    pub fn top(&self, job: Option<ObjectId>, node: Option<&str>) -> Call<'_, TopView> {
        self.call(Request::get("/v1/top").optional("job", job).optional("node", node))
    }

    pub fn services(&self, name: Option<&str>) -> Call<'_, ServicesView> {
        self.call(services_request(name))
    }

    /// Each line is a [`ServicesView`].
    pub fn follow_services(&self, name: Option<&str>) -> Download<'_> {
        self.download(services_request(name).flag("follow", true))
    }
}

/// The key and the queue of a job decide the digits of its id that commands print.
fn advice_if_lost(spec: &Spec) -> String {
    let Some(key) = &spec.key else { return ADVICE_IF_MANY_ARE_LOST.to_owned() };
    let id = short_id(spec.in_its_queue(ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), &[0; 32])));
    format!("the job may exist: see `flockwork job {id}`. With `--key {key}`, a repeated submit creates no second one")
}

fn submit_request(body: &impl Serialize, advice_if_lost: String) -> Request {
    let mut request = from_here(Request::post("/v1/jobs", Freely)).json_without_jobs(body).patient();
    request.advice_if_lost = Some(advice_if_lost);
    let user = os_user::user();
    if HeaderValue::from_str(&user).is_ok() {
        request = request.header(OS_USER_HEADER, user);
    }
    if let Some(job) = enclosing_job() {
        request = request.header(JOB_HEADER, job);
    }
    request
}

fn from_here(request: Request) -> Request {
    with_json_header(request, SUBMITTED_FROM_HEADER, SUBMITTED_FROM.get().and_then(Option::as_ref))
}

fn with_json_header(request: Request, name: &'static str, value: Option<&impl Serialize>) -> Request {
    let Some(json) = value.and_then(|value| serde_json::to_string(value).ok()) else { return request };
    // JSON allows the character DEL in a path, but a header does not.
    request.header(name, json.replace('\x7f', "\\u007f"))
}

fn services_request(name: Option<&str>) -> Request {
    match name {
        Some(name) => Request::get(format!("/v1/services/{name}")),
        None => Request::get("/v1/services"),
    }
}

/// Returns a time limit as the HTTP interface takes it.
pub fn limit_as_json(limit: Option<Duration>) -> Value {
    limit.map(duration::format).into()
}
