//! `Watch` decides from the looks at a running job whether it has finished a version of the path of `--checkpoint`.
//!
//! These are heuristics, because a program does not say when it is done.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::listing::Version;
use super::writers::{FileKey, Writers, key_of};
use super::{COMPANION_TIME, DOUBT_TIME, Obstacle, SURVIVAL_TIME};
use flockwork_io::index::Entry;

/// How long a directory must stay the same, because programs write its files one after the other.
const QUIET_TIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Watch {
    /// The version at the last look, and since when it is closed.
    pub(super) seen: Option<Version>,
    closed_since: Option<Instant>,
    /// When a look has first found `seen`.
    changed_at: Option<Instant>,
    /// When the last finished look has begun.
    pub(super) looked_at: Option<Instant>,
    /// The same for the last look before `seen` appeared. On a busy machine, that is seconds before `changed_at`.
    unchanged_at: Option<Instant>,
    /// The newest version that has counted while the job ran. Its copy may still have to wait.
    pub(super) finished: Option<Version>,
    /// The size of a much smaller version, and since when the path has about that size.
    doubted: Option<(u64, Instant)>,
    pub(super) writers: Writers,
    /// Since when each of these files is open without having shrunk.
    open_since: BTreeMap<FileKey, Instant>,
    next_review_at: Option<Instant>,
}

pub(super) fn is_much_smaller(size: u64, other: u64) -> bool {
    size < other - other / 10
}

impl Watch {
    /// Returns whether the version may still be open, so that the writers must be found again.
    pub(super) fn handle_version(&mut self, version: &Version) -> bool {
        if Some(version) != self.seen.as_ref() {
            self.seen = Some(version.clone());
            self.closed_since = None;
            self.next_review_at = None;
            self.unchanged_at = self.looked_at;
            self.changed_at = Some(Instant::now());
        }
        self.closed_since.is_none()
    }

    pub(super) fn handle_writers(&mut self, writers: Writers) {
        let size_in = |writers: &Writers, key: &FileKey| writers.files.get(key).map(|writer| writer.size);
        self.open_since.retain(|key, _| size_in(&writers, key) >= size_in(&self.writers, key));
        for key in writers.files.keys() {
            self.open_since.entry(key.clone()).or_insert_with(Instant::now);
        }
        self.writers = writers;
    }

    /// Returns the age of the present version, if another look at the open files is due.
    pub(super) fn poll_review(&mut self) -> Option<Duration> {
        let now = Instant::now();
        if self.next_review_at > Some(now) {
            return None;
        }
        let age = self.changed_at.get_or_insert(now).elapsed();
        self.next_review_at = Some(now + age.clamp(SURVIVAL_TIME, COMPANION_TIME));
        Some(age)
    }

    /// A log is open for appending, or has been open since well before the path has changed.
    pub(super) fn is_log(&self, name: &str, entry: &Entry) -> bool {
        let since = self.open_since.get(&key_of(name, entry.inode()));
        let is_old =
            since.is_some_and(|at| Some(*at + SURVIVAL_TIME) < self.unchanged_at && at.elapsed() >= QUIET_TIME);
        is_old || self.writers.of(name, entry).is_some_and(|writer| writer.appends)
    }

    /// Checks that the program has finished the version that was handled last. The writers must be from after its listing.
    pub(super) fn check(&mut self, version: &Version, saved: Option<&Version>) -> Result<(), Obstacle> {
        for (name, entry) in &version.index.files {
            if self.writers.of(name, entry).is_some() {
                self.closed_since = None;
                return Err(Obstacle::Open(name.clone()));
            }
        }
        let age = self.closed_since.get_or_insert_with(Instant::now).elapsed();
        let needs_rest = version.may_lack_files() || self.writers.is_incomplete && !version.is_atomic(saved);
        if needs_rest && age < QUIET_TIME {
            return Err(Obstacle::Changing);
        }
        if self.is_in_doubt(version, saved) {
            return Err(Obstacle::Known);
        }
        // An empty file may be in the middle of its `open`.
        if age >= SURVIVAL_TIME && version.size() > 0 {
            self.finished = Some(version.clone());
        }
        Ok(())
    }

    fn is_in_doubt(&mut self, version: &Version, saved: Option<&Version>) -> bool {
        let size = version.size();
        let last = self.finished.as_ref().or(saved);
        if version.is_atomic(last) || !last.is_some_and(|last| is_much_smaller(size, last.size())) {
            self.doubted = None;
            return false;
        }
        self.doubted.take_if(|(earlier, _)| is_much_smaller(*earlier, size) || is_much_smaller(size, *earlier));
        self.doubted.get_or_insert_with(|| (size, Instant::now())).1.elapsed() < DOUBT_TIME
    }
}
