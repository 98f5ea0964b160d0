//! Tests that a job in the directory of an earlier job finds exactly what it would find in a new one.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::skip::skip;
use crate::{eventually, seconds};

/// Creates a project that is large enough to be kept. Nothing ever changes `anchor`.
const PROJECT: &str = "mkdir -p many a/deep b empty; (cd many; seq 260 | split -l1 -a3); seq 20000 >anchor
    for file in top a/1 a/2 a/deep/3 b/1 b/2; do echo $file >$file; done; chmod +x a/2; ln -s a/1 link";

/// The inode and the time of birth tell a kept file from a new one.
const IDENTIFY: &str = "stat -c '%i %w' anchor";

/// Prints all that a program can notice. The first two lines differ between directories.
const DESCRIBE: &str = r#"stat -c '%i %w' anchor set/xaab 2>/dev/null | xargs; stat -c %.9Y anchor
    find . -printf '%p %y %m %U %G %l\n' | LC_ALL=C sort
    echo old:; find . ! -path './set/*' \( ! -newermt 2020-01-01 -o ! -newerat 2020-01-01 \)
    find . -path ./set -prune -o -type f -printf '%T@ %p %n\n' | LC_ALL=C sort | awk '{ rank += $1 "" != last; last = $1 ""; print rank, $2, $3 }'
    find . -type f -exec cksum {} + | LC_ALL=C sort; lsattr -d a b 2>/dev/null"#;

/// What a job does to its directory. `daemon` appends to a file for some seconds, without the job's group and marker.
const DEEDS: &[&str] = &[
    "echo more >>a/1; : >b/2",
    "cp -p a/1 $TMPDIR/t; printf X | dd of=a/1 conv=notrunc; touch -r $TMPDIR/t a/1",
    "rm -rf a/deep top link empty",
    "mv a c; mv b a; mv c b",
    "mv a/1 t; mv b/1 a/1; mv t b/1",
    "chmod 600 top; chmod -x a/2; chmod 2777 a; chmod 500 b; chmod 755 .",
    "chmod 0 a/deep",
    "touch -d 2001-01-01 a/1 b .; touch -a -d 2001-01-01 top",
    "rm -rf b; ln -s a b; ln -sfn top link; ln -s /tmp outside",
    "ln a/1 twin; ln -f b/1 b/2; ln top $FLOCKWORK_CACHE_DIR/top-$$",
    "mkdir -p a/__pycache__ .venv target/debug; touch a/__pycache__/c .venv/e target/debug/t; mkfifo b/pipe",
    "rm -rf top a/deep; mkdir top; touch top/file a/deep",
    "chattr +d a b",
    "daemon 'echo late >>a/1'",
    "exec 3>>b/1; cd /; daemon 'echo late >&3'",
    "echo half >a/2; mkdir unfinished; kill -9 $$",
    "rm set/xaac; mv set/xaad set/xaae; touch set/new; mkdir set/dir; rmdir set/hollow",
    "touch set/hollow/index; ln -sfn xaab set/link",
    "chmod 700 set/hollow",
];

const DAEMON: &str =
    r#"daemon() { env -i setsid sh -c "for i in \$(seq 200); do $1; sleep .01; done &" </dev/null >/dev/null 2>&1; }"#;

/// What the user does to the project between two jobs. Each works after any other.
const EDITS: &[&str] = &[
    "true",
    "echo edit >>a/1",
    "tr a-z b-za <b/1 >t; touch -r b/1 t; mv t b/1",
    "touch many/xaak",
    "if [ -x b/2 ]; then chmod 640 b/2; else chmod 755 b/2; fi",
    "if [ -e extra ]; then rm -r extra; else mkdir -p extra/sub; echo 1 >extra/sub/file; fi",
    "if [ -d shape ]; then rm -r shape; echo 1 >shape; else rm -f shape; mkdir shape; echo 1 >shape/file; fi",
    "if [ -L way ]; then rm way; echo 1 >way; else ln -sf top way; fi",
    "if [ -d empty ]; then rmdir empty; else mkdir -m 750 empty; fi",
    "mv a/1 t; mv b/1 a/1; mv t b/1",
    "echo edit >>set/xaaf",
];

/// Starts nodes that are not root, so that they link `--data`. The node `node-1` keeps nothing.
async fn cluster_without_root(dir: &std::path::Path) -> Cluster {
    let mut unshare = "unshare --map-user=1000 --map-group=1000 --pid --fork --kill-child --mount-proc";
    if !Command::new("sh").args(["-c", &format!("{unshare} true")]).output().unwrap().status.success() {
        skip("in part, because this user may not create namespaces");
        unshare = "";
    }
    let program = dir.join("node");
    // The harness expects the node to report the process id of this script.
    let script = format!(
        r#"#!/usr/bin/env bash
        case "$*" in *"--name node-1"*) export FLOCKWORK_CACHE_LIMIT=0;; esac
        exec {unshare} {} "$@" > >(exec sed -u "s/\"pid\":[0-9]*/\"pid\":$$/")"#,
        env!("CARGO_BIN_EXE_flockwork")
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    Cluster::of_program(2, program.as_os_str(), "--slots 8").await
}

/// Runs a script as a job, and returns its id and its output.
async fn run(cluster: &Cluster, desk: &Desk<'_>, options: &str, script: &str) -> (String, String) {
    let arguments = ["submit"].into_iter().chain(options.split(' ')).chain(["--", "sh", "-c", script]);
    let submitted = crate::program::Running::start(desk.command("flockwork"), arguments).finish().await;
    let id = submitted.success().trim().to_owned();
    cluster.ended(0, &id).await;
    let output = cluster.output(0, &id).await;
    (id, output)
}

/// Runs each of [`DEEDS`] after a random other one, between random [`EDITS`].
async fn compare_with_new_directories(seed: u64, options: &str) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_without_root(dir.path()).await;
    let desk = Desk::at(&cluster);
    desk.shell(&format!("{PROJECT}; cp -r many set; mkdir set/hollow; ln -s xaaa set/link")).await.success();
    let random = |step: usize, at: usize| blake3::hash(format!("{seed} {step}").as_bytes()).as_bytes()[at] as usize;
    let (keeping, new) = (format!("{options} --require node=node-0"), format!("{options} --require node=node-1"));
    let mut history = vec![format!("seed {seed}, {options}")];
    let mut last = (String::new(), String::new());
    let mut reuses = 0;
    for step in 0..=DEEDS.len() {
        let edit = EDITS[(step + seed as usize) % EDITS.len()];
        desk.shell(edit).await.success();
        let deeds = [DEEDS[random(step, 0) % DEEDS.len()], DEEDS[step % DEEDS.len()]];
        // After a daemon the tree is rightly discarded, which would hide the other deed.
        let deeds = deeds[usize::from(deeds[0].contains("daemon") || deeds[0].contains("kill"))..].join("\n");
        let script = format!("{DESCRIBE}\nexec >/dev/null 2>&1; {DAEMON}\n{deeds}\ntrue");
        let (_, found) = run(&cluster, &desk, &keeping, &script).await;
        let (_, expected) = run(&cluster, &desk, &new, &format!("{DESCRIBE}; true")).await;
        history.push(format!("edit: {edit}"));
        let (found, expected): (Vec<&str>, Vec<&str>) = (found.lines().collect(), expected.lines().collect());
        let wrong: Vec<_> = found[2..].iter().filter(|line| !expected.contains(line)).collect();
        let missing: Vec<_> = expected[2..].iter().filter(|line| !found.contains(line)).collect();
        assert!(found.len() > 1_000 && found[2..] == expected[2..], "{wrong:?} instead of {missing:?}: {history:#?}");
        assert!(*found[1] > *last.1, "the files are not newer than those of the last job: {history:#?}");
        reuses += usize::from(found[0] == last.0);
        last = (found[0].to_owned(), found[1].to_owned());
        history.push(format!("job: {deeds}"));
    }
    assert!(reuses >= DEEDS.len() / 4, "only {reuses} jobs got a kept tree");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn kept_tree_equals_a_new_one_after_any_job_and_edit() {
    compare_with_new_directories(0, "--sync --data set").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn kept_tree_equals_a_new_one_with_more_seeds_and_options() {
    for (seed, options) in (1..).zip(["--sync", "--project --data set --out top", "--sync --data set"].repeat(2)) {
        compare_with_new_directories(seed, options).await;
    }
}

/// Waits until the first node has this number of kept trees.
async fn wait_for_trees(cluster: &Cluster, count: usize) {
    let dir = cluster.node(0).data_dir().join("pods");
    eventually("the number of trees is right", seconds(30), async || {
        let found = Command::new("find").arg(&dir).args(["-name", "anchor"]).output().unwrap();
        let found = String::from_utf8_lossy(&found.stdout).into_owned();
        if found.lines().count() == count { Ok(()) } else { Err(found) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tree_goes_with_its_job_and_at_a_restart() {
    let mut cluster = Cluster::of(1).await;
    for ending in ["rm", "stop", "crash"] {
        let desk = Desk::at(&cluster);
        desk.shell(PROJECT).await.success();
        let (id, _) = run(&cluster, &desk, "--sync", "true").await;
        wait_for_trees(&cluster, 1).await;
        match ending {
            "rm" => drop(desk.shell(&format!("flockwork rm {id}")).await.success()),
            "stop" => cluster.leave(0).await,
            _ => cluster.kill(0).await,
        }
        if ending != "rm" {
            cluster.restart(&[0]).await;
        }
        wait_for_trees(&cluster, 0).await;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn trees_stay_within_the_limit_of_the_cache_and_lose_what_their_jobs_have_added() {
    // A tree takes 1.2 MiB.
    let cluster = Cluster::with(1, |_| "--slots 8 --cache-limit 3MiB".to_owned()).await;
    let desk = Desk::at(&cluster);
    desk.shell(PROJECT).await.success();
    for name in ["one", "two", "three", "four"] {
        desk.shell(&format!("mkdir {name}; cp -r many anchor {name}")).await.success();
        run(&cluster, &desk, &format!("--in {name} --out result"), "touch result; mkdir new; touch new/anchor").await;
    }
    wait_for_trees(&cluster, 2).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tree_is_never_given_to_another_user() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_without_root(dir.path()).await;
    let script = format!(
        r#"{PROJECT}; ana=$(flockwork token create ana --role admin -o id); bob=$(flockwork token create bob --role admin -o id)
        for user in $ana $bob $ana; do
            FLOCKWORK_TOKEN=$user flockwork run --sync --require node=node-0 -- {IDENTIFY}
        done"#
    );
    let printed = Desk::at(&cluster).shell(&script).await.success();
    let files: Vec<&str> = printed.lines().collect();
    assert!(files[0] != files[1] && files[0] == files[2], "{printed}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn changes_to_linked_data_are_found_after_a_job_that_made_none() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_without_root(dir.path()).await;
    let script = r#"mkdir -p set/deep; (cd set/deep; seq 260 | split -l1 -a3)
        job() { flockwork run --data set --require node=node-0 -- sh -c "$1"; }
        job true; job 'echo new >set/deep/index'; flockwork fetch last --to added >&2; cat added/set/deep/index
        job true; job 'chmod u+w set/deep/xaaa; echo written >set/deep/xaaa' || echo failed
        job 'cat set/deep/xaaa; ls set/deep | wc -l'"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "new\nfailed\n1\n260\n");
}
