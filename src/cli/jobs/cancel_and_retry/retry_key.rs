//! `RetryKey` lets the user repeat a `retry` whose answer was lost, without running the job twice.

use flockwork_client::http::random_key;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::settings::state::StateFolder;

/// The idempotency key of one request. It is random, unless the last equal request got no answer.
#[derive(Debug)]
pub(super) struct RetryKey<'a> {
    state: &'a StateFolder,
    request_hash: String,
    pub(super) text: String,
}

impl<'a> RetryKey<'a> {
    /// `request` has the jobs and their changes.
    pub(super) fn of(state: &'a StateFolder, request: &str) -> Self {
        let request_hash = blake3::hash(request.as_bytes()).to_hex().to_string();
        Self { state, text: state.take_unanswered_retry(&request_hash).unwrap_or_else(random_key), request_hash }
    }

    pub(super) fn handle_failure(&self, failure: Failure) -> Failure {
        if failure.kind != Kind::Unreachable {
            return failure;
        }
        failure.with_hint(match self.state.remember_unanswered_retry(&self.request_hash, &self.text) {
            Ok(()) => "try again when the nodes answer: if this retry was accepted, the same command finds it",
            Err(_) => "the retry may have been accepted: see `flockwork ps`",
        })
    }
}
