//! Runs async Rust functions of the embedding program as pods.
//!
//! A handler is registered under a name before the node starts. Each job with the driver `handler` and this name runs
//! it as a task.
//!
//! | end of the handler | reported as |
//! |---|---|
//! | returns `Ok` | exit code 0 |
//! | returns an error | exit code 1; the error is written to the attempt's stderr |
//! | panics | exit code 101; the message is written to the attempt's stderr |
//! | does not return within the grace period | SIGKILL |
//!
//! If a handler must end because of a stop request or a timeout, its cancellation token is cancelled. If it does not
//! return within the grace period, it is aborted at its next `await`. A handler that never awaits cannot be aborted. It
//! is reported as running until it returns or its program ends.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::output::log::AttemptLog;
use crate::pod::Pod;
use crate::pod_api::{PodSession, ReportError};
use crate::supervision::pod_deadlines::{Cause, PodDeadlines, StopStep};
use flockwork_io::log::warn;
use flockwork_model::attempt::Exit;
use flockwork_model::id::{Fence, ObjectId};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::request::Receipt;
use flockwork_model::wire::Stream;

/// An error of a handler. Any error type or text can be converted into it.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

type Running = Pin<Box<dyn Future<Output = Result<(), HandlerError>> + Send>>;
type Handler = Arc<dyn Fn(HandlerContext) -> Running + Send + Sync>;

/// The functions that jobs with the driver `handler` can run.
#[derive(Clone, Default)]
pub struct Handlers {
    by_name: BTreeMap<String, Handler>,
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.by_name.keys()).finish()
    }
}

impl Handlers {
    /// No handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers `handler` under `name`. A handler that already has this name is replaced.
    pub fn register<F, R>(&mut self, name: impl Into<String>, handler: F) -> &mut Self
    where
        F: Fn(HandlerContext) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |context| Box::pin(handler(context)));
        self.by_name.insert(name.into(), handler);
        self
    }

    /// All names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(String::as_str)
    }
}

/// The input of a handler, and its connection to the node.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct HandlerContext {
    /// ID of the job.
    pub job: ObjectId,
    /// Name of the job, if it has one.
    pub name: Option<String>,
    /// Number of the attempt, starting with 1.
    pub attempt: u32,
    /// A number that grows with each attempt. Send it with writes to other systems, so that they can reject writes with
    /// a smaller fence than they have seen.
    pub fence: Fence,
    /// Name of the node that runs the handler.
    pub node: String,
    /// The `payload` of the job's spec.
    pub payload: Option<serde_json::Value>,
    /// The `env` of the job's spec.
    pub env: BTreeMap<String, String>,
    /// The GPUs that the handler may use, as `CUDA_VISIBLE_DEVICES` would name them.
    pub gpus: Vec<String>,
    /// The checkpoint from which to continue, if an earlier attempt saved one.
    pub checkpoint: Option<Bytes>,
    /// Sends heartbeats, progress, checkpoints and results to the node.
    pub report: Reporter,
    /// Cancelled when the handler must return, because of a stop request or a timeout. Its return value does not count
    /// after that.
    pub cancelled: CancellationToken,
    /// Writes to the attempt's standard output.
    pub stdout: LogWriter,
    /// Writes to the attempt's standard error.
    pub stderr: LogWriter,
}

/// Sends a handler's reports to its node. [`ReportError`] lists the possible errors.
#[derive(Debug, Clone)]
pub struct Reporter(Arc<PodSession>);

impl Reporter {
    /// Reports that the handler is alive. Needed for jobs with a `heartbeat_timeout`.
    ///
    /// # Errors
    /// If reports of this attempt are no longer accepted.
    pub fn heartbeat(&self) -> Result<(), ReportError> {
        self.0.heartbeat()
    }

    /// Reports the progress as a fraction from 0 to 1, with a message of one line. Can be called as often as necessary:
    /// the node stores it at most once a second.
    ///
    /// # Errors
    /// If reports of this attempt are no longer accepted, or if a value is invalid.
    pub fn progress(&self, fraction: f64, message: impl Into<String>) -> Result<(), ReportError> {
        self.0.progress(fraction, message.into())
    }

    /// Saves a checkpoint from which the next attempt continues, on any node. Returns when the checkpoint is stored on
    /// enough nodes, or when the time for that is over. The receipt says how many nodes stored it.
    ///
    /// # Errors
    /// If the checkpoint is not saved.
    pub async fn checkpoint(&self, bytes: impl Into<Bytes>) -> Result<Receipt, ReportError> {
        self.0.checkpoint(bytes.into()).await
    }

    /// Stores the result of the job. The last result counts. Returns when it is stored, like
    /// [`checkpoint`](Self::checkpoint).
    ///
    /// # Errors
    /// If the result is not stored. Unless it is too large, the node tries again when the attempt ends.
    pub async fn result(&self, bytes: impl Into<Bytes>) -> Result<Receipt, ReportError> {
        self.0.result(bytes.into()).await
    }
}

/// Writes to the standard output or the standard error of an attempt.
#[derive(Debug, Clone)]
pub struct LogWriter {
    log: Arc<AttemptLog>,
    stream: Stream,
}

impl LogWriter {
    /// Writes `bytes`. Bytes after the attempt's end are ignored.
    ///
    /// # Errors
    /// If the disk does not accept the bytes. Some are lost if another 16 KiB follow before there is space.
    pub async fn write(&self, bytes: impl Into<Vec<u8>>) -> io::Result<()> {
        self.log.write(self.stream, bytes.into()).await.0
    }

    /// Writes `text` and a line break.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub async fn line(&self, text: impl fmt::Display) -> io::Result<()> {
        self.write(format!("{text}\n")).await
    }
}

/// The parts of an executor that handlers need.
pub(crate) struct Host<'a> {
    pub(crate) handlers: &'a Handlers,
    /// The name of this node.
    pub(crate) node: &'a str,
    /// Time from the cancellation of a handler until it is aborted.
    pub(crate) grace: Duration,
    pub(crate) tracker: &'a TaskTracker,
}

/// Runs the pod until its end.
pub(crate) async fn run(host: Host<'_>, pod: &Pod, start: &PodStart, checkpoint: Option<Bytes>) -> PodEnd {
    let spec = &start.submission.spec;
    let name = spec.handler.as_deref().unwrap_or_default();
    let Some(handler) = host.handlers.by_name.get(name).cloned() else {
        return PodEnd::CouldNotStart { code: 127, reason: format!("this node has no handler `{name}`") };
    };
    let context = HandlerContext {
        job: start.key.job,
        name: spec.name.clone(),
        attempt: start.number,
        fence: start.fence,
        node: host.node.to_owned(),
        payload: spec.payload.clone(),
        gpus: start.gpus.clone().unwrap_or_default(),
        checkpoint,
        report: Reporter(Arc::clone(&pod.session)),
        env: spec.env.clone(),
        cancelled: CancellationToken::new(),
        stdout: LogWriter { log: Arc::clone(&pod.log), stream: Stream::Stdout },
        stderr: LogWriter { log: Arc::clone(&pod.log), stream: Stream::Stderr },
    };
    pod.activity.begin();
    let (cancelled, stderr) = (context.cancelled.clone(), context.stderr.clone());
    // The handler is called inside the task, so that a panic before its first `await` is caught too.
    let mut task = host.tracker.spawn(async move { handler(context).await });
    pod.session.mark_started();
    pod.session.report_start();

    let mut deadlines = PodDeadlines::new(host.grace, &pod.stop, &pod.session, spec);
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut task => break outcome,
            step = deadlines.next_step() => match step {
                StopStep::AskToEnd => cancelled.cancel(),
                StopStep::Kill => task.abort(),
            },
        }
    };
    // Tells tasks that the handler left running that the attempt has ended.
    cancelled.cancel();
    let (exit, message) = match outcome {
        Ok(Ok(())) => (Exit::Code(0), None),
        Ok(Err(error)) => (Exit::Code(1), Some(with_sources(&*error))),
        Err(error) => match error.try_into_panic() {
            Ok(payload) => (Exit::Code(101), Some(format!("the handler panicked: {}", panic_message(&*payload)))),
            Err(_) => (Exit::Signal(rustix::process::Signal::KILL.as_raw()), None),
        },
    };
    if let Some(message) = message
        && let Err(error) = stderr.line(message).await
    {
        warn!(job = %start.key.job, %error, "cannot write the error of a handler to its log");
    }
    Cause::end(deadlines.cause(), exit)
}

fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    match (payload.downcast_ref::<&str>(), payload.downcast_ref::<String>()) {
        (Some(text), _) => text,
        (None, Some(text)) => text,
        (None, None) => "without a message",
    }
}
