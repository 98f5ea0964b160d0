//! Tests that this version can read the stores of earlier versions.
//!
//! Each `.db` file of `tests/releases/data` is the database of a node as an earlier version left it. `make-store`
//! there created it.
//! `data-VERSION.tar.gz` is a whole data directory, from `tests/releases/record.py`.
#![allow(clippy::unwrap_used, reason = "a test stops at what it cannot do")]

mod pinned_ids;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::process::Command;

use flockwork_io::store::Store;
use flockwork_model::attempt::{Exit, Phase};
use flockwork_model::id::NodeId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::packed::PackedRecord;
use flockwork_model::time::Timestamp;

/// The expected content of a file in `tests/releases/data`.
struct ExpectedStore {
    file: &'static str,
    node: NodeId,
    /// The id of the job that has an idempotency key.
    with_key: &'static str,
    /// The number of jobs with a stored time since which they are known. These jobs wait for a time to pass.
    known_at: usize,
}

#[test]
fn store_with_schema_1_can_be_read() {
    let (node, with_key) = (NodeId(0x994c_55c6), "e655bae356acd2cd1c3fea1497955a94");
    assert_store_can_be_read(&ExpectedStore { file: "store-schema-1.db", node, with_key, known_at: 0 });
}

#[test]
fn store_with_schema_3_can_be_read() {
    let (node, with_key) = (NodeId(0x75fe_ce9d), "e655bae356acd2cd1c3fea1497955a94");
    assert_store_can_be_read(&ExpectedStore { file: "store-schema-3.db", node, with_key, known_at: 2 });
}

fn assert_store_can_be_read(expected: &ExpectedStore) {
    let dir = tempfile::tempdir().unwrap();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/data").join(expected.file);
    std::fs::copy(path, dir.path().join("node.db")).unwrap();
    // The store is opened twice, because the second start must read what the first one wrote.
    for start in 0..2 {
        let now = Timestamp(1_800_000_000_000);
        let (store, loaded) = Store::open(dir.path(), None, now, |_| {}).unwrap();
        assert_eq!(loaded.identity.node, expected.node, "start {start}");
        assert_eq!(loaded.identity.name.as_deref(), Some("kept"));
        assert_eq!((loaded.damaged.len(), loaded.was_running), (0, false));
        assert_eq!(loaded.known_at.len(), expected.known_at);
        assert!(loaded.known_at.values().all(|at| Timestamp(1_700_000_000_000) < *at && *at < now));
        let unpacked: Vec<Job> = loaded.records.iter().map(PackedRecord::unpack).collect();
        let records: BTreeMap<&str, &Job> =
            unpacked.iter().map(|record| (record.spec().name.as_deref().unwrap(), record)).collect();
        assert_eq!(records.len(), 5);

        let state = |name: &str| records[name].state();
        let states: Vec<JobState> = ["succeeds", "fails", "waits", "stopped", "reads"].into_iter().map(state).collect();
        assert_eq!(
            states,
            [JobState::Succeeded, JobState::Failed, JobState::Pending, JobState::Cancelled, JobState::Succeeded]
        );
        let succeeded = records["succeeds"].representative_attempt().unwrap();
        assert_eq!((succeeded.outcome.phase, succeeded.outcome.exit), (Phase::Succeeded, Some(Exit::Code(0))));
        assert_eq!(succeeded.claim.executor.node, expected.node);
        let failed: Vec<_> = records["fails"].attempts.values().map(|attempt| attempt.outcome.exit).collect();
        assert_eq!(failed, [Some(Exit::Code(3)), Some(Exit::Code(3))]);
        assert!(records["waits"].attempts.is_empty() && records["waits"].spec().delay.is_some());
        let reads = records["reads"].spec();
        assert_eq!((reads.key.as_deref(), reads.env["COLOUR"].as_str()), (Some("once"), "green"));
        assert_eq!(format!("{:032x}", records["reads"].id.0), expected.with_key);
        store.close();
    }
}

/// Returns a field that this version does not know. It can lie in any inner struct, and the debug text shows all of them.
fn unknown_field(value: &impl Debug) -> Option<String> {
    let text = format!("{value:?}");
    let (_, rest) = text.split_once("UnknownFields(Some({\"")?;
    rest.split('"').next().map(str::to_owned)
}

/// A field with a new name is unknown to this version, or it is written with other bytes. Old and new nodes would then
/// disagree about the record.
#[test]
fn records_of_each_release_are_understood_and_written_back_unchanged() {
    /// The length of the format byte and the checksum before each value.
    const HEADER_BYTES: usize = 5;
    let fixtures = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/data")).unwrap();
    let paths = fixtures.map(|entry| entry.unwrap().path());
    let archives: Vec<_> = paths.filter(|path| path.extension().is_some_and(|ending| ending == "gz")).collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let dir = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xf").arg(&archive).current_dir(&dir).status().unwrap().success());
        let database = rusqlite::Connection::open(dir.path().join("kept/node.db")).unwrap();
        let mut query = database.prepare("SELECT value FROM record").unwrap();
        let values: Vec<Vec<u8>> = query.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
        assert!(values.len() > 20, "{archive:?} has {} records", values.len());
        for stored in values.iter().map(|value| &value[HEADER_BYTES..]) {
            let record: Job = rmp_serde::from_slice(stored).unwrap_or_else(|error| panic!("{archive:?}: {error}"));
            assert_eq!(unknown_field(&record), None, "{archive:?} has a stored field that this version does not know");
            let written = rmp_serde::to_vec_named(&record).unwrap();
            assert_eq!(written.escape_ascii().to_string(), stored.escape_ascii().to_string(), "{archive:?}");
        }
    }
}
