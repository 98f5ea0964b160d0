//! Defines hooks: jobs that run the commands `on_failure` and `on_end` after another job has ended.
//!
//! - The id of a hook follows from the outcome that it reports. So all owners create the same job.
//! - Only an owner sets [`HookOf`]. It is no part of the spec, so a client cannot ask for the slot of hooks.
//! - The ended job lists its hooks in [`Reported`] when their replicas have them. It is not sealed before that.

#[doc(hidden)]
pub mod spec;

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use super::job::{Job, JobState, Version};
use super::spec::Spec;
use crate::blob::BlobRef;
use crate::encoding;
use crate::id::{Dot, ObjectId};
use crate::resources::Resources;

pub use self::spec::{OUTPUT_VARIABLE, output_text};

/// A field of a spec that has the command of a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// The field `on_failure`.
    Failure,
    /// The field `on_end`.
    End,
}

impl Trigger {
    /// All triggers.
    pub const ALL: [Self; 2] = [Self::Failure, Self::End];

    /// The name of the field.
    pub fn field(self) -> &'static str {
        match self {
            Self::Failure => "on_failure",
            Self::End => "on_end",
        }
    }

    /// The value of the field.
    pub fn command(self, spec: &Spec) -> Option<&str> {
        match self {
            Self::Failure => spec.on_failure.as_deref(),
            Self::End => spec.on_end.as_deref(),
        }
    }
}

/// The part of a submission that makes its job a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookOf {
    /// The job whose outcome the hook reports.
    pub job: ObjectId,
    /// The job, task or step whose output the hook gets. Its replicas have the blobs.
    pub source: ObjectId,
    /// The log tails of `source`: standard output, then standard error.
    pub tails: [Option<BlobRef>; 2],
}

/// The outcomes for which the owner has created all due hooks. Merges by the greater encoded value.
///
/// A schedule has the latest outcome that its `on_failure` has reported, because the record of that run may expire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reported {
    /// In a schedule, the number of the run. Otherwise 0.
    run: u32,
    /// One bit for each state. The state of an ended job can change until it is sealed.
    states: u8,
    hooks: Vec<ObjectId>,
}

impl Reported {
    pub(super) fn merge_into(own: &mut Option<Box<Self>>, other: Option<&Self>) {
        let encoded = |reported: &Self| encoding::to_vec(reported).ok();
        if other.is_some() && other.map(encoded) > own.as_deref().map(encoded) {
            *own = other.cloned().map(Box::new);
        }
    }
}

/// A success has the highest bit, because it can replace the other outcomes.
fn bit_of(state: JobState) -> u8 {
    match state {
        JobState::Pending | JobState::Running => 0,
        JobState::Failed => 1,
        JobState::Cancelled => 2,
        JobState::Succeeded => 4,
    }
}

impl Spec {
    /// Whether the spec has `on_failure` or `on_end`.
    pub fn has_hooks(&self) -> bool {
        self.on_failure.is_some() || self.on_end.is_some()
    }
}

impl Job {
    /// Whether the job runs the `on_failure` or `on_end` of another one.
    pub fn is_hook(&self) -> bool {
        self.submission.hook_of.is_some()
    }

    /// The resources that an attempt reserves on its node.
    pub fn need(&self) -> Resources {
        if self.is_hook() { Resources::hook_slot() } else { self.spec().need() }
    }

    /// The hooks that have reported the end of this job. For a schedule, the latest one of its `on_failure`.
    pub fn hooks(&self) -> &[ObjectId] {
        self.reported.as_ref().map_or(&[], |reported| &reported.hooks)
    }

    /// Whether the job has ended, and its owner must still create hooks or find that none is due.
    pub fn owes_hooks(&self) -> bool {
        if !self.spec().has_hooks() || self.is_final() || !self.kind().is_work() {
            return false;
        }
        let state = self.state();
        let may_be_recovery = state == JobState::Succeeded && self.submission.task_of.is_some();
        state.is_terminal()
            && (self.spec().on_end.is_some() || state == JobState::Failed || may_be_recovery)
            && self.reported.as_ref().is_none_or(|reported| reported.states & bit_of(state) == 0)
    }

    /// Derives the id of a hook for the present state. It lies in the same one of the cluster's `partitions` as the job.
    ///
    /// The time of the submit counts, because an idempotency key can be free again while its last hook is still kept.
    #[doc(hidden)]
    pub fn hook_id(&self, trigger: Trigger, partitions: u32) -> ObjectId {
        let (state, submitted) = (self.state().as_str(), self.submission.submitted_at.unix_ms());
        let hash = Version::of(format!("{} {submitted} {state} {}", self.id, trigger.field()).as_bytes()).0;
        let own_bits = u128::MAX >> partitions.trailing_zeros();
        ObjectId(self.id.0 & !own_bits | hash & own_bits)
    }

    /// The log tails that the job gets as a hook.
    #[doc(hidden)]
    pub fn hook_tails(&self) -> impl Iterator<Item = BlobRef> + '_ {
        self.submission.hook_of.iter().flat_map(|hook| hook.tails).flatten()
    }

    /// Records that `hooks` are all hooks of the present state.
    pub fn note_hooks(&mut self, dot: Dot, hooks: &[ObjectId]) {
        let mut reported = self.reported.as_deref().cloned().unwrap_or_default();
        reported.states |= bit_of(self.state());
        reported.hooks.extend(hooks);
        self.write_reported(dot, &reported);
    }

    /// Lets no outcome of this job cause a further hook.
    pub(crate) fn waive_hooks(&mut self) {
        if self.spec().has_hooks() && self.kind().is_work() {
            self.reported.get_or_insert_default().states = u8::MAX;
        }
    }

    /// Whether this schedule reports the state of the run with this number: it is a first failure, or a recovery.
    #[doc(hidden)]
    pub fn reports_run(&self, run: u32, state: JobState) -> bool {
        let last = self.reported.as_ref().map_or((0, bit_of(JobState::Succeeded)), |last| (last.run, last.states));
        let new = (run, bit_of(state));
        state != JobState::Cancelled && (new == last || new > last && new.1 != last.1)
    }

    /// Records in a schedule that `hook` reports the state of a run.
    #[doc(hidden)]
    pub fn note_reported_run(&mut self, dot: Dot, run: u32, state: JobState, hook: ObjectId) {
        self.write_reported(dot, &Reported { run, states: bit_of(state), hooks: vec![hook] });
    }

    fn write_reported(&mut self, dot: Dot, reported: &Reported) {
        if !self.is_final() && self.reported.as_deref() != Some(reported) {
            Reported::merge_into(&mut self.reported, Some(reported));
            self.clock.apply(dot.into());
        }
    }
}
