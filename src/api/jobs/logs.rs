//! Answers `GET /v1/jobs/{id}/logs`: the output of the attempts of a job.
//!
//! - When an attempt has ended, the last 16 KiB of each output are stored with the job record. If this is the whole
//!   output, any replica has it. Otherwise this node requests the output from the node that ran the attempt, chunk by
//!   chunk. After a drain of that node, it reads the copy that another node has taken.
//! - Both outputs come in the order in which they were written, with their times, as far as the executor recorded them.
//! - With `follow`, the answer continues with the next attempt. It ends when the job has ended and all output was read.
//! - A job that has continued from a checkpoint prints each row only once, so its answer begins with the first attempt.
//! - If bytes are missing, the answer says how many and why. Lost output of one attempt is no reason to stop: the
//!   output of the next attempt is more useful than an error.
//!
//! There are two formats: plain bytes for people and pipes, and lines of JSON for programs that need the attempt, the
//! output and the offset of each part.

pub(crate) mod many;

use std::collections::VecDeque;
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, BoxStream, StreamExt};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::read::view_with_result;
use super::reason::Names;
use crate::app::{App, RequestSlot};
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, Query};
use crate::limits::turns::Turn;
use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::file::{FileContent, output_file};
use flockwork_model::id::{Dot, Fence, JobIdPrefix, NodeId};
use flockwork_model::job::JobState;
use flockwork_model::notes::NoteKind;
use flockwork_model::output_order::{Lengths, OutputOrder, Run};
use flockwork_model::request::{ErrorCode, JobSnapshot, RequestError};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{LogChunk, LogRequest, Stream};
use flockwork_views::{ErrorBody, LogLine, MissingOutput, WITH_JOB_HEADER};

/// Highest number of bytes in one chunk.
const MAX_CHUNK_BYTES: u32 = 64 << 10;

/// Longest time in which the executor waits for new output of a live attempt. It is short, because the attempt may have
/// been lost and replaced in the meantime.
const NEW_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest time in which the executor waits for the last output of an ended attempt. This output may not be in the log
/// yet.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest time from the end of an attempt until the job record contains this end.
const RECORD_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait for a change of the job after its output could not be read.
const JOB_CHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the follower of a silent log waits for a change of the job. All followers within this time share one question.
const SHARED_CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// Header of plain bytes: the executor cannot be reached, so they may contain only the last part of the output.
const TAIL_HEADER: &str = "x-flockwork-tail";

/// Header of plain bytes: offset of the first byte, if the bytes before it are missing.
const FROM_HEADER: &str = "x-flockwork-log-from";

/// The attempts whose output a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptSelection {
    /// The representative attempt: the one that succeeded, else the live one, else the last. If it has continued from a
    /// checkpoint, also all earlier ones. With `follow`, also all later ones.
    Representative,
    /// All attempts, from the first.
    All,
    /// The attempts with this number. During a network partition two attempts can get the same number.
    Number(u32),
}

/// The parameters `stream` and `attempt`.
#[derive(Debug, Clone)]
struct Selection {
    streams: Vec<Stream>,
    which: AttemptSelection,
}

impl Selection {
    fn take(query: &mut Query) -> Result<Self, ApiError> {
        let streams = query.take("stream", |text| match text {
            "stdout" => Ok(vec![Stream::Stdout]),
            "stderr" => Ok(vec![Stream::Stderr]),
            _ => Err(format!("`{text}` is invalid: use stdout or stderr")),
        })?;
        let which = query.take("attempt", |text| match (text, text.parse()) {
            ("all", _) => Ok(AttemptSelection::All),
            (_, Ok(number)) => Ok(AttemptSelection::Number(number)),
            (_, Err(_)) => Err(format!("`{text}` is invalid: use the number of an attempt, or all")),
        })?;
        Ok(Self {
            streams: streams.unwrap_or_else(|| Stream::BOTH.to_vec()),
            which: which.unwrap_or(AttemptSelection::Representative),
        })
    }
}

/// Output of an attempt that is missing in the answer.
#[derive(Debug)]
struct Missing {
    attempt: u32,
    node: NodeId,
    stream: Stream,
    node_name: String,
    reason: RequestError,
    /// Offset of the first missing byte.
    offset: u64,
    /// Number of missing bytes, if it is known.
    bytes: Option<u64>,
    /// True if later bytes of the same output come next.
    continues: bool,
    /// Time at which the later bytes were stored, if the attempt may have written more since then.
    as_of: Option<Timestamp>,
}

/// A job that has succeeded, for the last line.
#[derive(Debug)]
struct Success {
    job: Value,
    is_cwd_on_no_node: bool,
}

/// A part of the answer.
#[derive(Debug)]
enum LogPart {
    /// Bytes of an output. `has_continued` says that they add to the output of earlier attempts, and do not replace it.
    Bytes {
        attempt: u32,
        node: NodeId,
        has_continued: bool,
        stream: Stream,
        offset: u64,
        at: Option<Timestamp>,
        bytes: Vec<u8>,
    },
    /// Some output is missing at this place.
    Missing(Missing),
    /// The end: all output was read.
    End(JobState, Option<Success>),
    /// The end after an error: some output was not read.
    Broken(ApiError),
}

/// Read the output of a job
///
/// The answer has plain bytes of one output, or of both in the order in which they were written. With `Accept:
/// application/x-ndjson`, it has lines of JSON. Each line says to which output, attempt, node and offset it belongs. The last
/// line is `{"end": true, "state": ...}` if all output was read. Otherwise it has an `error`.
///
/// With `follow`, the answer continues with the next attempt if one is lost or fails. It ends when the job has ended.
///
/// The tasks of an array have output, the array itself has none.
///
/// A node keeps only the newest part of each output. If the node of an attempt cannot be reached, only the end of each
/// output is available, 1 MiB unless the job's `keep_output` says more. Standard error then follows standard output. In lines of JSON, a line with `missing` says which bytes are missing, and why. With plain bytes, two
/// headers say the same: `x-flockwork-log-from` has the offset of the first byte, and `x-flockwork-tail` says why and
/// since when bytes may be missing. If the node notices missing bytes only after it has sent the headers, it sends all
/// available bytes and then closes the connection without a proper end. `curl` reports this as error 18.
#[utoipa::path(get, path = "/v1/jobs/{id}/logs", tag = "jobs", operation_id = "get_job_logs", security(("token" = ["read"])),
    params(
        ("id" = String, Path, description = "ID of the job, or its first digits"),
        ("follow" = Option<bool>, Query, description = "Wait for new output until the job has ended"),
        ("stream" = Option<Stream>, Query, description = "Only this output. The default is both"),
        ("attempt" = Option<String>, Query, description = "A number: only this attempt. `all`: all attempts from the first. The default is the attempt that succeeded, else the running one, else the last one; if the job has `continued`, also all earlier ones; with `follow`, also all later ones"),
        ("last_bytes" = Option<u64>, Query, description = "Begin each output this many bytes before its end. For a running attempt, the end of a few seconds ago counts"),
        ("Flockwork-With-Job" = Option<String>, Header, description = "With any value, the last line of JSON has the `job` if it has succeeded"),
        ("Flockwork-Check-Cwd" = Option<bool>, Header, description = "With `true`, that line may also have `cwd_on_no_node`"),
    ),
    responses(
        (status = 200, description = "The output", content((String = "text/plain"), (LogLine = "application/x-ndjson"))),
        (status = 404, description = "The job, the attempt or its output does not exist", body = ErrorBody),
        (status = 429, description = "The node has too many open streams. Try again later, or ask another node", body = ErrorBody),
        (status = 503, description = "The node that has the output cannot be reached", body = ErrorBody)))]
pub(crate) async fn read(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    mut query: Query,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let follow = query.take_flag("follow")?;
    let selection = Selection::take(&mut query)?;
    let last_bytes = query.take("last_bytes", |text| {
        text.parse::<u64>().map_err(|_| format!("`{text}` is invalid: use a number of bytes"))
    })?;
    query.finish()?;
    let mut reading = LogReadState::open(app.clone(), prefix, selection, follow, Arc::new(app.long_slot()?)).await?;
    reading.last_bytes = last_bytes.unwrap_or(u64::MAX);
    if accepts_lines(&headers) {
        reading.whole_characters = true;
        reading.job_for = wants_job(headers);
        let lines = parts(reading).map(|part| encoded(&line_of(part)).map_err(io::Error::other));
        return Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response());
    }
    let mut parts = parts(reading);
    // Read up to the first bytes before answering. Then headers can say what is missing, or the answer can be an error.
    let (mut first, mut missing) = (None, Vec::new());
    while !follow && first.is_none() {
        match parts.next().await {
            Some(LogPart::Missing(part)) => missing.push(part),
            Some(LogPart::Broken(error)) => return Err(error),
            Some(LogPart::End(..)) if !missing.is_empty() => return Err(missing.remove(0).reason.into()),
            Some(part @ (LogPart::Bytes { .. } | LogPart::End(..))) => first = Some(part),
            None => break,
        }
    }
    let unreachable = missing.iter().find(|part| part.reason.code == ErrorCode::Unavailable);
    let only_tail = unreachable.map(|part| {
        let as_of = part.as_of.map(|at| format!(", as it was at {at}")).unwrap_or_default();
        format!("only the last part is available{as_of}")
    });
    let begin = match &first {
        Some(LogPart::Bytes { attempt, stream, offset, .. }) => Some(((*attempt, *stream), *offset)),
        Some(LogPart::Missing(_) | LogPart::End(..) | LogPart::Broken(_)) | None => None,
    };
    // The attempt and the reason of missing bytes that no header mentions.
    let is_unreported = |part: &&Missing| {
        part.reason.code != ErrorCode::Unavailable && begin.is_none_or(|(of, _)| of != (part.attempt, part.stream))
    };
    let mut unreported = missing.iter().find(is_unreported).map(|part| (part.attempt, part.reason.message.clone()));
    let is_unreachable = only_tail.is_some();
    let bytes = stream::iter(first).chain(parts).filter_map(move |part| {
        ready(match part {
            LogPart::Bytes { attempt, has_continued, bytes, .. } => {
                // Missing output of a lost attempt is no error if the next attempt prints it again.
                unreported = unreported.take().filter(|(number, _)| !follow || has_continued || *number == attempt);
                Some(Ok(Bytes::from(bytes)))
            }
            LogPart::Missing(Missing { attempt, reason, .. }) => {
                if !is_unreachable || reason.code != ErrorCode::Unavailable {
                    unreported = Some((attempt, reason.message));
                }
                None
            }
            // The headers are sent. A broken connection is the only way left to report missing bytes.
            LogPart::End(..) => unreported.take().map(|(_, reason)| Err(io::Error::other(reason))),
            LogPart::Broken(error) => Some(Err(io::Error::other(error.view.message))),
        })
    });
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        // A browser must not treat the output of a job as a web page of this node.
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let mut response = (headers, Body::from_stream(bytes.boxed())).into_response();
    if let Some(text) = only_tail.and_then(|text| HeaderValue::try_from(text).ok()) {
        response.headers_mut().insert(TAIL_HEADER, text);
    }
    if let Some((_, from)) = begin.filter(|(_, from)| *from > 0) {
        response.headers_mut().insert(FROM_HEADER, HeaderValue::from(from));
    }
    Ok(response)
}

fn wants_job(headers: HeaderMap) -> Option<(Requester, HeaderMap)> {
    headers.contains_key(WITH_JOB_HEADER).then(|| (Requester::current(), headers))
}

fn accepts_lines(headers: &HeaderMap) -> bool {
    headers.get_all(header::ACCEPT).iter().any(|value| {
        value.to_str().is_ok_and(|text| {
            let mut types = text.split(',').map(|part| part.split(';').next().unwrap_or_default().trim());
            types.any(|accepted| accepted.eq_ignore_ascii_case("application/x-ndjson"))
        })
    })
}

fn line_of(part: LogPart) -> LogLine {
    match part {
        LogPart::Bytes { attempt, node, stream, offset, at, bytes, .. } => match String::from_utf8(bytes) {
            Ok(text) => LogLine::Text { stream, attempt, node: Some(node), offset, at, text },
            Err(error) => {
                let base64 = data_encoding::BASE64.encode(error.as_bytes());
                LogLine::Bytes { stream, attempt, node: Some(node), offset, at, base64 }
            }
        },
        LogPart::Missing(Missing { attempt, node, stream, node_name, reason, offset, bytes, continues, as_of }) => {
            let (missing, tail, unreachable) = (reason.message, continues, reason.code == ErrorCode::Unavailable);
            LogLine::Missing(MissingOutput {
                stream,
                attempt,
                node: Some(node),
                node_name,
                missing,
                offset,
                bytes,
                tail,
                as_of,
                unreachable,
            })
        }
        LogPart::End(state, success) => LogLine::End {
            end: true,
            state: state.into(),
            cwd_on_no_node: success.as_ref().is_some_and(|success| success.is_cwd_on_no_node),
            job: success.map(|success| success.job),
        },
        LogPart::Broken(error) => LogLine::Error { error: error.view },
    }
}

fn encoded(line: &LogLine) -> serde_json::Result<Bytes> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    Ok(bytes.into())
}

/// Reads the output of a job, attempt by attempt.
struct LogReadState {
    app: App,
    streams: Vec<Stream>,
    which: AttemptSelection,
    follow: bool,
    /// How far before its stored end each output begins.
    last_bytes: u64,
    /// The latest known state of the job.
    answer: JobSnapshot,
    /// The last attempt whose output was read, or is being read.
    last: Option<(Fence, Dot)>,
    /// The value of `last` when the reader went back to an earlier attempt.
    went_back_from: Option<(Fence, Dot)>,
    over: bool,
    whole_characters: bool,
    /// The client and its headers, if it wants the job in the last line.
    job_for: Option<(Requester, HeaderMap)>,
    slot: Arc<RequestSlot>,
}

fn parts(reading: LogReadState) -> BoxStream<'static, LogPart> {
    stream::unfold(reading, |mut reading| async move {
        let step = reading.next_step().await?;
        Some((step, reading))
    })
    .flatten()
    .boxed()
}

impl LogReadState {
    async fn open(
        app: App,
        prefix: JobIdPrefix,
        selection: Selection,
        follow: bool,
        slot: Arc<RequestSlot>,
    ) -> Result<Self, ApiError> {
        let answer = app.job(prefix).await?;
        Requester::current().check_output(&answer.record)?;
        super::flows::refuse_flow(&answer.record, "output")?;
        super::removal::refuse_removed(&answer.record)?;
        if answer.record.has_tasks() {
            let id = answer.record.id;
            return Err(ApiError::not_found(format!("only the tasks of job {id} have output")).with_hint(format!(
                "add the number of a task to the id, such as {id}.1: `GET /v1/jobs?array={id}` lists them"
            )));
        }
        let reading = Self {
            app,
            streams: selection.streams,
            which: selection.which,
            follow,
            last_bytes: u64::MAX,
            answer,
            last: None,
            went_back_from: None,
            over: false,
            whole_characters: false,
            job_for: None,
            slot,
        };
        if let AttemptSelection::Number(number) = reading.which
            && (!follow || reading.answer.record.state().is_terminal())
            && reading.next_attempt().is_none()
        {
            return Err(
                ApiError::not_found(format!("the job has no attempt {number} with output")).with_field("attempt")
            );
        }
        Ok(reading)
    }

    /// A success is the last stage of a job, so the client cannot have seen more.
    async fn succeeded_job(&self) -> Option<Success> {
        let (requester, headers) = self.job_for.clone()?;
        if self.answer.record.state() != JobState::Succeeded {
            return None;
        }
        let describing = async {
            let job = view_with_result(&self.app, &self.answer).await;
            let ran_elsewhere = job
                .representative_attempt()
                .is_some_and(|attempt| attempt.all_notes().iter().any(|note| note.kind == NoteKind::MissingDirectory));
            let is_cwd_on_no_node =
                ran_elsewhere && super::cwd_check::is_on_no_node(&self.app, &headers, self.answer.record.spec()).await;
            Some(Success { job: serde_json::to_value(job).ok()?, is_cwd_on_no_node })
        };
        requester.handles(Box::pin(describing)).await
    }

    /// Returns the next parts: the output of an attempt, or the end. Returns `None` after the end.
    async fn next_step(&mut self) -> Option<BoxStream<'static, LogPart>> {
        loop {
            if self.over {
                return None;
            }
            if is_shutting_down(&self.app) {
                return Some(self.last_part(LogPart::Broken(crate::app::shutting_down())));
            }
            if let Some((key, attempt)) = self.next_attempt() {
                self.last = Some(key);
                return Some(self.reader(key, &attempt).parts());
            }
            if let Some((key, attempt)) = self.earlier_survivor() {
                self.went_back_from = self.last;
                return Some(self.reader(key, &attempt).parts());
            }
            let state = self.answer.record.state();
            let number_was_read = matches!(self.which, AttemptSelection::Number(_)) && self.last.is_some();
            if !self.follow || state.is_terminal() || number_was_read {
                let job = self.succeeded_job().await;
                return Some(self.last_part(LogPart::End(state, job)));
            }
            let (job, known) = (self.answer.record.id, Some(self.answer.version));
            match self.app.wait_for_change(job, known, crate::app::LONG_POLL_TIMEOUT).await {
                Ok(Some(changed)) => self.answer = changed,
                Ok(None) => {}
                Err(error) => return Some(self.last_part(LogPart::Broken(error))),
            }
        }
    }

    fn last_part(&mut self, part: LogPart) -> BoxStream<'static, LogPart> {
        self.over = true;
        stream::iter([part]).boxed()
    }

    /// Returns the next attempt that the client wants. An attempt that was returned before it started has no output.
    fn next_attempt(&self) -> Option<((Fence, Dot), Attempt)> {
        let record = &self.answer.record;
        let shown = record.representative_attempt()?;
        let has_continued = record.has_continued();
        let mut wanted: Vec<_> = record
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.outcome.phase != Phase::Returned || attempt.started_at.is_some())
            .map(|(dot, attempt)| ((attempt.fence(), *dot), attempt))
            .filter(|(key, _)| Some(*key) > self.last)
            .filter(|(_, attempt)| match self.which {
                AttemptSelection::Number(number) => attempt.claim.number == number,
                AttemptSelection::All => true,
                AttemptSelection::Representative => {
                    let is_continued = has_continued && attempt.claim.number < shown.claim.number;
                    let is_followed = self.follow && self.last.is_some();
                    attempt.claim == shown.claim || is_continued || is_followed
                }
            })
            .collect();
        wanted.sort_by_key(|(key, _)| *key);
        wanted.first().map(|(key, attempt)| (*key, Attempt::clone(attempt)))
    }

    /// Returns an attempt that has outlasted the one that was read last. A client that follows the job gets its output
    /// from the beginning.
    fn earlier_survivor(&self) -> Option<((Fence, Dot), Attempt)> {
        let follows_job = self.follow && !matches!(self.which, AttemptSelection::Number(_));
        let record = &self.answer.record;
        let shown = record.representative_attempt().filter(|_| follows_job && self.went_back_from != self.last)?;
        let (claim, _) = record.attempts.iter().find(|(_, attempt)| attempt.claim == shown.claim)?;
        let key = (shown.fence(), *claim);
        (shown.was_revived() && Some(key) < self.last).then(|| (key, shown.clone()))
    }

    fn reader(&self, (_, claim): (Fence, Dot), attempt: &Attempt) -> AttemptReader {
        AttemptReader {
            app: self.app.clone(),
            slot: Arc::clone(&self.slot),
            answer: self.answer.clone(),
            claim,
            number: attempt.claim.number,
            node: attempt.claim.executor.node,
            streams: self.streams.clone(),
            which: self.which,
            follow: self.follow,
            whole_characters: self.whole_characters,
            at: Stream::BOTH
                .map(|stream| attempt.tails.of(stream).map_or(0, |tail| tail.end().saturating_sub(self.last_bytes))),
            written_at: [None; 2],
            held_back: [Vec::new(), Vec::new()],
            ready_parts: VecDeque::new(),
            is_over: false,
            stored: None,
            copy: LogCopy::NotSought,
            await_end_until: None,
        }
    }
}

/// Reads the output of one attempt.
struct AttemptReader {
    app: App,
    slot: Arc<RequestSlot>,
    /// The latest known state of the job.
    answer: JobSnapshot,
    claim: Dot,
    number: u32,
    node: NodeId,
    /// The outputs that the client wants.
    streams: Vec<Stream>,
    which: AttemptSelection,
    follow: bool,
    /// True if parts must not end in the middle of a UTF-8 character.
    whole_characters: bool,
    /// Number of bytes that were read or skipped of each output.
    at: Lengths,
    /// When the last bytes of each output were written, if it is known.
    written_at: [Option<Timestamp>; 2],
    /// For each output, the beginning of a character whose other bytes have not arrived.
    held_back: [Vec<u8>; 2],
    /// Parts that were read, but not returned yet.
    ready_parts: VecDeque<LogPart>,
    is_over: bool,
    /// The output that outlives the executor, if this reads from there.
    stored: Option<StoredOutput>,
    copy: LogCopy,
    /// Time until which to wait for the end of the attempt in the job record.
    await_end_until: Option<Instant>,
}

/// The copy of a log that its executor has handed off in a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogCopy {
    NotSought,
    At(NodeId),
    Absent,
}

/// The rest of an output that the executor has stored in the cluster.
struct StoredOutput {
    stream: Stream,
    parts: BoxStream<'static, Result<Bytes, RequestError>>,
    /// The end, from which on the output is stored with the job record.
    until: u64,
    _turn: Option<Turn>,
}

impl AttemptReader {
    fn parts(self) -> BoxStream<'static, LogPart> {
        stream::unfold(self, |mut reader| async move {
            let part = reader.next().await?;
            Some((part, reader))
        })
        .boxed()
    }

    async fn next(&mut self) -> Option<LogPart> {
        while self.ready_parts.is_empty() && !self.is_over {
            self.read_more().await;
            if self.is_over {
                Stream::BOTH.into_iter().for_each(|stream| self.flush(stream));
            }
        }
        self.ready_parts.pop_front()
    }

    /// Reads the next parts, or notices the end of the output.
    async fn read_more(&mut self) {
        if self.rest_is_stored() {
            let reason = "no node that has the last part of the output can be reached";
            return self.read_tails(RequestError::new(ErrorCode::Unavailable, reason), true).await;
        }
        if self.read_stored_part().await {
            return;
        }
        let is_live = self.is_live() || self.may_be_revived();
        let request = self.request_chunk(is_live);
        let result = tokio::select! {
            // `LogReadState` then reports that the node is shutting down.
            () = self.app.stop().cancelled() => {
                self.is_over = true;
                return;
            }
            result = request => result,
        };
        match result {
            Ok(chunk) => {
                let (is_new, end) = self.handle_chunk(chunk);
                if end {
                    // The executor may have lost the last bytes, for instance in a restart. The job record has the
                    // total number.
                    self.wait_for_recorded_end().await;
                    let reason = RequestError::new(ErrorCode::NotFound, "the node could not write them to its disk");
                    self.read_tails(reason, true).await;
                } else if !is_new && self.follow && is_live {
                    if let Err(error) = self.wait_for_change(SHARED_CHECK_TIMEOUT).await {
                        self.ready_parts.push_back(LogPart::Broken(error));
                        self.is_over = true;
                    }
                } else {
                    self.is_over = !is_new;
                }
            }
            // The pod may not have started yet, or the executor may be going down.
            Err(error) if self.follow && is_live => {
                if self.wait_for_change(JOB_CHANGE_TIMEOUT).await.is_err() {
                    self.read_tails(error, false).await;
                }
            }
            // An attempt that never started has no output.
            Err(error) if error.code == ErrorCode::NotFound && !self.may_have_started() => self.is_over = true,
            // The attempt has just ended, and its output is stored with the job record.
            Err(error) if error.code == ErrorCode::NotFound && is_live && self.wait_for_recorded_end().await => {}
            Err(error) => {
                // Get the latest job record: it may contain the end of the attempt.
                let _ = self.wait_for_change(Duration::ZERO).await;
                // The search for a copy asks many nodes, so it comes after an output that is stored whole.
                let continues = self.open_stored_output(&error, false).await
                    || self.find_copy(&error).await
                    || self.open_stored_output(&error, true).await;
                if !continues {
                    self.read_tails(error, false).await;
                }
            }
        }
    }

    /// Looks once for a node that has taken the log from its executor. Returns whether one has.
    async fn find_copy(&mut self, reason: &RequestError) -> bool {
        let may_have_drained = reason.code == ErrorCode::Unavailable && !self.is_live();
        if self.copy != LogCopy::NotSought || !may_have_drained {
            return false;
        }
        let Ok(calls) = self.app.handle().calls() else { return false };
        let request = self.log_request(Duration::ZERO);
        self.copy = calls.find_log_copy(request).await.map_or(LogCopy::Absent, LogCopy::At);
        self.copy != LogCopy::Absent
    }

    /// Opens the next output that the executor has stored in the cluster, because the executor cannot be reached.
    /// Returns false if there is none with unread bytes before those in the job record.
    async fn open_stored_output(&mut self, reason: &RequestError, allows_gap: bool) -> bool {
        let stored = self.attempt().and_then(|attempt| Some((attempt.tails, attempt.files?)));
        let Some((tails, directory)) = stored else { return false };
        let files = self.app.files();
        let Ok((FileContent::Directory(stored), _)) = files.content(directory).await else { return false };
        for stream in self.streams.clone() {
            let unread = tails.of(stream).filter(|tail| tail.offset > self.at[stream as usize]);
            let Some((tail, file)) = unread.zip(stored.get(output_file(stream))) else { continue };
            let first = tail.end().saturating_sub(file.size);
            if first >= tail.offset || !allows_gap && first > self.at[stream as usize] {
                continue;
            }
            self.skip(stream, first, reason.clone());
            let turn = self.slot.download_turn(file.size).await;
            let Ok(parts) = files.read(*file, self.at[stream as usize] - first).await else { return false };
            self.stored = Some(StoredOutput { stream, parts: parts.boxed(), until: tail.offset, _turn: turn });
            return true;
        }
        false
    }

    /// Reads the next part of the stored output. Returns false if none is open, or if it is read.
    async fn read_stored_part(&mut self) -> bool {
        let Some(mut stored) = self.stored.take() else { return false };
        let left = stored.until.saturating_sub(self.at[stored.stream as usize]);
        let Some(Ok(part)) = stored.parts.next().await.filter(|_| left > 0) else { return false };
        let wanted = part.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        self.add(stored.stream, None, &part[..wanted]);
        self.stored = Some(stored);
        true
    }

    fn request_chunk(&self, is_live: bool) -> impl Future<Output = Result<LogChunk, RequestError>> + use<> {
        let wait = match (self.follow, is_live) {
            (false, _) => Duration::ZERO,
            (true, true) => NEW_OUTPUT_TIMEOUT,
            (true, false) => LAST_OUTPUT_TIMEOUT,
        };
        let request = self.log_request(wait);
        let copy = self.copy;
        let (app, node) = (self.app.clone(), self.node);
        async move {
            let deadline = wait + app.config().answer_timeout;
            let reading = async {
                match copy {
                    LogCopy::At(holder) => app.handle().calls()?.read_log_copy(holder, request).await,
                    LogCopy::NotSought | LogCopy::Absent => app.handle().read_log(node, request).await,
                }
            };
            timeout(deadline, reading).await.unwrap_or_else(|_| {
                Err(RequestError::new(ErrorCode::Unavailable, "the node that has the output did not answer in time"))
            })
        }
    }

    fn log_request(&self, wait: Duration) -> LogRequest {
        let stream = self.streams[0];
        let other = self.streams.iter().find(|other| **other != stream);
        LogRequest {
            job: self.answer.record.reuse_of(self.claim).map_or(self.answer.record.id, |reuse| reuse.origin),
            claim: self.claim,
            stream,
            offset: self.at[stream as usize],
            limit: MAX_CHUNK_BYTES,
            wait_ms: wait.as_millis() as u32,
            in_pieces: true,
            other_offset: other.map(|other| self.at[*other as usize]),
        }
    }

    fn attempt(&self) -> Option<&Attempt> {
        self.answer.record.attempts.get(&self.claim).map(|attempt| &**attempt)
    }

    /// Returns whether the attempt may still write, according to the latest known job record.
    fn is_live(&self) -> bool {
        self.attempt().is_some_and(Attempt::is_live)
    }

    /// Returns whether the attempt is marked as lost, but has no replacement and continues if its node returns.
    fn may_be_revived(&self) -> bool {
        self.answer.record.state() == JobState::Pending
            && self.attempt().is_some_and(|attempt| attempt.is_protected() && attempt.lost_mark().is_some())
    }

    /// A lost attempt may have run for a moment before its executor could report the start.
    fn may_have_started(&self) -> bool {
        self.attempt().is_some_and(|attempt| attempt.started_at.is_some() || attempt.phase() == Phase::Lost)
    }

    /// Returns whether the output beyond the log tails belongs to unsaved work, which the next attempt does and prints again.
    /// It is then no gap in the output of the job.
    fn is_rest_repeated(&self, attempt: &Attempt) -> bool {
        let record = &self.answer.record;
        let has_saved_nothing = attempt.started_at.is_none() && record.checkpoint().is_some();
        let is_replaced = record.representative_attempt().is_some_and(|shown| shown.claim.number > self.number);
        let will_be_replaced = self.follow && record.state() == JobState::Pending;
        // A client that asks for this attempt alone wants its last words too.
        self.which != AttemptSelection::Number(self.number)
            && (attempt.has_tails_of_checkpoints || has_saved_nothing)
            && (is_replaced || will_be_replaced)
    }

    /// Returns whether the attempt has ended, and all unread output is stored with the job record. The result is false
    /// for a record without any log tail: such a record may have been restored from the memory of other nodes, so the
    /// executor must be asked.
    fn rest_is_stored(&self) -> bool {
        let attempt = self.attempt().filter(|attempt| has_all_tails(attempt) && !attempt.tails.is_empty());
        attempt.is_some_and(|attempt| {
            let begins = |stream: &Stream| attempt.tails.of(*stream).map_or(0, |tail| tail.offset);
            self.streams.iter().all(|stream| begins(stream) <= self.at[*stream as usize])
        })
    }

    /// Waits for a change of the job. After an error there will be no further changes.
    async fn wait_for_change(&mut self, max_wait: Duration) -> Result<(), ApiError> {
        let (job, known) = (self.answer.record.id, Some(self.answer.version));
        if let Some(changed) = self.app.wait_for_change(job, known, max_wait).await? {
            self.answer = changed;
        }
        Ok(())
    }

    /// Waits until the job record contains the end of the attempt, after the executor has reported this end. Returns
    /// false if the wait took too long.
    async fn wait_for_recorded_end(&mut self) -> bool {
        let until = *self.await_end_until.get_or_insert_with(|| Instant::now() + RECORD_UPDATE_TIMEOUT);
        while self.is_live() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || self.wait_for_change(left).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Handles an answer of the executor. Returns whether it had new output, and whether this was the end.
    fn handle_chunk(&mut self, chunk: LogChunk) -> (bool, bool) {
        let pieces = chunk.pieces.unwrap_or_default();
        let mut bytes = chunk.bytes.as_slice();
        for piece in &pieces {
            if let Some(reason) = &piece.missing {
                self.skip(
                    piece.stream,
                    piece.offset.saturating_add(piece.size),
                    RequestError::new(ErrorCode::NotFound, reason),
                );
            } else {
                let size = usize::try_from(piece.size).unwrap_or(usize::MAX).min(bytes.len());
                let (own, rest) = bytes.split_at(size);
                self.add(piece.stream, piece.written_at, own);
                bytes = rest;
            }
        }
        (!pieces.is_empty(), chunk.end)
    }

    /// Adds the next bytes of an output, and when they were written.
    fn add(&mut self, stream: Stream, written_at: Option<Timestamp>, bytes: &[u8]) {
        self.at[stream as usize] += bytes.len() as u64;
        self.written_at[stream as usize] = written_at;
        let held_back = &mut self.held_back[stream as usize];
        held_back.extend_from_slice(bytes);
        if self.whole_characters {
            let rest = held_back.split_off(held_back.len() - incomplete_character_len(held_back));
            let whole = std::mem::replace(held_back, rest);
            self.push_bytes(stream, whole);
        } else {
            self.flush(stream);
        }
    }

    /// Returns the held back bytes of an output, because the rest of the character will not come.
    fn flush(&mut self, stream: Stream) {
        let rest = std::mem::take(&mut self.held_back[stream as usize]);
        self.push_bytes(stream, rest);
    }

    fn push_bytes(&mut self, stream: Stream, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            let offset = self.at[stream as usize] - (bytes.len() + self.held_back[stream as usize].len()) as u64;
            let (attempt, at) = (self.number, self.written_at[stream as usize]);
            self.ready_parts.push_back(LogPart::Bytes {
                attempt,
                node: self.node,
                has_continued: self.answer.record.has_continued(),
                stream,
                offset,
                at,
                bytes,
            });
        }
    }

    /// Reports the bytes of an output before `until` as missing, and continues there.
    fn skip(&mut self, stream: Stream, until: u64, reason: RequestError) {
        let gap = until.saturating_sub(self.at[stream as usize]);
        if gap > 0 {
            self.push_missing(stream, reason, Some(gap), true, None);
            self.at[stream as usize] = until;
        }
    }

    fn push_missing(
        &mut self,
        stream: Stream,
        reason: RequestError,
        bytes: Option<u64>,
        continues: bool,
        as_of: Option<Timestamp>,
    ) {
        self.flush(stream);
        let node_name = Names(&self.app.handle().snapshot().view).of(self.node);
        let (attempt, offset) = (self.number, self.at[stream as usize]);
        let missing = Missing { attempt, node: self.node, stream, node_name, reason, offset, bytes, continues, as_of };
        self.ready_parts.push_back(LogPart::Missing(missing));
    }

    /// Reads the unread part of the log tails that are stored with the job record. `reason` says why the executor does
    /// not have the output. `is_known` means that the tails contain the end of each output.
    async fn read_tails(&mut self, reason: RequestError, is_known: bool) {
        self.is_over = true;
        let Some(attempt) = self.attempt() else { return };
        let (tails, is_known) = (attempt.tails, is_known || has_all_tails(attempt) || self.is_rest_repeated(attempt));
        // Tails without an order were written shortly before the end.
        let ended_at = (has_all_tails(attempt) && tails.order.is_none()).then_some(attempt.outcome.at);
        let (mut contents, mut ends, mut absent) = ([const { None }; 2], self.at, Vec::new());
        for stream in self.streams.clone() {
            let at = self.at[stream as usize];
            let tail = tails.of(stream).filter(|tail| tail.end() > at);
            let content = match tail {
                Some(tail) => self.read_blob(tail.blob).await,
                None => None,
            };
            let (Some(tail), Some(content)) = (tail, content) else {
                if tail.is_some() || !is_known {
                    absent.push((stream, tail.filter(|_| is_known).map(|tail| tail.end() - at)));
                }
                continue;
            };
            let gap = tail.offset.saturating_sub(at);
            if gap > 0 || !is_known {
                let as_of = tail.as_of.filter(|_| !is_known);
                self.push_missing(stream, reason.clone(), (gap > 0).then_some(gap), true, as_of);
                self.at[stream as usize] += gap;
            }
            ends[stream as usize] = tail.end();
            contents[stream as usize] = Some((tail.offset, content));
        }
        let order = match tails.order {
            Some(order) => self.read_blob(order.blob).await,
            None => None,
        };
        let order = order.map_or_else(OutputOrder::default, |order| OutputOrder::decode(order.bytes()));
        for Run { stream, from, until, written_at } in order.runs(self.at, ends) {
            if let Some((begin, content)) = &contents[stream as usize] {
                self.add(
                    stream,
                    written_at.or(ended_at),
                    &content.bytes()[(from - begin) as usize..(until - begin) as usize],
                );
            }
        }
        // The client then asks another node for the rest.
        if is_shutting_down(&self.app) {
            return;
        }
        for (stream, bytes) in absent {
            self.push_missing(stream, reason.clone(), bytes, false, None);
        }
    }

    fn read_blob(&self, blob: BlobRef) -> impl Future<Output = Option<Blob>> + Send + use<> {
        let (app, holders) = (self.app.clone(), self.answer.holders());
        async move {
            let content = app.answer(app.handle().read_blob(blob, holders)).await.ok()?;
            // Other code slices these bytes by the size in the record, so both must be equal.
            (content.size() == blob.size).then_some(content)
        }
    }
}

/// The node loop ends before the HTTP server.
fn is_shutting_down(app: &App) -> bool {
    app.stop().is_cancelled() || app.handle().is_stopped()
}

/// Returns whether the executor itself reported the end of the attempt. With this report it stored the last bytes of
/// each output.
fn has_all_tails(attempt: &Attempt) -> bool {
    !attempt.is_live() && attempt.outcome.reported_by_executor && attempt.outcome.phase != Phase::Lost
}

/// Returns the number of bytes at the end that begin an incomplete UTF-8 character.
fn incomplete_character_len(bytes: &[u8]) -> usize {
    let tail = &bytes[bytes.len().saturating_sub(3)..];
    for (at, byte) in tail.iter().enumerate().rev() {
        let length = match byte {
            0xC2..=0xDF => 2,
            0xE0..=0xEF => 3,
            0xF0..=0xF4 => 4,
            // In the middle of a character: search its first byte.
            0x80..=0xBF => continue,
            _ => return 0,
        };
        let here = tail.len() - at;
        return if here < length { here } else { 0 };
    }
    0
}

#[cfg(test)]
mod tests {
    use super::incomplete_character_len;

    #[test]
    fn character_is_held_back_until_it_is_complete() {
        assert_eq!(incomplete_character_len("abc".as_bytes()), 0);
        assert_eq!(incomplete_character_len("ä".as_bytes()), 0);
        assert_eq!(incomplete_character_len(&"aä".as_bytes()[..2]), 1);
        assert_eq!(incomplete_character_len(&"a€".as_bytes()[..3]), 2);
        assert_eq!(incomplete_character_len(&"a🦆".as_bytes()[..4]), 3);
        assert_eq!(incomplete_character_len("a🦆".as_bytes()), 0);
        assert_eq!(incomplete_character_len(&[0x80, 0x80, 0x80]), 0);
        assert_eq!(incomplete_character_len(&[]), 0);
    }
}
