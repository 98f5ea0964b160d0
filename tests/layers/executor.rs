//! Tests the executor with real processes and real signals.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests panic on unexpected values, and may read the clock"
)]
#![expect(clippy::wildcard_enum_match_arm, reason = "a test waits for a few kinds of events")]

#[path = "../common/skip.rs"]
mod skip;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use flockwork_executor::{
    Executor, ExecutorConfig, ExecutorStart, GuardProgram, HandlerError, Handlers, PodEvents, guard_main,
};
use flockwork_model::attempt::Exit;
use flockwork_model::id::{Actor, AttemptKey, Dot, Fence, Generation, NodeId, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::spec::{Driver, Limit, Spec, Stdin};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{LogRequest, Stream};
use flockwork_protocol::effect::{PodEnd, PodEvent, PodStart};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use self::skip::skip;

/// A test that waits longer than this has failed.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An executor with its directory and its event queue.
struct TestExecutor {
    executor: Executor,
    events: mpsc::UnboundedReceiver<PodEvent>,
    tracker: TaskTracker,
    dir: TempDir,
    /// Number of jobs started by [`run`](Self::run), from which it creates their ids.
    run_count: u128,
}

impl TestExecutor {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut ExecutorConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = ExecutorConfig::new(dir.path(), "a-node");
        config.stop_grace = Duration::from_millis(300);
        change(&mut config);
        let (sender, events) = PodEvents::channel();
        let tracker = TaskTracker::new();
        let executor = Executor::start(ExecutorStart { config, events: sender, tracker: tracker.clone() }).unwrap();
        Self { executor, events, tracker, dir, run_count: 0 }
    }

    /// Starts job `number` and returns its attempt.
    fn start(&self, number: u128, spec: Spec) -> AttemptKey {
        let start = pod(number, spec);
        let key = start.key;
        self.executor.start_pod(start);
        key
    }

    async fn next_event(&mut self) -> PodEvent {
        tokio::time::timeout(TEST_TIMEOUT, self.events.recv()).await.expect("an event in time").unwrap()
    }

    async fn started(&mut self) {
        let event = self.next_event().await;
        assert!(matches!(event, PodEvent::Started { .. }), "{event:?}");
    }

    /// Waits for the next pod that ends.
    async fn end(&mut self) -> PodEnd {
        loop {
            if let PodEvent::Ended { end, .. } = self.next_event().await {
                return end;
            }
        }
    }

    async fn run(&mut self, spec: Spec) -> (PodEnd, String, String) {
        self.run_count += 1;
        let key = self.start(1_000 + self.run_count, spec);
        let end = self.end().await;
        let text = |(_, bytes)| String::from_utf8(bytes).unwrap();
        (end, text(self.log(key, Stream::Stdout).await), text(self.log(key, Stream::Stderr).await))
    }

    /// Reads the whole log. Returns the offset of the first byte that was kept, and the bytes.
    async fn log(&self, key: AttemptKey, stream: Stream) -> (u64, Vec<u8>) {
        let (mut begin, mut at, mut all) = (None, 0, Vec::new());
        loop {
            let Ok(chunk) = self.executor.read_log(request(key, stream, at)).await else {
                // An attempt without output has no log.
                assert_eq!(begin, None, "the log was deleted while it was read");
                return (0, Vec::new());
            };
            begin = begin.or(Some(chunk.offset));
            assert!(all.is_empty() || chunk.offset == at, "gap in the log");
            at = chunk.offset + chunk.bytes.len() as u64;
            all.extend(chunk.bytes);
            if chunk.end {
                return (begin.unwrap(), all);
            }
        }
    }

    /// Shuts down, and waits until all tasks of the executor have ended.
    async fn close(&self) {
        self.executor.shut_down().await;
        self.tracker.close();
        tokio::time::timeout(TEST_TIMEOUT, self.tracker.wait()).await.expect("every task ends");
    }

    /// Reads the first line that the pod writes, which is a number.
    async fn read_number(&self, key: AttemptKey) -> i32 {
        let mut text = String::new();
        while !text.ends_with('\n') {
            let chunk = self.executor.read_log(request(key, Stream::Stdout, text.len() as u64)).await.unwrap();
            text.push_str(std::str::from_utf8(&chunk.bytes).unwrap());
            assert!(!chunk.end, "the pod ended before it wrote a number: {text}");
        }
        text.trim().parse().unwrap()
    }
}

fn request(key: AttemptKey, stream: Stream, offset: u64) -> LogRequest {
    LogRequest {
        job: key.job,
        claim: key.claim,
        stream,
        offset,
        limit: 1 << 16,
        wait_ms: 30_000,
        in_pieces: false,
        other_offset: None,
    }
}

fn pod(number: u128, spec: Spec) -> PodStart {
    let node = NodeId(0xa1);
    let claim = Dot { actor: Actor { node, generation: Generation(7) }, counter: 1 };
    let submission = Submission::new(spec, Timestamp(0), node, vec![node]);
    PodStart {
        key: AttemptKey { job: ObjectId(number), claim },
        number: 2,
        fence: Fence::new(2, node),
        submission: Arc::new(submission),
        checkpoint: None,
        stored_checkpoint: None,
        saved_files: Vec::new(),
        rank: None,
        threads: None,
        flow: None,
        gpus: None,
    }
}

fn program(command: &[&str]) -> Spec {
    Spec { command: command.iter().map(|word| (*word).to_owned()).collect(), ..Spec::default() }
}

fn sh(script: &str) -> Spec {
    program(&["sh", "-c", script])
}

fn handler(name: &str) -> Spec {
    Spec { driver: Driver::Handler, handler: Some(name.to_owned()), ..Spec::default() }
}

fn executor_with(register: impl FnOnce(&mut Handlers)) -> TestExecutor {
    TestExecutor::with(|config| register(&mut config.handlers))
}

/// Whether the process is running. A zombie is not.
fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with('Z'))
}

/// Returns when the process has ended, and panics if it does not.
async fn wait_until_gone(pid: i32) {
    let Ok(process) = rustix::process::pidfd_open(Pid::from_raw(pid).unwrap(), PidfdFlags::empty()) else { return };
    let timeout = Timespec { tv_sec: TEST_TIMEOUT.as_secs().try_into().unwrap(), tv_nsec: 0 };
    let poll = move || rustix::event::poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&timeout));
    // The end of a child process of any test can interrupt the call.
    let ended = tokio::task::spawn_blocking(move || rustix::io::retry_on_intr(poll).unwrap());
    assert_eq!(ended.await.unwrap(), 1, "process {pid} still runs");
}

const OK: PodEnd = PodEnd::Exited(Exit::Code(0));

#[track_caller]
fn assert_could_not_start(end: &PodEnd, expected: i32, mentions: &str) {
    let PodEnd::CouldNotStart { code, reason } = end else { panic!("{end:?}") };
    assert!(*code == expected && reason.contains(mentions), "{end:?}");
}

#[tokio::test]
async fn output_and_exit_code_of_a_program_are_reported() {
    let mut test = TestExecutor::new();
    let (end, out, err) = test.run(sh("echo hi; echo oh >&2; exit 3")).await;
    assert_eq!((end, out.as_str(), err.as_str()), (PodEnd::Exited(Exit::Code(3)), "hi\n", "oh\n"));
    assert_eq!(test.executor.pods(), 0);
    let (end, _, _) = test.run(sh("kill -9 $$")).await;
    assert_eq!(end, PodEnd::Exited(Exit::Signal(9)));
}

#[tokio::test]
async fn failed_start_names_the_missing_or_invalid_file() {
    let mut test = TestExecutor::new();
    let dir = test.dir.path().join("files");
    fs::create_dir(&dir).unwrap();
    let file = |name: &str, text: &str, mode: u32| {
        let path = dir.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let plain = file("plain", "hello", 0o644);
    let no_interpreter = file("script", "#!/no/such/interpreter\n", 0o755);
    let no_program = file("binary", "no\0program", 0o755);
    let (end, _, _) = test.run(program(&[&file("text", "[[ -n $1 ]] && exit $1", 0o755), "7"])).await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(7)), "as in bash, a text without #! is a script of bash");
    for (command, code, mentions) in [
        ("no-such-program", 127, "no program `no-such-program`"),
        ("/no/such/program", 127, "`/no/such/program` does not exist"),
        (&plain, 126, "not marked as executable"),
        ("/", 126, "a directory"),
        (&no_interpreter, 127, "interpreter"),
        (&no_program, 126, "#!"),
    ] {
        let (end, _, _) = test.run(program(&[command])).await;
        assert_could_not_start(&end, code, mentions);
    }
    for (cwd, mentions) in [("/no/such/dir", "/no/such/dir does not exist"), ("/dev/null", "not a directory")] {
        let (end, _, _) = test.run(Spec { cwd: Some(cwd.to_owned()), ..sh("true") }).await;
        assert_could_not_start(&end, 126, mentions);
    }
    let path = BTreeMap::from([("PATH".to_owned(), format!("/no/such/dir:{}", dir.display()))]);
    let (end, _, _) = test.run(Spec { env: path, ..program(&["plain"]) }).await;
    assert_could_not_start(&end, 126, "files/plain");
}

#[tokio::test]
async fn job_gets_a_defined_environment_and_an_empty_directory() {
    let mut test = TestExecutor::new();
    let env = BTreeMap::from([("GREETING".to_owned(), "hi".to_owned()), ("FLOCKWORK_NODE".to_owned(), "x".to_owned())]);
    let script = "pwd; touch left-over; env | grep -v -e ^PWD= -e ^OLDPWD= -e ^SHLVL= -e ^_= | cut -d= -f1 | sort | xargs; \
                  echo $GREETING $FLOCKWORK_JOB_NAME $FLOCKWORK_ATTEMPT $FLOCKWORK_NODE; echo $FLOCKWORK_TMPDIR; \
                  mktemp";
    let (end, out, _) = test.run(Spec { env, name: Some("a-job".to_owned()), ..sh(script) }).await;
    assert_eq!(end, OK);
    let lines: Vec<_> = out.lines().collect();
    let allowed = BTreeSet::from([
        "FLOCKWORK_ATTEMPT",
        "FLOCKWORK_CACHE_DIR",
        "FLOCKWORK_CHECKPOINT_FILE",
        "PIP_CACHE_DIR",
        "UV_CACHE_DIR",
        "FLOCKWORK_FENCE",
        "FLOCKWORK_JOB_ID",
        "FLOCKWORK_JOB_NAME",
        "FLOCKWORK_NODE",
        "FLOCKWORK_POD",
        "FLOCKWORK_POD_TOKEN",
        "FLOCKWORK_POD_URL",
        "FLOCKWORK_RESULT_FILE",
        "FLOCKWORK_TMPDIR",
        "GREETING",
        "HOME",
        "LANG",
        "LC_ALL",
        "LC_CTYPE",
        "LOGNAME",
        "PATH",
        "PYTHONUNBUFFERED",
        "SHELL",
        "TMPDIR",
        "TRACEPARENT",
        "TZ",
        "USER",
    ]);
    for name in lines[1].split(' ') {
        assert!(allowed.contains(name), "{name}");
    }
    assert_eq!(lines[2], "hi a-job 2 a-node");
    assert_eq!(lines[3], lines[0]);
    assert!(lines[4].starts_with(lines[0]), "{}", lines[4]);
    assert!(!Path::new(lines[0]).join("left-over").exists(), "the next job would find the attempt's files");
}

#[tokio::test]
async fn relative_program_path_starts_at_the_working_directory() {
    let mut test = TestExecutor::new();
    let (end, out, _) = test.run(Spec { cwd: Some("/bin".to_owned()), ..program(&["./echo", "hi"]) }).await;
    assert_eq!((end, out.as_str()), (OK, "hi\n"));
}

#[tokio::test]
async fn umask_and_limits_of_the_spec_are_set() {
    let mut test = TestExecutor::new();
    let limits = BTreeMap::from([(Limit::OpenFiles, 64), (Limit::FileSize, 4_096), (Limit::CoreSize, 0)]);
    let script = "umask; ulimit -n; ulimit -c; head -c 10000 /dev/zero > large; wc -c < large";
    let (end, out, _) = test.run(Spec { umask: Some("027".to_owned()), limits, ..sh(script) }).await;
    assert_eq!((end, out.as_str()), (OK, "0027\n64\n0\n4096\n"));
}

#[tokio::test]
async fn job_runs_as_the_user_of_the_spec() {
    let mut test = TestExecutor::new();
    let of = |user: &str, script: &str| Spec { user: Some(user.to_owned()), ..sh(script) };
    let (end, ..) = test.run(of("surely-nobody-here", "id")).await;
    assert_could_not_start(&end, 126, "there is no user");
    if !rustix::process::geteuid().is_root() {
        skip("in part, because only root can start processes as another user");
        return;
    }
    let script = "id -u; id -g; id -G; echo mine > file && cat file; echo 42 > $FLOCKWORK_RESULT_FILE";
    let (end, out, err) = test.run(of("65534:65533", script)).await;
    assert_eq!((end, out.as_str(), err.as_str()), (OK, "65534\n65533\n65533\nmine\n", ""));
    let (_, out, _) = test.run(of("12345678:9", "echo $HOME:${USER-none}:${LOGNAME-none}")).await;
    assert_eq!(out, "/:none:none\n", "a user without an account does not get the node's HOME and USER");
    let home = tempfile::tempdir().unwrap();
    std::fs::set_permissions(home.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    let cwd = Some(home.path().to_str().unwrap().to_owned());
    let (end, ..) = test.run(Spec { cwd, ..of("65534", "pwd") }).await;
    assert_could_not_start(&end, 126, "`65534` may not enter");
}

#[tokio::test]
async fn process_that_ignores_sigterm_is_killed_after_its_timeout() {
    let mut test = TestExecutor::new();
    let script = "trap 'echo asked' TERM; echo $$; while :; do sleep 1000 & wait; done";
    let key = test.start(1, Spec { stop_grace: Some(Duration::from_secs(2)), ..sh(script) });
    let pid = test.read_number(key).await;
    test.executor.set_timeout(key, Some(Duration::from_millis(1)));
    assert_eq!(test.end().await, PodEnd::Exited(Exit::TimedOut));
    let out = String::from_utf8(test.log(key, Stream::Stdout).await.1).unwrap();
    assert!(out.starts_with(&format!("{pid}\nasked\n")), "{out}");
}

#[test]
fn slow_search_for_processes_does_not_shorten_the_grace_period() {
    const GRACE: Duration = Duration::from_millis(2_500);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let mut test = TestExecutor::with(|config| config.stop_grace = GRACE);
        let key = test.start(1, sh("trap 'sleep 0.2; exit 7' TERM; echo $$; while :; do sleep 0.1; done"));
        test.read_number(key).await;
        // The search before SIGTERM needs the only blocking thread.
        tokio::task::spawn_blocking(|| std::thread::sleep(GRACE));
        test.executor.stop_pod(key);
        assert_eq!(test.end().await, PodEnd::Stopped(Exit::Code(7)));
    });
}

#[tokio::test]
async fn stopped_pod_gets_sigterm_first() {
    let mut test = TestExecutor::with(|config| config.stop_grace = TEST_TIMEOUT);
    let key = test.start(1, sh("trap 'exit 7' TERM; echo $$; sleep 1000 & wait"));
    let pid = test.read_number(key).await;
    test.executor.stop_pod(key);
    assert_eq!(test.end().await, PodEnd::Stopped(Exit::Code(7)));
    assert!(!is_alive(pid));
    test.executor.stop_pod(key);

    // A process that was suspended by SIGSTOP is woken to handle SIGTERM.
    let key = test.start(2, sh("echo $$; exec sleep 1000"));
    let pid = test.read_number(key).await;
    rustix::process::kill_process(Pid::from_raw(pid).unwrap(), Signal::STOP).unwrap();
    test.executor.stop_pod(key);
    assert_eq!(test.end().await, PodEnd::Stopped(Exit::Signal(15)));
}

#[tokio::test]
async fn child_processes_end_with_their_pod() {
    let mut test = TestExecutor::new();
    let key = test.start(1, sh("sh -c \"trap '' TERM HUP; while :; do sleep 100; done\" & echo $!"));
    assert_eq!(test.end().await, OK);
    let (_, out) = test.log(key, Stream::Stdout).await;
    let child: i32 = String::from_utf8(out).unwrap().trim().parse().unwrap();
    assert!(!is_alive(child));
}

/// A script that starts `command` in its own session, reads its pid from the named pipe `pid`, prints it and exits.
fn daemon_script(command: &str) -> String {
    format!("mkfifo pid; setsid {command} & read pid < pid; echo $pid; exit 4")
}

#[tokio::test]
async fn daemon_that_keeps_the_output_open_does_not_delay_the_end() {
    let mut test = TestExecutor::new();
    let (end, out, _) = test.run(sh(&daemon_script("sh -c 'echo $$ > pid; exec sleep 1000'"))).await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(4)));
    wait_until_gone(out.trim().parse().unwrap()).await;
}

#[tokio::test]
async fn end_is_reported_despite_an_unmarked_daemon_with_open_output() {
    let mut test = TestExecutor::new();
    let (end, out, _) = test.run(sh(&daemon_script("env -i /bin/sh -c 'echo $$ > pid; exec /bin/sleep 1000'"))).await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(4)));
    let daemon = Pid::from_raw(out.trim().parse().unwrap()).unwrap();
    rustix::process::kill_process(daemon, Signal::KILL).unwrap();
}

#[tokio::test]
async fn marked_daemon_without_output_is_killed_after_the_end() {
    let mut test = TestExecutor::new();
    let (end, out, _) = test.run(sh(&daemon_script("sh -c 'echo $$ > pid; exec sleep 1000 > /dev/null 2>&1'"))).await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(4)));
    wait_until_gone(out.trim().parse().unwrap()).await;
}

#[tokio::test]
async fn newest_output_is_kept_if_it_exceeds_the_limit() {
    const WRITTEN: u64 = 10_000_000;
    let mut test = TestExecutor::with(|config| config.log_limit_bytes = 1_000_000);
    let key = test.start(1, sh(&format!("seq 1 10000000 | head -c {WRITTEN}; head -c 3000000 /dev/zero >&2")));
    assert_eq!(test.end().await, OK);
    let expected: Vec<u8> = (1..2_000_000).flat_map(|n: u32| format!("{n}\n").into_bytes()).take(10_000_000).collect();
    let (begin, kept) = test.log(key, Stream::Stdout).await;
    assert!((1_000_000..=1_062_500).contains(&kept.len()), "{}", kept.len());
    assert_eq!(begin + kept.len() as u64, WRITTEN);
    assert!(kept == expected[begin as usize..], "the bytes match their offsets");
    let on_disk: u64 = files_below(test.dir.path()).into_iter().map(|file| fs::metadata(file).unwrap().len()).sum();
    assert!(on_disk < 2_200_000, "{on_disk}");

    // After the logs of the job are removed, nothing is left.
    test.executor.sweep(key.job);
    test.close().await;
    let mut left = files_below(test.dir.path());
    left.sort();
    assert_eq!(left, ["boots", "id"].map(|name| test.dir.path().join(name)));
    let unknown = test.executor.read_log(request(key, Stream::Stdout, 0)).await.unwrap_err();
    assert!(unknown.contains("no log"), "{unknown}");
}

fn files_below(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(files_below(&path)) } else { files.push(path) }
    }
    files
}

#[tokio::test]
async fn log_can_be_read_while_it_is_written() {
    let mut test = TestExecutor::new();
    // The script writes each line only after this test has read the previous one. Each line has its own pipe: if one
    // pipe were opened again, its reader could see the end of file from the previous writer.
    let pipes: Vec<_> = (1..=3).map(|n| test.dir.path().join(format!("go.{n}"))).collect();
    assert!(Command::new("mkfifo").args(&pipes).status().unwrap().success());
    let go = test.dir.path().join("go").display().to_string();
    let key = test.start(1, sh(&format!("for n in 1 2 3; do echo $n; read go < {go}.$n; done")));
    let mut received = String::new();
    for (lines_before, pipe) in pipes.into_iter().enumerate() {
        while received.lines().count() <= lines_before {
            let chunk = test.executor.read_log(request(key, Stream::Stdout, received.len() as u64)).await.unwrap();
            assert!(!chunk.end);
            received.push_str(std::str::from_utf8(&chunk.bytes).unwrap());
        }
        tokio::task::spawn_blocking(move || fs::write(pipe, "go\n")).await.unwrap().unwrap();
    }
    let last = test.executor.read_log(request(key, Stream::Stdout, received.len() as u64)).await.unwrap();
    assert_eq!((received.as_str(), last.end, last.bytes.len()), ("1\n2\n3\n", true, 0));
    assert_eq!(test.end().await, OK);
    // A request without a waiting time returns at once.
    let missing = LogRequest { wait_ms: 0, ..request(pod(9, sh("")).key, Stream::Stdout, 0) };
    assert!(test.executor.read_log(missing).await.is_err());
}

#[tokio::test]
async fn binary_input_and_output_are_preserved() {
    let mut test = TestExecutor::new();
    let input: Vec<u8> = (0..=255).cycle().take(300_000).collect();
    let key = test.start(1, Spec { stdin: Some(Stdin(input.clone())), ..program(&["cat"]) });
    assert_eq!(test.end().await, OK);
    assert!(test.log(key, Stream::Stdout).await == (0, input));
    let (end, out, _) = test.run(program(&["cat"])).await;
    assert_eq!((end, out.as_str()), (OK, ""), "a job without input reads the end of file");
}

#[tokio::test]
async fn unread_input_does_not_affect_the_end() {
    let mut test = TestExecutor::new();
    let unread = Some(Stdin(vec![b'x'; 1 << 20]));
    assert_eq!(
        test.run(Spec { stdin: unread.clone(), ..sh("exec <&-; exit 5") }).await.0,
        PodEnd::Exited(Exit::Code(5))
    );
    let stuck = Spec { stdin: unread, timeout: Some(Duration::from_millis(200)), ..program(&["sleep", "1000"]) };
    assert_eq!(test.run(stuck).await.0, PodEnd::Exited(Exit::TimedOut));
}

#[tokio::test]
async fn shutdown_ends_all_pods_and_rejects_new_ones() {
    let mut test = TestExecutor::new();
    for number in 0..8 {
        test.start(number, sh("sleep 1000 & sleep 1000"));
    }
    test.started().await;
    test.close().await;
    assert_eq!(test.executor.pods(), 0);
    test.start(8, sh("true"));
    let mut ended = BTreeSet::new();
    while let Ok(event) = test.events.try_recv() {
        if let PodEvent::Ended { key, end, .. } = event {
            let expected = if key.job == ObjectId(8) {
                matches!(end, PodEnd::NodeCannotStart { .. })
            } else {
                matches!(end, PodEnd::Stopped(_))
            };
            assert!(expected, "{end:?}");
            assert!(ended.insert(key), "{key:?} ended twice");
        }
    }
    assert_eq!(ended.len(), 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_parallel_pods_are_each_reported_once() {
    let mut test = TestExecutor::new();
    for number in 0..200 {
        test.start(number, sh(&format!("echo {number}; exit {}", number % 7)));
    }
    let (mut started, mut ended) = (BTreeSet::new(), BTreeSet::new());
    while ended.len() < 200 {
        match test.next_event().await {
            PodEvent::Started { key, .. } => assert!(started.insert(key)),
            event @ (PodEvent::Reported { .. } | PodEvent::Postponed { .. }) => panic!("{event:?}"),
            PodEvent::Ended { key, end, .. } => {
                assert!(started.contains(&key) && ended.insert(key));
                assert_eq!(end, PodEnd::Exited(Exit::Code((key.job.0 % 7) as i32)));
                assert_eq!(test.log(key, Stream::Stdout).await, (0, format!("{}\n", key.job.0).into_bytes()));
            }
            _ => {}
        }
    }
    test.close().await;
    assert!(test.events.try_recv().is_err());
    assert!(!test.dir.path().join("tmp").exists(), "the work directories are removed");
}

#[tokio::test]
async fn handler_results_are_reported_as_exit_codes() {
    let mut test = executor_with(|handlers| {
        handlers
            .register("greet", async |context| {
                assert_eq!((context.attempt, context.fence), (2, Fence::new(2, NodeId(0xa1))));
                context.stdout.line(format!("hello {}", context.payload.unwrap())).await?;
                Ok(())
            })
            .register("fail", async |_| Err(HandlerError::from("no luck")))
            .register("panic", async |_| panic!("ouch {}", 1));
    });
    let greet = Spec { payload: Some(serde_json::json!({"who": "you"})), ..handler("greet") };
    let (end, out, _) = test.run(greet).await;
    assert_eq!((end, out.as_str()), (OK, "hello {\"who\":\"you\"}\n"));
    let (end, _, err) = test.run(handler("fail")).await;
    assert_eq!((end, err.as_str()), (PodEnd::Exited(Exit::Code(1)), "no luck\n"));
    let (end, _, err) = test.run(handler("panic")).await;
    assert_eq!(end, PodEnd::Exited(Exit::Code(101)));
    assert!(err.ends_with("panicked: ouch 1\n"), "{err}");
    let (end, _, _) = test.run(handler("missing")).await;
    assert_could_not_start(&end, 127, "no handler `missing`");
}

#[tokio::test]
async fn handler_is_cancelled_and_then_aborted() {
    let mut test = executor_with(|handlers| {
        handlers
            .register("polite", async |context| {
                context.stdout.line(1).await?;
                context.cancelled.cancelled().await;
                context.stdout.line("bye").await?;
                Ok(())
            })
            .register("stubborn", async |context| {
                context.stdout.line(1).await?;
                std::future::pending().await
            });
    });
    let key = test.start(1, handler("polite"));
    test.read_number(key).await;
    test.executor.stop_pod(key);
    assert_eq!(test.end().await, PodEnd::Stopped(Exit::Code(0)));
    assert_eq!(test.log(key, Stream::Stdout).await, (0, b"1\nbye\n".to_vec()));

    let key = test.start(2, handler("stubborn"));
    test.read_number(key).await;
    test.executor.stop_pod(key);
    assert_eq!(test.end().await, PodEnd::Stopped(Exit::Signal(9)));

    test.start(3, Spec { timeout: Some(Duration::from_millis(50)), ..handler("stubborn") });
    assert_eq!(test.end().await, PodEnd::Exited(Exit::TimedOut));
}

/// The command that runs this test program in another role. The environment names the role, and `run_in_role` executes
/// it.
fn in_role(role: &str) -> (String, Vec<String>) {
    let this = std::env::current_exe().unwrap().to_str().unwrap().to_owned();
    let words = [&format!("FLOCKWORK_TEST_ROLE={role}"), &this, "run_in_role", "--exact", "--nocapture"];
    ("/usr/bin/env".to_owned(), words.map(str::to_owned).to_vec())
}

fn guard_program() -> GuardProgram {
    let (program, arguments) = in_role("guard");
    GuardProgram::Program(program.into(), arguments.into_iter().map(Into::into).collect())
}

/// Not a test. Runs this program as a guard, or as a node with one pod, if the environment asks for it.
#[test]
fn run_in_role() {
    let guard = match std::env::var("FLOCKWORK_TEST_ROLE").as_deref() {
        Ok("guard") => guard_main(),
        Ok("node") => guard_program(),
        Ok("node-with-awk") => GuardProgram::Awk,
        // `cat` reads the guard's lines and ends no pod.
        Ok("node-alone") => GuardProgram::Program("/bin/cat".into(), Vec::new()),
        _ => return,
    };
    let dir = std::path::PathBuf::from(std::env::var("FLOCKWORK_TEST_DIR").unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let (sender, _events) = PodEvents::channel();
        let config = ExecutorConfig { guard, ..ExecutorConfig::new(&dir, "doomed") };
        let executor = Executor::start(ExecutorStart { config, events: sender, tracker: TaskTracker::new() }).unwrap();
        // A pod with a process in its group and a daemon in another session.
        let script = "setsid sh -c 'echo $$; exec sleep 1000' & echo $$; exec sleep 1000";
        let start = pod(1, sh(script));
        let key = start.key;
        executor.start_pod(start);
        let mut text = String::new();
        while text.lines().count() < 2 || !text.ends_with('\n') {
            let chunk = executor.read_log(request(key, Stream::Stdout, text.len() as u64)).await.unwrap();
            text.push_str(std::str::from_utf8(&chunk.bytes).unwrap());
        }
        // Output is first kept in memory. Waits until it is in a file, so that it survives this process.
        let is_log = |file: &std::path::PathBuf| file.file_name().is_some_and(|name| name == "stdout.0");
        while !files_below(&dir).iter().any(is_log) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        println!("pids: {}", text.split_whitespace().collect::<Vec<_>>().join(" "));
        std::future::pending::<()>().await;
    });
}

/// A node in its own process, with one pod that has two processes.
struct Node {
    process: Child,
    pids: Vec<i32>,
}

impl Node {
    fn start(role: &str, dir: &Path) -> Self {
        let (program, arguments) = in_role(role);
        let mut command = Command::new(program);
        command.args(arguments).env("FLOCKWORK_TEST_DIR", dir).stdout(Stdio::piped()).stdin(Stdio::null());
        let mut process = command.spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let pids = lines.map_while(Result::ok).find_map(|line| Some(line.split_once("pids: ")?.1.to_owned()));
        let pids: Vec<i32> = pids.unwrap().split(' ').map(|pid| pid.parse().unwrap()).collect();
        assert!(pids.len() == 2 && pids.iter().all(|pid| is_alive(*pid)));
        Self { process, pids }
    }

    /// Kills the node with SIGKILL. Returns the pids of its pod.
    fn kill(mut self) -> Vec<i32> {
        self.process.kill().unwrap();
        assert_eq!(self.process.wait().unwrap().signal(), Some(9));
        self.pids
    }

    /// The pid of the node's current guard, if there is one.
    fn guard(&self) -> Option<i32> {
        let node = i32::try_from(self.process.id()).unwrap();
        let children = fs::read_dir(format!("/proc/{node}/task")).unwrap().flatten().flat_map(|thread| {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            children.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<i32>>()
        });
        children.into_iter().find(|child| {
            let environment = fs::read(format!("/proc/{child}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == b"FLOCKWORK_TEST_ROLE=guard")
        })
    }
}

#[tokio::test]
async fn pods_end_when_their_node_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    for pid in Node::start("node", dir.path()).kill() {
        wait_until_gone(pid).await;
    }
}

#[tokio::test]
async fn killed_guard_is_replaced_and_learns_all_pods() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node", dir.path());
    let guard = node.guard().unwrap();
    // The guard ignores SIGTERM. SIGKILL ends it, but not the pods.
    for signal in [Signal::TERM, Signal::KILL] {
        rustix::process::kill_process(Pid::from_raw(guard).unwrap(), signal).unwrap();
    }
    wait_until_gone(guard).await;
    // There is no event for the start of the next guard, so the test polls.
    let replaced = async {
        while node.guard().is_none_or(|next| next == guard) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, replaced).await.unwrap();
    assert!(node.pids.iter().all(|pid| is_alive(*pid)));
    for pid in node.kill() {
        wait_until_gone(pid).await;
    }
}

#[tokio::test]
async fn awk_guard_ends_process_groups() {
    let dir = tempfile::tempdir().unwrap();
    let pids = Node::start("node-with-awk", dir.path()).kill();
    // The process that did not leave its session. The session is read from /proc, because `getsid` cannot return a
    // session from outside of a container, which is shown as 0.
    let stayed = |pid: i32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let session = stat.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(3));
        session != Some(pid.to_string().as_str())
    };
    for pid in pids.into_iter().filter(|pid| stayed(*pid)) {
        wait_until_gone(pid).await;
    }
    assert_eq!(count_leftovers_in(dir.path()).await, 1, "the daemon in another session is left for the next start");
}

#[tokio::test]
async fn next_start_ends_pods_that_the_guard_left() {
    let dir = tempfile::tempdir().unwrap();
    let pids = Node::start("node-alone", dir.path()).kill();
    assert!(pids.iter().all(|pid| is_alive(*pid)), "the pods must still run");
    assert_eq!(count_leftovers_in(dir.path()).await, 1);
    for pid in pids {
        wait_until_gone(pid).await;
    }
    assert!(!dir.path().join("tmp").exists());
    // The attempt's log can still be read.
    let (sender, _events) = PodEvents::channel();
    let config = ExecutorConfig::new(dir.path(), "next");
    let executor = Executor::start(ExecutorStart { config, events: sender, tracker: TaskTracker::new() }).unwrap();
    let chunk = executor.read_log(request(pod(1, sh("")).key, Stream::Stdout, 0)).await.unwrap();
    assert_eq!((chunk.end, chunk.bytes.iter().filter(|byte| **byte == b'\n').count()), (true, 2));
}

/// Starts a node in the directory of a killed one. Returns for how many pods it found leftovers.
async fn count_leftovers_in(dir: &Path) -> usize {
    let (sender, _events) = PodEvents::channel();
    let config = ExecutorConfig::new(dir, "next");
    let executor = Executor::start(ExecutorStart { config, events: sender, tracker: TaskTracker::new() }).unwrap();
    let found = executor.reap_leftovers().await;
    assert!(executor.reap_leftovers().await.is_empty());
    executor.shut_down().await;
    found.len()
}

#[tokio::test]
async fn node_on_a_copied_directory_does_not_kill_pods_of_the_original() {
    let mut original = TestExecutor::new();
    original.start(1, sh("sleep 60"));
    original.started().await;
    let copy = tempfile::tempdir().unwrap();
    let copied = Command::new("cp").arg("-r").arg(original.dir.path()).arg(copy.path().join("pods")).status().unwrap();
    assert!(copied.success());
    assert_eq!(count_leftovers_in(&copy.path().join("pods")).await, 0);
    // The pod still runs, so it is now reported as stopped.
    original.executor.shut_down().await;
    let end = original.end().await;
    assert!(matches!(end, PodEnd::Stopped(_)), "{end:?}");
}

#[tokio::test]
async fn pods_of_a_sequence_run_in_turn_and_keep_their_own_output() {
    let mut node = TestExecutor::new();
    let order = node.dir.path().join("order");
    let task = |number| pod(number, sh(&format!("echo {number}; echo {number} >> {}; exit 3", order.display())));
    let mut waiting: Vec<PodStart> = (1..=9).map(task).collect();
    // On a busy machine, some pods are postponed.
    while !waiting.is_empty() {
        node.executor.start_sequence(waiting.clone());
        let mut unreported = waiting.len();
        while unreported > 0 {
            match node.next_event().await {
                PodEvent::Ended { key, end, .. } => {
                    assert_eq!(end, PodEnd::Exited(Exit::Code(3)));
                    assert_eq!(node.log(key, Stream::Stdout).await.1, format!("{}\n", key.job.0).into_bytes());
                    waiting.retain(|start| start.key != key);
                    unreported -= 1;
                }
                PodEvent::Postponed { .. } => unreported -= 1,
                _ => {}
            }
        }
    }
    assert_eq!(std::fs::read_to_string(order).unwrap().replace('\n', ""), "123456789");
    node.close().await;
}

#[tokio::test]
async fn long_pod_postpones_the_rest_of_its_sequence() {
    let mut node = TestExecutor::new();
    let (long, short) = (pod(1, program(&["sleep", "60"])), pod(2, program(&["true"])));
    node.executor.start_sequence(vec![long.clone(), short.clone()]);
    assert_eq!(node.next_event().await, PodEvent::Postponed { key: short.key });
    node.started().await;
    node.executor.stop_pod(long.key);
    assert_eq!((node.end().await, node.executor.pods()), (PodEnd::Stopped(Exit::Signal(15)), 0));
    node.close().await;
}
