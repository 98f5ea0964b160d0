//! `JobList` selects jobs with filters, and reads them page by page.

use std::fmt::Display;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use flockwork_model::file::listed;
use flockwork_model::id::NodeId;
use flockwork_model::job::JobState;
use flockwork_model::timeouts::BUSY_RETRY_TIMEOUT;
use flockwork_views::{JobView, ListView, ShortJobView};
use serde::de::DeserializeOwned;

use super::call::Call;
use super::{Client, Request};
use crate::output::error::{Failure, Kind};
use crate::output::render::{joined, note, printable, warn};

/// The path of the list, which messages also give as an example for `curl`.
pub const JOBS_PATH: &str = "/v1/jobs";

/// The number of jobs on one page of a list.
pub const PAGE_SIZE: usize = 1_000;

/// `J` is the form of each job. A filter that gets `None` or false selects all jobs.
#[derive(Debug, Clone)]
#[must_use]
pub struct JobList<'a, J> {
    client: &'a Client,
    request: Request,
    needs_all: bool,
    form: PhantomData<J>,
}

impl Client {
    /// All jobs except tasks, newest first.
    pub fn jobs(&self) -> JobList<'_, JobView> {
        JobList {
            client: self,
            request: Request::get(JOBS_PATH).with_long_answer(),
            needs_all: false,
            form: PhantomData,
        }
    }

    /// The tasks of an array, the runs of a schedule, or the steps of a flow.
    pub fn tasks(&self, array: impl Display) -> JobList<'_, JobView> {
        self.jobs().with("array", Some(array))
    }
}

impl<'a> JobList<'a, JobView> {
    fn with<J>(self, name: &'static str, value: Option<impl ToString>) -> JobList<'a, J> {
        JobList {
            client: self.client,
            request: self.request.optional(name, value),
            needs_all: self.needs_all,
            form: PhantomData,
        }
    }

    pub fn in_state(self, state: impl Into<Option<JobState>>) -> Self {
        self.with("state", state.into().map(JobState::as_str))
    }

    pub fn named(self, pattern: Option<&str>) -> Self {
        self.with("name", pattern)
    }

    /// Takes the name literally.
    pub fn exact(self, is_exact: bool) -> Self {
        self.with("exact", is_exact.then_some(true))
    }

    pub fn on_node(self, node: Option<impl Display>) -> Self {
        self.with("node", node)
    }

    pub fn in_queue(self, queue: Option<&str>) -> Self {
        self.with("queue", queue)
    }

    pub(crate) fn in_group(self, group: &str) -> Self {
        self.with("group", Some(group))
    }

    pub fn mine(self, only_mine: bool) -> Self {
        self.with("mine", only_mine.then_some(true))
    }

    pub fn since(self, period: Option<Duration>) -> Self {
        self.with("since", period.as_ref().map(Duration::as_secs_f64))
    }

    pub fn of_user(self, user: Option<&str>) -> Self {
        self.with("user", user)
    }

    /// Counts the absent nodes that have the only copies of jobs as nodes that did not answer.
    pub(crate) fn needing_all(self, needs_all: bool) -> Self {
        Self { needs_all, ..self }
    }

    pub(crate) fn retries(self) -> Self {
        self.with("retry", Some(true))
    }

    /// The jobs that wait for others, and the retried steps of flows.
    pub(crate) fn dependent(self) -> Self {
        self.with("dependent", Some(true))
    }

    pub fn rows(self) -> JobList<'a, ShortJobView> {
        self.with("fields", Some("row"))
    }

    pub fn rows_with_usage(self) -> JobList<'a, ShortJobView> {
        self.with("fields", Some("usage"))
    }
}

impl<'a, J: DeserializeOwned + 'a> JobList<'a, J> {
    pub fn page(&self, limit: usize, cursor: Option<&str>) -> Call<'a, ListView<J>> {
        self.client.call(self.request.clone().query("limit", limit).optional("cursor", cursor))
    }

    /// Reads a page, and asks again for a while if busy nodes have not answered in time.
    pub async fn whole_page(&self, limit: usize, cursor: Option<&str>) -> Result<ListView<J>, Failure> {
        let deadline = Instant::now() + BUSY_RETRY_TIMEOUT;
        loop {
            let page = self.page(limit, cursor).await?;
            if page.missing.is_empty() || Instant::now() >= deadline {
                warn_of_absent_holders(&page);
                return Ok(page);
            }
        }
    }

    /// Reads all pages, and calls `take` for each job. Returns the nodes for whose jobs no node answered.
    pub async fn for_each(self, mut take: impl FnMut(J)) -> Result<Vec<NodeId>, Failure> {
        self.read_pages(&mut |page| {
            page.jobs.into_iter().for_each(&mut take);
            ControlFlow::Continue(())
        })
        .await
    }

    /// Calls `take` for each page, until it breaks. Is compiled once for each form of job, instead of once for each caller.
    pub async fn read_pages(
        self,
        take: &mut dyn FnMut(ListView<J>) -> ControlFlow<()>,
    ) -> Result<Vec<NodeId>, Failure> {
        let (mut missing, mut cursor) = (Vec::new(), None);
        loop {
            let mut page = self.whole_page(PAGE_SIZE, cursor.as_deref()).await?;
            if self.needs_all && page.partial && page.missing.is_empty() && page.absent.is_empty() {
                let message = "the node has not reached its cluster, so it may lack newer jobs";
                let hint = "use the whole id that the submit has printed; `flockwork status` says what is wrong";
                return Err(Failure::new(Kind::Unreachable, message).with_hint(hint));
            }
            missing.append(&mut page.missing);
            if self.needs_all {
                missing.extend(page.absent.iter().map(|holder| holder.node));
            }
            cursor.clone_from(&page.next_cursor);
            if take(page).is_break() || cursor.is_none() {
                missing.sort();
                missing.dedup();
                return Ok(missing);
            }
        }
    }
}

/// Warns once if nodes are away with the only copies of some jobs.
pub fn warn_of_absent_holders<J>(ListView { partial, missing, absent, .. }: &ListView<J>) {
    let mut names: Vec<String> = absent.iter().map(|holder| printable(&holder.name).into_owned()).collect();
    names.sort();
    if let Some(names) = listed(names, absent.len()) {
        warn(format!("the list is incomplete: it lacks any jobs that only these absent nodes have: {names}"));
    } else if *partial && missing.is_empty() {
        warn("the list is incomplete: the node has not reached its cluster; `flockwork status` says why".to_owned());
    }
}

/// Prints a note if a list of jobs is incomplete. `missing` are the nodes for whose jobs no node answered.
pub fn note_missing_jobs(missing: &[NodeId]) {
    if !missing.is_empty() {
        note(&format!("the list is incomplete: no node answered for the jobs of {}", joined(missing)));
    }
}
