//! Names the tasks of arrays for people, and tells stored tasks from those that are not created yet.

use std::fmt::{self, Display, Formatter};

use super::array::TaskOf;
use super::job::Job;
use crate::request::{ErrorCode, RequestError};

/// Writes `ARRAY.NUMBER`, which every command accepts.
impl Display for TaskOf {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.array, self.number)
    }
}

impl Job {
    /// The id of the job as messages show it: `ARRAY.NUMBER` for a task.
    pub fn shown_id(&self) -> String {
        self.submission.task_of.map_or_else(|| self.id.to_string(), |task| task.to_string())
    }

    /// Whether this record only stands for a task that the owner of its array has not created. No node stores it.
    pub fn is_uncreated(&self) -> bool {
        self.submission.task_of.is_some() && self.clock.is_empty() && !self.is_final()
    }

    /// Checks that a request which changes the job has named it by its own number. `verb` is the action of the request.
    ///
    /// # Errors
    /// The job runs several tasks, and `number` is a later one. The request would affect tasks that it does not name.
    pub fn check_own_number(&self, number: u32, verb: &str) -> Result<(), RequestError> {
        let Some(own) = self.submission.task_of.filter(|own| own.number != number) else { return Ok(()) };
        let tasks = self.spec().array.as_ref().and_then(|array| array.range.as_deref()).unwrap_or_default();
        let message = format!("cannot {verb} task {} alone: one job runs the tasks {tasks}", TaskOf { number, ..own });
        Err(RequestError::new(ErrorCode::Conflict, message).with_hint(format!("name {own} to {verb} all of them")))
    }
}
