//! `Works` reads jobs together with their retries for the commands.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::work::{Fact, Graph, Need, Parts, Reach, Row, Search, Tasks, Work};
use flockwork_views::{JobView, ShortJobView, short_id};
use futures_util::{StreamExt, stream};

use crate::http::Client;
use crate::http::job_list::{JobList, PAGE_SIZE};
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// The number of jobs that are read at the same time.
const MAX_PARALLEL_READS: usize = 8;

/// A command waits at most this long for a note about a retry.
const NOTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Remembers the jobs that it has read.
#[derive(Debug)]
pub struct Works<'a> {
    pub client: &'a Client,
    search: Search,
    jobs: BTreeMap<ObjectId, JobView>,
    /// The failures for jobs and tasks that were left out. `None` if such a failure ends the read.
    gaps: Option<RefCell<Vec<Failure>>>,
}

impl<'a> Works<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self { client, search: Search::default(), jobs: BTreeMap::new(), gaps: None }
    }

    /// Until [`take_gaps`](Self::take_gaps), reads go on without the jobs and tasks for which no node answers.
    pub fn accept_gaps(&mut self) {
        self.gaps = Some(RefCell::default());
    }

    pub fn take_gaps(&mut self) -> Vec<Failure> {
        self.gaps.take().unwrap_or_default().into_inner()
    }

    fn handle_gap(&self, failure: Failure) -> Result<(), Failure> {
        let Some(gaps) = &self.gaps else { return Err(failure) };
        gaps.borrow_mut().push(failure);
        Ok(())
    }

    /// Calls `take` for each task of an array, or each run of a schedule.
    pub async fn for_each_task(&self, array: ObjectId, take: impl FnMut(JobView)) -> Result<(), Failure> {
        if self.client.tasks(array).for_each(take).await?.is_empty() {
            return Ok(());
        }
        self.handle_gap(Failure::new(Kind::Unreachable, format!("no node answered for some tasks of {array}")))
    }

    /// Returns a member of a work that was read.
    pub fn job(&self, id: ObjectId) -> Option<&JobView> {
        self.jobs.get(&id)
    }

    /// Reads the work of a job, without tasks.
    pub async fn members(&mut self, job: &JobView, reach: Reach) -> Result<Work, Failure> {
        let (client, named) = (self.client, job.id);
        self.add(job.clone());
        loop {
            match self.search.work_of(&[named], reach) {
                Ok(work) => return Ok(work),
                Err(Need::Jobs(ids)) => {
                    let reading = stream::iter(ids).map(async |id| (id, client.job(id).await));
                    let mut answers = reading.buffer_unordered(MAX_PARALLEL_READS);
                    while let Some((id, answer)) = answers.next().await {
                        match answer {
                            Err(failure) if failure.kind == Kind::NotFound => self.search.handle_job(id, None),
                            Err(failure) if failure.kind == Kind::Unreachable => {
                                self.handle_gap(failure)?;
                                self.search.handle_job(id, None);
                            }
                            job => self.add(job?),
                        }
                    }
                }
                Err(Need::Group(group)) => {
                    let arrays = self.list(client.jobs().in_group(&group), Timestamp(0)).await?;
                    self.search.handle_group(group, arrays.iter().map(|array| array.id).collect());
                }
                Err(Need::Retries(since)) => {
                    let jobs = self.list(client.jobs().retries(), since).await?;
                    self.search.handle_retries(since, jobs.iter().filter_map(|job| Some((job.retry_of?, job.id))));
                }
            }
        }
    }

    /// Adds all tasks to a work, and returns them.
    pub async fn add_tasks(&self, work: &mut Work) -> Result<BTreeMap<ObjectId, JobView>, Failure> {
        let mut all = BTreeMap::new();
        for array in work.arrays() {
            let mut tasks = Vec::new();
            self.for_each_task(array, |task| tasks.push(task)).await?;
            for task in tasks {
                let fact = fact_of(&task);
                all.insert(fact.id, task);
                work.add_task(fact);
            }
        }
        Ok(all)
    }

    /// Reads the row with this number in the work of a job.
    pub(crate) async fn row(&mut self, job: &JobView, number: u32) -> Result<Option<Row>, Failure> {
        let mut work = self.members(job, Reach::Retries).await?;
        for array in work.arrays() {
            match self.client.job(format!("{array}.{number}")).await {
                Err(failure) if failure.kind == Kind::NotFound => {}
                task => work.add_task(fact_of(&task?)),
            }
        }
        Ok(work.row(Some(number)))
    }

    /// Adds a step with its retries to a graph, or a flow without its steps.
    pub(crate) async fn add_to(&mut self, graph: &mut Graph, job: &JobView) -> Result<(), Failure> {
        if !job.steps.is_empty() {
            graph.add_flow(fact_of(job));
            return Ok(());
        }
        let mut work = self.members(job, Reach::Retries).await?;
        if work.members().len() > 1 {
            self.add_tasks(&mut work).await?;
        }
        graph.add_step(fact_of(job), &work);
        Ok(())
    }

    /// Whether a step or a flow has succeeded, with its retries.
    pub async fn has_succeeded(&mut self, job: &JobView) -> Result<bool, Failure> {
        if job.state == JobState::Succeeded {
            return Ok(true);
        }
        let mut graph = Graph::default();
        self.members(job, Reach::Retries).await?;
        for id in Vec::from_iter(job.steps.iter().map(|step| step.id).chain([job.id])) {
            if let Some(part) = self.job(id).cloned() {
                self.add_to(&mut graph, &part).await?;
            }
        }
        Ok(graph.has_succeeded(job.id))
    }

    /// Returns the job whose files count for a schedule's run: the run itself, or a retry that has ended.
    pub async fn counted_run(&mut self, run: JobView) -> Result<JobView, Failure> {
        let row = self.members(&run, Reach::Retries).await?.row(None);
        let counted = row.and_then(|row| self.job(row.for_reader(run.id, run.state).job)).cloned();
        Ok(counted.unwrap_or(run))
    }

    /// Whether retries have done all tasks that did not succeed in this ended array.
    pub async fn is_repaired(&mut self, array: &JobView) -> Result<bool, Failure> {
        let mut work = self.members(array, Reach::Retries).await?;
        if work.members().len() < 2 {
            return Ok(false);
        }
        self.add_tasks(&mut work).await?;
        Ok(work.open_tasks(array.id).is_empty())
    }

    /// Reads a list at least back to the time `since`. Without a retry that it lacks, an old result would count.
    async fn list(&self, list: JobList<'_, JobView>, since: Timestamp) -> Result<Vec<ShortJobView>, Failure> {
        let (list, mut jobs, mut cursor) = (list.rows(), Vec::new(), None);
        loop {
            let page = list.whole_page(PAGE_SIZE, cursor.as_deref()).await?;
            if !page.missing.is_empty() {
                let message = "some nodes did not answer, so a retry or an array of this work may be missing";
                self.handle_gap(Failure::new(Kind::Unreachable, message).with_hint("try again"))?;
            }
            jobs.extend(page.jobs);
            match page.next_cursor.filter(|_| jobs.last().is_none_or(|job| job.submitted_at >= since)) {
                Some(next) => cursor = Some(next),
                None => return Ok(jobs),
            }
        }
    }

    fn add(&mut self, job: JobView) {
        let fact = fact_of(&job);
        self.jobs.insert(fact.id, job);
        self.search.handle_job(fact.id, Some(fact));
    }
}

/// Returns a sentence that names the newest retry of an ended job. It is only advice, so an error gives `None`.
pub async fn newer_retry_text(client: &Client, job: &JobView) -> Option<String> {
    if !job.state.is_terminal() || !job.steps.is_empty() {
        return None;
    }
    let mut works = Works::new(client);
    if let Some((array, number)) = job.array.zip(job.number) {
        let read_row = async { works.row(&client.job(array).await.ok()?, number).await.ok()? };
        if let Ok(Some(row)) = tokio::time::timeout(NOTE_TIMEOUT, read_row).await
            && let newest = row.newest()
            && newest.job != job.id
        {
            let (whole, state) = (newest.shown_id(), newest.state.as_str());
            let id = whole.split_once('.').map_or_else(|| short_id(&whole), |(id, task)| short_id(id) + "." + task);
            return Some(format!("{} has a newer retry: {id} ({state})", job.short_id()));
        }
    }
    let work = tokio::time::timeout(NOTE_TIMEOUT, works.members(job, Reach::Retries)).await.ok()?.ok()?;
    let retry = work.newer_retry(job.id)?;
    // The state of an array says little about one of its tasks.
    let whole = if matches!(retry.parts, Parts::Tasks(_)) && !job.is_array() { "the whole array: " } else { "" };
    let id = short_id(retry.id);
    Some(format!("{} has a newer retry: {id} ({whole}{})", job.short_id(), retry.state.as_str()))
}

pub async fn note_newer_retry(client: &Client, job: &JobView) {
    if let Some(text) = newer_retry_text(client, job).await {
        note(&text);
    }
}

/// Leaves out dates and checkpoints, about which only nodes decide.
pub(crate) fn fact_of(job: &JobView) -> Fact {
    let parts = if let Some(array) = job.spec.array.as_ref().filter(|_| job.is_array()) {
        Parts::Tasks(Tasks {
            numbers: array.numbers().into_iter().flatten().collect(),
            have_all_succeeded: job.tasks.is_some_and(|counts| counts.succeeded == counts.total()),
            ..Tasks::default()
        })
    } else if job.steps.is_empty() {
        Parts::None
    } else {
        Parts::Steps(job.steps.iter().map(|step| step.id).collect())
    };
    Fact {
        retry_of: job.retry_of,
        task_of: job.array,
        flow: job.flow,
        group: job.group.clone().filter(|_| job.flow.is_none()),
        after: job.spec.after.iter().map(|after| (after.job, after.condition)).collect(),
        is_skipped: job.skipped,
        parts,
        is_removed: job.removed,
        has_replaced_result: job.has_replaced_result(),
        ..Fact::new(job.id, job.state, job.submitted_at)
    }
}
