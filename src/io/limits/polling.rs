//! Lets a group of tasks use one thread of the runtime at a time, so that the node's loop and its probes are not delayed.
//!
//! - A task needs the turn of its group each time it runs. It holds no turn while it waits.
//! - Tasks without the turn wait in a queue of their group, and not in that of the runtime.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

/// After a longer run, a task lets the runtime read its sockets before the next task of the group runs.
const LONG_RUN: Duration = Duration::from_millis(1);

/// Runs `task`, and holds the result of `take_turn` during each of its polls. The result is `None` if no turn is needed.
pub async fn poll_with_turns<T, Turn, Taking: Future<Output = Option<Turn>>>(
    task: impl Future<Output = T>,
    take_turn: impl Fn() -> Taking,
) -> T {
    let mut task = pin!(task);
    loop {
        let turn = take_turn().await;
        let begun = Instant::now();
        let polled = poll_fn(|context| Poll::Ready(task.as_mut().poll(context))).await;
        let is_long = turn.is_some() && begun.elapsed() >= LONG_RUN;
        if is_long {
            tokio::task::yield_now().await;
        }
        drop(turn);
        match polled {
            Poll::Ready(output) => return output,
            // The task may have been woken during the yield, so it is polled again.
            Poll::Pending if is_long => {}
            Poll::Pending => next_wake().await,
        }
    }
}

/// Returns when the current task is woken the next time.
async fn next_wake() {
    let mut has_waited = false;
    poll_fn(|_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}
