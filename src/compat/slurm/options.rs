//! Reads the options of `sbatch` and `srun`, from the command line, from `SBATCH_*` variables and from `#SBATCH` lines.
//!
//! - An option on the command line replaces that of a variable, and this one replaces a line in the script.
//! - `other_options` lists the options that have no effect or are refused.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, RangedI64ValueParser};
use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser};
use flockwork_client::output::error::Failure;
use flockwork_model::resources::Memory;

use super::header;
use super::other_options::{self, OF_SBATCH, OF_SRUN, OptionGroup, SHARED};
use super::values::{self, EarlySignal};

/// A value that may be "no limit".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeLimit(pub(super) Option<Duration>);

fn positive() -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(1..=i64::from(u32::MAX))
}

/// The options that `sbatch` and `srun` share.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct JobFlags {
    #[arg(short = 'J', long)]
    pub(super) job_name: Option<String>,
    #[arg(short = 'D', long, alias = "workdir")]
    pub(super) chdir: Option<String>,
    #[arg(short, long)]
    pub(super) begin: Option<String>,
    #[arg(short = 'H', long)]
    pub(super) hold: bool,
    #[arg(long)]
    pub(super) deadline: Option<String>,
    #[arg(short, long)]
    pub(super) input: Option<String>,
    #[arg(short, long)]
    pub(super) output: Option<String>,
    #[arg(short, long)]
    pub(super) error: Option<String>,
    #[arg(long, value_parser = PossibleValuesParser::new(["append", "truncate", "a", "t"]))]
    pub(super) open_mode: Option<String>,
    #[arg(short = 'n', long, value_parser = positive())]
    pub(super) ntasks: Option<u32>,
    #[arg(long, alias = "tasks-per-node", value_parser = positive())]
    pub(super) ntasks_per_node: Option<u32>,
    #[arg(long, value_parser = positive())]
    pub(super) ntasks_per_gpu: Option<u32>,
    #[arg(short, long, value_parser = positive())]
    pub(super) cpus_per_task: Option<u32>,
    #[arg(long, value_parser = positive())]
    pub(super) cpus_per_gpu: Option<u32>,
    #[arg(long)]
    pub(super) mincpus: Option<u32>,
    #[arg(short = 'O', long)]
    pub(super) overcommit: bool,
    #[arg(short = 'N', long)]
    pub(super) nodes: Option<String>,
    #[command(flatten)]
    pub(super) memory: MemoryFlags,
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
    #[arg(short = 'x', long)]
    pub(super) exclude: Option<String>,
    #[arg(short = 'G', long, overrides_with = "gpus_per_node")]
    pub(super) gpus: Option<String>,
    #[arg(long, alias = "gpus-per-socket")]
    pub(super) gpus_per_node: Option<String>,
    #[arg(long)]
    pub(super) gpus_per_task: Option<String>,
    #[arg(long)]
    pub(super) gres: Option<String>,
    #[arg(short = 'L', long)]
    pub(super) licenses: Option<String>,
    #[arg(long, overrides_with = "no_requeue")]
    requeue: bool,
    #[arg(long)]
    pub(super) no_requeue: bool,
    #[arg(long)]
    pub(super) export: Option<String>,
    #[arg(short = 'Q', long)]
    pub(super) quiet: bool,
    #[arg(long, hide = true, action = clap::ArgAction::Help)]
    usage: Option<bool>,
    /// Whether `--exclusive` is given without a value. With one, it has no effect.
    #[arg(skip)]
    pub(super) takes_whole_nodes: bool,
    /// The given options that have no effect, each with its value.
    #[arg(skip)]
    pub(super) ignored: Vec<(&'static str, Option<String>)>,
}

/// The three ways to ask for memory, of which a job uses one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args)]
pub(super) struct MemoryFlags {
    #[arg(long, value_parser = values::memory)]
    pub(super) mem: Option<Memory>,
    #[arg(long, value_parser = values::memory)]
    pub(super) mem_per_cpu: Option<Memory>,
    #[arg(long, value_parser = values::memory)]
    pub(super) mem_per_gpu: Option<Memory>,
}

impl JobFlags {
    /// Whether output files keep their earlier content.
    pub(super) fn appends(&self) -> bool {
        self.open_mode.as_ref().is_some_and(|mode| mode.starts_with('a'))
    }

    /// Returns the least and the most nodes that `--nodes` allows, such as `2` or `1-8`.
    pub(super) fn node_range(&self) -> Result<Option<(u32, u32)>, Failure> {
        let Some(text) = self.nodes.as_deref() else { return Ok(None) };
        let (least, most) = text.split_once('-').unwrap_or((text, text));
        let range = least.parse().ok().zip(most.parse().ok()).filter(|(least, most)| (1..=*most).contains(least));
        range.map(Some).ok_or_else(|| Failure::usage(format!("--nodes={text}: write N or MIN-MAX, from 1 on")))
    }

    /// Refuses options that exclude each other.
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.node_range()?;
        let MemoryFlags { mem, mem_per_cpu, mem_per_gpu } = self.memory;
        if [mem, mem_per_cpu, mem_per_gpu].iter().flatten().count() > 1 {
            return Err(Failure::usage("--mem, --mem-per-cpu and --mem-per-gpu exclude each other"));
        }
        Ok(())
    }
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
    #[arg(long)]
    pub(super) test_only: bool,
    #[arg(long)]
    pub(super) ignore_pbs: bool,
    #[arg(long)]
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
    #[arg(short, long)]
    pub(super) label: bool,
    #[arg(short, long)]
    pub(super) unbuffered: bool,
    #[arg(short = 'K', long, num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    pub(super) kill_on_bad_exit: Option<u32>,
    #[arg(short = 'W', long)]
    pub(super) wait: Option<u32>,
    #[arg(long)]
    pub(super) overlap: bool,
    /// Every step takes only the resources that it asks for
    #[arg(long)]
    exact: bool,
    #[arg(long)]
    pub(super) multi_prog: bool,
    #[arg(long, conflicts_with_all = ["input", "output", "error", "label", "multi_prog", "signal"])]
    pub(super) pty: bool,
    #[arg(long)]
    mpi: Option<String>,
    /// The program and its arguments
    #[arg(trailing_var_arg = true, required = true)]
    pub(super) command: Vec<String>,
}

impl SrunArgs {
    /// Refuses what a step with this number of tasks cannot do.
    pub(super) fn check(&self, tasks: u32) -> Result<(), Failure> {
        if let Some(kind) = self.mpi.as_ref().filter(|kind| tasks > 1 && *kind != "none") {
            return Err(Failure::usage(format!("--mpi={kind}: srun does not connect the ranks of an MPI program"))
                .with_hint("start the program with mpirun in a script of sbatch"));
        }
        self.flags.check()
    }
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

/// Reads the options of a job. `own` are the further options of its command that have no effect or are refused.
fn parse_job<T: FromArgMatches + CommandFactory>(
    arguments: Vec<String>,
    own: &[OptionGroup],
    flags_of: fn(&mut T) -> &mut JobFlags,
) -> Result<T, ParseError> {
    let groups: Vec<&OptionGroup> = SHARED.iter().chain(own).collect();
    // As with `getopt`, the word after an option is its value, also if it begins with a hyphen.
    let command = T::command().mut_args(|arg| {
        let needs_value = !arg.is_positional() && arg.get_action().takes_values() && !arg.is_require_equals_set();
        arg.allow_hyphen_values(needs_value)
    });
    let matches: ArgMatches = other_options::added_to(command, &groups).try_get_matches_from(arguments)?;
    let with_value = |name| (name, matches.try_get_one::<String>(name).ok().flatten().cloned());
    if let (name, Some(value)) = with_value("kill-on-invalid-dep")
        && !value.eq_ignore_ascii_case("yes")
    {
        let reason = "a job whose dependency can never be met is always cancelled";
        return Err(Failure::usage(format!("--{name}={value} is not possible: {reason}")).into());
    }
    let mut args = T::from_arg_matches(&matches)?;
    let flags = flags_of(&mut args);
    flags.ignored = other_options::given(&matches, &groups)?.into_iter().map(with_value).collect();
    flags.takes_whole_nodes = flags.ignored.extract_if(.., |option| *option == ("exclusive", None)).count() > 0;
    Ok(args)
}

/// Reads the options of `srun`.
pub(super) fn srun(mut arguments: Vec<String>) -> Result<SrunArgs, ParseError> {
    let read = |arguments| parse_job(arguments, OF_SRUN, |args: &mut SrunArgs| &mut args.flags);
    read(arguments.clone()).or_else(|error| {
        // The parser needs `=` before an optional value. Such a word may also belong to the command, so it stays at first.
        arguments.iter_mut().find(|word| *word == "-K0" || *word == "-K1").ok_or(error)?.insert(2, '=');
        read(arguments)
    })
}

/// Reads the options of `sbatch` on its command line.
pub(super) fn sbatch(arguments: Vec<String>) -> Result<SbatchArgs, ParseError> {
    parse_job(arguments, OF_SBATCH, |args: &mut SbatchArgs| &mut args.flags)
}

/// Variables that replace options of `sbatch`, and the names of these options.
const VARIABLES: &[(&str, &str)] = &[
    ("SBATCH_ACCOUNT", "account"),
    ("SBATCH_ARRAY_INX", "array"),
    ("SBATCH_CONSTRAINT", "constraint"),
    ("SBATCH_CPUS_PER_GPU", "cpus-per-gpu"),
    ("SBATCH_ERROR", "error"),
    ("SBATCH_EXPORT", "export"),
    ("SBATCH_GPUS", "gpus"),
    ("SBATCH_GPUS_PER_NODE", "gpus-per-node"),
    ("SBATCH_GPUS_PER_TASK", "gpus-per-task"),
    ("SBATCH_GRES", "gres"),
    ("SBATCH_INPUT", "input"),
    ("SBATCH_JOB_NAME", "job-name"),
    ("SBATCH_MEM_PER_CPU", "mem-per-cpu"),
    ("SBATCH_MEM_PER_GPU", "mem-per-gpu"),
    ("SBATCH_MEM_PER_NODE", "mem"),
    ("SBATCH_OPEN_MODE", "open-mode"),
    ("SBATCH_OUTPUT", "output"),
    ("SBATCH_PARTITION", "partition"),
    ("SBATCH_SIGNAL", "signal"),
    ("SBATCH_TIMELIMIT", "time"),
];

/// Variables that stand for options of `sbatch` without a value.
const SWITCH_VARIABLES: &[(&str, &str)] = &[
    ("SBATCH_IGNORE_PBS", "ignore-pbs"),
    ("SBATCH_NO_REQUEUE", "no-requeue"),
    ("SBATCH_OVERCOMMIT", "overcommit"),
    ("SBATCH_REQUEUE", "requeue"),
    ("SBATCH_WAIT", "wait"),
];

/// Adds the options in a script and in the environment to those of the command line. `variable` returns the value of an
/// environment variable.
pub(super) fn sbatch_with_script(
    command_line: &[String],
    script: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<SbatchArgs, ParseError> {
    let in_script = header::arguments(script)?;
    let of_script = sbatch(in_script.clone())?;
    // The script can only contain options. This also rejects them at the end of the command line.
    if let Some(word) = of_script.script.first() {
        return Err(Failure::usage(format!("`{word}` in a line with #SBATCH is no option")).into());
    }
    let values = VARIABLES.iter().filter_map(|(name, option)| Some(format!("--{option}={}", variable(name)?)));
    let switches = SWITCH_VARIABLES.iter().filter(|(name, _)| variable(name).is_some_and(|value| value != "0"));
    let in_variables: Vec<String> = values.chain(switches.map(|(_, option)| format!("--{option}"))).collect();
    // The last value of an option counts.
    let mut args = sbatch([&in_script, &in_variables, command_line].concat())?;
    // One way to ask for memory also replaces the other ways.
    let memories = [sbatch(command_line.to_vec())?, sbatch(in_variables)?, of_script].map(|args| args.flags.memory);
    args.flags.memory = memories.into_iter().find(|memory| *memory != MemoryFlags::default()).unwrap_or_default();
    Ok(args)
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
        let script = "#!/bin/sh\n\n#SBATCH -J 'my job' -c 1 # a comment\n#SBATCH --time=5 --mem-per-cpu=1G\n# text\necho\n#SBATCH -c 9\n";
        let variable = |name: &str| match name {
            "SBATCH_TIMELIMIT" => Some("6".to_owned()),
            "SBATCH_MEM_PER_NODE" => Some("2G".to_owned()),
            _ => None,
        };
        let args = sbatch_with_script(&words("--mem 3G run.sh --mem 4G"), script, variable).unwrap();
        assert_eq!((args.flags.job_name.as_deref(), args.flags.cpus_per_task), (Some("my job"), Some(1)));
        assert_eq!(args.flags.time, Some(TimeLimit(Some(Duration::from_secs(360)))));
        assert_eq!(args.flags.memory, MemoryFlags { mem: Some(Memory { bytes: 3 << 30 }), ..MemoryFlags::default() });
        assert_eq!(args.script, ["run.sh", "--mem", "4G"]);
        assert!(message(sbatch_with_script(&[], "#SBATCH 'x", |_| None)).contains("quotation mark"));
        assert!(message(sbatch_with_script(&[], "#SBATCH x.sh", |_| None)).contains("x.sh"));
    }

    #[test]
    fn options_without_meaning_are_ignored_and_others_refused() {
        let args =
            sbatch(words("-A team --qos=high --exclusive=user --mail-type=END --comment -x --nice=5 -c2 job.sh"))
                .unwrap();
        assert_eq!((args.flags.cpus_per_task, args.script), (Some(2), vec!["job.sh".to_owned()]));
        assert!(args.flags.ignored.contains(&("account", Some("team".to_owned()))) && args.flags.ignored.len() == 6);
        assert!(sbatch(words("-H job.sh")).is_ok_and(|args| args.flags.hold));
        assert!(message(sbatch(words("-F nodes job.sh"))).contains("--nodefile is not possible: flockwork chooses"));
        let step = srun(words("-K1 grep -K0")).unwrap();
        assert_eq!((step.kill_on_bad_exit, step.command), (Some(1), words("grep -K0")));
        assert!(message(sbatch(words("--time=soon job.sh"))).contains("soon"));
        let step = srun(words("-n1 --cpu-bind=q --cpus-per-task=1 -u --output o sh -s")).unwrap();
        assert_eq!((step.flags.ntasks, step.command), (Some(1), words("sh -s")));
    }

    #[test]
    fn number_of_nodes_is_a_range() {
        let check = |text: &str| sbatch(words(text)).unwrap().flags.check();
        assert!(check("-N 1").is_ok() && check("--nodes=1-8").is_ok());
        for wrong in ["-N 0", "-N 3-2", "-N many"] {
            assert!(check(wrong).unwrap_err().message.contains("write N or MIN-MAX"), "{wrong}");
        }
    }
}
