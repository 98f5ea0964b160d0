//! Tests by its system calls that the start of a task depends neither on the size of the node nor on other processes.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::skip::skip;

/// Runs a script while strace follows the node. Returns the script's output and the calls, or `None` without root.
async fn traced(cluster: &Cluster, options: &str, script: &str) -> Option<(String, String)> {
    if !rustix::process::geteuid().is_root() {
        skip("only root can trace a node on every machine");
        return None;
    }
    let (desk, node) = (Desk::at(cluster), cluster.pid(0));
    let script = format!(
        "strace -f -e signal=none {options} -o ../calls -p {node} >/dev/null 2>../attached & tracer=$!
        trap 'kill $tracer; wait $tracer || true' EXIT
        until grep -qs attached ../attached; do kill -0 $tracer; sleep 0.05; done
        flockwork slurm install ../bin 2>/dev/null; PATH=$PWD/../bin:$PATH
        {script}"
    );
    let output = desk.shell(&script).await.success();
    Some((output, std::fs::read_to_string(desk.path("../calls")).unwrap()))
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn no_option_makes_a_start_copy_the_node() {
    let cluster = Cluster::of(1).await;
    let script = "flockwork run --umask 027 -- sh -c umask
        flockwork run --limit open_files=99 -- sh -c 'ulimit -n'
        flockwork run --cpus 1 --mem 200MiB -- echo cgroup
        flockwork run --own-dir --user isolated -- echo user
        flockwork parallel echo ::: parallel
        sbatch --wait --wrap true >/dev/null";
    let Some((output, calls)) = traced(&cluster, "-b execve -e trace=%process", script).await else { return };
    assert_eq!(output, "0027\n99\ncgroup\nuser\nparallel\n");
    let starts = calls.lines().filter(|call| ["clone(", "clone3(", " fork("].iter().any(|name| call.contains(name)));
    let (shared, copied): (Vec<_>, Vec<_>) = starts.partition(|call| call.contains("CLONE_VM"));
    assert!(shared.iter().filter(|call| call.contains("CLONE_VFORK")).count() >= 6, "{calls}");
    assert!(copied.is_empty(), "{copied:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn task_of_sbatch_reads_no_other_process_and_finds_its_links() {
    let cluster = Cluster::of(1).await;
    let script = "for task in 1 2; do sbatch --wait -o out --wrap 'squeue --version >/dev/null && echo $PPID' >&2; cat out; done";
    let Some((wrappers, calls)) = traced(&cluster, "-e trace=%file", script).await else { return };
    let counts = wrappers.lines().map(|wrapper| {
        let own = calls.lines().filter(|call| call.split(' ').next() == Some(wrapper));
        ["\"/proc\"", " symlink"]
            .map(|text| own.clone().filter(|call| call.contains(text) && call.contains('(')).count())
    });
    assert_eq!(counts.collect::<Vec<_>>(), [[0, 9], [0, 0]], "{calls}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn sbatch_reaps_orphans_and_waits_for_pipe_readers_but_not_for_daemons() {
    let cluster = Cluster::of(1).await;
    let script = r#"flockwork slurm install ../bin 2>/dev/null
        cat >job <<'END'
#!/bin/bash
orphan=$(sh -c 'true & echo $!')
while kill -0 $orphan 2>/dev/null; do sleep 0.05; done
setsid -f sh -c 'sleep 30 | cat' >/dev/null 2>&1
exec > >(cat >/dev/null; sleep 0.3; echo late >result)
END
        ../bin/sbatch --wait job >&2; cat result; flockwork logs --stream stderr last 2>&1"#;
    let output = Desk::at(&cluster).shell(script).await.success();
    assert!(output.starts_with("late\n") && !output.contains("still run"), "{output}");
}
