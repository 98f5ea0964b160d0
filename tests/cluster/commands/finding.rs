//! Tests how users find their work: groups, names, cut tables, and the files of flows and schedules.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::harness::admission::{PLACES, admit};
use crate::{eventually, seconds};

#[tokio::test]
#[ignore = ".ci/long"]
async fn long_table_is_one_thing_also_after_retries() {
    admit(PLACES);
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    let script = r#"long=$(head -c 100000 /dev/zero | tr '\0' A)
        { echo id,text; for i in $(seq 24); do echo $i,$long; done; } > t.csv; touch bad2 bad23
        flockwork submit --table t.csv --parallel 4 --name big --own-dir --out 'r{id}' -- \
            sh -c "test ! -e $PWD/bad{id} && touch r{id}" 2> said | wc -l
        group=$(grep -Eo 'g[0-9a-f]{12}' said | head -1)
        flockwork run -- true
        flockwork wait $group >&2 || flockwork ps -q --state failed $group | wc -l
        flockwork job $group | grep -c $group
        flockwork job $group.23 -o json | grep -c '"number": 23'
        rm bad2; flockwork retry --wait $group > new || wc -l < new
        flockwork inspect $(tail -1 new) | grep -c $(head -1 new):any
        rm bad23; flockwork retry --wait last | wc -l
        for name in last big $group; do
            echo $(flockwork results $name | grep -c succeeded) $(flockwork fetch $name --to $name | wc -l)
        done
        flockwork run --files-from all=big -- ls all | wc -l"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "3\n2\n3\n1\n2\n1\n1\n24 24\n24 24\n24 24\n24\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn partly_refused_list_says_what_it_lacks() {
    let cluster = Cluster::of(1).await;
    let script = r#"{ yes $(printf %055000d 0) | head -20; printf %0100000d 0; } > list
        export FLOCKWORK_TOKEN=$(flockwork token create ana --role submit -o id)
        flockwork submit -a list --hold --name late -- true || flockwork ps late"#;
    let notes = Desk::at(&cluster).shell(script).await.err;
    assert!(notes.contains("on are missing") && notes.contains("only 1 of its 2 arrays"), "{notes}");
}

#[tokio::test]
async fn name_is_the_newest_own_job_unless_it_is_an_id_or_in_doubt() {
    let cluster = Cluster::of(1).await;
    let script = r#"job() { name=$1; shift; flockwork submit --name "$name" --wait "$@"; }
        old=$(job train -- echo old | cut -c1-8)
        { job train -- echo new; job $old -- echo name; job 2024 -- echo year; job 'lr*0.1' -- echo point
          job fit --array 1-2 -- echo 'task {}'
          FLOCKWORK_TOKEN=$(flockwork token create ana --role submit -o id) flockwork submit --name train --hold -- true
          flockwork submit --name twin --hold -- true; flockwork submit --name twin --hold -- true; } >&2
        flockwork logs train $old 2024 'lr*0.1' fit.2
        flockwork logs 'tr*' || echo $?
        flockwork cancel twin || echo $?
        flockwork ps --state pending -q | wc -l
        flockwork ps -n 1 2>&1 | tail -1"#;
    let cut = "flockwork: there are more jobs, among them 2 pending; --all lists them";
    assert_eq!(
        Desk::at(&cluster).shell(script).await.success(),
        format!("new\nold\nyear\npoint\ntask 2\n2\n4\n3\n{cut}\n")
    );
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flow_gives_a_directory_for_each_step_also_after_a_retry() {
    let cluster = Cluster::of(1).await;
    let script = r#"printf '%s\n' 'name = "pipe"' '[steps.a]' 'run = "echo 1 > f"' 'files_out = ["f"]' '[steps.quiet]' 'run = "true"' \
            '[steps.b]' 'after = ["a"]' "run = 'cp $PWD/fixed f'" 'files_out = ["f"]' > flow.toml
        first=$(flockwork submit -f flow.toml --wait -o id | head -1)
        echo 2 > fixed; flockwork retry --flow --wait last >&2
        flockwork fetch pipe --to x; flockwork fetch --flow $first --to y >&2; cat y/*/f
        flockwork submit --cron '0 0 29 2 *' -f flow.toml >&2; flockwork wait $(flockwork trigger pipe -o id) >&2
        flockwork fetch pipe --to z"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "x/a/f\nx/b/f\n1\n2\nz/a/f\nz/b/f\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn submit_waits_and_fails_although_nobody_reads_its_ids() {
    let cluster = Cluster::of(1).await;
    let script = "mkfifo p; exec 3<>p 4>p 3<&-; flockwork submit --wait -- sh -c 'exit 7' >&4 || echo $?";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "7\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn schedule_gives_its_newest_success() {
    let cluster = Cluster::of(1).await;
    let script = r#"flockwork submit --cron '0 0 29 2 *' --name report --own-dir --out f -- sh -c "cp $PWD/n f; grep -v 3 f" >&2
        flockwork fetch report --newest || echo $?
        for n in 1 2 3; do
            echo $n > n
            run=$(flockwork trigger report -o id)
            flockwork wait $run >&2 || true
        done
        flockwork fetch report --newest --to x; flockwork fetch report --to y >&2; cat x/f y/f y/*/f"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "3\nx/f\n2\n2\n1\n2\n3\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_unrepaired_tasks_need_attention() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"id=$(flockwork submit --array 1-3 --name 'fit {}' --wait -- test -e "$PWD/ok{}") || touch ok1
        flockwork retry --wait $id || touch ok2
        flockwork retry --wait $id.2"#;
    desk.shell(script).await.success();
    eventually("one task needs attention", seconds(30), async || {
        let status = desk.shell("flockwork status").await.success();
        let problems: Vec<&str> = status.lines().filter(|line| line.starts_with('-')).collect();
        (problems == ["-  `fit 3` failed: exit code 1"] && status.contains("by tasks")).then_some(()).ok_or(status)
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn environments_are_no_lost_files() {
    let cluster = Cluster::of(1).await;
    let script = "flockwork run --own-dir -- sh -c 'mkdir -p v/lib; touch v/pyvenv.cfg v/lib/a model; exit 1' || flockwork job last";
    let job = Desk::at(&cluster).shell(script).await.success();
    assert!(job.contains("exit code 1") && job.contains("1 file that it left"), "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn since_takes_the_same_forms_in_all_commands_and_explains_the_ambiguous_ones() {
    let cluster = Cluster::of(1).await;
    cluster.flockwork(&[0], &["run", "--name", "early", "--", "true"]).await.success();
    for command in [&["ps"][..], &["usage"], &["logs", "early"]] {
        for (time, warning) in [("yesterday", ""), ("1month", ""), ("18:00:00", "the last 18h")] {
            let result = cluster.flockwork(&[0], &[command, &["--since", time]].concat()).await;
            assert_eq!((result.code, result.err.contains("warning")), (Some(0), !warning.is_empty()), "{result:?}");
            assert!(result.err.contains(warning), "{result:?}");
        }
    }
}
