//! Translates between values and the sentences by which 0.8.0 recognizes an error or a paused queue.
//!
//! - 0.8.0 sends no `cause` and no `waiting_for`, so they are derived here from its words. No other code searches them.
//! - 0.8.0 searches our sentences for the same words, so they must stay while it is supported.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::job::WaitingFor;
use crate::request::{ErrorCause, Explanation, RequestError};

/// The beginning of an error with [`ErrorCause::NoStoredFile`].
pub const NO_STORED_FILE: &str = "there is no stored file";
/// The beginning of an error with [`ErrorCause::NoReplica`].
pub const NO_REPLICA: &str = "no node that would store";
/// The end of an error with [`ErrorCause::LateWrite`].
pub const LATE_WRITE: &str = "to its disk in time";
/// The `field` of an error with [`ErrorCause::FreedFile`].
pub const FREED: &str = "freed";
/// The beginning of a warning about one step of a flow. The name of the step and a colon follow.
pub const STEP_PREFIX: &str = "step ";

const PAUSED_QUEUE: &str = "which is paused until `flockwork queue resume ";

/// A part of the error for a query parameter that the node does not know.
pub fn unknown_parameter(name: &str) -> String {
    format!("parameter `{name}` does not exist")
}

/// Returns the reason of a job with [`WaitingFor::PausedQueue`].
pub fn paused_queue_reason(name: &str) -> String {
    format!("waits in queue {name}, {PAUSED_QUEUE}{name}`")
}

/// The value of a `cause` that is absent in a message. Later versions send null if there is no cause.
pub const fn unstated_cause() -> Option<ErrorCause> {
    Some(ErrorCause::Unknown)
}

/// Returns the cause of a received error: the one that its sender has `stated`, or else the one that its words show.
pub fn cause_of(stated: Option<ErrorCause>, message: &str, field: Option<&str>) -> Option<ErrorCause> {
    if stated != unstated_cause() {
        return stated;
    }
    let is_unknown_path = message.starts_with("the path /")
        && (message.ends_with(" does not exist") || message.contains(" does not support the method "));
    let is_unknown_parameter = field.is_some_and(|name| message.contains(&unknown_parameter(name)));
    let is_unknown_field = ["unknown field `", "a spec has no field `"].iter().any(|words| message.contains(words));
    if message.ends_with(LATE_WRITE) {
        Some(ErrorCause::LateWrite)
    } else if message.contains(NO_STORED_FILE) {
        Some(ErrorCause::NoStoredFile)
    } else if field == Some(FREED) {
        Some(ErrorCause::FreedFile)
    } else if message.contains(NO_REPLICA) {
        Some(ErrorCause::NoReplica)
    } else if message.contains("this node runs with --insecure") {
        Some(ErrorCause::Insecure)
    } else if is_unknown_path || is_unknown_parameter || is_unknown_field {
        Some(ErrorCause::Unsupported)
    } else {
        None
    }
}

// With `remote = "Self"`, serde derives inherent functions. These implementations wrap them.

impl Serialize for RequestError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for RequestError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let error = Self::deserialize(deserializer)?;
        Ok(Self { cause: cause_of(error.cause, &error.message, error.field.as_deref()), ..error })
    }
}

impl Serialize for Explanation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Explanation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut explanation = Self::deserialize(deserializer)?;
        if explanation.waiting_for.is_none() && explanation.reason.contains(PAUSED_QUEUE) {
            explanation.waiting_for = Some(WaitingFor::PausedQueue);
        }
        Ok(explanation)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::file_layers::FEW_COPIES_NOTE;

    fn received<T: serde::de::DeserializeOwned>(fields: &Value) -> T {
        rmp_serde::from_slice(&rmp_serde::to_vec_named(fields).unwrap()).unwrap()
    }

    #[test]
    fn error_of_0_8_0_gets_the_cause_of_its_words() {
        use ErrorCause::*;
        for (message, field, cause) in [
            ("the disks are slow: no node could write the job to its disk in time", None, Some(LateWrite)),
            ("there is no stored file with this id", None, Some(NoStoredFile)),
            ("the stored file was deleted, by `flockwork rm` or by a newer checkpoint", Some("freed"), Some(FreedFile)),
            ("no node that would store the job 1a2b is in reach", None, Some(NoReplica)),
            ("this node runs with --insecure, so it has no secrets", Some("secrets"), Some(Insecure)),
            ("the path /v1/new does not exist", None, Some(Unsupported)),
            ("the path /v1/jobs does not support the method PUT", None, Some(Unsupported)),
            ("new: the query parameter `new` does not exist for this path", Some("new"), Some(Unsupported)),
            ("new: a spec has no field `new`", Some("new"), Some(Unsupported)),
            ("new: unknown field `new`, expected `ttl`", Some("new"), Some(Unsupported)),
            ("no job has the id 1a2b", None, None),
        ] {
            let error: RequestError = received(&json!({"code": "full", "message": message, "field": field}));
            assert_eq!(error.cause, cause, "{message}");
        }
    }

    #[test]
    fn stated_cause_counts_whatever_the_words() {
        let cause = |stated: Value, message: &str| {
            received::<RequestError>(&json!({"code": "full", "cause": stated, "message": message})).cause
        };
        assert_eq!(cause(json!("late_write"), "in other words"), Some(ErrorCause::LateWrite));
        assert_eq!(cause(Value::Null, NO_STORED_FILE), None);
        assert_eq!(cause(json!("of_a_newer_version"), "in other words"), None);
    }

    #[test]
    fn late_write_keeps_its_cause_through_a_node_of_0_8_0() {
        let mut sent = json!(RequestError::late_write("job"));
        sent.as_object_mut().unwrap().remove("cause").unwrap();
        assert_eq!(received::<RequestError>(&sent), RequestError::late_write("job"));
    }

    #[test]
    fn explanation_of_0_8_0_shows_a_paused_queue() {
        let condition = |reason: &str, stated: Option<&str>| {
            let mut fields = json!({"id": crate::id::ObjectId(1), "state": "pending", "reason": reason,
                "owner": crate::id::NodeId(1), "nodes": []});
            if let Some(stated) = stated {
                fields["waiting_for"] = stated.into();
            }
            serde_json::from_value::<Explanation>(fields).unwrap().waiting_for
        };
        assert_eq!(condition(&paused_queue_reason("db"), None), Some(WaitingFor::PausedQueue));
        assert_eq!(condition("waits in queue db", None), None);
        assert_eq!(condition("in other words", Some("paused_queue")), Some(WaitingFor::PausedQueue));
        assert_eq!(condition("in other words", Some("of_a_newer_version")), None);
    }

    #[test]
    fn words_are_those_that_0_8_0_searches_for() {
        assert_eq!(NO_STORED_FILE, "there is no stored file");
        assert_eq!(NO_REPLICA, "no node that would store");
        assert_eq!(LATE_WRITE, "to its disk in time");
        assert_eq!(FREED, "freed");
        assert_eq!(STEP_PREFIX, "step ");
        assert_eq!(unknown_parameter("user"), "parameter `user` does not exist");
        assert_eq!(paused_queue_reason("db"), "waits in queue db, which is paused until `flockwork queue resume db`");
        assert_eq!(
            FEW_COPIES_NOTE,
            "some of its files or checkpoints were stored with fewer copies than wanted: \
             `flockwork status` shows whether they have been copied since"
        );
    }
}
