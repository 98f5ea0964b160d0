//! Stores when the guard ended pods, so that their node can read it later.
//!
//! A node that was frozen or killed does not know when its pods ended. Its guard does, because it killed them. The
//! guard writes the times to a file in the node's directory.
//!
//! - Each start of the node has one file, named by its generation.
//! - Each line is a time in milliseconds since 1970, followed by the marker of one leased pod, or by `all`. A marker
//!   means that the pod was killed because the node was frozen. `all` means that the node had ended and all its pods
//!   were killed.
//! - A node that shuts down normally deletes its file. So an empty file means that the guard is still working, or was
//!   killed too.
//! - The guard writes a time only after all processes it refers to were killed, so the time is never too early.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::pod_marker::PodMarker;
use flockwork_io::clock;
use flockwork_io::private::{self, Access};
use flockwork_model::id::{AttemptKey, Generation};
use flockwork_model::time::Timestamp;

/// Stands for all pods of one start.
const ALL: &str = "all";

/// Maximum number of earlier starts whose files are kept. Attempts that are not resolved yet need them.
const MAX_EARLIER_REPORTS: usize = 256;

/// How long the node waits for the report of a guard that may still be working, and the interval between two checks.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The guard's reports for one node.
#[derive(Debug)]
pub(crate) struct GuardReports {
    dir: PathBuf,
    generation: Generation,
}

/// The content of one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GuardReport {
    /// When all pods had been ended.
    pub(crate) all: Option<Timestamp>,
    /// When single leased pods had been ended.
    pub(crate) single: BTreeMap<AttemptKey, Timestamp>,
}

impl GuardReports {
    /// The reports in `dir`, for the start of the node with this generation.
    pub(crate) fn new(dir: PathBuf, generation: Generation) -> Self {
        Self { dir, generation }
    }

    /// The file for the guard of this start.
    pub(crate) fn file(&self) -> PathBuf {
        self.file_of(self.generation)
    }

    fn file_of(&self, generation: Generation) -> PathBuf {
        self.dir.join(generation.0.to_string())
    }

    /// Creates the empty file for this start, which shows that it has a guard. Blocks.
    ///
    /// # Errors
    /// If the file cannot be created. Then the guard writes no report either.
    pub(crate) fn begin(&self) -> io::Result<()> {
        private::create_dir(&self.dir, Access::Owner)?;
        private::write(&self.file(), "")
    }

    /// Deletes the file, because the node shuts down normally and reports the end of all pods itself. Blocks.
    pub(crate) fn end(&self) {
        let _ = fs::remove_file(self.file());
    }

    /// When the guard ended a leased pod of this start. Waits up to [`REPORT_TIMEOUT`] for the report. Blocks.
    pub(crate) fn end_of(&self, key: AttemptKey) -> Option<Timestamp> {
        wait_for(|| read(&self.file()).single.get(&key).copied())
    }

    /// The reports of earlier starts. Blocks.
    pub(super) fn of_earlier_starts(&self) -> BTreeMap<Generation, GuardReport> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut earlier: Vec<Generation> = entries
            .filter_map(|entry| Some(Generation(entry.file_name().to_str()?.parse().ok()?)))
            .filter(|generation| *generation < self.generation)
            .collect();
        earlier.sort_unstable();
        for old in earlier.drain(..earlier.len().saturating_sub(MAX_EARLIER_REPORTS)) {
            let _ = fs::remove_file(self.file_of(old));
        }
        if let Some(last) = earlier.last() {
            // The node may have been started again before its guard was done.
            let all = wait_for(|| read(&self.file_of(*last)).all);
            if all.is_none() && read(&self.file_of(*last)) == GuardReport::default() {
                // The guard was killed too. The file is deleted, so that the next start does not wait for it.
                let _ = fs::remove_file(self.file_of(*last));
            }
        }
        earlier.into_iter().map(|generation| (generation, read(&self.file_of(generation)))).collect()
    }
}

/// Called by the guard: records that these pods were ended, or all pods if `ended` is `None`. Blocks.
pub(crate) fn write(file: &Path, ended: Option<&[&PodMarker]>) {
    let at = clock::wall().unix_ms();
    let mut text = fs::read_to_string(file).unwrap_or_default();
    match ended {
        Some(marks) => marks.iter().for_each(|mark| text.push_str(&format!("{at} {mark}\n"))),
        None => text.push_str(&format!("{at} {ALL}\n")),
    }
    let new = file.with_extension("new");
    // The guard has no one to report an error to.
    let _ = private::write(&new, text).and_then(|()| fs::rename(&new, file));
}

fn read(file: &Path) -> GuardReport {
    let mut noted = GuardReport::default();
    for line in fs::read_to_string(file).unwrap_or_default().lines() {
        let Some((at, who)) = line.split_once(' ') else { continue };
        let Ok(at) = at.parse().map(Timestamp) else { continue };
        if who == ALL {
            noted.all = Some(at);
        } else if let Some(mark) = PodMarker::parse(who) {
            noted.single.insert(mark.key, at);
        }
    }
    noted
}

#[expect(clippy::disallowed_methods, reason = "on a thread that may block")]
fn wait_for<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = std::time::Instant::now();
    loop {
        let found = look();
        if found.is_some() || begun.elapsed() >= REPORT_TIMEOUT {
            return found;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reaping::pod_marker::NodeRunMarker;
    use flockwork_model::id::{Actor, Dot, NodeId, ObjectId};

    #[test]
    fn next_start_reads_the_reports_of_the_previous_guard() {
        let dir = tempfile::tempdir().unwrap();
        let of_start = |generation| GuardReports::new(dir.path().join("ended"), Generation(generation));
        let (first, second) = (of_start(5), of_start(6));
        first.begin().unwrap();
        let claim = Dot { actor: Actor { node: NodeId(1), generation: Generation(5) }, counter: 1 };
        let key = AttemptKey { job: ObjectId(7), claim };
        let mark = PodMarker { origin: NodeRunMarker { directory: 1, start: 2 }, key };
        write(&first.file(), Some(&[&mark]));
        let single = first.end_of(key).unwrap();
        assert!(single > Timestamp(1_000_000_000_000));
        write(&first.file(), None);
        let noted = second.of_earlier_starts();
        assert!(noted[&Generation(5)].all >= Some(single), "{noted:?}");
        assert_eq!(noted[&Generation(5)].single[&key], single);
        assert!(first.of_earlier_starts().is_empty(), "its own file is not of an earlier start");
        // A normal shutdown deletes the file.
        first.end();
        assert!(second.of_earlier_starts().is_empty());
        // Incomplete and invalid lines are ignored.
        second.begin().unwrap();
        fs::write(second.file(), "12 all\nx all\n13 nonsense\n14").unwrap();
        assert_eq!(
            of_start(7).of_earlier_starts()[&Generation(6)],
            GuardReport { all: Some(Timestamp(12)), ..GuardReport::default() }
        );
    }
}
