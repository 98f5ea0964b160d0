//! Tests the upgrade from the previous release, and the commands and Python packages of both versions during it.
//!
//! `tests/releases/build.sh` builds that release from the history when a test needs it first.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::cluster::{Cluster, JOB_TIMEOUT, text};
use crate::eventually;
use crate::files::Desk;
use crate::program::{CommandResult, Running, program_at};

/// The only release whose nodes work with those of this version.
pub const PREVIOUS: &str = "0.9.0";

const SECRET: &str = "set before the upgrade";

/// Builds a release unless it is built already, and returns its directory. It is optimized if this test is.
fn release(version: &str) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/build.sh");
    let option = (!cfg!(debug_assertions)).then_some("--optimized");
    let built = Command::new(script).arg(version).args(option).stdin(Stdio::null()).output().unwrap();
    assert!(built.status.success(), "cannot build {version}: {}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8(built.stdout).unwrap().trim_end().into()
}

pub fn program_of(version: &str) -> OsString {
    release(version).join("flockwork").into()
}

/// Copies the binary of a release into `dir`, where an upgrade may replace it.
pub fn installed_copy(version: &str, dir: &Path) -> OsString {
    let installed = dir.join("flockwork");
    // If this process wrote the file, the children of other tests could inherit it, and keep it from being executed.
    assert!(Command::new("cp").arg(program_of(version)).arg(&installed).status().unwrap().success());
    installed.into()
}

/// Returns a binary that passes the check, and fails at its start. So the old one must read what this one hands back.
pub fn failing_binary(dir: &Path) -> String {
    let failing = dir.join("failing");
    let arguments = r#"case $* in *--check-restart*) ;; *) set -- "$@" --inherit-env A=b ;; esac"#;
    std::fs::write(&failing, format!("#!/bin/sh\n{arguments}; exec '{}' \"$@\"", env!("CARGO_BIN_EXE_flockwork")))
        .unwrap();
    failing.display().to_string()
}

/// Returns the version of each member, as the first node knows it.
pub async fn versions(cluster: &Cluster) -> Vec<String> {
    let (_, listed) = cluster.get(0, "/v1/nodes").await;
    listed["nodes"].as_array().unwrap().iter().map(|node| text(&node["version"])).collect()
}

/// A person who still has the command and the Python package of the previous release.
struct OldClient {
    release: PathBuf,
    addresses: String,
    home: TempDir,
}

/// A job, and the output that it must have.
struct Submitted {
    id: String,
    output: String,
}

impl OldClient {
    fn of(cluster: &Cluster) -> Self {
        let addresses: Vec<&str> = cluster.live().into_iter().map(|node| cluster.node(node).http_addr()).collect();
        Self { release: release(PREVIOUS), addresses: addresses.join(","), home: TempDir::new().unwrap() }
    }

    /// Runs a program of the release. An empty token means none.
    async fn run(&self, program: &str, token: &str, arguments: &[&str]) -> CommandResult {
        let mut command = program_at(self.release.join(program).as_os_str(), self.home.path());
        command.current_dir(self.home.path()).env("FLOCKWORK_ADDR", &self.addresses).env("FLOCKWORK_TOKEN", token);
        Running::start(command, arguments).finish().await
    }

    async fn flockwork(&self, arguments: &[&str]) -> String {
        self.run("flockwork", "", arguments).await.success()
    }

    async fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.flockwork(&[&["-o", "json"], arguments].concat()).await).unwrap()
    }

    /// Submits a shell script. Repeats the submit while it gets no answer or too few copies, because a node stops.
    async fn submit(&self, token: &str, key: &str, options: &[&str], script: &str) -> String {
        let arguments = [&["submit", "-o", "id", "--key", key], options, &["--", "sh", "-c", script]].concat();
        eventually("a submit is acknowledged", JOB_TIMEOUT, async || {
            let result = self.run("flockwork", token, &arguments).await;
            if matches!(result.code, Some(5 | 6)) { Err(result.err) } else { Ok(result.success().trim().to_owned()) }
        })
        .await
    }

    /// Sets the secret and the queue, and returns a token: all that [`Self::submit_round`] needs.
    async fn prepare(&self) -> String {
        std::fs::write(self.home.path().join("secret"), SECRET).unwrap();
        let mut shell = program_at("sh".as_ref(), self.home.path());
        shell.current_dir(self.home.path()).env("FLOCKWORK_ADDR", &self.addresses);
        let program = self.release.join("flockwork");
        let set = ["-c", "$0 secret set PASSWORD < secret", program.to_str().unwrap()];
        Running::start(shell, set).finish().await.success();
        self.flockwork(&["queue", "set", "single", "--limit", "1"]).await;
        self.create_token("ana").await
    }

    async fn create_token(&self, name: &str) -> String {
        text(&self.json(&["token", "create", name, "--role", "submit"]).await["login"])
    }

    /// Submits an array, jobs of a queue, jobs that pass a file on, and a job with a token and a secret.
    async fn submit_round(&self, round: usize, token: &str) -> Vec<Submitted> {
        let submit = async |token: &str, name: &str, options: &[&str], script: &str, output: &str| {
            let id = self.submit(token, &format!("{name} {round}"), options, script).await;
            Submitted { id, output: output.to_owned() }
        };
        let (file, content) = (format!("file-{round}"), format!("round {round}\n"));
        std::fs::write(self.home.path().join(&file), &content).unwrap();
        let copies = submit("", "copy", &["--in", &file, "--out", "copy"], "cp file-* copy", "").await;
        // This fails if another job of the queue runs at the same time.
        let alone = format!("flock --nonblock {}/lock sleep 0.1", self.home.path().display());
        vec![
            submit("", "read", &["--files-from", &format!("from={}", copies.id)], "cat from/copy", &content).await,
            copies,
            submit("", "array", &["--array", "1-3", "--parallel", "2"], "sleep 0.5; echo {}", "1\n2\n3\n").await,
            submit("", "first", &["--queue", "single"], &alone, "").await,
            submit("", "second", &["--queue", "single"], &alone, "").await,
            submit(token, "secret", &["--secret", "PASSWORD"], "echo $PASSWORD", &format!("{SECRET}\n")).await,
        ]
    }

    async fn assert_all_succeed(&self, jobs: &[Submitted]) {
        for job in jobs {
            let ended = self.run("flockwork", "", &["wait", "-o", "json", &job.id]).await;
            assert_eq!(ended.code, Some(0), "{ended:?}");
            assert_eq!(self.flockwork(&["logs", &job.id]).await, job.output, "{}", ended.out);
        }
    }

    /// Returns the planned times of the runs of a schedule that have succeeded. Each run prints its own.
    async fn planned_times(&self, schedule: &str) -> Vec<String> {
        let runs = self.flockwork(&["ps", schedule, "--state", "succeeded", "-o", "id"]).await;
        let mut times = Vec::new();
        for run in runs.lines() {
            times.push(self.flockwork(&["logs", run]).await);
        }
        times
    }
}

/// `UPGRADED_NODES=30` makes the cluster a large one. Two processors carry so many nodes only with `--release`.
#[tokio::test]
#[ignore = ".ci/long versions"]
async fn rolling_upgrade_of_a_secure_cluster_under_load_loses_nothing() {
    let nodes = std::env::var("UPGRADED_NODES").map_or(3, |nodes| nodes.parse().unwrap());
    let mut cluster = Cluster::of_program(nodes, &program_of(PREVIOUS), "--slots 8").await;
    let client = OldClient::of(&cluster);
    let token = client.prepare().await;
    let revoked = client.create_token("bob").await;
    client.flockwork(&["token", "revoke", "bob"]).await;
    let schedule = client.submit("", "schedule", &["--every", "2s"], "echo $FLOCKWORK_PLANNED_AT").await;

    // The load goes on until the upgrade has dropped its receiver.
    let (rounds, mut finished_rounds) = watch::channel(0);
    let load = async {
        let mut jobs = Vec::new();
        for round in (0..).take_while(|_| !rounds.is_closed()) {
            let submitted = client.submit_round(round, &token).await;
            // The previous round ends first. So jobs are always under way, and their number stays bounded.
            client.assert_all_succeed(&jobs[jobs.len().saturating_sub(submitted.len())..]).await;
            jobs.extend(submitted);
            rounds.send_replace(round + 1);
        }
        jobs
    };
    let upgrade = async {
        finished_rounds.changed().await.unwrap();
        for node in 0..nodes {
            // Without `drain`, the jobs of the node start again on other nodes. Both ways must work.
            if node % 3 != 1 {
                client.flockwork(&["drain", &cluster.node(node).name]).await;
            }
            cluster.leave(node).await;
            cluster.use_program(node, None);
            cluster.restart(&[node]).await;
            cluster.agree().await;
            let next = *finished_rounds.borrow() + 2;
            finished_rounds.wait_for(|finished| *finished >= next).await.unwrap();
        }
        drop(finished_rounds);
    };
    let (jobs, ()) = tokio::join!(load, upgrade);

    for node in client.json(&["nodes"]).await.as_array().unwrap() {
        assert_eq!(node["version"], env!("CARGO_PKG_VERSION"), "{node}");
    }
    client.assert_all_succeed(&jobs).await;
    client.flockwork(&["fetch", &jobs[1].id]).await;
    assert_eq!(std::fs::read_to_string(client.home.path().join("copy")).unwrap(), "round 0\n");
    let refused = client.run("flockwork", &revoked, &["ps"]).await;
    assert_eq!(refused.code, Some(4), "{refused:?}");

    let newest = async || client.flockwork(&["ps", &schedule, "--state", "succeeded", "-o", "id"]).await;
    let before = newest().await;
    eventually("the schedule goes on", JOB_TIMEOUT, async || {
        if newest().await == before { Err(before.clone()) } else { Ok(()) }
    })
    .await;
    client.flockwork(&["pause", &schedule]).await;
    let times = client.planned_times(&schedule).await;
    assert_eq!(times.iter().collect::<BTreeSet<_>>().len(), times.len(), "a time has two runs: {times:?}");
    cluster.converge().await;
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn command_and_python_package_of_the_previous_release_work_with_new_nodes() {
    const PROGRAM: &str = "
import flockrun

@flockrun.job(retries=1)
def resume():
    if flockrun.load_checkpoint(None) is None:
        flockrun.save_checkpoint('saved')
        raise RuntimeError('the first attempt fails')
    return flockrun.load_checkpoint(None)

with flockrun.Client() as client, flockrun.Executor(client) as executor:
    print(client.run(['tr', 'a-z', 'A-Z'], stdin='hello').stdout)
    print(sum(executor.map(pow, range(10), [2] * 10)), resume.submit().result())
    job = client.submit(['sleep', '3600'], name='slow')
    job.cancel('enough')
    print(job.wait().state, [job.name for job in client.jobs(name='slow')], len(client.nodes()))
";
    release(PREVIOUS);
    let cluster = Cluster::of(2).await;
    let client = OldClient::of(&cluster);
    let token = client.prepare().await;
    client.assert_all_succeed(&client.submit_round(0, &token).await).await;
    assert_eq!(client.flockwork(&["run", "--", "echo", "hi"]).await, "hi\n");
    assert_eq!(client.flockwork(&["parallel", "-k", "echo", ":::", "a", "b"]).await, "a\nb\n");
    // The old command must understand each answer, to print it as a table.
    for line in ["ps", "nodes", "status", "version", "merges", "autoscale", "queue ls", "token ls", "secret ls"]
        .into_iter()
        .chain(["job last", "explain last", "where last", "impact node-1"])
    {
        assert_ne!(client.flockwork(&line.split(' ').collect::<Vec<_>>()).await, "", "{line}");
    }
    let printed = client.run("venv/bin/python", "", &["-c", PROGRAM]).await.success();
    assert_eq!(printed, "HELLO\n285 saved\ncancelled ['slow'] 2\n");
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn command_works_with_nodes_of_the_previous_release() {
    const SCRIPT: &str = r#"
        f() { "$0" "$@"; }
        f run echo run
        mkdir d; echo file >d/a
        f run --in d/a --out b cp d/a b; f fetch last >&2; cat b
        f submit --wait --array 1-2 echo {} >&2; f logs last
        echo d/a | f submit -a - --in {} --wait cat >&2; f logs last
        echo 'steps = { a.run = "echo a", b = { run = "echo flow", after = ["a"] } }' >flow.toml
        f submit -f flow.toml --wait >&2; f logs last
        f parallel -k echo ::: p q
        f submit --name slow sleep 600 >&2; f cancel --name slow --yes >&2; f wait last >&2 || echo "cancelled"
        f retry last >&2; f cancel last >&2
        f submit --every 1day true >&2; f pause last >&2; f resume last >&2; f cancel last >&2
        f queue set q --rate 4/1s; f queue pause q; f queue resume q; f run --queue q echo queue; f queue unset q
        echo secret | f secret set WORD >&2; f run --secret WORD printenv WORD
        f token create ana --role submit >/dev/null
        for line in ps nodes status version merges autoscale services 'queue ls' 'token ls' 'secret ls' 'job last' \
            'explain last' 'where last' 'impact node-1' 'drain node-1' 'undrain node-1' 'nodes -o wide' 'debug last' \
            'ps --all -o wide' invite; do f $line >&2; done
        for name in sinfo sacct; do ln -s "$0" $name; ./$name >&2; done
        f debug | grep -q 'seen by'
        f top --once >&2; f usage >&2; f df >&2
    "#;
    let cluster = Cluster::of_program(2, &program_of(PREVIOUS), "--slots 8").await;
    let home = TempDir::new().unwrap();
    let mut shell = program_at("sh".as_ref(), home.path());
    shell.current_dir(home.path()).env("FLOCKWORK_ADDR", cluster.node(0).http_addr());
    let arguments = ["-exc", SCRIPT, env!("CARGO_BIN_EXE_flockwork")];
    let printed = Running::start(shell, arguments).finish().await.success();
    let expected = "run file 1 2 file flow p q cancelled queue secret ";
    assert_eq!(printed.replace('\n', " "), expected);
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn mixed_cluster_runs_jobs_in_both_directions_and_makes_the_changes_that_all_nodes_know() {
    let mut cluster = Cluster::of_program(2, &program_of(PREVIOUS), "--slots 1").await;
    cluster.leave(0).await;
    cluster.use_program(0, None);
    cluster.restart(&[0]).await;
    cluster.agree().await;
    // Both nodes own some of these jobs, and the priorities make the new node compare them.
    let spec =
        |at: usize| json!({"command": ["true"], "priority": at % 3, "require": {"node": format!("node-{}", at % 2)}});
    let ids = cluster.submit_all(0, &(0..40).map(spec).collect::<Vec<_>>(), true).await;
    assert!(cluster.all_ended(1, &ids).await.iter().all(|job| job["state"] == "succeeded"));
    let id = cluster.submit(0, json!({"command": ["true"], "delay": "1h"})).await;
    for change in [&["update", &id, "--priority", "1"][..], &["pause", &id]] {
        cluster.flockwork(&[0], change).await.success();
    }
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn key_finds_the_job_that_the_previous_release_created() {
    let cluster = Cluster::of(1).await;
    let old = OldClient::of(&cluster);
    let prepare = r#"mkdir -p d/empty a{}; echo 1 >d/f; echo 2 >own; chmod 664 d/f; chmod 600 own; ln -s f d/in; ln -s ../own d/out
        printf 'd/f\n' >files; printf 'a\n\nb\n' >blank
        echo 'steps.a = { run = "echo {}", array.lines = ["a", "b"] }' >flow.toml"#;
    assert!(Command::new("sh").args(["-ec", prepare]).current_dir(old.home.path()).status().unwrap().success());
    let submit = async |program: &str, options: &str| {
        let key = format!("--key={options}");
        let arguments: Vec<&str> = ["submit", &key].into_iter().chain(options.split(' ')).collect();
        old.run(program, "", &arguments).await
    };
    let new = env!("CARGO_BIN_EXE_flockwork");
    let long = TempDir::new().unwrap();
    let long = format!("{} --halt now,fail=1 true", crate::commands::options::long_list(long.path()));
    let with_braces = ["-a files --cwd {} true", "--array 1 --cwd a{} true", "--array 1 --cwd s{} true", &long];
    let others = ["--in d true", "--in own true", "-a files --in {} true", "-a blank true", "-f flow.toml --in d"];
    for options in others.into_iter().chain(with_braces) {
        let id = submit("flockwork", options).await.success();
        assert_eq!(submit(new, options).await.success(), id, "{options}");
    }
    std::fs::write(old.home.path().join("d/f"), "changed").unwrap();
    assert_eq!(submit(new, "--in d true").await.code, Some(4));
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn old_and_new_nodes_hold_capacity_for_each_other() {
    let mut cluster = Cluster::of_program(2, &program_of(PREVIOUS), "--slots 4").await;
    cluster.leave(0).await;
    cluster.use_program(0, None);
    cluster.restart(&[0]).await;
    cluster.agree().await;
    let tasks =
        cluster.flockwork(&[0], &["submit", "--array", "1-9999", "--", "sh", "-c", "sleep 1.$$"]).await.success();
    let large = |at: usize| {
        let mut spec = json!({"command": ["true"], "slots": 4, "priority": 10, "delay": "3s"});
        match at % 3 {
            2 => spec["nodes"] = json!(2),
            node => spec["require"] = json!({"node": format!("node-{node}")}),
        }
        spec
    };
    // With so many jobs, both nodes own some.
    let ids = cluster.submit_all(0, &(0..12).map(large).collect::<Vec<_>>(), false).await;
    for id in ids {
        let has_run = async || {
            Some(cluster.job(0, &id).await)
                .filter(|job| job["state"] != "succeeded")
                .map_or(Ok(()), |job| Err(job.to_string()))
        };
        crate::eventually("the large job has run", crate::seconds(240), has_run).await;
    }
    assert_eq!(cluster.job(0, tasks.trim()).await["state"], "running");
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn mixed_cluster_exchanges_large_files() {
    let mut cluster = Cluster::of_program(2, &program_of(PREVIOUS), "--slots 8").await;
    let round_trip = |node: usize, last: u32| {
        format!("mkdir d; seq {last} > d/a; touch d/b
        flockwork submit --wait --in d --out o --require node=node-{node} -- sh -c 'tac d/a > o'; flockwork fetch last >&2; tac o | cmp - d/a")
    };
    let old = Desk::at(&cluster).shell(&round_trip(0, 900_000)).await.success();
    cluster.leave(0).await;
    cluster.use_program(0, None);
    cluster.restart(&[0]).await;
    cluster.agree().await;
    for node in [0, 1] {
        Desk::at(&cluster).shell(&round_trip(node, 1_000_000 + node as u32)).await.success();
    }
    cluster.kill(1).await;
    assert_eq!(Desk::at(&cluster).shell(&format!("flockwork fetch {old} wc -l < o")).await.success(), "o\n900000\n");
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn jobs_run_on_through_a_failed_upgrade_and_a_good_one() {
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::of_program(2, &installed_copy(PREVIOUS, dir.path()), "--slots 8").await;
    let go = dir.path().join("go");
    let script = "echo before; echo 1 > state; until test -e $0; do sleep 0.1; done; echo after; echo made > out";
    let mut ids = Vec::new();
    for node in ["node-0", "node-1"] {
        let command = json!(["sh", "-c", script, go]);
        let spec = json!({"command": command, "require": {"node": node}, "checkpoint": "state", "files_out": ["out"]});
        let id = cluster.submit(0, spec).await;
        cluster.job_where(0, &id, |job| job["checkpoint"].is_object()).await;
        ids.push(id);
    }

    let failed = cluster.flockwork(&[0], &["upgrade", "--binary", &failing_binary(dir.path())]).await;
    assert!(failed.code != Some(0) && failed.err.contains("runs its old binary again"), "{failed:?}");
    cluster.agree().await;
    assert_eq!(versions(&cluster).await, [PREVIOUS; 2]);

    cluster.flockwork(&[0], &["upgrade"]).await.success();
    cluster.agree().await;
    assert_eq!(versions(&cluster).await, [env!("CARGO_PKG_VERSION"); 2]);
    std::fs::write(&go, "").unwrap();
    for id in ids {
        let job = cluster.ended(0, &id).await;
        assert_eq!(job["attempts"].as_array().unwrap().len(), 1, "{job}");
        assert_eq!(cluster.output(0, &id).await, "before\nafter\n");
        assert_eq!(Desk::at(&cluster).shell(&format!("flockwork fetch {id} >&2; cat out")).await.success(), "made\n");
    }
    cluster.converge().await;
}
