//! Reads the options of `sbatch` and `srun`, from the command line, from `SBATCH_*` variables and from `#SBATCH` lines.
//!
//! - An option on the command line replaces that of a variable, and this one replaces a line in the script.
//! - Some options have no meaning here, such as accounts. They are accepted and have no effect, so that job scripts work
//!   unchanged. Every other unknown option is an error.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, Args, Command, FromArgMatches, Parser};
use flockwork::model::resources::Memory;

use super::values::{self, EarlySignal};
use crate::cli::output::error::Failure;

/// A value that may be "no limit".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeLimit(pub(super) Option<Duration>);

/// The options that `sbatch` and `srun` share.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct JobFlags {
    #[arg(short = 'J', long)]
    pub(super) job_name: Option<String>,
    #[arg(short = 'D', long, alias = "workdir")]
    pub(super) chdir: Option<String>,
    #[arg(long)]
    pub(super) begin: Option<String>,
    #[arg(short, long)]
    pub(super) output: Option<String>,
    #[arg(short, long)]
    pub(super) error: Option<String>,
    #[arg(long, value_parser = PossibleValuesParser::new(["append", "truncate", "a", "t"]))]
    open_mode: Option<String>,
    #[arg(short = 'n', long)]
    pub(super) ntasks: Option<u32>,
    #[arg(long)]
    pub(super) ntasks_per_node: Option<u32>,
    #[arg(short, long)]
    pub(super) cpus_per_task: Option<u32>,
    #[arg(short = 'N', long, allow_hyphen_values = true)]
    pub(super) nodes: Option<String>,
    #[arg(long, value_parser = values::memory)]
    pub(super) mem: Option<Memory>,
    #[arg(long, value_parser = values::memory)]
    pub(super) mem_per_cpu: Option<Memory>,
    #[arg(short, long, value_parser = |text: &str| values::time_limit(text).map(TimeLimit))]
    pub(super) time: Option<TimeLimit>,
    #[arg(long, value_parser = values::early_signal)]
    pub(super) signal: Option<EarlySignal>,
    #[arg(short, long)]
    pub(super) dependency: Option<String>,
    #[arg(short, long)]
    pub(super) partition: Option<String>,
    #[arg(short = 'C', long)]
    pub(super) constraint: Option<String>,
    #[arg(short = 'w', long)]
    pub(super) nodelist: Option<String>,
    #[arg(short = 'G', long, alias = "gpus-per-node", alias = "gpus-per-socket")]
    gpus: Option<String>,
    #[arg(long)]
    gpus_per_task: Option<String>,
    #[arg(long)]
    gres: Option<String>,
    #[arg(long, overrides_with = "no_requeue")]
    requeue: bool,
    #[arg(long)]
    pub(super) no_requeue: bool,
    #[arg(long)]
    pub(super) export: Option<String>,
}

impl JobFlags {
    /// Whether output files keep their earlier content.
    pub(super) fn appends(&self) -> bool {
        self.open_mode.as_ref().is_some_and(|mode| mode.starts_with('a'))
    }

    /// How many processes `srun` starts.
    pub(super) fn tasks(&self) -> u32 {
        self.ntasks.or(self.ntasks_per_node).unwrap_or(1).max(1)
    }

    /// Checks what the options ask for and flockwork does not have.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let nodes = self.nodes.as_deref().unwrap_or("1");
        // `1-8` allows any number of nodes from 1 to 8.
        if nodes.split('-').next() != Some("1") {
            let message = format!("--nodes={nodes}: flockwork runs a job on one node");
            return Err(Failure::usage(message).with_hint("--array starts many jobs, which run on all nodes"));
        }
        Ok(())
    }

    /// The number of GPUs that the job needs, and their model if it is given.
    pub(super) fn gpus(&self) -> Result<(u32, Option<String>), Failure> {
        if let Some(gpus) = &self.gpus {
            return gpus_of("--gpus", gpus);
        }
        if let Some(gpus) = &self.gpus_per_task {
            let (number, model) = gpus_of("--gpus-per-task", gpus)?;
            return Ok((number.saturating_mul(self.tasks()), model));
        }
        match self.gres.as_deref() {
            None | Some("none") => Ok((0, None)),
            Some("gpu") => Ok((1, None)),
            Some(gres) => match gres.strip_prefix("gpu:") {
                Some(gpus) => gpus_of("--gres", gpus),
                None => Err(Failure::usage(format!("--gres={gres}: only gpu, gpu:N and gpu:MODEL:N are possible"))),
            },
        }
    }
}

/// Reads `N`, `MODEL` or `MODEL:N`.
fn gpus_of(option: &str, text: &str) -> Result<(u32, Option<String>), Failure> {
    let (model, number) = match text.rsplit_once(':') {
        Some((model, number)) => (Some(model), number),
        None if text.parse::<u32>().is_err() => (Some(text), "1"),
        None => (None, text),
    };
    let number = number.parse().map_err(|_| Failure::usage(format!("{option}={text}: write N or MODEL:N")))?;
    Ok((number, model.map(str::to_ascii_lowercase)))
}

/// The options and arguments of `sbatch`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "sbatch",
    version,
    about = "Submit a job script",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true
)]
pub(super) struct SbatchArgs {
    #[command(flatten)]
    pub(super) flags: JobFlags,
    #[arg(short, long)]
    pub(super) array: Option<String>,
    #[arg(long)]
    pub(super) parsable: bool,
    #[arg(short = 'W', long)]
    pub(super) wait: bool,
    #[arg(long, allow_hyphen_values = true)]
    pub(super) wrap: Option<String>,
    /// The script and its arguments [default: the script is read from standard input]
    #[arg(trailing_var_arg = true)]
    pub(super) script: Vec<String>,
}

/// The options and arguments of `srun`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "srun",
    version,
    about = "Run a command as a job, or as a part of this job",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true
)]
pub(super) struct SrunArgs {
    #[command(flatten)]
    pub(super) flags: JobFlags,
    /// Standard input of the command: a file, `all` for that of srun, or `none`
    #[arg(short, long, value_name = "FILE|all|none")]
    pub(super) input: Option<String>,
    /// The program and its arguments
    #[arg(trailing_var_arg = true, required = true)]
    pub(super) command: Vec<String>,
}

/// Whether an option has a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Takes {
    Nothing,
    Value,
    /// `--name` or `--name=VALUE`.
    OptionalValue,
}

/// Options without effect: their letter, their name and their value. `-` stands for no letter.
const IGNORED: &[(char, &str, Takes)] = &[
    ('A', "account", Takes::Value),
    ('q', "qos", Takes::Value),
    ('M', "clusters", Takes::Value),
    ('x', "exclude", Takes::Value),
    ('k', "no-kill", Takes::OptionalValue),
    ('m', "distribution", Takes::Value),
    ('s', "oversubscribe", Takes::Nothing),
    ('Q', "quiet", Takes::Nothing),
    ('v', "verbose", Takes::Nothing),
    ('-', "comment", Takes::Value),
    ('-', "wckey", Takes::Value),
    ('-', "mail-type", Takes::Value),
    ('-', "mail-user", Takes::Value),
    ('-', "exclusive", Takes::OptionalValue),
    ('-', "nice", Takes::OptionalValue),
    ('-', "hint", Takes::Value),
    ('-', "cpus-per-gpu", Takes::Value),
    ('-', "ntasks-per-core", Takes::Value),
    ('-', "ntasks-per-gpu", Takes::Value),
    ('-', "threads-per-core", Takes::Value),
    ('-', "reservation", Takes::Value),
    ('-', "propagate", Takes::OptionalValue),
    ('-', "get-user-env", Takes::OptionalValue),
    ('-', "kill-on-invalid-dep", Takes::Value),
];

/// Further options of `srun` without effect.
const IGNORED_BY_SRUN: &[(char, &str, Takes)] = &[
    ('u', "unbuffered", Takes::Nothing),
    ('l', "label", Takes::Nothing),
    ('K', "kill-on-bad-exit", Takes::OptionalValue),
    ('O', "overcommit", Takes::Nothing),
    ('B', "extra-node-info", Takes::Value),
    ('r', "relative", Takes::Value),
    ('T', "threads", Takes::Value),
    ('-', "cpu-bind", Takes::Value),
    ('-', "mem-bind", Takes::Value),
    ('-', "gpu-bind", Takes::Value),
    ('-', "cpu-freq", Takes::Value),
    ('-', "accel-bind", Takes::Value),
    ('-', "mpi", Takes::Value),
    ('-', "jobid", Takes::Value),
    ('-', "overlap", Takes::Nothing),
    ('-', "exact", Takes::Nothing),
    ('-', "multi-prog", Takes::Nothing),
    ('-', "wait", Takes::Value),
];

fn with_ignored(command: Command, ignored: &[(char, &'static str, Takes)]) -> Command {
    command.args(ignored.iter().map(|(letter, name, takes)| {
        let arg = Arg::new(*name).long(*name).hide(true);
        let arg = if *letter == '-' { arg } else { arg.short(*letter) };
        match takes {
            Takes::Nothing => arg.action(ArgAction::Count),
            Takes::Value => arg.num_args(1).allow_hyphen_values(true),
            Takes::OptionalValue => arg.num_args(0..=1).require_equals(true),
        }
    }))
}

/// Reads the arguments of a command of Slurm. Returns the help text as the error if the user asks for it.
pub(super) fn parse<T: FromArgMatches>(command: Command, arguments: Vec<String>) -> Result<T, ParseError> {
    let matches = command.try_get_matches_from(arguments)?;
    Ok(T::from_arg_matches(&matches)?)
}

/// Why arguments were not read.
#[derive(Debug)]
pub(super) enum ParseError {
    /// The user asked for this text.
    Help(String),
    Wrong(Failure),
}

impl From<clap::Error> for ParseError {
    fn from(error: clap::Error) -> Self {
        let text = error.render().to_string();
        if !error.use_stderr() {
            return Self::Help(text);
        }
        // The first paragraph says what is wrong. Usage and tips follow.
        let paragraph = text.split("\n\n").next().unwrap_or_default();
        let message = paragraph.split_whitespace().collect::<Vec<_>>().join(" ");
        Self::Wrong(Failure::usage(message.strip_prefix("error: ").unwrap_or(&message)))
    }
}

impl From<Failure> for ParseError {
    fn from(failure: Failure) -> Self {
        Self::Wrong(failure)
    }
}

/// Reads the options of `srun`.
pub(super) fn srun(arguments: Vec<String>) -> Result<SrunArgs, ParseError> {
    let command = with_ignored(with_ignored(<SrunArgs as clap::CommandFactory>::command(), IGNORED), IGNORED_BY_SRUN);
    parse(command, arguments)
}

/// Reads the options of `sbatch` on its command line.
pub(super) fn sbatch(arguments: Vec<String>) -> Result<SbatchArgs, ParseError> {
    parse(with_ignored(<SbatchArgs as clap::CommandFactory>::command(), IGNORED), arguments)
}

/// Variables that replace options of `sbatch`, and the names of these options.
const VARIABLES: &[(&str, &str)] = &[
    ("SBATCH_ARRAY_INX", "array"),
    ("SBATCH_CONSTRAINT", "constraint"),
    ("SBATCH_ERROR", "error"),
    ("SBATCH_EXPORT", "export"),
    ("SBATCH_GPUS", "gpus"),
    ("SBATCH_GRES", "gres"),
    ("SBATCH_JOB_NAME", "job-name"),
    ("SBATCH_MEM_PER_CPU", "mem-per-cpu"),
    ("SBATCH_MEM_PER_NODE", "mem"),
    ("SBATCH_OPEN_MODE", "open-mode"),
    ("SBATCH_OUTPUT", "output"),
    ("SBATCH_PARTITION", "partition"),
    ("SBATCH_SIGNAL", "signal"),
    ("SBATCH_TIMELIMIT", "time"),
];

/// Adds the options in a script and in the environment to those of the command line. `variable` returns the value of an
/// environment variable.
pub(super) fn sbatch_with_script(
    command_line: &[String],
    script: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<SbatchArgs, ParseError> {
    let mut arguments = options_of_script(script)?;
    // The script can only contain options. This also rejects them at the end of the command line.
    if let Some(word) = sbatch(arguments.clone())?.script.first() {
        return Err(Failure::usage(format!("`{word}` in a line with #SBATCH is no option")).into());
    }
    for (name, option) in VARIABLES {
        arguments.extend(variable(name).map(|value| format!("--{option}={value}")));
    }
    // The last value of an option counts.
    arguments.extend_from_slice(command_line);
    sbatch(arguments)
}

/// Returns the options in the `#SBATCH` lines before the first command of a script.
fn options_of_script(script: &str) -> Result<Vec<String>, Failure> {
    let head = script.lines().take_while(|line| line.trim().is_empty() || line.starts_with('#'));
    let options = head.filter_map(|line| line.strip_prefix("#SBATCH").filter(|rest| rest.starts_with([' ', '\t'])));
    let mut words = Vec::new();
    for line in options {
        let split = shlex::split(line);
        words.extend(split.ok_or_else(|| Failure::usage(format!("#SBATCH{line}: a quotation mark is missing")))?);
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn message<T: std::fmt::Debug>(result: Result<T, ParseError>) -> String {
        match result {
            Err(ParseError::Wrong(failure)) => failure.message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn command_line_replaces_variable_and_variable_replaces_script() {
        let script = "#!/bin/sh\n\n#SBATCH -J 'my job' -c 1 # a comment\n#SBATCH --time=5 --mem=1G\n# text\necho\n#SBATCH -c 9\n";
        let variable = |name: &str| match name {
            "SBATCH_TIMELIMIT" => Some("6".to_owned()),
            "SBATCH_MEM_PER_NODE" => Some("2G".to_owned()),
            _ => None,
        };
        let args = sbatch_with_script(&words("--mem 3G run.sh --mem 4G"), script, variable).unwrap();
        assert_eq!((args.flags.job_name.as_deref(), args.flags.cpus_per_task), (Some("my job"), Some(1)));
        assert_eq!(args.flags.time, Some(TimeLimit(Some(Duration::from_secs(360)))));
        assert_eq!(args.flags.mem, Some(Memory { bytes: 3 << 30 }));
        assert_eq!(args.script, ["run.sh", "--mem", "4G"]);
        assert!(message(sbatch_with_script(&[], "#SBATCH 'x", |_| None)).contains("quotation mark"));
        assert!(message(sbatch_with_script(&[], "#SBATCH x.sh", |_| None)).contains("x.sh"));
    }

    #[test]
    fn options_without_meaning_are_ignored_and_others_refused() {
        let args =
            sbatch(words("-A team --qos=high --exclusive --mail-type=END --comment -x --nice=5 -c2 job.sh")).unwrap();
        assert_eq!((args.flags.cpus_per_task, args.script), (Some(2), vec!["job.sh".to_owned()]));
        assert!(message(sbatch(words("--licenses=x job.sh"))).contains("--licenses"));
        assert!(message(sbatch(words("--time=soon job.sh"))).contains("soon"));
        let step = srun(words("-n1 --cpu-bind=q --cpus-per-task=1 -u --output o sh -s")).unwrap();
        assert_eq!((step.flags.ntasks, step.command), (Some(1), words("sh -s")));
    }

    #[test]
    fn requests_for_several_nodes_are_refused() {
        let check = |text: &str| sbatch(words(text)).unwrap().flags.check();
        assert!(check("-N 1").is_ok() && check("--nodes=1-8").is_ok());
        assert!(check("-N 2").unwrap_err().message.contains("flockwork runs a job on one node"));
    }

    #[test]
    fn gpus_have_a_number_and_a_model() {
        let gpus = |text: &str| sbatch(words(text)).unwrap().flags.gpus();
        for (text, number, model) in [
            ("-c 2", 0, None),
            ("--gres=none", 0, None),
            ("-G 2", 2, None),
            ("--gpus-per-node=A100:2", 2, Some("a100")),
            ("--gpus-per-task=2 -n 3", 6, None),
            ("--gres=gpu", 1, None),
            ("--gres=gpu:h200", 1, Some("h200")),
            ("--gres=gpu:h200:4", 4, Some("h200")),
        ] {
            assert_eq!(gpus(text).unwrap(), (number, model.map(str::to_owned)), "{text}");
        }
        assert!(gpus("--gres=license:1").is_err() && gpus("-G a100:many").is_err());
    }
}
