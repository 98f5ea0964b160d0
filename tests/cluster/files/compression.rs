//! Tests files that travel with zstd between a client and a node.

use std::io::Write;

use reqwest::Method;
use serde_json::Value;

use crate::cluster::{Cluster, send_request, text};
use crate::harness::hosts::{Hosts, SEED};

async fn upload(cluster: &Cluster, packed: &[u8], max_size: usize) -> (u16, Value) {
    let request = cluster.request(0, Method::POST, &format!("/v1/files?max_size={max_size}"));
    let request = request.header("Content-Type", "application/octet-stream").header("Content-Encoding", "zstd");
    send_request(request.body(packed.to_vec())).await
}

fn packed_with_window(content: &[u8], window_log: u32) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.window_log(window_log).and_then(|()| encoder.include_checksum(true)).unwrap();
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn node_stores_raw_bytes_and_sends_them_packed_from_a_raw_offset() {
    let cluster = Cluster::of(1).await;
    let content = b"1700000000,sensor7,21.5,ok\n".repeat(200_000);
    let (_, file) = upload(&cluster, &packed_with_window(&content, 23), content.len()).await;
    let get = |encodings: &str| {
        let request = cluster.request(0, Method::GET, &format!("/v1/files/{}", text(&file["id"])));
        request.header("Accept-Encoding", encodings).header("Range", "bytes=1000001-").send()
    };
    let packed = get("zstd").await.unwrap().bytes().await.unwrap();
    assert!(packed.len() < content.len() / 10);
    assert!(zstd::decode_all(&packed[..]).unwrap() == content[1_000_001..]);
    assert!(get("gzip, br, zstd").await.unwrap().bytes().await.unwrap() == content[1_000_001..]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn damaged_and_oversized_uploads_are_refused() {
    let cluster = Cluster::of(1).await;
    let content = vec![b'a'; 1 << 20];
    let packed = packed_with_window(&content, 20);
    let mut flipped = packed.clone();
    *flipped.last_mut().unwrap() ^= 1;
    for (body, reason) in [
        (packed.repeat(100), "more than 1048576 bytes"),
        (packed[..packed.len() - 1].to_vec(), "end too early"),
        (flipped, "checksum"),
        (packed_with_window(&content, 24), "too much memory"),
        (b"plain text".to_vec(), "cannot be unpacked"),
    ] {
        let (status, refusal) = upload(&cluster, &body, content.len()).await;
        assert!((400..500).contains(&status) && refusal.to_string().contains(reason), "{status} {refusal}");
    }
}

/// Forwards a loopback port to host 0 like `ssh -L`, until the script ends.
const TUNNEL: &str = r#"read < <(exec python3 -uc '
import asyncio
async def copy(source, target):
    while part := await source.read(65536):
        target.write(part)
    target.close()
async def forward(reader, writer):
    answers, node = await asyncio.open_connection("host0", 7070)
    await asyncio.gather(copy(reader, node), copy(answers, writer))
async def main():
    async with await asyncio.start_server(forward, "127.0.0.1", 7070):
        print()
        await asyncio.sleep(600)
asyncio.run(main())'); trap "kill $!" EXIT; export FLOCKWORK_ADDR=https://127.0.0.1:7070"#;

#[tokio::test]
#[ignore = ".ci/run"]
async fn limit_of_a_json_body_counts_its_unpacked_bytes() {
    let cluster = Cluster::of(1).await;
    for (spaces, expected) in [(1 << 10, 201), (17 << 20, 413)] {
        let spec = format!(r#"{{"command": ["true"]{}}}"#, " ".repeat(spaces));
        let request = cluster.request(0, Method::POST, "/v1/jobs").header("Content-Type", "application/json");
        let request = request.header("Content-Encoding", "zstd").body(packed_with_window(spec.as_bytes(), 20));
        assert_eq!(send_request(request).await.0, expected);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn laptop_moves_a_fraction_of_its_text() {
    check_traffic_after("true").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn text_is_also_compressed_in_a_tunnel() {
    check_traffic_after(TUNNEL).await;
}

async fn check_traffic_after(preparation: &str) {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.start(0, &format!("flockwork node --listen {SEED} --http 0.0.0.0:7070")).await;
    let login = hosts.run(0, "flockwork token create laptop --role submit").await.success();
    let script = format!(
        "set -e; {} >&2; {preparation}; yes a line of text | head -c 9M > text; head -c 100K /dev/urandom > noise
        flockwork submit --in text --in noise --in piped=<(tr a b < text) --out all -- sh -c 'cat noise text piped > all' >&2
        flockwork fetch last --follow >&2; tr a b < text | cat noise text - | cmp - all
        awk '/eth0/ {{ print $2 + $10 }}' /proc/net/dev",
        login.trim()
    );
    let moved: u64 = hosts.run(1, &script).await.success().trim().parse().unwrap();
    assert!(moved < 3 << 20, "{moved}");
}
