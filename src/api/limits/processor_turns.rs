//! Lets all connections and requests of one token use one thread of the node at a time.
//!
//! The HTTP server shares its threads with the node's loop and the probes. Writing and compressing a large answer takes
//! milliseconds. If hundreds of such answers were due at once, probes would wait behind them, and other nodes would declare
//! this one down.
//!
//! A connection without a token uses the turn of its address. Administrators need no turn.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::client_shares::Share;
use super::turns::{Turn, Work};
use flockwork_io::polling::poll_with_turns;

/// Names the share whose turn a task needs. Clones name the same share.
#[derive(Debug, Clone)]
pub(crate) struct ProcessorTurns(Arc<Mutex<Option<Arc<Share>>>>);

impl ProcessorTurns {
    /// Uses the turn of `share`. Without a share, tasks need no turn.
    pub(crate) fn new(share: Option<Arc<Share>>) -> Self {
        Self(Arc::new(Mutex::new(share)))
    }

    /// Uses the turn of another share from now on, because a connection has sent a token.
    pub(crate) fn switch_to(&self, share: Option<Arc<Share>>) {
        *self.share() = share;
    }

    /// Runs `task`, and takes a turn for each of its polls.
    pub(crate) async fn run<T>(&self, task: impl Future<Output = T>) -> T {
        let take_turn = || {
            let share = self.share().clone();
            async move { Some(Turn::wait_for(share?, Work::Processor).await) }
        };
        poll_with_turns(task, take_turn).await
    }

    fn share(&self) -> MutexGuard<'_, Option<Arc<Share>>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;
    use crate::config::ApiConfig;
    use crate::limits::client_shares::Remotes;

    #[tokio::test]
    async fn task_runs_only_with_the_turn_of_its_token_and_waits_without_it() {
        let remotes = Remotes::new(&ApiConfig::default());
        let turns_of = |name: &str| ProcessorTurns::new(Some(remotes.share_of_token(name.to_owned())));
        let (ana, bob) = (turns_of("ana"), turns_of("bob"));
        let (send, received) = oneshot::channel();
        let mut waiting = pin!(ana.run(received));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let turn = Turn::wait_for(remotes.share_of_token("ana".to_owned()), Work::Processor).await;
        send.send(7).unwrap();
        assert_eq!((waiting.as_mut().now_or_never(), bob.run(async { 1 }).await), (None, 1));
        drop(turn);
        assert_eq!(waiting.await, Ok(7));
    }
}
