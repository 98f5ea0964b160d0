//! Tells the user what becomes of the jobs when SIGTERM ends a command that waits for them.
//!
//! - The process still dies of the signal, so its parent sees the usual status.
//! - A thread of its own handles the signal, because a full output pipe blocks the command's thread.
//! - An ignored SIGTERM stays ignored.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use flockwork_io::inherited::is_ignored;
use flockwork_model::id::ObjectId;
use flockwork_views::short_id;
use parking_lot::Mutex;
use signal_hook::consts::SIGTERM;

use crate::http::Client;
use crate::output::render::note;

/// How long the last message may wait for the reader of standard error.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a command may take to cancel its job.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// The last message. It is set from the start of the thread on.
static MESSAGE: Mutex<Option<String>> = Mutex::new(None);

/// What SIGTERM to a command does to its jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnSigterm {
    Continue,
    /// The command calls [`cancel_and_die`]. The message appears only if that takes too long.
    Cancel,
}

impl OnSigterm {
    /// From now on, SIGTERM names these jobs. Without an id, a submit is under way.
    pub fn watch(self, jobs: &[ObjectId]) {
        let message = match jobs {
            [] => "the job may have been accepted: see `flockwork ps`".to_owned(),
            [id] => format!("the job continues; `flockwork cancel {}` ends it", short_id(*id)),
            _ => "the jobs continue; `flockwork cancel` with their ids ends them".to_owned(),
        };
        if is_ignored(SIGTERM) || MESSAGE.lock().replace(message).is_some() {
            return;
        }
        // Without the handler, the signal ends the process at once.
        let Ok((mut signals, sender)) = UnixStream::pair() else { return };
        if signal_hook::low_level::pipe::register(SIGTERM, sender).is_err() {
            return;
        }
        thread::spawn(move || {
            if signals.read_exact(&mut [0]).is_err() {
                return;
            }
            if self == Self::Cancel {
                thread::sleep(CANCEL_TIMEOUT);
            }
            let message = MESSAGE.lock().clone().unwrap_or_default();
            die(message);
        });
    }
}

pub async fn cancel_and_die(client: &Client, job: ObjectId) -> ! {
    let id = short_id(job);
    let cancelling = async { client.cancel(job, Some("SIGTERM")).await };
    die(match tokio::time::timeout(CANCEL_TIMEOUT, cancelling).await {
        Ok(Ok(_)) => format!("cancelled {id}"),
        Ok(Err(failure)) => format!("cannot cancel {id}: {failure}"),
        Err(_) => format!("no node answers; `flockwork cancel {id}` ends the job"),
    })
}

fn die(message: String) -> ! {
    let (written, until_written) = mpsc::channel::<()>();
    let _ = thread::Builder::new().spawn(move || {
        note(&format!("SIGTERM: {message}"));
        drop(written);
    });
    let _ = until_written.recv_timeout(MESSAGE_TIMEOUT);
    // The first process of a container cannot die of its own signal.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(SIGTERM);
    }
    signal_hook::low_level::exit(128 + SIGTERM)
}
