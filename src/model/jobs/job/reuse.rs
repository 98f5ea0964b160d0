//! Derives the cache key of a job, and lets a job with `cache` reuse the attempt of an equal one that has succeeded.
//!
//! - The key follows from the record alone. A client cannot choose it, and it covers the person whom the node has checked.
//! - [`fields`](crate::spec::fields) says which fields of the spec count. Those of newer versions always do.
//! - A reused attempt is a copy. The job therefore keeps its output, files and result after the original has expired.

use std::collections::BTreeMap;

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use super::{Job, JobState};
use crate::array::{TaskOf, written_line};
use crate::attempt::Attempt;
use crate::encoding;
use crate::id::{Dot, NodeId, ObjectId};
use crate::kind::Kind;
use crate::notes::NoteKind;

/// The variable with the number of a task.
const NUMBER_VARIABLE: &str = "FLOCKWORK_TASK";

/// The variables that only choose the warm worker of a job.
const WORKER_VARIABLES: [&str; 2] = ["FLOCKWORK_KEEP_WARM", "FLOCKRUN_EXECUTOR"];

/// A hash of 128 bits over what a job does, or over a part of its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CacheKey(ObjectId);

impl CacheKey {
    /// Hashes a value.
    #[doc(hidden)]
    pub fn of(value: &impl Serialize) -> Self {
        let bytes = encoding::to_vec(value).expect("MessagePack can write the parts of a record");
        Self(ObjectId(u128::from_be_bytes(blake3::hash(&bytes).as_bytes()[..16].try_into().expect("16 of 32 bytes"))))
    }
}

/// The origin of an attempt that a job has reused. Merges by the greater encoded value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reuse {
    /// The write id of the attempt's claim.
    pub claim: Dot,
    /// The job for which the attempt ran. Its executor has the log under this id.
    pub origin: ObjectId,
    /// The array and the number of that job, if it is a task.
    pub origin_task: Option<TaskOf>,
    /// The job from which the attempt was copied. Its replicas have the blobs.
    pub source: ObjectId,
    /// A node that had the blobs at that time.
    pub holder: NodeId,
}

impl Reuse {
    /// The id of the job that ran, as messages show it.
    pub fn shown_origin(&self) -> String {
        self.origin_task.map_or_else(|| self.origin.to_string(), |task| task.to_string())
    }

    pub(super) fn merge_into(own: &mut Option<Box<Self>>, other: Option<&Self>) {
        let encoded = |reuse: &Self| encoding::to_vec(reuse).ok();
        if other.is_some() && other.map(encoded) > own.as_deref().map(encoded) {
            *own = other.copied().map(Box::new);
        }
    }
}

/// The successful attempt of a job with a certain key, as a node offers it for reuse.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EqualJob {
    /// The key of the job.
    pub key: CacheKey,
    /// Where the attempt comes from.
    pub reuse: Reuse,
    /// The attempt, with the result of its job.
    pub attempt: Attempt,
}

impl Job {
    /// Returns the value that equal jobs share. `None` without `cache`, or if the versions of the secrets are unknown.
    pub fn cache_key(&self) -> Option<CacheKey> {
        let spec = Some(self.spec()).filter(|spec| spec.cache && spec.secret_versions.keys().eq(&spec.secrets))?;
        let mut spec = spec.with_only(|field| field.decides_result);
        if let Some(command) = written_line::command_for_key(&spec) {
            spec.command = command;
        }
        for name in WORKER_VARIABLES {
            spec.env.remove(name);
        }
        // A task stays the same if its line moves.
        if !spec.command.iter().chain(spec.env.values()).any(|text| text.contains(NUMBER_VARIABLE)) {
            spec.env.remove(NUMBER_VARIABLE);
        }
        if self.inputs_hash.is_some() {
            (spec.files_in, spec.files_from) = (BTreeMap::new(), BTreeMap::new());
        }
        Some(CacheKey::of(&(spec, &self.inputs_hash)))
    }

    /// Whether the job may still reuse an attempt.
    pub fn may_reuse(&self) -> bool {
        let wants_reuse = self.spec().cache && !self.spec().renews_cache;
        wants_reuse && self.attempts.is_empty() && self.stop.is_none() && self.kind() == Kind::Job
    }

    /// Whether equal jobs may reuse the attempt of this one.
    pub fn is_reusable(&self) -> bool {
        let is_cached = self.spec().cache && self.kind() == Kind::Job;
        let may_be_victim = || self.notes().iter().any(|counted| counted.note.kind == NoteKind::UnexplainedKill);
        // Another success may have replaced the original since, and this copy cannot know that.
        let is_copy_from_cut =
            self.reused.is_some() && self.counted_success().is_some_and(|(_, attempt)| attempt.was_cut_off());
        is_cached
            && !is_copy_from_cut
            && self.state() == JobState::Succeeded
            && !self.is_removed()
            && !self.is_incomplete()
            && !may_be_victim()
    }

    /// Returns the attempt that equal jobs may reuse. `key` is that of the job, and `holder` a node that has its blobs.
    pub fn offer_for_reuse(&self, key: CacheKey, holder: NodeId) -> Option<EqualJob> {
        let (claim, shown) = self.counted_success().filter(|_| self.is_reusable())?;
        let own = (self.id, self.submission.task_of);
        let (origin, origin_task) = self.reuse_of(claim).map_or(own, |reuse| (reuse.origin, reuse.origin_task));
        let result = self.result().map(|(_, result)| result);
        // The flags are about the rivals in this job.
        let mut attempt = Attempt { result, is_accepted: false, was_read: false, ..shown.clone() };
        attempt.claim.queue_fence = None;
        if shown.continues.is_some() {
            attempt.continues = None;
            attempt.continued_files.clear();
            attempt.reused_files = self.file_layers_before(shown);
        }
        let reuse = Reuse { claim, origin, origin_task, source: self.id, holder };
        Some(EqualJob { key, reuse, attempt })
    }

    /// Takes the attempt of an equal job as its own, so that the job has succeeded.
    pub fn reuse(&mut self, dot: Dot, equal: &EqualJob) {
        if self.may_reuse() {
            self.recall(equal.reuse.claim, equal.attempt.clone());
            self.reused = Some(Box::new(equal.reuse));
            self.clock.apply(dot.into());
        }
    }

    /// The origin of the attempt `claim`, if the job has reused it.
    pub fn reuse_of(&self, claim: Dot) -> Option<&Reuse> {
        self.reused.as_deref().filter(|reuse| reuse.claim == claim)
    }

    /// The origin of the attempt that counts, if the job has reused it.
    pub fn representative_reuse(&self) -> Option<&Reuse> {
        let reuse = self.reused.as_deref()?;
        (self.attempts.get(&reuse.claim)?.claim == self.representative_attempt()?.claim).then_some(reuse)
    }

    /// Records the hash of the input files, unless the job has one.
    pub fn set_inputs_hash(&mut self, dot: Dot, hash: CacheKey) {
        if !self.is_final() && self.inputs_hash.is_none() {
            self.inputs_hash = Some(Box::new(hash));
            self.clock.apply(dot.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::array::task_spec;
    use crate::id::{Actor, Generation};
    use crate::job::Submission;
    use crate::time::Timestamp;

    /// The key of the task `number` of an array that has these further fields.
    fn key(number: u32, mut fields: Value) -> Option<CacheKey> {
        fields["cache"] = json!(true);
        let spec = task_spec(&serde_json::from_value(fields).unwrap(), number, "line");
        let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        Job::new(ObjectId(number.into()), Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), Vec::new())), dot)
            .cache_key()
    }

    #[test]
    fn number_counts_only_if_the_command_uses_it() {
        assert_eq!(key(1, json!({})), key(2, json!({"name": "{#}", "retries": 3, "memory": "1GiB", "key": "k"})));
        for command in ["{#}", "echo $FLOCKWORK_TASK"] {
            assert_ne!(key(1, json!({"command": [command]})), key(2, json!({"command": [command]})));
        }
    }

    #[test]
    fn warm_worker_does_not_count() {
        assert_eq!(key(1, json!({})), key(1, json!({"env": {"FLOCKWORK_KEEP_WARM": "60", "FLOCKRUN_EXECUTOR": "a"}})));
    }

    #[test]
    fn person_and_all_inputs_count() {
        let id = "3f2a9c0417be5d6880aa10c2fe49b7d1";
        let secret = |at: &str| json!({"secrets": ["A"], "secret_versions": {"A": at}});
        let specs = [
            json!({}),
            json!({"submitted_by": "ana"}),
            json!({"submitted_by": "ana", "token_id": id}),
            json!({"user": "ana"}),
            json!({"stdin": "a"}),
            json!({"env": {"A": "1"}}),
            json!({"image": "debian"}),
            json!({"files_out": ["a"]}),
            json!({"files_in": {"a": {"id": id, "size": 1}}}),
            secret("2026-01-01T00:00:00Z"),
            secret("2026-01-02T00:00:00Z"),
        ];
        let keys: std::collections::BTreeSet<CacheKey> = specs.iter().filter_map(|spec| key(1, spec.clone())).collect();
        assert_eq!(keys.len(), specs.len());
        assert_eq!(key(1, json!({"secrets": ["A"]})), None);
    }
}
