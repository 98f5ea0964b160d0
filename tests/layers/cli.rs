//! Tests the command line as scripts use it: exit codes, output, settings, and nodes that do not answer.
//!
//! The nodes are fake HTTP servers, so that each test can define every answer.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests read the system clock, and a panic is a test failure"
)]

#[path = "cli/file_options.rs"]
mod file_options;
#[path = "cli/many.rs"]
mod many;
#[path = "cli/messages.rs"]
mod messages;
#[path = "cli/old_nodes.rs"]
mod old_nodes;
#[path = "cli/terminal.rs"]
mod terminal;
#[path = "cli/text.rs"]
mod text;
#[path = "cli/words.rs"]
mod words;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use assert_cmd::Command;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Value, json};

const JOB: &str = "3f2a9c0417be5d6880aa10c2fe49b7d1";

/// A temporary home directory in which the program runs, without the settings of this shell.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn flockwork(&self, arguments: &[&str]) -> Command {
        let mut command = Command::cargo_bin("flockwork").unwrap();
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLOCKWORK_") || name.starts_with("XDG_"))
        {
            command.env_remove(name);
        }
        command.env("HOME", self.path()).args(arguments).timeout(Duration::from_secs(60));
        command
    }

    fn write_settings(&self, text: &str) {
        let folder = self.path().join(".config/flockwork");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("config.toml"), text).unwrap();
    }
}

/// The requests to a fake node: the method and path with query, and the body.
type ReceivedRequests = Arc<Mutex<Vec<(String, Bytes)>>>;

/// A fake node. `answer` gets the request line (`GET /v1/nodes`), how often it came before, and the body.
struct FakeNode {
    addr: SocketAddr,
    asked: ReceivedRequests,
    _runtime: tokio::runtime::Runtime,
}

impl FakeNode {
    fn new(answer: impl Fn(&str, usize, &Bytes) -> Response + Clone + Send + Sync + 'static) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let asked = ReceivedRequests::default();
        let noted = Arc::clone(&asked);
        let router = Router::new().fallback(move |request: Request| {
            let (answer, noted) = (answer.clone(), Arc::clone(&noted));
            async move {
                let line = format!("{} {}", request.method(), request.uri());
                let body = axum::body::to_bytes(request.into_body(), 1 << 24).await.unwrap();
                let before = {
                    let mut noted = noted.lock().unwrap();
                    let before = noted.iter().filter(|(known, _)| *known == line).count();
                    noted.push((line.clone(), body.clone()));
                    before
                };
                answer(&line, before, &body)
            }
        });
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let addr = listener.local_addr().unwrap();
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self { addr, asked, _runtime: runtime }
    }

    fn addr(&self) -> String {
        self.addr.to_string()
    }

    fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().iter().map(|(line, _)| line.clone()).collect()
    }

    fn bodies(&self) -> Vec<Value> {
        self.asked.lock().unwrap().iter().filter_map(|(_, body)| serde_json::from_slice(body).ok()).collect()
    }
}

fn reply(status: u16, body: impl Into<Body>) -> Response {
    let status = StatusCode::from_u16(status).unwrap();
    Response::builder().status(status).header("content-type", "application/json").body(body.into()).unwrap()
}

fn json_reply(status: u16, body: &Value) -> Response {
    reply(status, body.to_string())
}

fn refusal(status: u16, message: &str) -> Response {
    json_reply(
        status,
        &json!({"error": {"code": "x", "cause": null, "message": message, "hint": "try again", "field": null}}),
    )
}

fn submitted() -> Response {
    let receipt = json!({"stored": 3, "wanted": 2, "replicas": ["0000000a", "0000000b"]});
    json_reply(201, &json!({"id": JOB, "state": "pending", "receipt": receipt}))
}

/// Returns a job that has ended, with these fields.
fn ended(fields: Value) -> Value {
    let mut job = json!({"id": JOB, "state": "failed", "reason": "because"});
    for (name, value) in fields.as_object().unwrap() {
        job[name] = value.clone();
    }
    job
}

/// Returns an address at which no program listens.
fn unused_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn stdout_of(assert: &assert_cmd::assert::Assert) -> String {
    String::from_utf8(assert.get_output().stdout.clone()).unwrap()
}

fn stderr_of(assert: &assert_cmd::assert::Assert) -> String {
    String::from_utf8(assert.get_output().stderr.clone()).unwrap()
}

// --- Usage ---

#[test]
fn every_help_text_has_examples() {
    let home = Home::new();
    for command in [
        "up",
        "demo",
        "node",
        "run",
        "submit",
        "ps",
        "job",
        "logs",
        "wait",
        "cancel",
        "retry",
        "where",
        "explain",
        "nodes",
        "impact",
        "drain",
        "undrain",
        "forget",
        "invite",
        "revoke",
        "debug",
        "completions",
    ] {
        let help = stdout_of(&home.flockwork(&[command, "--help"]).assert().code(0));
        assert!(help.contains("Examples:"), "{command} --help has no examples:\n{help}");
    }
    let top = stdout_of(&home.flockwork(&["--help"]).assert().code(0));
    assert!(top.contains("Examples:") && !top.contains("pod-guard"));
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let home = Home::new();
    for arguments in [
        &["frobnicate"][..],
        &["run"],
        &["run", "--timeout", "soon", "--", "true"],
        &["run", "--timeout", "0", "--", "true"],
        &["run", "--retires", "3", "--", "true"],
        &["submit", "--no-retry-on", "SIGKILL", "--", "true"],
        &["submit", "--no-retry-on", "256", "--", "true"],
        &["submit", "--ttl", "1m", "--", "true"],
        &["submit", "-x"],
        &["run", "--cpus", "many", "--", "true"],
        &["run", "--slots", "0", "--", "true"],
        &["run", "--cwd", "", "--", "true"],
        &["run", "--driver", "handler", "--", "true"],
        &["run", "--env", "FLOCKWORK_TEST_SURELY_UNSET", "--", "true"],
        &["run", "--stdin", "/surely/absent", "--", "true"],
        &["submit", "--file", "x", "--", "true"],
        &["submit", "-a", "x"],
        &["job"],
        &["ps", "--addr", "https://127.0.0.1:1"],
        &["ps", "--config", "/surely/absent"],
        &["node", "--listen", "127.0.0.1:port"],
        &["node", "--partitions", "1000"],
    ] {
        let assert = home.flockwork(arguments).assert().code(2);
        assert!(stderr_of(&assert).starts_with("error: "), "{arguments:?}: {}", stderr_of(&assert));
        assert_eq!(stdout_of(&assert), "");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn argument_that_is_not_utf8_is_a_usage_error() {
    use std::os::unix::ffi::OsStrExt;
    let mut command = Home::new().flockwork(&["run", "--", "cat"]);
    let assert = command.arg(std::ffi::OsStr::from_bytes(b"caf\xe9")).assert().code(2);
    assert!(stderr_of(&assert).contains("argument 4 is not UTF-8: caf"), "{}", stderr_of(&assert));
}

#[test]
fn dry_run_prints_the_spec_and_sends_nothing() {
    let home = Home::new();
    let arguments = [
        "run",
        "--dry-run",
        "--name",
        "n",
        "--env",
        "A=b=c",
        "--mem",
        "512MiB",
        "--cpus",
        "0.5",
        "--timeout",
        "90",
        "--backoff",
        "2s,3,1h",
        "--no-retry-on",
        "2,3",
        "--priority",
        "-5",
        "--durability",
        "all",
        "--stdin",
        "-",
        "--require",
        "disk=ssd",
        "--retries",
        "4",
        "sh",
        "-c",
        "exit 3",
    ];
    let assert =
        home.flockwork(&arguments).write_stdin("hello").env("FLOCKWORK_ADDR", unused_address()).assert().code(0);
    let mut spec: Value = serde_json::from_str(&stdout_of(&assert)).unwrap();
    for context_field in ["cwd", "cwd_optional", "submitter_env"] {
        assert!(spec.as_object_mut().unwrap().remove(context_field).is_some(), "{context_field}");
    }
    let expected = json!({
        "command": ["sh", "-c", "exit 3"], "name": "n", "env": {"A": "b=c"}, "memory": "512MiB", "cpus": 0.5,
        "timeout": "1m 30s", "backoff": {"initial": "2s", "factor": 3.0, "max": "1h"}, "no_retry_on": [2, 3],
        "priority": -5, "durability": "all", "stdin": "hello", "require": {"disk": "ssd"}, "retries": 4,
        "slots": 1, "lost_limit": 5, "driver": "process",
    });
    assert_eq!(spec, expected);
}

#[test]
fn submit_context_is_sent_only_for_processes_of_this_shell() {
    let home = Home::new();
    let spec = |command: &mut Command| -> Value {
        let command =
            command.current_dir(home.path()).env("PATH", "/venv/bin:/bin:/venv/bin").env("VIRTUAL_ENV", "/venv");
        serde_json::from_str(&stdout_of(&command.assert().code(0))).unwrap()
    };
    let sent = spec(&mut home.flockwork(&["run", "--dry-run", "--", "true"]));
    let here = home.path().canonicalize().unwrap();
    assert_eq!((&sent["cwd"], &sent["cwd_optional"]), (&json!(here), &json!(true)), "{sent}");
    assert_eq!(sent["submitter_env"], json!({"PATH": "/venv/bin:/bin", "VIRTUAL_ENV": "/venv"}));

    let boxed = spec(&mut home.flockwork(&["run", "--dry-run", "--image", "box", "--", "true"]));
    let from_file = spec(home.flockwork(&["submit", "--dry-run", "-f", "-"]).write_stdin("{\"command\": [\"true\"]}"));
    // A job that submits another one runs in a temporary directory, so that directory is not sent.
    let in_job = spec(home.flockwork(&["run", "--dry-run", "--", "true"]).env("FLOCKWORK_TMPDIR", &here));
    for (spec, has_env) in [(boxed, false), (from_file, false), (in_job, true)] {
        assert_eq!((spec.get("cwd"), spec.get("submitter_env").is_some()), (None, has_env), "{spec}");
    }
}

#[test]
fn each_line_is_a_task_of_one_job() {
    let home = Home::new();
    let submit = ["submit", "--dry-run", "-a", "-", "--name", "get {#}", "--key", "night", "--", "curl", "{}/x"];
    let assert = home.flockwork(&submit).write_stdin("a b\nc\n").assert().code(0);
    let spec: Value = serde_json::from_str(&stdout_of(&assert)).unwrap();
    assert_eq!(spec["array"], json!({"lines": ["a b", "c"]}));
    assert_eq!(
        (&spec["command"], &spec["name"], &spec["key"]),
        (&json!(["curl", "{}/x"]), &json!("get {#}"), &json!("night"))
    );

    let submit = ["submit", "--dry-run", "--array", "0-90:10%3", "--halt", "now,fail=3", "--", "work"];
    let spec: Value = serde_json::from_str(&stdout_of(&home.flockwork(&submit).assert().code(0))).unwrap();
    assert_eq!((&spec["array"], &spec["parallel"]), (&json!({"range": "0-90:10"}), &json!(3)));
    assert_eq!(spec["command"], json!(["work"]));

    for (option, value, field) in
        [("--array", "9-1", "array"), ("--parallel", "0", "parallel"), ("--halt", "never", "halt")]
    {
        let array = if option == "--array" { value } else { "1-9" };
        let arguments = ["submit", "--dry-run", "--array", array, option, value, "--", "work"];
        let arguments =
            if option == "--array" { &[&arguments[..4], &arguments[6..]].concat() } else { &arguments.to_vec() };
        let stderr = stderr_of(&home.flockwork(arguments).assert().code(2));
        assert!(stderr.contains(field) && stderr.contains(value), "{stderr}");
    }
}

#[test]
fn completions_are_scripts_and_survive_a_closed_pipe() {
    let home = Home::new();
    for shell in ["bash", "zsh", "fish"] {
        assert!(stdout_of(&home.flockwork(&["completions", shell]).assert().code(0)).contains("flockwork"));
    }
    let program = assert_cmd::cargo::cargo_bin("flockwork");
    let script = format!("{} completions bash | true; exit ${{PIPESTATUS[0]}}", program.display());
    let ended = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr.as_slice()), (Some(0), &b""[..]));
}

// --- Settings ---

#[test]
fn flag_overrides_environment_which_overrides_file() {
    let home = Home::new();
    let addr_of = |command: &mut Command| {
        let shown: Value = serde_json::from_str(&stdout_of(&command.assert().code(0))).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        (text(&shown["addr"]["value"][0]), text(&shown["addr"]["source"]))
    };
    let show = ["config", "show", "-o", "json"];
    assert_eq!(addr_of(&mut home.flockwork(&show)), ("127.0.0.1:7070".into(), "default".into()));
    home.write_settings("addr = \"file:1\"\n[node]\nslots = 7\n");
    assert_eq!(addr_of(&mut home.flockwork(&show)), ("file:1".into(), "file".into()));
    let mut command = home.flockwork(&show);
    command.env("FLOCKWORK_ADDR", "environment:1,x:2");
    assert_eq!(addr_of(&mut command), ("environment:1".into(), "environment".into()));
    let mut command = home.flockwork(&show);
    command.env("FLOCKWORK_ADDR", "environment:1").args(["--addr", "flag:1"]);
    assert_eq!(addr_of(&mut command), ("flag:1".into(), "flag".into()));
}

#[test]
fn shown_settings_can_be_used_as_settings_file() {
    let home = Home::new();
    let text = stdout_of(&home.flockwork(&["config", "show", "--slots", "4", "--label", "a=b"]).assert().code(0));
    assert!(text.contains("slots = 4"), "{text}");
    home.write_settings(&text);
    let shown = stdout_of(&home.flockwork(&["config", "show", "-o", "json"]).assert().code(0));
    let shown: Value = serde_json::from_str(&shown).unwrap();
    assert_eq!(shown["node"]["slots"], json!({"value": 4, "source": "file"}));
    assert_eq!(shown["node"]["labels"]["value"], json!({"a": "b"}));
}

#[test]
fn unknown_setting_is_an_error_except_for_completions() {
    let home = Home::new();
    home.write_settings("adr = \"x:1\"\n");
    let assert = home.flockwork(&["ps"]).assert().code(2);
    assert!(stderr_of(&assert).contains("adr"), "{}", stderr_of(&assert));
    home.flockwork(&["completions", "bash"]).assert().code(0);
}

// --- Nodes that do not answer ---

#[test]
fn no_answer_is_exit_code_5_with_a_hint() {
    let assert = Home::new()
        .flockwork(&["ps", "--addr", &format!("{},{}", unused_address(), unused_address())])
        .assert()
        .code(5);
    let stderr = stderr_of(&assert);
    assert!(stderr.contains("none of 2 nodes answers") && stderr.contains("connection refused"), "{stderr}");
    assert!(stderr.contains("hint: ") && stderr.contains("flockwork up"), "{stderr}");
    // Long-running commands retry, but only after a node has answered once.
    for command in [&["run", "--", "x"][..], &["submit", "--wait", "--", "x"], &["wait", JOB], &["logs", "-f", JOB]] {
        let mut command = Home::new().flockwork(&[&["--addr", &unused_address()], command].concat());
        command.timeout(Duration::from_secs(20)).assert().code(5);
    }
}

#[test]
fn next_address_is_used_if_a_node_does_not_answer_or_is_not_ready() {
    let starting = FakeNode::new(|_, _, _| refusal(503, "not ready yet"));
    let serving = FakeNode::new(|_, _, _| json_reply(200, &json!({"jobs": [{"id": JOB, "state": "running"}]})));
    let addresses = [unused_address(), starting.addr(), serving.addr()].join(",");
    let assert = Home::new().flockwork(&["ps", "-o", "id", "--addr", &addresses]).assert().code(0);
    assert_eq!(stdout_of(&assert), format!("{JOB}\n"));
    assert_eq!(starting.asked().len(), 1);
}

#[test]
fn submit_with_lost_answer_is_repeated_with_the_same_key() {
    // The first node accepts the job, but its answer is lost.
    let broken = FakeNode::new(|_, _, _| {
        let body = futures_util::stream::iter([Err::<Bytes, _>(std::io::Error::other("gone"))]);
        reply(201, Body::from_stream(body))
    });
    let healthy = FakeNode::new(|_, _, _| submitted());
    let home = Home::new();
    let addresses = [broken.addr(), healthy.addr()].join(",");
    let assert = home.flockwork(&["submit", "--addr", &addresses, "--", "true"]).assert().code(0);
    assert_eq!(stdout_of(&assert), format!("{JOB}\n"));
    let keys: Vec<Value> = [&broken, &healthy].iter().map(|node| node.bodies()[0]["key"].clone()).collect();
    assert!(keys[0].as_str().is_some_and(|key| key.starts_with("cli-")));
    assert_eq!(keys[0], keys[1]);
}

#[test]
fn output_continues_on_another_node() {
    let piece = |offset: u64, text: &str| {
        json!({"stream": "stdout", "attempt": 1, "offset": offset, "text": text}).to_string() + "\n"
    };
    let (first, second) = (piece(0, "one "), piece(4, "two\n"));
    let cut_off = first.clone();
    let dying = FakeNode::new(move |line, _, _| {
        if line.starts_with("POST") {
            return submitted();
        }
        let body: [std::io::Result<Bytes>; 2] =
            [Ok(cut_off.clone().into_bytes().into()), Err(std::io::Error::other("gone"))];
        if line.contains("/logs") {
            reply(200, Body::from_stream(futures_util::stream::iter(body)))
        } else {
            refusal(503, "shutting down")
        }
    });
    let other = FakeNode::new(move |line, _, _| {
        if line.contains("/logs") {
            reply(200, format!("{first}{second}{{\"end\": true, \"state\": \"succeeded\"}}\n"))
        } else {
            json_reply(200, &ended(json!({"state": "succeeded", "exit_code": 0})))
        }
    });
    let addresses = [dying.addr(), other.addr()].join(",");
    // The job has ended before the second request, and its output is still shown to the end.
    let assert = Home::new().flockwork(&["run", "--addr", &addresses, "--", "x"]).assert().code(0);
    assert_eq!(stdout_of(&assert), "one two\n", "{}", stderr_of(&assert));
}

#[test]
fn output_of_two_attempts_with_one_number_is_whole_or_an_error() {
    let node = FakeNode::new(|line, _, _| {
        let piece = |node, text| json!({"stream": "stdout", "attempt": 1, "node": node, "offset": 0, "text": text});
        let attempt = |node, counts| json!({"number": 1, "node": node, "phase": "succeeded", "counts": counts});
        if line.contains("/logs") {
            let end = json!({"end": true, "state": "succeeded"});
            reply(200, format!("{}\n{}\n{end}\n", piece("0000000a", "a\n"), piece("0000000b", "of b\n")))
        } else if line.starts_with("POST") {
            submitted()
        } else {
            let attempts = [attempt("0000000a", false), attempt("0000000b", true)];
            json_reply(200, &ended(json!({"state": "succeeded", "exit_code": 0, "attempts": attempts})))
        }
    });
    let all = Home::new().flockwork(&["logs", "--attempt", "all", "--addr", &node.addr(), JOB]).assert().code(0);
    assert_eq!(stdout_of(&all), "a\nof b\n");
    let run = Home::new().flockwork(&["run", "--addr", &node.addr(), "--", "x"]).assert().code(125);
    assert!(stderr_of(&run).contains("output of one whole attempt"), "{}", stderr_of(&run));
}

#[test]
fn empty_stream_that_a_stopping_node_could_not_read_is_not_missing() {
    let piece = json!({"stream": "stdout", "attempt": 1, "offset": 0, "text": "one\n"});
    let missing = json!({"stream": "stderr", "attempt": 1, "node_name": "n2", "missing": "this node is shutting down",
        "offset": 0, "tail": false, "unreachable": true});
    for is_readable_later in [true, false] {
        let answers = Arc::new(std::sync::atomic::AtomicU32::new(0));
        let (piece, missing) = (piece.clone(), missing.clone());
        let node = FakeNode::new(move |line, _, _| {
            let end = json!({"end": true, "state": "succeeded"});
            if !line.contains("/logs") {
                let attempt = json!({"number": 1, "phase": "succeeded", "exit_code": 0});
                json_reply(200, &ended(json!({"state": "succeeded", "exit_code": 0, "attempts": [attempt]})))
            } else if answers.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0 {
                reply(200, format!("{piece}\n{missing}\n"))
            } else if is_readable_later {
                reply(200, format!("{piece}\n{end}\n"))
            } else {
                reply(200, format!("{piece}\n{missing}\n{end}\n"))
            }
        });
        let follow = ["logs", "-f", "--addr", &node.addr(), JOB];
        let assert = Home::new().flockwork(&follow).assert().code(if is_readable_later { 0 } else { 5 });
        assert_eq!(stdout_of(&assert), "one\n");
    }
}

#[test]
fn missing_output_is_counted_and_reported() {
    let node = FakeNode::new(move |line, _, _| {
        if line.starts_with("POST") {
            submitted()
        } else if line.contains("/logs") {
            let piece = |offset: u64, text: &str| {
                json!({"stream": "stdout", "attempt": 1, "offset": offset, "text": text}).to_string() + "\n"
            };
            let (one, two, three) = (piece(0, "one\n"), piece(4, "two\n"), piece(1_000, "ten\n"));
            reply(200, format!("{one}{two}{three}{{\"end\": true, \"state\": \"succeeded\"}}\n"))
        } else {
            let remark = "its result is lost: it has more than the 65536 bytes that are kept";
            let attempt = json!({"number": 1, "phase": "succeeded", "exit_code": 0, "remark": remark});
            json_reply(200, &ended(json!({"state": "succeeded", "exit_code": 0, "attempts": [attempt]})))
        }
    });
    let addr = node.addr();
    for (command, code) in [
        (&["run", "--addr", &addr, "--", "x"][..], 125),
        (&["logs", "--addr", &addr, JOB], 1),
        (&["logs", "--partial", "--addr", &addr, JOB], 0),
    ] {
        let assert = Home::new().flockwork(command).assert().code(code);
        assert_eq!(stdout_of(&assert), "one\ntwo\nten\n");
        let stderr = stderr_of(&assert);
        assert!(stderr.contains("992 bytes of stdout of attempt 1") && stderr.contains("--log-limit"), "{stderr}");
        assert_eq!(stderr.contains(": its result is lost"), command[0] == "run", "{stderr}");
    }
}

#[test]
fn stdout_and_stderr_keep_their_order() {
    let node = FakeNode::new(move |line, _, _| {
        let piece = |stream: &str, offset: u64, text: &str| {
            json!({"stream": stream, "attempt": 1, "offset": offset, "text": text}).to_string() + "\n"
        };
        let (one, two) = (piece("stderr", 0, "1\n"), piece("stdout", 0, "2\n"));
        let (three, four) = (piece("stderr", 2, "3\n"), piece("stdout", 2, "4\n"));
        if !line.contains("/logs") {
            return json_reply(200, &ended(json!({})));
        }
        reply(200, one + &two + &three + &four + "{\"end\": true, \"state\": \"succeeded\"}\n")
    });
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::File::create(dir.path().join("both")).unwrap();
    let mut logs = std::process::Command::new(assert_cmd::cargo::cargo_bin("flockwork"));
    logs.args(["logs", "--addr", &node.addr(), JOB]).env("HOME", dir.path());
    assert!(logs.stdout(file.try_clone().unwrap()).stderr(file).status().unwrap().success());
    assert_eq!(std::fs::read_to_string(dir.path().join("both")).unwrap(), "1\n2\n3\n4\n");
}

#[test]
fn full_disk_for_output_is_an_error() {
    let node = cluster_where(ended(json!({"state": "succeeded", "exit_code": 0})));
    let full = || std::fs::File::options().write(true).open("/dev/full").unwrap();
    let run = |arguments: &[&str]| {
        let mut command = std::process::Command::new(assert_cmd::cargo::cargo_bin("flockwork"));
        command.args(arguments).env("FLOCKWORK_ADDR", node.addr()).env("HOME", Home::new().path());
        command
    };
    for arguments in
        [&["run", "x"][..], &["logs", JOB], &["logs", "-f", JOB], &["logs", "-o", "jsonl", JOB], &["--help"]]
    {
        let ended = run(arguments).stdout(full()).output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(125), "{arguments:?}: {stderr}");
        assert!(stderr.contains("cannot write the output: No space left"), "{arguments:?}: {stderr}");
        assert_eq!(stderr.contains("the job is not affected"), arguments[0] == "run", "{stderr}");
    }
    // The standard error of the job is output, too.
    assert_eq!(run(&["run", "x"]).stderr(full()).output().unwrap().status.code(), Some(125));
    // A closed pipe is no error.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert!(run(&["logs", JOB]).stdout(writer).status().unwrap().success());
}

// --- Exit codes ---

/// A fake node with one job, which has some output and ends with this state.
fn cluster_where(job: Value) -> FakeNode {
    FakeNode::new(move |line, _, _| {
        if line.starts_with("POST /v1/jobs") {
            submitted()
        } else if line.contains("/logs") {
            let out = json!({"stream": "stdout", "attempt": 1, "offset": 0, "base64": "/wAK"});
            let err = json!({"stream": "stderr", "attempt": 1, "offset": 0, "text": "oh\n"});
            reply(200, format!("{out}\n{err}\n{{\"end\":true,\"state\":\"failed\"}}\n"))
        } else {
            json_reply(200, &job)
        }
    })
}

#[test]
fn run_prints_the_output_and_returns_the_exit_code() {
    for (fields, code) in [
        (json!({"state": "succeeded", "exit_code": 0}), 0),
        (json!({"exit_code": 7}), 7),
        (json!({"exit_code": 126}), 126),
        (json!({"signal": 15}), 143),
        (json!({"exit_code": 124, "timed_out": true}), 124),
        (json!({"timed_out": true}), 124),
        (json!({"state": "cancelled", "signal": 9}), 130),
        (json!({}), 1),
    ] {
        let node = cluster_where(ended(fields));
        let assert = Home::new().flockwork(&["run", "--addr", &node.addr(), "--", "x"]).assert().code(code);
        assert_eq!(assert.get_output().stdout, b"\xff\0\n");
        assert!(stderr_of(&assert).contains("oh\n"));
        let assert = Home::new().flockwork(&["wait", "--addr", &node.addr(), JOB]).assert().code(code);
        assert!(stdout_of(&assert).starts_with(JOB));
    }
}

#[test]
fn wait_for_several_jobs_returns_1_if_one_failed() {
    let node = FakeNode::new(|line, _, _| {
        let good = line.contains("00000000000000000000000000000001");
        let (state, id) = if good { ("succeeded", "1") } else { ("failed", "2") };
        json_reply(200, &json!({"id": format!("{id:0>32}"), "state": state, "exit_code": i32::from(!good) * 9}))
    });
    let home = Home::new();
    let (one, two) = ("00000000000000000000000000000001", "00000000000000000000000000000002");
    home.flockwork(&["wait", "--addr", &node.addr(), one, one]).assert().code(0);
    home.flockwork(&["wait", "--addr", &node.addr(), one, two]).assert().code(1);
    home.flockwork(&["wait", "--addr", &node.addr(), two]).assert().code(9);
}

#[test]
fn wait_for_several_jobs_returns_130_if_one_was_cancelled_and_none_failed() {
    let states = ["succeeded", "cancelled", "failed"];
    let node = FakeNode::new(move |line, _, _| {
        let id = &line.strip_prefix("GET /v1/jobs/").unwrap()[..32];
        json_reply(200, &json!({"id": id, "state": states[id.parse::<usize>().unwrap() - 1]}))
    });
    for (jobs, code) in [([2, 2], 130), ([1, 2], 130), ([2, 3], 1), ([3, 2], 1)] {
        let [one, other] = jobs.map(|job| format!("{job:0>32}"));
        Home::new().flockwork(&["wait", "--addr", &node.addr(), &one, &other]).assert().code(code);
    }
}

#[test]
fn wait_for_many_jobs_needs_no_event_and_keeps_their_order() {
    let node = FakeNode::new(|line, before, _| match line.strip_prefix("GET /v1/jobs/") {
        Some(rest) => {
            let has_ended = !line.ends_with("timeout=0") || before > 0;
            json_reply(200, &json!({"id": rest[..32], "state": if has_ended { "succeeded" } else { "running" }}))
        }
        None => refusal(404, "no events"),
    });
    let ids: Vec<String> = (0..40).rev().map(|number| format!("{number:032x}")).collect();
    let assert = Home::new().flockwork(&["wait", "-o", "id", "--addr", &node.addr()]).args(&ids).assert().code(0);
    assert_eq!(stdout_of(&assert).lines().collect::<Vec<_>>(), ids);
}

#[test]
fn job_of_a_newer_node_is_shown_and_its_json_stays_whole() {
    let attempt = json!({"number": 1, "phase": "failed", "cause": "overheated", "node_name": "n1"});
    let spec = json!({"command": ["train"], "driver": "vm", "colour": "red"});
    let job = ended(json!({"spec": spec, "attempts": [attempt], "waiting_for": "daylight", "watts": 300}));
    let (home, node) = (Home::new(), cluster_where(job.clone()));
    let shown = |form| stdout_of(&home.flockwork(&["job", JOB, "-o", form, "--addr", &node.addr()]).assert().code(0));
    let table = shown("table");
    assert!(table.contains("train") && table.contains("n1"), "{table}");
    assert_eq!(serde_json::from_str::<Value>(&shown("json")).unwrap(), job);
}

#[test]
fn wait_timeout_is_exit_code_124() {
    let node = FakeNode::new(|_, _, _| json_reply(200, &json!({"id": JOB, "state": "running", "timed_out": true})));
    Home::new().flockwork(&["wait", "--timeout", "0.2", "--addr", &node.addr(), JOB]).assert().code(124);
}

#[test]
fn errors_of_nodes_have_exit_codes_and_hints() {
    for (status, code) in [(404, 3), (409, 4), (413, 4), (422, 4), (507, 4), (500, 125)] {
        let node = FakeNode::new(move |_, _, _| refusal(status, "no such luck"));
        let assert = Home::new().flockwork(&["job", "--addr", &node.addr(), JOB]).assert().code(code);
        assert_eq!(stderr_of(&assert), "error: no such luck\nhint: try again\n");
    }
    let web_server = FakeNode::new(|_, _, _| reply(200, "<html>"));
    let assert = Home::new().flockwork(&["job", "--addr", &web_server.addr(), JOB]).assert().code(125);
    assert!(stderr_of(&assert).contains("does --addr name a flockwork node"));
}

#[test]
fn successful_submit_prints_only_the_id() {
    let node = FakeNode::new(|_, _, _| submitted());
    let assert = Home::new().flockwork(&["submit", "--addr", &node.addr(), "--", "true"]).assert().success();
    assert_eq!(stdout_of(&assert), format!("{JOB}\n"));
    assert_eq!(stderr_of(&assert), "");
}

#[test]
fn fewer_copies_than_requested_is_exit_code_6() {
    let node = FakeNode::new(|_, _, _| {
        let receipt = json!({"stored": 1, "wanted": 2, "replicas": ["0000000a"]});
        json_reply(202, &json!({"id": JOB, "state": "pending", "receipt": receipt}))
    });
    let assert = Home::new().flockwork(&["submit", "--addr", &node.addr(), "--", "true"]).assert().code(6);
    assert_eq!(stdout_of(&assert), format!("{JOB}\n"));
    assert!(stderr_of(&assert).contains("is stored on only 1 of 2 nodes (0000000a)"));
}

// --- Many jobs, `last`, and nodes ---

#[test]
fn each_of_many_jobs_has_its_own_answer() {
    let node = FakeNode::new(|_, _, body| {
        let specs: Vec<Value> = serde_json::from_slice(body).unwrap();
        let answers: Vec<Value> = specs
            .iter()
            .enumerate()
            .map(|(at, spec)| match spec["command"][1].as_str() {
                Some("bad") => json!({"error": {"message": "that one not", "hint": null}}),
                _ => json!({"id": format!("{at:032x}"), "state": "pending"}),
            })
            .collect();
        json_reply(207, &json!({"jobs": answers}))
    });
    let home = Home::new();
    let mut command = home.flockwork(&["submit", "-f", "-", "--addr", &node.addr()]);
    let specs = ["good", "bad", "fine"].map(|word| json!({"command": ["echo", word]}).to_string());
    let assert = command.write_stdin(specs.join("\n")).assert().code(4);
    assert_eq!(stdout_of(&assert), format!("{:032x}\n{:032x}\n", 0, 2));
    assert!(stderr_of(&assert).contains("error: that one not"));
    let last = std::fs::read_to_string(home.path().join(".local/state/flockwork/last")).unwrap();
    assert_eq!(last.lines().next().unwrap(), format!("{:032x}", 2));
}

#[test]
fn refused_key_of_a_replacement_names_the_job_that_came_first() {
    let other = "b".repeat(32);
    for field in ["key", "after"] {
        let first = other.clone();
        let node = FakeNode::new(move |line, _, _| match line.strip_prefix("GET /v1/jobs/") {
            Some(id) => json_reply(200, &json!({"id": if id == JOB { JOB } else { &first }, "state": "pending"})),
            None => json_reply(409, &json!({"error": {"message": "in any words", "field": field}})),
        });
        let submit = ["submit", "--replace", JOB, "--addr", &node.addr(), "--", "true"];
        let error = stderr_of(&Home::new().flockwork(&submit).assert().code(4));
        assert_eq!(error.contains(&format!("was already replaced, by job {other}")), field == "key", "{error}");
    }
}

#[test]
fn last_names_the_newest_submitted_job() {
    let home = Home::new();
    home.flockwork(&["job", "last", "--addr", &unused_address()]).assert().code(3);
    let node = cluster_where(ended(json!({})));
    home.flockwork(&["submit", "--addr", &node.addr(), "--", "true"]).assert().code(0);
    home.flockwork(&["cancel", "--addr", &node.addr(), "--reason", "a b", "last"]).assert().code(0);
    assert_eq!(node.asked().last().unwrap(), &format!("DELETE /v1/jobs/{JOB}?reason=a+b"));
}

#[test]
fn drain_of_a_node_that_counts_as_down_goes_to_its_own_address() {
    let itself = FakeNode::new(|_, _, _| json_reply(200, &json!({})));
    let addr = itself.addr();
    let other = FakeNode::new(move |line, _, _| {
        if line.ends_with("/drain") {
            return refusal(409, "only the node itself can do that");
        }
        json_reply(
            200,
            &json!({"nodes": [{"id": "0000000a", "name": "n1", "state": "down", "addresses": {"http": addr.clone()}}]}),
        )
    });
    let home = Home::new();
    home.flockwork(&["drain", "--no-wait", "--addr", &other.addr(), "n1"]).assert().code(0);
    home.flockwork(&["undrain", "--addr", &other.addr(), "0000000a"]).assert().code(0);
    assert_eq!(itself.asked(), ["POST /v1/nodes/0000000a/drain", "DELETE /v1/nodes/0000000a/drain"]);
    home.flockwork(&["drain", "--addr", &other.addr(), "n2"]).assert().code(3);
}

#[test]
fn impact_is_a_table_or_json() {
    let impact = json!({
        "node": "0000000a", "name": "n1", "state": "alive", "safe": false,
        "jobs": {"running": 3, "stuck": 1, "stuck_jobs": [JOB]},
        "partitions": {"total": 1024, "owned": 300, "kept": 900, "unknown": 0},
        "records": {"kept": 70, "below_majority": 5, "only_here": 2},
        "members": {"alive": 2, "majority": true},
    });
    let answer = impact.clone();
    let node = FakeNode::new(move |line, _, _| match line {
        "GET /v1/nodes" => json_reply(200, &json!({"nodes": [{"id": "0000000a", "name": "n1"}]})),
        "GET /v1/nodes/0000000a/impact" => json_reply(200, &answer),
        _ => json_reply(409, &json!({"error": {"cause": null, "message": "n1 is alive", "hint": "drain it"}})),
    });
    let home = Home::new();
    let shown = stdout_of(&home.flockwork(&["impact", "n1", "--addr", &node.addr()]).assert().code(0));
    assert!(shown.starts_with("n1 (0000000a), alive: not safe to stop"), "{shown}");
    let counts = |line: &str| shown.lines().find(|row| row.contains(line)).map(|row| row.to_owned());
    assert!(counts("only there").is_some_and(|line| line.contains('2')), "{shown}");
    assert!(counts("jobs stuck").is_some_and(|line| line.contains(&JOB[..8])), "{shown}");
    let raw = stdout_of(&home.flockwork(&["impact", "n1", "-o", "json", "--addr", &node.addr()]).assert().code(0));
    assert_eq!(serde_json::from_str::<Value>(&raw).unwrap(), impact);
    let refused = home.flockwork(&["forget", "n1", "--addr", &node.addr()]).assert().code(4);
    assert!(stderr_of(&refused).contains("hint: drain it"));
    assert_eq!(node.asked().last().unwrap(), "DELETE /v1/nodes/0000000a");
}

#[test]
fn impact_names_the_cost_of_a_lost_majority() {
    let impact = json!({
        "node": "0000000a", "name": "n1", "state": "alive", "safe": true,
        "jobs": {"running": 0, "stuck": 0, "stuck_jobs": []},
        "partitions": {"total": 1024, "owned": 500, "kept": 1024, "unknown": 0},
        "records": {"kept": 0, "below_majority": 0, "only_here": 0},
        "members": {"alive": 1, "majority": false},
    });
    let node = FakeNode::new(move |line, _, _| match line {
        "GET /v1/nodes" => json_reply(200, &json!({"nodes": [{"id": "0000000a", "name": "n1"}]})),
        _ => json_reply(200, &impact),
    });
    let shown = stdout_of(&Home::new().flockwork(&["impact", "n1", "--addr", &node.addr()]).assert().code(0));
    assert!(shown.contains("the others are no majority: jobs with") && !shown.contains("safe to stop"), "{shown}");
}

#[test]
fn control_characters_in_job_names_are_escaped() {
    let node = FakeNode::new(|_, _, _| {
        json_reply(200, &json!({"jobs": [{"id": JOB, "state": "pending", "title": "\u{1b}[2J"}]}))
    });
    let text = stdout_of(&Home::new().flockwork(&["ps", "--addr", &node.addr()]).assert().code(0));
    assert!(!text.contains('\u{1b}') && text.contains("\\u{1b}[2J"), "{text}");
}

#[cfg(unix)]
#[test]
fn ctrl_c_in_run_cancels_the_job_and_waits() {
    let cancelled = Arc::new(Mutex::new(false));
    let node = FakeNode::new(move |line, _, _| {
        if line.starts_with("POST") {
            return submitted();
        }
        if line.starts_with("DELETE") {
            *cancelled.lock().unwrap() = true;
        }
        let over = *cancelled.lock().unwrap();
        if line.contains("/logs") {
            let end = if over { "{\"end\":true,\"state\":\"cancelled\"}\n" } else { "" };
            return reply(200, end);
        }
        std::thread::sleep(Duration::from_millis(50));
        json_reply(200, &json!({"id": JOB, "state": if over { "cancelled" } else { "running" }}))
    });
    let home = Home::new();
    let program = assert_cmd::cargo::cargo_bin("flockwork");
    let child = std::process::Command::new(program)
        .args(["run", "--addr", &node.addr(), "--", "sleep", "99"])
        .env("HOME", home.path())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let asked_for_logs = || node.asked().iter().any(|line| line.contains("/wait"));
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while !asked_for_logs() && std::time::Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(130), "{}", String::from_utf8_lossy(&ended.stderr));
    assert!(node.asked().iter().any(|line| line.starts_with(&format!("DELETE /v1/jobs/{JOB}"))));
}

#[test]
fn compressed_download_must_be_whole_and_of_its_stated_size() {
    let packed = |size: usize| zstd::encode_all(&vec![b'a'; size][..], 1).unwrap();
    for (body, error) in [
        (packed(5_000), None),
        (packed(10 << 20), Some("more than 5000 bytes")),
        (packed(4_999), Some("end too early")),
        (b"plain text".to_vec(), Some("cannot be unpacked")),
    ] {
        let node = FakeNode::new(move |line, _, _| {
            if line.ends_with("/files/f") {
                Response::builder().header("content-encoding", "zstd").body(body.clone().into()).unwrap()
            } else if line.ends_with("/files") {
                json_reply(200, &json!({"files": [{"path": "f", "id": JOB, "size": 5_000}]}))
            } else {
                json_reply(200, &ended(json!({"state": "succeeded"})))
            }
        });
        let home = Home::new();
        let fetched = home.flockwork(&["fetch", JOB, "--addr", &node.addr()]).current_dir(home.path()).assert();
        assert!(stderr_of(&fetched).contains(error.unwrap_or_default()), "{}", stderr_of(&fetched));
        assert_eq!(fetched.get_output().status.success(), error.is_none(), "{}", stderr_of(&fetched));
        assert_eq!(home.path().join("f").exists(), error.is_none());
    }
}
