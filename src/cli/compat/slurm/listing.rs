//! `squeue` lists open jobs, and `sacct` also those that have ended.

use std::time::Duration;

use clap::{CommandFactory, Parser};
use flockwork::model::time::Timestamp;
use jiff::ZonedDateTime;

use super::job_rows::{JobRow, Selection, SlurmState, read, time_text};
use super::names::CLUSTER_NAME;
use super::numbers::JobName;
use super::options::{ParseError, parse};
use super::table::{TableFlags, fitted, line};
use super::values::moment;
use crate::cli::output::error::{Failure, exit};
use crate::cli::output::render::{now, printable};
use crate::cli::session::Session;

/// How long `squeue` lists jobs after their end. `scontrol show config` prints it, too.
pub(super) const MIN_JOB_AGE: Duration = Duration::from_secs(3_600);

/// The columns of `squeue`. A job number has up to 19 digits, and the tasks of an array need more space.
const SQUEUE_FORMAT: &str = "%.28i %.9P %.8j %.2t %.8M %R";

/// The fields of `sacct`.
const SACCT_FIELDS: &str = "JobID%22,JobName,Partition,Account%8,AllocCPUS%9,State,ExitCode%8";

/// The options of `squeue`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "squeue",
    version,
    about = "List jobs",
    no_binary_name = true,
    infer_long_args = true,
    disable_help_flag = true
)]
struct SqueueArgs {
    #[command(flatten)]
    table: TableFlags,
    /// States, separated by commas, or `all` [default: jobs that have not ended]
    #[arg(short = 't', long)]
    states: Option<String>,
    #[arg(short, long, value_delimiter = ',')]
    jobs: Vec<JobName>,
    #[arg(short, long, alias = "job-name")]
    name: Option<String>,
    #[arg(short, long)]
    user: Option<String>,
    /// Only the jobs of this user
    #[arg(long)]
    me: bool,
    #[arg(short, long, hide = true)]
    array: bool,
}

pub(super) async fn squeue(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: SqueueArgs = parse(SqueueArgs::command(), arguments)?;
    let states = args.states.as_deref().map(SlurmState::read_list);
    let only_open = states.as_ref().is_none_or(|states| states.iter().all(|state| state.is_open()));
    let users = args.user.clone().or_else(|| args.me.then(user));
    let selection = Selection { jobs: args.jobs.clone(), names: args.name.clone(), users, only_open };
    let (format, mut lines) = args.table.begin(SQUEUE_FORMAT, |letter| squeue_field(letter, None))?;
    let rows = read(&session.client()?, &selection).await?;
    let now = now();
    for row in rows {
        let is_recent = row.ended_at.is_none_or(|ended| now.since(ended) <= MIN_JOB_AGE);
        let has_state = states.as_ref().is_none_or(|states| states.contains(&row.state));
        if is_recent && has_state && args.table.includes(&row.partition) {
            lines.push(line(&format, |letter| squeue_field(letter, Some(&row))).map_err(Failure::usage)?);
        }
    }
    print(session, &lines)
}

/// Returns the value of a field for a job.
type FieldValue = fn(&JobRow) -> String;

/// Returns the title of a field of `squeue`, or its value for a job.
fn squeue_field(letter: char, row: Option<&JobRow>) -> Option<String> {
    let (title, value): (&str, FieldValue) = match letter {
        'i' => ("JOBID", JobRow::id),
        'A' | 'F' => ("ARRAY_JOB_ID", |row| row.number.to_string()),
        'K' => ("ARRAY_TASK_ID", |row| row.task.clone().unwrap_or_else(|| "N/A".to_owned())),
        'j' => ("NAME", |row| row.name.clone()),
        't' => ("ST", |row| row.state.names().1.to_owned()),
        'T' => ("STATE", |row| row.state.names().0.to_owned()),
        'u' => ("USER", |row| row.user.clone()),
        'M' => ("TIME", JobRow::elapsed_text),
        'l' => ("TIME_LIMIT", JobRow::time_limit_text),
        'L' => ("TIME_LEFT", |row| {
            row.time_limit.map_or_else(
                || "UNLIMITED".to_owned(),
                |limit| super::values::clock_text(limit.saturating_sub(row.elapsed())),
            )
        }),
        'D' => ("NODES", |_| "1".to_owned()),
        'N' => ("NODELIST", |row| row.nodes.clone()),
        'R' => ("NODELIST(REASON)", |row| {
            if row.state == SlurmState::Pending { format!("({})", row.reason) } else { row.nodes.clone() }
        }),
        'r' => ("REASON", |row| if row.state.is_open() { row.reason.clone() } else { "None".to_owned() }),
        'P' => ("PARTITION", |row| row.partition.clone()),
        'a' => ("ACCOUNT", |_| "(null)".to_owned()),
        'C' => ("CPUS", |row| row.cpus.to_string()),
        'm' => ("MIN_MEMORY", |row| row.memory.to_string()),
        'Q' => ("PRIORITY", |row| row.priority.to_string()),
        'V' => ("SUBMIT_TIME", |row| time_text(row.submitted_at, "N/A")),
        'S' => ("START_TIME", |row| time_text(row.started_at, "N/A")),
        'e' => ("END_TIME", |row| time_text(row.ended_at, "N/A")),
        'Z' => ("WORK_DIR", |row| row.dir.clone()),
        _ => return None,
    };
    Some(row.map_or_else(|| title.to_owned(), |row| printable(&value(row)).into_owned()))
}

/// The options of `sacct`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "sacct",
    version,
    about = "List jobs, also those that have ended",
    no_binary_name = true,
    infer_long_args = true,
    disable_help_flag = true
)]
struct SacctArgs {
    #[arg(short, long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    #[arg(short, long)]
    noheader: bool,
    /// Fields, separated by commas, such as JobID,State%20
    #[arg(short = 'o', long)]
    format: Option<String>,
    #[arg(short, long, value_delimiter = ',')]
    jobs: Vec<JobName>,
    #[arg(long)]
    name: Option<String>,
    #[arg(short, long)]
    user: Option<String>,
    #[arg(short, long)]
    state: Option<String>,
    /// Only jobs that had not ended at this time [default: midnight, or all jobs with --jobs]
    #[arg(short = 'S', long)]
    starttime: Option<String>,
    /// Only jobs that were submitted before this time
    #[arg(short = 'E', long)]
    endtime: Option<String>,
    /// Separate the fields by `|`, also at the end
    #[arg(short, long)]
    parsable: bool,
    /// Separate the fields by `|`
    #[arg(short = 'P', long)]
    parsable2: bool,
    #[arg(long, default_value = "|")]
    delimiter: String,
    #[arg(short = 'X', long, hide = true)]
    allocations: bool,
    #[arg(short, long, hide = true)]
    allusers: bool,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
    #[arg(short = 'D', long, hide = true)]
    duplicates: bool,
}

/// A column of `sacct`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Column {
    name: String,
    width: usize,
    is_right: bool,
}

pub(super) async fn sacct(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: SacctArgs = parse(SacctArgs::command(), arguments)?;
    let columns = columns(args.format.as_deref().unwrap_or(SACCT_FIELDS))?;
    let now = ZonedDateTime::now();
    let time = |option: &str, text: &Option<String>| -> Result<Option<Timestamp>, Failure> {
        let Some(text) = text else { return Ok(None) };
        let at = moment(text, &now).ok_or_else(|| {
            Failure::usage(format!("{option}={text}: write a time such as 2026-12-23T08:00 or now-2hours"))
        })?;
        Ok(Some(Timestamp(u64::try_from(at.timestamp().as_millisecond()).unwrap_or_default())))
    };
    let midnight = args.jobs.is_empty().then(|| "today".to_owned());
    let from = time("--starttime", &args.starttime.clone().or(midnight))?;
    let until = time("--endtime", &args.endtime)?;
    let states = args.state.as_deref().map(SlurmState::read_list);
    let selection = Selection { jobs: args.jobs, names: args.name, users: args.user, only_open: false };
    let rows = read(&session.client()?, &selection).await?;
    let is_wanted = |row: &JobRow| {
        row.ended_at.is_none_or(|ended| from.is_none_or(|from| ended >= from))
            && row.submitted_at.is_none_or(|submitted| until.is_none_or(|until| submitted <= until))
            && states.as_ref().is_none_or(|states| states.contains(&row.state))
    };
    let is_table = !args.parsable && !args.parsable2;
    let write = |values: Vec<String>| {
        if is_table {
            let fields = columns.iter().zip(&values);
            let fields = fields.map(|(column, value)| fitted(value, Some(column.width), column.is_right));
            return fields.collect::<Vec<_>>().join(" ").trim_end().to_owned();
        }
        let line = values.join(&args.delimiter);
        if args.parsable { line + &args.delimiter } else { line }
    };
    let mut lines = Vec::new();
    if !args.noheader {
        lines.push(write(columns.iter().map(|column| column.name.clone()).collect()));
        if is_table {
            lines.push(write(columns.iter().map(|column| "-".repeat(column.width)).collect()));
        }
    }
    for row in rows.iter().filter(|row| is_wanted(row)) {
        let value = |column: &Column| sacct_field(&column.name, row).unwrap_or_default();
        lines.push(write(columns.iter().map(|column| printable(&value(column)).into_owned()).collect()));
    }
    print(session, &lines)
}

/// Reads `JobID,State%20,NodeList%-256`. The names get the spelling of Slurm.
fn columns(text: &str) -> Result<Vec<Column>, Failure> {
    let read = |part: &str| {
        let (name, width) = part.split_once('%').unwrap_or((part, "10"));
        let known = SACCT_COLUMNS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        let known = known.ok_or_else(|| {
            let all: Vec<&str> = SACCT_COLUMNS.iter().map(|(known, _)| *known).collect();
            Failure::usage(format!("the field `{name}` is not supported"))
                .with_hint(format!("fields: {}", all.join(" ")))
        })?;
        let (width, is_left) = width.strip_prefix('-').map_or((width, false), |width| (width, true));
        let width = width.parse().map_err(|_| Failure::usage(format!("`{part}` has an invalid width")))?;
        Ok(Column { name: known.0.to_owned(), width, is_right: !is_left && known.0 != "JobID" })
    };
    text.split(',').filter(|part| !part.is_empty()).map(read).collect()
}

/// Returns the value of a field of `sacct`. Empty if flockwork has no such value.
fn sacct_field(name: &str, row: &JobRow) -> Option<String> {
    SACCT_COLUMNS.iter().find(|(known, _)| *known == name).map(|(_, value)| value(row))
}

/// The fields of `sacct`, and their values.
const SACCT_COLUMNS: &[(&str, FieldValue)] = &[
    ("JobID", JobRow::id),
    ("JobIDRaw", JobRow::id),
    ("JobName", |row| row.name.clone()),
    ("State", |row| row.state.names().0.to_owned()),
    ("ExitCode", |row| format!("{}:{}", row.exit_code, row.signal)),
    ("DerivedExitCode", |row| format!("{}:{}", row.exit_code, row.signal)),
    ("Elapsed", JobRow::elapsed_text),
    ("ElapsedRaw", |row| row.elapsed().as_secs().to_string()),
    ("Submit", |row| time_text(row.submitted_at, "Unknown")),
    ("Start", |row| time_text(row.started_at, "Unknown")),
    ("End", |row| time_text(row.ended_at, "Unknown")),
    ("NodeList", |row| if row.nodes.is_empty() { "None assigned".to_owned() } else { row.nodes.clone() }),
    ("NNodes", |_| "1".to_owned()),
    ("AllocNodes", |_| "1".to_owned()),
    ("Partition", |row| row.partition.clone()),
    ("User", |row| row.user.clone()),
    ("Account", |_| String::new()),
    ("QOS", |_| String::new()),
    ("Cluster", |_| CLUSTER_NAME.to_owned()),
    ("NCPUS", |row| row.cpus.to_string()),
    ("AllocCPUS", |row| row.cpus.to_string()),
    ("ReqCPUS", |row| row.cpus.to_string()),
    ("ReqMem", |row| format!("{}M", row.memory.bytes >> 20)),
    ("MaxRSS", |row| row.peak_memory.map(|memory| format!("{}K", memory.bytes >> 10)).unwrap_or_default()),
    ("TotalCPU", |row| row.cpu_time.map(super::values::clock_text).unwrap_or_default()),
    ("CPUTimeRAW", |row| (row.elapsed().as_secs() * row.cpus).to_string()),
    ("CPUTime", |row| super::values::clock_text(row.elapsed().saturating_mul(row.cpus as u32))),
    ("Timelimit", JobRow::time_limit_text),
    ("Priority", |row| row.priority.to_string()),
    ("Reason", |row| row.reason.clone()),
    ("Restarts", |row| row.restarts.to_string()),
    ("WorkDir", |row| row.dir.clone()),
    ("Comment", |_| String::new()),
    ("AllocTRES", |_| String::new()),
    ("ReqTRES", |_| String::new()),
];

/// Returns the name of the user who runs this command, or else the number.
pub(super) fn user() -> String {
    let id = rustix::process::getuid().as_raw().to_string();
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    // Programs that ask for the jobs of a user take the name from here. Services and containers often lack `USER`.
    let name_of = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?.to_owned();
        (fields.nth(1) == Some(&id)).then_some(name)
    };
    // The users of other directory services are not in the file.
    let variable = || std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).ok().filter(|name| !name.is_empty());
    passwd.lines().find_map(name_of).or_else(variable).unwrap_or(id)
}

/// Prints lines. An empty list prints nothing.
pub(super) fn print(session: &Session, lines: &[String]) -> Result<u8, ParseError> {
    if !lines.is_empty() {
        session.printer.line(&lines.join("\n")).map_err(Failure::from)?;
    }
    Ok(exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::super::table::{Piece, pieces};
    use super::*;

    #[test]
    fn columns_have_names_and_widths() {
        let read = columns("jobid,state%20,nodelist%-256").unwrap();
        let expected = [("JobID", 10, false), ("State", 20, true), ("NodeList", 256, false)];
        let expected = expected.map(|(name, width, is_right)| Column { name: name.to_owned(), width, is_right });
        assert_eq!(read, expected);
        assert!(columns("JobID,Nonsense").unwrap_err().message.contains("Nonsense"));
        assert!(columns("JobID%x").is_err());
        assert_eq!(columns(SACCT_FIELDS).unwrap().len(), 7);
        assert!(pieces(SQUEUE_FORMAT).unwrap().into_iter().all(|piece| match piece {
            Piece::Field { letter, .. } => squeue_field(letter, None).is_some(),
            Piece::Text(_) => true,
        }));
    }
}
