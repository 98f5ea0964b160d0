//! Reads and writes the log of GNU parallel, with one line for each ended task.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};

use flockwork::model::time::Timestamp;

/// The first line of the file.
const HEADER: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";

/// How a task ended.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Entry {
    pub(super) number: u32,
    pub(super) node: String,
    pub(super) started_at: Timestamp,
    pub(super) seconds: f64,
    pub(super) output_bytes: u64,
    /// -1 if a time limit ended the task.
    pub(super) exit_code: i32,
    pub(super) signal: i32,
    pub(super) command: String,
}

impl Entry {
    fn line(&self) -> String {
        let started = self.started_at.unix_ms();
        format!(
            "{}\t{}\t{}.{:03}\t{:10.3}\t0\t{}\t{}\t{}\t{}\n",
            self.number,
            self.node,
            started / 1_000,
            started % 1_000,
            self.seconds,
            self.output_bytes,
            self.exit_code,
            self.signal,
            // A command on several lines stays one entry.
            self.command.replace('\n', "\0"),
        )
    }
}

/// Returns the numbers of the tasks that a log contains. With `only_successful`, tasks whose last entry is a failure are
/// left out.
pub(super) fn ended_tasks(text: &str, only_successful: bool) -> BTreeSet<u32> {
    let mut ended = BTreeSet::new();
    for line in text.lines().skip(1) {
        let fields: Vec<&str> = line.splitn(9, '\t').collect();
        let Some(number) = fields.first().and_then(|number| number.parse().ok()) else { continue };
        let is_success = fields.get(6..8).is_some_and(|ends| ends.iter().all(|end| end.trim() == "0"));
        if is_success || !only_successful {
            ended.insert(number);
        } else {
            ended.remove(&number);
        }
    }
    ended
}

/// The log file.
#[derive(Debug)]
pub(super) struct JobLog(File);

impl JobLog {
    /// Opens the file. If `is_continued`, keeps its content.
    pub(super) fn open(path: &str, is_continued: bool) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let mut file = options.create(true).write(true).append(is_continued).truncate(!is_continued).open(path)?;
        if file.metadata()?.len() == 0 {
            file.write_all(HEADER.as_bytes())?;
        }
        Ok(Self(file))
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
        assert_eq!(ended_tasks(&repeated, true), [2].into());
    }

    #[test]
    fn entry_has_the_form_of_gnu_parallel() {
        let entry = Entry {
            number: 2,
            node: ":".into(),
            started_at: Timestamp(1_798_030_691_703),
            seconds: 1.338,
            output_bytes: 0,
            exit_code: -1,
            signal: 15,
            command: "sleep 3".into(),
        };
        assert_eq!(entry.line(), format!("{}\n", LOG.lines().nth(2).unwrap()));
    }
}
