//! Holds the spec of a job in an answer, and reads specs from JSON.
//!
//! The compiler copies the whole derived code of a type for each type of deserializer. So a client reads every [`Spec`] here.

use std::ops::Deref;
use std::sync::Arc;

use flockwork_model::job::Submission;
use flockwork_model::spec::Spec;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;
use serde_path_to_error::Segment;

/// A spec can have a megabyte, so a node copies it only to change it.
#[derive(Debug, Clone)]
pub enum SpecView {
    Shared(Arc<Submission>),
    Owned(Box<Spec>),
}

impl Default for SpecView {
    fn default() -> Self {
        Self::Owned(Box::default())
    }
}

impl Deref for SpecView {
    type Target = Spec;

    fn deref(&self) -> &Spec {
        match self {
            Self::Shared(submission) => &submission.spec,
            Self::Owned(spec) => spec,
        }
    }
}

impl Serialize for SpecView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Serialize::serialize(&**self, serializer)
    }
}

/// Leaves out the fields whose values only a newer version knows, so that one such job does not spoil a list.
impl<'de> Deserialize<'de> for SpecView {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut json = Value::deserialize(deserializer)?;
        loop {
            match spec_and_unknown_fields(&json) {
                Ok((spec, _)) => return Ok(Self::Owned(Box::new(spec))),
                Err(error) if remove_field(&mut json, &error.path().iter().collect::<Vec<_>>()) => {}
                Err(error) => return Err(de::Error::custom(error)),
            }
        }
    }
}

/// Removes the innermost field on this path. Returns false if the path has none.
fn remove_field(json: &mut Value, path: &[&Segment]) -> bool {
    match (json, path) {
        (Value::Object(fields), [Segment::Map { key }, rest @ ..]) => {
            fields.get_mut(key).is_some_and(|inner| remove_field(inner, rest)) || fields.remove(key).is_some()
        }
        (Value::Array(items), [Segment::Seq { index }, rest @ ..]) => {
            items.get_mut(*index).is_some_and(|inner| remove_field(inner, rest))
        }
        _ => false,
    }
}

/// Reads a spec, and returns the paths of its unknown fields. The error begins with the field.
pub fn spec_and_unknown_fields(
    value: &Value,
) -> Result<(Spec, Vec<String>), serde_path_to_error::Error<serde_json::Error>> {
    let mut unknown = Vec::new();
    let mut note = |path: serde_ignored::Path<'_>| unknown.push(path.to_string());
    let spec = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(value, &mut note))?;
    Ok((spec, unknown))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn spec_of_a_newer_node_keeps_the_fields_that_this_version_can_read() {
        let spec = SpecView::deserialize(json!({
            "command": ["true"], "driver": "vm", "colour": "red", "gpu_memory": "half", "submitter_os_user": "ana",
            "limits": {"stack": 1},
            "schedule": {"cron": "* * * * *", "overlap": "merge"},
            "steps": [{"name": "a", "spec": {"pull": "weekly", "retries": 2}}],
        }))
        .unwrap();
        assert_eq!((&spec.command[0][..], spec.steps[0].spec.retries), ("true", 2));
        assert!(spec.schedule.is_some());
        assert_eq!(spec.submitter_os_user.as_deref(), Some("ana"));
        assert!(SpecView::deserialize(json!(7)).is_err());
    }
}
