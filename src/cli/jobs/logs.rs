//! `flockwork logs` and `flockwork run` show the output of jobs with this log reader.
//!
//! - A node sends output in pieces. Each names its attempt, its stream and its offset.
//! - The reader remembers how far it has shown each stream. If a node stops answering, another node sends everything
//!   from the beginning, and the reader skips what it has shown. No output is shown twice or left out.
//! - Missing output is an error. The reader says on standard error which bytes are missing and why, and the command
//!   does not exit with 0.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use flockwork_model::array::{COLUMN_PREFIX, Row, has_placeholder};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, LogLine, MissingOutput, Word};
use serde_json::json;

use super::since::Since;
use crate::client::Client;
use crate::client::endpoints::LogQuery;
use crate::client::job_list::note_missing_jobs;
use crate::client::job_status::show_status;
use crate::client::watcher::wait_once;
use crate::job_names::Intent;
use crate::output::error::{Failure, Kind, Outcome, exit};
use crate::output::render::{OutputForm, note, now, printable};
use crate::session::Session;

/// The longest line of the log stream. A piece of output is far smaller.
const MAX_LINE_BYTES: usize = 16 << 20;

/// How long `follow` waits for the end of the job before it requests the output again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Shown instead of the time of a line if it is not known. It is as long as a time.
const UNKNOWN_TIME: &str = "------------------------";

/// The number of tasks that are read at once.
const TASKS_PER_PAGE: usize = 1_000;

/// How often the reader requests the rest of the output after the job has ended.
const MAX_TRIES_AFTER_END: u32 = 4;

/// `flockwork logs`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogsArgs {
    /// IDs of the jobs, their beginnings, their names, or `last`; the output is shown one job after the other
    #[arg(value_name = "ID", required = true)]
    jobs: Vec<String>,
    /// Follow the output until the job has ended
    #[arg(short, long)]
    follow: bool,
    /// Show the attempt with this number, or `all` [default: the successful attempt, or else the running or last one;
    /// with --follow, also later ones]
    #[arg(long, value_name = "N|all", value_parser = attempt)]
    attempt: Option<String>,
    /// Show only this stream
    #[arg(long, value_parser = PossibleValuesParser::new(["stdout", "stderr"]).map(|name| stream_named(&name)))]
    stream: Option<Stream>,
    /// Show only the last N lines, and with --follow what comes after them
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<usize>,
    /// Show only what was written since then: 10m, 18:00, yesterday or 2026-12-24T10:00
    #[arg(long, value_name = "TIME|DURATION", value_parser = Since::parse)]
    since: Option<Since>,
    /// Begin each line with the time at which it was written
    #[arg(short = 't', long)]
    timestamps: bool,
    /// Begin each line with the input of its task, for the output of an array
    #[arg(long)]
    tag: bool,
    /// Exit with 0 even if some of the output is missing
    #[arg(long)]
    partial: bool,
}

fn stream_named(name: &str) -> Stream {
    if name == "stdout" { Stream::Stdout } else { Stream::Stderr }
}

pub(crate) async fn logs(session: &Session, args: &LogsArgs) -> Outcome {
    let client = session.client()?.persistent();
    let mut code = exit::SUCCESS;
    for job in &session.find_all(&client, &args.jobs, Intent::Read).await? {
        let job = client.job(job).await?;
        let id = job.id;
        if args.jobs.len() > 1 {
            match session.printer.form {
                OutputForm::Table | OutputForm::Wide => note(&format!("output of {}", job.shown_id())),
                // The pieces of output that follow do not contain the id of their job.
                OutputForm::Json | OutputForm::Jsonl => session.printer.line(&json!({"job": id}).to_string())?,
                OutputForm::Id => {}
            }
        }
        let shown = match job.tasks {
            _ if job.is_schedule() => logs_of_runs(session, args, &client, id).await?,
            _ if !job.steps.is_empty() => logs_of_steps(session, args, &client, id, "").await?,
            Some(_) => logs_of_tasks(session, args, &client, id, "").await?,
            None => logs_of(session, args, &client, id, None).await?,
        };
        code = match shown {
            exit::SUCCESS => code,
            incomplete => incomplete,
        };
    }
    Ok(code)
}

/// Follows the output of all tasks of an array. Each line begins with the input of its task.
pub(crate) async fn show_output_with_tags(session: &Session, client: &Client, array: ObjectId) -> Result<(), Failure> {
    let (jobs, attempt, stream, tail, since) = (Vec::new(), None, None, None, None);
    let (follow, timestamps, tag, partial) = (true, false, true, true);
    let args = LogsArgs { jobs, follow, attempt, stream, tail, since, timestamps, tag, partial };
    logs_of_tasks(session, &args, client, array, "").await.map(|_| ())
}

/// Shows the output of all tasks of an array, one after the other in the order of their numbers. Each tag begins with
/// `outer`.
async fn logs_of_tasks(session: &Session, args: &LogsArgs, client: &Client, array: ObjectId, outer: &str) -> Outcome {
    let mut code = exit::SUCCESS;
    let (mut cursor, mut shown): (Option<String>, _) = (None, BTreeSet::new());
    // The page with the last task that was created in its turn. A cancel creates tasks ahead of their turn.
    let (mut page_of_newest, mut has_ended) = (None, false);
    let mut is_table = false;
    // Tasks that require different nodes are created out of order. These are the numbers of such tasks.
    let mut awaited: Vec<u32> = Vec::new();
    loop {
        // The owner creates tasks while others run. So the last pages are read again until the array has ended.
        if cursor == page_of_newest {
            let array = client.job(array).await?;
            has_ended = array.state.is_terminal();
            // Only the names of columns in the spec tell the rows of `--table` from lines of JSON.
            is_table = args.tag && serde_json::to_value(&array.spec)?.to_string().contains(COLUMN_PREFIX);
            let varies =
                array.spec.require.iter().any(|(label, value)| has_placeholder(label) || has_placeholder(value));
            let tasks = array.spec.array.as_ref().filter(|_| varies && args.follow && !has_ended);
            awaited = tasks.and_then(|tasks| tasks.numbers().ok()).unwrap_or_default();
        }
        let mut page = client.tasks(array).page(TASKS_PER_PAGE, cursor.as_deref()).await?;
        for task in page.jobs {
            if awaited.get(shown.len()).is_some_and(|next| task.number > Some(*next)) {
                page.next_cursor = None;
                break;
            }
            let input = task
                .input()
                .map(|input| printable(&if is_table { Row::shown(input) } else { input.to_owned() }).into_owned());
            if task.state != JobState::Cancelled || !task.attempts.is_empty() {
                page_of_newest.clone_from(&cursor);
            }
            if shown.insert(task.number) {
                let input = input.unwrap_or_else(|| task.number.unwrap_or_default().to_string());
                let tag = args.tag.then(|| format!("{outer}{input}\t"));
                code = match logs_of_part(session, args, client, task, tag).await? {
                    exit::SUCCESS => code,
                    incomplete => incomplete,
                };
            }
        }
        match page.next_cursor {
            Some(next) => cursor = Some(next),
            None if has_ended || !args.follow => return Ok(code),
            None => {
                cursor.clone_from(&page_of_newest);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Shows the output of all steps of a flow, in their order. The tag of a step is `outer` and its name.
async fn logs_of_steps(session: &Session, args: &LogsArgs, client: &Client, flow: ObjectId, outer: &str) -> Outcome {
    let read = async || client.job(flow).await;
    // The steps of a pending flow do not exist yet.
    while args.follow && read().await?.state == flockwork_model::job::JobState::Pending {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let (mut code, mut steps) = (exit::SUCCESS, Vec::new());
    client.tasks(flow).for_each(|step| steps.push(step)).await?;
    for step in steps {
        let tag = format!("{outer}{}\t", printable(&step.spec.title()));
        code = code.max(match step.spec.array.is_some() {
            true => logs_of_tasks(session, args, client, step.id, &tag).await?,
            false => logs_of_part(session, args, client, step, args.tag.then_some(tag)).await?,
        });
    }
    Ok(code)
}

/// Shows the output of all runs of a schedule, the oldest first. The tag of a run is its planned time.
async fn logs_of_runs(session: &Session, args: &LogsArgs, client: &Client, schedule: ObjectId) -> Outcome {
    let (mut code, mut shown) = (exit::SUCCESS, BTreeSet::new());
    let read = async || client.job(schedule).await;
    loop {
        let (before, mut runs) = (read().await?, Vec::new());
        note_missing_jobs(&client.tasks(schedule).rows().for_each(|run| runs.push((run.number, run.id))).await?);
        runs.sort();
        for (number, id) in runs.into_iter().filter(|(number, _)| shown.insert(*number)) {
            let tag = args.tag.then(|| format!("{}\t", Timestamp::from_secs(number.unwrap_or_default().into())));
            code = code.max(match !before.spec.steps.is_empty() {
                true => logs_of_steps(session, args, client, id, &tag.unwrap_or_default()).await?,
                false => logs_of(session, args, client, id, tag).await?,
            });
        }
        if before.state.is_terminal() || !args.follow {
            return Ok(code);
        }
        // The list can be long, so it is read again only after a change.
        while read().await.map(|now| (now.tasks, now.state) == (before.tasks, before.state))? {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Shows the output of a task or step. One that was removed does not hide the others.
async fn logs_of_part(
    session: &Session,
    args: &LogsArgs,
    client: &Client,
    part: JobView,
    tag: Option<String>,
) -> Outcome {
    if !part.removed {
        return logs_of(session, args, client, part.id, tag).await;
    }
    note(&format!("warning: the output of {} was removed", part.shown_id()));
    Ok(exit::SUCCESS)
}

async fn logs_of(session: &Session, args: &LogsArgs, client: &Client, id: ObjectId, tag: Option<String>) -> Outcome {
    let mut reader = LogReader::new(client, id, session.printer.form);
    reader.tag = tag;
    reader.stream = args.stream;
    reader.since = args.since.map(|since| since.start(now()));
    reader.has_times = args.timestamps;
    reader.attempts.clone_from(&args.attempt);
    if args.tail.is_some() && args.follow {
        // The output so far is read first, because its end decides which lines are shown.
        (reader.tail, reader.is_followed_later) = (args.tail, true);
        reader.read_all().await?;
    }
    reader.tail = args.tail.filter(|_| !args.follow);
    let incomplete = match session.printer.form {
        OutputForm::Id => {
            session.printer.line(&id.to_string())?;
            None
        }
        OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl if args.follow => {
            let job = tokio::select! {
                never = show_status(client, id, None, None) => match never {},
                job = reader.follow() => job?,
            };
            reader.incomplete(job.representative_attempt().map(|attempt| attempt.number))
        }
        OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl => {
            reader.read_all().await?;
            reader.incomplete(None)
        }
    };
    match incomplete {
        Some(failure) if !args.partial => {
            Err(failure.with_hint("with --partial, the exit code is 0 even if output is missing"))
        }
        Some(_) | None => Ok(exit::SUCCESS),
    }
}

fn attempt(text: &str) -> Result<String, String> {
    match text.parse::<u32>() {
        Ok(number) => Ok(number.to_string()),
        Err(_) if text == "all" => Ok(text.to_owned()),
        Err(_) => Err("write the number of an attempt, or all".to_owned()),
    }
}

/// Consecutive bytes of one output.
#[derive(Debug)]
struct Piece {
    stream: Stream,
    attempt: u32,
    offset: u64,
    at: Option<Timestamp>,
    bytes: Vec<u8>,
}

/// The next item to print.
#[derive(Debug)]
enum Output {
    /// Output, and when it was written.
    Bytes(Stream, Option<Timestamp>, Vec<u8>),
    /// A note for people, printed to standard error.
    Note(String),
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
pub(crate) enum LogEnd {
    /// The node has sent all output; when following, up to the end of the job.
    Complete,
    /// The connection was lost, for this reason. The next request goes to another node.
    Broken(String),
}

/// Reads and shows the output of one job.
#[derive(Debug)]
pub(crate) struct LogReader<'a> {
    client: &'a Client,
    job: ObjectId,
    form: OutputForm,
    /// Show only this stream.
    pub(crate) stream: Option<Stream>,
    /// Leave out what was written before.
    since: Option<Timestamp>,
    /// Whether each line begins with its time.
    has_times: bool,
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
    pub(crate) tag: Option<String>,
    /// Whether an incomplete last line gets a line end, if lines have tags or times.
    pub(crate) adds_last_line_end: bool,
    /// The incomplete last line of each stream, if lines have tags or times.
    open_lines: BTreeMap<Stream, OpenLine>,
    /// Received items that are not printed yet.
    queued: Vec<Output>,
    /// Gets the output, if it is not printed.
    pub(crate) captured: Option<Vec<(Stream, Vec<u8>)>>,
    /// Print only this number of lines, when a node has sent all output.
    tail: Option<usize>,
    /// Whether [`follow`](Self::follow) continues after this output, and may complete its last line.
    is_followed_later: bool,
    /// The first attempt of which output was shown.
    first_attempt: Option<u32>,
    /// The newest attempt of which output was shown.
    newest_attempt: Option<u32>,
    /// Hidden from the first output on, until the job reports progress.
    pub(crate) spinner: Option<indicatif::ProgressBar>,
}

impl<'a> LogReader<'a> {
    pub(crate) fn new(client: &'a Client, job: ObjectId, form: OutputForm) -> Self {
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
            is_followed_later: false,
            first_attempt: None,
            newest_attempt: None,
            spinner: None,
        }
    }

    /// Shows all output until the job has ended, and returns the ended job.
    pub(crate) async fn follow(&mut self) -> Result<JobView, Failure> {
        let mut tries_after_end = 0;
        loop {
            let error = match self.read(true).await {
                Ok(LogEnd::Complete) => None,
                Ok(LogEnd::Broken(why)) => Some(why),
                Err(failure) if matches!(failure.kind, Kind::OutputClosed | Kind::OutputFailed) => return Err(failure),
                // The job may be reachable even if its output is not. Another attempt may follow.
                Err(failure) => Some(failure.message),
            };
            let (job, _) = wait_once(self.client, self.job, Some(RETRY_DELAY)).await?;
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
            self.read_survivor(&job).await?;
            self.clear_spinner();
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
    async fn read_all(&mut self) -> Result<(), Failure> {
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
    pub(crate) async fn read(&mut self, follow: bool) -> Result<LogEnd, Failure> {
        // After a broken connection, the attempt that was shown first may no longer be the newest.
        let attempt = self.attempts.as_deref().or(self.first_attempt.map(|_| "all"));
        let asks_for_all = attempt == Some("all");
        let query = LogQuery { follow, stream: self.stream, attempt, last_bytes: None };
        let mut stream = self.client.log_lines(self.job, query).open().await?;
        let (mut pending, mut cut_short) = (Vec::new(), BTreeSet::new());
        loop {
            let bytes = match stream.next().await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return Ok(LogEnd::Broken(stream.give_up("the output ended early"))),
                Err(why) => return Ok(LogEnd::Broken(stream.give_up(&why))),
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
                    match parsed {
                        LogLine::Text { stream, attempt, offset, at, text } => {
                            self.show(&Piece { stream, attempt, offset, at, bytes: text.into_bytes() }, line);
                        }
                        LogLine::Bytes { stream, attempt, offset, at, base64 } => {
                            let bytes = data_encoding::BASE64
                                .decode(base64.as_bytes())
                                .map_err(|error| Failure::internal(format!("the node sent invalid base64: {error}")))?;
                            self.show(&Piece { stream, attempt, offset, at, bytes }, line);
                        }
                        LogLine::Missing(missing) => {
                            cut_short.extend((!missing.tail).then_some((missing.attempt, missing.stream)));
                            self.report_missing(&missing);
                        }
                        LogLine::End { .. } => end = Some(None),
                        LogLine::Error { error } => end = Some(Some(error.message)),
                    }
                }
                match self.tail {
                    Some(lines) => {
                        if keep_last(&mut self.queued, lines) {
                            // The user did not ask for earlier output, so it does not count as missing.
                            self.missing.values_mut().for_each(|parts| parts.gaps = 0);
                        }
                    }
                    None => self.print_queued().await?,
                }
                match end {
                    Some(Some(why)) => return Ok(LogEnd::Broken(stream.give_up(&why))),
                    Some(None) => {
                        // This answer has the ends that an earlier one lacked, even if they have no bytes.
                        for (_, parts) in
                            self.missing.iter_mut().filter(|(key, _)| asks_for_all && !cut_short.contains(*key))
                        {
                            parts.rest = None;
                        }
                        // With `tail`, the last line is open only after the queued output was printed.
                        self.print_queued().await?;
                        if !self.adds_last_line_end {
                            self.print_open_lines()?;
                        } else if follow || !self.is_followed_later {
                            self.complete_lines();
                        }
                        self.print_queued().await?;
                        return Ok(LogEnd::Complete);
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

    fn show(&mut self, piece: &Piece, line: &[u8]) {
        if self.first_attempt.is_some_and(|first| piece.attempt < first) {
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
            // Nodes of version 0.1.0 send no line about missing output, so the gap is reported here.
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
                    Output::Bytes(stream, _, bytes) => captured.push((stream, bytes)),
                }
            }
            return Ok(());
        }
        let mut spinner = self.spinner.take();
        let writing = tokio::task::spawn_blocking(move || {
            for output in queued {
                let (stream, bytes) = match output {
                    Output::Note(text) => {
                        note(&text);
                        continue;
                    }
                    Output::Bytes(stream, _, bytes) => (stream, bytes),
                };
                // The bar is hidden while output is written. It cannot share a line with output, so an incomplete line
                // removes the bar.
                match spinner.take_if(|_| !bytes.ends_with(b"\n")) {
                    Some(bar) => {
                        bar.suspend(|| write_now(stream, &bytes))?;
                        // A finished bar with a length is not shown again by `show_status`.
                        bar.set_length(1);
                        bar.finish_and_clear();
                    }
                    None => match &spinner {
                        Some(bar) => bar.suspend(|| write_now(stream, &bytes))?,
                        None => write_now(stream, &bytes)?,
                    },
                }
            }
            Ok::<_, std::io::Error>(spinner)
        });
        self.spinner = writing.await.map_err(|error| Failure::internal(error.to_string()))??;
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

    /// Returns an error if output is missing. With `attempt`, only that attempt counts: the last output of a lost
    /// attempt does not matter if the next attempt is complete.
    pub(crate) fn incomplete(&self, attempt: Option<u32>) -> Option<Failure> {
        if let Some(why) = &self.broken {
            return Some(Failure::new(Kind::Unreachable, format!("the output is incomplete: {why}")));
        }
        let (mut texts, mut kind) = (Vec::new(), Kind::Failed);
        for (key, parts) in self.missing.iter().filter(|((number, _), _)| attempt.is_none_or(|only| only == *number)) {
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
        if missing.offset.is_none() {
            // A node of version 0.1.0 does not say how many bytes are missing.
            self.queued.push(Output::Note(format!("some of {of} cannot be shown: {why}")));
        }
        let until = missing.offset.unwrap_or_default().saturating_add(missing.bytes.unwrap_or_default());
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

/// Removes all output before the last `count` lines. Returns whether there was any.
fn keep_last(queued: &mut Vec<Output>, count: usize) -> bool {
    let mut left = count;
    let mut is_last_piece = true;
    for at in (0..queued.len()).rev() {
        let Output::Bytes(_, _, bytes) = &mut queued[at] else { continue };
        // A line break at the very end begins no further line.
        let mut end = bytes.len() - usize::from(std::mem::take(&mut is_last_piece) && bytes.ends_with(b"\n"));
        while left > 0 {
            let Some(line_break) = bytes[..end].iter().rposition(|byte| *byte == b'\n') else { break };
            left -= 1;
            end = line_break;
        }
        if left == 0 {
            bytes.drain(..usize::min(end + 1, bytes.len()));
            queued.drain(..at);
            return true;
        }
    }
    false
}

/// Writes to standard output or standard error, and flushes it, so that errors are returned here.
pub(crate) fn write_now(stream: Stream, bytes: &[u8]) -> std::io::Result<()> {
    use std::io::Write;
    match stream {
        Stream::Stdout => {
            let mut out = std::io::stdout().lock();
            out.write_all(bytes).and_then(|()| out.flush())
        }
        Stream::Stderr => std::io::stderr().lock().write_all(bytes),
    }
}

fn name_of((attempt, stream): (u32, Stream)) -> String {
    format!("{} of attempt {attempt}", Word::Known(stream))
}

fn bytes_of(count: u64) -> String {
    if count == 1 { "1 byte".to_owned() } else { format!("{count} bytes") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what is left of the pieces.
    fn last(count: usize, pieces: &[&str]) -> String {
        let mut queued: Vec<Output> =
            pieces.iter().map(|piece| Output::Bytes(Stream::Stdout, None, piece.as_bytes().to_vec())).collect();
        keep_last(&mut queued, count);
        let text = |output: &Output| match output {
            Output::Bytes(_, _, bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Output::Note(text) => text.clone(),
        };
        queued.iter().map(text).collect()
    }

    #[test]
    fn tail_keeps_the_last_lines() {
        assert_eq!(last(2, &["a\nb\nc\n"]), "b\nc\n");
        assert_eq!(last(2, &["a\nb\n", "c"]), "b\nc");
        assert_eq!(last(2, &["a\nb", "\nc", "\n"]), "b\nc\n");
        assert_eq!(last(9, &["a\nb\n"]), "a\nb\n");
        assert_eq!(last(0, &["a\nb\n"]), "");
    }
}
