//! Reads and writes the SQLite database for the store, and keeps it small.
//!
//! SQLite runs in WAL mode with `synchronous=FULL`, so a commit appends once to the log and syncs it once. Measurements
//! with records of about 400 bytes led to these decisions:
//!
//! - A record's row number follows the order of arrival, and a map in memory holds the row of each job. Young jobs
//!   change most, so their changes share pages. An index over random ids would change one more page for nearly every
//!   write, which leaves only a third to a half of the throughput.
//! - The log is copied into the database (a SQLite "checkpoint") when it holds 16 MiB, which takes about 20 ms, or when
//!   the store is idle. A longer log is hardly faster, and delays the commit after the checkpoint for longer. The store
//!   starts checkpoints itself, because SQLite ignores errors in its automatic ones.
//! - The database is not mapped into memory. It is read once from start to end, and for that, reads are faster than a
//!   mapping. If the disk fails under a mapping, the process is killed by a signal instead of getting an error.
//! - A small blob, or one of schema 3, is stored in parts, one in each row, with consecutive row numbers. So one part can be read without the
//!   others, and no index is needed.
//! - The lock is exclusive, so no other process can read the database while the node runs. In return, there is no
//!   shared memory file. If that file had to grow on a full disk, SQLite would report a broken disk.

use std::collections::{BTreeMap, HashMap};
use std::fs::{File, Permissions, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rand::TryRng;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, TransactionBehavior, ffi, params};
use serde::{Deserialize, Serialize};

use crate::locked_file::LockedFile;
use crate::private::{self, Access};
use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::commit::Commit;
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
use flockwork_model::packed::PackedRecord;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::BLOB_PART_BYTES;

use super::blob_files::{BlobFiles, Deleter, MIN_FILE_BYTES};
use super::disk_reserve::DiskReserve;
use super::envelope;
use super::unpacking::{self, StoredRow, UnpackedRow};
use super::{BlobRead, CommitError, DamagedRecord, Identity, LastAddresses, Loaded, StoreError};
use crate::log::{error, warn};
use crate::machine::DiskSpace;

pub(super) const DATABASE_FILE: &str = "node.db";
const LOCK_FILE: &str = "node.lock";

/// Identifies the file as a flockwork database, also for file(1): "flwk".
const APPLICATION_ID: i64 = 0x666c_776b;

/// The SQL that creates the newest schema from an empty database. Entry n changes schema n to schema n + 1. Entries are
/// added at the end and never changed.
pub(super) const MIGRATIONS: &[&str] = &[
    "
    CREATE TABLE record (row INTEGER PRIMARY KEY, id BLOB NOT NULL, value BLOB NOT NULL) STRICT;
    CREATE TABLE node (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID, STRICT;
    CREATE TABLE quarantine (
        row INTEGER PRIMARY KEY, id ANY, value ANY, reason TEXT NOT NULL, set_aside_at_unix_ms INTEGER NOT NULL
    ) STRICT;
",
    "
    CREATE TABLE blob (row INTEGER PRIMARY KEY, id BLOB NOT NULL, part INTEGER NOT NULL, value BLOB NOT NULL) STRICT;
",
    "
    ALTER TABLE record ADD COLUMN known_at BLOB;
",
    // Large blobs are files from here on, which an older version would not find.
    "",
];

/// The keys in the table `node`.
const SELF_KEY: &str = "self";
const MEMBERS_KEY: &str = "members";

/// The length of the log, in pages, at which it is copied into the database: 16 MiB.
const MAX_LOG_PAGES: i64 = 2_048;

/// How many bytes are written before the log's length is checked again. Each row counts as about one page plus its
/// value. A check takes as long as writing one row.
const LOG_CHECK_BYTES: usize = 1 << 20;
const ROW_BYTES: usize = 8 << 10;

/// When the store is idle and has more free pages than this, it returns some of them to the file system.
const KEPT_FREE_PAGES: i64 = 1_024;
/// The maximum number of pages that are returned at a time, so that no commit has to wait long.
const MAX_RETURNED_PAGES: i64 = 1_024;

/// A larger database is not rewritten after a removal, because commits would wait too long.
const MAX_REWRITTEN_BYTES: u64 = 32 << 20;

/// The entry of the table `node` that describes the node.
#[derive(Serialize, Deserialize)]
struct StoredSelf {
    node: NodeId,
    #[serde(default)]
    name: Option<String>,
    generation: Generation,
    /// True while a process has the store open.
    running: bool,
    /// The cluster address of the node.
    #[serde(default)]
    cluster_addr: Option<SocketAddr>,
}

/// A row of the table `record` that will be quarantined.
struct QuarantinedRow {
    row: i64,
    damaged: DamagedRecord,
}

/// The content of the table `record`.
struct ReadRecords {
    records: Vec<PackedRecord>,
    known_at: BTreeMap<ObjectId, Timestamp>,
    unreadable: Vec<QuarantinedRow>,
}

/// The rows of a blob: `parts` rows, beginning with `first`.
#[derive(Clone, Copy)]
struct BlobRows {
    first: i64,
    parts: i64,
    size: u64,
}

/// The store never counts up to this number. A row number from here on is damaged.
const FIRST_INVALID_ROW: i64 = 1 << 60;

/// The open database. It belongs to one thread.
pub(super) struct Database {
    connection: Connection,
    dir: PathBuf,
    stored: StoredSelf,
    /// The row of every record. A tree takes half as much memory as a hash table.
    rows: BTreeMap<ObjectId, i64>,
    next_row: i64,
    /// The rows of every blob.
    blobs: HashMap<BlobId, BlobRows>,
    next_blob_row: i64,
    /// Rows of damaged blobs. The next commit removes them.
    damaged_blobs: Vec<BlobRows>,
    buffer: Vec<u8>,
    /// The error after which the disk cannot be trusted and nothing more is written.
    failed: Option<String>,
    /// Whether an idle store has nothing to do.
    is_clean: bool,
    /// A write found the disk full. After a checkpoint, the log can be written again from its start.
    disk_was_full: bool,
    /// How many bytes were written since the log's length was last checked.
    bytes_since_log_check: usize,
    /// Dropped after `connection`.
    reserve: DiskReserve,
    pub(super) files: BlobFiles,
    /// The inodes of the database and of its log at the start.
    inodes: [Option<u64>; 2],
    _deleter: Deleter,
    /// Dropped after all other fields.
    _lock: LockedFile,
}

impl Database {
    pub(super) fn open(dir: &Path, name: Option<&str>, now: Timestamp) -> Result<(Self, Loaded), StoreError> {
        let (dir, lock) = lock_dir(dir)?;
        let path = dir.join(DATABASE_FILE);
        let connection = connect(&dir, &path)?;
        let startup_error = |error| startup_error(&dir, &path, &error);
        let damaged = |reason| StoreError::Damaged { dir: dir.clone(), path: path.clone(), reason };

        let stored: Option<Vec<u8>> = connection
            .query_row("SELECT value FROM node WHERE key = ?1", [SELF_KEY], |row| row.get(0))
            .optional()
            .map_err(startup_error)?;
        let stored: Option<StoredSelf> = stored
            .map(|bytes| envelope::unpack(&bytes))
            .transpose()
            .map_err(|error| damaged(format!("the entry about the node itself cannot be read: {error}")))?;

        let was_running = stored.as_ref().is_some_and(|stored| stored.running);
        if was_running {
            // This takes about a sixth of a second for a million records, and is needed only after a crash.
            let verdict: String =
                connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(startup_error)?;
            if verdict != "ok" {
                return Err(damaged(verdict));
            }
        }

        let stored = begin_generation(stored, name, now).map_err(|error| StoreError::Refused {
            doing: "create a random node id for",
            path: dir.clone(),
            reason: error.to_string(),
        })?;
        let identity = Identity {
            node: stored.node,
            name: stored.name.clone(),
            generation: stored.generation,
            last_cluster_addr: stored.cluster_addr,
        };
        let (files, deleter, in_files) = BlobFiles::open(&dir).map_err(|error| StoreError::Refused {
            doing: "read the blobs in",
            path: dir.clone(),
            reason: error.to_string(),
        })?;
        let mut database = Self {
            connection,
            dir: dir.clone(),
            stored,
            rows: BTreeMap::new(),
            next_row: 1,
            blobs: HashMap::new(),
            next_blob_row: 1,
            damaged_blobs: Vec::new(),
            buffer: Vec::new(),
            failed: None,
            is_clean: true,
            disk_was_full: false,
            bytes_since_log_check: 0,
            reserve: DiskReserve::of(&path),
            files,
            inodes: [None; 2],
            _deleter: deleter,
            _lock: lock,
        };
        database.write_self().map_err(startup_error)?;
        let members = database.read_members().map_err(startup_error)?;
        let ReadRecords { records, known_at, unreadable } = database.read_records().map_err(startup_error)?;
        let damaged = database.quarantine(unreadable, now).map_err(startup_error)?;
        let blobs = [database.find_blobs().map_err(startup_error)?, in_files].concat();
        database.inodes = inodes_in(&dir);
        // The pages were read once and are not needed again.
        database.connection.execute_batch("PRAGMA shrink_memory").map_err(startup_error)?;
        Ok((database, Loaded { identity, records, known_at, blobs, members, damaged, was_running }))
    }

    /// Writes a commit as one transaction and syncs it.
    pub(super) fn commit(&mut self, commit: &Commit) -> Result<(), CommitError> {
        if let Some(reason) = &self.failed {
            return Err(CommitError::Fatal(reason.clone()));
        }
        if inodes_in(&self.dir) != self.inodes {
            // SQLite would go on with the open files, which vanish with this process.
            return Err(
                self.fail(format!("the database {} was deleted or replaced", self.dir.join(DATABASE_FILE).display()))
            );
        }
        let large = commit.put_blobs.iter().filter(|blob| blob.size() >= MIN_FILE_BYTES);
        let _pins = match large.clone().map(|blob| self.files.write(blob)).collect::<Result<Vec<_>, _>>() {
            Ok(pins) => pins,
            Err(error) if is_disk_full_error(&error) => return Err(CommitError::Full(error.to_string())),
            Err(error) => return Err(self.fail(format!("cannot write a blob in {}: {error}", self.dir.display()))),
        };
        let mut added = Vec::new();
        let mut added_blobs = Vec::new();
        let written = self.write(commit, &mut added, &mut added_blobs);
        match written {
            Ok(()) => {
                for id in &commit.delete {
                    self.rows.remove(id);
                }
                for blob in large {
                    crate::crash_points::pass_step("blob-committed");
                    self.files.set_committed(blob.id(), true);
                }
                for id in &commit.drop_blobs {
                    self.blobs.remove(id);
                    self.files.set_committed(*id, false);
                }
                self.blobs.extend(added_blobs);
                self.damaged_blobs.clear();
                self.is_clean = false;
                Ok(())
            }
            Err(error) => {
                for id in &added {
                    self.rows.remove(id);
                }
                Err(self.handle_write_error(&error))
            }
        }
    }

    /// Writes a commit in one transaction. The library's own transactions would parse their two statements each time.
    fn write(
        &mut self,
        commit: &Commit,
        added: &mut Vec<ObjectId>,
        added_blobs: &mut Vec<(BlobId, BlobRows)>,
    ) -> rusqlite::Result<()> {
        execute_cached(&self.connection, "BEGIN IMMEDIATE")?;
        let written = self.write_rows(commit, added, added_blobs);
        let committed = written.and_then(|()| execute_cached(&self.connection, "COMMIT"));
        if committed.is_err() && !self.connection.is_autocommit() {
            // If the rollback fails too, the connection stays in the transaction, and `handle_write_error` notices
            // that.
            let _ = execute_cached(&self.connection, "ROLLBACK");
        }
        committed
    }

    fn write_rows(
        &mut self,
        commit: &Commit,
        added: &mut Vec<ObjectId>,
        added_blobs: &mut Vec<(BlobId, BlobRows)>,
    ) -> rusqlite::Result<()> {
        let connection = &self.connection;
        {
            let mut put = connection
                .prepare_cached("INSERT OR REPLACE INTO record (row, id, value, known_at) VALUES (?1, ?2, ?3, ?4)")?;
            for record in &commit.put {
                let row = *self.rows.entry(record.id).or_insert_with(|| {
                    added.push(record.id);
                    self.next_row += 1;
                    self.next_row - 1
                });
                envelope::pack_job(record, &mut self.buffer);
                let known_at = commit.known_at.get(&record.id).map(envelope::packed);
                put.execute(params![row, record.id.0.to_be_bytes(), self.buffer, known_at])?;
                self.bytes_since_log_check += ROW_BYTES + self.buffer.len();
            }
            let mut delete = connection.prepare_cached("DELETE FROM record WHERE row = ?1")?;
            for row in commit.delete.iter().filter_map(|id| self.rows.get(id)) {
                delete.execute([row])?;
                self.bytes_since_log_check += ROW_BYTES;
            }
            let mut drop_blob = connection.prepare_cached("DELETE FROM blob WHERE row >= ?1 AND row < ?2")?;
            let dropped = commit.drop_blobs.iter().filter_map(|id| self.blobs.get(id));
            for rows in dropped.chain(&self.damaged_blobs) {
                drop_blob.execute([rows.first, rows.first + rows.parts])?;
            }
            let mut put_blob =
                connection.prepare_cached("INSERT INTO blob (row, id, part, value) VALUES (?1, ?2, ?3, ?4)")?;
            for blob in &commit.put_blobs {
                if self.blobs.contains_key(&blob.id()) || blob.size() >= MIN_FILE_BYTES {
                    continue;
                }
                // An empty blob has one part too.
                let parts = i64::try_from(blob.bytes().len().div_ceil(BLOB_PART_BYTES).max(1)).unwrap_or(i64::MAX);
                let first = self.next_blob_row;
                self.next_blob_row += parts;
                let mut rest = &blob.bytes()[..];
                for part in 0..parts {
                    let (value, after) = rest.split_at(rest.len().min(BLOB_PART_BYTES));
                    rest = after;
                    envelope::pack_bytes(value, &mut self.buffer);
                    put_blob.execute(params![first + part, blob.id().0, part, self.buffer])?;
                    self.bytes_since_log_check += ROW_BYTES + self.buffer.len();
                }
                added_blobs.push((blob.id(), BlobRows { first, parts, size: blob.size() }));
            }
        }
        if let Some(members) = &commit.members {
            envelope::pack(members, &mut self.buffer);
            write_value(connection, MEMBERS_KEY, &self.buffer)?;
        }
        Ok(())
    }

    /// Decides whether further writes are possible after `error`. If the disk was not simply full, the store writes
    /// nothing more.
    fn handle_write_error(&mut self, error: &rusqlite::Error) -> CommitError {
        if is_full(&self.dir, error) && self.connection.is_autocommit() {
            self.disk_was_full = true;
            return CommitError::Full(error.to_string());
        }
        if is_full_at_sync(&self.dir, error) {
            return self.fail(full_at_sync(&self.dir).to_string());
        }
        self.fail(format!("the disk cannot be trusted any more: {error}"))
    }

    fn fail(&mut self, reason: String) -> CommitError {
        error!(%reason, dir = %self.dir.display(), "writing has failed, so the node stops: check the disk");
        self.failed = Some(reason.clone());
        CommitError::Fatal(reason)
    }

    /// Shortens the log when it is long. Called after the commit has been reported, so only the next commit may have to
    /// wait.
    pub(super) fn after_commit(&mut self) {
        if self.failed.is_some() || (self.bytes_since_log_check < LOG_CHECK_BYTES && !self.disk_was_full) {
            return;
        }
        self.bytes_since_log_check = 0;
        let pages = self
            .connection
            .prepare_cached("PRAGMA wal_checkpoint(NOOP)")
            .and_then(|mut look| look.query_row([], |row| row.get::<_, i64>(1)));
        match pages {
            Ok(pages) if pages >= MAX_LOG_PAGES || self.disk_was_full => self.checkpoint(),
            Ok(_) => {}
            Err(error) => {
                self.handle_write_error(&error);
            }
        }
    }

    /// Whether an idle store has nothing to do.
    pub(super) fn is_clean(&self) -> bool {
        self.is_clean || self.failed.is_some()
    }

    /// Copies the log into the database, and returns some free pages to the file system if there are many.
    pub(super) fn clean_up(&mut self) {
        self.is_clean = true;
        match self.return_free_pages() {
            Ok(all_returned) => {
                self.checkpoint();
                self.is_clean = all_returned;
            }
            Err(error) => {
                self.handle_write_error(&error);
                self.is_clean = true;
            }
        }
    }

    /// Erases the bytes of deleted and replaced rows from both files. Returns `false` if the disk is too full, where a job
    /// could take the reserve that truncation gives up for a moment.
    ///
    /// `secure_delete` zeroes a deleted row, but misses the copies that SQLite leaves when it moves rows between pages.
    pub(super) fn erase_deleted(&mut self) -> bool {
        let pages = self.connection.query_row("PRAGMA page_count", [], |row| row.get::<_, u32>(0));
        let bytes = u64::from(pages.unwrap_or(u32::MAX)) * ROW_BYTES as u64;
        if self.failed.is_some() || DiskSpace::at(&self.dir).room() <= bytes.min(MAX_REWRITTEN_BYTES) {
            return false;
        }
        let rewritten = match (bytes <= MAX_REWRITTEN_BYTES).then(|| self.connection.execute_batch("VACUUM")) {
            // A damaged page harms only its own rows.
            Some(Err(error)) if error.sqlite_error_code() != Some(ErrorCode::DatabaseCorrupt) => Err(error),
            _ => Ok(()),
        };
        let erased = rewritten.and_then(|()| checkpoint(&self.connection, Log::Emptied));
        self.reserve.renew();
        erased.map_err(|error| self.handle_write_error(&error)).is_ok()
    }

    fn return_free_pages(&self) -> rusqlite::Result<bool> {
        let count = |pragma| self.connection.query_row(pragma, [], |row| row.get::<_, i64>(0));
        let free = count("PRAGMA freelist_count")?;
        let kept = KEPT_FREE_PAGES.max(count("PRAGMA page_count")? / 4);
        if free <= kept {
            return Ok(true);
        }
        let mut vacuum = self.connection.prepare_cached(&format!("PRAGMA incremental_vacuum({MAX_RETURNED_PAGES})"))?;
        // The statement returns one page for each row that is read, and commits at the end.
        let mut returned = vacuum.query([])?;
        while returned.next()?.is_some() {}
        Ok(free - MAX_RETURNED_PAGES <= kept)
    }

    fn checkpoint(&mut self) {
        self.disk_was_full = false;
        if let Err(error) = checkpoint(&self.connection, Log::Kept) {
            self.handle_write_error(&error);
        }
        self.reserve.renew();
    }

    /// Keeps disk space for later writes from now on. See [`DiskReserve`].
    pub(super) fn keep_reserve(&mut self, bytes_per_file: u64) {
        self.reserve.begin(bytes_per_file);
    }

    /// Records that the node stopped properly, and unlocks the directory.
    pub(super) fn close(mut self) {
        if self.failed.is_some() {
            // Closing would copy the log into the database, which is a write.
            let _ = self.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
            return;
        }
        self.stored.running = false;
        let closed = self
            .write_self()
            .and_then(|()| checkpoint(&self.connection, Log::Emptied))
            .and_then(|()| self.connection.close().map_err(|(_, error)| error));
        if let Err(error) = closed {
            warn!(%error, "the database was not closed properly; the next start will check it");
        }
    }

    pub(super) fn set_cluster_addr(&mut self, addr: SocketAddr) {
        self.stored.cluster_addr = Some(addr);
        if let Err(error) = self.write_self() {
            // If the disk is full, no harm is done: the address is written again when the store is closed.
            self.handle_write_error(&error);
        }
    }

    pub(super) fn set_name(&mut self, name: String) {
        self.stored.name = Some(name);
        if let Err(error) = self.write_self() {
            // The name is written again when the store is closed.
            self.handle_write_error(&error);
        }
    }

    fn write_self(&mut self) -> rusqlite::Result<()> {
        envelope::pack(&self.stored, &mut self.buffer);
        write_value(&self.connection, SELF_KEY, &self.buffer)
    }

    fn read_members(&self) -> rusqlite::Result<Vec<NodeInfo>> {
        let bytes: Option<Vec<u8>> = self
            .connection
            .query_row("SELECT value FROM node WHERE key = ?1", [MEMBERS_KEY], |row| row.get(0))
            .optional()?;
        Ok(match bytes.map(|bytes| envelope::unpack(&bytes)) {
            None => Vec::new(),
            Some(Ok(members)) => members,
            Some(Err(error)) => {
                warn!(%error, "cannot read the stored list of members: this node starts without it");
                Vec::new()
            }
        })
    }

    /// Reads every record and remembers its row.
    fn read_records(&mut self) -> rusqlite::Result<ReadRecords> {
        let mut select = self.connection.prepare("SELECT row, id, value, known_at FROM record")?;
        let mut known_at: HashMap<i64, Timestamp> = HashMap::new();
        let mut rows = select.query([])?;
        let read = unpacking::unpack_rows(|values| -> rusqlite::Result<Option<StoredRow>> {
            let Some(row) = rows.next()? else { return Ok(None) };
            let number: i64 = row.get(0)?;
            if number < FIRST_INVALID_ROW {
                self.next_row = self.next_row.max(number + 1);
            }
            let id = row.get::<_, [u8; 16]>(1).ok().map(|bytes| ObjectId(u128::from_be_bytes(bytes)));
            match row.get_ref(2)? {
                ValueRef::Blob(bytes) => values.extend_from_slice(bytes),
                // No valid value. The empty value is reported as incomplete.
                ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) | ValueRef::Text(_) => {}
            }
            // If this column is damaged, only the time that has passed is lost.
            let packed: Option<&[u8]> = row.get_ref(3)?.as_blob_or_null().unwrap_or_default();
            known_at.extend(packed.and_then(|packed| Some((number, envelope::unpack(packed).ok()?))));
            Ok(Some(StoredRow { number, id }))
        })?;
        let mut found: Vec<(i64, PackedRecord)> = Vec::with_capacity(read.len());
        let mut unreadable = Vec::new();
        for UnpackedRow { row, id, result } in read {
            match result {
                Ok(record) => found.push((row, record)),
                Err(error) => {
                    let damaged = DamagedRecord { id, reason: error.to_string() };
                    unreadable.push(QuarantinedRow { row, damaged });
                }
            }
        }
        let known = |(row, record): &(i64, PackedRecord)| Some((record.id, *known_at.get(row)?));
        let known_at = if known_at.is_empty() { BTreeMap::new() } else { found.iter().filter_map(known).collect() };
        found.sort_unstable_by_key(|(row, record)| (record.id, *row));
        // A map that is built from all entries at once has no unused space. A map that grows has about as much again.
        self.rows = found.iter().map(|(row, record)| (record.id, *row)).collect();
        let mut records: Vec<PackedRecord> = Vec::with_capacity(found.len());
        let mut row_of_last = 0;
        for (row, record) in found {
            match records.last_mut().filter(|last| last.id == record.id) {
                None => records.push(record),
                // Two rows of one job exist only if a row number was damaged. Both copies are valid, so they are
                // merged.
                Some(last) => {
                    let damaged =
                        DamagedRecord { id: Some(record.id), reason: "two rows have the same job id".to_owned() };
                    unreadable.push(QuarantinedRow { row: row_of_last, damaged });
                    let mut both = record.unpack();
                    both.merge(&last.unpack());
                    *last = PackedRecord::from(&both);
                }
            }
            row_of_last = row;
        }
        Ok(ReadRecords { records, known_at, unreadable })
    }

    /// Finds the stored blobs without reading them. Removes the parts of incomplete blobs, which exist only after
    /// damage.
    fn find_blobs(&mut self) -> rusqlite::Result<Vec<BlobRef>> {
        let mut found: BTreeMap<BlobId, (BlobRows, bool)> = BTreeMap::new();
        let mut orphans = Vec::new();
        {
            let mut select = self.connection.prepare("SELECT row, id, part, length(value) FROM blob ORDER BY row")?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let (number, part, length): (i64, i64, i64) = (row.get(0)?, row.get(2)?, row.get(3)?);
                if number < FIRST_INVALID_ROW {
                    self.next_blob_row = self.next_blob_row.max(number + 1);
                }
                let Ok(id) = row.get::<_, [u8; 32]>(1).map(BlobId) else {
                    orphans.push(number);
                    continue;
                };
                let size = u64::try_from(length).unwrap_or(0).saturating_sub(envelope::HEADER_BYTES as u64);
                match found.get_mut(&id) {
                    None => {
                        found.insert(id, (BlobRows { first: number, parts: 1, size }, part == 0));
                    }
                    Some((rows, is_whole)) if rows.first + rows.parts == number && part == rows.parts => {
                        // Only the last part may be shorter.
                        *is_whole &= rows.size == rows.parts.unsigned_abs() * BLOB_PART_BYTES as u64;
                        rows.parts += 1;
                        rows.size += size;
                    }
                    Some(_) => orphans.push(number),
                }
            }
        }
        for row in orphans {
            self.connection.execute("DELETE FROM blob WHERE row = ?1", [row])?;
        }
        let mut whole = Vec::with_capacity(found.len());
        for (id, (rows, is_whole)) in found {
            if is_whole {
                whole.push(BlobRef { id, size: rows.size });
                self.blobs.insert(id, rows);
            } else {
                let end = rows.first + rows.parts;
                self.connection.execute("DELETE FROM blob WHERE row >= ?1 AND row < ?2", [rows.first, end])?;
            }
        }
        Ok(whole)
    }

    /// Reads one part of a blob. If it is damaged, the whole blob is removed from the index.
    pub(super) fn read_blob(&mut self, id: BlobId, part: u32) -> BlobRead {
        let Some(rows) = self.blobs.get(&id).copied() else {
            return BlobRead::Absent;
        };
        let part = i64::from(part);
        if part >= rows.parts {
            return BlobRead::Absent;
        }
        let read: rusqlite::Result<Option<Vec<u8>>> = self
            .connection
            .prepare_cached("SELECT value FROM blob WHERE row = ?1")
            .and_then(|mut select| select.query_row([rows.first + part], |row| row.get(0)).optional());
        let reason = match read {
            Ok(Some(value)) => match envelope::unpack_bytes(&value) {
                Ok(bytes) => return BlobRead::Part(bytes.to_vec().into()),
                Err(error) => error.to_string(),
            },
            Ok(None) => "a part is missing".to_owned(),
            Err(error) => error.to_string(),
        };
        error!(blob = %id, reason, "a stored blob is damaged and is fetched again from another node");
        self.blobs.remove(&id);
        self.damaged_blobs.push(rows);
        BlobRead::Damaged
    }

    /// Moves unreadable records to the table `quarantine`, where people can examine them.
    fn quarantine(&mut self, unreadable: Vec<QuarantinedRow>, now: Timestamp) -> rusqlite::Result<Vec<DamagedRecord>> {
        let now = i64::try_from(now.unix_ms()).unwrap_or(i64::MAX);
        let transaction = self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        for QuarantinedRow { row, damaged: DamagedRecord { id, reason } } in &unreadable {
            error!(?id, reason, "quarantined a stored record that cannot be read");
            transaction.execute(
                "INSERT INTO quarantine (id, value, reason, set_aside_at_unix_ms)
                 SELECT id, value, ?2, ?3 FROM record WHERE row = ?1",
                params![row, reason, now],
            )?;
            transaction.execute("DELETE FROM record WHERE row = ?1", [row])?;
        }
        transaction.commit()?;
        Ok(unreadable.into_iter().map(|row| row.damaged).collect())
    }
}

/// See [`LastAddresses::read`].
pub(super) fn last_addresses(dir: &Path) -> Option<LastAddresses> {
    let (dir, _lock) = dir.join(DATABASE_FILE).exists().then(|| lock_dir(dir))?.ok()?;
    let connection = connect(&dir, &dir.join(DATABASE_FILE)).ok()?;
    let read = |key: &str| -> Option<Vec<u8>> {
        connection.query_row("SELECT value FROM node WHERE key = ?1", [key], |row| row.get(0)).ok()
    };
    let stored: StoredSelf = envelope::unpack(&read(SELF_KEY)?).ok()?;
    let members: Vec<NodeInfo> = read(MEMBERS_KEY).and_then(|bytes| envelope::unpack(&bytes).ok()).unwrap_or_default();
    let others = members.iter().filter(|member| member.node != stored.node);
    Some(LastAddresses { own: stored.cluster_addr, members: others.map(|member| member.cluster_addr).collect() })
}

/// Creates the directory if it is missing, and locks it for this process.
pub fn lock_dir(dir: &Path) -> Result<(PathBuf, LockedFile), StoreError> {
    let refused = |doing, path: &Path| {
        let path = path.to_owned();
        move |error: std::io::Error| {
            if is_disk_full_error(&error) {
                StoreError::Full { dir: path }
            } else {
                StoreError::Refused { doing, path, reason: error.to_string() }
            }
        }
    };
    private::create_dir(dir, Access::Passage).map_err(refused("create the data directory", dir))?;
    // The path must be absolute, because SQLite gives some relative paths a special meaning.
    let dir = dir.canonicalize().map_err(refused("find the data directory", dir))?;

    let path = dir.join(LOCK_FILE);
    let file = open_private(&path).map_err(refused("open the lock file", &path))?;
    let mut lock = match LockedFile::try_lock(file) {
        Ok(lock) => lock,
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let read = File::open(&path).and_then(|file| file.take(32).read_to_string(&mut holder));
            let known = read.is_ok() && !holder.trim().is_empty();
            let holder = if known { format!(" (process {})", holder.trim()) } else { String::new() };
            return Err(StoreError::InUse { dir, holder });
        }
        Err(TryLockError::Error(error)) => return Err(refused("lock", &path)(error)),
    };
    // The process id is needed only for the message above. If the disk is full, the start must not fail here, but with
    // an error that says so.
    let _ = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));

    let path = dir.join(DATABASE_FILE);
    let file = open_private(&path).map_err(refused("open the database", &path))?;
    file.set_permissions(Permissions::from_mode(0o600)).map_err(refused("restrict access to", &path))?;
    // A new file survives a crash only after the directory that contains it is synced. The same holds for a new
    // directory.
    for named_in in [Some(dir.as_path()), dir.parent()].into_iter().flatten() {
        match File::open(named_in).and_then(|directory| directory.sync_all()) {
            Ok(()) => {}
            // Some directories cannot be read, and some file systems cannot sync directories.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => {}
            Err(error) if is_disk_full_error(&error) => return Err(full_at_sync(&dir)),
            Err(error) => return Err(refused("sync the directory", named_in)(error)),
        }
    }
    Ok((dir, lock))
}

fn inodes_in(dir: &Path) -> [Option<u64>; 2] {
    ["db", "db-wal"].map(|extension| Some(dir.join(DATABASE_FILE).with_extension(extension).metadata().ok()?.ino()))
}

fn open_private(path: &Path) -> std::io::Result<File> {
    private::file_options().read(true).write(true).create(true).truncate(false).open(path)
}

/// Opens the database and updates its schema.
fn connect(dir: &Path, path: &Path) -> Result<Connection, StoreError> {
    let startup_error = |error| startup_error(dir, path, &error);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut connection = Connection::open_with_flags(path, flags).map_err(startup_error)?;
    // The locking mode applies from the first read on, the page size and the kind of vacuum from the first table on.
    connection
        .execute_batch(
            "PRAGMA locking_mode = EXCLUSIVE;
             PRAGMA page_size = 8192;
             PRAGMA auto_vacuum = INCREMENTAL;
             PRAGMA secure_delete = ON;
             PRAGMA synchronous = FULL;
             PRAGMA wal_autocheckpoint = 0;
             PRAGMA temp_store = MEMORY;
             PRAGMA cache_size = -16384;",
        )
        .map_err(startup_error)?;
    let number = |pragma| connection.query_row(pragma, [], |row| row.get::<_, i64>(0)).map_err(startup_error);
    let (application, schema) = (number("PRAGMA application_id")?, number("PRAGMA user_version")?);
    let is_empty = number("SELECT count(*) FROM sqlite_schema")? == 0;
    if application != APPLICATION_ID && !is_empty {
        let reason = "it is the database of another program".to_owned();
        return Err(StoreError::Damaged { dir: dir.to_owned(), path: path.to_owned(), reason });
    }
    let steps = usize::try_from(schema).ok().and_then(|schema| MIGRATIONS.get(schema..));
    let Some(steps) = steps else {
        return Err(StoreError::Newer { path: path.to_owned(), found: schema, known: MIGRATIONS.len() as i64 });
    };
    connection.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(())).map_err(startup_error)?;
    for (at, step) in (schema + 1..).zip(steps) {
        let transaction =
            connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(startup_error)?;
        let stamp = format!("PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {at};");
        transaction.execute_batch(step).and_then(|()| transaction.execute_batch(&stamp)).map_err(startup_error)?;
        transaction.commit().map_err(startup_error)?;
    }
    // After a crash, the log may contain pages that only the kernel has, although it reported them as written. Nothing
    // may be appended to such a log.
    checkpoint(&connection, Log::Emptied).map_err(startup_error)?;
    Ok(connection)
}

/// Determines the identity of the node for this run.
fn begin_generation(
    stored: Option<StoredSelf>,
    name: Option<&str>,
    now: Timestamp,
) -> Result<StoredSelf, rand::rngs::SysError> {
    let seconds = Generation(now.unix_ms() / 1_000);
    let mut stored = match stored {
        Some(known) => {
            let next = Generation(known.generation.0.saturating_add(1));
            StoredSelf { generation: next.max(seconds), running: true, ..known }
        }
        None => {
            let node = NodeId(rand::rngs::SysRng.try_next_u32()?);
            StoredSelf { node, name: None, generation: seconds, running: true, cluster_addr: None }
        }
    };
    if let Some(name) = name {
        stored.name = Some(name.to_owned());
    }
    Ok(stored)
}

/// Executes a statement, and keeps it parsed for the next time.
fn execute_cached(connection: &Connection, statement: &str) -> rusqlite::Result<()> {
    connection.prepare_cached(statement)?.execute([]).map(drop)
}

fn write_value(connection: &Connection, key: &str, value: &[u8]) -> rusqlite::Result<()> {
    let mut write = connection.prepare_cached("INSERT OR REPLACE INTO node (key, value) VALUES (?1, ?2)")?;
    write.execute(params![key, value]).map(drop)
}

/// The treatment of the log file after a checkpoint.
enum Log {
    /// The log is written again from its start. Syncing is cheaper if the file does not grow.
    Kept,
    /// The file is truncated.
    Emptied,
}

/// Copies the whole log into the database and syncs the database.
fn checkpoint(connection: &Connection, log: Log) -> rusqlite::Result<()> {
    let how = match log {
        Log::Kept => "PRAGMA wal_checkpoint(PASSIVE)",
        Log::Emptied => "PRAGMA wal_checkpoint(TRUNCATE)",
    };
    connection.query_row(how, [], |_| Ok(()))
}

fn extended_code(error: &rusqlite::Error) -> Option<(ErrorCode, i32)> {
    error.sqlite_error().map(|error| (error.code, error.extended_code.get()))
}

/// Whether a write failed because the disk or the quota is full.
fn is_full(dir: &Path, error: &rusqlite::Error) -> bool {
    match extended_code(error) {
        Some((ErrorCode::DiskFull, _)) => true,
        // SQLite recognizes a full disk, but reports an exceeded quota as a disk error. So a test file shows which one
        // it is.
        Some((_, ffi::SQLITE_IOERR_WRITE)) => disk_is_full(dir),
        _ => false,
    }
}

fn full_at_sync(dir: &Path) -> StoreError {
    let reason = "the quota or the disk is full, and this file system reports that too late to go on safely. \
        Free some space, or move the directory to a local disk and name it with --data-dir";
    StoreError::Refused { doing: "write to", path: dir.to_owned(), reason: reason.to_owned() }
}

/// Whether a sync failed for lack of space, as on NFS. The content of the file is unknown then, so the node must stop.
fn is_full_at_sync(dir: &Path, error: &rusqlite::Error) -> bool {
    matches!(extended_code(error), Some((_, ffi::SQLITE_IOERR_FSYNC))) && disk_is_full(dir)
}

fn disk_is_full(dir: &Path) -> bool {
    let path = dir.join("room.tmp");
    let tried = open_private(&path).and_then(|mut file| file.write_all(&[0; 1 << 16]).and_then(|()| file.sync_data()));
    let _ = std::fs::remove_file(&path);
    tried.is_err_and(|error| is_disk_full_error(&error))
}

fn is_disk_full_error(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Converts an error at the start into one that tells the operator what to do.
fn startup_error(dir: &Path, path: &Path, error: &rusqlite::Error) -> StoreError {
    let reason = error.to_string();
    match extended_code(error) {
        Some((ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt, _)) => {
            StoreError::Damaged { dir: dir.to_owned(), path: path.to_owned(), reason }
        }
        _ if is_full_at_sync(dir, error) => full_at_sync(dir),
        _ if is_full(dir, error) => StoreError::Full { dir: dir.to_owned() },
        _ => StoreError::Refused { doing: "open", path: path.to_owned(), reason },
    }
}
