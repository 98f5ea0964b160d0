//! `Handle::wait_for_result` waits for the end of a job and reads its result, for programs that embed a node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::files::ClusterFiles;
use super::handle::Handle;
use super::work::collect_result;
use flockwork_model::attempt::Exit;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::request::{ErrorCode, JobSnapshot, RequestError};

/// How long one request waits for a change of the job. The next request follows at once.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a request that a node could not answer for the moment.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The reason why [`Handle::wait_for_result`] has no result.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The job has failed, and no further attempt follows.
    #[error("job {} failed{}{}", .job.shown_id(), reason_suffix(.job), suffix(.last_error_line.as_deref()))]
    Failed {
        /// The record, with its attempts.
        job: Arc<Job>,
        /// The last line on the attempt's standard error, if it can be read. A handler's error is written there.
        last_error_line: Option<String>,
    },
    /// The job was cancelled.
    #[error("job {} was cancelled{}", .0.shown_id(), reason_suffix(.0))]
    Cancelled(Arc<Job>),
    /// The job does not exist, no node with its result can be reached, or this node is shutting down.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Prints the message. The record is long and has the job's variables, and `main` prints a returned error in this form.
impl fmt::Debug for WaitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// Returns `: REASON` for a job that did not succeed, or an empty text if its record has no reason.
fn reason_suffix(job: &Job) -> String {
    let of_stop = job.stop.as_ref().map(|stop| stop.reason.clone());
    let of_attempt = || {
        let outcome = &job.representative_attempt()?.outcome;
        Some(outcome.exit.filter(|_| outcome.reason.is_empty()).map_or_else(|| outcome.reason.clone(), Exit::text))
    };
    let reason = of_stop.or_else(of_attempt).or_else(|| job.flow_text()).or_else(|| job.counts_text());
    suffix(reason.as_deref())
}

fn suffix(text: Option<&str>) -> String {
    text.filter(|text| !text.is_empty()).map(|text| format!(": {text}")).unwrap_or_default()
}

impl Handle {
    /// Waits until the job has succeeded, and returns its result. `None` if it stored none, as arrays and flows do.
    ///
    /// - The wait has no time limit, and continues while the job's nodes are busy or out of reach. Limit it with
    ///   `tokio::time::timeout`. The job continues if the wait is dropped.
    /// - The whole result is read into memory. [`ClusterFiles::read`] reads a large one in parts.
    ///
    /// # Errors
    /// See [`WaitError`].
    pub async fn wait_for_result(&self, job: ObjectId) -> Result<Option<Bytes>, WaitError> {
        let mut known = None;
        loop {
            let error = match self.watch(job, known, WATCH_TIMEOUT).await {
                Ok(answer) if answer.record.is_file() => return Err(RequestError::no_such_job(job.into()).into()),
                Ok(answer) => match answer.record.state() {
                    JobState::Pending | JobState::Running => {
                        known = Some(answer.version);
                        continue;
                    }
                    JobState::Failed => {
                        let last_error_line = self.last_error_line(&answer).await;
                        return Err(WaitError::Failed { job: answer.record, last_error_line });
                    }
                    JobState::Cancelled => return Err(WaitError::Cancelled(answer.record)),
                    JobState::Succeeded => match self.read_result(&answer).await {
                        Err(error) if error.code == ErrorCode::SlowDown => error,
                        result => return Ok(result.inspect(|_| collect_result(self, &answer.record))?),
                    },
                },
                Err(error) => error,
            };
            if !matches!(error.code, ErrorCode::SlowDown | ErrorCode::Unavailable) || self.is_stopped() {
                return Err(error.into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn last_error_line(&self, answer: &JobSnapshot) -> Option<String> {
        let tail = answer.record.representative_attempt()?.tails.stderr?;
        let blob = self.read_blob(tail.blob, answer.holders()).await.ok()?;
        String::from_utf8_lossy(blob.bytes()).trim_end().lines().next_back().map(str::to_owned)
    }

    /// A small result is a blob of the record. A large one is among the stored files of the attempt.
    async fn read_result(&self, answer: &JobSnapshot) -> Result<Option<Bytes>, RequestError> {
        if let Some((_, result)) = answer.record.result() {
            return Ok(Some(self.read_blob(result.blob(), answer.holders()).await?.bytes().clone()));
        }
        let directory = answer.record.representative_attempt().and_then(|attempt| attempt.files);
        let Some(directory) = directory else { return Ok(None) };
        let files = ClusterFiles::new(self.clone());
        let Some(file) = files.result_in(directory).await? else { return Ok(None) };
        let parts: Vec<Bytes> = files.read(file, 0).await?.try_collect().await?;
        Ok(Some(parts.concat().into()))
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{GuardProgram, Handlers, Node, NodeOptions};
    use flockwork_io::machine::Machine;
    use flockwork_model::config::Config;
    use flockwork_model::config::Profile;
    use flockwork_model::file::PIECE_BYTES;
    use flockwork_model::spec::Spec;

    async fn start_node() -> (TempDir, Node, Handle) {
        let dir = tempfile::tempdir().unwrap();
        let options = NodeOptions::new(dir.path(), Config::new(Profile::Local, Machine::new(dir.path()).capacity()));
        let node = Node::start(options, Handlers::new(), GuardProgram::default()).await.unwrap();
        let handle = node.handle();
        handle.snapshots().wait_for(|snapshot| snapshot.not_ready.is_none()).await.unwrap();
        (dir, node, handle)
    }

    fn shell(script: &str) -> Spec {
        Spec { command: vec!["sh".into(), "-c".into(), script.into()], ..Spec::default() }
    }

    async fn submit(handle: &Handle, spec: Spec) -> ObjectId {
        handle.submit(vec![spec.into()]).await.unwrap().remove(0).unwrap().id
    }

    async fn wait(handle: &Handle, job: ObjectId) -> Result<Option<Bytes>, WaitError> {
        tokio::time::timeout(Duration::from_secs(300), handle.wait_for_result(job)).await.expect("the wait ends")
    }

    #[tokio::test]
    async fn wait_returns_a_result_of_any_size() {
        let (_dir, node, handle) = start_node().await;
        for size in [3, PIECE_BYTES + 1] {
            let job = submit(&handle, shell(&format!("head -c {size} /dev/zero > \"$FLOCKWORK_RESULT_FILE\""))).await;
            assert!(wait(&handle, job).await.unwrap().unwrap() == vec![0; size], "result of {size} bytes");
        }
        let job = submit(&handle, shell("echo only output")).await;
        assert_eq!(wait(&handle, job).await.unwrap(), None);
        node.shut_down().await;
    }

    #[tokio::test]
    async fn wait_tells_why_there_is_no_result() {
        let (_dir, node, handle) = start_node().await;
        let job = submit(&handle, shell("exit 3")).await;
        let error = wait(&handle, job).await.unwrap_err();
        assert!(matches!(&error, WaitError::Failed { job: record, .. } if record.id == job), "{error}");
        assert_eq!(error.to_string(), format!("job {job} failed: exit code 3"));

        let job = submit(&handle, shell("echo first >&2; echo no such customer >&2; exit 1")).await;
        let error = wait(&handle, job).await.unwrap_err();
        assert_eq!(format!("{error:?}"), format!("\"job {job} failed: exit code 1: no such customer\""));

        let delayed = || Spec { delay: Some(Duration::from_secs(86_400)), ..shell("true") };
        let job = submit(&handle, delayed()).await;
        let (ended, cancelled) = tokio::join!(wait(&handle, job), handle.cancel(job.into(), "not needed".into()));
        cancelled.unwrap();
        assert_eq!(ended.unwrap_err().to_string(), format!("job {job} was cancelled: not needed"));

        let code = |ended| if let Err(WaitError::Request(error)) = ended { Some(error.code) } else { None };
        let file = ClusterFiles::new(handle.clone()).store(&b"no job"[..]).await.unwrap();
        for id in [ObjectId(1), file.id] {
            assert_eq!(code(wait(&handle, id).await), Some(ErrorCode::NotFound));
        }

        let job = submit(&handle, delayed()).await;
        let (ended, _) = tokio::join!(wait(&handle, job), node.shut_down());
        assert_eq!(code(ended), Some(ErrorCode::Unavailable));
    }
}
