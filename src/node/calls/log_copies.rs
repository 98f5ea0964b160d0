//! `Calls` hands the long logs of a draining node to other nodes, and finds them there for readers.
//!
//! One other node takes each log, so a log has as many copies as before. No record names that node, because a sealed
//! record cannot change. A reader that misses the executor therefore asks all nodes that may have taken the log.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use super::{Calls, log_out_of_reach};
use flockwork_executor::LogOnDisk;
use flockwork_io::log::warn;
use flockwork_model::call::{ListLongLogs, ReadLogCopy};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{Member, MemberState, NodeInfo};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::wire::{LogChunk, LogRequest};

/// The pause after no node has taken a log.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);

/// How many logs are on their way at once. Most of the time of a log is spent on round trips and syncs.
const MAX_CONCURRENT_LOGS: usize = 8;

impl Calls {
    /// Returns when other nodes have all long logs of this one.
    pub(crate) async fn hand_off_logs(&self) {
        let logs = self.server.executor().long_logs(self.me);
        logs.for_each_concurrent(MAX_CONCURRENT_LOGS, |log| self.hand_off(log)).await;
    }

    async fn hand_off(&self, log: LogOnDisk) {
        let mut refusers = BTreeSet::new();
        loop {
            let mut takers = self.other_full_time_members(Member::takes_work);
            // The random bits of the ids spread the logs over the nodes.
            let first = log.attempt.job.0.checked_rem(takers.len() as u128).unwrap_or(0);
            takers.rotate_left(first as usize);
            for taker in takers {
                match self.send_log(&log, &taker).await {
                    Ok(()) => return self.server.executor().settle_log(log),
                    Err(error) if refusers.insert(taker.node) => {
                        warn!(job = %log.attempt.job, to = taker.name, %error, "the drain cannot hand off a log yet");
                    }
                    Err(_) => {}
                }
            }
            sleep(REFUSAL_PAUSE).await;
        }
    }

    async fn send_log(&self, log: &LogOnDisk, taker: &NodeInfo) -> Result<(), RequestError> {
        let mut parts = log.parts();
        while let Some(part) = parts.next().await {
            match part {
                Ok(part) => self.call_member(taker, part).await?,
                // The job was removed meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => break,
                Err(error) => return Err(RequestError::new(ErrorCode::Internal, format!("cannot read it: {error}"))),
            }
        }
        Ok(())
    }

    fn other_full_time_members(&self, is_wanted: fn(&Member) -> bool) -> Vec<NodeInfo> {
        let snapshot = self.snapshots.borrow();
        let others = full_time_members(&snapshot.view).filter(|member| member.info.node != self.me);
        others.filter(|member| is_wanted(member)).map(|member| member.info.clone()).collect()
    }

    /// Returns some jobs that would lose output with this member. A member that is silent names none.
    ///
    /// # Errors
    /// The member does not answer.
    pub async fn jobs_with_long_logs(&self, member: &Member) -> Result<BTreeSet<ObjectId>, RequestError> {
        if member.state != MemberState::Alive {
            return Ok(BTreeSet::new());
        }
        Ok(self.call_member(&member.info, ListLongLogs { node: member.info.node }).await?.into_iter().collect())
    }

    /// Returns a node to which the log of this request was handed off.
    pub async fn find_log_copy(&self, request: LogRequest) -> Option<NodeId> {
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let mut answers = FuturesUnordered::new();
        for member in full_time_members(&snapshot.view) {
            if member.state == MemberState::Alive {
                let node = member.info.node;
                let probe = LogRequest { limit: 1, ..request };
                answers.push(async move { self.read_log_copy(node, probe).await.map(|_| node) });
            }
        }
        while let Some(answer) = answers.next().await {
            if let Ok(node) = answer {
                return Some(node);
            }
        }
        None
    }

    /// Reads a part of a log that was handed off to `node`.
    ///
    /// # Errors
    /// The node has no copy, or cannot be reached.
    pub async fn read_log_copy(&self, node: NodeId, request: LogRequest) -> Result<LogChunk, RequestError> {
        let info = self.executor(node).map_err(|_| log_out_of_reach(node))?;
        self.call_for_log((node, info.cluster_addr), ReadLogCopy { request: LogRequest { wait_ms: 0, ..request } })
            .await
    }
}
