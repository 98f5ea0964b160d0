//! Defines flows: jobs whose spec has *steps*, which start after each other.
//!
//! - One record holds all steps, so a flow is accepted whole or not at all.
//! - The owner of the flow submits each step as a job of its own. No step starts before all are stored.
//! - The id of each step follows from the record of the flow. So a step is one job, however often owners submit it.
//! - A schedule with steps creates a flow for each planned time.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, de};

use super::dependency::{Condition, Dependency, MAX_DEPENDENCIES};
use super::spec::{InvalidField, MAX_SPEC_BYTES, Spec};
use crate::file::check_path;
use crate::id::ObjectId;

/// The maximum number of steps of a flow.
pub const MAX_STEPS: usize = 2_000;

/// One step of a flow.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Step {
    /// The name by which later steps refer to this one.
    #[schema(example = "train")]
    pub name: String,
    /// The spec of the step's job. It cannot have steps itself.
    #[schema(value_type = Object, example = json!({"command": ["./train"]}))]
    pub spec: Spec,
    /// The earlier steps that must end before this one starts: the name of each, and `:failed` or `:any` if it need not
    /// succeed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(example = json!(["extract", "check:any"]))]
    pub after: Vec<String>,
    /// Directories with the files that earlier steps left, by their relative paths in the working directory: the name of
    /// each step, which must also be in `after`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files_from: BTreeMap<String, String>,
    /// ID of the job that this step retries. The node sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub retry_of: Option<ObjectId>,
}

impl Step {
    /// The names of the steps in `after`, each with its condition.
    pub fn awaited(&self) -> impl Iterator<Item = (&str, Result<Condition, String>)> {
        self.after.iter().map(|text| {
            let (name, condition) = text.split_once(':').unwrap_or((text, "ok"));
            (name, condition.parse())
        })
    }

    /// Returns the spec of the step's job. `ids` has the ids of the earlier steps, by their names.
    pub fn spec_after(&self, ids: &BTreeMap<&str, ObjectId>) -> Spec {
        let mut spec = self.spec.clone();
        let dependency = |(name, condition): (&str, Result<Condition, String>)| {
            Some(Dependency { job: *ids.get(name)?, condition: condition.ok()? })
        };
        spec.after.extend(self.awaited().filter_map(dependency));
        spec.files_from
            .extend(self.files_from.iter().filter_map(|(path, name)| Some((path.clone(), *ids.get(&**name)?))));
        spec
    }

    /// Checks the step. `earlier` has the names of the steps before it.
    fn validate(&self, earlier: &BTreeSet<&str>, is_scheduled: bool) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        if earlier.contains(&*self.name) {
            return wrong("name", "must differ from the names of the other steps");
        }
        if self.after.len() + self.spec.after.len() > MAX_DEPENDENCIES {
            return wrong("after", &format!("must name at most {MAX_DEPENDENCIES} steps and jobs"));
        }
        let mut awaited = BTreeSet::new();
        for (name, condition) in self.awaited() {
            condition.map_err(|why| InvalidField::new("after", why))?;
            if !earlier.contains(name) {
                return wrong("after", &format!("there is no earlier step `{name}`"));
            }
            awaited.insert(name);
        }
        for (path, name) in &self.files_from {
            check_path("files_from", path)?;
            if !awaited.contains(&**name) {
                return wrong("files_from", "must name only steps that are in `after`, because their files must exist");
            }
        }
        let spec = &self.spec;
        if !self.files_from.is_empty() && (spec.cwd.is_some() || spec.handler.is_some()) {
            return wrong(
                "files_from",
                "must be absent with cwd or handler: a job gets files in a directory of its own",
            );
        }
        if !spec.steps.is_empty() {
            return wrong("steps", "is not allowed in a step");
        }
        if spec.terminal {
            return wrong("terminal", "is not allowed in a step");
        }
        if spec.restart {
            return wrong(
                "restart",
                "is not allowed in a step, because the flow would never end: submit it as a job of its own",
            );
        }
        if spec.sync {
            return wrong("sync", "is not allowed in a step: name its results in files_out");
        }
        let used_once = [
            ("key", spec.key.is_some()),
            ("after", !spec.after.is_empty()),
            ("schedule", spec.schedule.is_some()),
            ("cache", spec.cache),
            ("hold", spec.hold),
        ];
        if let Some((field, _)) = used_once.into_iter().find(|(_, is_set)| is_scheduled && *is_set) {
            return wrong(
                field,
                &format!("is not allowed: a scheduled step has no `{field}`, because each run is a new job"),
            );
        }
        spec.validate()
    }

    /// Returns the name of one of this step's fields, for errors.
    pub fn field(&self, field: &str) -> String {
        format!("steps.{}.{field}", self.name)
    }
}

/// Whether jobs with these specs can be the steps of one flow, whose spec has the same limit as any other.
pub fn fits_one_flow<'a>(specs: impl Iterator<Item = &'a Spec>) -> bool {
    // The name of a step and the names of its fields.
    const BYTES_PER_STEP: usize = 128;
    let bytes_of = |spec: &Spec| serde_json::to_vec(spec).map_or(MAX_SPEC_BYTES, |text| text.len() + BYTES_PER_STEP);
    let (count, bytes) = specs.fold((0, 0), |(count, bytes), spec| (count + 1, bytes + bytes_of(spec)));
    count <= MAX_STEPS && bytes <= MAX_SPEC_BYTES
}

/// Checks a spec that has steps.
///
/// # Errors
/// The first invalid field, with its allowed values.
pub(crate) fn validate(spec: &Spec) -> Result<(), InvalidField> {
    let Spec {
        after, durability, env, key, name, on_end, on_failure, schedule, submitted_by, token_id, ttl, user, ..
    } = Spec { steps: Vec::new(), ..spec.clone() };
    let mut allowed = Spec {
        after,
        durability,
        env,
        key,
        name,
        on_end,
        on_failure,
        schedule,
        submitted_by,
        token_id,
        ttl,
        user,
        ..Spec::default()
    };
    allowed.submitter_os_user.clone_from(&spec.submitter_os_user);
    allowed.submitted_from.clone_from(&spec.submitted_from);
    allowed.hook_scripts.clone_from(&spec.hook_scripts);
    if allowed != (Spec { steps: Vec::new(), ..spec.clone() }) {
        let message = "allows only name, key, env, after, schedule, ttl, durability, on_failure and on_end beside it: \
                       set other fields in each step";
        return Err(InvalidField::new("steps", message));
    }
    if spec.steps.len() > MAX_STEPS {
        return Err(InvalidField::new("steps", format!("must have at most {MAX_STEPS} entries")));
    }
    let mut earlier = BTreeSet::new();
    for step in &spec.steps {
        let checked = step.validate(&earlier, spec.schedule.is_some());
        checked.map_err(|InvalidField { field, message }| InvalidField::new(step.field(&field), message))?;
        earlier.insert(&*step.name);
    }
    // The rules of a job apply to the other fields.
    Spec { command: vec!["step".to_owned()], ..allowed }.validate()
}

/// Reads the field `steps`, and refuses it inside a step at once. Each nested spec would take much of the stack.
pub(super) fn read_steps<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Step>, D::Error> {
    thread_local! {
        static IS_IN_STEP: Cell<bool> = const { Cell::new(false) };
    }
    if IS_IN_STEP.replace(true) {
        return Err(de::Error::custom("a step cannot have steps"));
    }
    let steps = Vec::deserialize(deserializer);
    IS_IN_STEP.set(false);
    steps
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::id::{Actor, Dot, Generation, NodeId};
    use crate::job::{Job, Submission};
    use crate::time::Timestamp;

    /// A flow of the step `a` and of a step `b` with these further fields.
    fn flow(mut second: Value) -> Spec {
        second["name"] = second.get("name").cloned().unwrap_or(json!("b"));
        second["spec"]["command"] = json!(["true"]);
        serde_json::from_value(json!({"steps": [{"name": "a", "spec": {"command": ["true"]}}, second]})).unwrap()
    }

    fn record(id: u128, spec: Spec) -> Job {
        let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        Job::new(ObjectId(id), Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), Vec::new())), dot)
    }

    #[test]
    fn errors_name_the_step_and_its_field() {
        assert_eq!(flow(json!({"after": ["a:any"], "files_from": {"in": "a"}})).validate(), Ok(()));
        for (second, field) in [
            (json!({"name": "a"}), "steps.a.name"),
            (json!({"after": ["b"]}), "steps.b.after"),
            (json!({"after": ["a:done"]}), "steps.b.after"),
            (json!({"files_from": {"in": "a"}}), "steps.b.files_from"),
            (json!({"spec": {"slots": 0}}), "steps.b.slots"),
        ] {
            assert_eq!(flow(second).validate().unwrap_err().field, field);
        }
        assert_eq!(Spec { retries: 1, ..flow(json!({})) }.validate().unwrap_err().field, "steps");
        let schedule = serde_json::from_value(json!({"every": "1h"})).unwrap();
        let scheduled = Spec { schedule, ..flow(json!({"spec": {"key": "once"}})) };
        assert_eq!(scheduled.validate().unwrap_err().field, "steps.b.key");
    }

    #[test]
    fn steps_of_a_step_are_not_read() {
        let nested = json!({"steps": [{"spec": {"steps": []}}]});
        assert!(serde_json::from_value::<Spec>(nested).unwrap_err().to_string().contains("cannot have steps"));
        let spec = flow(json!({"after": ["a"]}));
        assert_eq!(rmp_serde::from_slice::<Spec>(&rmp_serde::to_vec_named(&spec).unwrap()).unwrap(), spec);
    }

    #[test]
    fn only_steps_with_keys_of_their_own_are_shared_between_flows() {
        let spec = flow(json!({"after": ["a:failed"], "files_from": {"in": "a"}}));
        let (steps, of_other) = (record(1, spec.clone()).steps(), record(2, spec).steps());
        assert_eq!(steps[1].1.spec.after, [Dependency { job: steps[0].0, condition: Condition::Failed }]);
        assert_eq!(steps[1].1.spec.files_from["in"], steps[0].0);
        assert_ne!(steps[0].0, of_other[0].0);
        let keyed = flow(json!({"spec": {"key": "once"}}));
        assert_eq!(record(1, keyed.clone()).steps()[1].0, record(2, keyed).steps()[1].0);
    }
}
