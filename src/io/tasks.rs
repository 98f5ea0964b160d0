//! Spawns the tasks that start seldom, with one copy of Tokio's task code for all of them.

use futures_util::future::{BoxFuture, FutureExt};
use tokio_util::task::TaskTracker;

/// Spawns a task on `tracker`. The box costs one allocation, and saves several kB of machine code for each caller.
pub fn spawn_boxed(tracker: &TaskTracker, task: impl Future<Output: 'static> + Send + 'static) {
    spawn(tracker, Box::pin(task.map(drop)));
}

#[inline(never)]
fn spawn(tracker: &TaskTracker, task: BoxFuture<'static, ()>) {
    tracker.spawn(task);
}
