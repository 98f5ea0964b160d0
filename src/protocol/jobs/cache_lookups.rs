//! `CacheLookups` decides for an owner whether a due job with `cache` runs, or reuses the attempt of an equal job.
//!
//! 1. Some inputs have an id that changes although their content stays: the files of another job, and the part of a stored
//!    directory that one task gets. The owner reads these records, and stores a hash of the contents in the job.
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

/// So many directories stay in memory between the tasks that need them. Each can have some MiB.
const MAX_IDLE_DIRECTORIES: usize = 8;

/// The due jobs of this owner that may reuse an attempt.
#[derive(Debug, Default)]
pub struct CacheLookups {
    /// The jobs that wait for `inputs`.
    reading: BTreeSet<ObjectId>,
    inputs: BTreeMap<ObjectId, Input>,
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
    /// The files that a job has left have this hash.
    Left(CacheKey),
    /// Only the id stands for the content.
    Opaque,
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
        if !record.may_reuse() || self.missed.contains(&job) {
            return CacheStep::Run;
        }
        let of_array = array.into_iter().flat_map(|array| &array.spec().files_in);
        let divided = of_array.filter(|(path, _)| has_placeholder(path)).map(|(_, directory)| directory.id);
        let needed: BTreeSet<ObjectId> = divided.chain(record.spec().files_from.values().copied()).collect();
        if record.inputs_hash.is_none() && !needed.is_empty() {
            return self.read_inputs(record, &needed);
        }
        let Some(key) = record.cache_key() else { return CacheStep::Run };
        if self.asked.as_ref().is_none_or(|asked| asked.get(&job) != Some(&key)) {
            self.unasked.insert(job, key);
        }
        CacheStep::Wait(Vec::new())
    }

    fn read_inputs(&mut self, record: &Job, needed: &BTreeSet<ObjectId>) -> CacheStep {
        let new: Vec<ObjectId> = needed.iter().copied().filter(|id| !self.inputs.contains_key(id)).collect();
        let mut is_complete = true;
        for id in needed {
            if let Input::Requested(jobs) = self.inputs.entry(*id).or_insert(Input::Requested(BTreeSet::new())) {
                jobs.insert(record.id);
                is_complete = false;
            }
        }
        if !is_complete {
            self.reading.insert(record.id);
            return CacheStep::Wait(new);
        }
        let input = |id: ObjectId| self.inputs.get(&id).filter(|_| needed.contains(&id));
        let of_file = |(path, file): (&String, &FileRef)| match input(file.id) {
            Some(Input::Directory(directory)) => hash_of_part(directory, path),
            Some(Input::Requested(_) | Input::Left(_) | Input::Opaque) | None => CacheKey::of(&(path, file)),
        };
        let of_job = |(path, job): (&String, &ObjectId)| match input(*job) {
            Some(Input::Left(files)) => CacheKey::of(&(path, files)),
            Some(Input::Requested(_) | Input::Directory(_) | Input::Opaque) | None => CacheKey::of(&(path, job)),
        };
        let files: Vec<CacheKey> = record.spec().files_in.iter().map(of_file).collect();
        let jobs: Vec<CacheKey> = record.spec().files_from.iter().map(of_job).collect();
        self.reading.remove(&record.id);
        CacheStep::StoreInputsHash(CacheKey::of(&(files, jobs)))
    }

    /// Handles the answer about an input. Returns the jobs that waited for it.
    pub fn handle_input(&mut self, id: ObjectId, response: &Response) -> BTreeSet<ObjectId> {
        let input = if let Response::Job(answer) = response { input_of(&answer.record) } else { Input::Opaque };
        if let Some(Input::Requested(jobs)) = self.inputs.insert(id, input) { jobs } else { BTreeSet::new() }
    }

    /// Returns the next question to all owners.
    pub fn poll_request(&mut self) -> Option<Request> {
        if self.reading.is_empty() {
            let is_crowded = self.inputs.len() > MAX_IDLE_DIRECTORIES;
            self.inputs.retain(|_, input| match input {
                Input::Requested(_) => true,
                Input::Directory(_) => !is_crowded,
                Input::Left(_) | Input::Opaque => false,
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
            (job, offers.max_by_key(|equal| equal.attempt.outcome.at))
        };
        asked.into_iter().map(choose).collect()
    }

    /// Forgets a job that is not due any more, or that another node owns now.
    pub fn remove(&mut self, job: ObjectId) {
        self.reading.remove(&job);
        self.unasked.remove(&job);
        self.missed.remove(&job);
        if let Some(asked) = &mut self.asked {
            asked.remove(&job);
        }
    }
}

fn input_of(record: &Arc<Job>) -> Input {
    match record.kind() {
        Kind::File if matches!(record.submission.file.as_deref(), Some(FileContent::Directory(_))) => {
            Input::Directory(Arc::clone(record))
        }
        Kind::Job if record.state() == JobState::Succeeded => Input::Left(match record.file_layers().as_slice() {
            // Earlier versions have stored keys of this form.
            layers @ ([] | [_]) => CacheKey::of(&layers.first()),
            layers => CacheKey::of(&layers),
        }),
        // Equal arrays have equal tasks. A retry also has the files of the array that it repeats.
        Kind::Array if record.tasks.as_ref().is_some_and(|count| count.tasks.succeeded == count.tasks.total()) => {
            record.cache_key().filter(|_| record.submission.retry_of.is_none()).map_or(Input::Opaque, Input::Left)
        }
        Kind::File | Kind::Job | Kind::Array | Kind::Flow | Kind::Schedule | Kind::QueueSetting => Input::Opaque,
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
