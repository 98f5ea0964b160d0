//! What the commands about jobs share: finding jobs by their names, waiting for them, and telling how they have ended.

pub mod advice;
pub mod cancelling;
pub mod collecting;
pub mod facts;
pub mod failure_summary;
pub mod flow_steps;
pub mod job_status;
pub mod job_warnings;
pub mod names;
pub mod notes;
pub mod of_parallel;
pub mod outcome;
pub mod report;
pub mod since;
pub mod task_names;
pub mod tasks;
pub mod waiting;
pub mod watcher;
pub mod work;
