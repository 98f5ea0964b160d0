//! Tells what a record stands for: work, a setting, or a stored file.
//!
//! All records have the type [`Job`]. Their kind follows from the submission, so it is not stored and never changes.
//! Rules that differ by kind match on [`Kind`] without a wildcard. So the compiler lists them for a new kind.

use serde::Serialize;

use super::job::Job;

/// The purpose of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A job that has attempts. Tasks of arrays and runs of schedules have this kind too.
    Job,
    /// A job whose owner creates a job for each task.
    Array,
    /// A job whose owner submits a job for each step. The runs of a schedule with steps have this kind too.
    Flow,
    /// Planned times at which the owner creates runs.
    Schedule,
    /// The limit and rate of a queue, or its pause.
    QueueSetting,
    /// A stored file, a piece of one, or a directory.
    File,
}

impl Kind {
    /// Whether the record is work that ends by itself.
    pub fn is_work(self) -> bool {
        match self {
            Self::Job | Self::Array | Self::Flow => true,
            Self::Schedule | Self::QueueSetting | Self::File => false,
        }
    }

    /// Whether lists and counts of jobs have the record. Queues and files have routes of their own, and the steps of a flow
    /// stand for it.
    pub fn is_listed(self) -> bool {
        match self {
            Self::Job | Self::Array | Self::Schedule => true,
            Self::Flow | Self::QueueSetting | Self::File => false,
        }
    }
}

impl Job {
    /// Whether lists of jobs have the record. The runs of a schedule are listed whatever their kind.
    pub fn is_listed(&self) -> bool {
        self.kind().is_listed() || self.submission.task_of.is_some()
    }

    /// The purpose of this record.
    pub fn kind(&self) -> Kind {
        let spec = self.spec();
        if self.is_file() {
            Kind::File
        } else if spec.schedule.is_some() {
            Kind::Schedule
        } else if self.is_flow() {
            Kind::Flow
        } else if self.has_tasks() {
            Kind::Array
        } else if spec.queue.as_ref().is_some_and(|queue| queue.for_all) {
            Kind::QueueSetting
        } else {
            Kind::Job
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::array::TaskOf;
    use crate::file::FileContent;
    use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use crate::job::Submission;
    use crate::time::Timestamp;

    #[test]
    fn kind_follows_from_the_submission() {
        let of = |spec| Submission::new(serde_json::from_value(spec).unwrap(), Timestamp(1), NodeId(1), Vec::new());
        let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        let array = || of(json!({"array": {"range": "1-9", "tasks_per_job": 3}}));
        for (submission, kind) in [
            (of(json!({"queue": {"name": "db"}})), Kind::Job),
            (array(), Kind::Array),
            (of(json!({"steps": [{"name": "a"}]})), Kind::Flow),
            (Submission { task_of: Some(TaskOf { array: ObjectId(2), number: 1 }), ..array() }, Kind::Job),
            (of(json!({"schedule": {"every": "1h"}})), Kind::Schedule),
            (of(json!({"queue": {"name": "db", "for_all": true}})), Kind::QueueSetting),
            (Submission { file: Some(Box::new(FileContent::Pieces(Vec::new()))), ..of(json!({})) }, Kind::File),
        ] {
            assert_eq!(Job::new(ObjectId(1), Arc::new(submission), dot).kind(), kind);
        }
    }
}
