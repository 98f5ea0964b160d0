//! Defines the options of `flockwork parallel`, and reads their values as GNU parallel does.

use std::str::FromStr;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{ArgAction, Args};
use flockwork_client::output::error::Failure;
use flockwork_client::settings::values::key_value;
use flockwork_model::resources::{Cpus, Memory};
use flockwork_model::spec::Spec;
use flockwork_model::time::duration;
use flockwork_run::submit::doubts::job_memory;
use flockwork_run::submit::job_options::required_labels;
use flockwork_workspace::input_files::{InputFile, ProjectKind};

use super::files::FileArgs;
use super::halt::HaltRule;
use super::results::separator_of;

/// The value of `--wd` that gives each task a new directory.
pub(super) const OWN_DIR: &str = "...";

/// `flockwork parallel`.
#[derive(Debug, Clone, Args)]
#[command(args_override_self = true)]
pub struct ParallelArgs {
    /// How many tasks run at once: a number, 0 for no limit, or relative to all slots: 50%, +2, -1
    #[arg(short, long, value_name = "N", visible_alias = "max-procs", short_alias = 'P', allow_hyphen_values = true)]
    pub(super) jobs: Option<Jobs>,
    /// Wait this long between two starts
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(super) delay: Option<Duration>,
    /// End early: `now` (stop running tasks) or `soon` (let them end), a comma, and fail=N, success=N or done=N. N may be
    /// a part such as 20%
    #[arg(long, value_name = "RULE", visible_alias = "halt-on-error", allow_hyphen_values = true)]
    halt: Option<String>,
    /// How often a task is tried in all; 0 is until it succeeds
    #[arg(long, value_name = "N")]
    pub(super) retries: Option<u32>,
    /// Time limit for each task, such as 90 or 1m30s
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(super) timeout: Option<Duration>,
    /// Processors to reserve for each task, such as 4; also the limit on nodes with the label limits=enforced
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    cpus: Option<Cpus>,
    /// Memory to reserve for each task, such as 8GiB; also the limit on nodes with the label limits=enforced
    #[arg(long, visible_alias = "memory", value_name = "SIZE", allow_negative_numbers = true, value_parser = job_memory)]
    mem: Option<Memory>,
    /// Run only on nodes with this label; with K!=V, only on nodes without it. V may be a list, as in node=a,b. May be repeated
    #[arg(long, value_name = "K=V", value_parser = key_value)]
    require: Vec<(String, String)>,
    /// Write a line for each ended task into this file. +FILE appends
    #[arg(long, value_name = "FILE", visible_alias = "jl")]
    pub(super) joblog: Option<String>,
    /// Leave out the tasks that --joblog or --results contains
    #[arg(long)]
    pub(super) resume: bool,
    /// Leave out the tasks that have succeeded, as --joblog says
    #[arg(long)]
    pub(super) resume_failed: bool,
    /// Directory in which the tasks start. It is created. `...` is a new one for each task [default: the current one]
    #[arg(long, value_name = "DIR", visible_alias = "workdir", visible_alias = "work-dir")]
    pub(super) wd: Option<String>,
    /// Send the current directory, and start each task in a copy of it, as `flockwork submit --project` does
    #[arg(long, conflicts_with = "wd")]
    pub(super) project: bool,
    /// Run each task in a copy of the current directory, and bring back the files that it creates or changes
    #[arg(long, conflicts_with = "wd")]
    pub(super) sync: bool,
    /// With --sync or --project: use the programs and packages of the nodes, and send neither your environment nor uv or pixi
    #[arg(long)]
    pub(super) node_software: bool,
    /// Send a file or directory that the tasks only read. They start in directories of their own. May be repeated
    #[arg(long, value_name = "[NAME=]PATH", conflicts_with = "wd")]
    pub(super) data: Vec<InputFile>,
    /// Pass a variable that belongs to this machine, such as TMPDIR, or set NAME=VALUE. May be repeated
    #[arg(long, value_name = "NAME")]
    pub(super) env: Vec<String>,
    /// Set TMPDIR for the tasks
    #[arg(long, value_name = "DIR", visible_alias = "tempdir")]
    pub(super) tmpdir: Option<String>,
    /// Run the tasks with this niceness
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(super) nice: Option<i32>,
    /// Set this variable to the value of {%} minus 1
    #[arg(long, value_name = "NAME")]
    pub(super) process_slot_var: Option<String>,
    /// Read options from this file in ~/.parallel instead of `config`. May be repeated
    #[arg(short = 'J', long, value_name = "NAME")]
    pub(super) profile: Vec<String>,
    /// Read no options from PARALLEL and ~/.parallel
    #[arg(long)]
    pub(super) plain: bool,
    #[command(flatten)]
    pub(super) input: InputArgs,
    #[command(flatten)]
    pub(super) command: CommandArgs,
    #[command(flatten)]
    pub(super) output: OutputArgs,
    #[command(flatten)]
    pub(super) files: FileArgs,
    #[command(flatten)]
    without_effect: ArgsWithoutEffect,
    /// The command, then `:::` and inputs, or `::::` and files with inputs. Without these, the inputs are read from
    /// standard input. In the command, {} is the input, {.} the input without its extension, {/} its file name, {//} its
    /// directory, {/.} its file name without extension, {#} the number of the task, {%} a number from 1 to --jobs that no
    /// other running task has, and {2} the second input
    #[arg(value_name = "CMD ::: INPUT", trailing_var_arg = true, help_heading = None)]
    pub(super) words: Vec<String>,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Input")]
pub(super) struct InputArgs {
    /// Read inputs from this file, one a line. May be repeated
    #[arg(short, long, value_name = "FILE", visible_alias = "argfile")]
    pub(super) arg_file: Vec<String>,
    /// Inputs end with a NUL character, as `find -print0` writes them
    #[arg(short = '0', long)]
    pub(super) null: bool,
    /// Inputs end with this text
    #[arg(short, long, value_name = "TEXT", allow_hyphen_values = true, value_parser = unescaped)]
    pub(super) delimiter: Option<String>,
    /// Split each input at this regular expression. {1} and {2} are its columns
    #[arg(short = 'C', long, value_name = "REGEX", visible_alias = "col-sep", allow_hyphen_values = true)]
    pub(super) colsep: Option<String>,
    /// Split each input as a row of CSV, at commas or at the character of --colsep
    #[arg(long)]
    pub(super) csv: bool,
    /// `:` uses the first input of each source as its name, for {NAME}. With --pipe, each task gets the first line
    #[arg(long, value_name = ":", value_parser = PossibleValuesParser::new([":"]))]
    pub(super) header: Option<String>,
    /// Leave out the first line
    #[arg(long)]
    pub(super) skip_first_line: bool,
    /// Remove spaces from inputs: at the left (l), right (r), both (lr) or not at all (n)
    #[arg(long, value_name = "WHERE", value_parser = PossibleValuesParser::new(["l", "r", "lr", "rl", "n"]))]
    pub(super) trim: Option<String>,
    /// Leave out blank inputs
    #[arg(short = 'r', long)]
    pub(super) no_run_if_empty: bool,
    /// End each source at the input that equals this text
    #[arg(short = 'E', value_name = "TEXT", allow_hyphen_values = true)]
    pub(super) end_marker: Option<String>,
    /// Take one input from each source, instead of all combinations. A shorter source begins again
    #[arg(long, visible_alias = "xapply")]
    pub(super) link: bool,
    /// Run the tasks in random order
    #[arg(long)]
    pub(super) shuf: bool,
    /// Use this word instead of :::
    #[arg(long, value_name = "WORD", default_value = ":::", hide_default_value = true, allow_hyphen_values = true)]
    pub(super) arg_sep: String,
    /// Use this word instead of ::::
    #[arg(long, value_name = "WORD", default_value = "::::", hide_default_value = true, allow_hyphen_values = true)]
    pub(super) arg_file_sep: String,
    /// Split standard input into blocks, and give each task one as its standard input
    #[arg(
        long,
        visible_alias = "spreadstdin",
        conflicts_with_all = [
            "arg_file", "null", "delimiter", "colsep", "csv", "trim", "no_run_if_empty", "end_marker", "link", "shuf",
            "fills_with_context", "fills", "xargs",
        ]
    )]
    pub(super) pipe: bool,
    /// The size of a block of --pipe, such as 500k or 10M [default: 1M]
    #[arg(long, value_name = "SIZE", visible_aliases = ["block-size", "blocksize"], value_parser = count)]
    pub(super) block: Option<usize>,
    /// Records of --pipe begin with this text
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = unescaped)]
    pub(super) recstart: Option<String>,
    /// Records of --pipe end with this text [default without --recstart: a line end]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = unescaped)]
    pub(super) recend: Option<String>,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Command")]
pub(super) struct CommandArgs {
    /// Quote the command, so that the shell changes nothing in it
    #[arg(short, long)]
    pub(super) quote: bool,
    /// Give each task this many inputs, or records of --pipe
    #[arg(short = 'n', long, value_name = "N", value_parser = count)]
    pub(super) max_args: Option<usize>,
    /// As -n, and repeat each word with {} for each input
    #[arg(short = 'N', long, value_name = "N", value_parser = count)]
    pub(super) max_replace_args: Option<usize>,
    /// As -N, and a line with a space at its end continues in the next. With --pipe: the lines of a record
    #[arg(short = 'L', value_name = "N", value_parser = count)]
    pub(super) lines: Option<usize>,
    /// Give each task as many inputs as fit into a command, and divide the last ones among the slots
    #[arg(short = 'm')]
    pub(super) fills: bool,
    /// As -m, and repeat each word with {} for each input
    #[arg(short = 'X')]
    pub(super) fills_with_context: bool,
    /// Give each task as many inputs as fit into a command
    #[arg(long)]
    pub(super) xargs: bool,
    /// Use this text instead of {}
    #[arg(short = 'I', value_name = "TEXT", allow_hyphen_values = true)]
    pub(super) replace: Option<String>,
    /// Use this text instead of {.}
    #[arg(long, value_name = "TEXT", visible_alias = "er")]
    pub(super) extensionreplace: Option<String>,
    /// Use this text instead of {/}
    #[arg(long, value_name = "TEXT", visible_alias = "bnr")]
    pub(super) basenamereplace: Option<String>,
    /// Use this text instead of {//}
    #[arg(long, value_name = "TEXT", visible_alias = "dnr")]
    pub(super) dirnamereplace: Option<String>,
    /// Use this text instead of {/.}
    #[arg(long = "bner", value_name = "TEXT", visible_alias = "basenameextensionreplace")]
    pub(super) basenameextensionreplace: Option<String>,
    /// Use this text instead of {#}
    #[arg(long, value_name = "TEXT")]
    pub(super) seqreplace: Option<String>,
    /// Use this text instead of {%}
    #[arg(long, value_name = "TEXT")]
    pub(super) slotreplace: Option<String>,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Output")]
pub(super) struct OutputArgs {
    /// Print the outputs in the order of the inputs
    #[arg(short, long, visible_alias = "keeporder")]
    keep_order: bool,
    #[arg(long, hide = true, visible_aliases = ["no-k", "nok"])]
    no_keep_order: bool,
    /// Begin each line of output with the input of its task
    #[arg(long)]
    pub(super) tag: bool,
    /// Begin each line of output with this text
    #[arg(long, value_name = "TEXT", visible_alias = "tag-string", allow_hyphen_values = true, value_parser = unescaped)]
    pub(super) tagstring: Option<String>,
    /// Print the output of each task after its end, without output of others in between. This is the default
    #[arg(long)]
    group: bool,
    /// Print output while the tasks run, without tags
    #[arg(short, long)]
    pub(super) ungroup: bool,
    /// Print each line of output as soon as it is complete
    #[arg(long, visible_alias = "lb", visible_aliases = ["linebuffer", "line-buffered", "linebuffered"])]
    pub(super) line_buffer: bool,
    /// Write the output of each task into files below this directory, or into a .csv or .tsv file, and do not print it
    #[arg(long, value_name = "DIR", visible_aliases = ["result", "res"], allow_hyphen_values = true)]
    pub(super) results: Option<String>,
    /// Print the commands and run nothing
    #[arg(long, visible_alias = "dryrun", visible_alias = "dr")]
    pub(super) dry_run: bool,
    /// Print each command before its output
    #[arg(short = 'v', action = ArgAction::Count)]
    echoes: u8,
    #[arg(long, hide = true)]
    silent: bool,
    /// Print each command to standard error
    #[arg(short = 't', long)]
    pub(super) verbose: bool,
    /// Show a progress bar
    #[arg(long, alias = "eta", alias = "progress")]
    pub(super) bar: bool,
}

/// Options that change neither output nor files.
#[derive(Debug, Clone, Args)]
struct ArgsWithoutEffect {
    #[arg(long, hide = true, visible_alias = "willcite")]
    will_cite: bool,
    #[arg(long, hide = true, visible_aliases = ["nn", "nonotice"])]
    no_notice: bool,
    #[arg(long, hide = true)]
    gnu: bool,
}

impl ParallelArgs {
    /// The path of the joblog, unless that is a stream.
    pub(super) fn joblog_file(&self) -> Option<&std::path::Path> {
        let value = self.joblog.as_deref()?;
        let path = std::path::Path::new(value.strip_prefix('+').unwrap_or(value));
        (path.as_os_str() != "-" && (path.is_file() || !path.exists())).then_some(path)
    }

    /// Refuses the values and combinations that cannot work as in GNU parallel.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let (input, results) = (&self.input, self.output.results.as_deref());
        let counts = [self.command.max_args, self.command.max_replace_args, self.command.lines];
        let refusals = [
            (self.resume_failed && self.joblog.is_none(), "--resume-failed needs --joblog"),
            (self.resume && self.joblog.is_none() && results.is_none(), "--resume needs --joblog or --results"),
            (
                self.resume && self.joblog.is_none() && results.and_then(separator_of).is_some(),
                "--resume needs --joblog if --results is a table",
            ),
            (
                self.require.iter().any(|(label, value)| label.contains('{') || value.contains('{')),
                "--require is the same for all tasks; `flockwork submit -a FILE --require K={}` gives each its own",
            ),
            (self.output.echoes > 1, "-vv shows the wrappers of GNU parallel, which do not exist here: use -v"),
            (
                self.sync && self.files.has_files(),
                "--sync sends and returns the files itself: leave out --transfer, --return, --trc and --basefile",
            ),
            (
                self.project && self.files.has_transfers(),
                "--project sends the whole directory: leave out --transfer and --transferfile, and use --return for --trc",
            ),
            (
                self.data.iter().any(InputFile::is_for_each_task),
                "--data is the same for all tasks; `flockwork submit -a FILE --data {}` gives each its own",
            ),
            (input.delimiter.as_deref() == Some(""), "--delimiter must not be empty"),
            (input.block == Some(0), "--block must be 1 or more"),
            (self.command.lines == Some(0), "-L must be 1 or more"),
            (input.pipe && counts.contains(&Some(0)), "-n and -N must be 1 or more with --pipe"),
            (
                input.csv && input.colsep.as_ref().is_some_and(|text| text.chars().count() != 1),
                "--colsep must be one character with --csv",
            ),
            (
                std::env::var_os("PARALLEL_ENV").is_some_and(|text| !text.is_empty()),
                "PARALLEL_ENV of env_parallel is not supported: use `export` and `export -f`",
            ),
        ];
        refusals.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, why)| Err(Failure::usage(why)))
    }

    /// Returns a spec with only the resources and labels that each task needs.
    pub(super) fn needs(&self) -> Spec {
        Spec {
            cpus: self.cpus.unwrap_or_default(),
            memory: self.mem.unwrap_or_default(),
            require: required_labels(&self.require),
            ..Spec::default()
        }
    }

    pub(super) fn project_kind(&self) -> Option<ProjectKind> {
        ProjectKind::of_options(self.project, self.sync)
    }

    /// Whether the options of GNU parallel give each task a new directory on its node.
    pub(super) fn has_own_dirs(&self) -> bool {
        self.files.has_files() || self.wd.as_deref() == Some(OWN_DIR)
    }

    /// The value of `--wd`, if tasks start there.
    pub(super) fn work_dir(&self) -> Option<String> {
        if self.has_own_dirs() { None } else { self.wd.clone() }
    }

    pub(super) fn halt(&self) -> Result<Option<HaltRule>, Failure> {
        let Some(text) = &self.halt else { return Ok(None) };
        HaltRule::parse(text).map_err(|why| Failure::usage(format!("--halt `{text}`: {why}")))
    }
}

impl CommandArgs {
    /// Whether a word with a replacement string is repeated for each value.
    pub(super) fn repeats_words(&self) -> bool {
        let is_for_lines = self.lines.is_some() && !self.xargs && !self.fills;
        self.fills_with_context || self.max_replace_args.is_some() || is_for_lines
    }

    /// The value of `-N` or `-n`.
    pub(super) fn records(&self) -> Option<usize> {
        self.max_replace_args.or(self.max_args)
    }

    /// Whether the inputs of the last command are divided among the slots.
    pub(super) fn spreads(&self) -> bool {
        self.fills || self.fills_with_context
    }
}

impl OutputArgs {
    pub(super) fn keeps_order(&self) -> bool {
        self.keep_order && !self.no_keep_order
    }

    /// Whether the output of a task begins with its command.
    pub(super) fn echoes(&self) -> bool {
        self.echoes > 0 && !self.silent
    }
}

/// A value of `--jobs`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Jobs {
    Unlimited,
    Exactly(u32),
    PercentOfSlots(f64),
    SlotsPlus(i32),
}

impl Jobs {
    /// Returns the limit for a cluster with this many slots.
    pub(super) fn limit(self, slots: u32) -> Option<u32> {
        match self {
            Self::Unlimited => None,
            Self::Exactly(limit) => Some(limit),
            Self::PercentOfSlots(percent) => Some(((f64::from(slots) * percent / 100.0).ceil() as u32).max(1)),
            Self::SlotsPlus(more) => Some(slots.saturating_add_signed(more).max(1)),
        }
    }
}

impl FromStr for Jobs {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let jobs = match text.strip_suffix('%') {
            Some(part) => part.parse().ok().filter(|part| (0.0..1e9).contains(part)).map(Self::PercentOfSlots),
            None if text.starts_with(['+', '-']) => text.parse().ok().map(Self::SlotsPlus),
            None => text.parse().ok().map(|limit| if limit == 0 { Self::Unlimited } else { Self::Exactly(limit) }),
        };
        jobs.ok_or("write a number, or one relative to all slots, such as 50%, +2 or -1")
    }
}

/// Reads a number with an optional unit. `k`, `m` and `g` are powers of 1,000; `K`, `M`, `G` and `Ki` of 1,024.
fn count(text: &str) -> Result<usize, &'static str> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let factor = match unit {
        "" => Some(1),
        "k" => Some(1_000),
        "m" => Some(1_000_000),
        "g" => Some(1_000_000_000),
        "K" | "Ki" | "ki" => Some(1 << 10),
        "M" | "Mi" | "mi" => Some(1 << 20),
        "G" | "Gi" | "gi" => Some(1 << 30),
        _ => None,
    };
    let number = number.parse::<f64>().ok().filter(|number| *number >= 0.0);
    let count = number.zip(factor).map(|(number, factor)| (number * f64::from(factor)) as usize);
    count.ok_or("write a number, with k, m, g, K, M or G as its optional unit")
}

/// Replaces `\t`, `\n`, `\r` and octal escapes such as `\0` and `\011`.
fn unescaped(text: &str) -> Result<String, &'static str> {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let octal = part.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
        let (character, length) = match part.as_bytes().first() {
            Some(b't') => ('\t', 1),
            Some(b'n') => ('\n', 1),
            Some(b'r') => ('\r', 1),
            _ if octal == 0 => ('\\', 0),
            _ => {
                let length = if octal == 3 { 3 } else { 1 };
                let byte = u8::from_str_radix(&part[..length], 8).ok().filter(u8::is_ascii);
                (byte.ok_or("an octal escape must be at most \\177")?.into(), length)
            }
        };
        plain.push(character);
        plain.push_str(&part[length..]);
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_relative_to_the_slots() {
        let limit = |text: &str| text.parse::<Jobs>().map(|jobs| jobs.limit(5)).ok();
        assert_eq!(["3", "50%", "+2", "-1", "-9"].map(limit), [3, 3, 7, 4, 1].map(|limit| Some(Some(limit))));
        assert_eq!(["0", "x", "nan%"].map(limit), [Some(None), None, None]);
    }

    #[test]
    fn units_and_escapes_are_read() {
        assert_eq!(
            ["2k", "2K", "1.5M", "1x"].map(|text| count(text).ok()),
            [Some(2000), Some(2048), Some(3 << 19), None]
        );
        assert_eq!(unescaped(r"a\t\0\101\x\").unwrap(), "a\t\0A\\x\\");
    }
}
