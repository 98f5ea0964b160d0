//! These tests run the example programs on real nodes and check their output.
//!
//! They use `cargo run --example`, as the README does, so they never test an outdated build.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// A local cluster that `flockwork up` has started. Dropping it stops the cluster.
struct Cluster {
    up: Child,
    /// Kept open, so that `up` never writes into a closed pipe.
    _stdout: BufReader<ChildStdout>,
    nodes: Vec<Value>,
    _home: tempfile::TempDir,
}

impl Cluster {
    fn start(nodes: usize) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut up = Command::new(env!("CARGO_BIN_EXE_flockwork"))
            .args(["up", "--nodes", &nodes.to_string(), "--slots", "2", "-o", "json", "--dir"])
            .arg(home.path().join("cluster"))
            .env("HOME", home.path())
            .env("XDG_STATE_HOME", home.path().join("state"))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(up.stdout.take().unwrap());
        let mut line = String::new();
        stdout.read_line(&mut line).unwrap();
        let result: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"));
        Self { up, _stdout: stdout, nodes: result["nodes"].as_array().unwrap().clone(), _home: home }
    }

    fn addresses(&self) -> String {
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node["http_addr"].as_str().unwrap()).collect();
        addresses.join(",")
    }

    /// Kills a node with SIGKILL.
    fn kill(&self, node: usize) {
        let pid = i32::try_from(self.nodes[node]["pid"].as_i64().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let pid = Pid::from_child(&self.up);
        if kill_process(pid, Signal::INT).is_ok() {
            // `up` stops its nodes within its own time limit, so this wait needs none.
            let _ = self.up.wait();
        }
    }
}

fn example(name: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.args(["run", "--quiet", "--example", name, "--"]).args(arguments);
    command.current_dir(env!("CARGO_MANIFEST_DIR")).stdin(Stdio::null());
    command
}

#[track_caller]
fn success(output: &Output) -> String {
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{}\n{stdout}\n{stderr}", output.status);
    stdout.into_owned()
}

#[test]
fn one_node_example_serves_the_debug_endpoint_until_ctrl_c() {
    let mut program = example("one_node", &[]).stdout(Stdio::piped()).spawn().unwrap();
    let mut url = String::new();
    BufReader::new(program.stdout.take().unwrap()).read_line(&mut url).unwrap();
    let answer = Command::new("curl").args(["-fsS", "--noproxy", "*", "--max-time", "60", url.trim()]).output();
    kill_process(Pid::from_child(&program), Signal::INT).unwrap();
    let status = program.wait().unwrap();
    let answer: Value = serde_json::from_str(&success(&answer.unwrap())).unwrap();
    assert!(answer["verdict"]["state"].is_string(), "{answer}");
    assert!(status.success(), "{status}");
}

#[test]
fn embedded_example_counts_primes_on_two_nodes() {
    let result = success(&example("embedded", &["20000"]).output().unwrap());
    assert!(result.ends_with("there are 2262 primes below 20000\n"), "{result}");
}

#[test]
#[ignore = ".ci/run"]
fn cut_and_heal_example_shows_the_verdicts_and_the_jobs_of_both_sides() {
    let (home, binaries) = (tempfile::tempdir().unwrap(), Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap());
    let mut script = Command::new("timeout");
    script.args(["300", concat!(env!("CARGO_MANIFEST_DIR"), "/examples/cut_and_heal.sh")]);
    script.env_clear().env("HOME", home.path()).env("NET", format!("127.41.{}", std::process::id() % 256));
    script.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()));
    let result = success(&script.output().unwrap());
    assert_eq!([r#""split""#, r#""converged""#].map(|state| result.matches(state).count()), [2, 6], "{result}");
    assert!(result.ends_with("from the large side\nfrom the small side\n"), "{result}");
}

#[test]
fn index_lists_every_example() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    let index = std::fs::read_to_string(dir.join("README.md")).unwrap();
    for entry in dir.read_dir().unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_example = name.starts_with(char::is_lowercase);
        assert!(!is_example || index.contains(&format!("]({name})")), "examples/README.md lacks {name}");
    }
}

/// Writes files with different names and sizes, and returns their number.
fn write_tree(root: &Path) -> usize {
    let mut files = 0;
    for folder in ["", "deep/er", "with space"] {
        std::fs::create_dir_all(root.join(folder)).unwrap();
        for (name, size) in [("empty", 0_usize), ("small", 7), ("it's \"quoted\" $HOME", 4_096), ("-n", 70_000)] {
            let content: Vec<u8> = (0..size).map(|at| (at * at % 251) as u8).collect();
            std::fs::write(root.join(folder).join(name), content).unwrap();
            files += 1;
        }
    }
    // The example must not follow this link, which leads back to the root.
    std::os::unix::fs::symlink(root, root.join("deep/loop")).unwrap();
    files
}

#[test]
fn checksum_tree_example_matches_local_checksums() {
    let (tree, cluster) = (tempfile::tempdir().unwrap(), Cluster::start(3));
    let files = write_tree(tree.path());
    let manifest = tree.path().with_extension("sums");
    let (dir, sums) = (tree.path().to_str().unwrap(), manifest.to_str().unwrap());
    let result = success(
        &example("checksum_tree", &[dir, "--addr", &cluster.addresses(), "--manifest", sums]).output().unwrap(),
    );
    assert!(result.contains(&format!("all {files} results are equal")), "{result}");
    let checked = Command::new("sha256sum").args(["--check", "--strict", sums]).output().unwrap();
    std::fs::remove_file(&manifest).unwrap();
    assert_eq!(success(&checked).lines().filter(|line| line.ends_with(": OK")).count(), files);
}

#[test]
fn checksum_tree_example_survives_a_node_death() {
    let (tree, cluster) = (tempfile::tempdir().unwrap(), Cluster::start(3));
    for file in 0..120 {
        std::fs::write(tree.path().join(file.to_string()), vec![file; 300_000]).unwrap();
    }
    let run = example("checksum_tree", &[tree.path().to_str().unwrap(), "--addr", &cluster.addresses()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    cluster.wait_for_the_first_success();
    cluster.kill(2);
    let result = success(&run.wait_with_output().unwrap());
    assert!(result.contains("all 120 results are equal"), "{result}");
}

impl Cluster {
    /// Waits until the first job has succeeded.
    fn wait_for_the_first_success(&self) {
        let first = self.nodes[0]["http_addr"].as_str().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut events = reqwest::get(format!("http://{first}/v1/events")).await.unwrap();
            let mut heard = Vec::new();
            while let Some(chunk) = events.chunk().await.unwrap() {
                heard.extend_from_slice(&chunk);
                if String::from_utf8_lossy(&heard).contains("succeeded") {
                    return;
                }
            }
            panic!("the event stream ended before a job succeeded: {}", String::from_utf8_lossy(&heard));
        });
    }
}

/// Runs a hook for `flockwork autoscale` with fake commands that only write down their arguments. `squeue` lists three
/// jobs. Returns the calls, one a line.
fn hook_calls(script: &str, arguments: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let calls = dir.path().join("calls");
    for (name, output) in [("aws", "4\\n"), ("flockwork", "invite\\n"), ("sbatch", ""), ("squeue", "1\\n2\\n3\\n")] {
        let path = dir.path().join(name);
        let text = format!("#!/bin/sh\nprintf '{output}'\necho {name} \"$@\" >> {}\n", calls.display());
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/autoscale").join(script);
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let state = dir.path().to_str().unwrap();
    let variables = [("PATH", path.as_str()), ("XDG_STATE_HOME", state), ("GROUP", "workers"), ("PERMANENT", "3")];
    success(&Command::new(script).args(arguments).envs(variables).output().unwrap());
    std::fs::read_to_string(calls).unwrap_or_default()
}

#[test]
fn autoscaling_hooks_set_the_number_of_machines() {
    let capacity = "aws autoscaling set-desired-capacity --auto-scaling-group-name workers --desired-capacity 5\n";
    assert!(hook_calls("aws.sh", &["8"]).ends_with(capacity));
    assert!(!hook_calls("aws.sh", &["6"]).contains("set-desired-capacity"), "AWS would end machines with jobs");
    let stop = "aws autoscaling terminate-instance-in-auto-scaling-group --instance-id i-07 \
                --should-decrement-desired-capacity\n";
    assert_eq!(hook_calls("aws.sh", &["7", "i-07"]), stop);
    assert_eq!(hook_calls("aws.sh", &["7", "permanent-1"]), "", "a machine outside of the group stays");

    let calls = hook_calls("slurm.sh", &["8"]);
    let submits = calls.lines().filter(|line| line.starts_with("sbatch "));
    assert_eq!(submits.count(), 2, "three of five nodes exist: {calls}");
    assert!(calls.contains("flockwork node --idle-exit 10m --part-time"), "{calls}");
    assert!(!hook_calls("slurm.sh", &["6"]).contains("sbatch"), "the nodes leave by themselves");
}

/// Tells a reader of the output of `cargo test` about the tests that it has not even built.
#[test]
fn simulator_is_left_to_ci() {
    let command = "cargo stories";
    assert!(include_str!("../../.ci/run").contains(command));
    let line = format!("\nleft out: the simulator: {command}\n");
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
}
