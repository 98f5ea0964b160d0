//! Tests one example for each rule about flows, schedules, names and the cache, with the warnings that the models lack.

use reqwest::Method;
use serde_json::json;

use super::examples::output_of;
use crate::cluster::{Cluster, send_request};
use crate::compat::upgrades::{PREVIOUS, program_of};
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/long"]
async fn change_of_a_step_runs_the_later_ones_again() {
    let script = r#"for lines in 50 20 20; do
            echo "steps.filter.run = 'seq $lines > $PWD/clean'
                steps.count = { after = ['filter'], run = 'wc -l < $PWD/clean | tee -a $PWD/ran' }" > flow.toml
            flockwork submit -f flow.toml --cache --wait >&2; flockwork logs last
        done; wc -l < ran"#;
    assert_eq!(output_of(script).await, "50\n20\n20\n2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn table_step_runs_only_its_new_row() {
    let script = r#"echo "steps.fit = { table = 'rows.csv', run = 'printf [%s] {city} \"{seed}\" \$# >> $PWD/ran' }" > flow.toml
        echo city,seed > rows.csv
        for row in Lyon,1 ,2 'New York,3' 'Rome,4 5' Oslo,6; do
            echo "$row" >> rows.csv; flockwork submit -f flow.toml --cache --wait >&2
        done; cat ran"#;
    assert_eq!(output_of(script).await, "[Lyon][1][0][][2][0][New York][3][0][Rome][4 5][0][Oslo][6][0]\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn table_step_gives_an_empty_cell_as_a_word_with_command_and_with_run() {
    let script = r#"printf 'a,b\n,1\nx,2\n' > rows.csv; line="'printf [%s] {a} {b} >> $PWD/ran{b}'"
        for field in "command = ['sh', '-c', $line]" "run = $line"; do
            echo "steps.fit = { table = 'rows.csv', $field }" > flow.toml; flockwork submit -f flow.toml --cache --wait >&2
        done; cat ran1 ran2"#;
    assert_eq!(output_of(script).await, "[][1][x][2]\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn table_step_that_is_too_large_is_refused_before_any_submit() {
    let script = r#"{ echo path; seq -f %01000g 1200; } > rows.csv
        echo "steps.index.run = 'true'
            steps.align = { table = 'rows.csv', run = 'echo {path}', after = ['index'] }" > flow.toml
        flockwork submit -f flow.toml 2> said || grep -c 'step align .* 1200 rows' said; flockwork ps --all -o id | wc -l"#;
    assert_eq!(output_of(script).await, "1\n0\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn table_step_between_two_steps_repeats_nothing() {
    let script = r#"printf 'name\na\n' > rows.csv
        for version in 1 1 2 2; do
            echo "steps.index = { run = 'echo $version > i', files_out = ['i'] }
                steps.align = { table = 'rows.csv', run = 'cp index/i {name}', files_from = ['index'], files_out = ['{name}'] }
                steps.merge = { run = 'cat align/* >> $PWD/ran', files_from = ['align'] }" > flow.toml
            flockwork submit -f flow.toml --cache --wait >&2
        done; cat ran"#;
    assert_eq!(output_of(script).await, "1\n2\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn redo_replaces_a_cached_task_with_its_own_input() {
    let script = r#"touch a; sweep() { echo a | flockwork submit -a - --in {} --cache --wait -- sh -c "cat $PWD/value"; }
        echo old > value; a=$(sweep)
        echo array > value; flockwork retry --wait $a >&2; echo task > value; flockwork logs $(sweep)
        flockwork retry --wait $a.1 >&2; rm value; flockwork logs $(sweep)"#;
    assert_eq!(output_of(script).await, "array\ntask\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flows_that_read_one_job_keep_their_names() {
    let script = r#"data=$(flockwork submit --own-dir --out d -- touch d)
        for name in small large; do
            echo "name = '$name'
                steps.train = { run = 'test -e $PWD/ok && echo $name > model', files_out = ['model'] }" > flow.toml
            flockwork submit -f flow.toml --files-from data=$data --wait >&2 || true
        done
        flockwork retry --wait small | wc -l; touch ok; flockwork retry --wait --flow $data | wc -l
        for name in small large; do cat $(flockwork fetch $name); done"#;
    assert_eq!(output_of(script).await, "1\n2\nsmall\nlarge\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flow_continues_from_a_step_that_was_retried_alone() {
    let script = r#"echo "name = 'study'
            steps.a = { run = 'echo half > out; rm $PWD/ok && echo whole > out', files_out = ['out'] }
            steps.b = { run = 'cat a/out', files_from = ['a'] }" > flow.toml
        flockwork submit -f flow.toml --wait >&2 || touch ok; flockwork retry --wait study/a >&2
        cat $(flockwork fetch study); flockwork retry --wait study | wc -l; flockwork logs last"#;
    assert_eq!(output_of(script).await, "whole\n1\nwhole\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn retries_of_runs_take_turns() {
    let script = r#"echo "cd $PWD; test -e ok && mkdir lock && until test -e go; do sleep 0.1; done && rmdir lock" > run
        echo "steps.a.run = 'sh $PWD/run'" > flow.toml
        for work in "-- sh $PWD/run" "-f flow.toml"; do
            rm -f ok go; s=$(flockwork submit --cron @yearly $work); set --
            for _ in 1 2 3; do run=$(flockwork trigger $s -o id); flockwork wait $run >&2 || set -- "$@" $run; done
            touch ok; flockwork retry $1 > ids; flockwork retry $(test "$work" != '-f flow.toml' || echo --flow) $2 $3 >> ids
            for id in $(cat ids); do flockwork job $id -o json | grep -Eo '"[0-9a-f]{32}:any"' | sort -u | wc -l; done
            touch go; flockwork wait $(cat ids) >&2
        done"#;
    assert_eq!(output_of(script).await, "0\n1\n2\n0\n1\n2\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn key_of_a_user_makes_no_group() {
    let script = r#"for name in first second; do
            echo $name | flockwork submit -a - --name $name --key group-a/$name --own-dir --out {} --wait -- touch {} >&2
        done; flockwork rm second >&2; flockwork fetch first"#;
    assert_eq!(output_of(script).await, "first\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn schedule_gives_the_files_of_a_repaired_run() {
    let script = r#"s=$(flockwork submit --name nightly --cron @yearly --own-dir --out report -- mv $PWD/day report)
        echo monday > day; flockwork wait $(flockwork trigger $s) >&2
        run=$(flockwork trigger $s); flockwork wait $run >&2 || echo tuesday > day; flockwork retry --wait $run >&2
        flockwork fetch nightly >&2; cat report; flockwork cancel $s >&2
        flockwork run --after $s:any --files-from d=$s -- sh -c 'cat d/*/report'"#;
    assert_eq!(output_of(script).await, "tuesday\nmonday\ntuesday\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn reader_is_told_of_a_redo_and_of_its_removal() {
    let script = r#"reader() { flockwork run --files-from d=$a -- cat d/r1 2> said; grep -c "$1" said; }
        echo old > data; a=$(flockwork submit --array 1-2 --own-dir --out 'r*' --wait -- cp $PWD/data 'r{}')
        echo new > data; redo=$(flockwork retry --wait $a); reader 'files of a redo'
        flockwork rm $redo >&2; reader 'redo was removed'
        flockwork fetch $a 2>&1 | grep -c 'warning.*were removed'; cat r1"#;
    assert_eq!(output_of(script).await, "new\n1\nold\n1\n1\nold\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn reader_is_told_of_files_from_after_the_last_checkpoint() {
    let script = r#"flockwork submit --retries 1 --backoff 10ms --own-dir --out 'r*' -- sh -c \
            'test $FLOCKWORK_ATTEMPT = 2 || { touch r1; echo 1 | flockwork pod checkpoint -; touch r2; false; }' >&2
        flockwork run --files-from d=last -- ls d 2> said || echo $?; grep -c 'lacks `r2`' said"#;
    assert_eq!(output_of(script).await, "r1\n125\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn name_means_the_newest_job_or_warns() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    cluster.submit(0, json!({"name": "nightly", "command": ["true"]})).await;
    desk.shell("flockwork submit --name own -- true").await.success();
    for name in ["nightly", "own"] {
        let request = cluster.request(0, Method::POST, "/v1/jobs").header("Flockwork-Os-User", "colleague");
        assert_eq!(send_request(request.json(&json!({"name": name, "command": ["false"]}))).await.0, 201);
    }
    assert_eq!(desk.shell("flockwork wait nightly").await.code, Some(1));
    let own = desk.shell("flockwork wait own").await;
    assert!(own.code == Some(0) && own.err.contains("another OS user has the newer"), "{own:?}");
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn keys_and_cached_results_of_the_previous_release_are_found() {
    let previous = program_of(PREVIOUS);
    let mut cluster = Cluster::of_program(1, &previous, "").await;
    let dir = tempfile::tempdir().unwrap();
    let script = r#"export HOME=$PWD TMPDIR=$PWD; touch a; : > ran
        job() { name=$1; shift; $binary submit --cache --own-dir --out r --wait "$@" -- sh -c "echo $name | tee r >> $PWD/ran" >&2; }
        job single; job reader --files-from d=last
        echo a | job array -a - --in {}; job report --files-from d=last
        job keyed --key k; job waiter --after last; cat ran"#;
    let with = |binary: &str| format!("cd {}; binary={binary}; {script}", dir.path().display());
    assert_eq!(Desk::at(&cluster).shell(&with(previous.to_str().unwrap())).await.success().lines().count(), 6);
    cluster.leave(0).await;
    cluster.use_program(0, None);
    cluster.restart(&[0]).await;
    assert_eq!(Desk::at(&cluster).shell(&with("flockwork")).await.success(), "");
}
