//! Lets the requests of one token take turns, so that one person cannot keep a node busy.
//!
//! The node's loop handles questions in the order of their arrival. A token has few questions there at a time, so the
//! questions of others wait only briefly. Requests without a turn wait; they are not refused.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::client_shares::Share;
use flockwork_model::file::PIECE_BYTES;
use flockwork_node::files::MAX_PARALLEL_PIECES;

/// How many questions about single jobs a token has at the node at a time.
const MAX_QUESTIONS: u32 = 16;

/// A question about many jobs counts as this many. So a token has one at a time, beside a few others.
const QUESTIONS_FOR_MANY_JOBS: u32 = 12;

/// A submit counts as this many. So one token uses at most half of the lowest limit of `adaptive_submits`.
const QUESTIONS_FOR_SUBMIT: u32 = 2;

/// The memory for the stored files that one token reads, in bytes.
const MAX_DOWNLOAD_BYTES: usize = 128 << 20;

/// Work for which a request needs a turn.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// A question to the node about one job.
    OneJob,
    /// The submit of one job.
    Submit,
    /// A list, or a submit of several jobs.
    ManyJobs,
    /// A whole request that keeps many specs in memory.
    BulkRequest,
    /// Parsing and checking a large body.
    Parsing,
    /// Running on a thread of the runtime, see [`processor_turns`](super::processor_turns).
    Processor,
    /// Sending a stored file with this number of bytes.
    Download(u64),
}

/// The free turns of one token.
#[derive(Debug)]
pub(crate) struct Turns {
    questions: Arc<Semaphore>,
    bulk_requests: Arc<Semaphore>,
    parsing: Arc<Semaphore>,
    processor: Arc<Semaphore>,
    download_bytes: Arc<Semaphore>,
}

impl Default for Turns {
    fn default() -> Self {
        let [questions, bulk_requests, parsing, processor, download_bytes] =
            [MAX_QUESTIONS as usize, 1, 1, 1, MAX_DOWNLOAD_BYTES].map(|permits| Arc::new(Semaphore::new(permits)));
        Self { questions, bulk_requests, parsing, processor, download_bytes }
    }
}

/// A part of a token's share. It is free again when this value is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    _permit: OwnedSemaphorePermit,
    /// The node forgets a share when nothing refers to it.
    share: Arc<Share>,
}

impl Turn {
    /// Waits until the token with this share may do the work.
    pub(crate) async fn wait_for(share: Arc<Share>, work: Work) -> Self {
        let (free, needed) = match work {
            Work::OneJob => (&share.turns.questions, 1),
            Work::Submit => (&share.turns.questions, QUESTIONS_FOR_SUBMIT),
            Work::ManyJobs => (&share.turns.questions, QUESTIONS_FOR_MANY_JOBS),
            Work::BulkRequest => (&share.turns.bulk_requests, 1),
            Work::Parsing => (&share.turns.parsing, 1),
            Work::Processor => (&share.turns.processor, 1),
            Work::Download(bytes) => {
                (&share.turns.download_bytes, bytes.min((MAX_PARALLEL_PIECES * PIECE_BYTES) as u64) as u32)
            }
        };
        let permit = Arc::clone(free).acquire_many_owned(needed).await.expect("these semaphores are never closed");
        Self { _permit: permit, share }
    }

    /// Takes permits from one limit of a share without waiting. Returns `None` if too few are free.
    pub(crate) fn try_take(share: Arc<Share>, limit: fn(&Share) -> &Arc<Semaphore>, permits: u32) -> Option<Self> {
        Some(Self { _permit: Arc::clone(limit(&share)).try_acquire_many_owned(permits).ok()?, share })
    }

    pub(crate) fn share(&self) -> Arc<Share> {
        Arc::clone(&self.share)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::config::ApiConfig;
    use crate::limits::client_shares::Remotes;

    #[test]
    fn second_list_of_a_token_waits_but_other_requests_do_not() {
        let remotes = Remotes::new(&ApiConfig::default());
        let turn = |name: &str, work| Turn::wait_for(remotes.share_of_token(name.to_owned()), work).now_or_never();
        let first = turn("ana", Work::ManyJobs).unwrap();
        assert!(turn("ana", Work::ManyJobs).is_none());
        assert!(turn("ana", Work::OneJob).is_some() && turn("bob", Work::ManyJobs).is_some());
        drop(first);
        assert!(turn("ana", Work::ManyJobs).is_some());
    }
}
