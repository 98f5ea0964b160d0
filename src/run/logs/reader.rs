//! `flockwork logs` and `flockwork run` show the output of jobs with this log reader.
//!
//! - A node sends output in pieces. Each names its attempt, its stream and its offset.
//! - The reader remembers how far it has shown each stream. If a node stops answering, another node sends everything
//!   from the beginning, and the reader skips what it has shown. No output is shown twice or left out.
//! - For `--tail`, the reader requests only the end of each output, and a longer end whenever that was too short.
//! - Missing output is an error. The reader says on standard error which bytes are missing and why, and the command
//!   does not exit with 0. The same holds if a file or pipe has not got [the output of one attempt](OneRun).

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::http::compression::ReadError;
use flockwork_client::http::endpoints::LogQuery;
use flockwork_client::jobs::notes;
use flockwork_client::jobs::watcher::{accept_success, wait_once};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{OutputForm, beside_bars, note};
use flockwork_model::attempt::Phase;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, LogLine, MissingOutput, Word};
use serde_json::Value;

use super::one_run::{FailedOutput, OneRun};
use super::printing::{Output, keep_last, print, write_now};

/// The longest line of the log stream. A piece of output is far smaller.
const MAX_LINE_BYTES: usize = 16 << 20;

/// How long `follow` waits for the end of the job before it requests the output again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Shown instead of the time of a line if it is not known. It is as long as a time.
const UNKNOWN_TIME: &str = "------------------------";

/// How often the reader requests the rest of the output after the job has ended.
const MAX_TRIES_AFTER_END: u32 = 4;

/// The shortest end that `--tail` requests, in bytes. It exceeds the end in the job's record, so that the node which ran
/// the job tells the exact order and times.
const MIN_END_BYTES: usize = 32 << 10;

/// The first guess for the length of a line, in bytes.
const USUAL_LINE_BYTES: usize = 128;

/// An end that was too short grows by this factor. A higher one saves round trips, and moves more needless bytes.
const END_GROWTH: usize = 4;

/// Consecutive bytes of one output.
#[derive(Debug)]
struct Piece {
    stream: Stream,
    attempt: u32,
    offset: u64,
    at: Option<Timestamp>,
    bytes: Vec<u8>,
}

/// An incomplete line.
#[derive(Debug, Default)]
struct OpenLine {
    /// When its first bytes were written.
    begun_at: Option<Timestamp>,
    bytes: Vec<u8>,
}

/// The missing parts of one stream of one attempt.
#[derive(Debug, Default)]
struct MissingParts {
    /// Number of missing bytes before or between the shown ones.
    gaps: u64,
    /// Set if the end cannot be shown: the number of missing bytes, or 0 if it is unknown.
    rest: Option<u64>,
    /// When the last bytes were read, if the attempt may have written more since.
    as_of: Option<Timestamp>,
    /// True if a node that cannot be reached may have some of the missing bytes.
    is_unreachable: bool,
}

/// How one request for output ended.
#[derive(Debug, PartialEq, Eq)]
pub enum LogEnd {
    /// The node has sent all output; when following, up to the end of the job.
    Complete,
    /// The connection was lost, for this reason. The next request goes to another node.
    Broken(String),
}

/// Reads and shows the output of one job.
#[derive(Debug)]
pub struct LogReader<'a> {
    client: &'a Client,
    job: ObjectId,
    form: OutputForm,
    /// Show only this stream.
    pub(crate) stream: Option<Stream>,
    /// Leave out what was written before.
    pub(super) since: Option<Timestamp>,
    /// Whether each line begins with its time.
    pub(super) has_times: bool,
    /// Whether the user knows that some output has no time.
    has_reported_untimed: bool,
    /// The number of bytes shown so far, for each stream of each attempt.
    shown_until: BTreeMap<(u32, Stream), u64>,
    /// The `attempt` parameter of requests: a number or `all`.
    pub(crate) attempts: Option<String>,
    /// The missing parts, which have been reported to the user.
    missing: BTreeMap<(u32, Stream), MissingParts>,
    /// Why no node has sent the output to its end.
    broken: Option<String>,
    /// The text before each line. With a tag, also an empty one, only complete lines are printed.
    pub tag: Option<String>,
    /// Whether an incomplete last line gets a line end, if lines have tags or times.
    pub adds_last_line_end: bool,
    /// The incomplete last line of each stream, if lines have tags or times.
    open_lines: BTreeMap<Stream, OpenLine>,
    /// Received items that are not printed yet.
    queued: Vec<Output>,
    /// Gets the output, if it is not printed.
    pub captured: Option<Vec<(Stream, Vec<u8>)>>,
    /// Print only this number of lines, when a node has sent all output.
    pub(super) tail: Option<usize>,
    /// Request only so many bytes at the end of each output.
    last_bytes: Option<usize>,
    /// Whether the last line should say if no node has the job's directory, which saves `run` a request.
    pub(crate) checks_cwd: bool,
    /// Whether it has said so.
    is_cwd_on_no_node: bool,
    /// Whether [`follow`](Self::follow) continues after this output, and may complete its last line.
    pub(super) is_followed_later: bool,
    /// The number and the node of each attempt that has sent output. In a network partition, two attempts can get one number.
    senders: BTreeSet<(u32, NodeId)>,
    /// The first attempt of which output was shown.
    first_attempt: Option<u32>,
    /// The newest attempt of which output was shown.
    newest_attempt: Option<u32>,
    /// The job in the last line of the output, which saves a request.
    succeeded_job: Option<Value>,
    /// Hidden from the first output on, until the job reports progress.
    pub(crate) spinner: Option<indicatif::ProgressBar>,
    /// Present while a later attempt replaces the standard output of the earlier ones.
    one_run: Option<Box<OneRun>>,
    /// Whether that has failed.
    is_mixed: bool,
}

impl<'a> LogReader<'a> {
    pub fn new(client: &'a Client, job: ObjectId, form: OutputForm) -> Self {
        Self {
            client,
            job,
            form,
            stream: None,
            since: None,
            has_times: false,
            has_reported_untimed: false,
            shown_until: BTreeMap::new(),
            attempts: None,
            missing: BTreeMap::new(),
            broken: None,
            tag: None,
            adds_last_line_end: true,
            open_lines: BTreeMap::new(),
            queued: Vec::new(),
            captured: None,
            tail: None,
            last_bytes: None,
            checks_cwd: false,
            is_cwd_on_no_node: false,
            is_followed_later: false,
            senders: BTreeSet::new(),
            first_attempt: None,
            newest_attempt: None,
            succeeded_job: None,
            spinner: None,
            one_run: None,
            is_mixed: false,
        }
    }

    /// Lets [`follow`](Self::follow) give a file or pipe the standard output of only one attempt.
    pub fn keep_to_one_run(&mut self, failed_output: FailedOutput) {
        self.one_run = OneRun::of_stdout(failed_output);
    }

    /// Begins with an end of each output that probably has so many lines.
    pub(super) fn request_only_end(&mut self, lines: usize) {
        self.last_bytes = lines.checked_mul(USUAL_LINE_BYTES).map(|bytes| bytes.max(MIN_END_BYTES));
    }

    /// Returns the job, if the last line of the output has said that it has succeeded.
    pub fn take_success(&mut self) -> Result<Option<JobView>, Failure> {
        let Some(raw) = self.succeeded_job.take() else { return Ok(None) };
        let job = accept_success(self.client, &raw)?;
        if self.is_cwd_on_no_node {
            notes::drop_withheld(&job);
        }
        Ok(Some(job))
    }

    /// Prepares for the standard output of another attempt than before. `job` is at least as new as that attempt.
    async fn change_attempt(&mut self, attempt: u32, job: Option<&JobView>) -> Result<(), Failure> {
        self.print_queued().await?;
        let Some(one_run) = &mut self.one_run else { return Ok(()) };
        let earlier = job.iter().flat_map(|job| &job.attempts).filter(|earlier| earlier.number < attempt);
        let failures = earlier.filter(|earlier| earlier.phase == Phase::Failed).count();
        let continues = job.is_some_and(|job| job.spec.is_service() || job.checkpoint.is_some());
        if continues || failures > 0 && one_run.failed_output == FailedOutput::Kept {
            return self.finish_one_run().await;
        }
        let is_first = one_run.attempt == 0;
        one_run.restart(attempt, job.is_some_and(|job| failures >= job.spec.retries as usize))?;
        if is_first && one_run.holds_back() && std::io::stderr().is_terminal() {
            note("because of --retries, the pipe gets the output when this attempt is known to be the last");
        }
        self.open_lines.remove(&Stream::Stdout);
        Ok(())
    }

    /// Changes the attempt if this line begins the standard output of a later one.
    async fn look_for_next_attempt(&mut self, line: &LogLine) -> Result<(), Failure> {
        let (LogLine::Text { stream: Stream::Stdout, attempt, .. }
        | LogLine::Bytes { stream: Stream::Stdout, attempt, .. }) = *line
        else {
            return Ok(());
        };
        if self.one_run.as_ref().is_some_and(|one_run| one_run.attempt < attempt) {
            let job = if attempt > 1 { Some(self.client.job(self.job).await?) } else { None };
            self.change_attempt(attempt, job.as_ref()).await?;
        }
        Ok(())
    }

    async fn finish_one_run(&mut self) -> Result<(), Failure> {
        let Some(mut one_run) = self.one_run.take() else { return Ok(()) };
        self.is_mixed = if one_run.holds_back() {
            let writing = tokio::task::spawn_blocking(move || beside_bars(|| one_run.finish()));
            writing.await.map_err(|error| Failure::internal(error.to_string()))??
        } else {
            one_run.finish()?
        };
        Ok(())
    }

    /// Shows all output until the job has ended, and returns the ended job.
    pub async fn follow(&mut self) -> Result<JobView, Failure> {
        let mut tries_after_end = 0;
        loop {
            let error = match self.read(true).await {
                Ok(LogEnd::Complete) => None,
                Ok(LogEnd::Broken(why)) => Some(why),
                Err(failure) if matches!(failure.kind, Kind::OutputClosed | Kind::OutputFailed) => return Err(failure),
                // The job may be reachable even if its output is not. Another attempt may follow.
                Err(failure) => Some(failure.message),
            };
            let job = match self.take_success()? {
                Some(job) => job,
                None => wait_once(self.client, self.job, Some(RETRY_DELAY)).await?.0,
            };
            if !job.state.is_terminal() {
                continue;
            }
            if let Some(why) = error {
                tries_after_end += 1;
                if tries_after_end < MAX_TRIES_AFTER_END {
                    continue;
                }
                self.broken = Some(why);
            }
            // The attempt that has decided the job may be an earlier one, or have printed nothing.
            if let Some(last) = job.representative_attempt().filter(|last| last.started_at.is_some())
                && matches!(last.phase, Phase::Succeeded | Phase::Failed)
                && self.broken.is_none()
                && self.one_run.as_ref().is_some_and(|one_run| ![0, last.number].contains(&one_run.attempt))
            {
                self.change_attempt(last.number, Some(&job)).await?;
                if self.one_run.is_some() && Some(last.number) < self.newest_attempt {
                    self.shown_until.remove(&(last.number, Stream::Stdout));
                }
            }
            self.read_survivor(&job).await?;
            self.clear_spinner();
            let has_output_of_twin = self.one_run.is_some()
                && job.representative_attempt().is_some_and(|counted| self.has_twin(counted.number, counted.node));
            self.finish_one_run().await?;
            self.is_mixed |= has_output_of_twin;
            return Ok(job);
        }
    }

    /// Shows the rest of the attempt that decided the job, if that attempt outlasted a later one whose output was shown.
    async fn read_survivor(&mut self, job: &JobView) -> Result<(), Failure> {
        let decisive = job.representative_attempt().map(|attempt| attempt.number);
        let Some(number) = decisive.filter(|number| Some(*number) < self.newest_attempt && self.broken.is_none())
        else {
            return Ok(());
        };
        if self.attempts.as_deref().is_some_and(|wanted| wanted != "all") {
            return Ok(());
        }
        // Its node was out of reach for a while, and may now have what was missing then.
        self.missing.retain(|(of, _), parts| *of != number || parts.gaps > 0);
        (self.attempts, self.first_attempt) = (Some(number.to_string()), None);
        self.read_all().await
    }

    /// Shows the output that the job has written so far.
    pub(super) async fn read_all(&mut self) -> Result<(), Failure> {
        for _ in 1..MAX_TRIES_AFTER_END {
            if self.read(false).await? == LogEnd::Complete {
                return Ok(());
            }
        }
        match self.read(false).await? {
            LogEnd::Complete => Ok(()),
            LogEnd::Broken(why) => Err(Failure::new(Kind::Unreachable, why)),
        }
    }

    /// Shows the output that has not been shown yet. With `follow`, returns when the job has ended.
    pub async fn read(&mut self, follow: bool) -> Result<LogEnd, Failure> {
        loop {
            if let Some(end) = self.read_response(follow).await? {
                return Ok(end);
            }
            self.last_bytes = self.last_bytes.and_then(|bytes| bytes.checked_mul(END_GROWTH));
            if self.tail.is_some() {
                // Nothing was printed, so the reader begins again.
                self.queued.clear();
                self.shown_until.clear();
                self.senders.clear();
                self.missing.clear();
                self.first_attempt = None;
                self.newest_attempt = None;
                self.has_reported_untimed = false;
            }
        }
    }

    /// Passes over the bytes before this line that were not requested. Returns false if they must be shown.
    fn skip_unrequested(&mut self, line: &LogLine) -> bool {
        let (attempt, stream, offset, at) = match line {
            LogLine::Text { attempt, stream, offset, at, .. } | LogLine::Bytes { attempt, stream, offset, at, .. } => {
                (*attempt, *stream, *offset, *at)
            }
            LogLine::Missing(missing) => (missing.attempt, missing.stream, missing.offset, None),
            LogLine::End { .. } | LogLine::Error { .. } => return true,
        };
        if self.last_bytes.is_none() || offset <= self.shown_until.get(&(attempt, stream)).copied().unwrap_or(0) {
            return true;
        }
        let is_too_old = at.zip(self.since).is_some_and(|(at, since)| at < since);
        let is_of_earlier_attempt = self.first_attempt.is_some_and(|first| attempt < first);
        if !is_too_old && !is_of_earlier_attempt {
            if self.tail.is_none() {
                return false;
            }
            self.queued.push(Output::Unrequested);
        }
        self.shown_until.insert((attempt, stream), offset);
        true
    }

    /// Sends one request. Returns `None` if the requested end of the output was too short.
    async fn read_response(&mut self, follow: bool) -> Result<Option<LogEnd>, Failure> {
        // After a broken connection, the attempt that was shown first may no longer be the newest.
        let attempt = self.attempts.as_deref().or(self.first_attempt.map(|_| "all"));
        let asks_for_all = attempt == Some("all");
        let query =
            LogQuery { follow, stream: self.stream, attempt, last_bytes: self.last_bytes, checks_cwd: self.checks_cwd };
        let mut stream = self.client.log_lines(self.job, query).open_compressed().await?;
        let (mut pending, mut cut_short) = (Vec::new(), BTreeSet::new());
        loop {
            let bytes = match stream.next().await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return Ok(Some(LogEnd::Broken(stream.give_up("the output ended early")))),
                Err(ReadError::Broken(why) | ReadError::Damaged(why)) => {
                    return Ok(Some(LogEnd::Broken(stream.give_up(&why))));
                }
            };
            pending.extend_from_slice(&bytes);
            if let Some(end) = pending.iter().rposition(|byte| *byte == b'\n') {
                let rest = pending.split_off(end + 1);
                let complete = std::mem::replace(&mut pending, rest);
                let lines = complete.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
                let mut end = None;
                for line in lines {
                    let parsed = match serde_json::from_slice(line) {
                        // A newer node can send further kinds of lines.
                        Err(error) if error.is_data() => continue,
                        parsed => parsed?,
                    };
                    if !self.skip_unrequested(&parsed) {
                        return Ok(None);
                    }
                    match &parsed {
                        LogLine::Missing(missing) if !missing.tail => {
                            _ = cut_short.insert((missing.attempt, missing.stream));
                        }
                        LogLine::End { .. } => end = Some(None),
                        LogLine::Error { error } => end = Some(Some(error.message.clone())),
                        LogLine::Text { .. } | LogLine::Bytes { .. } | LogLine::Missing(_) => {}
                    }
                    self.look_for_next_attempt(&parsed).await?;
                    self.handle_line(parsed, line)?;
                }
                self.print_or_keep_tail().await?;
                match end {
                    Some(Some(why)) => return Ok(Some(LogEnd::Broken(stream.give_up(&why)))),
                    Some(None) if self.queued.iter().any(|output| matches!(output, Output::Unrequested)) => {
                        return Ok(None);
                    }
                    Some(None) => {
                        // This answer has the ends that an earlier one lacked, even if they have no bytes.
                        for (_, parts) in
                            self.missing.iter_mut().filter(|(key, _)| asks_for_all && !cut_short.contains(*key))
                        {
                            parts.rest = None;
                        }
                        self.print_rest(follow).await?;
                        return Ok(Some(LogEnd::Complete));
                    }
                    None => {}
                }
            }
            if pending.len() > MAX_LINE_BYTES {
                return Err(Failure::internal(format!(
                    "a line of the log stream has more than {MAX_LINE_BYTES} bytes"
                )));
            }
        }
    }

    /// Shows the whole output of an ended job, which another request has brought.
    pub async fn show_whole(&mut self, lines: Vec<LogLine>) -> Result<(), Failure> {
        for line in lines {
            let json = serde_json::to_vec(&line)?;
            self.handle_line(line, &json)?;
        }
        self.print_or_keep_tail().await?;
        self.print_rest(true).await
    }

    /// Whether another node has sent output under the number of this attempt.
    fn has_twin(&self, attempt: u32, node: NodeId) -> bool {
        self.senders.iter().any(|(number, sender)| *number == attempt && *sender != node)
    }

    fn handle_line(&mut self, parsed: LogLine, line: &[u8]) -> Result<(), Failure> {
        if let LogLine::Text { attempt, node: Some(node), .. } | LogLine::Bytes { attempt, node: Some(node), .. } =
            parsed
            && self.senders.insert((attempt, node))
            && self.has_twin(attempt, node)
        {
            // The offsets of the twin begin at zero again.
            self.shown_until.retain(|(number, _), _| *number != attempt);
        }
        match parsed {
            LogLine::Text { stream, attempt, offset, at, text, .. } => {
                self.show(&Piece { stream, attempt, offset, at, bytes: text.into_bytes() }, line);
            }
            LogLine::Bytes { stream, attempt, offset, at, base64, .. } => {
                let bytes = data_encoding::BASE64
                    .decode(base64.as_bytes())
                    .map_err(|error| Failure::internal(format!("the node sent invalid base64: {error}")))?;
                self.show(&Piece { stream, attempt, offset, at, bytes }, line);
            }
            LogLine::Missing(missing) => self.report_missing(&missing),
            LogLine::End { job, cwd_on_no_node, .. } => {
                self.succeeded_job = job;
                self.is_cwd_on_no_node = cwd_on_no_node;
            }
            LogLine::Error { .. } => {}
        }
        Ok(())
    }

    async fn print_or_keep_tail(&mut self) -> Result<(), Failure> {
        match self.tail {
            Some(lines) => {
                if keep_last(&mut self.queued, lines) {
                    // The user did not ask for earlier output, so it does not count as missing.
                    self.missing.values_mut().for_each(|parts| parts.gaps = 0);
                }
            }
            None => self.print_queued().await?,
        }
        Ok(())
    }

    async fn print_rest(&mut self, has_ended: bool) -> Result<(), Failure> {
        // With `tail`, the last line is open only after the queued output was printed.
        self.print_queued().await?;
        if !self.adds_last_line_end {
            self.print_open_lines()?;
        } else if has_ended || !self.is_followed_later {
            self.complete_lines();
        }
        self.print_queued().await
    }

    fn show(&mut self, piece: &Piece, line: &[u8]) {
        let is_replaced =
            piece.stream == Stream::Stdout && self.one_run.as_ref().is_some_and(|run| piece.attempt < run.attempt);
        if is_replaced || self.first_attempt.is_some_and(|first| piece.attempt < first) {
            return;
        }
        let bytes = &piece.bytes;
        let key = (piece.attempt, piece.stream);
        let shown_until = self.shown_until.entry(key).or_insert(0);
        let seen = usize::try_from(shown_until.saturating_sub(piece.offset)).unwrap_or(usize::MAX);
        if seen >= bytes.len() {
            return;
        }
        let gap = piece.offset.saturating_sub(*shown_until);
        *shown_until = piece.offset.saturating_add(bytes.len() as u64);
        if let Some(since) = self.since {
            if piece.at.is_some_and(|at| at < since) {
                return;
            }
            if piece.at.is_none() && !std::mem::replace(&mut self.has_reported_untimed, true) {
                let text = "the time of some output is not known, so all of it is shown";
                self.queued.push(Output::Note(text.to_owned()));
            }
        }
        self.begin_output(piece.attempt);
        if let Some(parts) = self.missing.get_mut(&key) {
            // This node has output that the previous one could not send.
            parts.rest = None;
        }
        if gap > 0 {
            // The stream was opened again, and begins later than the last one has ended.
            self.missing.entry(key).or_default().gaps += gap;
            let why = "a node keeps only the newest part of each output (--log-limit)";
            self.queued.push(Output::Note(format!("missing here: {} of {}: {why}", bytes_of(gap), name_of(key))));
        }
        self.queued.push(if matches!(self.form, OutputForm::Table | OutputForm::Wide) {
            Output::Bytes(piece.stream, piece.at, bytes[seen..].to_vec())
        } else {
            Output::Bytes(Stream::Stdout, None, [line, b"\n"].concat())
        });
    }

    /// Prints the queued items. This runs in a blocking thread, because the reader of a pipe may be slow.
    async fn print_queued(&mut self) -> Result<(), Failure> {
        if self.queued.is_empty() {
            return Ok(());
        }
        let mut queued = std::mem::take(&mut self.queued);
        for output in &mut queued {
            if let Output::Bytes(stream, at, bytes) = output {
                *bytes = self.with_prefixes(*stream, *at, std::mem::take(bytes));
            }
        }
        if let Some(captured) = &mut self.captured {
            for output in queued {
                match output {
                    Output::Note(text) => note(&text),
                    Output::Unrequested => {}
                    Output::Bytes(stream, _, bytes) => captured.push((stream, bytes)),
                }
            }
            return Ok(());
        }
        let spinner = self.spinner.take();
        let mut one_run = self.one_run.take();
        let writing = tokio::task::spawn_blocking(move || (print(queued, spinner, one_run.as_deref_mut()), one_run));
        let printed;
        (printed, self.one_run) = writing.await.map_err(|error| Failure::internal(error.to_string()))?;
        self.spinner = printed?;
        Ok(())
    }

    /// Returns the lines that `bytes` complete, each after its tag and its time. Keeps the rest for the next call.
    fn with_prefixes(&mut self, stream: Stream, at: Option<Timestamp>, bytes: Vec<u8>) -> Vec<u8> {
        let has_times = self.has_times && matches!(self.form, OutputForm::Table | OutputForm::Wide);
        if self.tag.is_none() && !has_times {
            return bytes;
        }
        let open = self.open_lines.entry(stream).or_default();
        let mut complete = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            if open.bytes.is_empty() {
                open.begun_at = at;
            }
            open.bytes.extend_from_slice(part);
            if part.ends_with(b"\n") {
                complete.extend_from_slice(self.tag.as_deref().unwrap_or_default().as_bytes());
                if has_times {
                    let time = open.begun_at.map_or_else(|| UNKNOWN_TIME.to_owned(), |at| at.to_string());
                    complete.extend_from_slice(format!("{time} ").as_bytes());
                }
                complete.append(&mut open.bytes);
            }
        }
        complete
    }

    /// Prints the incomplete last lines after their tag, because the output has ended.
    fn print_open_lines(&mut self) -> std::io::Result<()> {
        let tag = self.tag.as_deref().unwrap_or_default().as_bytes();
        let mut lines = std::mem::take(&mut self.open_lines).into_iter().filter(|(_, line)| !line.bytes.is_empty());
        lines.try_for_each(|(stream, line)| write_now(stream, &[tag, &line.bytes].concat()))
    }

    /// Queues the incomplete last lines, because the output has ended.
    fn complete_lines(&mut self) {
        for (stream, line) in std::mem::take(&mut self.open_lines) {
            if !line.bytes.is_empty() {
                self.queued.push(Output::Bytes(stream, line.begun_at, [line.bytes, b"\n".to_vec()].concat()));
            }
        }
    }

    /// Returns an error if output is missing. With the ended `job`, only the attempts of its output count: the output of
    /// a lost attempt does not matter if the next attempt has started from the beginning.
    pub fn incomplete(&self, job: Option<&JobView>) -> Option<Failure> {
        if let Some(why) = &self.broken {
            return Some(Failure::new(Kind::Unreachable, format!("the output is incomplete: {why}")));
        }
        if self.is_mixed {
            let message = "the job has started again, and its output differs from what was already printed";
            let hint = format!("`flockwork logs {}` prints the output of one whole attempt", self.job);
            return Some(Failure::internal(message).with_hint(hint));
        }
        let (mut texts, mut kind) = (Vec::new(), Kind::Failed);
        for (key, parts) in self.missing.iter().filter(|((attempt, _), _)| job.is_none_or(|job| counts(job, *attempt)))
        {
            let of = name_of(*key);
            let missing = parts.gaps + parts.rest.unwrap_or_default();
            let written = self.shown_until.get(key).copied().unwrap_or_default() + parts.rest.unwrap_or_default();
            if missing > 0 {
                texts.push(format!("{missing} of {written} bytes of {of} are missing"));
            }
            if parts.rest == Some(0) || parts.as_of.is_some() {
                texts.push(format!("the end of {of} may be missing"));
            }
            if parts.is_unreachable {
                kind = Kind::Unreachable;
            }
        }
        (!texts.is_empty()).then(|| Failure::new(kind, format!("the output is incomplete: {}", texts.join("; "))))
    }

    /// Queues a note about missing output, once for each missing part.
    fn report_missing(&mut self, missing: &MissingOutput) {
        let key = (missing.attempt, missing.stream);
        let shown_until = self.shown_until.entry(key).or_insert(0);
        let (of, why) = (format!("{} on {}", name_of(key), missing.node_name), &missing.missing);
        let parts = self.missing.entry(key).or_default();
        parts.is_unreachable |= missing.unreachable;
        if !missing.tail {
            if parts.rest.replace(missing.bytes.unwrap_or_default()).is_none() {
                let what = if *shown_until > 0 { "the rest of " } else { "" };
                self.queued.push(Output::Note(format!("{what}{of} cannot be shown: {why}")));
            }
            return;
        }
        let until = missing.offset.saturating_add(missing.bytes.unwrap_or_default());
        let gap = until.saturating_sub(*shown_until);
        if gap > 0 {
            *shown_until = until;
            parts.gaps += gap;
            self.queued.push(Output::Note(format!("missing here: {} of {of}: {why}", bytes_of(gap))));
        }
        if let Some(at) = missing.as_of
            && parts.as_of.replace(at).is_none()
        {
            self.queued.push(Output::Note(format!("{of} is shown as it was at {at}: {why}")));
        }
    }

    /// Hides the spinner, and queues a note if the output of another attempt begins.
    fn begin_output(&mut self, attempt: u32) {
        // The first output hides the spinner. A progress bar stays. The hidden spinner is kept, because it becomes a
        // progress bar if the job reports progress later.
        if let Some(spinner) = self.spinner.as_ref().filter(|bar| bar.length().is_none() && !bar.is_finished()) {
            spinner.finish_and_clear();
        }
        if self.newest_attempt.is_some_and(|newest| attempt > newest) {
            self.queued.push(Output::Note(format!("attempt {attempt} of {} starts", self.job)));
        }
        self.newest_attempt = self.newest_attempt.max(Some(attempt));
        self.first_attempt = self.first_attempt.or(Some(attempt));
    }

    fn clear_spinner(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }
}

/// Whether the output of the attempt with this number is a part of the job's output.
fn counts(job: &JobView, attempt: u32) -> bool {
    job.representative_attempt().is_none_or(|shown| attempt == shown.number || job.continued && attempt < shown.number)
}

fn name_of((attempt, stream): (u32, Stream)) -> String {
    format!("{} of attempt {attempt}", Word::Known(stream))
}

fn bytes_of(count: u64) -> String {
    if count == 1 { "1 byte".to_owned() } else { format!("{count} bytes") }
}
