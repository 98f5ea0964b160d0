//! Tests of `flockwork parallel` against real nodes. The expected outputs and exit codes are those of GNU parallel.

use std::path::Path;
use std::time::Instant;

use crate::cluster::Cluster;
use crate::program::{CommandResult, Running, program};
use crate::seconds;

/// Runs `flockwork parallel` in a directory.
async fn parallel(cluster: &Cluster, dir: &Path, arguments: &[&str]) -> CommandResult {
    begin(cluster, dir, arguments).finish().await
}

fn begin(cluster: &Cluster, dir: &Path, arguments: &[&str]) -> Running {
    let mut command = program(dir);
    let addresses: Vec<&str> = cluster.live().into_iter().map(|node| cluster.node(node).http_addr()).collect();
    command.current_dir(dir).env("FLOCKWORK_ADDR", addresses.join(",")).env("SHELL", "/bin/sh").arg("parallel");
    Running::start(command, arguments)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_reserve_resources_and_select_nodes() {
    let cluster = Cluster::with(2, |place| format!("--slots 4 --cpus 4 --label place={place}")).await;
    let dir = tempfile::tempdir().unwrap();
    let line = ["--cpus", "2", "--mem", "64MiB", "--require", "place=1", "echo $FLOCKWORK_NODE", ":::", "", ""];
    let output = parallel(&cluster, dir.path(), &line).await.success();
    assert!(output.lines().count() == 2 && output.lines().all(|name| cluster.place_of(&name.trim().into()) == 1));
    let job = cluster.flockwork(&[0], &["ps", "--all", "-o", "id"]).await.success();
    let spec = &cluster.job(0, job.lines().next().unwrap()).await["spec"];
    assert_eq!((spec["cpus"].as_f64(), spec["memory"].as_str()), (Some(2.0), Some("64MiB")), "{spec}");
    // Four such tasks fit, so the fifth gets the first slot again.
    let slots = ["--cpus", "2", "--dry-run", "-N0", "echo {%}", ":::", "1", "2", "3", "4", "5"];
    assert!(parallel(&cluster, dir.path(), &slots).await.success().ends_with("echo 4\necho 1\n"));
    for (option, value) in [("--mem", "4096"), ("--cpus", "many"), ("--require", "place={}")] {
        let refused = parallel(&cluster, dir.path(), &[option, value, "true", ":::", "1"]).await;
        assert!(refused.code == Some(2) && refused.err.contains(option), "{refused:?}");
    }
}

#[tokio::test]
async fn output_and_exit_code_are_those_of_gnu_parallel() {
    let cluster = Cluster::of(2).await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("lines"), "a b\nd/e.tar.gz\n").unwrap();
    for (arguments, output, code) in [
        (&["-k", "echo", ":::", "A", "B", ":::", "1", "2"][..], "A 1\nA 2\nB 1\nB 2\n", 0),
        (&["-k", "-a", "lines", "echo", "{#} {/.}"], "1 a b\n2 e.tar\n", 0),
        (&["-k", "--tag", "echo x{}; printf y", ":::", "A", "B"], "A\txA\nA\tyB\txB\nB\ty\n", 0),
        (&["-k", "echo {}; exit {}", ":::", "0", "1", "2"], "0\n1\n2\n", 2),
        (&["-k", "-j1", "--halt", "soon,fail=1", "echo {}; exit {}", ":::", "0", "3", "4"], "0\n3\n", 3),
        (&["-N0", "--halt", "now,success=1", "echo found", ":::", "1", "2", "3", "4"], "found\n", 0),
        (&["--lb", "--tag", "echo x; printf y", ":::", "A"], "A\tx\nA\ty\n", 0),
    ] {
        let result = parallel(&cluster, dir.path(), arguments).await;
        assert_eq!((result.out.as_str(), result.code), (output, Some(code)), "{arguments:?}: {}", result.err);
    }
    let halted = Instant::now();
    let arguments = ["--halt", "now,fail=1", "sleep {}; exit {}", ":::", "1", "100"];
    assert_eq!(parallel(&cluster, dir.path(), &arguments).await.code, Some(1));
    assert!(halted.elapsed() < seconds(60), "the other task was not stopped");

    let log = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n\
               1\t:\t1798030691.684\t     0.019\t0\t0\t0\t0\techo 1\n2\t:\t1798030691.703\t     1.338\t0\t0\t-1\t15\techo 2\n";
    std::fs::write(dir.path().join("log"), log).unwrap();
    let resume = ["-k", "--joblog", "log", "--resume-failed", "echo", ":::", "1", "2", "3"];
    assert_eq!(parallel(&cluster, dir.path(), &resume).await.success(), "2\n3\n");
    assert_eq!(parallel(&cluster, dir.path(), &resume).await.success(), "", "the log has the new successes");
}

#[tokio::test]
async fn each_task_gets_its_own_files_and_returns_its_results() {
    let cluster = Cluster::of(2).await;
    let dir = tempfile::tempdir().unwrap();
    let inputs = [("a b", "small".to_owned()), ("large", "x".repeat(5 << 20))];
    std::fs::write(dir.path().join("model"), "model ").unwrap();
    for (name, text) in &inputs {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let arguments = ["-k", "--bf", "model", "--trc", "{}.out", "ls; cat model {} >{}.out", ":::", "a b", "large"];
    assert_eq!(parallel(&cluster, dir.path(), &arguments).await.success(), "a b\nmodel\nlarge\nmodel\n");
    for (name, text) in &inputs {
        let returned = std::fs::read_to_string(dir.path().join(format!("{name}.out"))).unwrap();
        assert!(returned == format!("model {text}"), "{name}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn killed_node_changes_neither_output_nor_exit_code() {
    const TASKS: usize = 120;
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let numbers: Vec<String> = (1..=TASKS).map(|number| number.to_string()).collect();
    let command = ["-k", "echo {}; [ {} != 7 ]", ":::"];
    let mut running =
        begin(&cluster, dir.path(), &[&command[..], &numbers.iter().map(String::as_str).collect::<Vec<_>>()].concat());
    while running.line().await != "30" {}
    cluster.kill(2).await;
    let result = running.finish().await;
    let expected: String = numbers.iter().map(|number| format!("{number}\n")).collect();
    assert_eq!(result.out, expected, "{}", result.err);
    assert_eq!(result.code, Some(1));
}
