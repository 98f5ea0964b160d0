//! Tests `fetch --follow`, and a fetch of which some files are out of reach.

use super::Desk;
use crate::cluster::Cluster;
use crate::program::Running;
use crate::seconds;

/// `staged N` waits for N early downloads. `same ARGUMENT...` compares the directory `got` with an ordinary fetch.
const FUNCTIONS: &str = r#"gate="until test -e $PWD/go; do sleep 0.1; done"
    staged() { until test $(find got -path '*/.flockwork-fetch-*' -type f -size +2c | wc -l) -ge $1; do sleep 0.1; done; }
    modes() { find $1 -printf '%P %y %m %n\n' | sort; }
    same() { flockwork fetch --to plain "$@" >&2 || test $? = "${code-0}"; diff -r got plain >&2; test "$(modes got)" = "$(modes plain)"; rm -r plain; }
"#;

async fn run(script: &str) -> String {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    Desk::at(&cluster).shell(&format!("{FUNCTIONS}{script}")).await.success()
}

#[tokio::test]
async fn fetch_that_cannot_succeed_is_refused_before_the_end() {
    let script = r"flockwork submit --delay 1h -- true >&2
        flockwork fetch last --follow 2>said || grep -o 'keeps no files' said
        flockwork submit --delay 1h --out f -- true >&2
        flockwork fetch last --follow --to said/dir 2>said || grep -o 'cannot write' said";
    assert_eq!(run(script).await, "keeps no files\ncannot write\n");
}

#[tokio::test]
async fn early_downloads_get_the_layout_that_the_last_task_decides() {
    let script = r#"flockwork submit --array 1-3 --own-dir --out '*' -- sh -c "
            until test -d $PWD/got; do sleep 0.1; done
            echo task {} > own{}; chmod 750 own{}; ln -s own{} link{}; echo equal > common
            if test {} = 3; then $gate; echo other > common; fi" >&2
        flockwork fetch last --follow --to got > names & staged 3
        early=$(stat -c %i $(grep -rl 'task 1' got)); ls got
        touch go; wait $!
        same last; test $(stat -c %i got/1/own1) = $early
        wc -l < names; cat got/*/common"#;
    assert_eq!(run(script).await, "9\nequal\nequal\nother\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failure_gives_files_and_exit_code_and_a_retry_replaces_them() {
    let script = r#"flockwork submit --array 1-3 --own-dir --out '*' -- sh -c "echo bad {} > {}.txt; echo log > log
            if test {} = 2; then test -e $PWD/fixed || exit 7; $gate; fi; echo good {} > {}.txt" >&2
        flockwork fetch last --follow --to got >&2 || echo $?
        (code=1; same last); cat got/2.txt; rm -r got
        touch fixed; flockwork retry last >&2
        flockwork fetch last '*.txt' --follow --to got >&2 & staged 2
        touch go; wait $!; same last '*.txt'; cat got/*
        flockwork fetch last nothing --follow --to new/dir || echo $?; test ! -e new
        flockwork fetch last --follow --running || echo $?
        flockwork submit --own-dir --out f -- sh -c 'exit 7' >&2; flockwork fetch last --follow || echo $?"#;
    assert_eq!(run(script).await, "1\nbad 2\ngood 1\ngood 2\ngood 3\n3\n2\n7\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn flow_with_packed_files_is_followed() {
    let script = r#"cat > flow.toml <<END
[steps.many]
run = "mkdir d; seq 1000 1300 | split -l1 - d/"
files_out = ["d"]
files_in = ["flow.toml"]
[steps.count]
run = "$gate; ls many/d | wc -l > n"
files_from = ["many"]
files_out = ["n"]
END
        flockwork submit -f flow.toml >&2
        flockwork fetch last --flow --follow --to got >&2 & staged 1
        touch go; wait $!; same last --flow; cat got/count/n"#;
    assert_eq!(run(script).await, "301\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn schedule_is_followed_until_its_cancel_and_signals_leave_nothing() {
    let script = r#"flockwork submit --cron '0 0 29 2 *' --name report --own-dir --out f -- sh -c 'echo text > f' >&2
        flockwork trigger report >&2
        for signal in INT TERM KILL; do
            test ! -e got
            flockwork fetch report --follow --to got & staged 1
            kill -$signal $!; wait $! || echo $?
        done
        flockwork fetch report --follow --to got &
        flockwork cancel report >&2; wait $! || echo $?
        same report"#;
    assert_eq!(run(script).await, "130\n143\n137\ngot/f\n130\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lost_files_are_named_and_the_others_are_copied() {
    let mut cluster = Cluster::with(2, |_| "--replicas 1 --slots 4".to_owned()).await;
    // Only an array that node 0 stores is still known afterwards.
    let submit = format!(
        "until id=$(flockwork submit --array 1-40 --own-dir --out '*' --wait -- sh -c 'echo {{}} > {{}}') &&
            flockwork where $id -o json | grep -A2 '\"owner\"' | grep -q {}; do :; done; echo $id",
        cluster.node(0).name
    );
    let id = Desk::at(&cluster).shell(&submit).await.success();
    cluster.kill(1).await;
    cluster.sees(0, 1, "down").await;
    let desk = Desk::at(&cluster);
    // The command first waits a minute for the node.
    let fetched = Running::start(desk.command("flockwork"), ["fetch", id.trim()]).finish_within(seconds(180)).await;
    assert!(fetched.err.contains("error: some files are missing") && !fetched.out.is_empty(), "{}", fetched.err);
    for task in (1..=40).map(|task| task.to_string()) {
        let is_named = fetched.err.contains(&format!(" of {id:.12}.{task}\n"));
        assert_eq!(fetched.out.lines().any(|line| line == task), !is_named, "{task}: {}", fetched.err);
        assert_eq!(desk.path(&task).exists(), !is_named);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_runs_only_the_tasks_again_whose_files_are_lost() {
    let mut cluster = Cluster::with(2, |_| "--replicas 1 --slots 4".to_owned()).await;
    let submit = "flockwork submit --cache --array 1-60 --own-dir --out '*' --wait -- sh -c 'echo {} > {}'";
    // The successes must outlive node 1, which has about half of the files.
    let owner = &cluster.node(0).name;
    let first =
        format!("until flockwork where $({submit}) -o json | grep -A2 '\"owner\"' | grep -q {owner}; do :; done");
    Desk::at(&cluster).shell(&first).await.success();
    cluster.kill(1).await;
    cluster.sees(0, 1, "down").await;
    let desk = Desk::at(&cluster);
    let again = desk.shell(&format!("flockwork fetch $({submit})")).await;
    assert!(again.err.contains(" reused") && !again.err.contains("; 0 reused"), "{}", again.err);
    assert_eq!(again.success().lines().count(), 60);
}
