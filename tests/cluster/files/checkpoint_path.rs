//! `--checkpoint PATH` lets a program continue from the state that it has saved in a file.

use std::fs;

use rustix::process::{Pid, Signal};

use super::Desk;
use crate::cluster::{Cluster, text};
use crate::docker::{Docker, IMAGE};
use crate::faults::disks::TinyDisk;
use crate::{eventually, seconds};

/// A shell function that returns when the cluster has a checkpoint of this job.
const AWAIT_SAVE: &str = r#"await_save() {
    until flockwork job $FLOCKWORK_JOB_ID --addr $ADDRESS | grep -q ^checkpoint; do sleep .2; done
}"#;

/// Writes the script `job`, and returns the beginning of the command that submits it.
fn submit(desk: &Desk<'_>, script: &str) -> &'static str {
    fs::write(desk.path("job"), format!("{AWAIT_SAVE}\n{script}")).unwrap();
    "flockwork submit -e PATH -e ADDRESS=$FLOCKWORK_ADDR --in job --backoff 0s"
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn program_continues_on_another_node_and_its_state_returns() {
    let mut cluster = Cluster::of(3).await;
    let desk = Desk::at(&cluster);
    let job =
        "echo row >>log; if grep -q saved out/state; then cat out/state; else echo saved >out/state; sleep 1000; fi";
    let submit =
        format!("mkdir out; echo sent >out/state; flockwork submit --sync --checkpoint ./out/state -- sh -c '{job}'");
    let id = desk.shell(&submit).await.success().trim().to_owned();
    cluster.job_where(0, &id, |job| job["checkpoint"].is_object()).await;
    let node = cluster.runs_on(0, &id).await;
    let other = cluster.node((node + 1) % 3).http_addr();
    rustix::process::kill_process(Pid::from_raw(cluster.pid(node).cast_signed()).unwrap(), Signal::KILL).unwrap();
    let fetch = format!("export FLOCKWORK_ADDR={other}; flockwork fetch --follow last >&2; flockwork logs last");
    assert_eq!(desk.shell(&format!("{fetch}; cat out/state log")).await.success(), "saved\nsaved\nrow\nrow\n");
    drop(desk);
    cluster.kill(node).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_attempt_after_a_kill_finds_a_whole_directory() {
    let cluster = Cluster::with(1, |_| "--slots 16".to_owned()).await;
    let desk = Desk::at(&cluster);
    // The writer is killed at its step number `$1`, behind a shell. In the tasks from 7 on, the time limit strikes there.
    let script = r#"
        if [ -e state ]; then cat state/a state/b state/c | xargs; exit; fi
        mkdir state; for name in a b c; do echo 1 1 >state/$name; done; await_save
        sh -c 'step=0
            stop() { flockwork update $FLOCKWORK_JOB_ID --timeout 1s --addr $ADDRESS >&2; sleep 100; }
            pass() {
                step=$((step + 1)); [ $step = $((($0 - 1) % 6 + 1)) ] || return 0
                sleep $1; if [ $0 -le 6 ]; then kill -9 $$; else stop; fi
            }
            for name in a b c; do exec 3>state/$name; printf "2 " >&3; pass 5; echo 2 >&3; exec 3>&-; pass 0; done' $1
        exit 1"#;
    let submit = submit(&desk, script);
    let run =
        format!("{submit} --array 1-12 --retries 1 --checkpoint state --wait -- sh job {{}} >&2; flockwork logs last");
    let found = desk.shell(&run).await.success();
    assert_eq!(found.lines().count(), 12, "{found}");
    assert!(found.lines().all(|line| ["1 1 1 1 1 1", "2 2 2 2 2 2"].contains(&line)), "{found}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn save_after_sigterm_counts_only_if_its_writer_was_not_killed() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let python = "import signal, sys
def save(*_):
    open('state', 'w').write('last\\n')
    sys.exit(1)
signal.signal(signal.SIGTERM, save)
print('ready', flush=True)
signal.pause()";
    fs::write(desk.path("handler.py"), python).unwrap();
    let victim = "exec 3>state; printf 'longer, but torn' >&3; echo ready; sleep 100";
    for (program, expected) in
        [("exec python3 handler.py", "last\n"), ("python3 handler.py; true", "last\n"), (victim, "once\n")]
    {
        let script = format!("[ -e state ] && exec cat state; echo once >state; await_save; {program}");
        let submit = format!("{} --in handler.py --checkpoint state -- sh job >&2", submit(&desk, &script));
        let stop = "until flockwork logs last | grep -q ready; do sleep .1; done; flockwork cancel last >&2; flockwork wait last >&2 || true";
        let resumed = format!("{submit}; {stop}; flockwork retry last --resume --wait >&2; flockwork logs last");
        assert_eq!(desk.shell(&resumed).await.success(), expected);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn torn_file_returns_but_does_not_replace_the_checkpoint() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "echo 'second version' >state; await_save; sh -c 'printf thi >state; kill -9 $$'; sleep 3; exit 1";
    submit(&desk, script);
    let run = "flockwork run --sync -e PATH -e ADDRESS=$FLOCKWORK_ADDR --checkpoint state -- sh job";
    let ran = desk.shell(&format!("echo 'first version' >state; {run}")).await;
    assert!(ran.code == Some(1) && ran.err.contains("`state` may be torn"), "{ran:?}");
    let both = desk.shell("flockwork fetch last --checkpoint >&2; cat state checkpoint").await;
    assert_eq!(both.success(), "thisecond version\n");
}

/// Runs `script` with `--sync` until its second attempt has succeeded, and returns the output of `check`.
async fn after_second_attempt(prepare: &str, path: &str, script: &str, check: &str) -> String {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    submit(&desk, script);
    let run = "flockwork run --sync -e PATH -e ADDRESS=$FLOCKWORK_ADDR --retries 1 --backoff 0s";
    desk.shell(&format!("{prepare}; {run} --checkpoint {path} -- bash job >&2; {check}")).await.success()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn deleted_files_stay_deleted() {
    let script = "if [ -e state ]; then rm work.tmp; ls inbox done >found; exit; fi
        mkdir done; mv inbox/a done; touch work.tmp; echo 1 >state; await_save; kill -9 $$";
    let found =
        after_second_attempt("mkdir inbox; touch inbox/a inbox/b", "state", script, "xargs <found; echo *").await;
    assert_eq!(found, "done: a inbox: b\ndone found inbox job state\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_that_the_job_does_not_keep_are_restored_and_do_not_return() {
    let cluster = Cluster::of(1).await;
    let script = "if [ -e state ]; then echo 2 >part-2; cat part-* | tee result; ls todo; rm part-* state; exit; fi
        echo 1 >part-1; rm todo/a; echo 1 >state; await_save; kill -9 $$";
    for options in ["--out result", "--project --out result", ""] {
        let desk = Desk::at(&cluster);
        let submit = format!("{} --in todo {options} --retries 1 --checkpoint state --wait", submit(&desk, script));
        let read = "flockwork logs last; flockwork fetch last --to got";
        let found = desk.shell(&format!("mkdir todo; touch todo/a todo/b; {submit} -- sh job >&2; {read}")).await;
        assert_eq!(found.success(), "1\n2\nb\ngot/result\n", "{options}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn save_without_its_scratch_files_makes_all_later_attempts_incomplete() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "case $FLOCKWORK_ATTEMPT in 1) truncate -s 1025M part; touch result;; 3) exec ls -A;; esac
        echo $FLOCKWORK_ATTEMPT >state; exit 1";
    let submit = format!("{} --out result --checkpoint state", submit(&desk, script));
    let continued = desk.shell(&format!("{submit} --retries 2 --wait -- sh job")).await;
    assert!(continued.code == Some(125) && continued.err.contains("continued from a checkpoint"), "{continued:?}");
    assert_eq!(desk.shell("flockwork logs last").await.success(), "job\nresult\nstate\n");
    let unbroken = "truncate -s 1025M part; touch result; echo 1 >state";
    desk.shell(&format!("{submit} --wait -- sh -c '{unbroken}'")).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn only_the_submitter_reads_a_save_with_files_that_the_job_does_not_keep() {
    let cluster = Cluster::of(1).await;
    let script = "bo=$(flockwork token create bo --role submit -o id)
        id=$(flockwork submit --checkpoint state -- sh -c 'touch private state; exec sleep 1000')
        until flockwork job $id | grep -q ^checkpoint; do sleep .2; done
        flockwork cancel $id >&2; flockwork wait $id >&2 || true
        FLOCKWORK_TOKEN=$bo flockwork fetch $id --attempt 1 >&2 || true; echo *
        flockwork fetch $id --attempt 1 >&2; echo *";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "*\nprivate state\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn scratch_file_of_another_rank_makes_the_next_attempt_incomplete() {
    let cluster = Cluster::of(2).await;
    // The first job is saved while it runs, and the second at its end.
    for wait in ["await_save", "true"] {
        let desk = Desk::at(&cluster);
        let script = format!(
            "touch result; [ -e state ] && exec touch part
            if [ $FLOCKWORK_RANK = 1 ]; then touch part; echo ready; sleep 1000; fi
            until flockwork logs $FLOCKWORK_JOB_ID --addr $ADDRESS | grep -q ready; do sleep .2; done
            echo 1 >state; {wait}; exit 1"
        );
        let submit = format!("{} --nodes 2 --retries 1 --out result --checkpoint state", submit(&desk, &script));
        let ran = desk.shell(&format!("{submit} --wait -- sh job")).await;
        assert!(ran.code == Some(125) && ran.err.contains("rank 1: it continued"), "{wait}: {ran:?}");
        let fetched = desk.shell("flockwork fetch last rank-1 >&2 || true; ls -A rank-1").await;
        assert_eq!(fetched.success(), "result\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn copy_that_does_not_fit_is_not_made_and_the_waiting_command_says_so() {
    let mut cluster = Cluster::of(1).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    let script = "head -c 40M /dev/zero >large; echo 1 >state; sleep 1000";
    let mut waiting =
        cluster.begin(&[0], &["run", "--out", "large", "--checkpoint", "state", "--", "sh", "-c", script]);
    waiting.wait_for_message("no checkpoint protects it, because `state` cannot be saved: the node's disk").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn scratch_files_that_do_not_fit_are_left_out() {
    let mut cluster = Cluster::of(1).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    // The first job is saved while it runs, and the second at its end.
    for wait in ["await_save", "true"] {
        let desk = Desk::at(&cluster);
        let script =
            format!("[ -e state ] && exec ls; head -c 40M /dev/zero >large; touch result state; {wait}; exit 1");
        let submit = format!("{} --retries 1 --out result --checkpoint state", submit(&desk, &script));
        let ran = desk.shell(&format!("{submit} --wait -- sh job")).await;
        assert!(ran.code == Some(125) && !ran.err.contains("no checkpoint protects"), "{wait}: {ran:?}");
        assert_eq!(desk.shell("flockwork logs last").await.success(), "job\nresult\nstate\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn script_notices_the_exit_of_its_child_right_after_a_pause() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // Files come and go until the shell has been paused.
    let script = "trap 'sleep .01; exit' CONT; echo 1 >state; while :; do touch token; rm token; done";
    fs::write(desk.path("job"), script).unwrap();
    let id = desk.shell("flockwork submit --sync --checkpoint state -- script -qec 'sh job' /dev/null").await.success();
    assert_eq!(cluster.ended(0, id.trim()).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parent_that_stops_itself_after_a_pause_is_continued() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // Files come and go until the child has been paused.
    let python = "import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD, signal.SIGCONT])
if os.fork():
    signal.sigwait([signal.SIGCHLD])
    os.kill(os.getpid(), signal.SIGSTOP)
    os.wait()
else:
    open('state', 'w').write('saved')
    while signal.SIGCONT not in signal.sigpending():
        os.mknod('token'); os.remove('token')";
    fs::write(desk.path("parent.py"), python).unwrap();
    let id = desk.shell("flockwork submit --sync --checkpoint state -- python3 parent.py").await.success();
    assert_eq!(cluster.ended(0, id.trim()).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn saved_absolute_paths_lead_to_the_present_directory() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let script = r#"echo 'pwd -P >>state; for dir in $(cat state); do mkdir -p $dir/out; echo row >>$dir/out/log; done
            [ $(wc -l <state) = 3 ]' >job
        flockwork run --sync --retries 1 --backoff 0s --checkpoint state -- sh job || rm -r out state
        flockwork retry last --resume --sync --wait >&2
        wc -l <out/log; sort -u state | wc -l; for dir in $(cat state); do [ ! -e ${dir%%/_/*} ] || echo $dir; done"#;
    assert_eq!(desk.shell(script).await.success(), "6\n3\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn earlier_directory_that_is_taken_fails_only_a_job_that_uses_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    for (state, take, error) in [
        ("$PWD", "mkdir $old", Some("was written to the directory of an earlier attempt")),
        ("$PWD", "ln -s $PWD $old", Some("which another attempt uses")),
        (".", "mkdir $old; touch $old/left", None),
        (".", "mkdir $old; touch -d tomorrow $old/written-by-the-earlier-attempt", None),
        (".", "ln -s $PWD $old", None),
    ] {
        let job = format!("[ -e state ] && exec touch $(cat state)/result; pwd -P; echo {state} >state; exit 1");
        let script = format!(
            "old=$(flockwork run --out result --checkpoint state -- sh -c '{job}') || mkdir -p ${{old%/own}}; {take}
            flockwork retry last --resume >&2
            until flockwork job last | grep -E '^state +(succeeded|failed)|another attempt' >&2; do sleep .2; done
            flockwork job last; flockwork cancel last >&2 || true; test ! -e result"
        );
        let found = desk.shell(&script).await.success();
        assert!(found.contains(error.unwrap_or("succeeded")), "{take}: {found}");
        assert_eq!(found.contains("succeeded"), error.is_none(), "{take}: {found}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_that_is_deleted_at_sigterm_stays_deleted() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "[ -e state ] && exec ls; trap 'rm target; exit 2' TERM
        echo half >target; echo 1 >state; await_save; echo ready; sleep 100 & wait";
    let submit = format!("{} --out target --checkpoint state -- sh job >&2", submit(&desk, script));
    let stop = "until flockwork logs last | grep -q ready; do sleep .1; done; flockwork cancel last >&2; flockwork wait last >&2 || true";
    let resumed = format!("{submit}; {stop}; flockwork retry last --resume --wait >&2; flockwork logs last");
    assert_eq!(desk.shell(&resumed).await.success(), "job\nstate\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn empty_file_can_mark_the_moment() {
    let script = "echo row >>log; [ -e mark ] && exit; touch mark; await_save; kill -9 $$";
    assert_eq!(after_second_attempt("true", "mark", script, "cat log").await, "row\nrow\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn link_stays_a_link() {
    let script = "if [ -e latest ]; then mkdir two; echo 2 >two/model; ln -sfn two latest; exit; fi
        mkdir one; echo 1 >one/model; ln -s one latest; await_save; kill -9 $$";
    assert_eq!(after_second_attempt("true", "latest", script, "cat one/model latest/model").await, "1\n2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn large_log_that_keeps_growing_is_saved() {
    let script = "[ -e state ] && exit
        seq 1000000 >log; while :; do echo more; sleep .005; done >>log & echo 1 >state; await_save; kill -9 0";
    assert_eq!(after_second_attempt("true", "state", script, "grep -vc more log").await, "1000000\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn save_waits_for_a_file_that_is_written_after_the_checkpoint() {
    let script = "[ -e last ] && exit
        { printf first; echo 1 >last; sleep 4; echo ' second'; } >best; await_save; kill -9 $$";
    assert_eq!(after_second_attempt("true", "last", script, "cat best").await, "first second\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn paused_job_gives_one_moment_and_its_shell_notices_nothing() {
    // The token moves all the time, so a copy that is not of one moment has none or two.
    let script = r#"[ -e state ] && exit
        set -m; mkdir a b; touch a/token; echo 1 >state; (await_save; touch "$TMPDIR/saved") &
        python3 -c 'import os
while not os.path.exists(os.environ["TMPDIR"] + "/saved"):
    for old, new in ["ab", "ba"]:
        os.rename(old + "/token", new + "/token"); os.utime(new + "/token")' || exit 0
        exit 1"#;
    let check = "ls */token | wc -l; flockwork job last | grep -c 'attempt 2 succeeded'";
    assert_eq!(after_second_attempt("true", "state", script, check).await, "1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn database_with_an_open_connection_is_saved_with_its_journal() {
    for mode in ["wal", "delete"] {
        let script = format!(
            r#"python3 -c 'import os, sqlite3, time
db = sqlite3.connect("runs.db"); db.execute("pragma journal_mode = {mode}")
db.execute("create table if not exists rows(value)"); db.execute("insert into rows values(1)"); db.commit()
if os.environ["FLOCKWORK_ATTEMPT"] == "1":
    db.execute("insert into rows values(randomblob(5000000))"); time.sleep(1000)
db.close()' &
            if [ $FLOCKWORK_ATTEMPT = 1 ]; then await_save; kill -9 0; fi; wait"#
        );
        let count = r#"python3 -c 'import sqlite3; print(*sqlite3.connect("runs.db").execute("select * from rows"))'"#;
        let found = after_second_attempt("true", "runs.db", &script, &format!("echo runs*; {count}")).await;
        assert_eq!(found, "runs.db\n(1,) (1,)\n", "{mode}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unfinished_pieces_do_not_replace_the_checkpoint() {
    let script = "[ -e state ] && exit
        seq 4000 >state; await_save; seq 1000 >state; sleep 2; seq 1000 >>state; sleep 5; kill -9 $$";
    assert_eq!(after_second_attempt("true", "state", script, "wc -l <state").await, "4000\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn version_before_an_error_a_requeue_or_a_success_counts() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "echo $(($(cat state || echo 0) + 1)) >next; cat next >state
        case $FLOCKWORK_ATTEMPT in 1) exit 85;; 2) flockwork pod requeue; sleep 100;; esac";
    let run = format!("{} --retries 1 --checkpoint state --wait -- sh job >&2", submit(&desk, script));
    assert_eq!(
        desk.shell(&format!("{run}; flockwork fetch last --checkpoint >&2; cat checkpoint")).await.success(),
        "3\n"
    );
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resumed_retry_gets_the_corrected_script_below_the_saved_files() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "echo 'echo old >>log; echo 1 >state; exit 1' >job
        flockwork run --sync --checkpoint state -- sh job || rm log state
        echo 'echo new >>log; cat state >>log' >job
        flockwork retry last --resume --sync --wait >&2; cat log";
    assert_eq!(desk.shell(script).await.success(), "old\nnew\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn edit_that_a_saved_file_replaces_is_kept_in_the_trash() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "echo '[ -e state ] && exit; echo job >>log; echo 1 >state; exit 1' >job
        flockwork run --sync --checkpoint state -- sh job || echo edit >>log
        flockwork retry last --resume --sync --wait >&2; cat log .flockwork-trash/*/log";
    let run = desk.shell(script).await;
    assert!(run.err.contains("replaced log"), "{run:?}");
    assert_eq!(run.success(), "job\njob\nedit\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_rank_gets_the_checkpoint_and_its_own_files() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let script = "echo $FLOCKWORK_RANK >>log; [ -e state ] && exit
        if [ $FLOCKWORK_RANK = 1 ]; then echo ready; sleep 1000; fi
        until flockwork logs $FLOCKWORK_JOB_ID --addr $ADDRESS | grep -q ready; do sleep .2; done
        echo 1 >state; await_save; exit 1";
    let run = format!("{} --nodes 2 --retries 1 --out log --checkpoint state --wait -- sh job", submit(&desk, script));
    let logs = desk.shell(&format!("{run} >&2; flockwork fetch last >&2; cat log rank-1/log")).await;
    assert_eq!(logs.success(), "0\n0\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn container_resumes_with_its_files_and_without_an_open_version() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    let desk = Desk::at(&cluster);
    let script = "echo row >>log; [ -e state ] && exit; printf 'one ' >state
        exec 3>>state; sleep 5; echo two >&3; exec 3>&-; sleep 1000";
    fs::write(desk.path("job"), script).unwrap();
    let run = format!(
        "flockwork submit --driver container --image {IMAGE} --sync --checkpoint state --stop-grace 1s -- sh job >&2
        until flockwork job last | grep -q ^checkpoint; do sleep .2; done
        flockwork cancel last >&2; flockwork wait last >&2 || true
        flockwork retry last --resume --sync --wait >&2; cat state log"
    );
    assert_eq!(desk.shell(&run).await.success(), "one two\nrow\nrow\n");
}

#[tokio::test]
async fn path_must_belong_to_the_job_alone() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    for (options, message) in [
        ("--checkpoint /tmp/state", "--checkpoint"),
        ("--checkpoint ../state", "--checkpoint"),
        ("--checkpoint .", "not all of it"),
        ("--checkpoint state --cwd /tmp", "--cwd"),
        ("--checkpoint state --array 1-4 --tasks-per-job 2", "tasks_per_job"),
        ("--checkpoint ref/state --data ref", "read-only"),
    ] {
        let refused = desk.shell(&format!("mkdir -p ref; touch ref/a; flockwork submit {options} -- true")).await;
        assert!(refused.code == Some(2) && refused.err.contains(message), "{options}: {refused:?}");
    }
    let own = desk.shell("flockwork run -e PATH --checkpoint state -- flockwork pod checkpoint /dev/null").await;
    assert!(own.code != Some(0) && own.err.contains("has --checkpoint"), "{own:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_and_waiting_command_say_that_nothing_is_saved() {
    let cluster = Cluster::of(1).await;
    let run = |options: &[&str], script| {
        cluster.begin(&[0], &[options, &["--checkpoint", "state", "--", "sh", "-c", script]].concat())
    };
    let mut missing = run(&["run"], "sleep 1000");
    let mut open = run(&["submit", "--wait", "--array", "1-2", "--name", "open"], "exec 3>state; sleep 1000");
    eventually("`job` has the warning", seconds(150), async || {
        let job = cluster.flockwork(&[0], &["job", "open.1"]).await.out;
        if job.contains("no checkpoint protects it") { Ok(()) } else { Err(job) }
    })
    .await;
    missing.wait_for_message("`state` has not appeared").await;
    open.wait_for_message("`state` is always open").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_changed_pieces_travel_and_old_versions_go() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let script = r#"head -c 40M /dev/urandom >state; await_save
        saved() { flockwork job $FLOCKWORK_JOB_ID --addr $ADDRESS | grep ^checkpoint; }
        for round in 1 2 3; do
            before=$(saved); echo $round | dd of=state conv=notrunc status=none
            while [ "$(saved)" = "$before" ]; do sleep .2; done
        done; echo done; sleep 1000"#;
    let id = desk.shell(&format!("{} --checkpoint state -- sh job", submit(&desk, script))).await.success();
    eventually("the job has saved four times", seconds(300), async || {
        let output = desk.shell(&format!("flockwork logs {id}")).await.out;
        if output == "done\n" { Ok(()) } else { Err(text(&cluster.job(0, id.trim()).await["reason"])) }
    })
    .await;
    super::space::wait_for_pieces(&cluster, 10).await;
    let mut sent = 0.0;
    for node in [0, 1] {
        sent += cluster.metric(node, "flockwork_link_bytes_sent_total").await;
    }
    assert!((40e6..70e6).contains(&sent), "{sent}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_is_saved_while_its_temporary_files_come_and_go() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let python = "import itertools, os
for number in itertools.count():
    os.mknod(f'tmp-{number}')
    if number >= 20: os.remove(f'tmp-{number - 20}')
    if number == 20: open('state', 'w').write('saved')";
    fs::write(desk.path("churn.py"), python).unwrap();
    let id = desk.shell("flockwork submit --sync --checkpoint state -- python3 churn.py").await.success();
    cluster.job_where(0, id.trim(), |job| job["checkpoint"].is_object() && job["state"] == "running").await;
}
