//! Builds the command, the tag and the paths of each task from its input.

use std::path::PathBuf;

use flockwork_client::output::error::Failure;
use flockwork_model::wire::Stream;
use flockwork_run::logs::write_now;
use flockwork_run::submit::doubts::check_paths_of_synced_job;

use super::files::paths::{FilePath, PathTemplates};
use super::files::uploads::Sent;
use super::input::{CommandLength, Record, TaskInput};
use super::options::{InputArgs, ParallelArgs};
use super::results::{ResultFiles, ResultPaths};
use super::template::{Quoting, Syntax, Template, Values};

/// Linux refuses an argument or a variable of 128 KiB. The difference is for the name of the variable with the command.
const MAX_COMMAND_BYTES: usize = (128 << 10) - 32;

/// A command to run.
#[derive(Debug, Default)]
pub(super) struct Task {
    pub(super) number: u32,
    /// The value of `{%}`, if tasks get one.
    pub(super) slot: u32,
    pub(super) fingerprint: u64,
    pub(super) command: String,
    /// The text before each line of output. It is empty without `--tag`.
    pub(super) tag: String,
    /// The directory, if `--wd` differs between tasks.
    pub(super) dir: Option<PathBuf>,
    pub(super) results: Option<ResultFiles>,
    /// The inputs, for the table of `--results`.
    pub(super) inputs: Vec<String>,
    /// The size of the block of `--pipe`.
    pub(super) block_bytes: usize,
    /// The files of `--transfer`.
    pub(super) sent: Option<Sent>,
    pub(super) returns: Vec<FilePath>,
    /// Whether its changes come back (`--sync`).
    pub(super) syncs: bool,
    /// Whether the output begins with the command (`-v`).
    pub(super) echoes: bool,
    /// Whether the command is printed to standard error (`-t`).
    pub(super) is_verbose: bool,
}

impl Task {
    /// Whether the task gets or returns files of its own.
    pub(super) fn has_files(&self) -> bool {
        self.sent.is_some() || !self.returns.is_empty()
    }

    pub(super) fn returns_files(&self) -> bool {
        self.syncs || !self.returns.is_empty()
    }

    /// Returns the text with which standard output begins.
    pub(super) fn echo(&self) -> Vec<u8> {
        if self.echoes { format!("{}\n", self.command).into_bytes() } else { Vec::new() }
    }

    /// Prints the command for `-t` and `-v`, before output that is shown while the task runs.
    pub(super) fn announce(&self) -> std::io::Result<()> {
        write_now(Stream::Stderr, &self.verbose_line())?;
        write_now(Stream::Stdout, &self.with_tag(self.echo()))
    }

    pub(super) fn verbose_line(&self) -> Vec<u8> {
        if self.is_verbose { format!("{}\n", self.command).into_bytes() } else { Vec::new() }
    }

    /// Adds the tag at the beginning of each line. A carriage return also begins a line.
    pub(super) fn with_tag(&self, bytes: Vec<u8>) -> Vec<u8> {
        if self.tag.is_empty() {
            return bytes;
        }
        let lines = bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r'));
        lines.flat_map(|line| [self.tag.as_bytes(), line]).collect::<Vec<_>>().concat()
    }
}

/// The templates of a command line.
#[derive(Debug)]
pub(super) struct TaskBuilder {
    command: Template,
    quoting: Quoting,
    trim: Trim,
    tag: Option<Template>,
    /// `None` unless `--wd` has replacement strings.
    dir: Option<Template>,
    results: Option<ResultPaths>,
    pub(super) paths: PathTemplates,
    /// Whether tasks keep their inputs.
    has_table: bool,
    syncs: bool,
    echoes: bool,
    is_verbose: bool,
}

impl TaskBuilder {
    /// `names` are the names of the columns.
    pub(super) fn new(args: &ParallelArgs, words: &[String], names: &[String]) -> Result<Self, Failure> {
        let (syntax, output) = (Syntax::new(&args.command, names), &args.output);
        let mut command = syntax.template(words)?;
        if command.is_plain() && !args.input.pipe {
            command = command.with_values_at_end();
        }
        let quoting = match (args.command.quote, command.has_replaced_program()) {
            (true, _) => Quoting::Words,
            (false, true) => Quoting::Nothing,
            (false, false) => Quoting::Values,
        };
        let of_option = |text: &Option<String>| text.as_ref().map(|text| syntax.template(&[text])).transpose();
        let all_values = syntax.template(&[""; 0])?.with_values_at_end();
        let has_no_tag = (output.ungroup && !output.dry_run) || output.tagstring.as_deref() == Some("");
        let results = ResultPaths::new(args, &syntax, names)?;
        Ok(Self {
            command,
            quoting,
            trim: Trim::new(&args.input),
            tag: of_option(&output.tagstring)?.or(output.tag.then_some(all_values)).filter(|_| !has_no_tag),
            dir: of_option(&args.work_dir())?.filter(|dir| !dir.is_plain()),
            has_table: output.results.is_some() && results.is_none(),
            results,
            paths: PathTemplates::new(&args.files, &syntax)?,
            syncs: args.sync,
            echoes: output.echoes() || output.dry_run,
            is_verbose: output.verbose,
        })
    }

    /// Whether `{%}` is used anywhere.
    pub(super) fn has_slot(&self) -> bool {
        let results = self.results.as_ref().and_then(ResultPaths::template);
        [Some(&self.command), self.tag.as_ref(), self.dir.as_ref(), results]
            .into_iter()
            .flatten()
            .any(Template::has_slot)
            || self.paths.has_slot()
    }

    /// Whether each task has a directory of its own.
    pub(super) fn has_dirs(&self) -> bool {
        self.dir.is_some()
    }

    pub(super) fn command_length(&self) -> CommandLength {
        let (command, quoting, trim) = (self.command.clone(), self.quoting, self.trim);
        Box::new(move |records| {
            command.fill(Values { inputs: &trim.values(records), number: 1, slot: 1 }, quoting).len()
        })
    }

    pub(super) fn transfers(&self, input: &TaskInput) -> Result<Vec<FilePath>, Failure> {
        self.paths.transfers(Values { inputs: &self.trim.values(&input.records), number: input.number, slot: 0 })
    }

    pub(super) fn build(&self, input: &TaskInput, slot: u32) -> Result<Task, Failure> {
        let (number, inputs) = (input.number, self.trim.values(&input.records));
        let values = Values { inputs: &inputs, number, slot };
        let command = self.command.fill(values, self.quoting);
        if command.len() > MAX_COMMAND_BYTES {
            let bytes = command.len();
            return Err(Failure::usage(format!("the command of task {number} has {bytes} bytes; Linux allows 128KiB")));
        }
        if self.syncs {
            check_paths_of_synced_job(std::slice::from_ref(&command)).map_err(Failure::usage)?;
        }
        Ok(Task {
            number,
            slot,
            fingerprint: input.fingerprint,
            command,
            tag: self.tag.as_ref().map(|tag| tag.fill(values, Quoting::Nothing) + "\t").unwrap_or_default(),
            dir: self.dir.as_ref().map(|dir| dir.fill(values, Quoting::Nothing).into()),
            results: self.results.as_ref().map(|paths| paths.of_task(&input.records, values)),
            inputs: if self.has_table { input.records.concat() } else { Vec::new() },
            block_bytes: input.block.as_ref().map_or(0, Vec::len),
            sent: input.sent.clone(),
            returns: self.paths.returns(values)?,
            syncs: self.syncs,
            echoes: self.echoes,
            is_verbose: self.is_verbose,
        })
    }
}

/// The ends of a value at which spaces are removed.
#[derive(Debug, Clone, Copy)]
struct Trim {
    left: bool,
    right: bool,
}

impl Trim {
    fn new(args: &InputArgs) -> Self {
        let ends = args.trim.as_deref().unwrap_or(if args.colsep.is_some() { "lr" } else { "n" });
        Self { left: ends.contains('l'), right: ends.contains('r') }
    }

    /// Returns the trimmed values of all records.
    fn values(self, records: &[Record]) -> Vec<&str> {
        let values = records.iter().flatten().map(|value| if self.left { value.trim_ascii_start() } else { value });
        values.map(|value| if self.right { value.trim_ascii_end() } else { value }).collect()
    }
}
