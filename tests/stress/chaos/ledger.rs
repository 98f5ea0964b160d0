//! The jobs of a chaos run record their own executions in this ledger, for the checks at the end.
//!
//! Each job writes a line when it starts, every half second while it runs, and when it ends. A line contains the time
//! since the machine's start. There is one file for each node, and each line is one write. The checks can therefore
//! compare flockwork's job records with what really ran.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;

/// The shell script of each job. `$1` is the job's key, and `$2` the number of half seconds for which it runs.
///
/// The script reads the time from `/proc/uptime` with shell builtins. Starting `date` would cost more than the job
/// itself.
pub const SCRIPT: &str = r#"
note() {
    read -r now _ < /proc/uptime
    echo "$1 $key $FLOCKWORK_ATTEMPT $now" >> "$LEDGER/$FLOCKWORK_NODE"
}
key=$1 turns=$2
note start
while [ "$turns" -gt 0 ]; do
    sleep 0.5
    note alive
    turns=$((turns - 1))
done
echo "done $key"
note end
"#;

/// Returns the machine's uptime in seconds, the clock that [`SCRIPT`] uses.
pub fn uptime() -> f64 {
    let text = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    text.split_whitespace().next().and_then(|now| now.parse().ok()).unwrap_or(f64::NAN)
}

/// One execution of a job, as the job recorded it.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Name of the node.
    pub node: String,
    /// Number of the attempt.
    pub number: u64,
    /// Uptime in seconds at the first line.
    pub from: f64,
    /// Uptime in seconds at the last line.
    pub until: f64,
    /// True if the script ran to its end.
    pub has_ended: bool,
    /// Number of processes that started as this attempt. More than one is a bug.
    pub starts: usize,
}

/// Reads the ledger. Returns the executions of each job by the job's key.
pub fn read(dir: &Path) -> anyhow::Result<BTreeMap<String, Vec<Run>>> {
    let mut jobs: BTreeMap<String, Vec<Run>> = BTreeMap::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read the ledger {}", dir.display()))? {
        let path = entry?.path();
        let node =
            path.file_name().and_then(|name| name.to_str()).context("a ledger file has an invalid name")?.to_owned();
        let text = std::fs::read_to_string(&path)?;
        for line in text.lines() {
            let mut words = line.split(' ');
            let mut next =
                || words.next().with_context(|| format!("the ledger of {node} has an incomplete line: {line:?}"));
            let (what, key) = (next()?, next()?.to_owned());
            let (number, at): (u64, f64) = (next()?.parse()?, next()?.parse()?);
            let runs = jobs.entry(key).or_default();
            let known = runs.iter().position(|run| run.node == node && run.number == number);
            let index = known.unwrap_or_else(|| {
                let run = Run { node: node.clone(), number, from: at, until: at, has_ended: false, starts: 0 };
                runs.push(run);
                runs.len() - 1
            });
            let run = &mut runs[index];
            run.until = run.until.max(at);
            run.starts += usize::from(what == "start");
            run.has_ended |= what == "end";
        }
    }
    Ok(jobs)
}
