//! `--checkpoint PATH` lets a program continue from the state that it has saved in a file.

use std::fs;

use rustix::process::{Pid, Signal};

use super::Desk;
use crate::cluster::{Cluster, text};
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
    let job = "if grep -q saved out/state; then cat out/state; else echo saved >out/state; sleep 1000; fi";
    let submit =
        format!("mkdir out; echo sent >out/state; flockwork submit --sync --checkpoint ./out/state -- sh -c '{job}'");
    let id = desk.shell(&submit).await.success().trim().to_owned();
    cluster.job_where(0, &id, |job| job["checkpoint"].is_object()).await;
    let node = cluster.runs_on(0, &id).await;
    let other = cluster.node((node + 1) % 3).http_addr();
    rustix::process::kill_process(Pid::from_raw(cluster.pid(node).cast_signed()).unwrap(), Signal::KILL).unwrap();
    let fetch = format!("export FLOCKWORK_ADDR={other}; flockwork fetch --follow last >&2; flockwork logs last");
    assert_eq!(desk.shell(&format!("{fetch}; cat out/state")).await.success(), "saved\nsaved\n");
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
async fn save_after_sigterm_counts_only_if_no_process_was_killed() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let python = "import signal, sys
def save(*_):
    open('state', 'w').write('last')
    sys.exit(1)
signal.signal(signal.SIGTERM, save)
print('ready', flush=True)
signal.pause()";
    fs::write(desk.path("handler.py"), python).unwrap();
    for (other_process, expected) in [("true", "last\n"), ("sleep 100 & true", "first\n")] {
        let script = format!(
            "[ -e state ] && exec cat state; echo first >state; await_save; {other_process}; exec python3 handler.py"
        );
        let submit = format!("{} --in handler.py --checkpoint state -- sh job >&2", submit(&desk, &script));
        let stop = "until flockwork logs last | grep -q ready; do sleep .1; done; flockwork cancel last >&2; flockwork wait last >&2 || true";
        let resumed = format!("{submit}; {stop}; flockwork retry last --resume --wait >&2; flockwork logs last");
        assert_eq!(desk.shell(&resumed).await.success(), expected);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn torn_file_replaces_neither_the_checkpoint_nor_the_local_one() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "echo 'second version' >state; await_save; sh -c 'printf thi >state; kill -9 $$'; sleep 3; exit 1";
    submit(&desk, script);
    let run = "flockwork run --sync -e PATH -e ADDRESS=$FLOCKWORK_ADDR --checkpoint state -- sh job";
    let ran = desk.shell(&format!("echo 'first version' >state; {run}")).await;
    assert!(ran.code == Some(1) && ran.err.contains("`state` may be torn"), "{ran:?}");
    let both = desk.shell("flockwork fetch last --checkpoint >&2; cat state checkpoint").await;
    assert_eq!(both.success(), "first version\nsecond version\n");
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
