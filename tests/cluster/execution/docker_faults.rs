//! Tests how nodes react to faults of Docker. A mock serves the API, because a real daemon shows most of them rarely.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Cluster, last_attempt, text};

/// Replaces the answer to requests whose path ends with `path`. A `*` in it stands for any text.
#[derive(Clone)]
struct Fault {
    path: &'static str,
    answer: String,
    is_lasting: bool,
}

/// A daemon that has no image, pulls every image, and whose containers succeed at once.
struct MockDocker {
    dir: TempDir,
    faults: Arc<Mutex<Vec<Fault>>>,
    _server: AbortOnDropHandle<()>,
}

impl MockDocker {
    fn start() -> Self {
        let (dir, faults) = (TempDir::new().unwrap(), Arc::default());
        let (listener, shared) = (UnixListener::bind(dir.path().join("socket")).unwrap(), Arc::clone(&faults));
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A node may close its connection at any time.
                let _ = serve(stream, &shared).await;
            }
        });
        Self { dir, faults, _server: AbortOnDropHandle::new(server) }
    }

    fn podman() -> Self {
        let podman = Self::start();
        podman.faults.lock().push(Fault { path: "/version", answer: version("Podman Engine"), is_lasting: true });
        podman
    }

    fn node_options(&self) -> String {
        format!("--slots 4 --gpus 0 --docker unix://{}/socket", self.dir.path().display())
    }

    fn answer_once(&self, path: &'static str, answer: String) {
        self.faults.lock().push(Fault { path, answer, is_lasting: false });
    }
}

async fn serve(stream: UnixStream, faults: &Mutex<Vec<Fault>>) -> std::io::Result<()> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;
    let path = head.split([' ', '?']).nth(1).unwrap_or_default();
    let planned = faults.lock().extract_if(.., |fault| matches(path, fault.path)).next();
    if let Some(lasting) = planned.clone().filter(|fault| fault.is_lasting) {
        faults.lock().push(lasting);
    }
    let answer = planned.map_or_else(|| normal_answer(path), |fault| fault.answer);
    stream.write_all(answer.as_bytes()).await
}

fn matches(path: &str, pattern: &str) -> bool {
    let (middle, end) = pattern.split_once('*').unwrap_or(("", pattern));
    path.contains(middle) && path.ends_with(end)
}

fn normal_answer(path: &str) -> String {
    match path.rsplit('/').take(2).collect::<Vec<_>>()[..] {
        ["version", ..] => version("Engine"),
        ["json", "containers"] => answer(200, &json!([])),
        ["json", _] if path.contains("/images/") => refusal(404, "No such image"),
        ["create", "containers"] => answer(201, &json!({"Id": "1", "Warnings": []})),
        ["attach", _] => "HTTP/1.1 101 UPGRADED\r\nconnection: Upgrade\r\nupgrade: tcp\r\n\r\n".to_owned(),
        ["wait", _] => answer(200, &json!({"StatusCode": 0})),
        _ => answer(200, &json!({})),
    }
}

fn answer(status: u16, body: &Value) -> String {
    let body = format!("{body}\n");
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn refusal(status: u16, message: &str) -> String {
    answer(status, &json!({"message": message}))
}

fn error_in_stream(message: &str) -> String {
    answer(200, &json!({"errorDetail": {"message": message}, "error": message}))
}

fn version(component: &str) -> String {
    answer(200, &json!({"ApiVersion": "1.41", "Components": [{"Name": component, "Version": "4"}]}))
}

const PULL: &str = "/images/create";
const CREATE: &str = "/containers/create";
const INSPECT: &str = "/containers/flockwork-*/json";
const FULL_DISK: &str = "failed to register layer: write /usr/lib/a: no space left on device";

fn job_with_gpu() -> Value {
    json!({"driver": "container", "image": "model:1", "gpus": 1})
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn container_that_has_lost_a_process_fails_although_it_exits_with_0() {
    let docker = MockDocker::start();
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    let answer = answer(200, &json!({"State": {"Status": "exited", "ExitCode": 0, "OOMKilled": true}}));
    docker.faults.lock().push(Fault { path: INSPECT, answer, is_lasting: true });
    let id = cluster.submit(0, json!({"driver": "container", "image": "model:1"})).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(137)), "{job}");
    assert_eq!(last_attempt(&job)["cause"], "out_of_memory", "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fault_of_the_node_returns_the_attempt() {
    let docker = MockDocker::start();
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    let cut_off = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{}\n\r\n".to_owned();
    let no_toolkit = "could not select device driver \"nvidia\" with capabilities: [[gpu]]";
    for (path, answer, expected) in [
        (PULL, error_in_stream(FULL_DISK), "the disk of Docker is full"),
        (PULL, refusal(500, "toomanyrequests: You have reached your pull rate limit."), "rate limit of the registry"),
        (PULL, refusal(429, "slow down"), "rate limit of the registry"),
        (PULL, error_in_stream("context canceled"), "interrupted the pull"),
        (PULL, cut_off, "Docker does not answer"),
        (CREATE, refusal(404, "No such image: model:1"), "lost the image"),
        ("/start", refusal(500, no_toolkit), "NVIDIA Container Toolkit"),
    ] {
        docker.answer_once(path, answer);
        let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
        let first = &job["attempts"][0];
        assert_eq!((&job["state"], &first["phase"]), (&json!("succeeded"), &json!("returned")), "{expected}: {job}");
        assert!(text(&first["reason"]).contains(expected), "{expected}: {job}");
    }
}

#[tokio::test]
async fn fault_of_the_job_fails_it() {
    let docker = MockDocker::start();
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    for (path, answer) in [
        (PULL, refusal(404, "manifest for toomanyrequests: not found")),
        (PULL, error_in_stream("no matching manifest for linux/amd64 in the manifest list entries")),
        (CREATE, refusal(400, "no command specified")),
        ("/start", refusal(500, "unable to find user ann")),
    ] {
        docker.answer_once(path, answer);
        let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
        assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(125)), "{job}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_leave_a_node_whose_docker_has_a_full_disk() {
    let dockers = [MockDocker::start(), MockDocker::start()];
    dockers[0].faults.lock().push(Fault { path: PULL, answer: error_in_stream(FULL_DISK), is_lasting: true });
    let cluster = Cluster::with(2, |node| dockers[node].node_options()).await;
    let ids = cluster.submit_all(0, &vec![job_with_gpu(); 6], false).await;
    for job in cluster.all_ended(0, &ids).await {
        assert_eq!(
            (&job["state"], cluster.place_of(&last_attempt(&job)["node_name"])),
            (&json!("succeeded"), 1),
            "{job}"
        );
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn rejected_container_waits_for_one_try_on_another_node() {
    let dockers = [MockDocker::start(), MockDocker::start()];
    let broken = Fault { path: "/start", answer: refusal(500, "OCI runtime create failed"), is_lasting: true };
    dockers[0].faults.lock().push(broken.clone());
    let cluster = Cluster::with(2, |node| dockers[node].node_options()).await;
    // The sound node is busy for longer than a job with a missing program waits.
    let busy = ["submit", "--gpus", "1", "--require", "node=node-1", "--", "sleep", "8"];
    let busy = cluster.flockwork(&[0], &busy).await;
    cluster.runs_on(0, busy.out.trim()).await;
    let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
    assert_eq!((&job["state"], &job["attempts"][1]["node_name"]), (&json!("succeeded"), &json!("node-1")), "{job}");

    dockers[1].faults.lock().push(broken);
    let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
    assert_eq!((&job["exit_code"], &last_attempt(&job)["number"]), (&json!(125), &json!(2)), "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn run_says_why_no_node_can_start_its_job() {
    let docker = MockDocker::start();
    docker.faults.lock().push(Fault { path: PULL, answer: error_in_stream(FULL_DISK), is_lasting: true });
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    let mut running = cluster.begin(&[0], &["run", "--image", "model:1", "--", "true"]);
    running.wait_for_message("cannot start yet, and tries again: node-0: the disk of Docker is full").await;
    docker.faults.lock().clear();
    running.finish().await.success();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn warning_of_docker_is_shown_with_the_attempt_and_logged() {
    let docker = MockDocker::start();
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    let warning = "Your kernel does not support memory limit capabilities. Limitation discarded.";
    docker.answer_once(CREATE, answer(201, &json!({"Id": "1", "Warnings": [warning]})));
    let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    assert_eq!(last_attempt(&job)["reason"], format!("Docker warns: {warning}"));
    assert!(cluster.node(0).log().contains(warning));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn podman_refuses_gpus() {
    let podman = MockDocker::podman();
    let cluster = Cluster::with(1, |_| podman.node_options()).await;
    let mut running = cluster.begin(&[0], &["run", "--image", "model:1", "--gpus", "1", "--", "true"]);
    running.wait_for_message("Podman, which would ignore `gpus`").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn state_of_the_container_decides_after_a_wait_without_exit_code() {
    let podman = MockDocker::podman();
    let cluster = Cluster::with(1, |_| podman.node_options()).await;
    // If the container has not ended, the second wait gives 0.
    for (status, code, expected) in [("exited", 0, 0), ("stopped", 0, 0), ("stopped", 3, 3), ("paused", 3, 0)] {
        let state = answer(200, &json!({"State": {"Status": status, "Running": false, "ExitCode": code}}));
        podman.faults.lock().retain(|fault| fault.path != INSPECT);
        podman.faults.lock().push(Fault { path: INSPECT, answer: state, is_lasting: true });
        podman.answer_once("/wait", answer(200, &json!({"StatusCode": -1})));
        let job = cluster.ended(0, &cluster.submit(0, json!({"driver": "container", "image": "model:1"})).await).await;
        assert_eq!((&job["exit_code"], &last_attempt(&job)["number"]), (&json!(expected), &json!(1)), "{job}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn events_tell_a_stop_with_any_signal_from_an_exit() {
    let docker = MockDocker::start();
    let cluster = Cluster::with(1, |_| docker.node_options()).await;
    let event = |action| format!("{}\n", json!({"Action": action, "Actor": {"Attributes": {"signal": "10"}}}));
    for (actions, attempts) in [("kill die stop", 2), ("kill die", 2), ("kill die destroy", 1), ("kill", 1), ("die", 1)]
    {
        let events: String = actions.split(' ').map(event).collect();
        docker.answer_once("/events", format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{events}"));
        let job = cluster.ended(0, &cluster.submit(0, job_with_gpu()).await).await;
        assert_eq!(
            (&job["state"], &last_attempt(&job)["number"]),
            (&json!("succeeded"), &json!(attempts)),
            "{actions}: {job}"
        );
    }
}
