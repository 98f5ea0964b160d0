//! The node loop carries out the steps of a restart, and stands still after the last one.

use tokio::sync::oneshot;

use super::{Inputs, LoopAction, NodeLoop, send_reply};
use crate::Stopped;
use crate::restarts::RestartCommand;
use flockwork_protocol::peer::CarriedPeer;

/// The state of a `Peer` that must not change any more, and its receiver.
type Handover = (CarriedPeer, oneshot::Sender<CarriedPeer>);

impl NodeLoop {
    pub(super) async fn handle_restart(
        &mut self,
        command: RestartCommand,
        inputs: &mut Inputs,
    ) -> Result<Option<Handover>, Stopped> {
        match command {
            RestartCommand::Settle(returns_jobs, answer) => {
                send_reply(answer, self.peer.settle(self.services.clock.now(), returns_jobs));
            }
            RestartCommand::Cancel => self.peer.cancel_restart(),
            RestartCommand::HandOver(pods, answer) => {
                if let LoopAction::Stop(why) = self.finish_commits(inputs).await {
                    return Err(why);
                }
                let now = self.services.clock.now();
                self.count_usage(now);
                let carried = self.peer.hand_over(now).filter(|carried| carried.pods() == pods);
                return Ok(carried.zip(Some(answer)));
            }
        }
        Ok(None)
    }

    /// Writes all reports of pods to the disk. Other inputs wait, because they would cause further commits.
    async fn finish_commits(&mut self, inputs: &mut Inputs) -> LoopAction {
        let now = self.services.clock.now();
        while let Ok(event) = inputs.pods.try_recv() {
            self.peer.handle_pod(now, event);
        }
        let mut action = self.carry_out_effects();
        while matches!(action, LoopAction::Continue)
            && self.committing_since.is_some()
            && let Some(done) = inputs.commits_done.recv().await
        {
            action = match self.handle_commit_done(done) {
                LoopAction::Continue => self.carry_out_effects(),
                stop @ LoopAction::Stop(_) => stop,
            };
        }
        action
    }

    /// Closes the store, and keeps all else as it is until the process executes its next binary.
    pub(super) async fn stand_still(mut self, (carried, answer): Handover) -> Stopped {
        let (sharing, writes) =
            (self.peer.membership().me().load.sharing.as_deref(), tokio_util::task::TaskTracker::new());
        self.services.saved_shares.save(sharing, true, &writes);
        self.save_usage(&writes);
        let store = self.services.store;
        writes.spawn_blocking(move || store.close());
        writes.close();
        writes.wait().await;
        send_reply(answer, carried);
        std::future::pending().await
    }
}
