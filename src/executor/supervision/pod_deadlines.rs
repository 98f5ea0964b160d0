//! Tells the drivers when to stop a pod, and whether to ask it or to kill it.
//!
//! A pod is stopped for one of three causes: a stop request, its time limit, or its heartbeat timeout. In each case the
//! pod is first asked to end, and killed after the grace period. The driver (process, container or handler) decides how
//! to do that.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::pod_api::PodSession;
use flockwork_model::attempt::Exit;
use flockwork_model::pod::PodEnd;
use flockwork_model::spec::Spec;

/// Why a pod is being stopped. If there are several causes, the first one is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Stopped,
    TimedOut,
    /// The pod sent no report for this time, its `heartbeat_timeout`.
    Silent(Duration),
}

impl Cause {
    /// The result to report for a pod that ended with `exit`. `cause` is `None` if it ended by itself.
    pub(crate) fn end(cause: Option<Self>, exit: Exit) -> PodEnd {
        match cause {
            None => PodEnd::Exited(exit),
            Some(Self::Stopped) => PodEnd::Stopped(exit),
            Some(Self::TimedOut) => PodEnd::Exited(Exit::TimedOut),
            Some(Self::Silent(limit)) => PodEnd::Silent(limit),
        }
    }

    /// The result to report for a pod that was stopped before it started.
    pub(crate) fn before_start(self) -> PodEnd {
        Self::end(Some(self), Exit::Signal(Signal::TERM.as_raw()))
    }
}

/// The next step to stop a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopStep {
    /// Ask the pod to end, so that it can save its work.
    AskToEnd,
    /// Kill the pod, because its grace period has ended.
    Kill,
}

/// The deadlines of one running pod.
#[derive(Debug)]
pub(crate) struct PodDeadlines<'a> {
    stop: &'a CancellationToken,
    session: &'a PodSession,
    grace: Duration,
    cause: Option<Cause>,
    started_at: Instant,
    /// The time limit in the spec.
    timeout: Option<Duration>,
    /// The start of the grace period.
    asked_at: Option<Instant>,
    is_killed: bool,
    silence_limit: Option<Duration>,
}

impl<'a> PodDeadlines<'a> {
    /// Starts the time limit of a pod that was just started. `grace` counts if the spec has no `stop_grace`.
    pub(crate) fn new(grace: Duration, stop: &'a CancellationToken, session: &'a PodSession, spec: &Spec) -> Self {
        Self {
            stop,
            session,
            grace: spec.stop_grace.unwrap_or(grace),
            cause: None,
            started_at: Instant::now(),
            timeout: spec.timeout,
            asked_at: None,
            is_killed: false,
            silence_limit: spec.heartbeat_timeout,
        }
    }

    /// Lets the time limit count from an earlier start.
    pub(crate) fn since(self, started_at: Instant) -> Self {
        Self { started_at, ..self }
    }

    /// Why the pod is being stopped, if it is.
    pub(crate) fn cause(&self) -> Option<Cause> {
        self.cause
    }

    /// Waits for the next step. Returns [`StopStep::AskToEnd`], then [`StopStep::Kill`], and never returns after that.
    /// A caller can drop the future and call this again.
    ///
    /// The grace period begins with the call after `AskToEnd`, because a busy node can need seconds to ask a pod.
    pub(crate) async fn next_step(&mut self) -> StopStep {
        if self.cause.is_some() {
            let grace_end = self.asked_at.get_or_insert_with(Instant::now).checked_add(self.grace);
            until(grace_end.filter(|_| !self.is_killed)).await;
            self.is_killed = true;
            self.session.grace_use.lock().was_killed = true;
            return StopStep::Kill;
        }
        let cause = tokio::select! {
            biased;
            () = self.stop.cancelled() => Cause::Stopped,
            limit = self.silence() => Cause::Silent(limit),
            () = self.time_limit() => Cause::TimedOut,
        };
        self.cause = Some(cause);
        self.session.stopping.cancel();
        StopStep::AskToEnd
    }

    /// Returns when the pod has run for as long as its present time limit allows.
    async fn time_limit(&self) {
        let limit = &self.session.time_limit;
        loop {
            let end = limit.or(self.timeout).and_then(|timeout| self.started_at.checked_add(timeout));
            tokio::select! {
                biased;
                () = limit.changed() => {}
                () = until(end) => return,
            }
        }
    }

    /// Returns the heartbeat timeout after the pod sent no report for that time. Never returns without such a timeout.
    async fn silence(&self) -> Duration {
        loop {
            let limit = self.silence_limit.unwrap_or_default();
            let too_long_at = self.silence_limit.and_then(|limit| self.session.last_report_at().checked_add(limit));
            if too_long_at.is_some_and(|at| at <= Instant::now()) {
                return limit;
            }
            until(too_long_at).await;
        }
    }
}

/// Returns at `deadline`, or never.
async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
