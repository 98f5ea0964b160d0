//! Tests that a node comes before its jobs, for the CPUs, the disk and the OOM killer.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, geteuid, getpriority_process};

use crate::cluster::Cluster;
use crate::harness::small_machine::{SmallMachine, node_behind};
use crate::processes::{long_sleep, wait_for_one};
use crate::skip::skip;
use crate::{eventually, seconds};

fn nice_of(process: u32) -> i32 {
    getpriority_process(Pid::from_raw(process.cast_signed())).unwrap()
}

fn oom_score_of(process: u32) -> i32 {
    fs::read_to_string(format!("/proc/{process}/oom_score_adj")).unwrap().trim().parse().unwrap()
}

/// Starts a job that runs `script` beside a sleeping child, and returns that child.
async fn start_job(cluster: &Cluster, script: &str) -> u32 {
    let sleep = long_sleep();
    cluster.shell(0, &format!("sleep {sleep} & {script} wait")).await;
    wait_for_one(&sleep, seconds(60)).await
}

/// Crowds the one CPU of a node. Returns the nice values of the node, the busy job, an idle job and a later job.
async fn nice_values_under_load(wrapper: &str) -> Option<[i32; 4]> {
    if !geteuid().is_root() || nice_of(std::process::id()) != 0 {
        skip("this test needs root, and the nice value 0");
        return None;
    }
    let prefix = format!("exec taskset -c {} {wrapper}", rustix::thread::sched_getcpu());
    let (cluster, _dir) = node_behind(&prefix).await;
    let idle = start_job(&cluster, "").await;
    assert_eq!([cluster.pid(0), idle].map(nice_of), [0, 0]);
    let busy = start_job(&cluster, "for n in $(seq 24); do while :; do :; done & done;").await;
    eventually("the node acts", seconds(60), async || {
        cluster.get(0, "/v1/nodes").await;
        let log = cluster.node(0).log();
        if log.contains("the threads of jobs delay this node") { Ok(()) } else { Err(log) }
    })
    .await;
    let values = [cluster.pid(0), busy, idle].map(nice_of);
    let group = rustix::process::getpgid(Pid::from_raw(busy.cast_signed())).unwrap();
    rustix::process::kill_process_group(group, rustix::process::Signal::STOP).unwrap();
    Some([values[0], values[1], values[2], nice_of(start_job(&cluster, "").await)])
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn delayed_node_raises_only_its_own_priority() {
    if Command::new("nice").args(["-n", "-15", "nice"]).output().unwrap().stdout != b"-15\n" {
        return skip("this test needs CAP_SYS_NICE");
    }
    let Some(values) = nice_values_under_load("").await else { return };
    assert_eq!(values, [-15, 0, 0, 0]);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn delayed_node_without_privileges_lowers_only_the_busy_job() {
    let Some(values) = nice_values_under_load("setpriv --bounding-set -sys_nice").await else { return };
    assert_eq!(values, [0, 15, 0, 0]);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_come_after_the_node_for_the_disk_and_the_oom_killer() {
    let cluster = Cluster::of(1).await;
    let node = cluster.pid(0);
    let child = start_job(&cluster, "").await;
    eventually("the child has a higher OOM score", seconds(30), async || {
        let scores = [node, child].map(oom_score_of);
        if scores[0] < scores[1] { Ok(()) } else { Err(format!("{scores:?}")) }
    })
    .await;
    let io_priorities = |process: u32| {
        let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap().map(|thread| thread.unwrap().file_name());
        String::from_utf8(Command::new("ionice").arg("-p").args(threads).output().unwrap().stdout).unwrap()
    };
    assert_eq!([node, child].map(|process| io_priorities(process).contains("best-effort: prio 0")), [true, false]);
}

#[tokio::test]
async fn node_asks_for_no_huge_pages_and_leaves_them_to_its_jobs() {
    let cluster = Cluster::of(1).await;
    let child = start_job(&cluster, "").await;
    let lines = |process: u32, file: &str, label: &str| -> Vec<String> {
        let text = fs::read_to_string(format!("/proc/{process}/{file}")).unwrap();
        text.lines().filter(|line| line.starts_with(label)).map(str::to_owned).collect()
    };
    assert_eq!(lines(child, "status", "THP_enabled:"), lines(std::process::id(), "status", "THP_enabled:"));
    let mappings = lines(cluster.pid(0), "smaps", "VmFlags:");
    assert!(!mappings.is_empty() && !mappings.iter().any(|flags| flags.contains(" hg")), "{mappings:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_of_many_small_processes_fails_for_lack_of_memory_and_its_node_stays() {
    let Some(machine) = SmallMachine::new() else { return skip("this test needs a cgroup with a limit of memory") };
    let (mut cluster, _dir) = machine.node("").await;
    // Like a pool of workers, the job exits with 1 when it has lost one.
    let script = "perl -e 'for (1..80) { fork or do { $x = 1; $x x= 1e7; sleep 100; exit } } wait; exit 1'";
    let job = cluster.ended(0, &cluster.shell(0, script).await).await;
    assert!(job["reason"].to_string().contains("to free memory"), "{job}");
    cluster.leave(0).await;
}
