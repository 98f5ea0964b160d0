//! Defines the arguments of `flockwork submit`, and the parts of a spec that they describe.

use std::time::Duration;

use clap::Args;
use flockwork_client::output::error::Failure;
use flockwork_client::output::json_array::JsonArrayOption;
use flockwork_model::schedule::{Missed, Overlap, Schedule};
use flockwork_model::spec::Spec;
use flockwork_model::time::duration;

use super::job_options::{JobOptions, one_of};

/// `flockwork submit`.
#[derive(Debug, Clone, Default, Args)]
pub struct SubmitArgs {
    #[command(flatten)]
    pub(super) options: JobOptions,
    /// Submit the specs in this file (- for standard input): a JSON object, an array, or one object per line. A file
    /// in TOML is a flow of steps that start after each other. Job options apply to all fields that a spec
    /// does not set
    #[arg(short = 'f', long, value_name = "FILE|-", conflicts_with_all = ["command", "arg_file", "array"])]
    pub(super) file: Option<String>,
    /// Run the command once for each line of this file (- for standard input), as the tasks of one job. In the command,
    /// paths and texts, {} is replaced by the line, {#} by its number, and {braces} by {}. For the line in/a.wav, {#dir} is in,
    /// {#base} is a.wav, and {#stem} is a. Without the line or a part of it in the command, --env, --cwd, --image or --user,
    /// the line becomes the last argument. With {} in --stdin, each line is a job of its own
    #[arg(short = 'a', long, value_name = "FILE|-", requires = "command")]
    pub(super) arg_file: Option<String>,
    /// With --arg-file: create a job for each line instead of one array, and print all their ids. {} and {#} are also
    /// replaced in the text of --stdin
    #[arg(long, requires = "arg_file", conflicts_with_all = ["file", "array", "cron", "every", "replace", "parallel",
          "tasks_per_job", "halt"])]
    pub(super) job_per_line: bool,
    /// Run the command once for each of these numbers, as the tasks of one job: 1-100, 0-90:10 or 3,5,8-10. {} is
    /// replaced by the number
    #[arg(long, value_name = "RANGE", requires = "command", conflicts_with = "arg_file")]
    pub(super) array: Option<String>,
    /// Run the command once for each row of this CSV or TSV file (- for standard input), as the tasks of one job. {NAME} is
    /// replaced by the cell in the column NAME wherever {} works, and {} by the row as JSON
    #[arg(long, value_name = "FILE|-", requires = "command",
          conflicts_with_all = ["file", "arg_file", "array", "cron", "every", "replace"])]
    pub(super) table: Option<String>,
    /// Run the command at these times, as a schedule: minute, hour, day of month, month and day of week, as in a
    /// crontab. `flockwork cancel ID` ends it
    #[arg(long, value_name = "PATTERN", requires = "command", conflicts_with_all = ["arg_file", "array"])]
    pub(super) cron: Option<String>,
    /// Run the command again and again, once in each interval of this length
    #[arg(long, value_name = "TIME", requires = "command", value_parser = duration::parse,
          conflicts_with_all = ["arg_file", "array", "cron"])]
    pub(super) every: Option<Duration>,
    /// Time zone of --cron, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "cron")]
    pub(super) time_zone: Option<String>,
    /// At a planned time, if an earlier run has not ended: skip the new run, replace the earlier one, or allow both
    #[arg(long, value_name = "HOW", default_value = "skip",
          value_parser = one_of::<Overlap>(&["skip", "replace", "allow"]))]
    pub(super) overlap: Overlap,
    /// After the whole cluster was off: run the last missed run, all of them, or none
    #[arg(long, value_name = "WHICH", default_value = "last",
          value_parser = one_of::<Missed>(&["last", "all", "none"]))]
    pub(super) missed: Missed,
    /// Run at most this many of the tasks at once
    #[arg(short = 'j', long, visible_alias = "jobs", value_name = "N")]
    pub(super) parallel: Option<u32>,
    /// Run this many tasks one after the other in each job. This is faster for tasks that take less than about 0.1 s
    /// [default: 1, or 100 for more than 65,536 tasks]
    #[arg(long, value_name = "N")]
    pub(super) tasks_per_job: Option<u32>,
    /// End the tasks early: `now` (stop running tasks) or `soon` (let them end), a comma, and fail=N, fail=P% or
    /// success=N
    #[arg(long, value_name = "RULE")]
    pub(super) halt: Option<String>,
    /// Replace this job, usually a schedule. Of several users who replace it at the same time, only one succeeds. Runs of
    /// a schedule that have begun continue
    #[arg(long, value_name = "ID", requires = "command", conflicts_with_all = ["key", "arg_file"])]
    pub(super) replace: Option<String>,
    /// Wait until the jobs have ended. The exit code is that of the job, or 1 if one of several did not succeed
    #[arg(long)]
    pub(super) wait: bool,
    /// Print the specs and submit nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) json_array: JsonArrayOption,
    /// The program and its arguments
    #[arg(value_name = "CMD", required_unless_present = "file", trailing_var_arg = true)]
    pub(super) command: Vec<String>,
    #[arg(skip)]
    pub(super) mode: Mode,
}

/// How the user stays in touch with the jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// `submit` and `run --detach`.
    #[default]
    Unattended,
    /// `run`.
    Attached,
    /// `run --tty`.
    Terminal,
    /// `run --each-node`.
    EachNode,
}

impl SubmitArgs {
    /// Returns the schedule that the options describe, if there is one.
    pub(super) fn schedule(&self) -> Option<Schedule> {
        let Self { every, overlap, missed, .. } = *self;
        let schedule = Schedule { cron: self.cron.clone(), time_zone: self.time_zone.clone(), every, overlap, missed };
        (self.cron.is_some() || every.is_some()).then_some(schedule)
    }

    /// Whether the tasks come from the lines of a file.
    pub(super) fn is_list(&self) -> bool {
        self.arg_file.is_some() || self.table.is_some()
    }

    /// Returns the spec that the arguments describe, without tasks. With `-f`, it has no command.
    pub(super) fn spec(&self) -> Result<Spec, Failure> {
        self.spec_with(&self.options)
    }

    /// Like [`spec`](Self::spec), with other options for the job.
    pub(super) fn spec_with(&self, options: &JobOptions) -> Result<Spec, Failure> {
        let job = options.spec(self.command.clone())?;
        Ok(Spec { parallel: self.parallel, halt: self.halt.clone(), schedule: self.schedule().map(Box::new), ..job })
    }
}
