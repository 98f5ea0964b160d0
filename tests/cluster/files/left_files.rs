//! Tests that no node deletes the only copy of a file which a job has written.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::space::wait_for_output;
use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::files::Desk;
use crate::program::Running;
use crate::seconds;

/// Lists the files below the current directory with their contents.
const SHOW: &str = "grep -r '' . | sed 's/flockwork-[0-9a-f]*/ID/' | LC_ALL=C sort";

/// Prints the number of files with this name on the first node.
fn count_on_node(cluster: &Cluster, name: &str) -> String {
    format!("find {} -name {name} | wc -l", cluster.node(0).data_dir().display())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn new_and_changed_files_stay_on_the_node_until_the_job_is_removed() {
    let mut cluster = Cluster::of(2).await;
    let job = "mkdir -p out/__pycache__ .venv; echo 2 | tee changed out/new out/__pycache__/c .venv/e $TMPDIR/t";
    let mut id = String::new();
    for inputs in ["--project", "--in same --in changed"] {
        let submit = format!("flockwork submit --wait --require node=node-0 {inputs} -- sh -c '{job}'");
        let run = Desk::at(&cluster).shell(&format!("echo 1 | tee same >changed; {submit}")).await;
        assert!(run.err.contains("2 files that it left stay on its node: `flockwork fetch "), "{run:?}");
        id = run.success().trim().to_owned();
        let fetch = format!("FLOCKWORK_ADDR={} flockwork fetch {id} '**' '.*' >&2", cluster.node(1).http_addr());
        assert_eq!(Desk::at(&cluster).shell(&format!("{fetch}; {SHOW}")).await.success(), "./changed:2\n./out/new:2\n");
    }
    assert_eq!(cluster.get(1, &format!("/v1/jobs/{id}/files/out/new")).await, (200, json!(2)));
    let impact = cluster.flockwork(&[0], &["impact", "node-0"]).await;
    assert!(!impact.out.contains(&id), "{impact:?}");
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    let desk = Desk::at(&cluster);
    assert_eq!(
        desk.shell(&format!("flockwork fetch {id}; flockwork rm {id} >&2")).await.success(),
        "changed\nout/new\n"
    );
    wait_for_output(&cluster, &count_on_node(&cluster, "new"), "1").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_writes_nothing_or_names_its_results_leaves_nothing() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir d; touch d/a b; flockwork run --project --data d -- cat d/a b
        flockwork run --in b --out result -- touch result scratch ../scratch";
    let run = Desk::at(&cluster).shell(script).await;
    assert!(run.code == Some(0) && !run.err.contains("warning"), "{run:?}");
    wait_for_output(&cluster, &count_on_node(&cluster, "scratch"), "0").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_of_tasks_steps_ranks_retries_and_reused_jobs_can_be_fetched() {
    let cluster = Cluster::of(2).await;
    let flow = r#"printf "[steps.a]\nrun = 'echo 1 >f'\nfiles_in = ['in']\n[steps.b]\nrun = 'true'\n" >flow.toml
        flockwork submit --wait -f flow.toml; of_flow=--flow"#;
    let cached = "flockwork run --cache --in in -- sh -c 'echo 1 >f'";
    for (submit, expected) in [
        ("flockwork submit --wait --in in --array 1-2 -- sh -c 'echo {} >f{}'", "./f1:1\n./f2:2\n"),
        ("flockwork parallel --project 'echo {} >f{}' ::: 1", "./f1:1\n"),
        (flow, "./a/f:1\n"),
        ("flockwork run --in in --nodes 2 -- sh -c 'echo $FLOCKWORK_RANK >f'", "./f:0\n./rank-1/f:1\n"),
        ("flockwork run --in in --retries 1 -- sh -c 'echo 1 >f$FLOCKWORK_ATTEMPT; test -e f2'", "./f2:1\n"),
        (&format!("{cached}; {cached}"), "./f:1\n"),
    ] {
        let script = format!("touch in; {{ {submit}; flockwork fetch last $of_flow --to got; }} >&2; cd got; {SHOW}");
        assert_eq!(Desk::at(&cluster).shell(&script).await.success(), expected, "{submit}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_in_place_of_a_missing_directory_are_kept_and_fail_the_command() {
    let cluster = Cluster::of(1).await;
    for (job, expected) in [("mkdir .cache; echo 1 | tee .cache/a >$TMPDIR/b", 0), ("echo 42 >result", 125)] {
        let spec = json!({"command": ["sh", "-c", job], "cwd": "/no/such/dir", "cwd_optional": true});
        let (id, desk) = (cluster.submit(0, spec).await, Desk::at(&cluster));
        let waited = desk.shell(&format!("flockwork wait {id}")).await;
        assert_eq!(waited.code, Some(expected), "{waited:?}");
        if expected != 0 {
            assert!(waited.err.contains(&format!("`flockwork fetch {}` copies it", &id[..12])), "{waited:?}");
            desk.shell(&format!("flockwork fetch {id}")).await;
            assert_eq!(fs::read_to_string(desk.path("result")).unwrap(), "42\n");
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_limit_clears_the_oldest_files_and_a_loss_is_no_success() {
    let cluster = Cluster::with(1, |_| "--cache-limit 1MiB".to_owned()).await;
    let desk = Desk::at(&cluster);
    let leave = |name: &str, size: &str| {
        format!("flockwork run --own-dir --name {name} -- sh -c 'head -c {size} /dev/urandom >{name}'")
    };
    desk.shell(&format!("{}; {}", leave("older", "600K"), leave("newer", "600K"))).await.success();
    wait_for_output(&cluster, &count_on_node(&cluster, "older"), "0").await;
    assert_eq!(desk.shell("flockwork fetch newer").await.success(), "newer\n");
    let gone = desk.shell("flockwork fetch older").await;
    assert!(gone.code == Some(3) && gone.err.contains("--cache-limit"), "{gone:?}");
    let too_large = desk.shell(&leave("large", "2M")).await;
    assert!(too_large.code == Some(125) && too_large.err.contains("--cache-limit: `--out"), "{too_large:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn results_above_the_directory_arrive_within_it_and_fail_the_command() {
    let cluster = Cluster::of(1).await;
    let job = "mkdir ../tmp; echo 1 >../tmp/model; echo 3 >../../../../../../../../log";
    for options in ["--sync", "--own-dir"] {
        let desk = Desk::at(&cluster);
        let run = desk.shell(&format!("mkdir src; cd src; touch in; flockwork run {options} -- sh -c '{job}'")).await;
        assert!(run.code == Some(125) && run.err.contains("`../../../../../../../../log`, `../tmp/model`"), "{run:?}");
        let shown = desk.shell(&format!("(cd src; flockwork fetch last >&2 || :); {SHOW}")).await.success();
        assert_eq!(shown, "./src/above-8.ID/log:3\n./src/above.ID/tmp/model:1\n");
    }
    let later = "touch in; flockwork run --sync -- sh -c 'mkdir ../empty; test ! -e ../../../../../../../../log'";
    Desk::at(&cluster).shell(later).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn container_keeps_its_files_and_those_above_its_directory() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    for options in ["--sync", "--in in"] {
        let run = format!("flockwork run {options} --image {IMAGE} --user guest -- sh -c");
        let script = format!(
            "touch in; {run} true; {run} 'echo 1 >new; echo 2 >../up' || echo $?; flockwork fetch last >&2 || :; {SHOW}"
        );
        assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "125\n./above.ID/up:2\n./new:1\n", "{options}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_of_another_os_user_leaves_its_files_too() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let cluster = Cluster::of(1).await;
    for user in ["isolated", "65534"] {
        let run = format!("flockwork run --user {user} --in in -- sh -c 'umask 077; echo 1 >new'");
        let script = format!("touch in; {run}; flockwork fetch last; flockwork rm last >&2");
        assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "new\n", "{user}");
    }
}

/// Starts a node that cannot mount the data of its jobs read-only. `dir` gets its program.
async fn node_without_mounts(dir: &tempfile::TempDir) -> Cluster {
    let (wrapper, program) = (dir.path().join("flockwork"), env!("CARGO_BIN_EXE_flockwork"));
    let limited = "$([ $(id -u) != 0 ] || echo setpriv --bounding-set=-sys_admin)";
    fs::write(&wrapper, format!("#!/bin/sh\nexec {limited} {program} \"$@\"\n")).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    Cluster::of_program(1, wrapper.as_os_str(), "--slots 2").await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn replaced_and_new_files_among_data_return() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = node_without_mounts(&dir).await;
    let script = format!(
        "mkdir ref; echo old | tee table ref/a ref/b >moved; chmod 640 table
        flockwork run --sync --data table --data ref -- sh -c 'echo i >ref/index; sed -i s/old/new/ table ref/a; mv moved ref'
        stat -c %a table; cat table; cd ref; {SHOW}"
    );
    let run = Desk::at(&cluster).shell(&script).await;
    assert!(!run.err.contains("ref/b"), "{run:?}");
    assert_eq!(run.success(), "640\nnew\n./a:new\n./b:old\n./index:i\n./moved:old\n");

    let script = format!(
        "mkdir ref src; echo old >ref/a; cd src; touch in
        flockwork run --sync --data ../ref -- sh -c 'echo i >ref/index; sed -i s/old/new/ ref/a' || echo failed; cd ..; {SHOW}"
    );
    let run = Desk::at(&cluster).shell(&script).await;
    assert!(run.err.contains("--data from elsewhere"), "{run:?}");
    assert_eq!(run.success(), "failed\n./ref/a:old\n./src/ref.ID/a:new\n./src/ref.ID/index:i\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn renames_and_deletions_among_data_return() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = node_without_mounts(&dir).await;
    let script = "mkdir -p ref/old; echo 1 | tee ref/x ref/same >ref/old/z
        flockwork run --sync --data ref -- sh -c 'mv ref/x ref/y; rm -rf ref/old; mkdir ref/new'
        echo $(find ref | sort); cat ref/y .flockwork-trash/*/ref/x .flockwork-trash/*/ref/old/z";
    let run = Desk::at(&cluster).shell(script).await;
    assert!(!run.err.contains("ref/same"), "{run:?}");
    assert_eq!(run.success(), "ref ref/new ref/same ref/y\n1\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn data_that_an_isolated_job_has_renamed_keeps_its_old_name() {
    if !rustix::process::geteuid().is_root() {
        return crate::skip::skip("only root can isolate jobs");
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = node_without_mounts(&dir).await;
    let desk = Desk::at(&cluster);
    let run = "flockwork run --sync --user isolated --data table --";
    desk.shell(&format!("echo 1 >table; {run} cp table copy; test -e copy")).await.success();
    let renamed = desk.shell(&format!("{run} mv table moved")).await;
    assert!(renamed.code != Some(0) && renamed.err.contains("`moved` (a file of another user"), "{renamed:?}");
    assert_eq!(fs::read_to_string(desk.path("table")).unwrap(), "1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_of_a_worker_outlast_a_crash_and_the_cache_limit() {
    let mut cluster = Cluster::with(1, |_| "--cache-limit 1MiB".to_owned()).await;
    let worker = r#"head -c 2M /dev/urandom >model; touch "${FLOCKWORK_RESULT_FILE%/*}/has-written"
        exec >&- 2>&-; printf "\0" >&$FLOCKWORK_WORKER_FD; read -u $FLOCKWORK_WORKER_FD"#;
    for crashes in [false, true] {
        let submit =
            format!("touch in; flockwork submit --wait --in in -e FLOCKWORK_KEEP_WARM=1h -- bash -c '{worker}'");
        let id = Desk::at(&cluster).shell(&submit).await.success().trim().to_owned();
        if crashes {
            cluster.kill(0).await;
        } else {
            cluster.leave(0).await;
        }
        cluster.restart(&[0]).await;
        let fetch = format!("flockwork fetch {id} 2>/dev/null && wc -c <model || :");
        wait_for_output(&cluster, &fetch, "model\n2097152").await;
    }
    assert_eq!(Desk::at(&cluster).shell("flockwork run --own-dir -- ls -A").await.success(), "");
    assert_eq!(Desk::at(&cluster).shell(&count_on_node(&cluster, "model")).await.success(), "2\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_with_more_than_a_million_inputs_leaves_its_files() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "mkdir d; (cd d; seq 20000 | xargs touch)
        flockwork run $(seq -f '--in %g=d' 51) -- sh -c 'echo 1 >result'; flockwork fetch last";
    let run = Running::start(desk.command("sh"), ["-ec", script]).finish_within(seconds(1_800)).await;
    assert_eq!(run.success(), "result\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn untouched_file_of_the_project_is_no_output() {
    let cluster = Cluster::of(1).await;
    let script = "echo 987 | tee r.json >named; ln -s named link
        flockwork submit --wait --project --in named --array 1-2 --out r.json --out named --out link -- \
            sh -c '[ {} = 1 ] || echo 123 >r.json' >&2
        flockwork results last | cut -d, -f5; flockwork fetch last.1 --to got";
    let run = Desk::at(&cluster).shell(script).await;
    assert!(run.err.contains("the job has not touched the project's old version"), "{run:?}");
    assert_eq!(run.success(), "result\n\n123\ngot/named\n");
}
