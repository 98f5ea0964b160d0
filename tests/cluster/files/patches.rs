//! Tests that only the changes of a file travel, and that an unchanged file is not read again.

use std::fs;
use std::io::Write;
use std::path::Path;

use flockwork_model::blob::Blob;
use flockwork_model::patch::{Base, signature};
use reqwest::Method;
use serde_json::{Value, json};

use super::{Desk, read};
use crate::cluster::{Cluster, send_request, text};
use crate::harness::hosts::{Hosts, SEED};
use crate::{eventually, seconds};

/// `moved COMMAND...` prints the bytes that the command has sent and received.
const MOVED: &str = r#"total() { awk '/eth0/ { print $2 + $10 }' /proc/net/dev; }
    moved() { before=$(total); "$@" >&2; echo $(( $(total) - before )); }"#;

/// Runs a script on a laptop, and returns the numbers that it prints.
async fn numbers_on_laptop(script: &str) -> Option<Vec<u64>> {
    let mut hosts = Hosts::connect(2)?;
    hosts.start(0, &format!("flockwork node --listen {SEED} --http 0.0.0.0:7070")).await;
    let login = hosts.run(0, "flockwork token create laptop --role submit").await.success();
    let script = format!("set -e; {} >&2; {MOVED}; mkdir work; cd work; {script}", login.trim());
    Some(hosts.run(1, &script).await.success().lines().map(|line| line.parse().unwrap()).collect())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn new_first_row_uploads_little() {
    let script = r#"head -c 9M /dev/urandom > table
        send() { flockwork run --data table -- cksum table > sum; cksum table | cmp - sum; }
        moved send; (echo row; cat table) > next; mv next table
        flockwork run --dry-run --data table -- true >&2; moved send"#;
    let Some(moved) = numbers_on_laptop(script).await else { return };
    assert!(moved[0] > 9 << 20 && moved[1] < 900_000, "{moved:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn changes_of_a_job_download_little() {
    let script = r#"head -c 9M /dev/urandom > db; cp db ../original; flockwork run --sync -- true
        moved flockwork run --sync -- sh -c 'echo last >> db'
        moved flockwork run --sync -- sh -c '(echo first; cat db) > next; mv next db'
        (echo first; cat ../original; echo last) | cmp - db"#;
    let Some(moved) = numbers_on_laptop(script).await else { return };
    assert!(moved[0] < 250_000 && moved[1] < 900_000, "{moved:?}");
}

fn noise(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

async fn upload(cluster: &Cluster, query: &str, body: Vec<u8>) -> (u16, Value) {
    let request = cluster.request(0, Method::POST, &format!("/v1/files{query}"));
    send_request(request.header("Content-Type", "application/octet-stream").body(body)).await
}

#[tokio::test]
async fn patch_counts_only_with_the_whole_id_of_its_base_and_the_right_hash() {
    let cluster = Cluster::of(1).await;
    let old = noise(300_000);
    let new = [&b"row\n"[..], &old].concat();
    let base = text(&upload(&cluster, "", old.clone()).await.1["id"]);
    let other = text(&upload(&cluster, "", vec![7; 300_000]).await.1["id"]);
    let patch = Base::of([(0, signature(&old))]).unwrap().patch_for(&Blob::new(new.clone()));
    for (base, body, status, field) in [
        (&other[..], patch.clone(), 422, "body"),
        (&base[..], b"no patch".to_vec(), 422, "body"),
        (&base[..16], patch.clone(), 422, "base"),
        (&"0".repeat(32)[..], patch.clone(), 404, "base"),
    ] {
        let (found, refusal) = upload(&cluster, &format!("?base={base}"), body).await;
        assert_eq!((found, &refusal["error"]["field"]), (status, &json!(field)), "{refusal}");
    }
    let by_prefix = cluster.request(0, Method::POST, &format!("/v1/files/{}/patches", &base[..16]));
    assert_eq!(send_request(by_prefix.json(&json!({"pieces": []}))).await.0, 404);
    let (_, stored) = upload(&cluster, &format!("?base={base}"), patch).await;
    assert!(read(&cluster, 0, &format!("/v1/files/{}", text(&stored["id"]))).await == (200, new));
}

/// Runs a job with `--data data`, and returns the bytes that the command has read.
async fn bytes_read_by_run(desk: &Desk<'_>) -> u64 {
    // The counters of a shell include those of its ended children.
    let script = "flockwork run --data data -- cksum data > sum; grep rchar /proc/$$/io; cksum data | cmp - sum";
    desk.shell(script).await.success().trim().strip_prefix("rchar: ").unwrap().parse().unwrap()
}

fn is_in_memory(path: &Path) -> bool {
    flockwork_io::file_version::is_in_memory(fs::File::open(path).unwrap())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn data_is_read_again_only_if_it_may_have_changed() {
    const SIZE: u64 = 3 << 20;
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("data"), noise(SIZE as usize)).unwrap();
    // The first command may come within a tick of the write.
    for _ in 0..2 {
        bytes_read_by_run(&desk).await;
    }
    assert_eq!(bytes_read_by_run(&desk).await < SIZE, !is_in_memory(&desk.path("data")));

    let mut writer = fs::File::options().write(true).open(desk.path("data")).unwrap();
    let modified = writer.metadata().unwrap().modified().unwrap();
    writer.write_all(b"edit").and_then(|()| writer.set_modified(modified)).unwrap();
    // The writer could also have a memory map, whose writes change no time.
    for _ in 0..3 {
        assert!(bytes_read_by_run(&desk).await >= SIZE);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn holder_reads_a_checked_piece_again_only_after_its_file_has_changed() {
    const SIZE: u64 = 3 << 20;
    let cluster = Cluster::of(1).await;
    let id = upload(&cluster, "", noise(SIZE as usize)).await.1["id"].clone();
    let missing = async || {
        let request = cluster.request(0, Method::POST, "/v1/pieces/missing").json(&json!({"pieces": [id]}));
        send_request(request).await.1["missing"].clone()
    };
    let bytes_read = || -> u64 {
        let counters = fs::read_to_string(format!("/proc/{}/io", cluster.pid(0))).unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    eventually("the node answers without a read", seconds(20), async || {
        let before = bytes_read();
        assert_eq!(missing().await, json!([]));
        let bytes = bytes_read() - before;
        if bytes < SIZE { Ok(()) } else { Err(format!("it has read {bytes} bytes")) }
    })
    .await;
    let blob = cluster.node(0).data_dir().join("blobs").join(Blob::new(noise(SIZE as usize)).id().to_string());
    fs::File::options().write(true).open(blob).unwrap().write_all(b"damage").unwrap();
    assert_eq!(missing().await, json!([id]));
}
