//! Pins the hashes by which a cluster finds stored work again: ids of jobs with a key, cache keys and ids of directories.
//!
//! They are hashes of encoded values, so a field that is renamed, moved or newly written changes them. Each repeated
//! `--key` would then be refused, and cached work would run again. The constants come from version 0.8.0: add cases, but
//! never change one.

use std::collections::BTreeMap;
use std::sync::Arc;

use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use flockwork_model::job::{CacheKey, Job, Submission};
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use serde_json::{Value, json};

const ID: &str = "3f2a9c0417be5d6880aa10c2fe49b7d1";
const OTHER_ID: &str = "9d2f6b0e4c1a8f3357aa2f10c9be6d42";
const DOT: Dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };

/// Returns the spec of `echo hi` with these further fields.
fn spec(fields: &[Value]) -> Spec {
    let mut all = json!({"command": ["echo", "hi"], "key": "once", "cache": true});
    for more in fields {
        all.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    }
    let spec: Spec = serde_json::from_value(all).unwrap();
    assert_eq!(crate::unknown_field(&spec), None);
    spec
}

fn job(spec: Spec) -> Job {
    Job::new(ObjectId(1), Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), Vec::new())), DOT)
}

fn cache_key(job: &Job) -> String {
    serde_json::from_value(json!(job.cache_key().unwrap())).unwrap()
}

/// Compares the id that the key gives, and the cache key.
#[track_caller]
fn assert_pinned(fields: &[Value], pinned: [&str; 2]) {
    let spec = spec(fields);
    let id = spec.in_its_queue(spec.id_with_key("once"));
    assert_eq!([format!("{:032x}", id.0), cache_key(&job(spec))], pinned);
}

/// The fields that are encoded first, in the order of their declaration.
fn first_fields() -> Value {
    json!({
        "name": "all", "env": {"A": "b"}, "cwd": "/work", "user": "ana", "umask": "027", "limits": {"open_files": 64},
        "stdin": "text", "cpus": 0.5, "memory": "1GiB", "slots": 2, "require": {"disk": "ssd", "node!": "b"},
        "timeout": "1h", "heartbeat_timeout": "1m", "queue_timeout": "2h", "total_timeout": "3h", "retries": 2,
        "backoff": {"initial": "2s", "factor": 3, "max": "1h"}, "no_retry_on": [2], "lost_limit": 1, "delay": "5s",
        "ttl": "2days", "priority": 3, "durability": "all", "on_partition": "pause", "driver": "container",
        "image": "debian", "pull": "never", "handler": "count", "payload": {"to": 3},
    })
}

/// Fields that follow in the order of their names.
fn sorted_fields() -> Value {
    json!({
        "after": [format!("{ID}:any")], "api": "read", "array": {"lines": ["a", "b"], "tasks_per_job": 2},
        "data": ["corpus"], "files_from": {"model": ID}, "files_in": {"corpus": {"id": OTHER_ID, "size": 7}},
        "files_out": ["*.png"], "gpus": 1, "halt": "now,fail=3", "hold": true, "keep_output": "all", "launcher": true,
        "lost_after": "30m", "nodes": 2, "on_end": "./ended", "on_failure": "./failed", "parallel": 4,
        "preemptible": true, "queue": {"name": "db"}, "resources": {"license": 1},
        "schedule": {"cron": "0 0 29 2 *", "time_zone": "Europe/Berlin"}, "secrets": ["A"],
        "secret_versions": {"A": "2026-01-01T00:00:00Z"}, "serve": [{"name": "web", "port": 8080}], "stop_grace": "2m",
        "submitted_by": "ana", "terminal": true,
    })
}

/// The newest fields that describe the work. Their names lie between those of [`sorted_fields`].
fn newest_fields() -> Value {
    json!({
        "checkpoint": "state", "gpu_memory": "24GiB", "source_groups": [[ID, OTHER_ID]], "sync": true,
        "resume": [{"task": 2, "checkpoint": {"id": ID, "size": 3}, "files": [{"id": OTHER_ID, "size": 7}]}],
    })
}

/// The fields that say who has submitted the job, and how.
fn submitter_context() -> Value {
    json!({
        "avoided_nodes": ["994c55c6"], "cwd_optional": true, "hook_scripts": {"failed": "echo failed"},
        "renews_cache": true, "submitter_env": {"PATH": "/bin"}, "submitter_jobs": [ID], "submitter_os_user": "ana",
        "token_id": OTHER_ID,
    })
}

#[test]
fn plain_command() {
    assert_pinned(&[], ["e655bae356acd2cd1c3f30cfb13589fe", "4cadfae1280b58f0b985a9e94a73fefb"]);
}

#[test]
fn spec_with_the_first_fields() {
    assert_pinned(&[first_fields()], ["e655bae356acd2cd1c3f3b5e3601fd85", "fb3b9c438e754f01455d9e2a743b8d06"]);
}

#[test]
fn spec_with_the_sorted_fields() {
    assert_pinned(&[sorted_fields()], ["0f7fbae356acd2cd1c3f765532834239", "b2cedb1c7ad1e9318109858dc48061a6"]);
}

#[test]
fn spec_with_the_newest_fields() {
    assert_pinned(&[newest_fields()], ["e655bae356acd2cd1c3fb8031af6fb4f", "e1c4773527ae2bd6f5de8f58a8598b71"]);
}

#[test]
fn spec_with_the_context_of_its_submitter() {
    assert_pinned(&[submitter_context()], ["e655bae356acd2cd1c3f30cfb13589fe", "a1202a47cb9a6d731490675c02670291"]);
}

#[test]
fn spec_with_all_fields() {
    assert_pinned(
        &[first_fields(), sorted_fields(), newest_fields(), submitter_context()],
        ["0f7fbae356acd2cd1c3f02e24d97f398", "cb43f5271efeea8d3b19cfd239e29ce7"],
    );
}

#[test]
fn flow_whose_steps_have_the_newest_fields() {
    let steps = json!([
        {"name": "make", "spec": spec(&[newest_fields(), submitter_context()])},
        {"name": "use", "spec": spec(&[]), "after": ["make:any"], "files_from": {"made": "make"}},
    ]);
    assert_pinned(
        &[json!({"command": [], "steps": steps})],
        ["e655bae356acd2cd1c3f4eccbde4833d", "a13cb6ed1c4a4e1515bedeb57f564c0d"],
    );
}

#[test]
fn cache_key_with_the_hash_of_its_inputs() {
    let mut job = job(spec(&[sorted_fields(), newest_fields()]));
    job.set_inputs_hash(Dot { counter: 2, ..DOT }, CacheKey::of(&"inputs"));
    assert_eq!(cache_key(&job), "156133491d28b430b3e523256f01a9fa");
}

#[test]
fn large_file_and_its_directory() {
    let piece = |id: u128, size: u64| FileRef { id: ObjectId(id), size, executable: false };
    let large = FileContent::Pieces(vec![piece(1, 4 << 20), piece(2, 5)]).reference();
    let program = FileRef { executable: true, ..piece(3, 9) };
    let directory = FileContent::Directory(BTreeMap::from([("data/large".into(), large), ("run".into(), program)]));
    assert_eq!(
        [large.id, directory.id()].map(|id| format!("{:032x}", id.0)),
        ["80912fb245a7ad1c6b5d7b7e1c575922", "dc51be778d70de71ce32687715a38caa"]
    );
}
