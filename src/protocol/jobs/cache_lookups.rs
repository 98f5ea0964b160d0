//! `CacheLookups` decides for an owner whether a due job with `cache` runs, or reuses the attempt of an equal job.
//!
//! 1. Some inputs have an id that changes although their content stays: the files of another job, and the part of a stored
//!    directory that one task gets. The owner reads these records, and stores a hash of the contents in the job.
//!    The hash also covers the [`Origins`] of the other jobs for which the job waits.
//! 2. The owner asks all owners for the keys of its due jobs. One question is open at a time, so many jobs share the next.
//! 3. A job without an answer runs. So a node that is away costs work, and never gives a wrong result.
//!
//! Nothing here is stored. The next owner asks again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_model::array::has_placeholder;
use flockwork_model::file::{ATTRIBUTES_FILE, FileContent, FileRef, TOP};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{CacheKey, EqualJob, Job, JobState};
use flockwork_model::kind::Kind;
use flockwork_model::request::{MAX_CACHE_KEYS, Request, Response};
use flockwork_model::time::Timestamp;
use flockwork_model::work::Origins;

/// So many inputs stay in memory between the tasks that need them. Each can have some MiB.
const MAX_IDLE_INPUTS: usize = 8;

/// The due jobs of this owner that may reuse an attempt.
#[derive(Debug, Default)]
pub struct CacheLookups {
    /// The jobs that wait for `inputs`.
    reading: BTreeSet<ObjectId>,
    inputs: BTreeMap<ObjectId, Input>,
    /// The jobs whose inputs were read. An attempt that ended before this time had other files of an array.
    inputs_made_at: BTreeMap<ObjectId, Timestamp>,
    unasked: BTreeMap<ObjectId, CacheKey>,
    /// The jobs of the open question, if there is one.
    asked: Option<BTreeMap<ObjectId, CacheKey>>,
    /// The jobs for which no equal one was found.
    missed: BTreeSet<ObjectId>,
}

/// The knowledge about a record that jobs name as input.
#[derive(Debug)]
enum Input {
    /// The record was requested for these jobs.
    Requested(BTreeSet<ObjectId>),
    Directory(Arc<Job>),
    Ended(EndedJob),
    /// Only the id stands for the content.
    Opaque,
}

#[derive(Debug)]
struct EndedJob {
    record: Arc<Job>,
    /// A hash of the files that the job has left, if its id need not stand for them.
    files: Option<CacheKey>,
    origins: Origins,
}

/// The next step for a due job.
#[derive(Debug, PartialEq)]
pub enum CacheStep {
    /// Place the job.
    Run,
    /// Request these records, if there are any, and decide again after an answer.
    Wait(Vec<ObjectId>),
    /// Store this hash of the job's inputs.
    StoreInputsHash(CacheKey),
}

impl CacheLookups {
    /// Returns the next step for a due job. `array` is the record of its array, if it is a task.
    pub fn next_step(&mut self, record: &Job, array: Option<&Job>) -> CacheStep {
        let job = record.id;
        if !record.attempts.is_empty() || self.missed.contains(&job) {
            return CacheStep::Run;
        }
        // A job that must run needs its hash too, because its success replaces the cached one.
        if !self.inputs_made_at.contains_key(&job)
            && let Some(step) = self.read_inputs(record, array)
        {
            return step;
        }
        if !record.may_reuse() {
            return CacheStep::Run;
        }
        let Some(key) = record.cache_key() else { return CacheStep::Run };
        if self.asked.as_ref().is_none_or(|asked| asked.get(&job) != Some(&key)) {
            self.unasked.insert(job, key);
        }
        CacheStep::Wait(Vec::new())
    }

    /// Returns `None` if the key of the job is complete.
    fn read_inputs(&mut self, record: &Job, array: Option<&Job>) -> Option<CacheStep> {
        let spec = record.spec();
        let of_array = array.into_iter().flat_map(|array| &array.spec().files_in);
        let divided: BTreeSet<ObjectId> =
            of_array.filter(|(path, _)| has_placeholder(path)).map(|(_, directory)| directory.id).collect();
        let whole = array.unwrap_or(record).spec();
        let mut awaited = whole.only_awaited();
        let jobs = spec.files_from.values().chain(&awaited).chain(&record.submission.retry_of);
        if let Some(step) = self.await_inputs(record.id, &jobs.chain(&divided).copied().collect()) {
            return Some(step);
        }
        // The arrays of a long list wait for each other only to take turns.
        if !awaited.is_empty()
            && let Some(group) = whole.group()
        {
            awaited.retain(|job| self.ended(*job).is_none_or(|job| job.record.spec().group().as_ref() != Some(&group)));
        }
        let arrays = spec.files_from.values().filter_map(|job| self.ended(*job)?.record.task_origins);
        let made_at = arrays.map(|origins| origins.ended_at).max().unwrap_or_default();
        self.inputs_made_at.insert(record.id, made_at);
        if record.inputs_hash.is_some() {
            return None;
        }
        let hash = self.hash_of_retried_task(record).or_else(|| self.hash_of_inputs(record, &divided, &awaited));
        hash.map(CacheStep::StoreInputsHash)
    }

    /// Returns `None` if all these records are known.
    fn await_inputs(&mut self, job: ObjectId, needed: &BTreeSet<ObjectId>) -> Option<CacheStep> {
        let new: Vec<ObjectId> = needed.iter().copied().filter(|id| !self.inputs.contains_key(id)).collect();
        self.reading.remove(&job);
        for id in needed {
            if let Input::Requested(jobs) = self.inputs.entry(*id).or_insert(Input::Requested(BTreeSet::new())) {
                jobs.insert(job);
                self.reading.insert(job);
            }
        }
        self.reading.contains(&job).then_some(CacheStep::Wait(new))
    }

    fn ended(&self, job: ObjectId) -> Option<&EndedJob> {
        if let Some(Input::Ended(job)) = self.inputs.get(&job) { Some(job) } else { None }
    }

    /// The retry of one task has no array that says which directories are divided. So it takes the hash of the old run.
    fn hash_of_retried_task(&self, retry: &Job) -> Option<CacheKey> {
        let old = &self.ended(retry.submission.retry_of?)?.record;
        let is_task = old.submission.task_of.is_some()
            || old.submission.retry_of.is_some() && old.spec().after == retry.spec().after;
        let has_same_files =
            old.spec().files_in == retry.spec().files_in && old.spec().files_from == retry.spec().files_from;
        if is_task && has_same_files { old.inputs_hash.as_deref().copied() } else { None }
    }

    /// Returns `None` if the spec alone describes all inputs.
    fn hash_of_inputs(
        &self,
        record: &Job,
        divided: &BTreeSet<ObjectId>,
        awaited: &BTreeSet<ObjectId>,
    ) -> Option<CacheKey> {
        if divided.is_empty() && awaited.is_empty() && record.spec().files_from.is_empty() {
            return None;
        }
        let of_file = |(path, file): (&String, &FileRef)| match self.inputs.get(&file.id) {
            Some(Input::Directory(directory)) if divided.contains(&file.id) => hash_of_part(directory, path),
            Some(_) | None => CacheKey::of(&(path, file)),
        };
        let of_job = |(path, job): (&String, &ObjectId)| match self.ended(*job).and_then(|job| job.files) {
            Some(files) => CacheKey::of(&(path, files)),
            None => CacheKey::of(&(path, job)),
        };
        let of_awaited = |job: &ObjectId| self.ended(*job).map_or_else(|| CacheKey::of(job), |job| job.origins.key);
        let files: Vec<CacheKey> = record.spec().files_in.iter().map(of_file).collect();
        let jobs: Vec<CacheKey> = record.spec().files_from.iter().map(of_job).collect();
        let origins: BTreeSet<CacheKey> = awaited.iter().map(of_awaited).collect();
        // Earlier versions have stored keys of the first form.
        Some(if origins.is_empty() { CacheKey::of(&(files, jobs)) } else { CacheKey::of(&(files, jobs, origins)) })
    }

    /// Handles the answer about an input. Returns the jobs that waited for it.
    pub fn handle_input(&mut self, id: ObjectId, response: &Response) -> BTreeSet<ObjectId> {
        if !matches!(self.inputs.get(&id), Some(Input::Requested(_))) {
            return BTreeSet::new();
        }
        let input = if let Response::Job(answer) = response { input_of(&answer.record) } else { Input::Opaque };
        if let Some(Input::Requested(jobs)) = self.inputs.insert(id, input) { jobs } else { BTreeSet::new() }
    }

    /// Returns the next question to all owners.
    pub fn poll_request(&mut self) -> Option<Request> {
        if self.reading.is_empty() {
            let is_crowded = self.inputs.len() > MAX_IDLE_INPUTS;
            self.inputs.retain(|_, input| match input {
                Input::Requested(_) => true,
                Input::Directory(_) => !is_crowded,
                Input::Ended(job) => !is_crowded && job.record.task_origins.is_some(),
                Input::Opaque => false,
            });
        }
        if self.asked.is_some() || self.unasked.is_empty() {
            return None;
        }
        let asked = self.asked.insert(std::iter::from_fn(|| self.unasked.pop_first()).take(MAX_CACHE_KEYS).collect());
        Some(Request::EqualJobs { keys: asked.values().copied().collect() })
    }

    /// Handles the answer to the question. Returns its jobs, each with the attempt to reuse. All have a next step now.
    pub fn handle_response<'a>(&mut self, response: &'a Response) -> Vec<(ObjectId, Option<&'a EqualJob>)> {
        let mut offers: BTreeMap<CacheKey, Vec<&EqualJob>> = BTreeMap::new();
        if let Response::EqualJobs(found) = response {
            found.iter().for_each(|equal| offers.entry(equal.key).or_default().push(equal));
        }
        let asked = self.asked.take().unwrap_or_default();
        self.missed.extend(asked.keys());
        let choose = |(job, key): (ObjectId, CacheKey)| {
            // Equal lines of one array are repetitions that the user wants.
            let is_of_other_array = |equal: &&EqualJob| {
                equal.reuse.origin_task.is_none()
                    || equal.reuse.origin.without_task_number() != job.without_task_number()
            };
            let offers = offers.get(&key).into_iter().flatten().copied().filter(is_of_other_array);
            let made_at = self.inputs_made_at.get(&job).copied().unwrap_or_default();
            let newest = offers.max_by_key(|equal| equal.attempt.outcome.at);
            (job, newest.filter(|equal| equal.attempt.outcome.at >= made_at))
        };
        asked.into_iter().map(choose).collect()
    }

    /// Forgets a job that is not due any more, or that another node owns now.
    pub fn remove(&mut self, job: ObjectId) {
        self.reading.remove(&job);
        self.inputs_made_at.remove(&job);
        self.unasked.remove(&job);
        self.missed.remove(&job);
        if let Some(asked) = &mut self.asked {
            asked.remove(&job);
        }
    }
}

fn input_of(record: &Arc<Job>) -> Input {
    if matches!(record.submission.file.as_deref(), Some(FileContent::Directory(_))) {
        return Input::Directory(Arc::clone(record));
    }
    if record.is_file() || !record.state().is_terminal() {
        return Input::Opaque;
    }
    let origins = record.task_origins.unwrap_or_else(|| Origins::of([Arc::clone(record)]));
    Input::Ended(EndedJob { record: Arc::clone(record), files: hash_of_left_files(record), origins })
}

fn hash_of_left_files(record: &Job) -> Option<CacheKey> {
    let has_all_tasks = record.submission.retry_of.is_none()
        && record.tasks.as_ref().is_some_and(|count| count.tasks.succeeded == count.tasks.total());
    // The key of an array has the ids of the jobs whose files it reads, and a repeated submit gives those new ids.
    let needs_origins = !record.spec().files_from.is_empty() && record.task_origins.is_some();
    match record.kind() {
        Kind::Job if record.state() == JobState::Succeeded => Some(match record.file_layers().as_slice() {
            // Earlier versions have stored keys of this form.
            layers @ ([] | [_]) => CacheKey::of(&layers.first()),
            layers => CacheKey::of(&layers),
        }),
        // Equal arrays have equal tasks, unless they have waited for other work.
        Kind::Array if has_all_tasks && !needs_origins && record.spec().only_awaited().is_empty() => record.cache_key(),
        Kind::Array => Some(CacheKey::of(&(&record.spec().array, record.task_origins?.key))),
        Kind::File | Kind::Job | Kind::Flow | Kind::Schedule | Kind::QueueSetting => None,
    }
}

/// Hashes what a task gets from a stored directory. The modes and links of all parts are one file, which always counts.
fn hash_of_part(directory: &Job, path: &str) -> CacheKey {
    match directory.submission.file.as_deref() {
        Some(FileContent::Directory(files)) if path != TOP && !path.ends_with('/') => {
            // A change of another file in the same shard or pack also runs the task again.
            if let shards @ [_, ..] = &flockwork_model::stored::shards::covering(files, path)[..] {
                return CacheKey::of(&(path, shards));
            }
            let below: Vec<_> = files.range(format!("{path}/")..format!("{path}0")).collect();
            CacheKey::of(&(path, files.get(path), below, files.get(ATTRIBUTES_FILE)))
        }
        Some(_) | None => CacheKey::of(&(path, directory.id)),
    }
}
