//! `Clients` creates, keeps and removes records on request, and answers when they have enough copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{JobIdPrefix, KeyId, ObjectId};
use flockwork_model::job::{Job, Submission};
use flockwork_model::member::Status;
use flockwork_model::packed::{JOBS_PER_ARRAY, Submitter};
use flockwork_model::request::{ErrorCode, JobToCreate, RequestError, Response, SubmitOutcome};
use flockwork_model::spec::{Durability, InvalidField};
use flockwork_model::stored::FileRequest;
use flockwork_model::time::{Now, duration};
use flockwork_model::wire::Message;

use super::{Caller, Clients, answer_at_once};
use crate::parts::agenda::Action;
use crate::parts::base::Base;
use crate::parts::replica::receipts::{CopyWaiter, WrittenRecord};
use crate::quotas::{Exceeded, MAX_UNFINISHED, QuotaHolder};
use crate::records::Held;

/// People with the role `submit` may ask for this `ttl`, also if the retention time of the nodes is shorter.
const ALWAYS_ALLOWED_TTL: Duration = Duration::from_secs(24 * 3_600);

impl Clients {
    /// Answers a request with one outcome for each of its records, when those that were written have enough copies.
    pub(super) fn await_copies(
        &mut self,
        base: &mut Base,
        now: Now,
        caller: Caller,
        written: Vec<Result<WrittenRecord, SubmitOutcome>>,
    ) {
        if written.is_empty() {
            return answer_at_once(base, caller, Response::Submitted(Vec::new()));
        }
        let submit = self.pending_submits.insert(caller, written.len());
        let mut awaited = Vec::new();
        for (at, result) in written.into_iter().enumerate() {
            match result {
                Ok(created) => awaited.push((at, created)),
                Err(outcome) => self.add_submit_outcome(base, submit, at, outcome),
            }
        }
        let deadline = now.moment + base.cluster.config().timing.acknowledge_within;
        // One job can occur many times, with the same key. Each check goes through all its waiters.
        let distinct: BTreeSet<ObjectId> = awaited.iter().map(|(_, created)| created.id).collect();
        for (at, written) in awaited {
            base.replica.wait_for_copies(
                &base.cluster,
                &written,
                deadline,
                CopyWaiter::Submit { submit, at, existed: written.existed },
            );
        }
        for id in distinct {
            base.replica.check_copies(&base.cluster, now, id);
        }
    }

    /// Notes the outcome of one job of a submit. Answers the submit if this was the last one.
    pub(crate) fn add_submit_outcome(&mut self, base: &mut Base, submit: u64, at: usize, outcome: SubmitOutcome) {
        if let Some((caller, outcomes)) = self.pending_submits.add_outcome(submit, at, outcome) {
            // The copies that the receipts count are on disk already. The answer need not wait for a later commit.
            answer_at_once(base, caller, Response::Submitted(outcomes));
        }
    }

    /// Creates the record of a job or a file, or returns why it was not created. Only files have a `usage`.
    pub(super) fn create_record(
        &self,
        base: &mut Base,
        now: Now,
        job: JobToCreate,
        usage: &FileRequest,
        accept_without_ownership: bool,
    ) -> Result<WrittenRecord, SubmitOutcome> {
        let JobToCreate { id, submission, blob, imported } = job;
        let partition = base.replica.records().partition_of(id);
        let refused = |refusal| Err(SubmitOutcome::Refused(refusal));
        let is_last_replica =
            || base.cluster.ring().active_replicas(partition).iter().all(|node| *node == base.cluster.id());
        let takes = match base.cluster.status() {
            _ if base.cluster.is_part_time() => false,
            Status::Serving => base.cluster.decides_for(partition) || accept_without_ownership,
            // The jobs that still run must be able to store their work. If all nodes drain, they stay replicas.
            Status::Draining
                if submission.file.is_some() && (is_last_replica() || base.cluster.ring().is_replica(partition)) =>
            {
                true
            }
            // A draining node still acknowledges jobs that it already has. It creates no new ones: it would be their
            // only replica and then stop.
            Status::Draining if base.replica.records().get(id).is_some() => base.cluster.decides_for(partition),
            Status::Draining if is_last_replica() => {
                let refusal = RequestError::new(
                    ErrorCode::Unavailable,
                    "this node is draining, and no other node in reach accepts jobs",
                );
                return refused(refusal.with_hint("submit to another node, or end the drain with `flockwork undrain`"));
            }
            Status::Draining | Status::Joining | Status::Restarting | Status::ReadOnly | Status::Left => false,
        };
        if !takes {
            return Err(SubmitOutcome::NotOwner);
        }
        if let Some(imported) = &imported {
            if let Err(invalid) = imported.validate() {
                return refused(invalid.into());
            }
            if imported.record.id != id || imported.record.submission != submission {
                return refused(InvalidField::new("imported", "must be the record of the submitted job").into());
            }
            if let Some(known) = base.replica.known_import(&base.cluster, now, &imported.record) {
                return Ok(known);
            }
        }
        // The last free space is for the records of jobs.
        if submission.file.is_some()
            && base.replica.full_disk().is_nearly_full(now.moment)
            && !base.replica.has_file(id)
        {
            let name = &base.cluster.info().name;
            return refused(RequestError::new(ErrorCode::Full, format!("the disk of node {name} is nearly full")));
        }
        let is_new = base.replica.records().get(id).is_none();
        if is_new && base.replica.must_spare_reserve(&base.cluster, id) {
            let message = format!("the disk of node {} is full", base.cluster.info().name);
            let hint = "`flockwork df` shows what fills it, and `flockwork rm ID` frees space";
            return refused(RequestError::new(ErrorCode::Full, message).with_hint(hint));
        }
        if is_new && blob.is_some() && base.replica.blobs().is_disk_behind() {
            let message = format!("the disk of node {} is too slow for more files", base.cluster.info().name);
            return refused(RequestError::new(ErrorCode::Full, message).with_hint("try again later"));
        }
        if is_new && base.replica.has_no_memory_for(&base.cluster, &submission) {
            let name = &base.cluster.info().name;
            let message = format!("node {name} has no memory for more large inputs and directories");
            let hint = "give the input as a file, with `--in FILE`, and many files as one archive";
            return refused(RequestError::new(ErrorCode::Full, message).with_hint(hint));
        }
        if is_new && let Some(refusal) = self.refusal_by_quota(base, &submission) {
            return refused(refusal);
        }
        if submission.file.is_some() {
            return Ok(base.replica.store_file(&base.cluster, now, id, submission, blob, usage));
        }
        if let Err(invalid) = submission.spec.validate() {
            return refused(invalid.into());
        }
        let wanted = base.cluster.copies_wanted(submission.spec.durability, partition);
        // Only 48 bits of an id depend on the spec, so another person could search for a spec with the same id.
        let is_of_submitter = |held: &Held<'_>| held.record().spec().submitted_by == submission.spec.submitted_by;
        if let Some(held) = base.replica.records().get(id).filter(is_of_submitter) {
            let existed = held.record().submission != submission;
            // Each revision has the submission. On slow disks, the newest one of a running array never has its copies.
            let written = base.replica.ensure_pushed(&base.cluster, now, id, wanted, existed);
            return Ok(WrittenRecord { revision: 1, ..written });
        }
        if submission.spec.key.is_some() {
            let (low, high) = id.key_range();
            if let Some((other, held)) =
                base.replica.records().with_prefix(JobIdPrefix { low, high, task: None }).next()
            {
                // A schedule never expires, and a second one would run beside it.
                let remedy = if held.record().spec().schedule.is_some() && !held.state().is_terminal() {
                    format!("to change this schedule, submit with `--replace {other}` instead of the key")
                } else {
                    "to submit this one too, choose another key".to_owned()
                };
                let refusal = RequestError {
                    field: Some("key".into()),
                    hint: Some(format!("`flockwork job {other}` shows that job; {remedy}")),
                    ..RequestError::new(
                        ErrorCode::Conflict,
                        format!("the key was used for a different command or different options, by job {other}"),
                    )
                };
                return refused(refusal);
            }
        }
        if let Some(imported) = imported {
            let revision = base.replica.store_import(&base.cluster, now, Arc::unwrap_or_clone(imported));
            return Ok(WrittenRecord { id, revision, wanted, existed: false });
        }
        base.counters.submitted += 1;
        let dot = base.replica.next_dot();
        let revision = base.replica.save_and_push(&base.cluster, now, Job::new(id, submission, dot));
        Ok(WrittenRecord { id, revision, wanted, existed: false })
    }

    /// Returns the error for a new job or file whose quota is used up, or that would use it for too long.
    fn refusal_by_quota(&self, base: &Base, submission: &Submission) -> Option<RequestError> {
        let of_person = Submitter::name_hash_of(&submission.spec).map(QuotaHolder::Person);
        let holder = if submission.file.is_some() { QuotaHolder::Files } else { of_person? };
        if let Err(refusal) = self.check_ttl(base, submission.spec.ttl, submission.spec.token_id) {
            return Some(refusal);
        }
        let exceeded = base.replica.exceeded_quota(&base.cluster, holder, false)?;
        let (node, person) = (&base.cluster.info().name, submission.spec.submitted_by.as_deref().unwrap_or_default());
        let (message, hint) = match (holder, exceeded) {
            (QuotaHolder::Files, _) => {
                (format!("node {node} has no memory for more files"), "store many small files as one archive")
            }
            (QuotaHolder::Person(_), Exceeded::Memory) => (
                format!("the jobs of {person} use all their memory on node {node}"),
                "ended jobs count until they are deleted: wait for that, and use `--ttl` for new ones",
            ),
            (QuotaHolder::Person(_), Exceeded::Disk) => (
                format!("the disk of node {node} is too full for more jobs of {person}"),
                "a person may store as much as is still free: `flockwork df` lists jobs, and `flockwork rm` frees their space",
            ),
            (QuotaHolder::Person(_), Exceeded::Unfinished) => (
                format!(
                    "{person} has {MAX_UNFINISHED} unfinished jobs on node {node}, where an array or a schedule counts as \
                     {JOBS_PER_ARRAY}, and a large job as several"
                ),
                "wait until some have ended, or cancel some; one array can have many tasks",
            ),
        };
        Some(RequestError::new(ErrorCode::Full, message).with_hint(hint))
    }

    /// Keeps a job for `ttl`. A client with the role `submit` has a `token`.
    pub(super) fn keep_on_request(
        &self,
        base: &mut Base,
        now: Now,
        job: ObjectId,
        ttl: Duration,
        token: Option<KeyId>,
    ) -> Result<WrittenRecord, SubmitOutcome> {
        let partition = base.replica.records().partition_of(job);
        let record = base.replica.owned_job(&base.cluster, job)?;
        self.check_ttl(base, Some(ttl), token).map_err(SubmitOutcome::Refused)?;
        base.replica.keep_job(&base.cluster, now, &record, base.cluster.clock().latest(now) + ttl);
        Ok(base.replica.ensure_pushed(
            &base.cluster,
            now,
            job,
            base.cluster.copies_wanted(Durability::Majority, partition),
            true,
        ))
    }

    /// Lets people with the role `submit` ask for this `ttl`, also if the retention is shorter.
    pub(crate) fn allow_ttl(&mut self, ttl: Duration) {
        self.allowed_ttl = ttl;
    }

    /// Limits the `ttl` of the role `submit`. The space of a kept job is lost to all others.
    fn check_ttl(&self, base: &Base, ttl: Option<Duration>, token: Option<KeyId>) -> Result<(), RequestError> {
        let most = base.cluster.config().retention.max(ALWAYS_ALLOWED_TTL).max(self.allowed_ttl);
        if token.is_none() || ttl <= Some(most) {
            return Ok(());
        }
        let message = format!("must be at most {} with the role submit", duration::format(most));
        let hint = "`flockwork update ID --ttl` can be repeated later, and the node option --max-ttl raises the limit";
        Err(RequestError::from(InvalidField::new("ttl", message)).with_hint(hint))
    }
}

/// The answer waits for only one copy, because work that loses the mark just stays for longer.
pub(super) fn mark_collected(base: &mut Base, now: Now, job: ObjectId) -> Result<WrittenRecord, SubmitOutcome> {
    let record = base.replica.owned_job(&base.cluster, job)?;
    if record.needs_collected_mark() {
        base.replica.save_and_push(&base.cluster, now, Job { collected: true, ..Arc::unwrap_or_clone(record) });
    }
    Ok(base.replica.ensure_pushed(&base.cluster, now, job, 1, true))
}

/// Removes ended jobs, and tells all members to delete their logs.
pub(super) fn remove_jobs(base: &mut Base, now: Now, jobs: &[ObjectId]) -> Vec<Result<WrittenRecord, SubmitOutcome>> {
    let written: Vec<_> = jobs.iter().map(|job| remove_on_request(base, now, *job)).collect();
    let jobs = written.iter().flatten().map(|removed| removed.id).collect();
    base.tell_all(&Message::RemovedJobs { jobs });
    written
}

/// Marks an ended job as removed.
fn remove_on_request(base: &mut Base, now: Now, job: ObjectId) -> Result<WrittenRecord, SubmitOutcome> {
    let mut record = Arc::unwrap_or_clone(base.replica.owned_job(&base.cluster, job)?);
    if !record.state().is_terminal() {
        let message = format!("job {} has not ended", record.shown_id());
        return Err(SubmitOutcome::Refused(RequestError::new(ErrorCode::Conflict, message)));
    }
    record.remove();
    base.replica.save_and_push(&base.cluster, now, record);
    base.agenda.defer(Action::FreeFilesOf(job));
    Ok(base.replica.ensure_pushed(
        &base.cluster,
        now,
        job,
        base.cluster.copies_wanted(Durability::Majority, base.replica.records().partition_of(job)),
        true,
    ))
}
