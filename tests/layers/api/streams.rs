//! Tests the output of jobs, with and without `follow`, and the event streams.

use flockwork_model::attempt::{Exit, Phase};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::report::Progress;
use flockwork_model::request::{Event, EventKind};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use serde_json::{Value, json};

use crate::fake::{A, B, SOON, World, world};

/// Reads a body piece by piece while it arrives. A separator ends each piece.
struct Pieces {
    response: reqwest::Response,
    read: Vec<u8>,
    separator: &'static [u8],
}

impl Pieces {
    async fn of(world: &World, path: &str, accept: &str, separator: &'static str) -> Self {
        let request = world.client.get(world.url(path)).header("accept", accept);
        let response = tokio::time::timeout(SOON, request.send()).await.unwrap().unwrap();
        assert_eq!(response.status(), 200);
        Self { response, read: Vec::new(), separator: separator.as_bytes() }
    }

    async fn next(&mut self) -> Option<String> {
        loop {
            if let Some(at) = self.read.windows(self.separator.len()).position(|part| part == self.separator) {
                let rest = self.read.split_off(at + self.separator.len());
                let mut piece = std::mem::replace(&mut self.read, rest);
                piece.truncate(at);
                return Some(String::from_utf8(piece).unwrap());
            }
            let chunk = tokio::time::timeout(SOON, self.response.chunk())
                .await
                .expect("the next piece must arrive in time")
                .unwrap();
            match chunk {
                Some(chunk) => self.read.extend_from_slice(&chunk),
                None => return None,
            }
        }
    }

    async fn line(&mut self) -> Value {
        serde_json::from_str(&self.next().await.expect("the body must have a further line")).unwrap()
    }
}

#[tokio::test]
async fn output_of_an_ended_attempt_is_complete() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let path = format!("/v1/jobs/{id}/logs");
    let text = async |query: &str| {
        let response = world.client.get(world.url(&format!("{path}{query}"))).send().await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["x-content-type-options"], "nosniff");
        response.bytes().await.unwrap().to_vec()
    };
    assert_eq!(text("").await, b"", "the job has not run yet");
    let claim = world.start(id, B);
    let long: Vec<u8> = (0..200_000_u32).map(|n| n as u8).collect();
    world.log(claim, Stream::Stdout, &long);
    world.log(claim, Stream::Stderr, b"<script>");
    world.finish(id, claim, Phase::Failed, Some(Exit::Code(1)));
    assert_eq!(text("?stream=stdout").await, long);
    assert_eq!(text("?stream=stderr&attempt=1").await, b"<script>");
    assert_eq!(text("").await, [long.as_slice(), b"<script>"].concat());
    assert_eq!(text("?follow=true&attempt=1&stream=stderr").await, b"<script>");

    // If the executor cannot be reached, only the last part is available: it is stored with the record.
    world.disconnect(B);
    let tail = &long[200_000 - (16 << 10)..];
    let response = world.client.get(world.url(&format!("{path}?stream=stdout"))).send().await.unwrap();
    assert!(response.headers().contains_key("x-flockwork-tail"), "{response:?}");
    assert_eq!(response.headers()["x-flockwork-log-from"], (200_000 - (16 << 10)).to_string().as_str());
    assert_eq!(response.bytes().await.unwrap(), tail);
    let mut lines = Pieces::of(&world, &path, "application/x-ndjson", "\n").await;
    let line = lines.line().await;
    assert_eq!((&line["stream"], &line["tail"]), (&json!("stdout"), &json!(true)), "{line}");
    assert!(line["missing"].as_str().is_some_and(|why| why.contains("reached")), "{line}");
    assert_eq!(lines.line().await["offset"], 200_000 - (16 << 10));
    // The short output is complete.
    let written_at = "1970-01-01T00:00:00.000Z";
    let short = json!({"stream": "stderr", "attempt": 1, "node": B, "offset": 0, "at": written_at, "text": "<script>"});
    assert_eq!(lines.line().await, short);
    assert_eq!(lines.line().await, json!({"end": true, "state": "failed"}));
}

#[tokio::test]
async fn both_outputs_come_in_the_order_of_writing() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let claim = world.start(id, B);
    for (stream, line) in [(Stream::Stdout, "1\n"), (Stream::Stderr, "2\n"), (Stream::Stdout, "3\n")] {
        world.log(claim, stream, line.as_bytes());
    }
    world.finish(id, claim, Phase::Succeeded, Some(Exit::Code(0)));
    // The complete output is stored with the record, so it does not need the executor.
    world.disconnect(B);
    for query in ["", "?follow"] {
        let path = world.url(&format!("/v1/jobs/{id}/logs{query}"));
        assert_eq!(world.client.get(path).send().await.unwrap().text().await.unwrap(), "1\n2\n3\n");
    }
}

#[tokio::test]
async fn plain_output_with_missing_bytes_ends_with_a_broken_connection() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let claim = world.start(id, B);
    world.log(claim, Stream::Stdout, &[b'x'; 40_000]);
    let path = format!("/v1/jobs/{id}/logs?stream=stdout&follow");
    let mut lines = Pieces::of(&world, &path, "application/x-ndjson", "\n").await;
    let mut plain = Pieces::of(&world, &path, "text/plain", "\n").await;
    assert_eq!(lines.line().await["offset"], 0);
    let mut read = plain.response.chunk().await.unwrap().unwrap().len();
    // The executor becomes unreachable before these bytes are read. Only the last part of them is stored with the
    // record.
    world.disconnect(B);
    world.log(claim, Stream::Stdout, &[b'y'; 40_000]);
    world.finish(id, claim, Phase::Succeeded, Some(Exit::Code(0)));
    let gap = lines.line().await;
    assert_eq!(
        (&gap["offset"], &gap["bytes"], &gap["tail"]),
        (&json!(40_000), &json!(80_000 - (16 << 10) - 40_000), &json!(true))
    );
    assert_eq!(lines.line().await["offset"], 80_000 - (16 << 10));
    assert_eq!(lines.line().await["end"], true);
    let end = loop {
        match plain.response.chunk().await {
            Ok(Some(chunk)) => read += chunk.len(),
            end => break end,
        }
    };
    assert!(read == 40_000 + (16 << 10) && end.is_err(), "{read} {end:?}");
}

#[tokio::test]
async fn output_that_only_an_unreachable_node_has_is_answered_with_503() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let claim = world.start(id, B);
    world.log(claim, Stream::Stdout, b"cut short");
    world.finish(id, claim, Phase::Lost, None);
    world.disconnect(B);
    assert_eq!(world.get(&format!("/v1/jobs/{id}/logs")).await.0, 503);
}

#[tokio::test]
async fn output_of_a_lost_attempt_ends_with_its_last_report() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let claim = world.start(id, B);
    world.report_output(id, claim, "so far\n", 0, Timestamp(1_700_000_000_000));
    world.finish(id, claim, Phase::Lost, None);
    world.disconnect(B);
    let path = format!("/v1/jobs/{id}/logs");
    let mut lines = Pieces::of(&world, &path, "application/x-ndjson", "\n").await;
    let line = lines.line().await;
    assert_eq!((&line["tail"], &line["as_of"]), (&json!(true), &json!("2023-11-14T22:13:20.000Z")), "{line}");
    assert_eq!(lines.line().await["text"], "so far\n");
    let response = world.client.get(world.url(&path)).send().await.unwrap();
    let tail = response.headers()["x-flockwork-tail"].to_str().unwrap();
    assert!(tail.contains("as it was at 2023-11-14T22:13:20"), "{tail}");
    assert!(!response.headers().contains_key("x-flockwork-log-from"), "no bytes are missing at the beginning");
    assert_eq!(response.text().await.unwrap(), "so far\n");
    assert_eq!(world.get(&format!("/v1/jobs/{id}")).await.1["attempts"][0]["stdout_bytes"], 7);
}

#[tokio::test]
async fn followed_output_continues_with_the_next_attempt_until_the_job_ends() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"], "retries": 3})).await;
    let mut lines = Pieces::of(&world, &format!("/v1/jobs/{id}/logs?follow"), "application/x-ndjson", "\n").await;

    let first = world.start(id, B);
    world.log(first, Stream::Stdout, b"one\n");
    assert_eq!(lines.line().await, json!({"stream": "stdout", "attempt": 1, "node": B, "offset": 0, "text": "one\n"}));
    world.log(first, Stream::Stdout, "é".as_bytes().split_at(1).0);
    world.log(first, Stream::Stderr, &[0xff]);
    assert_eq!(lines.line().await, json!({"stream": "stderr", "attempt": 1, "node": B, "offset": 0, "base64": "/w=="}));
    world.log(first, Stream::Stdout, "é".as_bytes().split_at(1).1);
    assert_eq!(lines.line().await, json!({"stream": "stdout", "attempt": 1, "node": B, "offset": 4, "text": "é"}));
    world.finish(id, first, Phase::Failed, Some(Exit::Code(1)));

    let second = world.start(id, A);
    world.log(second, Stream::Stderr, b"two\n");
    assert_eq!(lines.line().await, json!({"stream": "stderr", "attempt": 2, "node": A, "offset": 0, "text": "two\n"}));
    world.finish(id, second, Phase::Succeeded, Some(Exit::Code(0)));
    assert_eq!(lines.line().await, json!({"end": true, "state": "succeeded"}));
    assert_eq!(lines.next().await, None);
}

#[tokio::test]
async fn followed_output_skips_what_was_lost_with_a_node() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let path = format!("/v1/jobs/{id}/logs?follow&stream=stdout&attempt=all");
    let mut lines = Pieces::of(&world, &path, "application/x-ndjson", "\n").await;
    let first = world.start(id, B);
    world.log(first, Stream::Stdout, b"begun\n");
    assert_eq!(lines.line().await["text"], "begun\n");
    world.disconnect(B);
    world.finish(id, first, Phase::Lost, None);
    let lost = lines.line().await;
    assert_eq!((&lost["attempt"], &lost["node_name"]), (&json!(1), &json!("node-b")));
    assert!(lost["missing"].is_string());
    let second = world.start(id, A);
    world.log(second, Stream::Stdout, b"again\n");
    assert_eq!(lines.line().await["text"], "again\n");
    world.finish(id, second, Phase::Succeeded, Some(Exit::Code(0)));
    assert_eq!(lines.line().await["end"], true);
}

/// Attempt 1 is lost after its checkpoint, and only its row 2 is left, at `offset`. Attempt 2 prints row 3.
async fn continued_job(world: &World, offset: u64, has_tails_of_checkpoints: bool) -> ObjectId {
    let id = world.submitted(json!({"command": ["true"]})).await;
    let first = world.start(id, B);
    world.report_output(id, first, "2\n", offset, Timestamp(1_700_000_000_000));
    world.report(id, first, Progress { serial: 1, permille: 0, message: String::new() }, b"saved", b"");
    if has_tails_of_checkpoints {
        world.promise_tails(id, first);
    }
    world.finish(id, first, Phase::Lost, None);
    world.disconnect(B);
    let second = world.start(id, A);
    world.log(second, Stream::Stdout, b"3\n");
    world.finish(id, second, Phase::Succeeded, Some(Exit::Code(0)));
    id
}

#[tokio::test]
async fn output_of_a_continued_job_begins_with_its_first_attempt() {
    let world = world().await;
    let id = continued_job(&world, 0, true).await;
    assert_eq!(world.get(&format!("/v1/jobs/{id}")).await.1["continued"], true);
    let plain = async |query: &str| {
        let response = world.client.get(world.url(&format!("/v1/jobs/{id}/logs{query}"))).send().await.unwrap();
        (response.headers().contains_key("x-flockwork-tail"), response.text().await.unwrap())
    };
    for query in ["", "?follow", "?attempt=all"] {
        assert_eq!(plain(query).await, (false, "2\n3\n".to_owned()), "{query}");
    }
    assert_eq!(plain("?attempt=1").await, (true, "2\n".to_owned()), "the attempt may have printed more");
}

#[tokio::test]
async fn gap_before_a_checkpoint_is_reported_although_the_next_attempt_is_whole() {
    // The tails of a record of version 0.9.0 may be older than its checkpoint.
    for (offset, has_tails_of_checkpoints) in [(2, true), (0, false)] {
        let world = world().await;
        let id = continued_job(&world, offset, has_tails_of_checkpoints).await;
        let path = format!("/v1/jobs/{id}/logs?follow&stream=stdout");
        let gap = Pieces::of(&world, &path, "application/x-ndjson", "\n").await.line().await;
        assert!(gap["missing"].is_string() && gap["attempt"] == 1, "{gap}");
        let plain = async { world.client.get(world.url(&path)).send().await?.text().await };
        assert!(plain.await.is_err());
    }
}

#[tokio::test]
async fn slow_reader_of_cluster_events_gets_a_lagged_event() {
    let world = world().await;
    let mut events = Pieces::of(&world, "/v1/events", "text/event-stream", "\n\n").await;
    assert_eq!(events.next().await.unwrap(), ": listening");
    let down = |seq| Event {
        seq,
        at: Timestamp(1_700_000_000_000),
        kind: EventKind::Member {
            node: B,
            name: "node-b".into(),
            state: MemberState::Down,
            status: Status::Serving,
            was: Some(MemberState::Suspect),
            reason: "no node reached it".into(),
        },
    };
    let send_event = |node: NodeId, seq| world.events.send((node, down(seq))).unwrap();
    send_event(A, 7);
    let event = events.next().await.unwrap();
    let mut fields = event.lines();
    assert_eq!((fields.next(), fields.next()), (Some("id: a0a0a0a0-7"), Some("event: member")));
    let data: Value = serde_json::from_str(fields.next().unwrap().strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!((&data["kind"], &data["name"], &data["state"]), (&json!("member"), &json!("node-b"), &json!("down")));
    assert_eq!((&data["was"], &data["told_by"]), (&json!("suspect"), &json!("a0a0a0a0")));

    // Send more events than the channel holds, without a pause in which the server could read them.
    for seq in 0..40 {
        send_event(A, seq);
    }
    let event = events.next().await.unwrap();
    assert_eq!(event, "event: lagged\ndata: {\"missed\":24}");

    let back = world.client.get(world.url("/v1/events")).header("last-event-id", "a0a0a0a0-7").send().await.unwrap();
    let mut events = Pieces { response: back, read: Vec::new(), separator: b"\n\n" };
    assert_eq!(events.next().await.unwrap(), "event: lagged\ndata: {\"missed\":null}");
}

#[tokio::test]
async fn events_of_a_job_end_when_the_job_ends() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let path = format!("/v1/jobs/{id}/events");
    let mut events = Pieces::of(&world, &path, "text/event-stream", "\n\n").await;
    let state_in = |event: &str| {
        let data = event.lines().find_map(|line| line.strip_prefix("data: ")).unwrap();
        serde_json::from_str::<Value>(data).unwrap()["state"].as_str().unwrap().to_owned()
    };
    assert_eq!(state_in(&events.next().await.unwrap()), "pending");
    let claim = world.start(id, B);
    world.finish(id, claim, Phase::Succeeded, Some(Exit::Code(0)));
    let last = loop {
        let event = events.next().await.unwrap();
        if state_in(&event) == "succeeded" {
            break event;
        }
    };
    assert_eq!(events.next().await.unwrap(), "event: end\ndata: {\"state\":\"succeeded\"}");
    assert_eq!(events.next().await, None);

    let seen = last.lines().find_map(|line| line.strip_prefix("id: ")).unwrap();
    let back = world.client.get(world.url(&path)).header("last-event-id", seen).send().await.unwrap();
    assert_eq!(back.status(), 204);
}
