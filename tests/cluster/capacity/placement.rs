//! Tests holds, avoided nodes and limits on retries as users see them. The simulator has the cases that take hours.

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn first_job_gets_a_latest_start_and_a_short_one_passes_it() {
    let cluster = Cluster::with(1, |_| "--slots 2".to_owned()).await;
    let script = r#"
        flockwork slurm install bin >&2
        first=$(flockwork submit --timeout 2h -- sleep 600); large=$(flockwork submit --slots 2 -- true)
        until flockwork explain $large | grep -q latest; do sleep 0.2; done
        endless=$(flockwork submit -- sleep 600); flockwork run --timeout 1h -- echo passed
        until start=$(bin/squeue --start -h -o %S | grep -v N/A); do sleep 0.2; done
        echo $((($(date -d $start +%s) - $(date +%s) + 1800) / 3600))
        flockwork cancel $first >&2; flockwork wait $large >&2
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "passed\n2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_leave_a_node_that_lacks_their_program_and_a_wrong_command_fails() {
    let (mut cluster, programs) = (Cluster::of(3).await, tempfile::tempdir().unwrap());
    std::os::unix::fs::symlink("/bin/sh", programs.path().join("solver")).unwrap();
    for node in 0..2 {
        cluster.leave(node).await;
        cluster.set_environment(node, "PATH", &format!("{}:/usr/bin:/bin", programs.path().display()));
        cluster.restart(&[node]).await;
    }
    let script = "flockwork submit --array 1-200 --wait -- solver -c 'sleep 0.1' >&2
        flockwork submit --array 1-20 --wait -- no-solver >&2 || flockwork run -- no-solver || echo $?";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "127\n");
}

#[tokio::test]
async fn array_spreads_over_the_nodes_and_explain_says_why() {
    let cluster = Cluster::with(3, |_| "--slots 8".to_owned()).await;
    let script = r#"
        array=$(flockwork submit --array 1-6 -- sh -c 'echo $FLOCKWORK_NODE >> ran; exec sleep 600' {})
        until [ "$(cat ran 2>/dev/null | wc -l)" = 6 ]; do sleep 0.1; done
        sort ran | uniq -c | awk '{ print $1 }'
        until [ "$(flockwork explain $array | grep -c ' 25% *0%')" = 3 ]; do sleep 0.1; done
        flockwork explain $array.2 -o json | grep -c 'whose load of 0% .* had 13%'
        flockwork cancel $array >&2
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "2\n2\n2\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn required_label_may_be_a_list() {
    let cluster = Cluster::with(3, |node| format!("--slots 1 --label disks={node},9")).await;
    // Each task waits for the other one, so both nodes of the list get one.
    let script = r#"
        meet='echo $FLOCKWORK_NODE >>ran; until [ $(wc -l <ran) = 2 ]; do sleep .1; done'
        flockwork submit --array 1-2 --require node=node-0,absent,node-2 --wait -- sh -c "$meet" >&2; sort ran
        flockwork run --require disks=1,9 -- printenv FLOCKWORK_NODE
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "node-0\nnode-2\nnode-1\n");
}

#[tokio::test]
async fn excluded_nodes_get_no_task_and_the_summary_names_the_failing_one() {
    let cluster = Cluster::of(3).await;
    let script = r#"
        flockwork submit --array 1-9 --require node!=node-0 --require node!=node-2 --wait -- false 2>&1 | grep -o '9 failed, all.*'
        flockwork slurm install bin >&2
        bin/sbatch --wait --array 1-6 -x 'node-[0-1]' --wrap 'echo $FLOCKWORK_NODE' >&2; sort -u slurm-*
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "9 failed, all on node-1\nnode-2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_run_waits_for_the_next_run_and_two_retries_of_a_flow_are_one() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        flockwork submit --every 1s -- sh -c 'echo $FLOCKWORK_JOB_ID >> runs; [ $(wc -l < runs) != 1 ] && sleep 600' >&2
        until [ "$(wc -l < runs)" = 2 ]; do sleep 0.1; done
        flockwork retry $(head -n 1 runs) >&2; flockwork job last -o json | grep -c "$(tail -n 1 runs):"
        printf 'steps.a.run = "cd %s; echo >> tries; [ $(wc -l < tries) != 1 ]"' $PWD > flow.toml
        step=$(flockwork submit -f flow.toml -o id); flockwork wait $step >&2 || :
        for _ in 1 2 3; do flockwork retry --flow $step --wait >&2 & done; wait; wc -l < tries
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "1\n2\n");
}
