//! `WorkReader` reads the records of a [`Work`] for the API, the executor, exports and expiry.

mod collecting;
mod keeping;

use futures_util::{StreamExt, stream};

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::request::{ErrorCode, JobFilter, RequestError};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::MAX_LIST_RECORDS;
use flockwork_model::work::{Fact, Need, Reach, Row, Search, Work};

use crate::handle::Handle;

pub(crate) use self::collecting::collect_in_background;
pub use self::collecting::{collect, collect_result};
pub(crate) use self::keeping::keep_all_hourly;
pub use self::keeping::{MAX_JOBS_PER_CALL, NewRetries, keep_records};

/// The number of records that are read at the same time.
const MAX_PARALLEL_READS: usize = 16;

/// Remembers what it has read, so it serves one request.
#[derive(Debug)]
pub struct WorkReader {
    handle: Handle,
    search: Search,
    is_complete: bool,
}

impl WorkReader {
    pub fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), search: Search::default(), is_complete: true }
    }

    /// # Errors
    /// No node has answered for a part of a list, so retries or tasks may be missing.
    pub fn check_complete(&self) -> Result<(), RequestError> {
        if self.is_complete {
            return Ok(());
        }
        Err(RequestError::new(ErrorCode::Unavailable, "no node answered for some tasks or retries of the job"))
    }

    /// Reads the work of a job, without tasks.
    ///
    /// # Errors
    /// A record or a list cannot be read.
    pub async fn members(&mut self, job: &Job, reach: Reach) -> Result<Work, RequestError> {
        self.search.handle_job(job.id, Some(Fact::of(job, self.handle.retention())));
        self.members_by_id(job.id, reach).await
    }

    /// Reads the work of a job with all tasks, and shows `visit` each task.
    ///
    /// # Errors
    /// As [`members`](Self::members).
    pub async fn with_tasks(
        &mut self,
        job: &Job,
        reach: Reach,
        visit: &mut (dyn FnMut(&Job) + Send),
    ) -> Result<Work, RequestError> {
        let mut work = self.members(job, reach).await?;
        self.add_tasks(&mut work, visit).await?;
        Ok(work)
    }

    /// Reads only the row of a task or a single job.
    ///
    /// # Errors
    /// As [`members`](Self::members).
    pub async fn row(&mut self, job: &Job) -> Result<Option<Row>, RequestError> {
        let mut work = self.members(job, Reach::Retries).await?;
        let Some(number) = work.number_of(job.id) else { return Ok(work.row(None)) };
        for array in work.arrays() {
            if let Some(task) = read_fact(&self.handle, array.of_task(number)).await? {
                work.add_task(task);
            }
        }
        Ok(work.row(Some(number)))
    }

    /// Reads the row of a schedule's run. Returns `None` for a flow, which has no files of its own.
    pub(crate) async fn row_of_run(&mut self, run: Fact) -> Result<Option<Row>, RequestError> {
        if !run.steps().is_empty() {
            return Ok(None);
        }
        let id = run.id;
        self.search.handle_job(id, Some(run));
        Ok(self.members_by_id(id, Reach::Retries).await?.row(None))
    }

    /// Shows `visit` the tasks of an array, or the runs of a schedule.
    pub(crate) async fn for_each_task(
        &mut self,
        parent: ObjectId,
        visit: &mut (dyn FnMut(&Job) + Send),
    ) -> Result<(), RequestError> {
        self.list(JobFilter { array: Some(parent), ..JobFilter::default() }, Timestamp(0), visit).await
    }

    async fn members_by_id(&mut self, job: ObjectId, reach: Reach) -> Result<Work, RequestError> {
        loop {
            match self.search.work_of(&[job], reach) {
                Ok(work) => return Ok(work),
                Err(Need::Jobs(ids)) => {
                    let handle = &self.handle;
                    let reading = stream::iter(ids).map(|id| async move { (id, read_fact(handle, id).await) });
                    let mut facts = reading.buffer_unordered(MAX_PARALLEL_READS);
                    while let Some((id, fact)) = facts.next().await {
                        self.search.handle_job(id, fact?);
                    }
                }
                Err(Need::Group(group)) => {
                    let mut arrays = Vec::new();
                    let mut note = |job: &Job| {
                        if job.spec().group().as_ref() == Some(&group) {
                            arrays.push(job.id);
                        }
                    };
                    self.list(JobFilter::default(), Timestamp(0), &mut note).await?;
                    self.search.handle_group(group, arrays);
                }
                Err(Need::Retries(since)) => _ = self.read_retries(since).await?,
            }
        }
    }

    async fn add_tasks(&mut self, work: &mut Work, visit: &mut (dyn FnMut(&Job) + Send)) -> Result<(), RequestError> {
        let retention = self.handle.retention();
        for array in work.arrays() {
            let mut add = |task: &Job| {
                work.add_task(Fact::of(task, retention));
                visit(task);
            };
            self.for_each_task(array, &mut add).await?;
        }
        Ok(())
    }

    /// Returns the retries of all jobs from a time on.
    async fn read_retries(&mut self, since: Timestamp) -> Result<Vec<ObjectId>, RequestError> {
        let (filter, mut links) = (JobFilter { dependent: true, ..JobFilter::default() }, Vec::new());
        self.list(filter, since, &mut |job| links.extend(job.submission.retry_of.map(|old| (old, job.id)))).await?;
        self.search.handle_retries(since, links.iter().copied());
        Ok(links.into_iter().map(|(_, retry)| retry).collect())
    }

    async fn list(
        &mut self,
        filter: JobFilter,
        since: Timestamp,
        visit: &mut (dyn FnMut(&Job) + Send),
    ) -> Result<(), RequestError> {
        let mut after = None;
        loop {
            let page = self.handle.list_with_retries(filter.clone(), after, MAX_LIST_RECORDS as u32).await?;
            self.is_complete &= page.missing.is_empty();
            for record in &page.records {
                visit(record);
            }
            after = page.next();
            if after.is_none_or(|next| next.submitted_at < since) {
                return Ok(());
            }
        }
    }
}

async fn read_fact(handle: &Handle, job: ObjectId) -> Result<Option<Fact>, RequestError> {
    match handle.job(job.into()).await {
        Err(error) if error.code == ErrorCode::NotFound => Ok(None),
        found => Ok(Some(Fact::of(&found?.record, handle.retention()))),
    }
}
