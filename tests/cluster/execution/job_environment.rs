//! Tests of a job's surroundings: working directory, environment, open files, signals, terminal and user.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::cluster::{Cluster, last_attempt};
use crate::files::Desk;
use crate::processes::signal;
use crate::program::{CommandResult, Running, program};
use crate::skip::skip;
use crate::{eventually, seconds};

const FLOCKWORK: &str = env!("CARGO_BIN_EXE_flockwork");

/// A cluster of one node that was started by a shell script.
struct SingleNode {
    _node: Running,
    address: String,
    dir: TempDir,
}

impl SingleNode {
    /// Starts a node by `script`, which must end with `exec ... "$0" "$@"`. All users can enter its directory.
    async fn start(script: &str) -> Self {
        let dir = TempDir::new().unwrap();
        set_mode(dir.path(), 0o755);
        let mut command = Command::new("sh");
        command.args(["-c", script, FLOCKWORK, "node", "--config", "/dev/null", "--output", "json", "--data-dir"]);
        command.arg(dir.path().join("data")).args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        command.env("HOME", dir.path()).current_dir(dir.path()).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut node = Running::start(command, [""; 0]);
        let ready: Value = serde_json::from_str(&node.line().await).unwrap();
        Self { _node: node, address: ready["http_addr"].as_str().unwrap().to_owned(), dir }
    }

    async fn run(&self, arguments: &[&str]) -> CommandResult {
        run_in(self.dir.path(), &self.address, arguments).await
    }
}

/// Runs `flockwork run` in the directory `dir`.
async fn run_in(dir: &Path, address: &str, arguments: &[&str]) -> CommandResult {
    let mut command = program(dir);
    command.env("FLOCKWORK_ADDR", address).current_dir(dir);
    Running::start(command, ["run"].iter().chain(arguments)).finish().await
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

fn write_script(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    set_mode(path, 0o755);
}

fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("in part, because only a node that runs as root can run jobs of other users");
    }
    is_root
}

#[tokio::test]
async fn job_uses_the_directory_and_environment_of_the_submitting_shell() {
    let node = SingleNode::start("exec \"$0\" \"$@\"").await;
    let project = node.dir.path().join("project");
    write_script(&project.join("script.sh"), "cat $1; pwd; echo kept > output");
    std::fs::write(project.join("input"), "read\n").unwrap();
    let ran = run_in(&project, &node.address, &["--", "./script.sh", "input"]).await;
    assert_eq!((ran.err.as_str(), ran.code), ("", Some(0)));
    assert_eq!(ran.out, format!("read\n{}\n", project.canonicalize().unwrap().display()));
    assert_eq!(std::fs::read_to_string(project.join("output")).unwrap(), "kept\n");
    let own = run_in(&project, &node.address, &["--", "sh", "-c", "[ $PWD != $TMPDIR ] && cd $TMPDIR"]).await;
    assert_eq!(own.code, Some(0), "{own:?}");

    // A relative --cwd starts at the directory of the submit. If the user names a directory, it must exist.
    std::fs::create_dir(project.join("sub")).unwrap();
    let ran = run_in(&project, &node.address, &["--cwd", "sub", "--", "../script.sh", "../input"]).await;
    assert!(ran.out.ends_with("/project/sub\n"), "{ran:?}");
    let ran = run_in(&project, &node.address, &["--cwd", "absent", "--", "true"]).await;
    assert!(ran.code == Some(126) && ran.err.contains("/project/absent does not exist on node"), "{ran:?}");

    // An active virtual environment: its programs come first in PATH, and the node's own directories follow.
    let venv = project.join("venv");
    write_script(&venv.join("bin/mytool"), "echo $VIRTUAL_ENV $PYTHONUNBUFFERED; ls -d /");
    let mut shell = program(node.dir.path());
    shell.env("FLOCKWORK_ADDR", &node.address).env("VIRTUAL_ENV", &venv).env("PATH", venv.join("bin"));
    let ran = Running::start(shell, ["run", "--", "mytool"]).finish().await;
    assert_eq!(ran.out, format!("{} 1\n/\n", venv.display()), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn missing_working_directory_is_reported_if_the_job_fails() {
    let cluster = Cluster::of(1).await;
    let spec = |script: &str| {
        let command = ["sh", "-c", script];
        json!({"command": command, "cwd": "/no/such/project", "cwd_optional": true})
    };
    let end = async |spec: Value| {
        let id = cluster.submit(0, spec).await;
        cluster.ended(0, &id).await
    };
    let because = "/no/such/project does not exist on node node-0";
    let job = end(spec("[ $(pwd) = $FLOCKWORK_TMPDIR ]")).await;
    assert!(job["state"] == "succeeded" && last_attempt(&job)["remark"].to_string().contains(because), "{job}");
    let job = end(spec("exit 3")).await;
    let reason = format!("exit code 3 on node-0; note: {because}");
    assert!(job["exit_code"] == 3 && job["reason"].as_str().unwrap().contains(&reason), "{job}");
    assert!(last_attempt(&job)["reason"].as_str().unwrap().starts_with("exit code 3; note: "), "{job}");
    let mut relative = spec("");
    relative["command"] = json!(["./script.sh"]);
    let job = end(relative).await;
    assert!(job["exit_code"] == 127 && job["reason"].as_str().unwrap().contains(because), "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn run_warns_about_lost_files_and_checkpoints() {
    let node = SingleNode::start("exec \"$0\" \"$@\"").await;
    // The directory of the submit does not exist any more, so the job runs in its own temporary directory.
    let gone = "mkdir gone; cd gone; rmdir ../gone; exec \"$0\" run -- sh -c 'mkdir sub; touch a sub/b sub/c'";
    let mut shell = Command::new("sh");
    shell.args(["-c", gone, FLOCKWORK]).env("FLOCKWORK_ADDR", &node.address).env("HOME", node.dir.path());
    shell.current_dir(node.dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let ran = Running::start(shell, [""; 0]).finish().await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(ran.err.contains("3 files") && ran.err.contains("flockwork fetch"), "{ran:?}");

    let ran = node.run(&["--", "sh", "-c", "echo 7 > $FLOCKWORK_CHECKPOINT_FILE; exit 3"]).await;
    assert!(ran.code == Some(3) && ran.err.contains("flockwork pod checkpoint"), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_inherits_no_open_files_or_signal_settings_from_its_node() {
    // Some versions of `env` have no options for signals.
    let start = "umask 000; exec 9< /etc/passwd 8> leaked; trap '' INT USR1
                 signals='--block-signal=USR2 --ignore-signal=CHLD'
                 if env $signals true 2> /dev/null; then exec env $signals \"$0\" \"$@\"; fi
                 exec \"$0\" \"$@\"";
    let node = SingleNode::start(start).await;
    let open =
        node.run(&["--", "sh", "-c", "for fd in 3 4 5 6 7 8 9; do [ -e /proc/$$/fd/$fd ] && echo $fd; done"]).await;
    assert_eq!(open.out, "", "{open:?}");
    let signals = node.run(&["--", "grep", "-E", "Sig(Blk|Ign)", "/proc/self/status"]).await.success();
    for line in signals.lines() {
        let set = u64::from_str_radix(line.split_whitespace().last().unwrap(), 16).unwrap();
        // The C library reserves the signals 32 and 33.
        assert_eq!(set & !(0b11 << 31), 0, "{signals}");
    }
    assert_eq!(node.run(&["--", "sh", "-c", "exit 3"]).await.code, Some(3));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_has_no_terminal_even_if_its_node_has_one() {
    // The program `script` starts a shell with a terminal, and the shell starts the node.
    let begin = |command: &str| format!("exec script --quiet --command \"{command}\" /dev/null");
    let tried = Command::new("sh").args(["-c", &begin(": < /dev/tty && echo has one")]).output().await.unwrap();
    if !String::from_utf8_lossy(&tried.stdout).contains("has one") {
        skip(format!("there is no program `script` that makes a terminal: {tried:?}"));
        return;
    }
    let node = SingleNode::start(&begin("$0 $* 2> /dev/null; true")).await;
    let ran = node.run(&["--", "sh", "-c", "(: < /dev/tty) || echo has none"]).await;
    assert_eq!(ran.out, "has none\n", "{ran:?}");
    // The node is the child of a shell, so it would outlive this test.
    let parent = node.run(&["--", "sh", "-c", "echo $PPID"]).await.success();
    signal(parent.trim().parse().unwrap(), Signal::KILL);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_files_are_private_and_jobs_of_other_users_work() {
    // An earlier version created these directories with access for all users.
    let start = "umask 077; mkdir -p data/pods; chmod 755 data data/pods; umask 000; exec \"$0\" \"$@\"";
    let node = SingleNode::start(start).await;
    node.run(&["--", "echo", "private"]).await.success();
    let passage = if rustix::process::geteuid().is_root() { 0o711 } else { 0o700 };
    let data = node.dir.path().join("data");
    let mut seen = 0;
    let mut paths: Vec<PathBuf> = vec![data.clone()];
    while let Some(path) = paths.pop() {
        let Ok(found) = std::fs::symlink_metadata(&path) else { continue };
        let is_passage = [data.clone(), data.join("pods")].contains(&path);
        let expected = if is_passage {
            passage
        } else if found.is_dir() {
            0o700
        } else {
            0o600
        };
        assert_eq!(found.mode() & 0o777, expected, "{}", path.display());
        if found.is_dir() {
            paths.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        seen += 1;
    }
    assert!(seen > 8, "only {seen} files were checked: the log of a job must be among them");
    if !is_root() {
        return;
    }
    let secret = node.dir.path().join("secret");
    std::fs::create_dir(&secret).unwrap();
    set_mode(&secret, 0o700);
    let script = "id -u; [ $(pwd) = $FLOCKWORK_TMPDIR ] && echo -n 42 > $FLOCKWORK_RESULT_FILE || exit 9";
    let ran = run_in(&secret, &node.address, &["-o", "json", "--user", "65534", "--", "sh", "-c", script]).await;
    let job: Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!((&job["state"], &job["result"]), (&json!("succeeded"), &json!("42")), "{job}");
    let ran = run_in(&secret, &node.address, &["--user", "65534", "--cwd", ".", "--", "true"]).await;
    assert!(ran.code == Some(126) && ran.err.contains("`65534` may not enter"), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_keeps_to_the_amd_gpus_of_its_node() {
    let node = SingleNode::start("ROCR_VISIBLE_DEVICES=2,3 exec \"$0\" \"$@\"").await;
    assert_eq!(node.run(&["--", "printenv", "ROCR_VISIBLE_DEVICES"]).await.success(), "2,3\n");
}

/// Starts a node whose name service has an account that is in no file: `ann`, with the groups 4200 and 4300. The
/// first look-up of `ben`, who has the same ids, fails.
async fn node_with_directory_server() -> (SingleNode, TempDir) {
    let programs = TempDir::new().unwrap();
    let getent = "[ $2 = ben ] && [ ! -e $0.tried ] && : > $0.tried && echo server is down >&2 && exit 1
                  case $2 in ann | ben | 4100) echo 'ann:*:4100:4200::/home/ann:/bin/sh';; *) exit 2;; esac";
    write_script(&programs.path().join("getent"), getent);
    write_script(&programs.path().join("id"), "[ \"$*\" = '-G ann' ] && echo 4200 4300");
    let node = SingleNode::start(&format!("PATH={}:$PATH exec \"$0\" \"$@\"", programs.path().display())).await;
    (node, programs)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_gets_the_groups_of_its_account_from_the_name_service() {
    if !is_root() {
        return skip("only root can start processes as another user");
    }
    let (node, _programs) = node_with_directory_server().await;
    let script = "echo $(/usr/bin/id -u) $(/usr/bin/id -G) $HOME";
    for (user, expected) in [
        ("ann", "4100 4200 4300 /home/ann\n"),
        ("4100", "4100 4200 4300 /home/ann\n"),
        ("4100:7", "4100 7 /home/ann\n"),
        ("4101", "4101 4101 /\n"),
    ] {
        assert_eq!(node.run(&["--user", user, "--", "sh", "-c", script]).await.success(), expected, "{user}");
    }
    let alone = "[ \"$(/usr/bin/id -G)\" = $(/usr/bin/id -u) ]";
    node.run(&["--user", "isolated", "--", "sh", "-c", alone]).await.success();
    let unknown = node.run(&["--user", "eve", "--", "true"]).await;
    assert!(unknown.code == Some(126) && unknown.err.contains("there is no user `eve`"), "{unknown:?}");

    // The node finds the program and the output files with the groups, too.
    let shared = node.dir.path().join("project");
    write_script(&shared.join("work"), "echo done > made");
    std::os::unix::fs::chown(&shared, None, Some(4_300)).unwrap();
    set_mode(&shared, 0o770);
    let path = format!("PATH={}", shared.display());
    let arguments = ["--user", "ann", "--cwd", "project", "--env", &path, "--out", "made", "--", "work"];
    node.run(&arguments).await.success();
    let mut fetch = program(node.dir.path());
    fetch.env("FLOCKWORK_ADDR", &node.address).current_dir(node.dir.path());
    Running::start(fetch, ["fetch", "last"]).finish().await.success();
    assert_eq!(std::fs::read_to_string(node.dir.path().join("made")).unwrap(), "done\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failure_of_the_name_service_is_a_fault_of_the_node() {
    if !is_root() {
        return skip("only root can start processes as another user");
    }
    let (node, _programs) = node_with_directory_server().await;
    let ran = node.run(&["-o", "json", "--user", "ben", "--", "true"]).await;
    let job: Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("succeeded"), &json!("returned")), "{job}");
    assert!(job["attempts"][0]["reason"].as_str().unwrap().contains("server is down"), "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_as_process_1_reaps_orphaned_processes() {
    let unshare = "unshare --pid --fork --mount-proc --kill-child";
    let tried = Command::new("sh").args(["-c", &format!("{unshare} true")]).output().await.unwrap();
    if !tried.status.success() {
        skip(format!("this test cannot make a process namespace: {}", String::from_utf8_lossy(&tried.stderr)));
        return;
    }
    let node = SingleNode::start(&format!("exec {unshare} \"$0\" \"$@\"")).await;
    for code in 0..20 {
        let script = format!("(sleep 0.01 &); (sleep 0.0{code} &); exit {code}");
        assert_eq!(node.run(&["--", "sh", "-c", &script]).await.code, Some(code), "wrong exit code");
    }
    eventually("every process that has ended is reaped", seconds(20), async || {
        let zombies = node.run(&["--", "sh", "-c", "cat /proc/[0-9]*/status | grep -c '^State:.Z'"]).await;
        if zombies.out == "0\n" { Ok(()) } else { Err(format!("{zombies:?}")) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_names_an_empty_directory_also_after_a_success() {
    let cluster = Cluster::of(1).await;
    let desk = crate::files::Desk::at(&cluster);
    let spec = json!({"command": ["find", "."], "cwd": "/no/such/project", "cwd_optional": true});
    let mut array = spec.clone();
    array["array"] = json!({"range": "1-3"});
    array["cwd"] = json!("/no/other/project");
    for spec in [spec, array] {
        let waited = desk.shell(&format!("echo '{spec}' | flockwork submit --wait -f - 2>&1")).await.success();
        assert!(!waited.contains("warning"), "{waited}");
        let said = desk.shell("flockwork job last 2>&1").await.success();
        assert!(said.contains("on node node-0, so the job ran in an empty directory"), "{said}");
    }
    let said = desk.shell("flockwork submit --cron '30 4 * * *' --time-zone Europe/Berlin true").await.err;
    assert!(said.contains(" 04:30:00 Europe/Berlin") && said.contains("--require node=NAME"), "{said}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn step_of_a_step_passes_a_hold_that_waits_for_their_driver() {
    let cluster = Cluster::of(2).await;
    let script = r#"run="$(command -v flockwork) run --addr $FLOCKWORK_ADDR"; here='--require node=node-0'; mkfifo up go
        driver=$(flockwork submit $here -- sh -c "echo >up; cat go; $run --require node=node-1 -- $run $here -- true")
        cat up; slots=$(flockwork nodes -o jsonl | grep -o '"slots":{[^}]*' | grep -o '"total":[0-9]*' | sed 's/.*://;q')
        large=$(flockwork submit $here --slots $slots -- true)
        until small=$(flockwork submit $here -- true); sleep 1; flockwork explain $small | grep 'holds idle'; do :; done
        echo >go; flockwork wait $driver $large $small"#;
    Desk::at(&cluster).shell(script).await.success();
}
