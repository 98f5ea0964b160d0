//! `squeue` lists the jobs that have not ended, and on request those that ended recently.

use std::time::Duration;

use clap::{CommandFactory, Parser};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{now, printable, write_stderr};
use flockwork_client::session::Session;
use flockwork_client::settings::os_user::user;

use super::host_lists::host_names;
use super::job_details::{stderr_path, stdout_path};
use super::job_rows::{JobRow, Selection, find, read, time_text};
use super::states::SlurmState;
use super::table::FieldKind::{Detail, JobNumber};
use super::table::{Field, TableFlags, or_null, print};
use crate::slurm::names::CLUSTER_NAME;
use crate::slurm::numbers::job_names;
use crate::slurm::options::{ParseError, parse};
use crate::slurm::values::clock_text;

/// How long `squeue` lists jobs after their end. `scontrol show config` prints it, too.
pub(super) const MIN_JOB_AGE: Duration = Duration::from_secs(3_600);

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

/// The options of `squeue`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "squeue",
    version,
    about = "List jobs",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true,
    disable_help_flag = true
)]
struct SqueueArgs {
    #[command(flatten)]
    table: TableFlags,
    /// States, separated by commas, or `all` [default: jobs that have not ended]
    #[arg(short = 't', long)]
    states: Option<String>,
    /// Only these jobs
    #[arg(short, long, alias = "job")]
    jobs: Vec<String>,
    /// Only jobs with these names
    #[arg(short, long, alias = "job-name")]
    name: Option<String>,
    /// Only the jobs of these users
    #[arg(short, long, alias = "users")]
    user: Option<String>,
    /// Only the jobs of this user
    #[arg(long)]
    me: bool,
    /// Only jobs on these nodes
    #[arg(short = 'w', long, alias = "nodes")]
    nodelist: Option<String>,
    /// Print a line for each waiting task of an array
    #[arg(short = 'r', long)]
    array: bool,
    /// List the waiting jobs
    #[arg(long)]
    start: bool,
    // Jobs have no accounts and no quality of service.
    #[arg(short = 'A', long, hide = true)]
    account: Option<String>,
    #[arg(short, long, hide = true)]
    qos: Option<String>,
}

pub(crate) async fn squeue(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    Ok(with_load_errors(list(session, parse(SqueueArgs::command(), arguments)?).await)?)
}

async fn list(session: &Session, args: SqueueArgs) -> Outcome {
    let states = args.states.as_deref().or(args.start.then_some("PENDING")).map(SlurmState::read_list).transpose()?;
    let format = match (args.start, args.table.long) {
        (true, _) => START_FORMAT,
        (false, true) => LONG_FORMAT,
        (false, false) => DEFAULT_FORMAT,
    };
    let table = args.table.table(FIELDS, "SQUEUE_FORMAT", format)?;
    let selection = Selection {
        jobs: job_names(&args.jobs)?,
        names: args.name,
        users: args.user.or_else(|| args.me.then(user)),
        partitions: args.table.partition,
        nodes: args.nodelist.as_deref().map(host_names).transpose()?,
        only_open: states.as_ref().is_none_or(|states| states.iter().all(|state| state.is_open())),
        ended_since: Some(now() - MIN_JOB_AGE),
        with_details: table.has_details(),
    };
    let client = session.client()?;
    let mut rows = read(&client, &selection).await?;
    if let ([job], true) = (selection.jobs.as_slice(), rows.is_empty())
        && find(&client, &job.id_prefix()).await?.is_none()
    {
        return Err(unknown_job());
    }
    let now = now();
    rows.retain(|row| {
        row.ended_at.is_none_or(|ended| now.since(ended) <= MIN_JOB_AGE)
            && states.as_ref().is_none_or(|states| states.contains(&row.state))
    });
    if args.array {
        rows = rows.into_iter().flat_map(JobRow::split).collect();
    }
    rows.sort_by_cached_key(|row| (row.partition.clone(), row.state.names().1));
    print(session, &table.lines(rows))
}

/// Returns Slurm's error for a job that does not exist.
pub(super) fn unknown_job() -> Failure {
    Failure::new(Kind::NotFound, "Invalid job id specified")
}

/// Prints two errors in Slurm's words. Programs tell by them whether a job is gone, or whether they must ask again.
pub(super) fn with_load_errors(outcome: Outcome) -> Outcome {
    let text = match &outcome {
        Err(Failure { kind: Kind::NotFound, message, .. }) => message.clone(),
        Err(Failure { kind: Kind::Unreachable, message, .. }) => {
            format!("Unable to contact slurm controller ({message})")
        }
        Ok(_) | Err(_) => return outcome,
    };
    write_stderr(&format!("slurm_load_jobs error: {}\n", printable(&text)));
    Ok(exit::FAILED)
}

/// Writes a duration as `squeue` does: `M:SS`, `H:MM:SS` or `D-HH:MM:SS`. `None` stands for no limit.
fn short_clock_text(duration: Option<Duration>) -> String {
    let Some(duration) = duration else { return "UNLIMITED".to_owned() };
    match duration.as_secs() {
        seconds @ ..3_600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        seconds @ 3_600..86_400 => format!("{}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60),
        _ => clock_text(duration),
    }
}

const fn field(letter: char, name: &'static str, title: &'static str, value: fn(&JobRow) -> String) -> Field<JobRow> {
    Field::new(letter, name, title, value)
}

const FIELDS: &[Field<JobRow>] = &[
    field('i', "JobArrayID", "JOBID", JobRow::id).with(JobNumber),
    field('A', "JobID", "JOBID", JobRow::plain_id).with(JobNumber),
    field('F', "ArrayJobID", "ARRAY_JOB_ID", |row| row.number.to_string()).with(JobNumber),
    field('K', "ArrayTaskID", "ARRAY_TASK_ID", |row| row.tasks_text().unwrap_or_else(|| "N/A".to_owned())),
    field('j', "Name", "NAME", |row| row.name.clone()),
    field('t', "StateCompact", "ST", |row| row.state.names().1.to_owned()),
    field('T', "State", "STATE", |row| row.state.names().0.to_owned()),
    field('u', "UserName", "USER", |row| or_null(&row.user)),
    field('M', "TimeUsed", "TIME", |row| short_clock_text(Some(row.elapsed()))),
    field('l', "TimeLimit", "TIME_LIMIT", |row| short_clock_text(row.time_limit)),
    field('L', "TimeLeft", "TIME_LEFT", |row| {
        short_clock_text(row.time_limit.map(|limit| limit.saturating_sub(row.elapsed())))
    }),
    field('D', "NumNodes", "NODES", |row| row.node_count.to_string()),
    field('N', "NodeList", "NODELIST", |row| row.nodes.clone()),
    field('B', "BatchHost", "EXEC_HOST", |row| if row.nodes.is_empty() { "n/a" } else { row.batch_host() }.to_owned()),
    field('R', "ReasonList", "NODELIST(REASON)", |row| match row.reason {
        "None" => row.nodes.clone(),
        reason => format!("({reason})"),
    }),
    field('r', "Reason", "REASON", |row| row.reason.to_owned()),
    field(' ', "System_Comment", "SYSTEM_COMMENT", |row| or_null(&row.explanation)),
    field('P', "Partition", "PARTITION", |row| row.partition.clone()),
    field(' ', "Cluster", "CLUSTER", |_| CLUSTER_NAME.to_owned()),
    field('C', "NumCPUs", "CPUS", |row| row.all_cpus().to_string()),
    field('c', "MinCpus", "MIN_CPUS", |row| row.cpus.to_string()),
    field('m', "MinMemory", "MIN_MEMORY", JobRow::memory_text),
    field('b', "tres-per-node", "TRES_PER_NODE", |row| match row.gpus {
        0 => "N/A".to_owned(),
        gpus => format!("gres:gpu:{gpus}"),
    }),
    field(' ', "tres-alloc", "TRES_ALLOC", JobRow::resources_text),
    field('Q', "PriorityLong", "PRIORITY", |row| row.priority.to_string()),
    field('p', "Priority", "PRIORITY", |row| row.priority.to_string()),
    field('V', "SubmitTime", "SUBMIT_TIME", |row| time_text(row.submitted_at, "N/A")),
    field('S', "StartTime", "START_TIME", |row| time_text(row.started_at.or(row.starts_by), "N/A")),
    field('e', "EndTime", "END_TIME", |row| time_text(row.expected_end(), "N/A")),
    field('Z', "WorkDir", "WORK_DIR", |row| row.dir.clone()),
    field(' ', "RestartCnt", "RESTART_COUNT", |row| row.restarts.to_string()),
    // Slurm prints the status as `wait` returns it.
    field(' ', "exit_code", "EXIT_CODE", |row| (row.exit_code << 8 | row.signal).to_string()),
    field('o', "Command", "COMMAND", |row| or_null(&row.details.command)).with(Detail),
    field('E', "Dependency", "DEPENDENCY", |row| or_null(&row.details.dependency)).with(Detail),
    field(' ', "NumTasks", "TASKS", |row| row.details.processes().to_string()).with(Detail),
    field(' ', "STDOUT", "STDOUT", stdout_path).with(Detail),
    field(' ', "STDERR", "STDERR", stderr_path).with(Detail),
    field('a', "Account", "ACCOUNT", |_| or_null("")),
    field('k', "Comment", "COMMENT", |_| or_null("")),
    field('q', "QOS", "QOS", |_| or_null("")),
    field('v', "Reservation", "RESERVATION", |_| or_null("")),
    field('Y', "SchedNodes", "SCHEDNODES", |_| or_null("")),
];

/// Returns `NAME(UID)`, or only the name if this machine has no such account.
pub(super) fn with_user_id(name: &str) -> String {
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let id = passwd.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1));
    id.map_or_else(|| or_null(name), |id| format!("{name}({id})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_times_have_no_hours() {
        let text = |seconds| short_clock_text(Some(Duration::from_secs(seconds)));
        assert_eq!([7, 3_599, 5_400, 90_000].map(text), ["0:07", "59:59", "1:30:00", "1-01:00:00"]);
    }
}
