//! Sends changed HTTP requests.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::changes::change;

/// How long to read an answer. Some requests wait for news on purpose.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Requests without the headers that all of them have.
const REQUESTS: [(&str, &str); 24] = [
    ("GET /v1/jobs?limit=20&state=succeeded&name=a*&fields=short", ""),
    ("GET /v1/jobs?cursor=1&node=node-1&queue=q&overlapped=true", ""),
    ("GET /v1/jobs/last", ""),
    ("GET /v1/jobs/00000000000000000000000000000001/logs?follow=true&attempt=all", ""),
    ("GET /v1/jobs/1/wait?timeout=1s", ""),
    ("GET /v1/jobs/1/explain", ""),
    ("GET /v1/jobs/1/where", ""),
    ("DELETE /v1/jobs/1?reason=none", ""),
    ("GET /v1/summary", ""),
    ("GET /v1/attempts?from=2026-01-01T00:00:00Z", ""),
    ("GET /v1/nodes", ""),
    ("GET /v1/events?summary=true", ""),
    ("GET /v1/services/web", ""),
    ("GET /v1/queues", ""),
    ("GET /debug/ring", ""),
    ("GET /debug/convergence", ""),
    ("GET /console/main.js", ""),
    ("POST /v1/files", "the content of a file"),
    ("POST /v1/jobs", r#"{"command": ["true"], "retries": 3, "backoff": "1s,2,10s", "delay": "1s", "priority": -5}"#),
    ("POST /v1/jobs", r#"{"command": ["true"], "array": {"range": "1-20:3"}, "parallel": 2, "halt": "soon,fail=10%"}"#),
    ("POST /v1/jobs", r#"{"command": ["true"], "queue": {"name": "q", "limit": 2, "rate": "3/10s"}, "key": "k"}"#),
    ("POST /v1/jobs", r#"{"command": ["true"], "schedule": {"cron": "*/5 1-3 * * 1", "zone": "Europe/Berlin"}}"#),
    ("POST /v1/jobs", r#"[{"command": ["true"], "cpus": 0.5, "memory": "10MiB", "timeout": "2s"}, {"command": []}]"#),
    (
        "POST /v1/jobs",
        r#"{"command": ["true"], "serve": [{"name": "web", "port": 80, "check": "tcp"}], "env": {"A": "b"}}"#,
    ),
];

/// Sends changed requests to random nodes until the deadline. Returns how many.
pub async fn send_until(deadline: Instant, nodes: Vec<SocketAddr>, mut rng: StdRng) -> anyhow::Result<u64> {
    let mut sent = 0;
    while Instant::now() < deadline {
        let node = nodes[rng.random_range(0..nodes.len())];
        let request = changed_request(&mut rng);
        let mut stream = TcpStream::connect(node).await?;
        // The node may close the connection before it has read everything.
        if stream.write_all(&request).await.is_ok() {
            let mut answer = Vec::new();
            let _ = timeout(READ_TIMEOUT, stream.read_to_end(&mut answer)).await;
        }
        sent += 1;
    }
    Ok(sent)
}

/// Returns a request of which the first line, the headers or the body is changed.
fn changed_request(rng: &mut StdRng) -> Vec<u8> {
    let (line, body) = REQUESTS[rng.random_range(0..REQUESTS.len())];
    let (mut line, mut body) = (line.as_bytes().to_vec(), body.as_bytes().to_vec());
    let kind = if line.ends_with(b"files") { "application/octet-stream" } else { "application/json" };
    let part = rng.random_range(0..10);
    match part {
        0..=3 => change(&mut line, rng),
        4..=8 => change(&mut body, rng),
        _ => {}
    }
    let length = body.len();
    let mut headers =
        format!("Host: localhost\r\nConnection: close\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n")
            .into_bytes();
    if part == 9 {
        change(&mut headers, rng);
    }
    [&line, &b" HTTP/1.1\r\n"[..], &headers, &body].concat()
}
