//! Tests that a job leaves out a node only with reason, and that our `OMP_NUM_THREADS` harms no job.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::harness::small_machine::SmallMachine;
use crate::skip::skip;

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_takes_the_node_of_one_failure_or_of_timeouts_and_says_why_it_avoids_that_of_three() {
    let cluster = Cluster::with(2, |_| "--slots 3".to_owned()).await;
    let script = r#"
        task='[ -e fixed -o $FLOCKWORK_NODE = node-0 ] || $0; [ $? = 0 ] && sleep 1'
        one=$(flockwork submit --array 1-2 --wait -- sh -c "$task" false)
        late=$(flockwork submit --array 1-6 --timeout 4s --wait -- sh -c "$task" 'sleep 600')
        three=$(flockwork submit --array 1-6 --wait -- sh -c "$task" false)
        busy=$(flockwork submit --slots 3 --require node=node-0 -- sh -c 'touch fixed; exec sleep 600')
        until [ -e fixed ]; do sleep 0.1; done
        for array in $one $late; do flockwork retry $array --wait >&2; echo $?; done
        flockwork retry $three --wait >/dev/null 2>said &
        until grep -o 'it avoids node-1' said; do sleep 0.1; done
        flockwork cancel $busy >&2; wait $!; echo $?
    "#;
    assert_eq!(Desk::at(&cluster).shell(&format!("set +e; {script}")).await.success(), "0\n0\nit avoids node-1\n0\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn single_job_says_which_node_it_avoids() {
    let cluster = Cluster::with(2, |_| "--slots 1".to_owned()).await;
    let script = r#"
        busy=$(flockwork submit --require node=node-0 -- sh -c 'touch busy; exec sleep 600')
        until [ -e busy ]; do sleep 0.1; done
        flockwork run --retries 2 -- sh -c 'sleep 2; [ $FLOCKWORK_NODE = node-0 ]' 2>said &
        until grep -o 'because it has failed there' said && flockwork job last | grep -q 'it avoids node-1'; do sleep 0.1; done | uniq
        flockwork explain last | grep -o 'because it has failed there'
        flockwork cancel $busy >&2; wait $!; echo $?
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "because it has failed there\n".repeat(2) + "0\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failed_tasks_name_the_thread_variable_and_the_advice_works() {
    let cluster = Cluster::with(1, |_| "--slots 2 --cpus 8".to_owned()).await;
    let script = r#"
        task='sleep 0.2; [ "${OMP_NUM_THREADS:-2}" = 2 ]'
        flockwork submit --array 1-6 --wait -- sh -c "$task" 2>&1 | grep -c 'env -u OMP_NUM_THREADS'
        flockwork job last | grep -c 'env -u OMP_NUM_THREADS'
        flockwork submit --array 1-6 --wait -- env -u OMP_NUM_THREADS sh -c "$task" >&2 &&
        flockwork submit --array 1-6 --wait -- sh -c "$task" -ntomp 2 >&2
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn thread_variable_of_the_node_stays_with_its_job() {
    let cluster = Cluster::with(1, |_| "--slots 4 --cpus 8".to_owned()).await;
    let script = r#"
        show='printenv OMP_NUM_THREADS || echo none'
        driver="flockwork slurm call srun -- -c2 sh -c '$show'; flockwork parallel '$show; :' ::: 1"
        flockwork run --cpus 1 -- sh -c "$driver"
        flockwork run --cpus 1 -e OMP_NUM_THREADS=1 -- sh -c "$driver"
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "none\nnone\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn small_jobs_pass_the_gates_of_large_ones_from_the_same_client() {
    let Some(machine) = SmallMachine::new() else { return skip("this test needs a cgroup with a limit of memory") };
    let (mut cluster, _dir) = machine.node("").await;
    let script = r#"
        echo '$x = 1; $x x= 330e6; select undef, undef, undef, 0.1 until -e "end"' >large.pl
        echo 'print "hello\n"' >small.pl
        wrap() { flockwork slurm call sbatch -- --wait -o $1.out --wrap "perl $1.pl" >&2; }
        for client in wrap shell parallel; do
            rm -f end
            case $client in
                wrap) wrap large & wrap large & ;;
                shell) for _ in 1 2; do flockwork run -- sh -c 'perl large.pl' & done ;;
                parallel) flockwork parallel perl large.pl ::: 1 2 & ;;
            esac
            until flockwork ps -o id | xargs -rn1 flockwork explain | grep -q 'such jobs have run out of memory'; do sleep 0.1; done
            case $client in
                wrap) wrap small; cat small.out ;;
                shell) flockwork run -- sh -c 'perl small.pl' ;;
                parallel) flockwork parallel perl small.pl ::: 1 ;;
            esac
            touch end; wait
        done
    "#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "hello\n".repeat(3));
    cluster.leave(0).await;
}
