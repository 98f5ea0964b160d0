//! Tests that a job which has lost a process to the OOM killer is no success, and that other jobs are not blamed.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::harness::small_machine::{SmallMachine, node_behind};
use crate::skip::skip;
use crate::{eventually, seconds};

const NEEDS_CGROUP: &str = "this test needs a cgroup with a limit of memory";
const NEEDS_LIMITS: &str = "this node cannot enforce limits";

/// A pipeline that exits with 0 in any case, but prints `whole` only if it could keep so many megabytes for a second.
fn pipeline(megabytes: u32) -> String {
    format!("perl -e '$x = 1; $x x= {megabytes}e6; sleep 1; print qq(whole\\n)' | cat")
}

async fn enforces_limits(cluster: &Cluster) -> bool {
    cluster.get(0, "/v1/nodes").await.1.to_string().contains("enforced")
}

async fn run(cluster: &Cluster, spec: Value) -> Value {
    let id = cluster.submit(0, spec).await;
    cluster.ended(0, &id).await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn killed_pipelines_start_again_until_all_results_are_whole() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("setpriv --bounding-set -all").await;
    for (name, options) in [("plain", &[][..]), ("bundled", &["--tasks-per-job", "2"][..])] {
        let script = format!("{} > {}/{name}.{{}}", pipeline(170), dir.path().display());
        let submit = [&["submit", "--array", "1-10", "--wait"][..], options, &["--", "sh", "-c", &script]].concat();
        let result = cluster.flockwork(&[0], &submit).await;
        assert!(result.code == Some(0) && result.err.contains("ran out of memory"), "{result:?}");
        for task in 1..=10 {
            let written = fs::read_to_string(dir.path().join(format!("{name}.{task}"))).unwrap();
            assert_eq!(written, "whole\n", "{name}.{task}");
        }
    }
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn victim_fails_and_saves_nothing_while_its_neighbour_succeeds() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("").await;
    let go = dir.path().join("go");
    let waiting = format!("echo up; until [ -e {} ]; do sleep .1; done", go.display());
    let mut neighbour = cluster.begin(&[0], &["run", "--", "sh", "-c", &waiting]);
    assert_eq!(neighbour.line().await.trim(), "up");
    let save = format!("echo cut | {} pod checkpoint - || echo refused", env!("CARGO_BIN_EXE_flockwork"));
    let script = format!("{}; {save}", pipeline(900));
    let victim = cluster.flockwork(&[0], &["run", "--lost-limit", "0", "--", "sh", "-c", &script]).await;
    assert_eq!((victim.code, victim.out.as_str()), (Some(137), "refused\n"), "{victim:?}");
    assert!(victim.err.contains("out of memory") && victim.err.contains("no machine is large enough"), "{victim:?}");
    fs::write(go, "").unwrap();
    let neighbour = neighbour.finish().await;
    assert!(neighbour.code == Some(0) && !neighbour.err.contains("kernel"), "{neighbour:?}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn kill_of_a_detached_process_fails_its_job() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, _dir) = machine.node("").await;
    // The first keeps only the job's process group, and the second only its marker.
    for detach in ["env -u FLOCKWORK_POD nohup", "setsid"] {
        let start = format!("{detach} perl -e 'sleep 1; $x = 1; $x x= 900e6' >/dev/null 2>&1 & echo $!");
        let script = format!("p=$({start}); while grep -qs ^VmRSS /proc/$p/status; do sleep .1; done");
        let victim = cluster.flockwork(&[0], &["run", "--lost-limit", "0", "--", "sh", "-c", &script]).await;
        assert!(victim.code == Some(137) && victim.err.contains("out of memory"), "{detach}: {victim:?}");
    }
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unexplained_kill_makes_only_a_job_with_child_processes_incomplete() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("").await;
    let go = dir.path().join("go");
    let program = format!("perl -e '$| = 1; sleep 1; print qq(up\\n); sleep 1 until -e q({})'", go.display());
    let mut pipeline = cluster.begin(&[0], &["run", "--", "sh", "-c", &format!("{program} | cat")]);
    let mut single = cluster.begin(&[0], &["run", "--", "sh", "-c", &format!("exec {program}")]);
    assert_eq!((pipeline.line().await.trim(), single.line().await.trim()), ("up", "up"));
    // With the score of the jobs, the other program is the one that dies, and the node cannot tell that from a small child.
    machine.run("echo 1000 >/proc/self/oom_score_adj; exec perl -e '$x = 1; $x x= 900e6'").await;
    // The node has looked at the counter by the end of this job.
    cluster.flockwork(&[0], &["run", "--", "false"]).await;
    fs::write(go, "").unwrap();
    for (job, code) in [(pipeline, 125), (single, 0)] {
        let ended = job.finish().await;
        assert!(ended.code == Some(code) && ended.err.contains("killed an unknown process"), "{ended:?}");
    }
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn victim_of_its_own_limit_is_not_reused() {
    let cluster = Cluster::of(1).await;
    if !enforces_limits(&cluster).await {
        return skip(NEEDS_LIMITS);
    }
    let script = pipeline(150);
    let run = async |memory: &str| {
        cluster.flockwork(&[0], &["run", "--own-dir", "--cache", "--mem", memory, "--", "sh", "-c", &script]).await
    };
    let cut = run("60MiB").await;
    assert!(cut.code == Some(137) && cut.err.contains("reached its limit of 60MiB"), "{cut:?}");
    assert!(cut.err.contains("--mem 120MiB"), "{cut:?}");
    assert_eq!(run("400MiB").await.success(), "whole\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_cache_is_neither_peak_memory_nor_the_cause_of_a_kill() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("").await;
    if !enforces_limits(&cluster).await {
        return skip(NEEDS_LIMITS);
    }
    let write = format!("head -c 450M /dev/zero > {0}/file; rm {0}/file", env!("CARGO_TARGET_TMPDIR"));
    let job = run(&cluster, json!({"command": ["sh", "-c", write], "cpus": 1})).await;
    let peak = job["attempts"][0]["usage"]["peak_memory_bytes"].as_u64().unwrap_or(0);
    assert!(job["state"] == "succeeded" && peak < 50 << 20, "{job}");

    let go = dir.path().join("go");
    let script = format!("{write}; echo written; until [ -e {} ]; do sleep .1; done; {}", go.display(), pipeline(240));
    let mut victim = cluster.begin(&[0], &["run", "--mem", "260MiB", "--lost-limit", "0", "--", "sh", "-c", &script]);
    assert_eq!(victim.line().await.trim(), "written");
    // Files in memory belong to no process, so the kernel cannot free them.
    let filler = tempfile::tempdir_in("/dev/shm").unwrap();
    run(&cluster, json!({"command": ["sh", "-c", format!("head -c 400M /dev/zero > {}/f", filler.path().display())]}))
        .await;
    fs::write(go, "").unwrap();
    let victim = victim.finish().await;
    assert!(victim.err.contains("out of memory") && !victim.err.contains("reached its limit"), "{victim:?}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn advice_is_above_the_use_of_a_job_without_a_cgroup() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    // The node sees neither its limit nor a counter of its own, and cannot make groups.
    let hide = "unshare --mount sh -c 'umount -l -a -t cgroup,cgroup2; exec \"$@\"' sh";
    let (mut cluster, _dir) = machine.node(hide).await;
    let script = "perl -e 'for (1..90) { push @all, 1 x 1e7; select undef, undef, undef, .02 }' | cat";
    let said = cluster.flockwork(&[0], &["run", "--mem", "50MiB", "--", "sh", "-c", script]).await.err;
    let advice = said.split_once(" --mem ").map(|(_, size)| size.trim()).expect(&said);
    let advice: flockwork_model::resources::Memory = advice.parse().unwrap();
    assert!(said.contains("out of memory") && advice.bytes > 400 << 20, "{said}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn kill_in_a_foreign_group_is_blamed_on_no_job() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut foreign, _dir) = machine.node("").await;
    let (mut cluster, dir) =
        node_behind("exec unshare --mount sh -c 'umount -l -a -t cgroup,cgroup2; exec \"$@\"' sh").await;
    let go = dir.path().join("go");
    let script =
        format!("perl -e '$| = 1; $x = 1; $x x= 50e6; print qq(up\\n); sleep 1 until -e q({})' | cat", go.display());
    let mut job = cluster.begin(&[0], &["run", "--", "sh", "-c", &format!("{script}; exit 3")]);
    assert_eq!(job.line().await.trim(), "up");
    assert_eq!(foreign.flockwork(&[0], &["run", "--", "sh", "-c", &pipeline(900)]).await.code, Some(137));
    // The node has looked at the counter by the end of this job.
    cluster.flockwork(&[0], &["run", "--", "false"]).await;
    fs::write(go, "").unwrap();
    let job = job.finish().await;
    assert!(job.code == Some(3) && !job.err.contains("kernel"), "{job:?}");
    foreign.leave(0).await;
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn victim_that_hangs_is_killed_unless_it_is_a_service() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("").await;
    let killed = dir.path().join("killed");
    let command = json!(["sh", "-c", format!("{}; touch {}; sleep 600", pipeline(900), killed.display())]);
    let service = cluster.submit(0, json!({"command": command, "restart": true})).await;
    eventually("the service has lost a process", seconds(60), async || {
        killed.exists().then_some(()).ok_or(String::new())
    })
    .await;
    let id = cluster.submit(0, json!({"command": command, "lost_limit": 0})).await;
    let job = eventually("the victim is killed", seconds(150), async || {
        Some(cluster.job(0, &id).await).filter(|job| job["state"] == "failed").ok_or(String::new())
    })
    .await;
    assert!(job["reason"].to_string().contains("no CPU for a minute"), "{job}");
    let service = cluster.job(0, &service).await;
    assert!(service["state"] == "running" && service["attempts"][1].is_null(), "{service}");
    cluster.leave(0).await;
}
