//! `sacct` lists jobs with their outcomes, as long as the cluster keeps them.

use clap::{CommandFactory, Parser};
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::printable;
use flockwork_client::session::Session;
use flockwork_model::time::Timestamp;
use jiff::ZonedDateTime;
use jiff::civil::{Date, Time};

use super::host_lists::host_names;
use super::job_rows::{JobRow, Selection, read, time_text};
use super::states::SlurmState;
use super::table::{fitted, print};
use crate::slurm::names::CLUSTER_NAME;
use crate::slurm::numbers::job_names;
use crate::slurm::options::{ParseError, parse};
use crate::slurm::values::{clock_text, moment};

const DEFAULT_FIELDS: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF_FIELDS: &str = "JobID,State,ExitCode";

/// The options of `sacct`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "sacct",
    version,
    about = "List jobs, also those that have ended",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true,
    disable_help_flag = true
)]
struct SacctArgs {
    /// Print help
    #[arg(short, long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Print no header
    #[arg(short, long)]
    noheader: bool,
    /// Fields, separated by commas, such as JobID,State%20
    #[arg(short = 'o', long, alias = "fields")]
    format: Vec<String>,
    /// Print the fields JobID, State and ExitCode
    #[arg(short, long)]
    brief: bool,
    /// Print the names of all fields
    #[arg(short = 'e', long)]
    helpformat: bool,
    /// Only these jobs
    #[arg(short, long)]
    jobs: Vec<String>,
    /// Only jobs with these names
    #[arg(long)]
    name: Option<String>,
    /// Only the jobs of these users
    #[arg(short, long)]
    user: Option<String>,
    /// Only jobs in these states
    #[arg(short, long)]
    state: Option<String>,
    /// Only jobs of these partitions
    #[arg(short = 'r', long)]
    partition: Option<String>,
    /// Only jobs that ran on these nodes
    #[arg(short = 'N', long)]
    nodelist: Option<String>,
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
    /// Text in place of `|`
    #[arg(long, default_value = "|")]
    delimiter: String,
    /// Print a line for each waiting task of an array
    #[arg(long)]
    array: bool,
    /// Unit of ReqMem and MaxRSS
    #[arg(long, ignore_case = true, value_parser = ["K", "M", "G", "T"])]
    units: Option<String>,
    #[arg(short = 'X', long, hide = true)]
    allocations: bool,
    #[arg(short, long, hide = true)]
    allusers: bool,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
    #[arg(short = 'L', long, aliases = ["local", "noconvert"], hide = true)]
    allclusters: bool,
    #[arg(short = 'A', long, hide = true)]
    accounts: Option<String>,
    #[arg(short = 'D', long, hide = true)]
    duplicates: bool,
}

/// A field of `sacct`: its name, its default width, and its value for a job.
type Field = (&'static str, u16, fn(&JobRow) -> String);

/// A column of `sacct`.
#[derive(Debug, Clone)]
struct Column {
    name: &'static str,
    value: fn(&JobRow) -> String,
    width: usize,
    is_right: bool,
}

pub(crate) async fn sacct(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: SacctArgs = parse(SacctArgs::command(), arguments)?;
    if args.helpformat {
        return Ok(print(session, &FIELDS.iter().map(|(name, ..)| (*name).to_owned()).collect::<Vec<_>>())?);
    }
    let mut fields: Vec<String> = args.brief.then(|| BRIEF_FIELDS.to_owned()).into_iter().collect();
    fields.extend(args.format.iter().cloned());
    if fields.is_empty() {
        fields.push(std::env::var("SACCT_FORMAT").unwrap_or_else(|_| DEFAULT_FIELDS.to_owned()));
    }
    let columns = columns(&fields.join(","))?;
    let now = ZonedDateTime::now();
    let time = |option: &str, text: Option<&str>| -> Result<Option<Timestamp>, Failure> {
        let Some(text) = text else { return Ok(None) };
        let at = past_moment(text, &now).ok_or_else(|| {
            Failure::usage(format!("{option}={text}: write a time such as 08:00, 2026-12-23T08:00 or now-2hours"))
        })?;
        Ok(Some(Timestamp(u64::try_from(at.timestamp().as_millisecond()).unwrap_or_default())))
    };
    let from = time("--starttime", args.starttime.as_deref().or(args.jobs.is_empty().then_some("today")))?;
    let until = time("--endtime", args.endtime.as_deref())?;
    let states = args.state.as_deref().map(SlurmState::read_list).transpose()?;
    let selection = Selection {
        jobs: job_names(&args.jobs)?,
        names: args.name.clone(),
        users: args.user.clone(),
        partitions: args.partition.clone(),
        nodes: args.nodelist.as_deref().map(host_names).transpose()?,
        ended_since: from,
        ..Selection::default()
    };
    let mut rows = read(&session.client()?, &selection).await?;
    rows.retain(|row| {
        row.ended_at.is_none_or(|ended| from.is_none_or(|from| ended >= from))
            && row.submitted_at.is_none_or(|submitted| until.is_none_or(|until| submitted <= until))
            && states.as_ref().is_none_or(|states| states.contains(&row.state))
    });
    if args.array {
        rows = rows.into_iter().flat_map(JobRow::split).collect();
    }
    Ok(print(session, &lines(&args, columns, &rows))?)
}

fn lines(args: &SacctArgs, mut columns: Vec<Column>, rows: &[JobRow]) -> Vec<String> {
    let value = |column: &Column, row: &JobRow| match (column.name, &args.units) {
        ("ReqMem", Some(unit)) => in_unit(row.memory.bytes, unit),
        ("MaxRSS", Some(unit)) => row.peak_memory.map(|memory| in_unit(memory.bytes, unit)).unwrap_or_default(),
        _ => printable(&(column.value)(row)).into_owned(),
    };
    // A cut job number would name another job.
    for column in columns.iter_mut().filter(|column| column.name.starts_with("JobID") && column.width > 0) {
        column.width = rows.iter().map(|row| (column.value)(row).len()).fold(column.width, usize::max);
    }
    let is_table = !args.parsable && !args.parsable2;
    let write = |values: Vec<String>| {
        if is_table {
            let cells: Vec<String> = columns.iter().zip(&values).map(|(column, value)| cell(column, value)).collect();
            return cells.join(" ").trim_end().to_owned();
        }
        let line = values.join(&args.delimiter);
        if args.parsable { line + &args.delimiter } else { line }
    };
    let mut lines = Vec::new();
    if !args.noheader {
        let title = |column: &Column| {
            if is_table { fitted(column.name, column.width, column.is_right) } else { column.name.to_owned() }
        };
        lines.push(write(columns.iter().map(title).collect()));
        if is_table {
            lines.push(write(columns.iter().map(|column| "-".repeat(column.width)).collect()));
        }
    }
    lines.extend(rows.iter().map(|row| write(columns.iter().map(|column| value(column, row)).collect())));
    lines
}

/// Fits a value into its column. A cut value ends with `+`.
fn cell(column: &Column, value: &str) -> String {
    if column.width > 0 && value.chars().count() > column.width {
        return value.chars().take(column.width - 1).chain(['+']).collect();
    }
    fitted(value, column.width, column.is_right)
}

/// Writes an amount of memory in the unit K, M, G or T.
fn in_unit(bytes: u64, unit: &str) -> String {
    let unit = unit.to_ascii_uppercase();
    let unit_bytes = 1u64 << (10 * ("KMGT".find(&unit).unwrap_or_default() + 1));
    let decimals = if bytes.is_multiple_of(unit_bytes) { 0 } else { 2 };
    format!("{:.decimals$}{unit}", bytes as f64 / unit_bytes as f64)
}

/// Reads a point in time for a look back. A time of day is that of today, and `MM/DD` or `MMDD` is in this year.
fn past_moment(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let at = |date: Date, time| date.to_datetime(time).to_zoned_datetime(now.time_zone().clone()).ok();
    let time_of = |text: &str| match text.to_ascii_uppercase().replace(' ', "").as_str() {
        "MIDNIGHT" => Some(Time::midnight()),
        "NOON" => Some(Time::constant(12, 0, 0, 0)),
        text => ["%H:%M", "%H:%M:%S", "%I:%M%p", "%I:%M:%S%p"].iter().find_map(|form| Time::strptime(form, text).ok()),
    };
    if let Some(time) = time_of(text) {
        return at(now.date(), time);
    }
    let date_of = |text: &str| {
        let digits = text.replace(['/', '.'], "");
        let with_year = if digits.len() == 4 { format!("{digits}{:02}", now.year() % 100) } else { digits };
        Date::strptime("%m%d%y", &with_year).ok().filter(|_| with_year.len() == 6)
    };
    let (date, time) =
        text.split_once('-').map_or((text, Some(Time::midnight())), |(date, time)| (date, time_of(time)));
    match date_of(date).zip(time) {
        Some((date, time)) => at(date, time),
        None => moment(text, now),
    }
}

/// Reads `JobID,State%20,NodeList%-256`. As in Slurm, the beginning of a name is enough.
fn columns(text: &str) -> Result<Vec<Column>, Failure> {
    let read = |part: &str| {
        let (name, width) = part.split_once('%').map_or((part, None), |(name, width)| (name, Some(width)));
        let begins = |known: &str| known.get(..name.len()).is_some_and(|known| known.eq_ignore_ascii_case(name));
        let known = FIELDS.iter().find(|(known, ..)| !name.is_empty() && begins(known));
        let &(name, default_width, value) = known.ok_or_else(|| {
            Failure::usage(format!("the field `{name}` is not supported")).with_hint("`sacct -e` lists the fields")
        })?;
        let is_right = !name.starts_with("JobID") && width.is_none_or(|width| !width.starts_with('-'));
        let width = width.map_or(Ok(default_width), |width| width.trim_start_matches('-').parse());
        let width = width.map_err(|_| Failure::usage(format!("`{part}` has an invalid width")))?;
        Ok(Column { name, value, width: width.into(), is_right })
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(read).collect()
}

/// The fields. A name comes before the names that begin with it. A value is empty if flockwork has none.
const FIELDS: &[Field] = &[
    ("JobID", 12, JobRow::id),
    ("JobIDRaw", 12, JobRow::raw_id),
    ("JobName", 10, |row| row.name.clone()),
    ("State", 10, |row| row.state.names().0.to_owned()),
    ("ExitCode", 8, |row| format!("{}:{}", row.exit_code, row.signal)),
    ("DerivedExitCode", 15, |row| format!("{}:{}", row.exit_code, row.signal)),
    ("Elapsed", 10, |row| clock_text(row.elapsed())),
    ("ElapsedRaw", 10, |row| row.elapsed().as_secs().to_string()),
    ("Submit", 19, |row| time_text(row.submitted_at, "Unknown")),
    ("Start", 19, |row| time_text(row.started_at, "Unknown")),
    ("End", 19, |row| time_text(row.ended_at, "Unknown")),
    ("NodeList", 15, |row| if row.nodes.is_empty() { "None assigned".to_owned() } else { row.nodes.clone() }),
    ("NNodes", 8, |row| row.node_count.to_string()),
    ("AllocNodes", 10, |row| row.node_count.to_string()),
    ("ReqNodes", 8, |row| row.node_count.to_string()),
    ("Partition", 10, |row| row.partition.clone()),
    ("User", 9, |row| row.user.clone()),
    ("Cluster", 10, |_| CLUSTER_NAME.to_owned()),
    ("NCPUS", 10, |row| row.all_cpus().to_string()),
    ("AllocCPUS", 10, |row| row.all_cpus().to_string()),
    ("ReqCPUS", 8, |row| row.all_cpus().to_string()),
    ("ReqMem", 10, |row| format!("{}M", row.memory.bytes >> 20)),
    ("MaxRSS", 10, |row| row.peak_memory.map(|memory| format!("{}K", memory.bytes >> 10)).unwrap_or_default()),
    ("TotalCPU", 10, |row| row.cpu_time.map(clock_text).unwrap_or_default()),
    ("CPUTime", 10, |row| clock_text(row.elapsed().saturating_mul(row.all_cpus() as u32))),
    ("CPUTimeRAW", 10, |row| (row.elapsed().as_secs() * row.all_cpus()).to_string()),
    ("Timelimit", 10, |row| row.time_limit.map_or_else(|| "UNLIMITED".to_owned(), clock_text)),
    ("TimelimitRaw", 12, |row| {
        row.time_limit.map_or_else(|| "UNLIMITED".to_owned(), |limit| limit.as_secs().div_ceil(60).to_string())
    }),
    ("Priority", 10, |row| row.priority.to_string()),
    ("Reason", 22, |row| row.reason.to_owned()),
    ("SystemComment", 15, |row| row.explanation.clone()),
    ("Restarts", 8, |row| row.restarts.to_string()),
    ("WorkDir", 20, |row| row.dir.clone()),
    ("AllocTRES", 10, |row| if row.nodes.is_empty() { String::new() } else { row.resources_text() }),
    ("ReqTRES", 10, JobRow::resources_text),
    ("Account", 10, |_| String::new()),
    ("QOS", 10, |_| String::new()),
    ("Comment", 14, |_| String::new()),
    ("NTasks", 8, |_| String::new()),
    ("AveCPU", 10, |_| String::new()),
    ("AveRSS", 10, |_| String::new()),
    ("MaxVMSize", 10, |_| String::new()),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_have_names_and_widths() {
        let read = columns("jobid,state%20,nodelist%-256,exit,cputime").unwrap();
        let read: Vec<_> = read.iter().map(|column| (column.name, column.width, column.is_right)).collect();
        assert_eq!(read[..3], [("JobID", 12, false), ("State", 20, true), ("NodeList", 256, false)]);
        assert_eq!(read[3..], [("ExitCode", 8, true), ("CPUTime", 10, true)]);
        assert!(columns("JobID,Nonsense").unwrap_err().message.contains("Nonsense"));
        assert!(columns("JobID%x").is_err());
        assert_eq!(cell(&columns("State").unwrap()[0], "OUT_OF_MEMORY"), "OUT_OF_ME+");
        assert_eq!([in_unit(1_536 << 20, "g"), in_unit(1_536 << 20, "M")], ["1.50G", "1536M"]);
    }

    #[test]
    fn times_of_the_day_are_those_of_today() {
        let now: ZonedDateTime = "2026-12-23T12:00:00+01:00[Europe/Berlin]".parse().unwrap();
        for (text, expected) in [
            ("00:05", "2026-12-23T00:05:00"),
            ("3:30 PM", "2026-12-23T15:30:00"),
            ("midnight", "2026-12-23T00:00:00"),
            ("0315", "2026-03-15T00:00:00"),
            ("03/15/25-08:30", "2025-03-15T08:30:00"),
            ("2026-12-01", "2026-12-01T00:00:00"),
            ("2026-12-01T08:00", "2026-12-01T08:00:00"),
            ("now-2hours", "2026-12-23T10:00:00"),
        ] {
            assert_eq!(past_moment(text, &now).unwrap().datetime().to_string(), expected, "{text}");
        }
        assert_eq!(past_moment("25:00", &now), None);
    }
}
