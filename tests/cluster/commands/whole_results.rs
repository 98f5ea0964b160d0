//! Tests that the exit code 0 means a whole result, and the output of one whole attempt.

use std::fs;

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::terminal::Terminal;

/// Leaves a link that cannot return.
const LOSE: &str = "--own-dir --out link -- ln -s /tmp link";

/// Prints the exit code of each command.
const CODE: &str = r#"code() { "$@" >&2 && echo 0 || echo $?; }"#;

async fn codes(desk: &Desk<'_>, script: &str) -> String {
    desk.shell(&format!("{CODE}\n{script}")).await.success().replace('\n', " ")
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_waiting_command_fails_for_an_incomplete_result() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let spec = serde_json::json!({"command": ["ln", "-s", "/tmp", "link"], "files_out": ["link"]});
    let many = format!("{spec}\n{}", "{\"command\": [\"true\"]}\n".repeat(20));
    fs::write(desk.path("many.json"), many).unwrap();
    let flow = "[steps.a]\nrun = 'ln -s /tmp link'\nfiles_out = ['link']\n[steps.b]\nrun = 'true'\nafter = ['a']\n";
    fs::write(desk.path("flow.toml"), flow).unwrap();
    for command in [
        &format!("run {LOSE}"),
        "wait last",
        "retry --wait last",
        "run --files-from in=last true",
        &format!("run -o json {LOSE}"),
        &format!("run --each-node {LOSE}"),
        &format!("submit --wait {LOSE}"),
        &format!("wait $(flockwork submit {LOSE}) $(flockwork submit true)"),
        &format!("submit --wait --array 1-2 {LOSE}"),
        "run --files-from in=last true",
        "submit --wait --own-dir -f many.json",
        "submit --wait --own-dir -f flow.toml",
        "wait --flow last",
        "parallel --joblog log --sync ln -s /tmp ::: link",
        "parallel --joblog log --resume-failed --sync ln -s /tmp ::: link",
    ] {
        let ran = desk.shell(&format!("flockwork {command}")).await;
        assert!(ran.code == Some(125) && ran.err.contains("incomplete result: "), "{command}: {ran:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn incomplete_result_hides_no_failure_and_is_not_reused() {
    let cluster = Cluster::of(1).await;
    let script = format!(
        "code flockwork run --own-dir --out link -- sh -c 'ln -s /tmp link; exit 3'
        code flockwork wait $(flockwork submit {LOSE}) $(flockwork submit false)
        code flockwork run --after $(flockwork submit {LOSE}) true
        code flockwork run --own-dir --out pipe -- mkfifo pipe
        for job in '{LOSE}' '--own-dir true'; do
            flockwork run --cache $job || true
            flockwork run --cache -o json $job | grep -c reused_from || true
        done"
    );
    assert_eq!(codes(&Desk::at(&cluster), &script).await, "3 1 0 0 0 1 ");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn loss_of_a_later_rank_makes_the_result_incomplete() {
    let cluster = Cluster::of(2).await;
    let script = "test $FLOCKWORK_RANK = 0 || ln -s /tmp link";
    let ran = cluster.flockwork(&[0], &["run", "--nodes", "2", "--own-dir", "--out", "*", "sh", "-c", script]).await;
    assert_eq!((ran.code, ran.err.matches("rank 1: --out did not keep `link`").count()), (Some(125), 1), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_and_pipe_get_only_the_last_attempt_of_retries() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("job"), "echo row $FLOCKWORK_ATTEMPT; test $FLOCKWORK_ATTEMPT = 2 || { printf half; false; }")
        .unwrap();
    let run = "flockwork run --backoff 10ms --retries";
    for (script, expected) in [
        (format!("{run} 1 sh job"), "row 2\n"),
        (format!("{run} 5 sh job"), "row 2\n"),
        (format!("{run} 5 --each-node sh job"), "node-0\trow 2\n"),
        (format!("{{ echo head; {run} 1 sh job; echo foot; }} >out; cat out"), "head\nrow 2\nfoot\n"),
        (format!("echo old >out; {run} 1 sh job >>out; cat out"), "old\nrow 2\n"),
        (format!("{run} 1 -- sh -c 'test $FLOCKWORK_ATTEMPT = 2 || ! echo error' >out; cat out"), ""),
        (format!("{run} 1 sh job 2>&1 | grep -c 'row [12]'"), "2\n"),
    ] {
        assert_eq!(desk.shell(&script).await.success(), expected, "{script}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn pipe_gets_no_row_twice_after_a_move_or_the_command_fails() {
    let mut cluster = Cluster::of(2).await;
    let gate = tempfile::tempdir().unwrap();
    let go = gate.path().join("go");
    let script = |first: &str| format!("echo {first}; until [ -e {} ]; do sleep .1; done; echo 2", go.display());
    let (same, other) = (script("1"), script("$FLOCKWORK_ATTEMPT"));
    let run = |script| cluster.begin(&[0], &["run", "--require", "node=node-1", "--", "sh", "-c", script]);
    let (mut same, mut other) = (run(&same), run(&other));
    assert_eq!([same.line().await, other.line().await], ["1", "1"]);
    cluster.kill_with_its_guard(1).await;
    cluster.restart(&[1]).await;
    fs::write(go, "").unwrap();
    assert_eq!(same.finish().await.success(), "1\n2\n");
    let other = other.finish().await;
    assert!(other.code == Some(125) && other.err.contains("`flockwork logs "), "{other:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn killed_work_fails_its_job_but_a_server_that_is_left_behind_does_not() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let ran = desk.shell("flockwork run -- sh -c 'sleep 600 &'").await;
    assert!(ran.code == Some(1) && ran.err.contains("`wait`"), "{ran:?}");
    let script = "code flockwork parallel 'sleep {} &' ::: 600 601
        code flockwork run -- sh -c 'sleep 600 & true'
        code flockwork run -- bash -c 'sleep 600 & true &>/dev/null'";
    assert_eq!(codes(&desk, script).await, "2 0 0 ");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn logs_of_an_array_show_the_tasks_after_a_gap() {
    let cluster = Cluster::with(1, |_| "--log-limit 1MiB".to_owned()).await;
    let script = "flockwork submit --array 1-3 --wait -- sh -c '[ {} != 2 ] || seq 600000; echo end {}' >&2
        flockwork logs last >all || echo $?; grep end all";
    let ran = Desk::at(&cluster).shell(script).await;
    assert!(ran.out == "1\nend 1\nend 2\nend 3\n" && ran.err.contains(".2: the output is incomplete"), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_of_parallel_tells_the_rows_of_tasks_from_an_edit() {
    let cluster = Cluster::of(1).await;
    for (edit, rows) in [(":", "2"), ("echo : >>'my job.sh'", "3"), ("echo more >>settings", "3")] {
        let desk = Desk::at(&cluster);
        fs::write(desk.path("my job.sh"), "touch begun; until [ -e go ]; do sleep .1; done; echo row >>$2\n").unwrap();
        let script = format!(
            r#"echo head >rows; echo a >settings; set -- "sh 'my job.sh' settings rows" ::: 1
            flockwork parallel --joblog log "$@" &
            until [ -e begun ] && flockwork job last >/dev/null; do sleep .1; done; kill -9 $!
            touch go; flockwork wait last >&2; {edit}
            flockwork parallel --joblog log --resume "$@"; wc -l <rows"#
        );
        assert_eq!(desk.shell(&script).await.success().trim(), rows, "{edit}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commands_that_share_a_terminal_leave_no_progress_bars() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "flockwork run -- sh -c 'until [ -e go ]; do sleep .1; done; echo first' &
        until [ -e drawn ]; do sleep .1; done
        flockwork run echo second; touch go; wait; echo ended; read key";
    let mut terminal = Terminal::start(&desk, script);
    terminal.answers("", "waiting for output").await;
    fs::write(desk.path("drawn"), "").unwrap();
    terminal.answers("", "ended").await;
    assert_eq!(terminal.text().split_whitespace().collect::<Vec<_>>(), ["second", "first", "ended"]);
    assert_eq!(terminal.ends_after("\n").await, Some(0));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn killed_work_of_a_script_file_fails_its_job() {
    let cluster = Cluster::of(1).await;
    let script = r"printf '#!/bin/sh\nsleep 600 &\n' >work; printf '#!/bin/sh\n./work\ntrue\n' >suite; chmod +x work suite
        code flockwork run -- sh -e work; code flockwork run --sync -- ./work; code flockwork parallel sh work ::: 1 2
        code flockwork run -- ./suite; code flockwork run -- sh -c './work; test -e work'";
    assert_eq!(codes(&Desk::at(&cluster), script).await, "1 1 2 0 0 ");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn sync_is_silent_about_its_new_output_file_and_spells_a_name_in_latin_1() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let ran = desk.shell("flockwork run --sync -- echo 1 >out.txt").await;
    assert_eq!((ran.code, ran.err.contains("out.txt")), (Some(0), false), "{ran:?}");
    let ran = desk.shell("flockwork run --sync -- echo 2 >>out.txt").await;
    assert!(ran.err.contains("leaves out: out.txt"), "{ran:?}");
    let ran = desk.shell(r#"flockwork run --sync -- sh -c 'echo x >$(printf "caf\351")'"#).await;
    assert!(ran.code == Some(1) && ran.err.contains(r#""caf\xE9" is not UTF-8, so `fetch` cannot"#), "{ran:?}");
}
