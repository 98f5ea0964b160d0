//! Tests the limits for connections, bodies and streams, and what happens to clients when the node stops.

use std::time::Duration;

use flockwork_api::ApiConfig;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::fake::{SOON, World, world, world_with};

/// A timeout of the server that no test reaches.
const HOUR: Duration = Duration::from_secs(3_600);

/// A timeout of the server for which a test waits.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

async fn connect(world: &World) -> TcpStream {
    TcpStream::connect(world.addr).await.unwrap()
}

/// Sends `head`, and then `piece` repeatedly up to `most` bytes, while it reads the answer. Returns the number of sent
/// bytes and the answer.
async fn push(world: &World, head: String, piece: Vec<u8>, most: usize) -> (usize, String) {
    let (mut reading, mut writing) = connect(world).await.into_split();
    let sending = tokio::spawn(async move {
        writing.write_all(head.as_bytes()).await.unwrap();
        let mut sent = 0;
        while sent < most && writing.write_all(&piece).await.is_ok() {
            sent += piece.len();
        }
        sent
    });
    let mut answer = Vec::new();
    // The server may reset the connection after its answer, because the client still sends.
    let _ = tokio::time::timeout(SOON, reading.read_to_end(&mut answer))
        .await
        .expect("the server must close the connection");
    drop(reading);
    (sending.await.unwrap(), String::from_utf8_lossy(&answer).into_owned())
}

#[tokio::test]
async fn body_of_100_mib_is_refused_before_it_is_read() {
    let world = world().await;
    let size = 100 << 20;
    let head = format!(
        "POST /v1/jobs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {size}\r\n\r\n"
    );
    let (sent, answer) = push(&world, head, vec![b' '; 64 << 10], size).await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    assert!(answer.contains("too_large"), "{answer}");
    assert!(sent < size / 2, "the server read {sent} bytes");
}

#[tokio::test]
async fn chunked_body_is_refused_when_it_becomes_too_large() {
    let world = world().await;
    let head = "POST /v1/jobs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
                transfer-encoding: chunked\r\n\r\n";
    let chunk = [b"10000\r\n".as_slice(), &vec![b' '; 0x10000], b"\r\n"].concat();
    let (sent, answer) = push(&world, head.to_owned(), chunk, 100 << 20).await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    assert!(sent < 50 << 20, "the server read {sent} bytes");
}

#[tokio::test]
async fn connections_without_complete_headers_are_closed() {
    let world = world_with(ApiConfig { header_timeout: SHORT_TIMEOUT, ..ApiConfig::default() }).await;
    for sent in ["", "GET /livez HTTP/1.1\r\nhost: local"] {
        let mut stream = connect(&world).await;
        // On a busy machine, the server may have closed the connection already. Then writing or reading fails.
        let _ = stream.write_all(sent.as_bytes()).await;
        let mut answer = String::new();
        let closed = tokio::time::timeout(SOON, stream.read_to_string(&mut answer)).await;
        assert!(closed.is_ok(), "the server must close the connection after {sent:?}");
    }
    let served = async { while world.client.get(world.url("/livez")).send().await.is_err() {} };
    tokio::time::timeout(SOON, served).await.expect("the server must still answer");
}

#[tokio::test]
async fn request_without_its_complete_body_is_answered_and_closed() {
    let world =
        world_with(ApiConfig { header_timeout: HOUR, body_timeout: SHORT_TIMEOUT, ..ApiConfig::default() }).await;
    let mut stream = connect(&world).await;
    stream
        .write_all(b"POST /v1/jobs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 9\r\n\r\n{")
        .await
        .unwrap();
    let mut answer = String::new();
    let closed = tokio::time::timeout(SOON, stream.read_to_string(&mut answer)).await;
    closed.expect("the server must close the connection").unwrap();
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
    assert_eq!(world.get("/livez").await.0, 200);
}

#[tokio::test]
async fn request_bodies_share_a_limit_and_free_it_afterwards() {
    let world = world_with(ApiConfig { max_body_bytes_in_all: 1_000, ..ApiConfig::default() }).await;
    let (status, _) = world.submit(json!({"command": ["true"], "stdin": "x".repeat(2_000)})).await;
    assert_eq!(status, 429);
    for _ in 0..5 {
        assert_eq!(world.submit(json!({"command": ["true"], "stdin": "x".repeat(800)})).await.0, 201);
    }
}

#[tokio::test]
async fn number_of_streams_is_limited_and_ended_streams_free_their_slots() {
    let world = world_with(ApiConfig { max_long_requests: 1, ..ApiConfig::default() }).await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let open = world.client.get(world.url("/v1/events")).send().await.unwrap();
    let wait = format!("/v1/jobs/{id}/wait?timeout=1ms");
    assert_eq!(world.get(&wait).await.0, 429);
    assert_eq!(world.get("/v1/jobs").await.0, 200, "short requests have a separate limit");
    drop(open);
    let freed = async { while world.get(&wait).await.0 != 200 {} };
    tokio::time::timeout(SOON, freed).await.expect("the ended stream must free its slot");
}

#[tokio::test]
async fn streams_and_waits_end_when_the_node_stops() {
    // If a connection used up the grace period, the server would not stop within this test.
    let world = world_with(ApiConfig { shutdown_grace: HOUR, header_timeout: HOUR, ..ApiConfig::default() }).await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let lines = world
        .client
        .get(world.url(&format!("/v1/jobs/{id}/logs?follow")))
        .header("accept", "application/x-ndjson")
        .send()
        .await
        .unwrap();
    let events = world.client.get(world.url("/v1/events")).send().await.unwrap();
    let idle = connect(&world).await;
    let (client, url) = (world.client.clone(), world.url(&format!("/v1/jobs/{id}/wait")));
    let waiting = tokio::spawn(async move { client.get(url).send().await.unwrap().status() });
    let metrics = world.url("/metrics");
    tokio::task::yield_now().await;

    world.stop.cancel();
    assert!(events.text().await.unwrap().starts_with(": listening"), "the stream must end properly");
    let last = lines.text().await.unwrap();
    assert!(last.contains("\"unavailable\""), "the last line must say that output is missing: {last}");
    tokio::time::timeout(SOON, world.served).await.expect("the server must stop").unwrap().unwrap();
    drop(idle);
    assert!(world.client.get(metrics).send().await.is_err(), "the server must accept no connections");
    // If the server had accepted the wait, it answered 503.
    if let Ok(status) = waiting.await {
        assert_eq!(status, 503);
    }
}

/// A request that announces a body. The server asks for it ("100 Continue") when it begins to read the body.
const BODY_ANNOUNCED: &[u8] = b"POST /v1/jobs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
    content-length: 100\r\nexpect: 100-continue\r\n\r\n";

#[tokio::test]
async fn requests_without_their_bodies_do_not_block_others() {
    let world = world_with(ApiConfig { max_requests: 4, ..ApiConfig::default() }).await;
    let mut stuck = Vec::new();
    for _ in 0..20 {
        let mut stream = connect(&world).await;
        stream.write_all(BODY_ANNOUNCED).await.unwrap();
        let mut answer = [0; 25];
        tokio::time::timeout(SOON, stream.read_exact(&mut answer)).await.expect("an answer").unwrap();
        assert_eq!(&answer, b"HTTP/1.1 100 Continue\r\n\r\n", "the server waits for the body");
        stuck.push(stream);
    }
    for path in ["/livez", "/readyz", "/v1/jobs", "/v1/nodes"] {
        assert_eq!(world.get(path).await.0, 200, "{path}");
    }
    assert_eq!(world.submit(json!({"command": ["true"]})).await.0, 201);
}
