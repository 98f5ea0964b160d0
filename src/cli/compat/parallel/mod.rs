//! `flockwork parallel` has the command line of GNU parallel, and runs the tasks on all machines of the cluster.
//!
//! - `template` and `input` build one shell command for each task. The commands are the lines of an array.
//! - `tasks` follows the array. The exit code, the joblog and the output have the form of GNU parallel.
//! - If this program ends early, the tasks continue, and `flockwork logs last` shows their output.

mod input;
mod joblog;
mod tasks;
mod template;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use flockwork::model::array::{Array, Halt, MAX_TASKS, TaskCounts, has_placeholder, range_text, with_literal_braces};
use flockwork::model::dependency::{Condition, Dependency};
use flockwork::model::id::ObjectId;
use flockwork::model::job::JobState;
use flockwork::model::spec::{Backoff, Driver, MAX_SPEC_BYTES, Spec};
use flockwork::model::time::duration;
use regex::Regex;

use self::input::LineOptions;
use self::joblog::{Entry, JobLog};
use self::tasks::{EndedTask, Order};
use self::template::{TaskInput, Template, quoted};
use crate::cli::client::Client;
use crate::cli::client::answers::Job;
use crate::cli::client::waiting::{EndedJobs, Progress};
use crate::cli::cluster::nodes::members;
use crate::cli::jobs::cancel_and_retry::cancel_all;
use crate::cli::jobs::logs::{StreamName, write_now};
use crate::cli::output::error::{Failure, Outcome, exit, print_failure};
use crate::cli::output::render::{beside_bars, note, now};
use crate::cli::session::Session;
use crate::cli::submit::context::SubmitContext;
use crate::cli::submit::ctrl_c::CtrlC;
use crate::cli::submit::job_options::{check, environment_variable};
use crate::cli::submit::send::{accepted, submit_all};

/// The highest exit code that is a number of failed tasks. One more stands for all higher numbers.
const MAX_COUNTED_FAILURES: usize = 100;

/// The exit code if output is missing or cannot be written.
const OTHER_ERROR: u8 = 255;

/// The waiting time before a failed task is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Language and time zone of the submitter, which tasks get.
const LANGUAGE_VARIABLES: [&str; 2] = ["LANG", "TZ"];

/// `flockwork parallel`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ParallelArgs {
    /// How many tasks run at once: a number, a part of all slots such as 50%, or 0 for no limit
    #[arg(short, long, value_name = "N", visible_alias = "max-procs", short_alias = 'P')]
    jobs: Option<String>,
    /// Print the outputs in the order of the inputs
    #[arg(short, long)]
    keep_order: bool,
    /// Begin each line of output with the input of its task
    #[arg(long)]
    tag: bool,
    /// Begin each line of output with this text
    #[arg(long, value_name = "TEXT", visible_alias = "tag-string")]
    tagstring: Option<String>,
    /// Print the output of each task after its end, without output of others in between. This is the default
    #[arg(long)]
    group: bool,
    /// Print output while the tasks run
    #[arg(short, long)]
    ungroup: bool,
    /// Print each line of output as soon as it is complete
    #[arg(long, visible_alias = "lb")]
    line_buffer: bool,
    /// Write the output of each task into files below this directory, and do not print it
    #[arg(long, value_name = "DIR")]
    results: Option<String>,
    /// Print the commands and run nothing
    #[arg(long, visible_alias = "dryrun")]
    dry_run: bool,
    /// Show a progress bar
    #[arg(long, alias = "eta", alias = "progress")]
    bar: bool,
    /// End early: `now` (stop running tasks) or `soon` (let them end), a comma, and fail=N, fail=P% or success=N
    #[arg(long, value_name = "RULE")]
    halt: Option<String>,
    /// How often a task is tried in all
    #[arg(long, value_name = "N")]
    retries: Option<u32>,
    /// Time limit for each task, such as 90 or 1m30s
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// Write a line for each ended task into this file
    #[arg(long, value_name = "FILE")]
    joblog: Option<String>,
    /// Leave out the tasks that --joblog contains
    #[arg(long, requires = "joblog")]
    resume: bool,
    /// Leave out the tasks that have succeeded, as --joblog says
    #[arg(long, requires = "joblog")]
    resume_failed: bool,
    /// Quote the command, so that the shell changes nothing in it
    #[arg(short, long)]
    quote: bool,
    /// Directory in which the tasks start [default: the current one]
    #[arg(long, value_name = "DIR", visible_alias = "workdir")]
    wd: Option<String>,
    /// Pass this variable to the tasks. May be repeated
    #[arg(long, value_name = "NAME", value_parser = environment_variable)]
    env: Vec<(String, String)>,
    /// Read inputs from this file, one a line. May be repeated
    #[arg(short, long, value_name = "FILE")]
    arg_file: Vec<String>,
    /// Inputs in files end with a NUL character, as `find -print0` writes them
    #[arg(short = '0', long)]
    null: bool,
    /// Split each input at this regular expression. {1} and {2} are its columns
    #[arg(short = 'C', long, value_name = "REGEX")]
    colsep: Option<Regex>,
    /// `:` uses the first input of each source as its name, for {NAME}
    #[arg(long, value_name = ":", value_parser = PossibleValuesParser::new([":"]))]
    header: Option<String>,
    /// Remove spaces from inputs: at the left (l), right (r), both (lr) or not at all (n)
    #[arg(long, value_name = "WHERE", value_parser = PossibleValuesParser::new(["l", "r", "lr", "rl", "n"]))]
    trim: Option<String>,
    #[arg(long, hide = true)]
    will_cite: bool,
    #[arg(long, hide = true)]
    no_notice: bool,
    #[arg(long, hide = true, allow_negative_numbers = true)]
    nice: Option<i32>,
    /// The command, then `:::` and inputs, or `::::` and files with inputs. Without these, the inputs are read from
    /// standard input. In the command, {} is the input, {.} the input without its extension, {/} its file name, {//} its
    /// directory, {/.} its file name without extension, {#} the number of the task, and {2} the second input
    #[arg(value_name = "CMD ::: INPUT", trailing_var_arg = true)]
    words: Vec<String>,
}

/// A command to run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Task {
    number: u32,
    command: String,
    /// The text before each line of output.
    tag: Option<String>,
    /// Files for the output and the number of the task.
    results: Option<ResultFiles>,
}

/// Where `--results` stores the output of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ResultFiles {
    stdout: PathBuf,
    stderr: PathBuf,
    number: PathBuf,
}

impl ResultFiles {
    /// Returns `DIR/1/VALUE/{seq,stdout,stderr}`, or for a text with replacement strings `TEXT`, `TEXT.err` and
    /// `TEXT.seq`.
    fn new(text: &str, names: &[String], input: &TaskInput) -> Self {
        let template = Template::new(text, names);
        if !template.is_plain() {
            let file = template.fill(input, escaped);
            return Self {
                stdout: (&file).into(),
                stderr: format!("{file}.err").into(),
                number: format!("{file}.seq").into(),
            };
        }
        let mut dir = PathBuf::from(text);
        for (at, value) in input.values.iter().enumerate() {
            dir.extend([names.get(at).map_or_else(|| (at + 1).to_string(), |name| escaped(name)), escaped(value)]);
        }
        Self { stdout: dir.join("stdout"), stderr: dir.join("stderr"), number: dir.join("seq") }
    }

    fn write(&self, task: &EndedTask) -> std::io::Result<()> {
        if let Some(dir) = self.stdout.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let of = |wanted: StreamName| {
            let pieces = task.output.iter().filter(|(stream, _)| *stream == wanted);
            pieces.flat_map(|(_, bytes)| bytes.iter().copied()).collect::<Vec<u8>>()
        };
        std::fs::write(&self.stdout, of(StreamName::Stdout))?;
        std::fs::write(&self.stderr, of(StreamName::Stderr))?;
        std::fs::write(&self.number, task.number.to_string())
    }
}

/// Returns a value as the name of a file.
fn escaped(value: &str) -> String {
    if matches!(value, "." | "..") {
        return value.replace('.', "\\.");
    }
    value.replace('\\', "\\\\").replace('\t', "\\t").replace('\0', "\\0").replace('/', "\\_")
}

pub(crate) async fn parallel(session: &Session, args: &ParallelArgs) -> Outcome {
    let words = input::split(&args.words);
    let trim = args.trim.as_deref().unwrap_or(if args.colsep.is_some() { "lr" } else { "n" });
    let options = LineOptions {
        is_null: args.null,
        column_separator: args.colsep.clone(),
        has_header: args.header.is_some(),
        trim: trim.to_owned(),
    };
    let inputs = input::read(&words, &args.arg_file, &options)?;
    let mut tasks = tasks_of(args, &words.command, inputs)?;
    if args.resume || args.resume_failed {
        let file = args.joblog.as_deref().unwrap_or_default();
        let text = match std::fs::read_to_string(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
            read => read.map_err(|error| Failure::usage(format!("cannot read --joblog {file}: {error}"))),
        };
        let ended = joblog::ended_tasks(&text?, args.resume_failed);
        tasks.retain(|task| !ended.contains(&task.number));
    }
    if args.dry_run {
        for task in &tasks {
            session.printer.line(&task.command)?;
        }
        return Ok(exit::SUCCESS);
    }
    if tasks.is_empty() {
        return Ok(exit::SUCCESS);
    }
    let client = session.client()?.persistent();
    let template = Spec { parallel: limit(&client, args.jobs.as_deref()).await?, ..template(args, &words.command)? };
    run(session, &client, args, &template, &tasks).await
}

/// Returns one shell command for each input.
fn tasks_of(args: &ParallelArgs, command: &[String], inputs: input::Inputs) -> Result<Vec<Task>, Failure> {
    let text = command.join(" ");
    for (unsupported, instead) in [
        ("{%}", "there are no numbered places for tasks; `flockwork submit --require` selects nodes"),
        ("{=", "Perl expressions are not supported; use a shell command such as `basename`"),
    ] {
        if text.contains(unsupported) {
            return Err(Failure::usage(format!("{unsupported} has no meaning here: {instead}")));
        }
    }
    let names = &inputs.names;
    let template = if args.quote {
        let words = command.iter().map(|word| Template::new(word, names).with_quoted_text());
        Template::joined(words)
    } else {
        Template::new(&text, names)
    };
    let template = if template.is_plain() && !command.is_empty() { template.with_values_at_end() } else { template };
    let tag = args.tagstring.as_deref().or(args.tag.then_some("{}")).map(|text| Template::new(text, names));
    let task = |input: TaskInput| Task {
        number: input.number,
        // Without a command, the inputs are commands.
        command: if command.is_empty() { input.values.join(" ") } else { template.fill(&input, quoted) },
        tag: tag.as_ref().map(|tag| tag.fill(&input, str::to_owned) + "\t"),
        results: args.results.as_deref().map(|text| ResultFiles::new(text, names, &input)),
    };
    Ok(inputs.tasks.into_iter().map(task).collect())
}

/// Returns how many tasks may run at once. `None`: as many as the nodes can run.
async fn limit(client: &Client, jobs: Option<&str>) -> Result<Option<u32>, Failure> {
    let Some(text) = jobs else { return Ok(None) };
    let wrong = || Failure::usage(format!("--jobs {text}: write a number, or a part of all slots such as 50%"));
    let (number, is_part) = text.strip_suffix('%').map_or((text, false), |number| (number, true));
    let number: u32 = number.parse().map_err(|_| wrong())?;
    if !is_part {
        return Ok(Some(number).filter(|number| *number > 0));
    }
    let slots: u32 = members(client).await?.iter().filter(|node| node.is_live()).map(|node| node.slots.total).sum();
    let part = u64::from(slots) * u64::from(number) / 100;
    Ok(Some(u32::try_from(part).unwrap_or(u32::MAX).max(1)))
}

/// Returns the spec of the array, without its tasks.
fn template(args: &ParallelArgs, command: &[String]) -> Result<Spec, Failure> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let shell = variable("PARALLEL_SHELL").or_else(|| variable("SHELL")).unwrap_or_else(|| "/bin/sh".to_owned());
    let language =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let is_language = |name: &str| name.starts_with("LC_") || LANGUAGE_VARIABLES.contains(&name);
    let mut env: BTreeMap<String, String> = language.filter(|(name, _)| is_language(name)).collect();
    env.extend(args.env.iter().cloned());
    // The nodes replace `{}` and `{#}` in these values.
    if let Some((name, _)) = env.iter().find(|(_, value)| has_placeholder(value)) {
        return Err(Failure::usage(format!("--env {name}: the value must not contain {{}} or {{#}}")));
    }
    env.insert("PARALLEL_SEQ".to_owned(), "{#}".to_owned());
    let dir = args.wd.as_deref().unwrap_or(".");
    let SubmitContext { cwd, submitter_env, .. } = SubmitContext::read(Driver::Process, Some(dir), &env)?;
    let program = command.first().and_then(|text| text.split_whitespace().next()).unwrap_or("commands");
    // GNU parallel also counts the first run of a task.
    let retries = args.retries.unwrap_or(1).saturating_sub(1);
    Ok(Spec {
        command: vec![shell, "-c".to_owned(), "{}".to_owned()],
        name: Some(format!("parallel {}", program.replace(['{', '}'], "")).chars().take(64).collect()),
        env,
        cwd: cwd.as_deref().map(with_literal_braces),
        submitter_env,
        retries,
        backoff: Backoff { initial: RETRY_DELAY, ..Backoff::default() },
        timeout: args.timeout,
        halt: halt_rule(args.halt.as_deref()),
        ..Spec::default()
    })
}

/// Splits the tasks into arrays that fit into a spec. Almost always, there is one.
fn chunks<'a>(template: &Spec, tasks: &'a [Task]) -> Result<Vec<&'a [Task]>, Failure> {
    // The number of a task also takes space, and so do two commas.
    const NUMBER_BYTES: usize = 8;
    let space = MAX_SPEC_BYTES.saturating_sub(serde_json::to_string(template)?.len() + 256);
    let (mut chunks, mut begin, mut bytes) = (Vec::new(), 0, 0);
    for (at, task) in tasks.iter().enumerate() {
        let size = serde_json::to_string(&task.command)?.len() + NUMBER_BYTES;
        if at > begin && (at - begin == MAX_TASKS || bytes + size > space) {
            chunks.push(&tasks[begin..at]);
            (begin, bytes) = (at, 0);
        }
        bytes += size;
    }
    chunks.push(&tasks[begin..]);
    Ok(chunks)
}

/// Submits the tasks, and shows their output until all have ended.
async fn run(session: &Session, client: &Client, args: &ParallelArgs, template: &Spec, tasks: &[Task]) -> Outcome {
    let chunks = chunks(template, tasks)?;
    let spec_of = |chunk: &[Task], after: Option<ObjectId>| {
        let numbers: Vec<u32> = chunk.iter().map(|task| task.number).collect();
        let lines = chunk.iter().map(|task| task.command.clone()).collect();
        // Only one array runs at a time, so that together they keep the limits.
        let after = after.map(|job| Dependency { job, condition: Condition::Ended }).into_iter().collect();
        Spec {
            array: Some(Box::new(Array { lines, ..Array::of_range(range_text(&numbers)) })),
            after,
            ..template.clone()
        }
    };
    for chunk in &chunks {
        check(&spec_of(chunk, None))?;
    }
    let is_continued = args.resume || args.resume_failed;
    let log = args.joblog.as_deref().map(|file| {
        JobLog::open(file, is_continued)
            .map_err(|error| Failure::usage(format!("cannot write --joblog {file}: {error}")))
    });
    let mut report = Report::new(args, tasks, log.transpose()?);
    let mut events = EndedJobs::listen(client).await;
    let mut ctrl_c = CtrlC::listen()?;
    let mut arrays: Vec<ObjectId> = Vec::new();
    for chunk in &chunks {
        let spec = serde_json::to_value(spec_of(chunk, arrays.last().copied()))?;
        let submitted = events.during(submit_all(session, client, vec![spec], &|_| Ok(())));
        let Some(outcomes) = ctrl_c.defer(submitted).await else { return Ok(exit::CANCELLED) };
        let outcomes = outcomes?;
        let [outcome] = outcomes.as_slice() else {
            return Err(Failure::internal("the node did not answer with exactly one job"));
        };
        let id = accepted(&outcome.answer)?;
        arrays.push(id.parse().map_err(|error| Failure::internal(format!("{error}")))?);
    }
    let ids: Vec<String> = arrays.iter().map(ToString::to_string).collect();
    let order = match () {
        () if args.keep_order => Order::Input,
        () if (args.ungroup || args.line_buffer) && args.results.is_none() => Order::Live,
        () => Order::Ended,
    };
    let following = async {
        for (array, chunk) in arrays.iter().zip(&chunks) {
            let numbers: Vec<u32> = chunk.iter().map(|task| task.number).collect();
            let tags: BTreeMap<u32, Option<String>> =
                chunk.iter().map(|task| (task.number, task.tag.clone())).collect();
            // An empty tag makes the reader print complete lines.
            let tag = |number: u32| match &tags[&number] {
                Some(tag) => Some(tag.clone()),
                None => args.line_buffer.then(String::new),
            };
            let array =
                tasks::follow(client, *array, &numbers, &mut events, order, tag, async |task| report.take(task).await)
                    .await?;
            report.cancelled += array.tasks.as_ref().map_or(0, |tasks| tasks.cancelled as usize);
            let is_cancelled = array.state == JobState::Cancelled;
            if is_cancelled || report.halt().is_some() {
                cancel_all(client, &ids, "an earlier part of the same command was ended").await?;
            }
            if is_cancelled {
                return Ok(exit::CANCELLED);
            }
        }
        Ok::<_, Failure>(report.exit_code())
    };
    tokio::select! {
        code = following => code,
        () = ctrl_c.cancels(client, &ids) => Ok(exit::CANCELLED),
    }
}

/// Prints and counts ended tasks.
struct Report<'a> {
    args: &'a ParallelArgs,
    tasks: BTreeMap<u32, &'a Task>,
    log: Option<JobLog>,
    progress: Option<Progress>,
    succeeded: usize,
    failed: BTreeSet<u32>,
    /// Tasks that another command has cancelled.
    cancelled: usize,
    /// The exit code of the task that failed last.
    last_failure: u8,
    is_incomplete: bool,
}

impl<'a> Report<'a> {
    fn new(args: &'a ParallelArgs, tasks: &'a [Task], log: Option<JobLog>) -> Self {
        Self {
            args,
            tasks: tasks.iter().map(|task| (task.number, task)).collect(),
            log,
            progress: args.bar.then(|| Progress::new(tasks.len())),
            succeeded: 0,
            failed: BTreeSet::new(),
            cancelled: 0,
            last_failure: exit::SUCCESS,
            is_incomplete: false,
        }
    }

    async fn take(&mut self, mut ended: EndedTask) -> Result<(), Failure> {
        let task = self.tasks[&ended.number];
        if let Some(files) = &task.results {
            let written = files.write(&ended);
            written.map_err(|error| Failure::internal(format!("cannot write {}: {error}", files.stdout.display())))?;
        }
        // With `--results`, only the files get the output.
        let output = if task.results.is_some() { Vec::new() } else { std::mem::take(&mut ended.output) };
        let tag = task.tag.clone();
        // The reader of a pipe may be slow.
        let printing = tokio::task::spawn_blocking(move || {
            beside_bars(|| {
                output.into_iter().try_for_each(|(stream, bytes)| write_now(stream, &with_tag(bytes, tag.as_deref())))
            })
        });
        printing.await.map_err(|error| Failure::internal(error.to_string()))??;
        if let Some(progress) = &mut self.progress {
            progress.count_next(ended.job.state);
        }
        if ended.job.state == JobState::Succeeded {
            self.succeeded += 1;
        } else {
            self.failed.insert(ended.number);
            self.last_failure = ended.job.exit_code_for_shell();
            explain(task, &ended.job);
        }
        if let Some(missing) = &ended.missing {
            self.is_incomplete = true;
            print_failure(missing);
        }
        if let Some(log) = &mut self.log {
            let written = log.write(&entry_of(task, &ended.job));
            written.map_err(|error| Failure::internal(format!("cannot write --joblog: {error}")))?;
        }
        Ok(())
    }

    /// Returns the rule of `--halt` if it has ended the command.
    fn halt(&self) -> Option<(Halt, TaskCounts)> {
        let halt: Halt = halt_rule(self.args.halt.as_deref())?.parse().ok()?;
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let (failed, succeeded) = (count(self.failed.len()), count(self.succeeded));
        let pending = count(self.tasks.len()).saturating_sub(failed).saturating_sub(succeeded);
        let tasks = TaskCounts { failed, succeeded, pending, ..TaskCounts::default() };
        halt.applies(&tasks).then_some((halt, tasks))
    }

    /// Returns the number of failed tasks, or the code of the last one if it ended the command.
    fn exit_code(&self) -> u8 {
        match self.halt() {
            Some((halt, tasks)) if halt.is_success(&tasks) => return exit::SUCCESS,
            Some(_) => return self.last_failure,
            None => {}
        }
        match (self.failed.len() + self.cancelled).min(MAX_COUNTED_FAILURES + 1) {
            0 if self.is_incomplete => OTHER_ERROR,
            failed => u8::try_from(failed).unwrap_or(OTHER_ERROR),
        }
    }
}

/// Returns a rule of `--halt` in the form that nodes know. GNU parallel also has numbers for some rules.
fn halt_rule(rule: Option<&str>) -> Option<String> {
    match rule {
        None | Some("never" | "0") => None,
        Some("1") => Some("soon,fail=1".to_owned()),
        Some("2") => Some("now,fail=1".to_owned()),
        Some(rule) => Some(rule.to_owned()),
    }
}

/// Prints why a task did not start, because its output does not say so.
fn explain(task: &Task, job: &Job) {
    let attempt = job.representative_attempt();
    let reason = attempt.and_then(|attempt| attempt.reason.as_deref()).unwrap_or_default();
    if attempt.is_none_or(|attempt| attempt.started_at.is_none()) && !reason.is_empty() {
        note(&format!("task {} did not start: {reason}", task.number));
    }
}

/// Adds `tag` at the beginning of each line.
fn with_tag(bytes: Vec<u8>, tag: Option<&str>) -> Vec<u8> {
    let Some(tag) = tag else { return bytes };
    bytes.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [tag.as_bytes(), line].concat()).collect()
}

fn entry_of(task: &Task, job: &Job) -> Entry {
    let attempt = job.representative_attempt();
    let started_at = attempt.and_then(|attempt| attempt.started_at).unwrap_or_else(now);
    let ended_at = attempt.and_then(|attempt| attempt.ended_at).unwrap_or(started_at);
    let (exit_code, signal) = match (job.timed_out, job.exit_code, job.signal) {
        (true, _, _) => (-1, 15),
        // The task has failed without an exit code, for instance because its nodes were lost.
        (false, None, None) => (job.exit_code_for_shell().into(), 0),
        (false, code, signal) => (code.unwrap_or_default(), signal.unwrap_or_default()),
    };
    Entry {
        number: task.number,
        node: attempt.map(|attempt| attempt.node_label().to_owned()).unwrap_or_default(),
        started_at,
        seconds: ended_at.since(started_at).as_secs_f64(),
        output_bytes: attempt.and_then(|attempt| attempt.stdout_bytes).unwrap_or_default(),
        exit_code,
        signal,
        command: task.command.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: ParallelArgs,
    }

    fn args(words: &[&str]) -> ParallelArgs {
        Line::try_parse_from([&["parallel"], words].concat()).unwrap().args
    }

    fn commands(words: &[&str]) -> Vec<String> {
        let args = args(words);
        let words = input::split(&args.words);
        let inputs = input::read(&words, &[], &LineOptions::default()).unwrap();
        tasks_of(&args, &words.command, inputs).unwrap().into_iter().map(|task| task.command).collect()
    }

    // The expected texts are those of GNU parallel 20221122.
    #[test]
    fn commands_are_built_like_in_gnu_parallel() {
        assert_eq!(commands(&["echo", ":::", "a b", "c"]), ["echo 'a b'", "echo c"]);
        assert_eq!(commands(&["echo", "{2}", "{1.}", ":::", "x.y", ":::", "1"]), ["echo 1 x"]);
        assert_eq!(commands(&[":::", "echo 1  2;echo 3"]), ["echo 1  2;echo 3"]);
        assert_eq!(commands(&["-q", "echo", "\"{}\"", ":::", "a b"]), ["echo '\"''a b''\"'"]);
        assert_eq!(commands(&["exit", "{}", "-k", ":::", "3"]), ["exit 3 -k"]);
    }

    #[test]
    fn results_have_the_names_of_gnu_parallel() {
        let input = TaskInput { number: 1, values: vec!["a/b".into(), "1".into()] };
        let files = ResultFiles::new("r", &[], &input);
        assert_eq!(files.stdout, Path::new("r/1/a\\_b/2/1/stdout"));
        let files = ResultFiles::new("r/{2}-x", &[], &input);
        assert_eq!((files.stdout.as_path(), files.stderr.as_path()), (Path::new("r/1-x"), Path::new("r/1-x.err")));
    }

    #[test]
    fn many_tasks_become_several_arrays() {
        let task = |number, command: &str| Task { number, command: command.to_owned(), tag: None, results: None };
        let short: Vec<Task> = (1..=MAX_TASKS as u32 + 5).map(|number| task(number, "true")).collect();
        let spec = Spec::default();
        assert_eq!(chunks(&spec, &short).unwrap().iter().map(|chunk| chunk.len()).collect::<Vec<_>>(), [MAX_TASKS, 5]);
        let long: Vec<Task> = (1..=5).map(|number| task(number, &"x".repeat(MAX_SPEC_BYTES / 3))).collect();
        assert_eq!(chunks(&spec, &long).unwrap().len(), 3);
    }
}
