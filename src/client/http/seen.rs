//! `Seen` remembers how far the jobs in earlier answers had come, and writes the header that keeps later answers as new.
//!
//! - A request names its own jobs, and their arrays and flows.
//! - The memory is bounded. The jobs that no answer or request has named for the longest time are dropped.

use std::collections::{BTreeMap, VecDeque};

use flockwork_model::array::TaskCounts;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::JobState;
use flockwork_views::{JobStage, MAX_SEEN_JOBS, SeenJobs, StepView, has_stored_steps};
use serde::Deserialize;

use super::job_list::JOBS_PATH;
use super::request::Request;

/// So many jobs are remembered at least, and twice as many at most. Each takes up to about 100 bytes.
const REMEMBERED_JOBS: usize = 200_000;

/// The number of the latest retries that a list of retries must have. The node reads each of them.
const REMEMBERED_RETRIES: usize = 8;

/// The common fields of the answers with one job or with several.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Answer {
    id: Option<ObjectId>,
    state: Option<JobState>,
    #[serde(rename = "final")]
    is_final: bool,
    array: Option<ObjectId>,
    flow: Option<ObjectId>,
    retry_of: Option<ObjectId>,
    tasks: Option<TaskCounts>,
    steps: Vec<StepView>,
    jobs: Vec<Answer>,
}

#[derive(Debug, Default)]
pub struct Seen {
    stages: RecentJobs<JobStage>,
    /// The flow of each step, a step of each flow, and the array of each task 0, which stands for all tasks.
    relatives: RecentJobs<ObjectId>,
    retries: VecDeque<ObjectId>,
}

impl Seen {
    pub(super) fn handle_answer(&mut self, request: &Request, body: &[u8]) {
        if request.is_only_printed || !request.path.starts_with(JOBS_PATH) || request.path.ends_with("/files") {
            return;
        }
        self.handle_jobs(body);
    }

    /// Takes the JSON of one job or of several.
    pub(crate) fn handle_jobs(&mut self, body: &[u8]) {
        // The caller reports an answer that cannot be read.
        let Ok(answer) = serde_json::from_slice::<Answer>(body) else { return };
        for job in answer.jobs.iter().chain([&answer]) {
            self.handle_job(job);
        }
        if let (Some(retry), Some(_)) = (answer.id, answer.retry_of)
            && !self.retries.contains(&retry)
        {
            self.retries.push_front(retry);
            self.retries.truncate(REMEMBERED_RETRIES);
        }
    }

    fn handle_job(&mut self, job: &Answer) {
        let (Some(id), Some(state)) = (job.id, job.state) else { return };
        self.raise(id, JobStage::of(state));
        // The answer to a submit does not say whether the job is an array.
        if job.array.is_none() {
            self.relatives.insert(id.of_task(0), id);
        }
        if let Some(flow) = job.flow {
            self.relatives.insert(flow, id);
        }
        for step in &job.steps {
            self.relatives.insert(step.id, id);
            if has_stored_steps(job.is_final, job.tasks) {
                self.raise(step.id, JobStage::Stored);
            }
        }
    }

    pub fn raise(&mut self, job: ObjectId, stage: JobStage) {
        let known = self.stages.get(job).unwrap_or(stage);
        self.stages.insert(job, stage.max(known));
    }

    /// Returns `None` if no answer has shown a job of the request.
    pub(super) fn header_for(&mut self, request: &Request) -> Option<SeenJobs> {
        let mut jobs: Vec<ObjectId> = request.named_jobs().filter_map(|name| self.resolve(name)).collect();
        if request.query.iter().any(|(name, _)| *name == "retry") {
            jobs.extend(&self.retries);
        }
        let mut seen = BTreeMap::new();
        for job in jobs {
            let first_task = ObjectId(job.0 - u128::from(job.task_number()));
            for id in [self.relatives.get(job), self.relatives.get(first_task), Some(job)].into_iter().flatten() {
                if let Some(stage) = self.stages.get(id)
                    && seen.len() < MAX_SEEN_JOBS
                {
                    seen.insert(id, stage);
                }
            }
        }
        if seen.is_empty() { None } else { Some(SeenJobs(seen)) }
    }

    fn resolve(&self, name: &str) -> Option<ObjectId> {
        let prefix: JobIdPrefix = name.parse().ok()?;
        let job = if prefix.low == prefix.high { prefix.low } else { self.stages.only_id_with(prefix)? };
        Some(prefix.task.map_or(job, |number| job.of_task(number)))
    }
}

/// A map that drops its older half when it is full. Each job is in one of the halves.
#[derive(Debug)]
struct RecentJobs<T> {
    newer: BTreeMap<ObjectId, T>,
    older: BTreeMap<ObjectId, T>,
}

impl<T> Default for RecentJobs<T> {
    fn default() -> Self {
        Self { newer: BTreeMap::new(), older: BTreeMap::new() }
    }
}

impl<T: Copy> RecentJobs<T> {
    fn insert(&mut self, job: ObjectId, value: T) {
        if self.newer.len() == REMEMBERED_JOBS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.older.remove(&job);
        self.newer.insert(job, value);
    }

    fn get(&mut self, job: ObjectId) -> Option<T> {
        if let Some(value) = self.older.remove(&job) {
            self.insert(job, value);
        }
        self.newer.get(&job).copied()
    }

    fn only_id_with(&self, JobIdPrefix { low, high, .. }: JobIdPrefix) -> Option<ObjectId> {
        let mut ids = self.newer.range(low..=high).chain(self.older.range(low..=high));
        let (first, _) = ids.next()?;
        ids.next().is_none().then_some(*first)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const JOB: ObjectId = ObjectId(0xabcd << 112);

    fn header_after(answers: &[Value], request: &Request) -> String {
        let mut seen = Seen::default();
        for answer in answers {
            seen.handle_answer(&Request::get(JOBS_PATH), answer.to_string().as_bytes());
        }
        seen.header_for(request).unwrap_or_default().to_string()
    }

    #[test]
    fn requests_about_tasks_name_the_furthest_stage_of_their_array() {
        let answers = [json!({"jobs": [{"id": JOB, "state": "failed"}]}), json!({"id": JOB, "state": "running"})];
        for request in [
            Request::get(format!("/v1/jobs/{}/logs", JOB.of_task(7))),
            Request::get("/v1/jobs/abcd.7"),
            Request::get(JOBS_PATH).query("array", JOB),
        ] {
            assert_eq!(header_after(&answers, &request), format!("ended={JOB}"), "{request:?}");
        }
        assert_eq!(header_after(&answers, &Request::get("/v1/jobs/abce")), "");
    }

    #[test]
    fn list_that_is_only_printed_is_not_remembered() {
        let mut list = Request::get(JOBS_PATH);
        list.is_only_printed = true;
        let mut seen = Seen::default();
        seen.handle_answer(&list, json!({"jobs": [{"id": JOB, "state": "failed"}]}).to_string().as_bytes());
        assert!(seen.header_for(&Request::get(format!("/v1/jobs/{JOB}"))).is_none());
    }

    #[test]
    fn steps_of_a_sealed_flow_may_have_expired() {
        let step = ObjectId(1);
        let header = |is_final: bool| {
            let tasks = TaskCounts { succeeded: 1, ..TaskCounts::default() };
            let steps = [StepView { name: "only".to_owned(), id: step }];
            let flow = json!({"id": JOB, "state": "succeeded", "final": is_final, "tasks": tasks, "steps": steps});
            header_after(&[flow], &Request::get(format!("/v1/jobs/{step}")))
        };
        assert_eq!(header(false), format!("stored={step}, succeeded={JOB}"));
        assert_eq!(header(true), format!("succeeded={JOB}"));
    }

    #[test]
    fn list_of_retries_must_have_a_retry_that_was_read() {
        let retry = json!({"id": JOB, "state": "pending", "retry_of": ObjectId(1)});
        assert_eq!(header_after(&[retry], &Request::get(JOBS_PATH).flag("retry", true)), format!("stored={JOB}"));
    }

    #[test]
    fn full_memory_drops_only_jobs_that_are_not_in_use() {
        let mut jobs = RecentJobs::default();
        jobs.insert(JOB, ());
        for number in 0..2 * REMEMBERED_JOBS as u128 {
            jobs.insert(ObjectId(number), ());
            assert!(number % 1_000 > 0 || jobs.get(JOB).is_some());
        }
        assert_eq!([jobs.get(JOB), jobs.get(ObjectId(0))], [Some(()), None]);
    }
}
