//! Stores the changes of a job after its submit, and returns the values that count.
//!
//! - Each value merges by the maximum of its time and its content. So concurrent changes of different values all stay.
//! - A change is later than every change that its node knew, even if the clock of this node is behind.
//! - The tasks of an array take over its changes, except for those that concern the array as a whole.

use std::borrow::Cow;
use std::time::Duration;

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use super::{Job, JobState};
use crate::id::Dot;
use crate::invalid_field::InvalidField;
use crate::kind::Kind;
use crate::request::{ErrorCode, RequestError};
use crate::sharing::Lane;
use crate::spec::Spec;
use crate::time::{MAX_DURATION, Timestamp, duration};

/// New values for a job that has not ended. An absent field stays as it is, and zero removes a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Update {
    /// The new `priority`.
    pub priority: Option<i32>,
    /// Whether an administrator sets the priority, so that it also counts between people.
    pub by_admin: bool,
    /// The new `timeout`. It counts from the start of the attempt, also of one that runs.
    #[serde(with = "duration::option")]
    pub timeout: Option<Duration>,
    /// The new `total_timeout`. It counts from the submit.
    #[serde(with = "duration::option")]
    pub total_timeout: Option<Duration>,
    /// The new `parallel` of an array.
    pub parallel: Option<u32>,
    /// Whether no further attempt or task may start.
    pub hold: Option<bool>,
}

/// The time of a change in milliseconds since 1970, and the new value.
type Change<T> = Option<(u64, T)>;

/// The latest change of each value. Times are in milliseconds, and zero stands for no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    hold: Change<bool>,
    parallel: Change<u32>,
    /// The priority, and whether an administrator has set it.
    priority: Change<(i32, bool)>,
    timeout: Change<u64>,
    total_timeout: Change<u64>,
}

impl Changes {
    pub(super) fn merge(&mut self, other: &Self) {
        self.hold = self.hold.max(other.hold);
        self.parallel = self.parallel.max(other.parallel);
        self.priority = self.priority.max(other.priority);
        self.timeout = self.timeout.max(other.timeout);
        self.total_timeout = self.total_timeout.max(other.total_timeout);
    }

    pub(super) fn validate(&self) -> Result<(), InvalidField> {
        let is_too_long = |change| limit_of(change, None) > Some(MAX_DURATION);
        if is_too_long(self.timeout) || is_too_long(self.total_timeout) {
            return Err(InvalidField::new("changes", "must have time limits of at most 100 years"));
        }
        Ok(())
    }

    /// Returns the changes of an array that apply to its tasks, if there are any.
    pub fn for_tasks(&self) -> Option<Self> {
        Some(Self { parallel: None, total_timeout: None, ..*self }).filter(|changes| *changes != Self::default())
    }

    /// The names of the fields of the spec that were changed.
    pub fn names(&self) -> Vec<&'static str> {
        let fields = [
            ("parallel", self.parallel.is_some()),
            ("priority", self.priority.is_some()),
            ("timeout", self.timeout.is_some()),
            ("total_timeout", self.total_timeout.is_some()),
        ];
        fields.into_iter().filter_map(|(name, is_changed)| is_changed.then_some(name)).collect()
    }
}

fn limit_of(change: Change<u64>, submitted: Option<Duration>) -> Option<Duration> {
    change.map_or(submitted, |(_, ms)| (ms > 0).then(|| Duration::from_millis(ms)))
}

fn whole_ms(limit: Option<Duration>) -> Option<u64> {
    limit.map(|limit| limit.as_nanos().div_ceil(1_000_000) as u64)
}

fn set<T: Copy>(change: &mut Change<T>, at: Timestamp, value: Option<T>) {
    if let Some(value) = value {
        *change = Some((change.map_or(0, |(known, _)| known.saturating_add(1)).max(at.unix_ms()), value));
    }
}

impl Job {
    fn change_of<T>(&self, field: impl FnOnce(&Changes) -> Change<T>) -> Change<T> {
        self.changes.as_deref().and_then(field)
    }

    /// The priority that counts now.
    pub fn priority(&self) -> i32 {
        self.change_of(|changes| changes.priority).map_or(self.spec().priority, |(_, (priority, _))| priority)
    }

    /// The time limit of each attempt that counts now.
    pub fn timeout(&self) -> Option<Duration> {
        limit_of(self.change_of(|changes| changes.timeout), self.spec().timeout)
    }

    /// The time limit of the whole job that counts now.
    pub fn total_timeout(&self) -> Option<Duration> {
        limit_of(self.change_of(|changes| changes.total_timeout), self.spec().total_timeout)
    }

    /// How many tasks of the array may run at once now.
    pub fn parallel(&self) -> Option<u32> {
        self.change_of(|changes| changes.parallel).map_or(self.spec().parallel, |(_, most)| (most > 0).then_some(most))
    }

    /// Whether the job starts no attempt and no task until it is resumed.
    pub fn is_held(&self) -> bool {
        self.change_of(|changes| changes.hold).map_or(self.spec().hold, |(_, is_held)| is_held)
            && self.stop.is_none()
            && !self.state().is_terminal()
    }

    /// Whether the job has a delay or a time limit that starts with the submit.
    pub fn waits_for_a_time(&self) -> bool {
        self.spec().waits_for_a_time() || self.total_timeout().is_some()
    }

    /// The lane in which the job waits.
    #[doc(hidden)]
    pub fn lane(&self) -> Lane {
        let spec = self.spec();
        // Only the jobs of the role `submit` have a `token_id`.
        let submitted = (spec.priority, spec.token_id.is_none());
        let (priority, by_admin) = self.change_of(|changes| changes.priority).map_or(submitted, |(_, value)| value);
        let person = spec.submitted_by.clone().unwrap_or_default();
        Lane { preemptible: spec.preemptible, urgent: by_admin && priority > 0, person }
    }

    /// The spec with the values that count now.
    pub fn current_spec(&self) -> Cow<'_, Spec> {
        if self.changes.is_none() {
            return Cow::Borrowed(self.spec());
        }
        Cow::Owned(Spec {
            priority: self.priority(),
            timeout: self.timeout(),
            total_timeout: self.total_timeout(),
            parallel: self.parallel(),
            hold: self.is_held(),
            ..self.spec().clone()
        })
    }

    /// Checks that all parts of an update can apply to this job.
    ///
    /// # Errors
    /// The reason why one part cannot.
    pub fn check_update(&self, update: &Update) -> Result<(), RequestError> {
        let refuse = |why: &str, hint: &str| {
            Err(RequestError::new(ErrorCode::Conflict, format!("job {} {why}", self.shown_id())).with_hint(hint))
        };
        for (field, limit) in [("timeout", update.timeout), ("total_timeout", update.total_timeout)] {
            if limit > Some(MAX_DURATION) {
                return Err(InvalidField::new(field, "must be at most 100 years").into());
            }
        }
        let state = self.state();
        let retry = if self.checkpoint().is_some() || !self.spec().resume.is_empty() {
            "`flockwork retry --resume` continues it from its checkpoint"
        } else if matches!(self.kind(), Kind::Array | Kind::Flow) {
            "`flockwork retry` runs it again, with `--resume` from its checkpoints"
        } else {
            "`flockwork retry` runs it again"
        };
        if state.is_terminal() {
            return refuse(&format!("has ended ({}), so it cannot change", state.as_str()), retry);
        }
        if self.stop.is_some() {
            return refuse("is being stopped, so it cannot change", &format!("{retry} after its end"));
        }
        match self.kind() {
            Kind::Schedule => {
                refuse("is a schedule", "`flockwork submit --replace` changes it; a single run can be updated")
            }
            Kind::Flow => refuse("is a flow, and only its steps have these values", "name one of its steps"),
            Kind::QueueSetting | Kind::File => {
                refuse("never runs", "`flockwork queue set` changes the limit of a queue")
            }
            Kind::Job if self.is_hook() && update.timeout.is_some() => {
                refuse("is a hook, so its `timeout` is fixed", "let the hook submit a job for longer work")
            }
            Kind::Job if update.parallel.is_some() => refuse("is no array, so it has no `parallel`", "name an array"),
            Kind::Job if update.hold == Some(true) && state == JobState::Running && !self.is_held() => {
                refuse("runs, and only a waiting job can be paused", "`flockwork cancel` stops it")
            }
            Kind::Job | Kind::Array => Ok(()),
        }
    }

    /// Whether earlier changes have set all values of this update. Never true for a pause or a resume.
    pub fn has_update(&self, update: &Update) -> bool {
        fn is_set<T: Copy + PartialEq>(change: Change<T>, value: Option<T>) -> bool {
            value.is_none() || change.map(|(_, known)| known) == value
        }
        self.changes.as_deref().is_some_and(|changes| {
            update.hold.is_none()
                && is_set(changes.parallel, update.parallel)
                && is_set(changes.priority, update.priority.map(|priority| (priority, update.by_admin)))
                && is_set(changes.timeout, whole_ms(update.timeout))
                && is_set(changes.total_timeout, whole_ms(update.total_timeout))
        })
    }

    /// Records an update that has passed [`check_update`](Self::check_update).
    pub fn update(&mut self, dot: Dot, at: Timestamp, update: &Update) {
        let mut changes = self.changes.as_deref().copied().unwrap_or_default();
        set(&mut changes.hold, at, update.hold);
        set(&mut changes.parallel, at, update.parallel);
        set(&mut changes.priority, at, update.priority.map(|priority| (priority, update.by_admin)));
        set(&mut changes.timeout, at, whole_ms(update.timeout));
        set(&mut changes.total_timeout, at, whole_ms(update.total_timeout));
        self.add_changes(dot, &changes);
    }

    /// Whether some of these changes are later than those of the job.
    pub fn lacks_changes(&self, changes: &Changes) -> bool {
        let own = self.changes.as_deref().copied().unwrap_or_default();
        let mut merged = own;
        merged.merge(changes);
        merged != own
    }

    /// Takes over those changes that are later than its own.
    pub fn add_changes(&mut self, dot: Dot, changes: &Changes) {
        if !self.is_final() && self.lacks_changes(changes) {
            self.changes.get_or_insert_default().merge(changes);
            self.clock.apply(dot.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::id::{Actor, Generation, NodeId, ObjectId};
    use crate::job::Submission;

    fn dot(node: u32, counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(node), generation: Generation(1) }, counter }
    }

    fn job() -> Job {
        let spec = Spec { command: vec!["true".into()], timeout: Some(Duration::from_secs(9)), ..Spec::default() };
        Job::new(ObjectId(1), Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), Vec::new())), dot(1, 1))
    }

    fn merged(one: &Job, other: &Job) -> Job {
        let mut merged = one.clone();
        merged.merge(other);
        merged
    }

    #[test]
    fn concurrent_changes_merge_in_any_order() {
        let updates = [
            Update { priority: Some(7), hold: Some(true), ..Update::default() },
            Update { priority: Some(-2), timeout: Some(Duration::ZERO), ..Update::default() },
            Update { total_timeout: Some(Duration::from_secs(5)), ..Update::default() },
        ];
        let [a, b, c] = [0, 1, 2].map(|at: u32| {
            let mut copy = job();
            copy.update(dot(at + 2, 1), Timestamp(at.into()), &updates[at as usize]);
            copy
        });
        let all = merged(&merged(&a, &b), &c);
        assert_eq!(all, merged(&c, &merged(&b, &a)));
        assert_eq!(all, merged(&all, &b));
        assert_eq!((all.priority(), all.is_held(), all.timeout()), (-2, true, None));
        assert_eq!(all.total_timeout(), Some(Duration::from_secs(5)));
    }

    #[test]
    fn later_change_counts_although_its_clock_is_behind() {
        let mut first = job();
        first.update(dot(2, 1), Timestamp(9_000), &Update { hold: Some(true), ..Update::default() });
        let mut second = first.clone();
        second.update(dot(3, 1), Timestamp(5), &Update { hold: Some(false), ..Update::default() });
        assert!(first.is_held() && !merged(&first, &second).is_held());
    }
}
