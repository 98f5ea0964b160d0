//! `Ledger` remembers facts about the files of one directory for later commands, as hashes in the user's state directory.
//!
//! Commands that run at the same time only append. A lost fact never costs a local file.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flockwork_io::file_version::FileVersion;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::private;
use flockwork_model::id::ObjectId;
use flockwork_model::job::CacheKey;
use parking_lot::Mutex;
use serde::Serialize;

use super::written::Notes;

/// A longer ledger forgets its older half.
const MAX_FACTS: usize = 200_000;

/// The hash of a fact, and its time in nanoseconds since 1970.
type Record = [[u8; 16]; 2];

#[derive(Debug, Serialize)]
pub(crate) enum Fact<'a> {
    /// This directory has sent the project with this id. The time is that of its last listing.
    Sent(ObjectId),
    /// The changes of this job or task have arrived here.
    Returned(ObjectId),
    /// The same for a job or task that had failed or still ran.
    ReturnedUnfinished(ObjectId),
    /// The user knows that this path goes to the cluster.
    MayBeSent(&'a str),
    /// A job has created this path. The Python package computes the hash of this fact too.
    CameFromJob(&'a str),
    /// A single job with `--cache` and this command has created this path.
    CreatedBy {
        command: &'a [String],
        path: &'a str,
    },
    /// Jobs with `--cache` have returned this content, which is [no input](super::cached_sync) for the next submit of their
    /// command. The time is that of [`Sent`](Self::Sent) at the last arrival.
    Output {
        producer: CacheKey,
        path: &'a str,
        content: &'a str,
    },
    /// The user knows that this path stays here.
    LeftOut(&'a str),
    /// This content came from a job that had failed or still ran. A later version of the same work may replace it.
    Unfinished {
        project: Option<ObjectId>,
        command: &'a [String],
        env: &'a BTreeMap<String, String>,
        task: &'a str,
        path: &'a str,
        content: ObjectId,
    },
    /// `fetch` has written this content to this absolute path. The Python client hashes the same JSON.
    Fetched(String, ObjectId),
    /// A task has returned a file that it got. `listing` is the time of [`Sent`](Self::Sent), which all tasks share.
    Rewritten {
        listing: SystemTime,
        path: &'a str,
    },
    /// The deletion of a task has moved this file into the trash.
    Trashed {
        listing: SystemTime,
        path: &'a str,
    },
    /// This deletion of a job has taken effect here, and must not do so again.
    DeletionDone {
        job: ObjectId,
        path: &'a str,
    },
    /// See [`Deletions`](super::Deletions).
    Deleted {
        make: &'a str,
        path: &'a str,
        version: FileVersion,
    },
    MakeHasDeleted(&'a str),
}

impl Fact<'_> {
    fn hash(&self) -> u128 {
        let json = serde_json::to_vec(self).expect("JSON can write texts and ids");
        u128::from_le_bytes(blake3::hash(&json).as_bytes().as_chunks().0[0])
    }
}

/// The default is a ledger that no later command reads.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(super) dir: PathBuf,
    file: Option<PathBuf>,
    known: Mutex<HashMap<u128, SystemTime>>,
}

impl Ledger {
    pub(crate) fn of(dir: &Path) -> Self {
        let file = fs::canonicalize(dir).ok().and_then(|root| Notes::of(&root)?.file("ledger").ok());
        let bytes = file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
        let records: &[Record] = bytes.as_chunks().0.as_chunks().0;
        let is_torn = size_of_val(records) < bytes.len();
        if let Some(file) = file.as_ref().filter(|_| records.len() > MAX_FACTS || is_torn) {
            let newer = &records[records.len().saturating_sub(MAX_FACTS / 2)..];
            // After an error, the next command tries again.
            let _ = private::replace(file, newer.as_flattened().as_flattened());
        }
        let numbers = records.iter().map(|record| record.map(u128::from_le_bytes));
        let known = numbers.map(|[hash, nanos]| (hash, UNIX_EPOCH + Duration::from_nanos(nanos as u64))).collect();
        Self { dir: dir.to_owned(), file, known: Mutex::new(known) }
    }

    /// Excludes the other commands in this directory. Returns `None` without a state directory that has locks.
    pub(crate) fn lock(&self) -> Option<LockedFile> {
        open(&self.file.as_ref()?.with_extension("lock")).and_then(LockedFile::lock).ok()
    }

    pub(crate) fn has(&self, fact: &Fact<'_>) -> bool {
        self.time_of(fact).is_some()
    }

    pub(crate) fn time_of(&self, fact: &Fact<'_>) -> Option<SystemTime> {
        self.known.lock().get(&fact.hash()).copied()
    }

    /// Adds the facts that are new.
    pub(crate) fn add<'a>(&self, facts: impl IntoIterator<Item = Fact<'a>>) {
        self.set_time(facts.into_iter().filter(|fact| !self.has(fact)), SystemTime::now());
    }

    pub(crate) fn set_time<'a>(&self, facts: impl IntoIterator<Item = Fact<'a>>, time: SystemTime) {
        let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let mut records: Vec<Record> = Vec::new();
        for hash in facts.into_iter().map(|fact| fact.hash()) {
            self.known.lock().insert(hash, time);
            records.push([hash, nanos].map(u128::to_le_bytes));
        }
        if let Some(file) = self.file.as_ref().filter(|_| !records.is_empty()) {
            // A command must also work without a state directory.
            let _ = open(file).and_then(|mut file| file.write_all(records.as_flattened().as_flattened()));
        }
    }
}

fn open(file: &Path) -> io::Result<File> {
    private::file_options().create(true).append(true).open(file)
}
