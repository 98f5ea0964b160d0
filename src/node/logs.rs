//! `Handle::read_log` reads the output of an attempt for the HTTP API and for programs that embed a node.
//!
//! An executor keeps no log of an ended attempt if the log tails in the job's record have the whole output.

use super::handle::Handle;
use flockwork_model::attempt::Phase;
use flockwork_model::id::NodeId;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::wire::{LogChunk, LogRequest};

impl Handle {
    /// Reads a part of an attempt's log from `node`, which ran the attempt. If that node has no log of an ended attempt,
    /// reads the log tail instead. A request with `in_pieces` gets only what the node has.
    ///
    /// # Errors
    /// The node cannot be reached, or the output is stored nowhere.
    pub async fn read_log(&self, node: NodeId, request: LogRequest) -> Result<LogChunk, RequestError> {
        match self.read_log_of_executor(node, request.clone()).await {
            Err(error) if error.code == ErrorCode::NotFound && !request.in_pieces => {
                self.read_log_tail(node, request).await?.ok_or(error)
            }
            answer => answer,
        }
    }

    /// Returns `None` if the record may lack the end of the output.
    async fn read_log_tail(&self, node: NodeId, request: LogRequest) -> Result<Option<LogChunk>, RequestError> {
        let record = self.job(request.job.into()).await?.record;
        let attempt = record.attempts.get(&request.claim);
        let Some(attempt) = attempt.filter(|attempt| {
            !attempt.is_live() && attempt.outcome.reported_by_executor && attempt.outcome.phase != Phase::Lost
        }) else {
            return Ok(None);
        };
        let Some(tail) = attempt.tails.of(request.stream) else {
            return Ok(Some(LogChunk { offset: 0, bytes: Vec::new(), end: true, pieces: None }));
        };
        let blob = self.read_blob(tail.blob, vec![node]).await?;
        let offset = request.offset.clamp(tail.offset, tail.end());
        let unread = blob.bytes().get((offset - tail.offset) as usize..).unwrap_or_default();
        let bytes = unread[..unread.len().min(request.limit as usize)].to_vec();
        Ok(Some(LogChunk { offset, end: bytes.len() == unread.len(), bytes, pieces: None }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Node;
    use flockwork_executor::{GuardProgram, Handlers};
    use flockwork_io::machine::Machine;
    use flockwork_io::node_options::NodeOptions;
    use flockwork_model::config::{Config, Profile};
    use flockwork_model::request::JobDraft;
    use flockwork_model::spec::Spec;
    use flockwork_model::wire::Stream;

    #[tokio::test]
    async fn short_output_of_an_ended_attempt_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let options = NodeOptions::new(dir.path(), Config::new(Profile::Local, Machine::new(dir.path()).capacity()));
        let node = Node::start(options, Handlers::new(), GuardProgram::default()).await.unwrap();
        let handle = node.handle();
        let running = async {
            handle.snapshots().wait_for(|snapshot| snapshot.not_ready.is_none()).await.unwrap();
            let spec = Spec { command: vec!["echo".into(), "hello".into()], ..Spec::default() };
            let job = handle.submit(vec![JobDraft { spec, retry_of: None }]).await.unwrap().remove(0).unwrap().id;
            let mut answer = handle.job(job.into()).await.unwrap();
            while !answer.record.state().is_terminal() {
                answer = handle.watch(job, Some(answer.version), Duration::from_secs(60)).await.unwrap();
            }
            answer.record
        };
        let record = tokio::time::timeout(Duration::from_secs(60), running).await.expect("the job ends");
        let (claim, attempt) = record.attempts.iter().next().unwrap();
        for (stream, offset, limit, expected) in [
            (Stream::Stdout, 0, 64, (0, "hello\n", true)),
            (Stream::Stdout, 1, 2, (1, "el", false)),
            (Stream::Stdout, 6, 64, (6, "", true)),
            (Stream::Stderr, 0, 64, (0, "", true)),
        ] {
            let (job, claim) = (record.id, *claim);
            let request =
                LogRequest { job, claim, stream, offset, limit, wait_ms: 0, in_pieces: false, other_offset: None };
            let chunk = handle.read_log(attempt.claim.executor.node, request).await.unwrap();
            assert_eq!((chunk.offset, str::from_utf8(&chunk.bytes).unwrap(), chunk.end), expected);
        }
        node.shut_down().await;
    }
}
