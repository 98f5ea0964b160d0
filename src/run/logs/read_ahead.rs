//! `ReadAhead` gets the outputs of many ended jobs with one request, shortly before they are shown.

use std::collections::{BTreeMap, VecDeque};

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::id::ObjectId;
use flockwork_views::{JobView, LogLine, MAX_JOBS_PER_READ};

use super::LogsArgs;

#[derive(Debug)]
pub(super) struct ReadAhead {
    unread: VecDeque<ObjectId>,
    read: BTreeMap<ObjectId, Option<Vec<LogLine>>>,
}

impl ReadAhead {
    /// The caller takes the jobs in this order.
    pub(super) fn of<'a>(jobs: impl Iterator<Item = &'a JobView>) -> Self {
        let ended = jobs.filter(|job| job.state.is_terminal() && !job.removed && job.spec.array.is_none());
        Self { unread: ended.map(|job| job.id).collect(), read: BTreeMap::new() }
    }

    /// Returns the whole output of the job, or `None` if it needs a request of its own.
    pub(super) async fn take(
        &mut self,
        client: &Client,
        args: &LogsArgs,
        job: ObjectId,
    ) -> Result<Option<Vec<LogLine>>, Failure> {
        if self.unread.len() > 1 && self.unread.front() == Some(&job) {
            let asked: Vec<ObjectId> = self.unread.iter().take(MAX_JOBS_PER_READ).copied().collect();
            match client.short_logs(&asked, args.stream, args.attempt.as_deref()).await {
                Ok(answer) => {
                    self.read = asked.into_iter().zip(answer.logs).collect();
                    self.unread.drain(..self.read.len().max(1));
                }
                Err(failure) if failure.kind == Kind::Unreachable => return Err(failure),
                // The request for one job reports the cause, with the job that has it.
                Err(_) => self.unread.clear(),
            }
        }
        Ok(self.read.remove(&job).flatten())
    }
}
