//! `Peer` answers requests about jobs, from other nodes and from this node's own clients.
//!
//! - An answer that contains a record waits until the record is on this node's disk. A crash cannot take back what a
//!   client was told.
//! - A request can wait for news, for example for a change of a job or for the next event (*long poll*). It is answered
//!   when the news arrives or when its time is over.
//! - Only a node that is caught up as owner of a partition says that a job does not exist. Other nodes answer
//!   `NotOwner`.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_model::features::{UNCREATED_TASKS_LEVEL, lowest_level};
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId, Partition};
use flockwork_model::job::{Job, JobState, StopKind, Submission};
use flockwork_model::member::{Member, Status};
use flockwork_model::packed::{JOBS_PER_ARRAY, Submitter};
use flockwork_model::request::{
    ErrorCode, Explanation, JobSnapshot, JobToCreate, Receipt, Request, RequestError, Response, SubmitOutcome,
    Submitted,
};
use flockwork_model::shape::Shape;
use flockwork_model::spec::{Durability, InvalidField};
use flockwork_model::stored::FileRequest;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{MAX_LIST_RECORDS, Message};

use super::{Action, CopyWaiter, Peer};
use crate::effect::Effect;
use crate::heavy_requests::MAX_WEIGHT_PER_STEP;
use crate::lifecycle::{OwnerAction, TOKEN_REVOKED, due_at, owner_decides};
use crate::long_polls::Topic;
use crate::membership::Protocol;
use crate::pending_reason::{obstacle_of_tasks, pending_reason, wait_for_nodes};
use crate::quotas::{Exceeded, MAX_UNFINISHED, QuotaHolder};
use crate::records::{Held, Records};
use crate::ring::majority;
use crate::sabotage::Bug;
use crate::storage_queue::Outgoing;
use crate::unknown_job::{unknown_job, with_absent_holders};

/// Maximum number of job IDs that an error names if an ID prefix matches several jobs.
const MAX_IDS_IN_HINT: usize = 4;

/// A node accepts jobs with much input until they use the memory that it offers to jobs, divided by this number.
const INPUT_MEMORY_DIVISOR: u64 = 4;

/// A node takes copies of a person's blobs up to this multiple of the quota. Several nodes can accept blobs at the same time.
const COPY_QUOTA_FACTOR: u64 = 4;

/// Where a request came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A client of this node.
    LocalClient {
        /// The number of the call, by which its sender finds the request again.
        call: u64,
    },
    /// Another node, which coordinates the request of its client.
    Peer {
        node: NodeId,
        /// The number of the call, by which its sender finds the request again.
        call: u64,
    },
}

/// A job of a submit that is in memory and not yet on enough disks.
pub(crate) struct CreatedJob {
    pub(crate) id: ObjectId,
    pub(crate) revision: u64,
    pub(crate) wanted: u32,
    pub(crate) existed: bool,
}

impl Peer {
    /// Serves a request at once, or when it is its turn among the heavy ones.
    pub(super) fn serve(&mut self, now: Now, caller: Caller, request: Request) {
        match self.weight_if_heavy(&request) {
            Some(weight) => {
                let deadline = now.moment + self.config.timing.resend_after * 2;
                self.heavy_requests.insert(deadline, weight, (caller, request));
            }
            None => self.serve_now(now, caller, request),
        }
    }

    fn weight_if_heavy(&self, request: &Request) -> Option<usize> {
        let weight_of = |job| self.records.get(job).filter(Held::is_heavy).map(|held| held.weight());
        if let Some(task) = self.task_without_record(request) {
            return weight_of(task.array);
        }
        let job = match request {
            Request::List { .. } | Request::NodeImpact(_) | Request::Queues { .. } => return Some(MAX_WEIGHT_PER_STEP),
            Request::Job(job)
            | Request::Cancel { job, .. }
            | Request::Pause { job, .. }
            | Request::Schedule { job, .. }
            | Request::Update { job, .. }
            | Request::Explain(job) => self.find(*job).ok()?,
            Request::Copy(prefix) => self.records.with_prefix(*prefix).next()?.0,
            Request::Watch { job, .. } => *job,
            Request::EqualJobs { keys } => return Some(keys.len().clamp(1, MAX_WEIGHT_PER_STEP)),
            Request::Submit { .. }
            | Request::StoreFile { .. }
            | Request::UseFile { .. }
            | Request::Keep { .. }
            | Request::Remove { .. }
            | Request::Events { .. }
            | Request::Drain(_) => {
                return None;
            }
        };
        weight_of(job)
    }

    /// Answers a request, or lets it wait for news.
    fn serve_now(&mut self, now: Now, caller: Caller, request: Request) {
        if let Some(task) = self.task_without_record(&request) {
            if let Some(response) = self.serve_task_without_record(now, (caller, request), task) {
                self.storage_queue.send_when_stored(outgoing(caller, response));
            }
            return;
        }
        let (Ok(response) | Err(response)) = match request {
            Request::Submit { jobs, accept_without_ownership } => {
                let usage = FileRequest::default();
                let written = jobs
                    .into_iter()
                    .map(|job| self.create_record(now, job, &usage, accept_without_ownership))
                    .collect();
                return self.await_copies(now, caller, written);
            }
            Request::StoreFile { file, usage, accept_without_ownership } => {
                let written = self.create_record(now, file, &usage.unwrap_or_default(), accept_without_ownership);
                return self.await_copies(now, caller, vec![written]);
            }
            Request::UseFile { file, usage } => {
                let written = self.use_file(now, file, &usage);
                return self.await_copies(now, caller, vec![written]);
            }
            Request::Keep { jobs, ttl, token } => {
                let written = jobs.into_iter().map(|job| self.keep_on_request(now, job, ttl, token)).collect();
                return self.await_copies(now, caller, written);
            }
            Request::Remove { jobs } => {
                let written = self.remove_jobs(now, &jobs);
                return self.await_copies(now, caller, written);
            }
            Request::Job(prefix) => self.find(prefix).map(|job| self.job_answer(now, job)),
            request @ Request::Watch { job, known, patience } => {
                let found = self.find(JobIdPrefix::from(job));
                let is_known = found.is_ok() && self.records.get(job).map(|held| held.version) == known;
                if is_known && !self.long_polls.refuses(patience) {
                    return self.long_polls.insert(now.moment, Topic::Job(job), caller, request);
                }
                found.map(|job| self.job_answer(now, job))
            }
            Request::Cancel { job, reason } => self.find(job).map(|job| {
                if self.records.get(job).is_some_and(|held| !held.state().is_terminal()) {
                    self.stop_job(now, job, StopKind::Cancelled, reason, false);
                }
                self.job_answer(now, job)
            }),
            Request::Pause { job, is_paused } => self.find(job).map(|job| self.pause_schedule(now, job, is_paused)),
            Request::Schedule { job, action } => self.find(job).map(|job| self.act_on_schedule(now, job, action)),
            Request::Update { job, update } => self.find(job).map(|job| self.update_job(now, job, &update)),
            Request::Explain(prefix) => self.find(prefix).map(|job| self.explain(now, job)),
            Request::List { filter, after, limit, partitions, accepts_encoded } => {
                let limit = (limit as usize).min(MAX_LIST_RECORDS);
                let page = self.records.list(&filter, after, limit, &partitions);
                match accepts_encoded {
                    true => Ok(Response::EncodedJobs(page)),
                    false => page.decode().map(Response::Jobs).map_err(Response::Refused),
                }
            }
            Request::Queues { partitions } => {
                let is_wanted = |name: &str| {
                    let any_job = ObjectId(0).in_queue(name);
                    partitions.contains(self.records.partition_of(any_job))
                };
                Ok(Response::Queues(self.records.queues().statuses(is_wanted)))
            }
            Request::Copy(prefix) => {
                Ok(Response::Copy(self.records.with_prefix(prefix).next().map(|(_, held)| held.record())))
            }
            // The asking owner stores its own copy, so this answer need not wait for the disk.
            Request::EqualJobs { keys } => return self.answer_at_once(caller, self.equal_jobs(&keys)),
            Request::Drain(order) => return self.actions.push_back(Action::Drain { caller, order }),
            Request::NodeImpact(node) => {
                return self.answer_at_once(caller, Response::NodeImpact(self.node_impact(node)));
            }
            request @ Request::Events { after: Some(known), patience }
                if !self.event_log.has_news(known) && !self.long_polls.refuses(patience) =>
            {
                return self.long_polls.insert(now.moment, Topic::Events, caller, request);
            }
            Request::Events { after, .. } => Ok(self.event_log.read(after)),
        };
        // The answer leaves as soon as everything that this node has written so far is on its disk.
        self.storage_queue.send_when_stored(outgoing(caller, response));
    }

    /// Returns the only job whose ID begins with the prefix, or the response to send if there is not exactly one.
    pub(super) fn find(&self, prefix: JobIdPrefix) -> Result<ObjectId, Response> {
        // The ids of tasks begin with the first digits of their arrays, so only their full ids count.
        let is_full = prefix.low == prefix.high;
        let is_job = |held: &Held<'_>| !held.summary.is_task() && !held.summary.is_file();
        let found = self.records.with_prefix(prefix).filter(|(_, held)| is_full || is_job(held));
        let mut found = found.map(|(job, _)| job);
        match (found.next(), found.next()) {
            (Some(job), None) => match prefix.task {
                Some(number) => self.find_task(job, number),
                None => Ok(job),
            },
            (Some(first), Some(second)) => {
                let named: Vec<String> =
                    [first, second].into_iter().chain(found).take(MAX_IDS_IN_HINT).map(|job| job.to_string()).collect();
                let refusal =
                    RequestError::new(ErrorCode::Conflict, format!("several jobs have ids that begin with {prefix}"))
                        .with_hint(format!("give more characters of the ID, for example {}", named.join(" or ")));
                Err(Response::Refused(refusal))
            }
            (None, _) => {
                let partition = self.ring.partition_of(prefix.low);
                let decides = self.decides_for(partition);
                let is_stored_here = self.ring.preference_list(partition).iter().any(|it| self.membership.is_live(*it));
                if decides && !is_stored_here && self.absences.may_have_other_side() {
                    let message = format!("no node that would store the job {prefix} is in reach");
                    let error = RequestError::new(ErrorCode::Unavailable, message);
                    return Err(Response::Refused(with_absent_holders(error, self.membership.view())));
                }
                Err(if decides {
                    Response::Refused(unknown_job(prefix, self.membership.view()))
                } else {
                    Response::NotOwner
                })
            }
        }
    }

    fn find_task(&self, array: ObjectId, number: u32) -> Result<ObjectId, Response> {
        let task = array.of_task(number);
        if self.records.get(task).is_some() {
            return Ok(task);
        }
        if !self.decides_for(self.records.partition_of(array)) {
            return Err(Response::NotOwner);
        }
        let error = RequestError::new(ErrorCode::NotFound, format!("job {array} has no task {number}"));
        let creates_more =
            self.records.get(array).is_some_and(|held| held.summary.is_array() && !held.state().is_terminal());
        let has_older_node = lowest_level(self.membership.view()) < UNCREATED_TASKS_LEVEL;
        Err(Response::Refused(if creates_more && has_older_node {
            error.with_hint("until all nodes are upgraded, a task can be named only after its array has created it")
        } else {
            error
        }))
    }

    pub(super) fn job_answer(&self, now: Now, job: ObjectId) -> Response {
        let Some(held) = self.records.get(job) else {
            return Response::NotOwner;
        };
        let partition = self.records.partition_of(job);
        let known_copies = self.replication.known_copies(job, held.version);
        let agrees = |node: NodeId| match &known_copies {
            Some(copies) => copies.contains(&node),
            None => {
                self.in_sync_replicas.agrees(partition, node)
                    || !self.replication.is_spreading(job) && !self.ring.is_temporary_replica(node, partition)
            }
        };
        let me = self.me.node;
        let active = self.ring.active_replicas(partition);
        Response::Job(JobSnapshot {
            record: held.record(),
            version: held.version,
            by: me,
            by_owner: self.decides_for(partition),
            as_of: now.wall,
            replicas: active.iter().map(|node| (*node, *node == me || agrees(*node))).collect(),
        })
    }

    /// Answers a request with one outcome for each of its records, when those that were written have enough copies.
    fn await_copies(&mut self, now: Now, caller: Caller, written: Vec<Result<CreatedJob, SubmitOutcome>>) {
        if written.is_empty() {
            return self.answer_at_once(caller, Response::Submitted(Vec::new()));
        }
        let submit = self.pending_submits.insert(caller, written.len());
        let mut awaited = Vec::new();
        for (at, result) in written.into_iter().enumerate() {
            match result {
                Ok(created) => awaited.push((at, created)),
                Err(outcome) => self.add_submit_outcome(submit, at, outcome),
            }
        }
        let deadline = now.moment + self.config.timing.acknowledge_within;
        // One job can occur many times, with the same key. Each check goes through all its waiters.
        let distinct: BTreeSet<ObjectId> = awaited.iter().map(|(_, created)| created.id).collect();
        for (at, written) in awaited {
            self.wait_for_copies(&written, deadline, CopyWaiter::Submit { submit, at, existed: written.existed });
        }
        for id in distinct {
            self.check_copies(now, id);
        }
    }

    /// Creates the record of a job or a file, or returns why it was not created. Only files have a `usage`.
    fn create_record(
        &mut self,
        now: Now,
        job: JobToCreate,
        usage: &FileRequest,
        accept_without_ownership: bool,
    ) -> Result<CreatedJob, SubmitOutcome> {
        let JobToCreate { id, submission, blob, imported } = job;
        let partition = self.records.partition_of(id);
        let refused = |refusal| Err(SubmitOutcome::Refused(refusal));
        let is_last_replica = || self.ring.active_replicas(partition).iter().all(|node| *node == self.me.node);
        let takes = match self.status() {
            _ if self.is_part_time() => false,
            Status::Serving => self.decides_for(partition) || accept_without_ownership,
            // The jobs that still run must be able to store their work. If all nodes drain, they stay replicas.
            Status::Draining if submission.file.is_some() && (is_last_replica() || self.ring.is_replica(partition)) => {
                true
            }
            // A draining node still acknowledges jobs that it already has. It creates no new ones: it would be their
            // only replica and then stop.
            Status::Draining if self.records.get(id).is_some() => self.decides_for(partition),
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
            if let Some(known) = self.known_import(now, &imported.record) {
                return Ok(known);
            }
        }
        // The last free space is for the records of jobs.
        if submission.file.is_some() && self.full_disk.is_nearly_full(now.moment) && !self.has_file(id) {
            let name = &self.membership.me().name;
            return refused(RequestError::new(ErrorCode::Full, format!("the disk of node {name} is nearly full")));
        }
        let is_new = self.records.get(id).is_none();
        if is_new && blob.is_some() && self.blobs.is_disk_behind() {
            let message = format!("the disk of node {} is too slow for more files", self.membership.me().name);
            return refused(RequestError::new(ErrorCode::Full, message).with_hint("try again later"));
        }
        if is_new && self.has_no_memory_for(&submission) {
            let name = &self.membership.me().name;
            let message = format!("node {name} has no memory for more large inputs and directories");
            let hint = "give the input as a file, with `--in FILE`, and many files as one archive";
            return refused(RequestError::new(ErrorCode::Full, message).with_hint(hint));
        }
        if is_new && let Some(refusal) = self.refusal_by_quota(&submission) {
            return refused(refusal);
        }
        if submission.file.is_some() {
            return Ok(self.store_file(now, id, submission, blob, usage));
        }
        if let Err(invalid) = submission.spec.validate() {
            return refused(invalid.into());
        }
        let wanted = self.copies_wanted(submission.spec.durability, partition);
        // Only 48 bits of an id depend on the spec, so another person could search for a spec with the same id.
        let is_of_submitter = |held: &Held<'_>| held.record().spec().submitted_by == submission.spec.submitted_by;
        if let Some(held) = self.records.get(id).filter(is_of_submitter) {
            let existed = held.record().submission != submission;
            return Ok(self.existing_job(now, id, wanted, existed));
        }
        if submission.spec.key.is_some() {
            let (low, high) = id.key_range();
            if let Some((other, _)) = self.records.with_prefix(JobIdPrefix { low, high, task: None }).next() {
                let refusal = RequestError {
                    field: Some("key".into()),
                    hint: Some(format!("`flockwork job {other}` shows the job; use another key for another spec")),
                    ..RequestError::new(
                        ErrorCode::Conflict,
                        format!("the key was used for another spec, by job {other}"),
                    )
                };
                return refused(refusal);
            }
        }
        if let Some(imported) = imported {
            let revision = self.store_import(now, Arc::unwrap_or_clone(imported));
            return Ok(CreatedJob { id, revision, wanted, existed: false });
        }
        self.counters.submitted += 1;
        let dot = self.next_dot();
        let revision = self.save_and_push(now, Job::new(id, submission, dot));
        Ok(CreatedJob { id, revision, wanted, existed: false })
    }

    /// Makes sure that the replicas confirm a stored record, so that a submit can wait for them.
    pub(super) fn existing_job(&mut self, now: Now, id: ObjectId, wanted: u32, existed: bool) -> CreatedJob {
        let revision = self.records.get(id).map_or(0, |held| held.revision);
        if !self.replication.is_spreading(id) {
            let targets = self.targets(id);
            self.replication.spread(now.moment, id, revision, targets);
        }
        CreatedJob { id, revision, wanted, existed }
    }

    /// Whether a new job or directory has much input, and such records already use their share of this node's memory.
    fn has_no_memory_for(&self, submission: &Submission) -> bool {
        // Zero means that the memory of the machine is not known.
        let limit = self.config.capacity.memory.bytes / INPUT_MEMORY_DIVISOR;
        let used_by = |holder| self.records.quotas().usage(holder).large_bytes;
        let of_jobs = self.records.large_bytes() - used_by(QuotaHolder::Files);
        let is_used_up = match Submitter::name_hash_of(&submission.spec) {
            _ if submission.file.is_some() => used_by(QuotaHolder::Files) >= limit / 4,
            // One person leaves something for the others, and all of them leave half for administrators.
            Some(person) => used_by(QuotaHolder::Person(person)) >= limit / 4 || of_jobs >= limit / 2,
            None => of_jobs >= limit,
        };
        limit > 0 && is_used_up && Records::is_large(submission)
    }

    /// Returns the error for a new job or file whose quota is used up, or that would use it for too long.
    fn refusal_by_quota(&self, submission: &Submission) -> Option<RequestError> {
        let of_person = Submitter::name_hash_of(&submission.spec).map(QuotaHolder::Person);
        let holder = if submission.file.is_some() { QuotaHolder::Files } else { of_person? };
        if let Err(refusal) = self.check_ttl(submission.spec.ttl, submission.spec.token_id) {
            return Some(refusal);
        }
        let exceeded = self.exceeded_quota(holder, false)?;
        let (node, person) = (&self.membership.me().name, submission.spec.submitted_by.as_deref().unwrap_or_default());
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

    /// Returns the limit that forbids a further record of the holder.
    fn exceeded_quota(&self, holder: QuotaHolder, is_task: bool) -> Option<Exceeded> {
        let exceeded = self.records.quotas().exceeded(holder, is_task, self.config.capacity.memory.bytes);
        exceeded.or_else(|| (!self.has_disk_for(holder, 0, 1)).then_some(Exceeded::Disk))
    }

    /// Whether `factor` times the quota of a person allows `bytes` more on this node's disk. Files have
    /// [a rule of their own](Self::refuse_pieces).
    fn has_disk_for(&self, holder: QuotaHolder, bytes: u64, factor: u64) -> bool {
        let (QuotaHolder::Person(_), Some(free)) = (holder, self.full_disk.free_bytes_for_people) else { return true };
        // The database writes new bytes twice, first to its log.
        let unwritten = 2 * (bytes + self.blobs.bytes_in_transit());
        self.records.quotas().usage(holder).disk_bytes / factor + unwritten < free
    }

    /// Whether this node may store a blob of `bytes` bytes for the job.
    pub(super) fn may_store_blob(&self, job: ObjectId, bytes: u64) -> bool {
        let holder = self.records.get(job).and_then(|held| held.quota_holder());
        holder.is_none_or(|holder| self.has_disk_for(holder, bytes, 1))
    }

    /// Whether this node may copy a blob of the job from another node.
    pub(super) fn may_copy_blob(&self, job: ObjectId) -> bool {
        let holder = self.records.get(job).and_then(|held| held.quota_holder());
        holder.is_none_or(|holder| self.has_disk_for(holder, 0, COPY_QUOTA_FACTOR))
    }

    /// Returns why an array or a schedule of a person with a token must wait with further tasks, as a text for users.
    pub(super) fn reason_to_hold_tasks(&self, array: ObjectId) -> Option<&'static str> {
        if self.has_no_memory_for_tasks(array) {
            return Some("its owner has no memory for more large tasks: give their input as a file, with `--in FILE`");
        }
        let holder = self.records.get(array)?.quota_holder()?;
        Some(match self.exceeded_quota(holder, true)? {
            Exceeded::Memory => "the jobs of its submitter use all their memory: it continues when some are deleted",
            Exceeded::Disk => "the disk of its owner is too full for its submitter: it continues when there is space",
            Exceeded::Unfinished => "its submitter has too many unfinished jobs: it continues when some have ended",
        })
    }

    /// Whether the tasks of a person with a token are large, and this node has no memory for them.
    fn has_no_memory_for_tasks(&self, array: ObjectId) -> bool {
        let newest = self.newest_task(array).filter(Held::is_heavy).map(|held| held.record());
        newest.is_some_and(|task| task.spec().submitted_by.is_some() && self.has_no_memory_for(&task.submission))
    }

    pub(super) fn copies_wanted(&self, durability: Durability, partition: Partition) -> u32 {
        // A member that is still joining has no place on the ring, but soon takes copies.
        let preferred = self.ring.preference_list(partition);
        let joins = |member: &&Member| {
            let node = member.info.node;
            member.is_live()
                && member.info.status == Status::Joining
                && !preferred.contains(&node)
                && !self.ring.is_part_time(node)
        };
        let most = self.config.cluster.replicas as usize;
        let joining = self.membership.view().values().take_while(|_| preferred.len() < most).filter(joins).count();
        let replicas = most.min(preferred.len() + joining);
        match durability {
            Durability::One => 1,
            Durability::Majority => majority(replicas.max(1)),
            Durability::All => replicas.max(1) as u32,
        }
    }

    /// Returns the receipt of a submitted job that has enough copies, or whose time is over.
    pub(super) fn submit_outcome(
        &self,
        job: ObjectId,
        replicas: Vec<NodeId>,
        wanted: u32,
        existed: bool,
    ) -> SubmitOutcome {
        let replicas = if self.sabotage.has(Bug::AcknowledgeWithTooFew) {
            self.targets(job).into_iter().chain([self.me.node]).collect()
        } else {
            replicas
        };
        let stored = replicas.len() as u32;
        if stored == 0 {
            if self.records.get(job).is_some_and(|held| held.summary.is_file()) {
                let reason = "no disk has space for it, or no node could write it in time";
                return SubmitOutcome::Refused(RequestError::new(ErrorCode::Full, reason));
            }
            let error = RequestError::new(ErrorCode::Full, "no node could write the job to its disk in time");
            let hint = "the job may still run: submit it again with the same key to find out";
            return SubmitOutcome::Refused(error.with_hint(hint));
        }
        let state = self.records.get(job).map_or(JobState::Pending, |held| held.state());
        let receipt = Receipt { stored, wanted, replicas };
        SubmitOutcome::Written(Submitted { id: job, state, existed, receipt })
    }

    /// Notes the outcome of one job of a submit. Answers the submit if this was the last one.
    pub(super) fn add_submit_outcome(&mut self, submit: u64, at: usize, outcome: SubmitOutcome) {
        if let Some((caller, outcomes)) = self.pending_submits.add_outcome(submit, at, outcome) {
            // The copies that the receipts count are on disk already. The answer need not wait for a later commit.
            self.answer_at_once(caller, Response::Submitted(outcomes));
        }
    }

    pub(super) fn explain(&self, now: Now, job: ObjectId) -> Response {
        let partition = self.records.partition_of(job);
        let Some(held) = self.records.get(job).filter(|_| self.decides_for(partition)) else {
            return Response::NotOwner;
        };
        let record = held.record();
        let view = self.membership.view();
        let shape = Shape::of_job(&record);
        let obstacle = |member: &Member| {
            let obstacle = shape
                .obstacle_of_rank(record.spec().nodes.unwrap_or(1) as usize, member)
                .map(|obstacle| obstacle.to_string());
            obstacle.or_else(|| self.reason_unreachable(member.info.node))
        };
        let live = view.values().filter(|member| member.is_live());
        let nodes = live.map(|member| (member.info.node, obstacle(member))).collect();
        let due = due_at(&record, &self.owner_context(now.moment, &held));
        let due_at = (due > now.moment && held.state() == JobState::Pending).then(|| now.wall + due.since(now.moment));
        Response::Explanation(Explanation {
            id: job,
            state: held.state(),
            reason: [self.reason_for_state(now, &held, due_at)]
                .into_iter()
                .chain(self.dispatcher.explain(&self.placement_context(now), &record))
                .collect::<Vec<_>>()
                .join("; "),
            owner: self.me.node,
            due_at,
            ahead: self.dispatcher.queue().ahead_of(job),
            nodes,
        })
    }

    /// Returns why this node cannot send a job to a live member, or `None` if it can.
    fn reason_unreachable(&self, node: NodeId) -> Option<String> {
        self.membership.blocked(node).filter(|protocol| *protocol == Protocol::Tcp)?;
        Some(format!("TCP from {} is blocked, perhaps by a firewall", self.membership.me().name))
    }

    fn reason_for_state(&self, now: Now, held: &Held<'_>, due_at: Option<Timestamp>) -> String {
        let record = &held.record();
        let view = self.membership.view();
        if record.has_tasks()
            && !held.state().is_terminal()
            && let Some(reason) = self.reason_to_hold_tasks(record.id)
        {
            return reason.into();
        }
        if let Some(reason) = wait_for_nodes(record, view, now, self.absences.down(), self.hold_back.as_ref()) {
            return reason;
        }
        if let Some(reason) = record.flow_text() {
            return reason;
        }
        if let Some(reason) = pending_reason(record, view, now.wall, due_at) {
            return reason.with_queue_setting(record, self.records.queues(), now.wall);
        }
        let name = |node: NodeId| view.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
        match owner_decides(now.moment, record, &self.owner_context(now.moment, held)) {
            OwnerAction::Place => "waits for free resources".into(),
            OwnerAction::AwaitJobs(_) => "waits for other jobs".into(),
            OwnerAction::Wait(_) | OwnerAction::Confirm(_) => match record.current_attempt() {
                Some((_, attempt)) => {
                    let node = attempt.nodes().map(name).collect::<Vec<_>>().join(", ");
                    let verb = if attempt.started_at.is_some() { "runs on" } else { "is about to start on" };
                    let stopping = if record.stop.is_some() { ", and is being stopped" } else { "" };
                    format!("attempt {} {verb} {node}{stopping}", attempt.claim.number)
                }
                None => "the job waits for its next attempt".into(),
            },
            OwnerAction::MarkLost(_) | OwnerAction::MarkLostProvisionally(_) => {
                "the node that ran the job is down; another node will run it".into()
            }
            OwnerAction::TimeOut(reason) => reason,
            OwnerAction::CancelForToken => TOKEN_REVOKED.into(),
            OwnerAction::RunTasks(_) => {
                let counts = record.counts_text().unwrap_or_else(|| "its first tasks are about to be created".into());
                [Some(counts), obstacle_of_tasks(record, view)].into_iter().flatten().collect::<Vec<_>>().join("; ")
            }
            OwnerAction::Nothing => match held.state() {
                JobState::Succeeded => "the job succeeded".into(),
                JobState::Cancelled => {
                    let reason = record.stop.as_ref().map(|stop| stop.reason.as_str()).filter(|r| !r.is_empty());
                    reason.map_or_else(
                        || "the job was cancelled".into(),
                        |reason| format!("the job was cancelled: {reason}"),
                    )
                }
                JobState::Failed => match &record.stop {
                    Some(stop) => stop.reason.clone(),
                    None => format!(
                        "no attempt is left: {} failed, {} were lost with their node",
                        record.failures(),
                        record.losses()
                    ),
                },
                JobState::Pending | JobState::Running => "no action is needed".into(),
            },
        }
    }

    pub(super) fn answer_at_once(&mut self, caller: Caller, response: Response) {
        self.storage_queue.send(outgoing(caller, response));
    }

    /// Ends the wait of the requests for news about `topic`.
    pub(super) fn wake(&mut self, now: Moment, topic: Topic) {
        self.woken.extend(self.long_polls.take(now, topic));
    }

    pub(super) fn wake_overdue(&mut self, now: Moment) {
        while let Some(overdue) = self.long_polls.take_overdue(now) {
            self.woken.push_back(overdue);
        }
    }

    /// Serves one request again whose wait has ended. Returns `false` if there is none.
    pub(super) fn serve_woken(&mut self, now: Now) -> bool {
        let Some((caller, request)) = self.woken.pop_front() else { return false };
        self.serve(now, caller, request);
        true
    }

    /// Serves the heavy requests whose turn it is. Returns whether there were any.
    pub(super) fn serve_heavy(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some((caller, request)) = self.heavy_requests.poll(now.moment) {
            progress = true;
            self.serve_now(now, caller, request);
        }
        progress
    }
}

fn outgoing(caller: Caller, response: Response) -> Outgoing {
    match caller {
        Caller::LocalClient { call } => Outgoing::Answer { call, response },
        Caller::Peer { node, call } => {
            Outgoing::Effect(Effect::Send { to: node, message: Message::Response { call, response } })
        }
    }
}
