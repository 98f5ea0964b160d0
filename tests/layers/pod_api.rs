//! Tests the pod API with real programs that report to an executor. The test answers in place of the node loop.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests panic on unexpected values, and may read the clock"
)]
#![expect(clippy::wildcard_enum_match_arm, reason = "a test waits for a few kinds of events")]

#[path = "../common/skip.rs"]
mod skip;

use std::sync::Arc;
use std::time::{Duration, Instant};

use flockwork_executor::{Executor, ExecutorConfig, ExecutorStart, Handlers, PodEvents, ReportError};
use flockwork_io::store::Store;
use flockwork_model::attempt::Exit;
use flockwork_model::blob::Blob;
use flockwork_model::id::{Actor, AttemptKey, Dot, Fence, Generation, NodeId, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::notes::NoteKind;
use flockwork_model::request::Receipt;
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{LogRequest, Stream};
use flockwork_protocol::effect::{Commit, PodArtifacts, PodEnd, PodEvent, PodReport, PodStart, Rejected};
use reqwest::StatusCode;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use self::skip::skip;

/// A test that waits longer than this has failed.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const KEY: AttemptKey = AttemptKey {
    job: ObjectId(5),
    claim: Dot { actor: Actor { node: NodeId(0xa1), generation: Generation(7) }, counter: 1 },
};

/// A second attempt. Its events prove that a timer of the executor has run out.
const WITNESS: AttemptKey = AttemptKey { job: ObjectId(6), ..KEY };

/// On a busy machine, a pod can miss a short heartbeat timeout. A test then tries the next one.
const HEARTBEAT_TIMEOUTS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(10)];

struct TestExecutor {
    executor: Executor,
    events: mpsc::UnboundedReceiver<PodEvent>,
    http: reqwest::Client,
    _dir: TempDir,
}

/// Sends reports with the address and the token of a pod.
struct PodClient {
    http: reqwest::Client,
    url: String,
    token: String,
}

impl PodClient {
    async fn post(&self, kind: &str, body: impl Into<reqwest::Body>) -> (StatusCode, Value) {
        let request = self.http.post(format!("{}?{kind}", self.url)).bearer_auth(&self.token).body(body);
        let response = request.send().await.unwrap();
        (response.status(), serde_json::from_str(&response.text().await.unwrap()).unwrap())
    }
}

impl TestExecutor {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut ExecutorConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = ExecutorConfig::new(dir.path().join("pods"), "a-node");
        config.stop_grace = Duration::from_millis(300);
        change(&mut config);
        let (sender, events) = PodEvents::channel();
        let executor = Executor::start(ExecutorStart { config, events: sender, tracker: TaskTracker::new() }).unwrap();
        let http = reqwest::Client::builder().no_proxy().timeout(TEST_TIMEOUT).build().unwrap();
        Self { executor, events, http, _dir: dir }
    }

    fn start(&self, spec: Spec, checkpoint: Option<&Blob>) {
        self.start_attempt(KEY, spec, checkpoint);
    }

    fn start_attempt(&self, key: AttemptKey, spec: Spec, checkpoint: Option<&Blob>) {
        let node = KEY.claim.actor.node;
        let submission = Submission::new(spec, Timestamp(0), node, vec![node]);
        self.executor.start_pod(PodStart {
            key,
            number: 2,
            fence: Fence::new(2, node),
            submission: Arc::new(submission),
            checkpoint: checkpoint.map(Blob::reference),
            stored_checkpoint: None,
            saved_files: Vec::new(),
            rank: None,
            threads: None,
            flow: None,
            gpus: None,
        });
    }

    /// Starts a pod that prints its address and token, and then sleeps.
    async fn start_idle_pod(&mut self, spec: Spec) -> PodClient {
        self.start_idle_attempt(KEY, spec).await
    }

    async fn start_idle_attempt(&mut self, key: AttemptKey, spec: Spec) -> PodClient {
        let script = "echo $FLOCKWORK_POD_URL $FLOCKWORK_POD_TOKEN; sleep 600";
        self.start_attempt(key, Spec { command: shell(script), ..spec }, None);
        while !matches!(self.next_event().await, PodEvent::Started { key: started, .. } if started == key) {}
        let mut text = String::new();
        while !text.ends_with('\n') {
            let (offset, stream) = (text.len() as u64, Stream::Stdout);
            let request = LogRequest {
                job: key.job,
                claim: key.claim,
                stream,
                offset,
                limit: 1 << 16,
                wait_ms: 30_000,
                in_pieces: false,
                other_offset: None,
            };
            let chunk = self.executor.read_log(request).await.unwrap();
            assert!(!chunk.bytes.is_empty(), "the pod printed only {text:?}");
            text.push_str(std::str::from_utf8(&chunk.bytes).unwrap());
        }
        let (url, token) = text.trim().split_once(' ').unwrap();
        PodClient { http: self.http.clone(), url: url.to_owned(), token: token.to_owned() }
    }

    async fn next_event(&mut self) -> PodEvent {
        tokio::time::timeout(TEST_TIMEOUT, self.events.recv()).await.expect("an event in time").unwrap()
    }

    async fn report(&mut self) -> PodReport {
        loop {
            match self.next_event().await {
                // On a slow machine, a log tail may be reported in between.
                PodEvent::Reported { report: PodReport::Output { .. }, .. } => {}
                PodEvent::Reported { key, report } => {
                    assert_eq!(key, KEY);
                    return report;
                }
                PodEvent::Ended { end, .. } => panic!("the pod ended without a report: {end:?}"),
                _ => {}
            }
        }
    }

    /// Whether the running pod [`KEY`] outlives a later pod that sends no reports and has twice its heartbeat timeout.
    async fn outlives_silent_pod(&mut self, heartbeat_timeout: Duration) -> bool {
        let silent = Spec { heartbeat_timeout: Some(heartbeat_timeout * 2), ..script("sleep 600") };
        self.start_attempt(WITNESS, silent, None);
        let mut ended = Vec::new();
        while !ended.contains(&WITNESS) {
            if let PodEvent::Ended { key, end, .. } = self.next_event().await {
                assert!(matches!(end, PodEnd::Silent(_)), "{end:?}");
                ended.push(key);
            }
        }
        ended == [WITNESS]
    }

    async fn end(&mut self) -> (PodEnd, PodArtifacts) {
        loop {
            if let PodEvent::Ended { end, left, .. } = self.next_event().await {
                return (end, *left);
            }
        }
    }
}

fn shell(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(str::to_owned).to_vec()
}

/// A spec that runs `script`, with the `flockwork` program under test in its `PATH`.
fn script(script: &str) -> Spec {
    let path = std::path::Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap().display().to_string();
    let path = format!("{path}:{}", std::env::var("PATH").unwrap());
    Spec { command: shell(script), env: [("PATH".to_owned(), path)].into(), ..Spec::default() }
}

fn stored_on(stored: u32) -> Result<Receipt, Rejected> {
    Ok(Receipt { stored, wanted: 2, replicas: Vec::new() })
}

#[tokio::test]
async fn script_reports_with_the_pod_command() {
    let mut test = TestExecutor::new();
    test.start(
        script(
            "set -e; [ ! -e $FLOCKWORK_CHECKPOINT_FILE ]
             flockwork pod heartbeat
             flockwork pod progress 0.25 'a quarter'
             echo work > state; flockwork pod checkpoint state
             flockwork pod checkpoint - < /dev/null || exit $?",
        ),
        None,
    );
    let PodReport::Progress(progress) = test.report().await else { panic!("expected progress first") };
    assert_eq!((progress.permille, progress.message.as_str()), (250, "a quarter"));
    let PodReport::Checkpoint { answer, serial, blob, .. } = test.report().await else {
        panic!("expected a checkpoint")
    };
    assert!(serial > progress.serial);
    assert_eq!(blob.bytes().as_ref(), b"work\n");
    test.executor.answer_pod(answer, stored_on(2));
    let PodReport::Checkpoint { answer, blob, .. } = test.report().await else { panic!("expected another checkpoint") };
    assert_eq!(blob.size(), 0);
    test.executor.answer_pod(answer, stored_on(1));
    // The command fails if fewer nodes than wanted have stored the checkpoint.
    assert_eq!(test.end().await.0, PodEnd::Exited(Exit::Code(6)));
}

#[tokio::test]
async fn result_log_tails_and_progress_are_reported_with_the_end() {
    let mut test = TestExecutor::new();
    test.start(
        script(
            "echo out; seq 100000 >&2; flockwork pod progress 0.1; flockwork pod progress 0.9 'almost'
             echo told > r; flockwork pod result r; printf written > $FLOCKWORK_RESULT_FILE; exit 3",
        ),
        None,
    );
    let mut last_report = None;
    let (end, left) = loop {
        match test.next_event().await {
            PodEvent::Reported { report: PodReport::Progress(progress), .. } => last_report = Some(progress),
            PodEvent::Reported { report: PodReport::Result { answer, blob, .. }, .. } => {
                assert_eq!(blob, Blob::new("told\n"));
                test.executor.answer_pod(answer, stored_on(2));
            }
            PodEvent::Reported { report, .. } => panic!("{report:?}"),
            PodEvent::Ended { end, left, .. } => break (end, *left),
            _ => {}
        }
    };
    assert_eq!(end, PodEnd::Exited(Exit::Code(3)));
    assert_eq!(left.result.unwrap().bytes().as_ref(), b"written", "the result file takes precedence");
    assert_eq!(left.tails.stdout, Some((0, Blob::new("out\n"))));
    let (offset, tail) = left.tails.stderr.unwrap();
    assert_eq!(offset + tail.size(), 588_895);
    assert!(tail.size() == 16 << 10 && tail.bytes().ends_with(b"\n100000\n"));
    // Progress within a second of the previous report is sent with the end. On a slow machine it may be sent before.
    assert_eq!(left.progress.or(last_report).unwrap().permille, 900);
    assert!(left.notes[0].kind == NoteKind::KeptFiles && left.notes[0].count == 1, "{:?}", left.notes);
}

#[tokio::test]
async fn attempt_fails_if_its_result_cannot_be_stored() {
    for (writes, why) in
        [("mkfifo $FLOCKWORK_RESULT_FILE", "not a regular file"), ("ln -s /etc/passwd $FLOCKWORK_RESULT_FILE", "")]
    {
        let mut test = TestExecutor::new();
        test.start(script(writes), None);
        let (end, left) = test.end().await;
        assert_eq!((end, left.result), (PodEnd::ResultLost, None), "{writes}");
        assert!(left.notes[0].kind == NoteKind::LostResult && left.notes[0].text.contains(why), "{:?}", left.notes);
    }
}

#[tokio::test]
async fn progress_is_forwarded_once_a_second_and_ends_with_the_latest() {
    let mut test = TestExecutor::new();
    let client = test.start_idle_pod(Spec::default()).await;
    let begun = Instant::now();
    for step in 0..=200 {
        let body = format!("{{\"fraction\": {}}}", f64::from(step) / 200.0);
        assert_eq!(client.post("kind=progress", body).await.0, StatusCode::OK);
    }
    let mut heard = Vec::new();
    while heard.last() != Some(&1_000) {
        let PodReport::Progress(progress) = test.report().await else { panic!("expected only progress") };
        heard.push(progress.permille);
    }
    // A slow machine only raises this bound.
    let seconds = begun.elapsed().as_secs() as usize;
    assert!(heard.len() <= seconds + 2, "{heard:?} in {seconds} s");
    assert!(heard.is_sorted(), "{heard:?}");
}

#[tokio::test]
async fn invalid_reports_and_tokens_are_rejected_with_reasons() {
    let mut test = TestExecutor::new();
    let client = test.start_idle_pod(Spec::default()).await;
    let cases: [(&str, Vec<u8>, u16, &str); 9] = [
        ("kind=applause", vec![], 422, "kind"),
        ("", vec![], 422, "kind"),
        ("kind=heartbeat&kind=result", vec![], 422, "kind"),
        ("kind=heartbeat&fast=1", vec![], 422, "query"),
        ("kind=progress", b"40%".to_vec(), 422, "body"),
        ("kind=progress", b"{\"fraction\": 1.5}".to_vec(), 422, "fraction"),
        ("kind=progress", b"{\"fraction\": 1, \"message\": \"two\\nlines\"}".to_vec(), 422, "message"),
        ("kind=result", vec![0; (64 << 10) + 1], 413, ""),
        ("kind=checkpoint", vec![0; (16 << 20) + 1], 413, ""),
    ];
    for (query, body, status, field) in cases {
        let (received, body) = client.post(query, body).await;
        assert_eq!(received.as_u16(), status, "{query}: {body}");
        assert_eq!(body["error"]["field"].as_str().unwrap_or_default(), field, "{body}");
        assert!(body["error"]["message"].as_str().is_some_and(|message| message.len() > 5), "{body}");
    }
    // The limit also holds without a Content-Length.
    let endless = futures_util::stream::iter((0..300).map(|_| Ok::<_, std::io::Error>(vec![0_u8; 64 << 10])));
    let (received, body) = client.post("kind=checkpoint", reqwest::Body::wrap_stream(endless)).await;
    assert_eq!(received, StatusCode::PAYLOAD_TOO_LARGE, "{body}");

    for token in ["", "x", &client.token[1..], &client.token.to_uppercase()] {
        let invalid_client = PodClient { http: client.http.clone(), url: client.url.clone(), token: token.to_owned() };
        assert_eq!(invalid_client.post("kind=heartbeat", "").await.0, StatusCode::UNAUTHORIZED, "{token}");
    }
    let bare = client.http.post(format!("{}?kind=heartbeat", client.url)).send().await.unwrap();
    assert_eq!(bare.status(), StatusCode::UNAUTHORIZED);
    let read = client.http.get(&client.url).send().await.unwrap();
    assert_eq!(read.status(), StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(client.post("kind=heartbeat", "").await.0, StatusCode::OK, "the real token must still work");
}

#[tokio::test]
async fn reports_are_rejected_after_silence_while_the_pod_runs() {
    let mut test = TestExecutor::new();
    let client = test.start_idle_pod(Spec::default()).await;
    assert_eq!(client.post("kind=heartbeat", "").await.0, StatusCode::OK);
    test.executor.silence(KEY);
    for kind in ["heartbeat", "progress", "checkpoint", "result"] {
        let (status, body) = client.post(&format!("kind={kind}"), "").await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{kind}: {body}");
    }
    test.executor.stop_pod(KEY);
    assert!(matches!(test.end().await.0, PodEnd::Stopped(_)));
    assert_eq!(client.post("kind=heartbeat", "").await.0, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn pod_gets_the_node_loops_answer_to_a_checkpoint() {
    let mut test = TestExecutor::new();
    let client = test.start_idle_pod(Spec::default()).await;
    let answers = [
        (stored_on(2), StatusCode::OK),
        (stored_on(1), StatusCode::ACCEPTED),
        (Err(Rejected::Stale), StatusCode::UNAUTHORIZED),
        (Err(Rejected::Overtaken), StatusCode::CONFLICT),
        (Err(Rejected::NotStored), StatusCode::INSUFFICIENT_STORAGE),
    ];
    for (result, status) in answers {
        let request = async { client.post("kind=checkpoint", "work").await };
        let answers = async {
            let PodReport::Checkpoint { answer, .. } = test.report().await else { panic!("expected a checkpoint") };
            test.executor.answer_pod(answer, result);
        };
        let ((received, body), ()) = tokio::join!(request, answers);
        assert_eq!(received, status, "{body}");
    }
    // An attempt can send one checkpoint at a time.
    let (first, second) = (client.post("kind=checkpoint", "a"), async {
        let PodReport::Checkpoint { answer, .. } = test.report().await else { panic!("expected a checkpoint") };
        let second = client.post("kind=checkpoint", "b").await;
        test.executor.answer_pod(answer, stored_on(2));
        second
    });
    let (first, second) = tokio::join!(first, second);
    assert_eq!((first.0, second.0), (StatusCode::OK, StatusCode::TOO_MANY_REQUESTS));
}

#[tokio::test]
async fn heartbeat_timeout_does_not_run_while_a_checkpoint_is_stored() {
    for limit in HEARTBEAT_TIMEOUTS {
        let mut test = TestExecutor::new();
        test.start(Spec { heartbeat_timeout: Some(limit), ..script("flockwork pod checkpoint - < /dev/null") }, None);
        let answer = loop {
            match test.next_event().await {
                PodEvent::Reported { report: PodReport::Checkpoint { answer, .. }, .. } => break Some(answer),
                PodEvent::Ended { .. } => break None,
                _ => {}
            }
        };
        let Some(answer) = answer else { continue };
        assert!(test.outlives_silent_pod(limit).await, "the pod was ended while it waited for the answer");
        test.executor.answer_pod(answer, stored_on(2));
        if test.end().await.0 == PodEnd::Exited(Exit::Code(0)) {
            return;
        }
    }
    panic!("the pod never stored its checkpoint");
}

#[tokio::test]
async fn slow_uploads_of_one_person_do_not_block_the_jobs_of_others() {
    let mut test = TestExecutor::new();
    let of = |name: &str| Spec { submitted_by: Some(name.to_owned()), ..Spec::default() };
    let client = test.start_idle_pod(of("ana")).await;
    let mut slow_clients = Vec::new();
    for job in 10..16 {
        slow_clients.push(Arc::new(test.start_idle_attempt(AttemptKey { job: ObjectId(job), ..KEY }, of("eve")).await));
    }
    // For a body of unknown length, the node reserves the memory of the largest checkpoint.
    let mut slow_uploads = tokio::task::JoinSet::new();
    for client in slow_clients {
        for client in [Arc::clone(&client), client] {
            let body = reqwest::Body::wrap_stream(futures_util::stream::pending::<std::io::Result<Vec<u8>>>());
            slow_uploads.spawn(async move { client.post("kind=checkpoint", body).await });
        }
        // The refusal of one upload proves that the other one has begun.
        assert_eq!(slow_uploads.join_next().await.unwrap().unwrap().0, StatusCode::TOO_MANY_REQUESTS);
    }
    let answers = async {
        loop {
            if let PodEvent::Reported { key: KEY, report: PodReport::Checkpoint { answer, .. } } =
                test.next_event().await
            {
                return test.executor.answer_pod(answer, stored_on(2));
            }
        }
    };
    let upload = reqwest::Body::wrap_stream(futures_util::stream::iter([std::io::Result::Ok("work")]));
    let ((status, body), ()) = tokio::join!(client.post("kind=checkpoint", upload), answers);
    assert_eq!(status, StatusCode::OK, "{body}");
    assert!(slow_uploads.try_join_next().is_none(), "the checkpoint waited until a slow upload had timed out");
}

#[tokio::test]
async fn result_is_answered_when_it_is_stored() {
    let mut test = TestExecutor::new();
    let client = test.start_idle_pod(Spec::default()).await;
    let answers = [
        (stored_on(2), StatusCode::OK),
        (stored_on(1), StatusCode::ACCEPTED),
        (Err(Rejected::Stale), StatusCode::UNAUTHORIZED),
        (Err(Rejected::NotStored), StatusCode::INSUFFICIENT_STORAGE),
    ];
    let mut last_serial = 0;
    for (turn, (result, status)) in answers.into_iter().enumerate() {
        let content = format!("result {turn}");
        let request = client.post("kind=result", content.clone());
        let answers = async {
            let PodReport::Result { answer, serial, blob } = test.report().await else { panic!("expected a result") };
            assert!(serial > last_serial && blob == Blob::new(content.clone()));
            last_serial = serial;
            test.executor.answer_pod(answer, result);
        };
        let ((received, body), ()) = tokio::join!(request, answers);
        assert_eq!(received, status, "{body}");
    }
    // A result that could not be stored is reported again with the end.
    test.executor.stop_pod(KEY);
    assert_eq!(test.end().await.1.result, Some(Blob::new("result 3")));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn new_output_is_reported_while_the_pod_runs_and_only_once() {
    let mut test = TestExecutor::new();
    test.start(script("seq 100000; sleep 600"), None);
    let received = loop {
        match test.next_event().await {
            PodEvent::Reported { report, .. } => break report,
            PodEvent::Ended { end, .. } => panic!("{end:?}"),
            _ => {}
        }
    };
    let PodReport::Output { tails, .. } = received else { panic!("{received:?}") };
    let (Some((offset, tail)), None) = (tails.stdout, tails.stderr) else { panic!("expected only standard output") };
    assert_eq!((offset + tail.size(), tail.size()), (588_895, 16 << 10));
    assert!(tail.bytes().ends_with(b"\n100000\n"));
    // The pod writes nothing more. A further report of it would come before the second one of a later pod.
    test.start_attempt(WITNESS, script("while echo more; do sleep 1; done"), None);
    let mut reports = 0;
    while reports < 2 {
        match test.next_event().await {
            PodEvent::Reported { key: WITNESS, .. } => reports += 1,
            event @ (PodEvent::Reported { .. } | PodEvent::Ended { .. }) => panic!("{event:?}"),
            _ => {}
        }
    }
    for key in [KEY, WITNESS] {
        test.executor.stop_pod(key);
        assert!(matches!(test.end().await.0, PodEnd::Stopped(_)));
    }
}

#[tokio::test]
async fn pod_is_ended_only_if_its_heartbeats_stop() {
    for limit in HEARTBEAT_TIMEOUTS {
        let (mut test, dir) = (TestExecutor::new(), tempfile::tempdir().unwrap());
        let stop_file = dir.path().join("stop");
        let beats = format!("until [ -e {} ]; do flockwork pod heartbeat; done; sleep 600", stop_file.display());
        test.start(Spec { heartbeat_timeout: Some(limit), ..script(&beats) }, None);
        if test.outlives_silent_pod(limit).await {
            std::fs::write(stop_file, "").unwrap();
            return assert_eq!(test.end().await.0, PodEnd::Silent(limit));
        }
    }
    panic!("the pod was ended although it sent heartbeats");
}

#[tokio::test]
async fn attempt_gets_its_saved_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (done, finished) = std::sync::mpsc::channel();
    let (store, _) = Store::open(dir.path(), None, Timestamp(1), move |received| done.send(received).unwrap()).unwrap();
    let saved = Blob::new((0..600_000_u32).map(|n| n as u8).collect::<Vec<_>>());
    store.commit(Commit { number: 1, put_blobs: vec![saved.clone()], ..Commit::default() }).unwrap();
    assert_eq!(finished.recv_timeout(TEST_TIMEOUT).unwrap().result, Ok(()));
    let (damaged, _) = mpsc::unbounded_channel();
    let reader = store.blob_reader(damaged);

    let mut test = TestExecutor::with(|config| config.blobs = Some(reader.clone()));
    test.start(
        script("cat $FLOCKWORK_CHECKPOINT_FILE | cksum; cksum < $FLOCKWORK_CHECKPOINT_FILE > sum"),
        Some(&saved),
    );
    let (end, left) = test.end().await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(0)));
    let (_, received) = left.tails.stdout.unwrap();
    assert!(received.bytes().ends_with(b" 600000\n"), "{received:?}");
    if rustix::process::geteuid().is_root() {
        let user = Some("65534".to_owned());
        test.start(Spec { user, ..script("wc -c < $FLOCKWORK_CHECKPOINT_FILE") }, Some(&saved));
        let (_, left) = test.end().await;
        assert_eq!(left.tails.stdout, Some((0, Blob::new("600000\n"))), "another user can read the checkpoint too");
    } else {
        skip("in part, because only root can start processes as another user");
    }

    // A missing checkpoint counts as a failure of the node, not of the job.
    test.start(script("true"), Some(&Blob::new("another")));
    let (end, _) = test.end().await;
    assert!(matches!(&end, PodEnd::NodeCannotStart { reason } if reason.contains("checkpoint")), "{end:?}");
    drop(reader);
    store.close();
}

#[tokio::test]
async fn handlers_can_send_the_same_reports() {
    let mut handlers = Handlers::new();
    handlers.register("work", async |context| {
        assert_eq!(context.checkpoint, None);
        context.report.heartbeat()?;
        context.report.progress(0.5, "half")?;
        assert!(matches!(context.report.progress(2.0, ""), Err(ReportError::Invalid { field: "fraction", .. })));
        let receipt = context.report.checkpoint("half of it").await?;
        assert_eq!(receipt.stored, 2);
        assert_eq!(context.report.result("all of it").await?.stored, 3);
        Ok(())
    });
    let mut test = TestExecutor::with(|config| config.handlers = handlers);
    let spec = Spec { driver: Driver::Handler, handler: Some("work".into()), ..Spec::default() };
    test.start(spec, None);
    assert!(matches!(test.report().await, PodReport::Progress(progress) if progress.permille == 500));
    let PodReport::Checkpoint { answer, blob, .. } = test.report().await else { panic!("expected a checkpoint") };
    assert_eq!(blob, Blob::new("half of it"));
    test.executor.answer_pod(answer, stored_on(2));
    let PodReport::Result { answer, .. } = test.report().await else { panic!("expected a result") };
    test.executor.answer_pod(answer, stored_on(3));
    let (end, left) = test.end().await;
    assert_eq!((end, left.result), (PodEnd::Exited(Exit::Code(0)), Some(Blob::new("all of it"))));
}
