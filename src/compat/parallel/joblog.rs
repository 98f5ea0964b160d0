//! Reads and writes the log of GNU parallel, with one line for each ended task.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{self, Write};

use flockwork_client::output::error::Failure;
use flockwork_model::time::Timestamp;

use super::options::ParallelArgs;

/// The names of the columns.
pub(super) const COLUMNS: [&str; 9] =
    ["Seq", "Host", "Starttime", "JobRuntime", "Send", "Receive", "Exitval", "Signal", "Command"];

/// How a task ended.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Entry {
    pub(super) number: u32,
    pub(super) node: String,
    pub(super) started_at: Timestamp,
    pub(super) seconds: f64,
    pub(super) input_bytes: usize,
    pub(super) output_bytes: u64,
    /// -1 if a time limit ended the task.
    pub(super) exit_code: i32,
    pub(super) signal: i32,
    pub(super) command: String,
}

impl Entry {
    /// Returns the values of [`COLUMNS`].
    pub(super) fn fields(&self) -> [String; 9] {
        let started = self.started_at.unix_ms();
        [
            self.number.to_string(),
            self.node.clone(),
            format!("{}.{:03}", started / 1_000, started % 1_000),
            format!("{:.3}", self.seconds),
            self.input_bytes.to_string(),
            self.output_bytes.to_string(),
            self.exit_code.to_string(),
            self.signal.to_string(),
            self.command.clone(),
        ]
    }

    fn line(&self) -> String {
        let mut fields = self.fields();
        fields[3] = format!("{:>10}", fields[3]);
        // A command on several lines stays one entry.
        fields.join("\t").replace('\n', "\0") + "\n"
    }
}

/// Returns the numbers of the tasks that a log contains. With `only_successful`, only those that have succeeded.
fn ended_tasks(text: &str, only_successful: bool) -> BTreeSet<u32> {
    let number = |line: &str| {
        let fields: Vec<&str> = line.splitn(9, '\t').collect();
        let is_success = fields.get(6..8).is_some_and(|ends| ends.iter().all(|end| end.trim() == "0"));
        fields[0].parse().ok().filter(|_| is_success || !only_successful)
    };
    text.lines().filter_map(number).collect()
}

/// Returns the numbers of the tasks that `--resume` or `--resume-failed` leaves out.
pub(super) fn finished_tasks(args: &ParallelArgs) -> Result<BTreeSet<u32>, Failure> {
    let Some(value) = args.joblog.as_deref().filter(|_| args.resume || args.resume_failed) else {
        return Ok(BTreeSet::new());
    };
    match std::fs::read(value.strip_prefix('+').unwrap_or(value)) {
        Ok(bytes) => Ok(ended_tasks(&String::from_utf8_lossy(&bytes), args.resume_failed)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(Failure::usage(format!("cannot read --joblog {value}: {error}"))),
    }
}

/// The log file, or standard output.
pub(super) struct JobLog(Box<dyn Write>);

impl JobLog {
    /// Opens the file that a value of `--joblog` names. If `is_resumed`, or with `+` before the name, keeps its content.
    pub(super) fn open(value: &str, is_resumed: bool) -> io::Result<Self> {
        let path = value.strip_prefix('+').unwrap_or(value);
        let has_content = || std::fs::metadata(path).is_ok_and(|file| file.len() > 0);
        let appends = if is_resumed { has_content() } else { path != value };
        let mut log: Box<dyn Write> = match path {
            "-" => Box::new(io::stdout()),
            _ => Box::new(OpenOptions::new().create(true).write(true).append(appends).truncate(!appends).open(path)?),
        };
        if !appends {
            log.write_all((COLUMNS.join("\t") + "\n").as_bytes())?;
        }
        Ok(Self(log))
    }

    pub(super) fn write(&mut self, entry: &Entry) -> io::Result<()> {
        self.0.write_all(entry.line().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by GNU parallel 20221122.
    const LOG: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n\
        1\t:\t1798030691.684\t     0.019\t0\t0\t0\t0\tsleep 0\n\
        2\t:\t1798030691.703\t     1.338\t0\t0\t-1\t15\tsleep 3\n\
        3\t:\t1798030693.786\t     0.002\t0\t0\t0\t9\tkill -9 $$ 1\n";

    #[test]
    fn logs_of_gnu_parallel_are_read() {
        assert_eq!(ended_tasks(LOG, false), [1, 2, 3].into());
        assert_eq!(ended_tasks(LOG, true), [1].into());
        let repeated = format!("{LOG}2\t:\t1\t1\t0\t0\t0\t0\tsleep 3\n1\t:\t1\t1\t0\t0\t1\t0\tx\nnonsense\n");
        assert_eq!(ended_tasks(&repeated, true), [1, 2].into());
    }

    #[test]
    fn entry_has_the_form_of_gnu_parallel() {
        let entry = Entry {
            number: 2,
            node: ":".into(),
            started_at: Timestamp(1_798_030_691_703),
            seconds: 1.338,
            input_bytes: 0,
            output_bytes: 0,
            exit_code: -1,
            signal: 15,
            command: "sleep 3".into(),
        };
        assert_eq!(entry.line(), format!("{}\n", LOG.lines().nth(2).unwrap()));
    }
}
