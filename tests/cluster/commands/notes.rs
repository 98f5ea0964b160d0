//! Tests that the nodes' notes on a success reach each command that waits, for each kind of job.

use reqwest::Method;

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::skip::skip;

const KILLED: &str = "killed processes that it left running";

/// The script `leave` succeeds while its child still runs.
async fn desk_with_script(cluster: &Cluster) -> Desk<'_> {
    let desk = Desk::at(cluster);
    let script = "#!/bin/sh\nsleep 600 &\nuntil grep -q sleep /proc/$!/comm; do :; done\n";
    std::fs::write(desk.path("leave"), script).unwrap();
    desk.shell("chmod +x leave").await.success();
    desk
}

/// Returns the standard error of a script that must succeed.
async fn said(desk: &Desk<'_>, script: &str) -> String {
    let ran = desk.shell(script).await;
    assert_eq!(ran.code, Some(0), "{script}: {ran:?}");
    ran.err
}

/// The metrics that count the requests for lists of jobs.
async fn list_requests(cluster: &Cluster) -> Vec<String> {
    let text = cluster.request(0, Method::GET, "/metrics").send().await.unwrap().text().await.unwrap();
    let lines = text.lines().filter(|line| line.contains("\"GET\"") && line.contains("route=\"/v1/jobs\""));
    lines.map(str::to_owned).collect()
}

fn page_of_manual(name: &str) -> String {
    format!("{}/docs/{name}.md", env!("CARGO_MANIFEST_DIR"))
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn each_waiting_command_shows_equal_notes_in_one_line() {
    let cluster = Cluster::of(1).await;
    let desk = desk_with_script(&cluster).await;
    let spec = serde_json::json!({"command": [desk.path("leave")]});
    std::fs::write(desk.path("many.json"), format!("{spec}\n").repeat(20)).unwrap();
    std::fs::write(desk.path("flow.toml"), "[steps.a]\nrun = './leave'\n[steps.b]\nrun = 'true'\nafter = ['a']\n")
        .unwrap();
    for command in [
        "run ./leave",
        "wait last",
        "logs -f last",
        "run -o json ./leave",
        "run --each-node ./leave",
        "submit --wait ./leave",
        "retry --wait last",
        "submit --wait --array 1-3 --in leave --out leave ./leave",
        "wait last",
        "fetch --follow last --to got",
        "submit --wait -f many.json",
        "submit --wait -f flow.toml",
        "wait --flow last",
        "parallel ./leave ::: 1 2 3",
        "slurm install bin; bin/sbatch --wait --wrap ./leave",
    ] {
        let said = said(&desk, &format!("flockwork {command}")).await;
        assert_eq!(said.matches(KILLED).count(), 1, "{command}: {said}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn array_counts_its_notes_across_a_restart_and_a_wait_lists_no_tasks() {
    let mut cluster = Cluster::of(1).await;
    let gate = tempfile::tempdir().unwrap();
    let go = gate.path().join("go");
    let script = format!("touch lost; until test {{}} != 3 -o -e {}; do sleep 0.1; done", go.display());
    let spec = serde_json::json!({"command": ["sh", "-c", script], "array": {"range": "1-3"}});
    let id = cluster.submit(0, spec).await;
    cluster.job_where(0, &id, |array| array["notes"][0]["count"] == 2).await;
    cluster.leave(0).await;
    std::fs::write(go, "").unwrap();
    cluster.restart(&[0]).await;
    let counted = &cluster.ended(0, &id).await["notes"][0];
    assert!(counted["note"]["kind"] == "kept_files" && counted["note"]["count"] == 1, "{counted}");
    assert!(counted["text"].as_str().unwrap().ends_with("` copies it"), "{counted}");
    cluster.get(0, "/v1/jobs").await;
    let before = list_requests(&cluster).await;
    let said = said(&Desk::at(&cluster), &format!("flockwork wait {id}")).await;
    assert!(said.lines().count() == 1 && said.contains(" and 2 more: 1 file that it left"), "{said}");
    assert!(!before.is_empty());
    assert_eq!(list_requests(&cluster).await, before);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn flow_names_killed_work_and_the_missing_file_of_a_row_also_from_the_cache() {
    let cluster = Cluster::of(1).await;
    let desk = desk_with_script(&cluster).await;
    let flow = "[steps.compute]\nrun = './leave'\n[steps.count]\ntable = 'samples.csv'\nrun = 'touch A.csv'\n\
                files_out = ['{sample}.csv']\n";
    std::fs::write(desk.path("flow.toml"), flow).unwrap();
    std::fs::write(desk.path("samples.csv"), "sample\nA\nB\n").unwrap();
    let submit = "flockwork submit --cache --wait -f flow.toml";
    for command in [submit, submit, "flockwork wait --flow last"] {
        let said = said(&desk, command).await;
        assert!(said.contains(&format!("(compute): {KILLED}")) && said.contains("`B.csv` matched no file"), "{said}");
        assert!(!said.contains("further notes"), "{said}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parallel_names_left_results_and_names_the_files_that_existed() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let left = said(&desk, "touch a.txt; flockwork parallel -j1 --project cp {} {}.gz ::: a.txt a.txt").await;
    assert_eq!(left.matches("stays on its node: `flockwork fetch").count(), 1, "{left}");
    assert!(left.contains("like these: 1;") || left.contains("and 1 more"), "{left}");
    let replaced = said(&desk, "flockwork parallel --project gzip ::: a.txt").await;
    assert!(replaced.contains("1 file that it left stays on its node"), "{replaced}");
    for (options, end) in [("", "true"), ("", "false"), ("--timeout 2", "sleep 600")] {
        let line = format!("flockwork parallel --transfer {options} 'cp {{}} {{}}.gz; {end}' ::: a.txt || true");
        let left = said(&desk, &line).await;
        assert_eq!(left.matches("1 file that it left stays on its node").count(), 1, "{line}: {left}");
    }
    let missed = said(&desk, "flockwork parallel --trc {.}.gz mv {} {}.gz ::: a.txt").await;
    assert!(missed.contains("--return `a.gz` matched no file: the working directory had `a.txt.gz`"), "{missed}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn thread_count_that_stays_in_the_shell_gets_one_note() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    for (line, has_note) in [
        ("OMP_NUM_THREADS=1 flockwork run -e OMP_NUM_THREADS true", false),
        ("OMP_NUM_THREADS=1 flockwork run env OMP_NUM_THREADS=3 true", false),
        ("OMP_NUM_THREADS=1 flockwork run --cpus 1 true", false),
        ("OMP_NUM_THREADS=1 flockwork run true", true),
        ("OMP_NUM_THREADS=1 flockwork run true", false),
        ("OMP_NUM_THREADS=2 flockwork submit --array 1-2 true", true),
    ] {
        let said = said(&desk, line).await;
        assert_eq!(said.contains("add `-e OMP_NUM_THREADS`"), has_note, "{line}: {said}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn submit_warns_of_a_redirection_that_only_bash_has() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    std::fs::write(desk.path("flow.toml"), "[steps.a]\nrun = 'work &> log'\n").unwrap();
    for (arguments, warns) in [
        ("-f flow.toml", true),
        ("/bin/sh -ec 'work \"a\" &>> log'", true),
        ("bash -c 'work &> log'", false),
        (r#"sh -c 'bash -c "work &> log"; echo \&>a &&>b # &>'"#, false),
    ] {
        let said = said(&desk, &format!("flockwork submit --dry-run {arguments}")).await;
        assert_eq!(said.contains("starts the program in the background"), warns, "{arguments}: {said}");
    }
    let page = page_of_manual("coming-from/cron");
    let crontab =
        "1 1 1 1 * a &>> log\n1 1 1 1 * b &\n1 1 1 1 * bash -c 'c &> log'\nSHELL=/bin/bash\n1 1 1 1 * d &> log\n";
    std::fs::write(desk.path("crontab"), crontab).unwrap();
    let moved = desk.shell(&format!("sed -n '/^#!.bin.sh/,/^exit/p' {page} >move; sh move <crontab")).await;
    assert_eq!((moved.code, moved.out.lines().count()), (Some(1), 2), "{moved:?}");
    assert!(moved.err.contains("* a &>> log\n") && moved.err.contains("* b &\n"), "{moved:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn status_names_a_schedule_while_its_last_run_was_killed() {
    let cluster = Cluster::of(1).await;
    let script = r#"id=$(flockwork submit --cron '1 1 1 1 *' --name backup sh -c 'test -e fixed || ./leave')
        flockwork wait "$(flockwork trigger $id)" >&2
        until flockwork status | grep killed; do sleep 0.1; done
        touch fixed; until run=$(flockwork trigger $id); do sleep 0.1; done; flockwork wait $run >&2
        while flockwork status | grep -q killed; do sleep 0.1; done"#;
    let status = desk_with_script(&cluster).await.shell(script).await.success();
    assert!(status.contains("the last run of the schedule `backup` succeeded, but"), "{status}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn line_for_make_fails_if_the_nodes_lack_the_directory() {
    let cluster = Cluster::of(1).await;
    let page = page_of_manual("use-from/workflow-tools");
    let script = format!(r"printf 'out:\n\ttouch out\n' >Makefile; grep -m1 '^make .*SHELL=' {page} | sh || echo $?");
    let Some(ran) = on_laptop(&cluster, &script).await else { return };
    assert!(ran.out.ends_with("2\n") && ran.err.contains("does not exist on node"), "{ran:?}");
}

/// Runs a script in a directory that no node has.
async fn on_laptop(cluster: &Cluster, script: &str) -> Option<crate::program::CommandResult> {
    let desk = Desk::at(cluster);
    if desk.shell("mkdir disk; unshare -m mount -t tmpfs own disk").await.code != Some(0) {
        skip("this user cannot mount a file system");
        return None;
    }
    let start = "mount -t tmpfs own disk; mkdir 'disk/my {}'; cd 'disk/my {}'";
    std::fs::write(desk.path("script"), format!("{start}\n{script}")).unwrap();
    Some(desk.shell("unshare -m sh -e script").await)
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn missing_directory_is_named_only_when_it_matters() {
    let cluster = Cluster::of(3).await;
    let script = r#"count() { flockwork "$@" 2>&1 | tee said | grep -c 'does not exist on node' || true; }
        count run true; count submit --wait --array 1-3 true; count run touch lost; count run false
        count run --each-node false; grep -o 'reason (.*' said
        mkdir other; cd other
        count parallel --wd "$PWD/new" 'pwd; :' ::: 1; grep -c /other/new said; count wait last"#;
    let Some(ran) = on_laptop(&cluster, script).await else { return };
    assert_eq!(ran.success(), "0\n0\n1\n1\n1\nreason (3 tasks): exit code 1\n0\n1\n0\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn parallel_runs_without_its_directory_unless_a_task_leaves_files() {
    let cluster = Cluster::of(2).await;
    let script = "flockwork parallel -k echo ::: x y
        seq 3 | flockwork parallel --pipe wc -l; seq 30000 | flockwork parallel --pipe wc -l
        flockwork parallel ::: 'touch a.gz' true || echo $?; flockwork wait last >&2 || echo $?
        seq 30000 | flockwork parallel --pipe 'cat >copy' || echo $?
        flockwork parallel exit ::: 3 2>&1 | grep -c 'my {} does not exist on node'";
    let Some(ran) = on_laptop(&cluster, script).await else { return };
    assert_eq!(ran.out, "x\ny\n3\n30000\n125\n125\n1\n1\n", "{ran:?}");
    assert!(
        ran.err.contains("incomplete result") && ran.err.contains("did not return: copy;") && !ran.err.contains("cd:"),
        "{ran:?}"
    );
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parallel_runs_without_its_directory_just_after_a_node_falls_silent() {
    let mut cluster = Cluster::of(3).await;
    let (frozen, killed) = (cluster.pid(2), cluster.pid(1));
    let script = format!(
        "export FLOCKWORK_ADDR={}
        kill -STOP {frozen}; flockwork parallel -k echo ::: 1 2
        kill -KILL {killed}; flockwork parallel -k echo ::: 3 4",
        cluster.node(0).http_addr()
    );
    let Some(ran) = on_laptop(&cluster, &script).await else { return };
    assert_eq!(ran.success(), "1\n2\n3\n4\n");
    cluster.kill_all(&[1, 2]).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn tasks_of_parallel_move_to_the_only_node_with_their_directory() {
    let cluster = Cluster::of(1).await;
    let script = r#"echo text >input
        flockwork node --name laptop --join "$(flockwork invite -o id)" --data-dir node --listen 127.0.0.1:0 --http 127.0.0.1:0 \
            --profile local --cluster stories --docker off >log 2>&1 &
        trap "kill -9 $!; cat log >&2" EXIT
        until flockwork nodes | grep -q '^laptop .*alive.*serving'; do kill -0 $!; sleep 0.1; done
        flockwork parallel -N0 'cat input | wc -l' ::: 1 2 3 4"#;
    let Some(ran) = on_laptop(&cluster, script).await else { return };
    assert_eq!(ran.success(), "1\n1\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn fetch_names_the_missing_file_of_a_step_and_the_tasks_that_have_not_ended() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    std::fs::write(desk.path("flow.toml"), "[steps.a]\nrun = 'touch a'\nfiles_out = ['a', 'typo']\n").unwrap();
    said(&desk, "flockwork submit --wait -f flow.toml").await;
    let of_flow = said(&desk, "flockwork fetch --flow last --to steps").await;
    assert_eq!(of_flow.matches("`typo` matched no file").count(), 1, "{of_flow}");

    let script = "flockwork submit --array 1-2 --own-dir --out z -- sh -c 'test {} = 1 || sleep 600; touch z'
        until flockwork fetch last --to tasks 2>said; test $? = 1; do sleep .1; done; cat said >&2";
    let of_array = said(&desk, script).await;
    assert!(of_array.contains("2; `fetch --follow` waits for their files"), "{of_array}");
}
