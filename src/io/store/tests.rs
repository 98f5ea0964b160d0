//! Tests the store with killed processes, damaged files, full disks and directories that are in use.

// A link to tests/common/skip.rs.
mod skip;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use rusqlite::Connection;
use tempfile::TempDir;

use self::skip::skip;
use super::*;
use flockwork_model::blob::Blob;
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::id::{Actor, Dot, Incarnation};
use flockwork_model::job::{Job, Submission};
use flockwork_model::member::{ClusterSettings, Fingerprint, Load, PartitionSet, Status, WIRE_VERSION};
use flockwork_model::resources::Resources;
use flockwork_model::spec::Spec;
use flockwork_model::wire::BLOB_PART_BYTES;

const START_TIME: Timestamp = Timestamp(1_700_000_000_000);
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An open store whose commits can be waited for.
struct TestStore {
    inner: Store,
    done: Receiver<CommitDone>,
    number: u64,
}

impl TestStore {
    fn open(dir: &Path) -> (Self, Loaded) {
        Self::open_at(dir, START_TIME).unwrap()
    }

    fn open_at(dir: &Path, now: Timestamp) -> Result<(Self, Loaded), StoreError> {
        let (report, done) = channel();
        let report = move |commit_done| report.send(commit_done).unwrap_or_default();
        let (store, loaded) = Store::open(dir, None, now, report)?;
        Ok((Self { inner: store, done, number: 0 }, loaded))
    }

    fn commit(&mut self, put: Vec<Arc<Job>>, delete: &[u128], members: Option<Vec<NodeInfo>>) -> CommitDone {
        self.number += 1;
        let delete = delete.iter().map(|id| ObjectId(*id)).collect();
        self.inner.commit(Commit { number: self.number, put, delete, members, ..Commit::default() }).unwrap();
        let done = self.done.recv_timeout(TEST_TIMEOUT).expect("the result of every commit is reported");
        assert_eq!(done.number, self.number);
        done
    }

    fn put(&mut self, put: Vec<Arc<Job>>) {
        assert_eq!(self.commit(put, &[], None).result, Ok(()));
    }
}

fn record(id: u128, name: &str) -> Arc<Job> {
    let spec = Spec { name: Some(name.to_owned()), ..a_spec() };
    let submission = Submission::new(spec, START_TIME, NodeId(1), vec![NodeId(1), NodeId(2)]);
    let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
    Arc::new(Job::new(ObjectId(id), Arc::new(submission), dot))
}

fn a_spec() -> Spec {
    serde_json::from_str(r#"{"command":["/bin/true"]}"#).unwrap()
}

fn member(node: u32) -> NodeInfo {
    NodeInfo {
        node: NodeId(node),
        name: format!("n{node}"),
        generation: Generation(3),
        incarnation: Incarnation(0),
        cluster_addr: ([127, 0, 0, 1], 7_000).into(),
        http_addr: ([127, 0, 0, 1], 7_001).into(),
        status: Status::Serving,
        revision: 0,
        capacity: Resources::default(),
        gpus: Vec::new(),
        weight: 1,
        load: Load::default(),
        idle_since: None,
        leaves_when_idle: false,
        lacks_root: false,
        waiting: Vec::new(),
        services: Vec::new(),
        labels: BTreeMap::new(),
        drivers: BTreeSet::new(),
        held_partitions: PartitionSet::default(),
        ring: Fingerprint(9),
        cluster: ClusterSettings { name: "c".to_owned(), partitions: 1_024, replicas: 3, forget_after: TEST_TIMEOUT },
        wire_version: WIRE_VERSION,
        version: "1".to_owned(),
        feature_level: FEATURE_LEVEL,
        suspicions: BTreeMap::new(),
        departed: BTreeMap::new(),
        dismissed: BTreeMap::new(),
        awaited: None,
        hides_alias: false,
    }
}

fn sorted(records: &[PackedRecord]) -> Vec<Job> {
    let mut records: Vec<Job> = records.iter().map(PackedRecord::unpack).collect();
    records.sort_by_key(|record| record.id);
    records
}

fn edit_closed_database(dir: &TempDir, work: impl FnOnce(&Connection)) {
    let connection = Connection::open(dir.path().join("node.db")).unwrap();
    work(&connection);
    connection.close().unwrap();
}

#[test]
fn known_at_times_are_stored_and_damage_to_them_harms_no_record() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = TestStore::open(dir.path());
    let put = vec![record(1, "waits"), record(2, "does not"), record(3, "waits as well")];
    let known_at = BTreeMap::from([(ObjectId(1), START_TIME), (ObjectId(3), START_TIME)]);
    store.inner.commit(Commit { number: 1, put, known_at: known_at.clone(), ..Commit::default() }).unwrap();
    assert_eq!(store.done.recv_timeout(TEST_TIMEOUT).expect("the result is reported").result, Ok(()));
    store.inner.close();

    let (store, loaded) = TestStore::open(dir.path());
    assert_eq!((loaded.records.len(), loaded.known_at), (3, known_at));
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        connection.execute("UPDATE record SET known_at = substr(known_at, 1, 7) WHERE row = 1", []).unwrap();
        connection.execute("UPDATE record SET known_at = 'noon' WHERE row = 2", []).unwrap_err();
    });
    let (store, loaded) = TestStore::open(dir.path());
    assert_eq!((loaded.records.len(), loaded.known_at), (3, BTreeMap::from([(ObjectId(3), START_TIME)])));
    store.inner.close();
}

#[test]
fn committed_data_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, first) = TestStore::open(dir.path());
    assert_eq!((first.records.len(), first.members.len(), first.was_running), (0, 0, false));
    store.put(vec![record(1, "first"), record(2, "second"), record(3, "third")]);
    store.put(vec![record(2, "second, again"), record(2, "second, and again")]);
    assert_eq!(store.commit(vec![record(4, "fourth")], &[1, 77], Some(vec![member(5), member(6)])).result, Ok(()));
    store.inner.close();

    let (mut store, second) = TestStore::open(dir.path());
    assert!(!second.was_running);
    assert_eq!(second.identity.node, first.identity.node);
    assert_eq!(second.members, [member(5), member(6)]);
    let expected: Vec<Job> =
        [record(2, "second, and again"), record(3, "third"), record(4, "fourth")].map(Arc::unwrap_or_clone).into();
    assert_eq!(sorted(&second.records), expected);

    // Rows from an earlier run can be changed and deleted.
    assert_eq!(store.commit(vec![record(3, "changed"), record(9, "new")], &[2], None).result, Ok(()));
    store.inner.close();
    let (_, third) = TestStore::open(dir.path());
    let expected: Vec<Job> =
        [record(3, "changed"), record(4, "fourth"), record(9, "new")].map(Arc::unwrap_or_clone).into();
    assert_eq!(sorted(&third.records), expected);
}

#[test]
fn other_users_cannot_read_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let (mut store, _) = TestStore::open(&data);
    store.put(vec![record(1, "private")]);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&data), crate::private::Access::Passage.mode());
    for entry in fs::read_dir(&data).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(mode(&path), if path.is_dir() { 0o700 } else { 0o600 });
    }
}

#[test]
fn generations_grow_even_if_the_clock_goes_back() {
    let dir = tempfile::tempdir().unwrap();
    let generation = |now| TestStore::open_at(dir.path(), Timestamp(now)).unwrap().1.identity.generation;
    assert_eq!(generation(5_000_999), Generation(5_000));
    assert_eq!(generation(6_000_000), Generation(6_000));
    assert_eq!(generation(1_000), Generation(6_001));
    assert_eq!(generation(0), Generation(6_002));
    assert_eq!(generation(u64::MAX), Generation(u64::MAX / 1_000));
}

#[test]
fn node_keeps_its_name_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let named = |name| Store::open(dir.path(), name, START_TIME, |_| {}).unwrap().1.identity.name;
    assert_eq!(named(None), None);
    assert_eq!(named(Some("anvil")), Some("anvil".to_owned()));
    assert_eq!(named(None), Some("anvil".to_owned()));
    assert_eq!(named(Some("bellows")), Some("bellows".to_owned()));
}

#[test]
fn second_node_with_the_same_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = TestStore::open(dir.path());
    let error = TestStore::open_at(dir.path(), START_TIME).err().unwrap();
    assert!(matches!(error, StoreError::InUse { .. }));
    let said = error.to_string();
    assert!(said.contains(&dir.path().canonicalize().unwrap().display().to_string()), "{said}");
    assert!(said.contains(&format!("process {}", std::process::id())), "{said}");
    store.inner.close();
    TestStore::open(dir.path());
}

#[test]
fn flipped_byte_quarantines_only_the_record_that_contains_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = TestStore::open(dir.path());
    store.put(vec![record(1, "left"), record(2, "flip me here"), record(3, "right")]);
    store.inner.close();

    let path = dir.path().join("node.db");
    let mut bytes = fs::read(&path).unwrap();
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"flip me here")).collect();
    assert_eq!(places.len(), 1);
    bytes[places[0]] ^= 0x20;
    fs::write(&path, bytes).unwrap();

    let (mut store, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.records.iter().map(|record| record.id.0).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(loaded.damaged, [DamagedRecord { id: Some(ObjectId(2)), reason: "its checksum is wrong".to_owned() }]);
    // Another replica sends the record again.
    store.put(vec![record(2, "fetched again")]);
    store.inner.close();

    let (store, loaded) = TestStore::open(dir.path());
    assert_eq!((loaded.records.len(), loaded.damaged.len()), (3, 0));
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        let kept: (Vec<u8>, String) = connection
            .query_row("SELECT id, reason FROM quarantine", [], |row| Ok((row.get(0)?, row.get(1)?)))
            .unwrap();
        assert_eq!(kept, (2u128.to_be_bytes().to_vec(), "its checksum is wrong".to_owned()));
    });
}

#[test]
fn record_with_a_newer_format_is_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = TestStore::open(dir.path());
    store.put(vec![record(1, "old"), record(2, "new")]);
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        let newer = [envelope::FORMAT + 1, 0x55];
        let checksum = crc32fast::hash(&newer).to_le_bytes();
        let value = [&newer[..1], &checksum, &newer[1..]].concat();
        let id = 2u128.to_be_bytes();
        assert_eq!(connection.execute("UPDATE record SET value = ?1 WHERE id = ?2", (value, id)), Ok(1));
        // Also add a record whose id is damaged.
        assert_eq!(connection.execute("INSERT INTO record (id, value) VALUES (x'00', x'')", []), Ok(1));
    });
    let (_, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.records.len(), 1);
    assert_eq!(loaded.damaged.iter().map(|damaged| damaged.id).collect::<Vec<_>>(), [Some(ObjectId(2)), None]);
    assert!(loaded.damaged[0].reason.contains("format 2"), "{:?}", loaded.damaged);
}

#[test]
fn record_with_a_damaged_row_number_can_be_read_and_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = TestStore::open(dir.path());
    store.put(vec![record(1, "moved"), record(2, "there twice")]);
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        let last = i64::MAX;
        assert_eq!(connection.execute("UPDATE record SET row = ?1 WHERE row = 1", [last]), Ok(1));
        assert_eq!(
            connection
                .execute("INSERT INTO record (row, id, value) SELECT -5, id, value FROM record WHERE row = 2", []),
            Ok(1)
        );
    });
    let (mut store, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.records.iter().map(|record| record.id.0).collect::<BTreeSet<_>>(), [1, 2].into());
    assert_eq!(loaded.damaged.len(), 1);
    assert_eq!(store.commit(vec![record(3, "new")], &[1, 2], None).result, Ok(()));
    store.inner.close();
    let (_, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.records, [PackedRecord::from(&*record(3, "new"))]);
}

#[test]
fn database_of_a_newer_version_is_refused_and_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    TestStore::open(dir.path()).0.inner.close();
    edit_closed_database(&dir, |connection| connection.execute_batch("PRAGMA user_version = 99").unwrap());
    let error = TestStore::open_at(dir.path(), START_TIME).err().unwrap();
    assert!(matches!(error, StoreError::Newer { found: 99, .. }), "{error}");
    edit_closed_database(&dir, |connection| connection.execute_batch("PRAGMA user_version = 3").unwrap());
    assert_eq!(TestStore::open(dir.path()).1.damaged, []);
}

#[test]
fn unusable_database_is_refused_with_instructions() {
    let refuse = |spoil: &dyn Fn(&Path)| {
        let dir = tempfile::tempdir().unwrap();
        spoil(&dir.path().join("node.db"));
        let error = TestStore::open_at(dir.path(), START_TIME).err().expect("the database is refused");
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("Move the directory"), "{error}");
    };
    refuse(&|path| fs::write(path, "not a database at all, but a longish text. ".repeat(100)).unwrap());
    refuse(&|path| fs::write(path, "short").unwrap());
    refuse(&|path| {
        Connection::open(path)
            .unwrap()
            .execute_batch("CREATE TABLE theirs (x); INSERT INTO theirs VALUES (1)")
            .unwrap();
    });
    // The right database, but its second half is missing.
    refuse(&|path| {
        let (mut store, _) = TestStore::open(path.parent().unwrap());
        store.put((1..500).map(|id| record(id, "one of many")).collect());
        store.inner.close();
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    });
    // The right database, but the entry about the node is damaged.
    refuse(&|path| {
        TestStore::open(path.parent().unwrap()).0.inner.close();
        Connection::open(path).unwrap().execute_batch("UPDATE node SET value = x'00' WHERE key = 'self'").unwrap();
    });
}

#[test]
fn error_names_the_directory_that_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "").unwrap();
    let error = TestStore::open_at(&dir.path().join("file/data"), START_TIME).err().unwrap();
    assert!(matches!(error, StoreError::Refused { .. }) && error.to_string().contains("file/data"), "{error}");
}

#[test]
fn log_stays_short_and_free_space_is_returned() {
    let dir = tempfile::tempdir().unwrap();
    let (mut database, _) = Database::open(dir.path(), None, START_TIME).unwrap();
    let size = |file: &str| fs::metadata(dir.path().join(file)).unwrap().len();
    let long_name = "n".repeat(7_000);
    let mut commit = |put, delete| {
        assert_eq!(database.commit(&Commit { put, delete, ..Commit::default() }), Ok(()));
        database.after_commit();
    };
    for round in 0..20u128 {
        commit((0..300).map(|id| record(round * 300 + id, &long_name)).collect(), Vec::new());
        assert!(size("node.db-wal") < 32 << 20, "{} bytes", size("node.db-wal"));
    }
    commit(Vec::new(), (0..6_000).map(ObjectId).collect());

    let mut moments = 0;
    while !database.is_clean() {
        database.clean_up();
        moments += 1;
        assert!(moments < 100, "{} bytes are left", size("node.db"));
    }
    assert!(size("node.db") < 20 << 20, "{} bytes", size("node.db"));
    database.close();
    assert_eq!(TestStore::open(dir.path()).1.records, []);
}

/// The child process of the next two tests. They kill it or limit its file size.
#[test]
#[ignore = "child process"]
fn child_process_that_commits_until_it_is_killed() {
    let dir = std::env::var_os("FLOCKWORK_TEST_STORE").expect("the parent names the directory");
    let (mut store, _) = TestStore::open(Path::new(&dir));
    for number in 1..u128::from(u32::MAX) {
        // Every record of a commit contains the commit's number. So does record 0, which all commits change.
        let name = number.to_string();
        let put = || (0..8).map(|at| record(number * 8 + at, &name)).chain([record(0, &name)]).collect();
        let result = store.commit(put(), &[], None).result;
        if let Err(error) = result {
            assert!(matches!(error, CommitError::Fatal(_)), "{error}");
            assert_eq!(store.commit(put(), &[], None).result, Err(error), "further commits fail with the same error");
            assert!(store.commit(Vec::new(), &[1], None).result.is_err());
            store.inner.close();
            writeln!(std::io::stdout(), "the store has failed").unwrap();
            return;
        }
        writeln!(std::io::stdout(), "acknowledged {number}").unwrap();
    }
}

/// Runs the child process with `launcher` and kills it after `kill_at` commits. Returns the number of acknowledged
/// commits, and whether the store failed.
fn run_committing(launcher: &str, dir: &Path, kill_at: u128) -> (u128, bool) {
    let mut child = Command::new("sh")
        .args(["-c", launcher])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "store::tests::child_process_that_commits_until_it_is_killed", "--ignored", "--nocapture"])
        .env("FLOCKWORK_TEST_STORE", dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut acknowledged, mut failed) = (0, false);
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        failed |= line == "the store has failed";
        if let Some(number) = line.strip_prefix("acknowledged ") {
            acknowledged = number.parse().unwrap();
            if acknowledged == kill_at {
                child.kill().unwrap();
            }
        }
    }
    child.wait().unwrap();
    (acknowledged, failed)
}

fn assert_nothing_is_lost(dir: &Path, acknowledged: u128) {
    let (_, loaded) = TestStore::open(dir);
    assert!(loaded.was_running);
    assert_eq!(loaded.damaged, []);
    let name_of = |record: &Job| record.spec().name.clone().unwrap();
    let records: BTreeMap<u128, String> =
        loaded.records.iter().map(|record| (record.id.0, name_of(&record.unpack()))).collect();
    // The last commit may be on the disk although it was not acknowledged. Then all of it must be there.
    let last: u128 = records[&0].parse().unwrap();
    assert!((acknowledged..=acknowledged + 1).contains(&last), "{acknowledged} acknowledged, {last} found");
    let expected: BTreeMap<u128, String> =
        (8..(last + 1) * 8).map(|id| (id, (id / 8).to_string())).chain([(0, last.to_string())]).collect();
    assert_eq!(records, expected);
}

#[test]
fn killed_process_loses_no_acknowledged_commit() {
    let dir = tempfile::tempdir().unwrap();
    let (acknowledged, failed) = run_committing("exec \"$0\" \"$@\"", dir.path(), 300);
    assert!(acknowledged >= 300 && !failed);
    assert_nothing_is_lost(dir.path(), acknowledged);
}

#[test]
fn store_accepts_no_commits_after_a_failed_write_and_loses_none() {
    let dir = tempfile::tempdir().unwrap();
    // Files may not grow beyond about a megabyte. This is neither a full disk nor an exceeded quota.
    let launcher = "trap '' XFSZ; ulimit -f 2000; exec \"$0\" \"$@\"";
    let (acknowledged, failed) = run_committing(launcher, dir.path(), u128::MAX);
    assert!(acknowledged > 0 && failed);
    assert_nothing_is_lost(dir.path(), acknowledged);
}

/// A very small file system. It is unmounted when dropped.
struct TinyDisk(TempDir);

impl TinyDisk {
    fn mount(size: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(dir.path())
            .stderr(Stdio::null())
            .status();
        mounted.is_ok_and(|status| status.success()).then_some(Self(dir))
    }
}

impl Drop for TinyDisk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(self.0.path()).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is still mounted", self.0.path().display());
        }
    }
}

#[test]
fn commits_fail_on_a_full_disk_and_succeed_when_space_is_free() {
    let Some(disk) = TinyDisk::mount("5m") else {
        skip("only root can mount a file system");
        return;
    };
    let dir = disk.0.path();
    let (mut store, _) = TestStore::open(dir);
    let ballast = dir.join("ballast");
    fs::write(&ballast, vec![0; 3 << 20]).unwrap();
    let long_text = "n".repeat(4_000);
    let record = |id: u128| {
        let mut record = Job::clone(&record(id, "long"));
        let mut submission = Submission::clone(&record.submission);
        submission.spec.command.push(long_text.clone());
        record.submission = Arc::new(submission);
        Arc::new(record)
    };

    let mut kept = 0u128;
    let refused = loop {
        assert!(kept < 10_000, "the disk never filled");
        let done = store.commit((0..4).map(|at| record(kept * 4 + at)).collect(), &[], None);
        match done.result {
            Ok(()) => kept += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, CommitError::Full(_)), "{refused}");
    let large: Vec<_> = (0..100).map(|at| record(1_000_000 + at)).collect();
    for _ in 0..3 {
        let again = store.commit(large.clone(), &[], None).result;
        assert!(matches!(again, Err(CommitError::Full(_))), "{again:?}");
    }

    fs::remove_file(&ballast).unwrap();
    assert_eq!(store.commit(large, &[0], None).result, Ok(()));
    store.inner.close();
    let (store, loaded) = TestStore::open(dir);
    assert!(!loaded.was_running);
    assert_eq!((loaded.records.len() as u128, loaded.damaged.len()), (kept * 4 + 100 - 1, 0));
    store.inner.close();

    // A start on a completely full disk reports that.
    let mut ballast = fs::File::create(&ballast).unwrap();
    while ballast.write_all(&[0; 4_096]).is_ok() {}
    let error = TestStore::open_at(dir, START_TIME).err().expect("the disk is full");
    assert!(matches!(error, StoreError::Full { .. }), "{error}");
}

/// Reads a blob as the rest of the program does.
fn read_blob(reader: &super::BlobReader, blob: flockwork_model::blob::BlobRef) -> Result<Blob, super::BlobError> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(reader.read(blob))
}

fn commit_blobs(store: &mut TestStore, put: Vec<Blob>, drop: Vec<Blob>) {
    store.number += 1;
    let drop_blobs = drop.iter().map(Blob::id).collect();
    let commit = Commit { number: store.number, put_blobs: put, drop_blobs, ..Commit::default() };
    store.inner.commit(commit).unwrap();
    assert_eq!(store.done.recv().unwrap(), CommitDone { number: store.number, result: Ok(()) });
}

#[test]
fn blobs_are_stored_until_they_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let sizes = [0, 1, BLOB_PART_BYTES - 1, BLOB_PART_BYTES, BLOB_PART_BYTES + 1, 3 * BLOB_PART_BYTES + 7];
    let blobs: Vec<Blob> =
        sizes.iter().map(|size| Blob::new((0..*size).map(|n| n as u8).collect::<Vec<_>>())).collect();
    let (mut store, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.blobs, []);
    commit_blobs(&mut store, blobs.clone(), vec![]);
    // Stores a known blob again, together with a new one.
    let another = Blob::new("another");
    commit_blobs(&mut store, vec![blobs[4].clone(), another.clone()], vec![blobs[3].clone()]);
    let (damaged, _) = tokio::sync::mpsc::unbounded_channel();
    let reader = store.inner.blob_reader(damaged.clone());
    store.inner.close();
    assert_eq!(read_blob(&reader, another.reference()), Err(super::BlobError::Closed));

    let (store, mut loaded) = TestStore::open(dir.path());
    let reader = store.inner.blob_reader(damaged);
    let mut kept: Vec<Blob> =
        blobs.iter().enumerate().filter(|(at, _)| *at != 3).map(|(_, blob)| blob.clone()).collect();
    kept.push(another);
    let mut expected: Vec<_> = kept.iter().map(Blob::reference).collect();
    expected.sort();
    loaded.blobs.sort();
    assert_eq!(loaded.blobs, expected);
    for blob in &kept {
        assert_eq!(read_blob(&reader, blob.reference()).as_ref(), Ok(blob));
    }
    assert_eq!(read_blob(&reader, blobs[3].reference()), Err(super::BlobError::Absent));
}

#[test]
fn damaged_blob_is_reported_and_can_be_stored_again() {
    let dir = tempfile::tempdir().unwrap();
    let (good, bad, torn) =
        (Blob::new("good"), Blob::new(vec![7; BLOB_PART_BYTES + 9]), Blob::new(vec![8; BLOB_PART_BYTES + 9]));
    let (mut store, _) = TestStore::open(dir.path());
    commit_blobs(&mut store, vec![good.clone()], vec![]);
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        // Schema 3 keeps large blobs in rows too.
        for blob in [&bad, &torn] {
            for (part, bytes) in (0..).zip(blob.bytes().chunks(BLOB_PART_BYTES)) {
                let mut value = Vec::new();
                envelope::pack_bytes(bytes, &mut value);
                connection
                    .execute("INSERT INTO blob (id, part, value) VALUES (?1, ?2, ?3)", (blob.id().0, part, value))
                    .unwrap();
            }
        }

        let flipped = "UPDATE blob SET value = CAST(substr(value, 1, 9) || x'00' || substr(value, 11) AS BLOB) WHERE part = 1 AND id = ?1";
        assert_eq!(connection.execute(flipped, [bad.id().0]).unwrap(), 1);
        assert_eq!(connection.execute("DELETE FROM blob WHERE part = 0 AND id = ?1", [torn.id().0]).unwrap(), 1);
    });

    let (mut store, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.blobs.len(), 2, "a blob with a missing part is not listed: {:?}", loaded.blobs);
    let (damaged, mut named) = tokio::sync::mpsc::unbounded_channel();
    let reader = store.inner.blob_reader(damaged);
    assert_eq!(read_blob(&reader, bad.reference()), Err(super::BlobError::Damaged));
    assert_eq!(named.try_recv(), Ok(bad.id()));
    assert_eq!(read_blob(&reader, bad.reference()), Err(super::BlobError::Absent));
    assert_eq!(read_blob(&reader, good.reference()).as_ref(), Ok(&good));
    commit_blobs(&mut store, vec![bad.clone(), torn.clone()], vec![]);
    for blob in [&good, &bad, &torn] {
        assert_eq!(read_blob(&reader, blob.reference()).as_ref(), Ok(blob));
    }
    store.inner.close();
    edit_closed_database(&dir, |connection| {
        let rows: i64 = connection.query_row("SELECT count(*) FROM blob", [], |row| row.get(0)).unwrap();
        assert_eq!(rows, 1, "damaged parts are removed");
    });
}

#[test]
fn cluster_address_is_known_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let open = || Store::open(dir.path(), None, START_TIME, |_| {}).unwrap();
    let (store, loaded) = open();
    assert_eq!(loaded.identity.last_cluster_addr, None);
    let addr = ([10, 0, 0, 1], 7_071).into();
    store.set_cluster_addr(addr);
    store.close();
    assert_eq!(open().1.identity.last_cluster_addr, Some(addr));
}

#[test]
fn invalid_record_is_quarantined() {
    let dir = TempDir::new().unwrap();
    let (mut store, _) = TestStore::open(dir.path());
    let mut invalid = Job::clone(&record(2, "invalid"));
    let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 2 };
    invalid.claim(dot, dot.actor, START_TIME);
    invalid.attempts.get_mut(&dot).unwrap().claim.number = u32::MAX;
    store.put(vec![record(1, "valid"), Arc::new(invalid)]);
    store.inner.close();
    let (_, loaded) = TestStore::open(dir.path());
    assert_eq!(loaded.records.iter().map(|record| record.id).collect::<Vec<_>>(), [ObjectId(1)]);
    let [damaged] = &loaded.damaged[..] else { panic!("{:?}", loaded.damaged) };
    assert_eq!(damaged.id, Some(ObjectId(2)));
    assert!(damaged.reason.contains("it is invalid: attempts: attempt") && damaged.reason.contains("4294967295"));
}
