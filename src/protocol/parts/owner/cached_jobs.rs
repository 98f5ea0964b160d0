//! `Owner` lets due jobs with `cache` reuse the attempts of equal jobs, and offers its own records to other owners.
//!
//! [`CacheLookups`](crate::cache_lookups::CacheLookups) decides, and this file carries it out.

use flockwork_model::array::TaskCounts;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{CacheKey, Job};
use flockwork_model::request::{Request, Response};
use flockwork_model::time::Now;
use flockwork_model::work::Origins;

use super::Owner;
use crate::cache_lookups::CacheStep;
use crate::client_requests::Requester;
use crate::parts::base::Base;

impl Owner {
    /// Continues the search for an equal job. Returns `false` if the due job must run.
    pub(super) fn awaits_equal_job(&mut self, base: &mut Base, now: Now, record: &Job) -> bool {
        if !record.spec().cache {
            return false;
        }
        if self.reuse_checks.is_checking(record.id) {
            return true;
        }
        let array = record.submission.task_of.and_then(|task| Some(base.replica.records().get(task.array)?.record()));
        match self.cache_lookups.next_step(record, array.as_deref()) {
            CacheStep::Run => return false,
            CacheStep::Wait(inputs) => {
                for input in inputs {
                    self.read_for_cache(base, now, input);
                }
            }
            CacheStep::StoreInputsHash(hash) => {
                base.replica.write(&base.cluster, now, record.id, |record, dot| record.set_inputs_hash(dot, hash));
            }
        }
        true
    }

    /// Asks all owners for jobs that equal the due ones. Returns whether there were any to ask for.
    pub(crate) fn look_up_equal_jobs(&mut self, base: &mut Base, now: Now) -> bool {
        let Some(request) = self.cache_lookups.poll_request() else { return false };
        base.request(now.moment, Requester::Cache(None), request, None);
        true
    }

    /// Handles the answer about an input or a reused file, or without `input` that about equal jobs.
    pub(crate) fn handle_cache_answer(
        &mut self,
        base: &mut Base,
        now: Now,
        input: Option<ObjectId>,
        response: &Response,
    ) {
        if let Some(input) = input {
            // The jobs continue in the next step. Hundreds of decisions about a job in one step count as a fault.
            for job in self.cache_lookups.handle_input(input, response) {
                base.replica.schedule_review(job, Some(now.moment));
            }
            self.cache_reads.remove(&input);
            self.reuse_checks.handle_response(input, response);
        } else {
            for (job, equal) in self.cache_lookups.handle_response(response) {
                self.reuse_checks.handle_offer(job, equal.cloned());
            }
        }
        self.continue_reuse_checks(base, now);
    }

    fn read_for_cache(&mut self, base: &mut Base, now: Now, record: ObjectId) {
        if self.cache_reads.insert(record) {
            base.request(now.moment, Requester::Cache(Some(record)), Request::Job(record.into()), None);
        }
    }

    fn continue_reuse_checks(&mut self, base: &mut Base, now: Now) {
        while let Some(file) = self.reuse_checks.poll_request() {
            self.read_for_cache(base, now, file);
        }
        while let Some((job, equal)) = self.reuse_checks.poll_decision() {
            base.agenda.reconsider(job);
            if let Some(array) = base.replica.records().array_of_task(job) {
                self.arrays.handle_lookup(array, equal.is_some());
            }
            let Some(equal) = equal else { continue };
            base.count_work(job);
            base.replica.write(&base.cluster, now, job, |record, dot| {
                let mut reusing = record.clone();
                reusing.reuse(dot, &equal);
                if reusing.is_reusable() && reusing.validate().is_ok() {
                    *record = reusing;
                }
            });
            equal.attempt.blobs().for_each(|blob| base.replica.note_likely_holder(blob.id, equal.reuse.holder));
        }
    }
}

/// Returns the origins of an array with `cache`, if all its tasks have succeeded. A retry lacks some tasks of its work.
pub(super) fn task_origins(base: &Base, array: ObjectId, tasks: TaskCounts) -> Option<Origins> {
    let records = base.replica.records();
    if tasks.succeeded < tasks.total() || records.task_counts(array).succeeded < tasks.total() {
        return None;
    }
    let record = records.get(array)?.record();
    (record.spec().cache && record.submission.retry_of.is_none()).then(|| Origins::of(records.task_records(array)))
}

/// Answers with an attempt for each key that one of this node's records has. Any complete copy will do.
pub(crate) fn equal_jobs(base: &Base, keys: &[CacheKey]) -> Response {
    let offer =
        |key: &CacheKey| base.replica.records().reusable(*key)?.record().offer_for_reuse(*key, base.cluster.id());
    Response::EqualJobs(keys.iter().filter_map(offer).collect())
}
