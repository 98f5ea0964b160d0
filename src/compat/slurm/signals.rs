//! Carries the signals of `scancel --signal` to a running job, through the job's working directory.
//!
//! - `scancel` creates a symbolic link whose target is the request. The job looks for it, removes it and sends the signal.
//! - A request is carried out at most once: `scancel` withdraws it by removing it, and only one removal succeeds.
//! - The job accepts a request of root, of its own user, or of the owner of its directory.
//!
//! Scripts of Slurm need the same directories on all machines in any case. A link appears with its whole content at once.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_client::output::error::{Failure, Kind};

/// How often a job looks for a request. A lower value costs more requests to a file server.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often `scancel` looks whether the job has taken its request.
const SENDER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long `scancel` waits for that.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The processes of a job that get a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Receivers {
    /// The processes that `srun` has started.
    Steps,
    /// The shell of the script.
    Script,
    /// The script, and all processes that it has started.
    All,
}

fn request_path(dir: &Path, job_id: &str) -> PathBuf {
    dir.join(format!(".slurm-signal-{job_id}"))
}

/// Returns the attributes of a request, if there is one.
fn find_request(path: &Path) -> Option<std::fs::Metadata> {
    // NFS answers from its cache unless the directory is opened.
    drop(std::fs::File::open(path.parent()?));
    std::fs::symlink_metadata(path).ok()
}

/// Sends a signal to the job that runs in `dir`, and waits until the job has taken it. `is_running` is asked meanwhile.
///
/// # Errors
/// The directory cannot be written, or the job has not taken the request. The job then gets no signal.
pub(super) async fn send(
    dir: &Path,
    job_id: &str,
    request: (i32, Receivers),
    is_running: impl AsyncFn() -> bool,
) -> Result<(), Failure> {
    let path = request_path(dir, job_id);
    let request = serde_json::to_string(&request)?;
    let failed = |why: String| Failure::new(Kind::Failed, why);
    let mut is_sent = false;
    let exchange = async {
        // An earlier request may still be there.
        while let Err(error) = std::os::unix::fs::symlink(&request, &path) {
            if error.kind() != ErrorKind::AlreadyExists {
                return Err(failed(format!("cannot write to its directory {}: {error}", dir.display())));
            }
            tokio::time::sleep(SENDER_POLL_INTERVAL).await;
        }
        is_sent = true;
        while find_request(&path).is_some() {
            tokio::time::sleep(SENDER_POLL_INTERVAL).await;
        }
        Ok(())
    };
    let ended = async {
        while is_running().await {
            tokio::time::sleep(JOB_POLL_INTERVAL).await;
        }
    };
    let failure = tokio::select! {
        outcome = exchange => return outcome,
        () = ended => failed("it has ended".to_owned()),
        () = tokio::time::sleep(SEND_TIMEOUT) => failed(format!("it did not look into {}", dir.display()))
            .with_hint("the job needs a node that shares this directory and may write to it"),
    };
    if is_sent && std::fs::remove_file(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(());
    }
    Err(failure)
}

/// Calls `deliver` for each request to the job that runs this program. Never returns.
pub(super) async fn relay(deliver: impl Fn(i32, Receivers)) -> ! {
    let (Ok(dir), Ok(job_id)) = (std::env::current_dir(), std::env::var("FLOCKWORK_JOB_ID")) else {
        std::future::pending::<!>().await;
    };
    loop {
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        let path = request_path(&dir, &job_id);
        // A file server that hangs must not hold up the rest of this program.
        if let Ok(Some((signal, receivers))) = tokio::task::spawn_blocking(move || take_request(&path)).await {
            deliver(signal, receivers);
        }
    }
}

/// Removes a request and returns it, if its sender may signal this job.
fn take_request(path: &Path) -> Option<(i32, Receivers)> {
    let sender = find_request(path)?.uid();
    let allowed = [0, rustix::process::getuid().as_raw(), std::fs::metadata(path.parent()?).ok()?.uid()];
    let request = std::fs::read_link(path).ok().filter(|_| allowed.contains(&sender))?;
    std::fs::remove_file(path).ok()?;
    serde_json::from_str(request.to_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_is_taken_once_or_withdrawn() {
        let dir = tempfile::tempdir().unwrap();
        let (path, request) = (request_path(dir.path(), "17"), (10, Receivers::Script));
        let job = async {
            loop {
                match take_request(&path) {
                    Some(taken) => break taken,
                    None => tokio::task::yield_now().await,
                }
            }
        };
        let (sent, taken) = tokio::join!(send(dir.path(), "17", request, async || true), job);
        assert_eq!((sent.is_ok(), taken, take_request(&path)), (true, request, None));

        let refused = send(dir.path(), "17", request, async || false).await.unwrap_err();
        assert_eq!((refused.message.as_str(), take_request(&path)), ("it has ended", None));
    }
}
