//! Runs every example of the `--help` texts in bash, with a cluster of five nodes.
//!
//! - Programs such as `flac` and files such as `data.csv` are replaced by small substitutes.
//! - Commands that start nodes are only parsed here. `tests/cluster` runs them.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests read the system clock, and a panic is a test failure"
)]

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flockwork_model::id::ObjectId;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_flockwork");

/// Programs that examples run by name, and files that they run or read in the current directory.
const PROGRAMS: &[&str] = &["make", "flac", "curl"];
const SCRIPTS: &[&str] =
    &["job.sh", "nightly.sh", "flaky.sh", "train", "index", "sim", "backup", "migrate", "import", "deploy", "report"];
const FILES: &[(&str, &str)] = &[
    ("data.csv", "b,2\na,1\n"),
    ("urls.txt", "https://a.example/1\nhttps://a.example/2\n"),
    ("specs.ndjson", "{\"command\": [\"true\"]}\n{\"command\": [\"true\"]}\n"),
    ("flow.toml", "[steps.one]\nrun = \"true\"\n[steps.two]\nrun = \"true\"\nafter = [\"one\"]\n"),
    ("a b.wav", "sound"),
    ("password.txt", "geheim\n"),
    ("notes.txt", "three words here"),
    (".flockworkignore", "bin\nnode-5\npassword.txt\n"),
];

/// The beginnings of job ids that examples use.
const NAMED_JOBS: &[&str] = &["3f2a", "90bc"];

/// The shell code before each example. It replaces commands that run until they are stopped: they are only parsed.
const PREAMBLE: &str = "
flockwork() {
  case \"$1 $*\" in
    add\\ *|exec\\ *) # --help must stand before `--`
      local words=(); for word; do [[ $word == -- ]] && break; words+=(\"$word\"); done
      command flockwork \"${words[@]}\" --help >/dev/null ;;
    upgrade\\ *|port-forward\\ *|up\\ *|down\\ *|demo\\ *|events\\ *|traces\\ *|login\\ *|curl-config\\ *|*--watch*|autoscale*--hook*)
      command flockwork \"$@\" --help >/dev/null ;;
    uninstall\\ *|console\\ *) command flockwork \"$@\" --help >/dev/null ;;
    node\\ *) shift; command flockwork config show \"$@\" >/dev/null ;;
    *) command flockwork \"$@\" ;;
  esac
}
source() { cat \"${1:-/dev/stdin}\" >/dev/null; }  # completion scripts of other shells
set -eo pipefail
";

fn help(command: &str, columns: &str) -> String {
    let mut program = Command::new(PROGRAM);
    let output = program.args(command.split_whitespace()).arg("--help").env("COLUMNS", columns).output().unwrap();
    assert!(output.status.success(), "{command} --help failed");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns all commands that the program lists. The empty one is the program itself.
fn all_commands() -> Vec<String> {
    let text = help("", "100");
    let listed = text.lines().skip_while(|line| *line != "Get a cluster:").take_while(|line| *line != "Options:");
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next().filter(|name| !name.is_empty()));
    let mut commands = vec![String::new()];
    commands.extend(names.filter(|name| *name != "help").map(|name| match name {
        "config" => "config show".to_owned(),
        name => name.to_owned(),
    }));
    assert!(commands.len() > 50, "{commands:?}");
    commands
}

/// Returns the examples of a command. An example can have several lines.
fn examples(command: &str) -> Vec<String> {
    let text = help(command, "100");
    let lines = text.lines().skip_while(|line| !line.starts_with("Examples")).skip(1);
    let mut examples: Vec<String> = Vec::new();
    for line in lines.take_while(|line| line.starts_with("  ")) {
        match examples.last_mut() {
            Some(begun) if begun.ends_with('\\') => *begun = format!("{begun}\n{line}"),
            _ => examples.push(line.trim_start().to_owned()),
        }
    }
    assert!(!examples.is_empty(), "{command} --help has no examples:\n{text}");
    examples
}

/// A cluster that `flockwork up` runs, one more node with a label, and a home directory.
struct TestCluster {
    home: tempfile::TempDir,
    up: Child,
    nodes: Vec<Value>,
    node_with_label: Child,
}

impl TestCluster {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let path = home.path();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::create_dir(path.join("bin")).unwrap();
        std::os::unix::fs::symlink(PROGRAM, path.join("bin/flockwork")).unwrap();
        let programs = PROGRAMS.iter().map(|name| path.join("bin").join(name));
        for script in programs.chain(SCRIPTS.iter().map(|name| path.join(name))) {
            std::fs::write(&script, "#!/bin/sh\necho \"$0 $*\"\n").unwrap();
            std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        for (name, content) in FILES {
            std::fs::write(path.join(name), content).unwrap();
        }
        let (mut up, nodes) =
            started(path, &["up", "--nodes", "4", "--slots", "4", "--enable-fault-injection", "-o", "json"]);
        let nodes = nodes["nodes"].as_array().unwrap().clone();
        let seed = nodes[0]["cluster_addr"].as_str().unwrap();
        let local = ["--profile", "local", "--cluster", "local", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
        let labelled = ["--name", "node-5", "--label", "disk=ssd", "--enable-fault-injection", "--seed", seed];
        let data = path.join("node-5");
        let arguments = [&["node", "-o", "json", "--data-dir", data.to_str().unwrap()][..], &local, &labelled].concat();
        let (node_with_label, _) = match std::panic::catch_unwind(|| started(path, &arguments)) {
            Ok(node) => node,
            Err(panic) => {
                stop(&mut up);
                std::panic::resume_unwind(panic)
            }
        };
        Self { home, up, nodes, node_with_label }
    }

    fn run(&self, script: &str) -> std::process::Output {
        let mut bash = command(self.home.path(), "bash");
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node["http_addr"].as_str().unwrap()).collect();
        let output = bash.args(["-c", script]).env("FLOCKWORK_ADDR", addresses.join(",")).output();
        output.unwrap()
    }

    #[track_caller]
    fn succeed(&self, script: &str) {
        let output = self.run(script);
        assert!(output.status.success(), "{script}\n{output:?}");
    }

    /// Repeats a command until it succeeds. The nodes need a moment to agree.
    #[track_caller]
    fn await_success(&self, script: &str) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !self.run(script).status.success() {
            assert!(Instant::now() < deadline, "timeout: {script}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        stop(&mut self.node_with_label);
        stop(&mut self.up);
    }
}

fn stop(child: &mut Child) {
    if kill_process(Pid::from_child(child), Signal::TERM).is_ok() {
        // The program ends its nodes and jobs within its own timeout.
        let _ = child.wait();
    }
}

/// Returns a command that runs in the home directory, without the settings of this shell.
fn command(home: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLOCKWORK_") || name.starts_with("XDG_")) {
        command.env_remove(name);
    }
    let path = format!("{}:{}", home.join("bin").display(), std::env::var("PATH").unwrap());
    command.env("HOME", home).env("PATH", path).current_dir(home).stdin(Stdio::null());
    command
}

/// Starts a program, and reads the line of JSON that it prints when it is ready.
fn started(home: &Path, arguments: &[&str]) -> (Child, Value) {
    let mut child =
        command(home, PROGRAM).args(arguments).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut line = String::new();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    stdout.read_line(&mut line).unwrap();
    // The pipe stays open, because the program may write more.
    child.stdout = Some(stdout.into_inner());
    match serde_json::from_str(&line) {
        Ok(announcement) => (child, announcement),
        Err(error) => {
            stop(&mut child);
            panic!("{arguments:?}: {error}: {line:?}");
        }
    }
}

/// Returns an idempotency key whose job id has this beginning.
fn key_for(beginning: &str) -> String {
    let begins = |key: &String| {
        ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), &[0; 32]).to_string().starts_with(beginning)
    };
    (0_u64..).map(|number| format!("key-{number}")).find(begins).unwrap()
}

#[test]
#[ignore = ".ci/run"]
fn every_example_succeeds() {
    let cluster = TestCluster::start();
    let here = cluster.nodes[0]["http_addr"].as_str().unwrap();
    for beginning in NAMED_JOBS {
        cluster.succeed(&format!("flockwork submit --key {} --wait -- echo named", key_for(beginning)));
    }
    let mut commands = all_commands();
    // These come last, because other examples use the nodes that they remove.
    commands.sort_by_key(|command| ["forget", "revoke"].iter().position(|last| last == command));
    let mut failures = Vec::new();
    for command in &commands {
        if command == "forget" {
            let pid = i32::try_from(cluster.nodes[1]["pid"].as_i64().unwrap()).unwrap();
            kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
            cluster.await_success("flockwork nodes -o jsonl | grep node-2 | grep -q '\"state\":\"down\"'");
        }
        for example in examples(command) {
            // Earlier examples have moved copies, and these commands need nodes that agree.
            if ["export", "import"].contains(&command.as_str()) {
                cluster.await_success("flockwork debug");
            }
            // `last` must be a job that has succeeded.
            cluster.succeed(match command.as_str() {
                "fetch" => "flockwork run --out plots -- sh -c 'mkdir -p plots && echo > plots/a.png'",
                "import" => "flockwork export jobs.backup",
                "pause" | "resume" | "trigger" => "flockwork submit --every 1h -- true",
                "update" => "flockwork submit --hold -- true",
                _ => "flockwork run -- true",
            });
            let example = example.replace("127.0.0.1:7080", here).replace("127.0.0.1:40001", here);
            if command == "debug" {
                cluster.await_success("flockwork debug");
            }
            let script = match command.as_str() {
                "pod" => format!("echo 1 > state.json\n{example}"),
                // A schedule ends only if it is cancelled.
                "submit" if example.contains("--cron") => format!("{PREAMBLE}{example}\nflockwork cancel last"),
                // The submitted job must succeed, too.
                "" | "submit" => format!("{PREAMBLE}{example}\nflockwork wait --timeout 1m last"),
                _ => format!("{PREAMBLE}{example}"),
            };
            let output = match command.as_str() {
                "pod" => cluster.run(&format!("flockwork run -- bash -c '{}'", script.replace('\'', "'\\''"))),
                _ => cluster.run(&script),
            };
            // During a network partition, a job may be stored on fewer nodes than requested.
            let is_less_durable = output.status.code() == Some(6) && ["cut", "heal"].contains(&command.as_str());
            if !output.status.success() && !is_less_durable {
                let stderr = String::from_utf8_lossy(&output.stderr);
                failures.push(format!("{command}: {example}\n{}: {stderr}", output.status));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn help_fits_a_terminal_of_80_columns() {
    for command in all_commands() {
        let (narrow, wide) = (help(&command, "80"), help(&command, "100"));
        for line in narrow.lines() {
            assert!(line.chars().count() <= 80, "{command} --help: {line}");
        }
        let block = |text: &str| text[text.find("Examples").unwrap()..].split("\n\n").next().unwrap().to_owned();
        assert_eq!(block(&narrow), block(&wide), "an example of {command} is wrapped");
        // A paragraph that is wrapped in the source has short lines on a wide terminal too. Tables are indented.
        let after = wide[wide.find("Examples").unwrap()..].split("\n\n").skip(1);
        for paragraph in after {
            let lines: Vec<&str> = paragraph.lines().collect();
            for pair in lines.windows(2) {
                let next = pair[1].split(' ').next().unwrap_or_default();
                let fits = pair[0].chars().count() + 1 + next.chars().count() <= 100;
                let is_table = pair[1].starts_with("  ");
                assert!(is_table || !fits, "{command} --help is wrapped in the source after: {}", pair[0]);
            }
        }
    }
}

#[test]
fn short_help_fits_a_small_terminal_and_is_a_part_of_the_long_one() {
    for command in ["", "submit", "run", "node"] {
        let output = Command::new(PROGRAM).args(command.split_whitespace()).arg("-h").output().unwrap();
        let (short, long) = (String::from_utf8(output.stdout).unwrap(), help(command, "100"));
        assert!(output.status.success() && (20..=40).contains(&short.lines().count()), "{short}");
        assert!(short.lines().all(|line| line.chars().count() <= 80), "{short}");
        let mut is_example = false;
        for line in short.lines() {
            let entry = line.trim_start();
            if entry == line {
                is_example = line == "Examples:";
                continue;
            }
            let name = entry.split("  ").next().unwrap().split(" <").next().unwrap();
            let expected = if is_example { entry } else { name };
            let is_listed = |other: &str| format!("{other} ").trim_start().starts_with(&format!("{expected} "));
            assert!(long.lines().any(is_listed), "{command} --help lacks {expected}");
        }
    }
}
