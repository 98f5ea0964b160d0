//! Tests the signals that nodes and jobs get when a terminal closes or a machine shuts down.

use crate::cluster::Cluster;
use crate::harness::hosts::Hosts;

/// `start [WRAPPER]` starts a node, whose process is `$node`.
const FUNCTIONS: &str = r#"set -e
    await() { for _ in $(seq 600); do eval "$1" && return; sleep 0.1; done; echo "never: $1" >&2; cat log >&2; exit 1; }
    start() {
        : >log; "$@" flockwork node --docker off --slots 8 --cpus 8 --partitions 16 >>log 2>&1 & node=$!
        await 'grep -q ^ready log'
    }
    trap 'kill -KILL $node || true' EXIT
"#;

async fn assert_prints(script: &str, expected: &str) {
    let Some(hosts) = Hosts::connect(1) else { return };
    assert_eq!(hosts.run(0, &format!("{FUNCTIONS}{script}")).await.success(), expected);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn nohup_protects_a_node_also_after_a_restart_and_jobs_do_not_inherit_it() {
    let script = r#"start nohup
        job=$(flockwork submit -- sh -c "touch $HOME/began; until [ -e $HOME/go ]; do sleep 0.1; done; printenv FLOCKWORK_ATTEMPT")
        await 'test -e began'
        kill -HUP $node; flockwork restart --all >&2; kill -HUP $node
        flockwork run -- sh -c 'trap "echo caught" HUP; kill -HUP $$'
        touch go; flockwork wait $job >&2; flockwork logs $job"#;
    assert_prints(script, "caught\n1\n").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_a_repeated_signal_cuts_the_grace_period_short() {
    let script = r#"stop_under_job() {
            await 'test -e began'; kill -TERM $node; await 'test -e asked'; rm began asked
        }
        start env --default-signal
        flockwork submit --stop-grace 5m -- sh -c "cd $HOME; trap 'touch asked' TERM; touch began
            until rm go; do sleep 0.1; done; touch saved" >&2
        stop_under_job; kill -HUP $node; flockwork nodes >&2; touch go; wait $node; ls saved
        start; stop_under_job; await '! kill -TERM $node'; wait $node || echo $?"#;
    assert_prints(script, "saved\n130\n").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_that_get_sigterm_with_their_node_run_again_twenty_times() {
    let script = r#"start; touch early late
        job() { flockwork submit -- sh -c "cd $HOME; [ -e end ] && exec printenv FLOCKWORK_ATTEMPT
            trap '$2' TERM; sleep 600 & echo \$\$ >>$1; wait"; }
        jobs=$(job early -; job early 'exit 143'; job late -; job late 'exit 0'; job late 'exit 1')
        for round in $(seq 20); do
            await '[ $(cat early late | wc -l) = 5 ]'
            kill -TERM $(cat early) $node $(cat late); wait $node
            : >early; : >late; [ $round != 20 ] || touch end; start
        done
        flockwork wait $jobs >&2; for id in $jobs; do flockwork logs $id; done
        flockwork run -- sh -c 'kill -TERM $$' || echo $?"#;
    assert_prints(script, "21\n21\n21\n21\n21\n143\n").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn script_that_gets_sigterm_before_its_node_and_its_program_runs_again() {
    // The program behind the script signals the node when the script has gone.
    let script = r#"start
        job=$(flockwork submit --stop-grace 5m -- bash -c "cd $HOME; [ -e end ] && exec printenv FLOCKWORK_ATTEMPT
            exec > >(while [ -e /proc/\$\$ ]; do sleep 0.1; done
                kill -TERM $node; until grep -q leaving log; do sleep 0.1; done)
            trap 'exit 0' TERM; touch began; until [ -e go ]; do sleep 0.1; done; kill -TERM \$\$")
        await 'test -e began'; touch go; wait $node
        touch end; start; flockwork wait $job >&2; flockwork logs $job"#;
    assert_prints(script, "2\n").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn stop_hooks_of_an_idle_cluster_do_not_wait_for_their_deadline() {
    let cluster = Cluster::of(3).await;
    cluster.flockwork(&[0], &["run", "--", "true"]).await.success();
    let hooks = [0, 1, 2].map(|node| cluster.begin(&[node], &["drain", "--self", "--deadline", "5m"]));
    let mut with_data = 0;
    for hook in hooks {
        let result = hook.finish().await;
        if result.code != Some(0) {
            assert!(result.err.contains("no node is left to take its data"), "{result:?}");
            with_data += 1;
        }
    }
    assert!(with_data > 0, "all nodes claim that others have their data");
}
