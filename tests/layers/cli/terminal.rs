//! Tests what users see: the program runs in a pseudo-terminal, and the test reads its screen.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use futures_util::StreamExt;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::{Value, json};

use crate::{FakeNode, Home, JOB, json_reply, reply, submitted};

const ROWS: u16 = 24;

/// How many lines are kept after they have left the screen.
const MAX_SCROLLBACK: usize = 4_000;

/// A terminal in which one command runs.
struct Terminal {
    child: Child,
    written: mpsc::Receiver<Vec<u8>>,
    screen: vt100::Parser,
    _home: Home,
}

impl Terminal {
    fn start(columns: u16, arguments: &[&str], stdin: Stdio) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        tcsetwinsize(&master, Winsize { ws_row: ROWS, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let slave = File::options().read(true).write(true).open(name.to_str().unwrap()).unwrap();
        let home = Home::new();
        let child = Command::new(assert_cmd::cargo::cargo_bin("flockwork"))
            .args(arguments)
            .env("HOME", home.path())
            .env("TERM", "xterm")
            .stdin(stdin)
            .stdout(slave.try_clone().unwrap())
            .stderr(slave)
            .spawn()
            .unwrap();
        let (pieces, written) = mpsc::channel();
        let mut master = File::from(master);
        std::thread::spawn(move || {
            let mut buffer = [0; 1 << 16];
            // Reading fails when the program has ended and the terminal has no other user.
            while let Ok(length) = master.read(&mut buffer) {
                if length == 0 || pieces.send(buffer[..length].to_vec()).is_err() {
                    return;
                }
            }
        });
        let screen = vt100::Parser::new(ROWS.try_into().unwrap(), columns.try_into().unwrap(), MAX_SCROLLBACK);
        Self { child, written, screen, _home: home }
    }

    /// Waits until the screen shows `wanted`.
    #[track_caller]
    fn await_text(&mut self, wanted: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.screen.screen().contents().contains(wanted) {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.written.recv_timeout(left) {
                Ok(bytes) => self.screen.process(&bytes),
                Err(_) => panic!("`{wanted}` does not appear:\n{}", self.screen.screen().contents()),
            }
        }
    }

    /// Waits for the end of the command. Returns its exit code, and all lines that are on the screen or above it.
    fn end(mut self) -> (Option<i32>, Vec<String>) {
        while let Ok(bytes) = self.written.recv_timeout(Duration::from_secs(60)) {
            self.screen.process(&bytes);
        }
        let code = self.child.wait().unwrap().code();
        let screen = self.screen.screen_mut();
        let mut lines = Vec::new();
        screen.set_scrollback(MAX_SCROLLBACK);
        // The view moves down one line at a time. The top line of each view is new.
        for above in (1..=screen.scrollback()).rev() {
            screen.set_scrollback(above);
            lines.extend(screen.rows(0, u16::MAX).next());
        }
        screen.set_scrollback(0);
        lines.extend(screen.rows(0, u16::MAX));
        lines.retain(|line| !line.trim().is_empty());
        (code, lines)
    }
}

#[test]
fn ctrl_c_leaves_no_progress_bar_behind() {
    let node = FakeNode::new(|line, _, _| match line {
        "GET /v1/events" => reply(200, Body::from_stream(futures_util::stream::pending::<std::io::Result<Bytes>>())),
        _ => json_reply(200, &json!({"id": line.split('/').nth(3).unwrap(), "state": "running"})),
    });
    let addr = node.addr();
    let ids: Vec<String> = (0..20).map(|at| format!("{at:032x}")).collect();
    let mut arguments = vec!["wait", "--addr", &addr];
    arguments.extend(ids.iter().map(String::as_str));
    let mut terminal = Terminal::start(80, &arguments, Stdio::null());
    terminal.await_text("0 of 20 ended");
    rustix::process::kill_process(rustix::process::Pid::from_child(&terminal.child), rustix::process::Signal::INT)
        .unwrap();
    let (code, lines) = terminal.end();
    assert_eq!((code, lines.len()), (Some(130), 1), "{lines:?}");
    assert!(lines[0].contains("submitted jobs continue"), "{lines:?}");
}

/// Answers a submit of many jobs, and gives the job number `n` the id `n`.
fn submitted_all(body: &Bytes) -> axum::response::Response {
    let specs: Vec<Value> = serde_json::from_slice(body).unwrap();
    let job = |at: usize| json!({"id": format!("{at:032x}"), "state": "pending"});
    json_reply(201, &json!({"jobs": (0..specs.len()).map(job).collect::<Vec<_>>()}))
}

/// The specs of this many jobs as standard input, one in each line.
fn specs_as_input(count: usize) -> Stdio {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all("{\"command\": [\"true\"]}\n".repeat(count).as_bytes()).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();
    file.into()
}

#[test]
fn submitted_ids_leave_no_progress_bar_behind() {
    let node = FakeNode::new(|_, _, body| submitted_all(body));
    let submit = ["submit", "-f", "-", "--addr", &node.addr()];
    let (code, lines) = Terminal::start(80, &submit, specs_as_input(2_500)).end();
    assert_eq!(code, Some(0));
    let others: Vec<&String> = lines.iter().filter(|line| line.len() != 32).collect();
    assert_eq!((lines.len(), others), (2_500, Vec::new()));
}

#[test]
fn progress_bar_of_wait_uses_events() {
    // The other jobs end in reverse order. The first job ends only after the screen has shown that.
    let last_ends = Arc::new(tokio::sync::Notify::new());
    let released = Arc::clone(&last_ends);
    let node = FakeNode::new(move |line, asked_before, body| match line {
        "POST /v1/jobs" => submitted_all(body),
        "GET /v1/events" => {
            let event = |at: usize, state: &str| {
                Bytes::from(format!("event: job\ndata: {}\n\n", json!({"id": format!("{at:032x}"), "state": state})))
            };
            let ends = (1..40).rev().map(move |at| event(at, if at == 7 { "failed" } else { "succeeded" }));
            let released = Arc::clone(&released);
            let first = futures_util::stream::once(async move {
                released.notified().await;
                Bytes::from(
                    "event: job\ndata: {\"id\": \"00000000000000000000000000000000\", \"state\": \"succeeded\"}\n\n",
                )
            });
            let events = futures_util::stream::iter(ends).chain(first).map(Ok::<_, std::io::Error>);
            reply(200, Body::from_stream(events.chain(futures_util::stream::pending())))
        }
        _ if line.contains("/logs") => reply(200, "oh\n"),
        _ => {
            let id = line.split('/').nth(3).unwrap();
            let state = if id.ends_with("07") { "failed" } else { "running" };
            // The first long poll about a job returns at once, and further ones after a delay.
            if asked_before > 0 {
                std::thread::sleep(Duration::from_millis(500));
            }
            json_reply(200, &json!({"id": id, "state": state}))
        }
    });
    let submit = ["submit", "-f", "-", "--wait", "--addr", &node.addr()];
    let mut terminal = Terminal::start(100, &submit, specs_as_input(40));
    terminal.await_text("39 of 40 ended, 1 failed");
    last_ends.notify_one();
    let (code, lines) = terminal.end();
    assert_eq!(code, Some(1));
    assert!(lines.iter().any(|line| line.contains("39 of 40 succeeded, 1 failed")), "{lines:?}");
    assert!(!lines.iter().any(|line| line.contains("ended")), "a progress bar is left: {lines:?}");
}

#[test]
fn wait_for_an_array_shows_its_progress_and_then_its_failures() {
    let tasks = |running: u32| json!({"total": 40, "pending": 0, "running": running, "succeeded": 38 - running, "failed": 2, "cancelled": 0});
    let has_ended = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let end = std::sync::Arc::clone(&has_ended);
    let node = FakeNode::new(move |line, _, _| match line {
        "POST /v1/jobs" => submitted(),
        _ if line.contains("/logs") => reply(200, "oh\n"),
        _ if line.starts_with("GET /v1/jobs?array=") => {
            let task = |number: u32| {
                let attempt = json!({"number": 1, "phase": "failed", "reason": "exit code 3"});
                json!({"id": format!("{number:032x}"), "state": "failed", "number": number, "attempts": [attempt]})
            };
            json_reply(200, &json!({"jobs": [task(7), task(9)], "next_cursor": null}))
        }
        _ if !has_ended.load(std::sync::atomic::Ordering::Relaxed) => {
            json_reply(200, &json!({"id": JOB, "state": "running", "tasks": tasks(9)}))
        }
        _ => {
            json_reply(200, &json!({"id": JOB, "state": "failed", "reason": "2 of 40 tasks failed", "tasks": tasks(0)}))
        }
    });
    let submit = ["submit", "--array", "1-40", "--wait", "--addr", &node.addr(), "--", "x"];
    let mut terminal = Terminal::start(100, &submit, Stdio::null());
    terminal.await_text("31 of 40");
    end.store(true, std::sync::atomic::Ordering::Relaxed);
    let (code, lines) = terminal.end();
    assert_eq!(code, Some(1), "{lines:?}");
    assert!(lines.iter().any(|line| line.contains("exit code 3")), "{lines:?}");
    assert!(!lines.iter().any(|line| line.contains("31 of 40")), "a progress bar is left: {lines:?}");
}

#[test]
fn node_table_fits_a_narrow_terminal() {
    let node = FakeNode::new(|_, _, _| {
        let node = json!({"id": "0000000a", "name": "ip-10-0-0-12.eu-west-1.compute.internal", "state": "alive",
            "status": "serving", "addresses": {"http": "10.0.0.12:7070"}, "labels": {"limits": "enforced"}});
        json_reply(200, &json!({"nodes": [node]}))
    });
    for (columns, shown) in
        [(200, "limits=enforced"), (80, "10.0.0.12:7070"), (40, "0000000a  alive"), (20, "ip-10-0-0-12.eu-wes…")]
    {
        let (code, lines) = Terminal::start(columns, &["nodes", "--addr", &node.addr()], Stdio::null()).end();
        assert_eq!((code, lines.len()), (Some(0), 2), "{lines:?}");
        assert!(lines[1].contains(shown), "{columns} columns: {lines:?}");
    }
}

#[test]
fn messages_wrap_between_words() {
    let words = "abcdefghijk ".repeat(30);
    let warning = words.clone();
    let node = FakeNode::new(move |line, _, _| match line {
        "GET /v1/nodes" => json_reply(200, &json!({"nodes": [], "warnings": [warning]})),
        _ => crate::refusal(422, &warning),
    });
    let addr = node.addr();
    for arguments in [&["nodes", "--addr", &addr][..], &["job", JOB, "--addr", &addr], &["ps", "--state", &words]] {
        let (_, lines) = Terminal::start(80, arguments, Stdio::null()).end();
        let whole: usize = lines.iter().map(|line| line.matches("abcdefghijk").count()).sum();
        assert_eq!(whole, 30, "{lines:#?}");
    }
}
