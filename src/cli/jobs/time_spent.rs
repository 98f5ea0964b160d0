//! Says for `flockwork job` where the time of each attempt went, and sums it for the tasks of an array.

use std::time::Duration;

use flockwork_client::output::render::span;
use flockwork_model::time_spent::TimeSpent;
use flockwork_views::{JobView, ShortJobView};
use serde::Serialize;

/// The sums over all attempts whose times are known.
#[derive(Debug, Default, Serialize)]
pub(super) struct TimeOfTasks {
    /// The number of tasks with such an attempt.
    tasks: u32,
    #[serde(flatten)]
    sums: TimeSpent,
}

impl TimeOfTasks {
    pub(super) fn of(tasks: &[ShortJobView]) -> Option<Self> {
        let mut all = Self::default();
        for task in tasks {
            if let Some(time) = task.used.iter().filter_map(|used| used.time).reduce(TimeSpent::plus) {
                all.tasks += 1;
                all.sums = all.sums.plus(time);
            }
        }
        (all.tasks > 0).then_some(all)
    }
}

pub(super) fn lines(job: &JobView, tasks: &[ShortJobView]) -> Vec<String> {
    if let Some((TimeOfTasks { tasks, sums }, counts)) = TimeOfTasks::of(tasks).zip(job.tasks) {
        return vec![format!("{}, summed over {tasks} of {} tasks", text(sums), counts.total())];
    }
    let timed = job.attempts.iter().filter_map(|attempt| Some((attempt.number, text(attempt.time?))));
    timed
        .map(|(number, text)| if job.attempts.len() == 1 { text } else { format!("attempt {number}: {text}") })
        .collect()
}

fn text(time: TimeSpent) -> String {
    let parts = [
        ("waiting", Some(time.waiting_ms)),
        ("fetching inputs", time.fetching_ms),
        ("running", Some(time.running_ms)),
        ("saving", time.saving_ms),
    ];
    let known = parts.into_iter().filter_map(|(name, ms)| Some(format!("{name} {}", span(Duration::from_millis(ms?)))));
    known.collect::<Vec<_>>().join(", ")
}
