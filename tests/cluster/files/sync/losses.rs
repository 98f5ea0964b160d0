//! No local data is damaged, and each result comes back or is named.

use std::fs;

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn database_is_not_replaced_beside_a_foreign_journal() {
    let cluster = Cluster::of(1).await;
    for (job, is_conflict) in [
        ("echo new >db; rm db-wal", true),
        (r#"echo new >db; echo mine >"$0/db-wal""#, true),
        (r#"echo new >db; echo new >db-wal; echo mine >"$0/db-wal""#, true),
        ("echo new >db; echo new >db-wal", false),
        ("echo new >db", false),
    ] {
        let desk = Desk::at(&cluster);
        let run = desk.shell(&format!("echo old | tee db >db-wal; flockwork run --sync -- sh -c '{job}' $PWD")).await;
        assert_eq!((run.code, run.err.contains("journal")), (Some(is_conflict.into()), is_conflict), "{job}: {run:?}");
        assert_eq!(fs::read_to_string(desk.path("db")).unwrap(), if is_conflict { "old\n" } else { "new\n" }, "{job}");
    }
    let persistent =
        "touch db; truncate -s 512 db-journal; flockwork run --sync -- sh -c 'echo new >db; rm db-journal'";
    Desk::at(&cluster).shell(persistent).await.success();
    let desk = Desk::at(&cluster);
    let job = r#"echo new >db-wal; echo mine >"$0/db""#;
    let run = desk.shell(&format!("echo old >db; flockwork run --sync -- sh -c '{job}' $PWD")).await;
    assert!(run.code == Some(1) && !desk.path("db-wal").exists(), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn returned_journal_goes_with_its_database_unless_it_is_in_use() {
    const JOB: &str = r#"
import os, sqlite3
db = sqlite3.connect("db", isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists r(i); insert into r values(1)")
if db.execute("select count(*) from r").fetchone() == (1,):
    os._exit(1)
db.close()"#;
    const COUNT: &str =
        r#"python3 -c 'import sqlite3; print(*sqlite3.connect("db").execute("select count(*) from r"))'"#;
    let cluster = Cluster::of(1).await;
    for (before, option, is_conflict) in
        [(":", "--sync", false), (":", "", false), ("exec 3<db", "--sync", true), ("echo mine >>db-wal", "", true)]
    {
        let desk = Desk::at(&cluster);
        fs::write(desk.path("job"), JOB).unwrap();
        desk.shell("flockwork run --sync --checkpoint db -- python3 job || test -s db-wal").await.success();
        let run = desk.shell(&format!("{before}; flockwork retry last --resume {option} --wait")).await;
        let seen = (run.code, desk.path("db-wal").exists());
        assert_eq!(seen, (Some(is_conflict.into()), is_conflict), "{before} {option}: {run:?}");
        assert_eq!(
            desk.shell(COUNT).await.success(),
            if is_conflict { "(1,)\n" } else { "(2,)\n" },
            "{before} {option}"
        );
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_that_is_open_for_writing_stays() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let run = "flockwork run --sync -- sh -c 'echo job >>log; echo job >>read' >own || echo failed";
    let run = desk.shell(&format!("touch read; exec 3>>log 4<read; {run}; echo later >&3; cat log log.* read")).await;
    assert!(run.err.contains("has the file open"), "{run:?}");
    assert_eq!(run.success(), "failed\nlater\njob\njob\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_after_a_conflict_or_a_refusal_arrive_with_an_old_time() {
    let cluster = Cluster::of(1).await;
    // Root may write everywhere, unless it gives up that right.
    let limited = "$([ $(id -u) != 0 ] || echo setpriv --bounding-set=-dac_override)";
    for (obstacle, message) in
        [("chmod 555 d", "cannot write `d/data`"), ("rmdir d; ln -s .. d", "behind the link `d`")]
    {
        let desk = Desk::at(&cluster);
        let job = "touch -d @2000000001 first; touch -d @2000000002 d/data; touch -d @2000000003 done";
        let submit = format!("mkdir d; flockwork submit --sync -- sh -c '{job}'; flockwork wait last");
        let run = desk.shell(&format!("{submit}; {obstacle}; {limited} flockwork fetch last")).await;
        assert!(
            run.code == Some(1) && run.err.contains(message) && run.err.contains("got an old modification time"),
            "{run:?}"
        );
        assert!(run.err.contains("brings its files here"), "{run:?}");
        assert_eq!(
            desk.shell("find first done -mtime +1000; ls -A | grep -c ^.flockwork || true").await.success(),
            "done\n0\n"
        );
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn absolute_link_returns_as_a_relative_one_and_an_input_above_is_refused() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let refused = desk.shell("mkdir src; touch input; cd src; flockwork run --sync -- cat ../input").await;
    assert!(refused.code == Some(2) && refused.err.contains("`env -C src`"), "{refused:?}");
    let job = r#"mkdir d; touch epoch; ln -s "$PWD/epoch" d/best"#;
    let run = desk.shell(&format!("cd src; flockwork run --sync -- sh -c '{job}'; readlink d/best")).await;
    assert_eq!(run.success(), "../epoch\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_returns_its_files_and_may_send_the_directory_again() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"echo half >result; test -e "$1/repaired"; cat word >result"#;
    fs::write(desk.path("job"), script).unwrap();
    let failed = desk.shell("echo old >word; flockwork run --sync --name first -- sh -e job $HOME").await;
    assert_eq!(failed.code, Some(1), "{failed:?}");
    let elsewhere =
        desk.shell("touch $HOME/repaired; mkdir ../other; cd ../other; flockwork retry first --wait; ls").await;
    assert!(elsewhere.err.contains("`flockwork fetch --follow") && !elsewhere.out.contains("result"), "{elsewhere:?}");
    let retried = desk.shell("echo new >word; flockwork retry last --wait >/dev/null; cat result").await;
    assert!(retried.err.contains("to send the current files, use `retry --sync`"), "{retried:?}");
    assert_eq!(retried.success(), "old\n");
    let conflict = desk.shell("echo mine >result; flockwork retry last --wait").await;
    assert!(conflict.code == Some(1) && conflict.err.contains("error: not replaced: `result`"), "{conflict:?}");
    assert_eq!(desk.shell("flockwork retry last --sync --wait >/dev/null; cat result").await.success(), "new\n");
    let refused = desk.shell("flockwork run -- true; flockwork retry last --sync").await;
    assert!(refused.code == Some(2) && refused.err.contains("submitted with --sync"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_an_array_leaves_the_results_of_earlier_tasks_alone() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = "flockwork submit --sync --wait --array 1-3 -- cp in{} out{} >/dev/null || true";
    let retry = "flockwork retry last --sync --wait >/dev/null";
    let run = desk.shell(&format!("touch in1 in3; {submit}; echo mine >out1; touch in2 in3; {retry}; cat out*")).await;
    assert!(run.err.ends_with("returned out2\n"), "{run:?}");
    assert_eq!(run.success(), "mine\n");
    desk.shell("rm out3; flockwork fetch last out3; test in3 -nt out3").await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn closed_output_keeps_the_exit_code_and_a_late_input_is_named() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let job = "sh -c 'until test -e $0/closed; do sleep .1; done; exit 3' $HOME";
    let closed = format!(
        "{{ flockwork run --sync -o json -- {job} || echo $? >$HOME/code; }} | {{ exec <&-; touch $HOME/closed; }}"
    );
    assert_eq!(desk.shell(&format!("{closed}; cat $HOME/code")).await.success(), "3\n");

    let lines = "echo x; until test -e x.out; do sleep .1; done; echo new >y; echo y";
    let late = desk.shell(&format!("touch x y; {{ {lines}; }} | flockwork parallel --sync 'cp {{}} {{}}.out'")).await;
    assert!(late.code == Some(125) && late.err.contains("warning: y was written after --sync"), "{late:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn named_product_in_a_cache_returns_alone_at_each_run() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // Like Cargo, it tags only a directory that it has created.
    let build = "mkdir target && touch target/CACHEDIR.TAG; cd target; touch .rustc_info.json junk; echo $1 >app";
    fs::write(desk.path("build"), format!("exec 2>/dev/null; {build}")).unwrap();
    let remote = |version| format!("flockwork run --sync --out target/app -- sh build {version}; cat target/app");
    let run = desk.shell(&format!("{}; {}; ls -A target", remote(1), remote(2))).await;
    assert!(!run.err.contains("warning"), "{run:?}");
    assert_eq!(run.success(), "1\n2\napp\n");
    let after_local_build =
        desk.shell(&format!("rm -r target; sh build 3; echo /target/ >.flockworkignore; {}", remote(4))).await;
    assert_eq!(after_local_build.success(), "4\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_of_parallel_runs_a_task_again_after_its_script_has_changed() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("train.sh"), "touch begun; until [ -e go ]; do sleep .1; done; echo old").unwrap();
    let parallel = |option| format!("flockwork parallel --joblog log {option} sh train.sh ::: 1");
    let killed = format!(
        "{} & until [ -e begun ] && flockwork job last >/dev/null; do sleep .1; done; kill -9 $!",
        parallel("")
    );
    desk.shell(&format!("{killed}; touch go; flockwork wait last; echo echo new >train.sh")).await.success();
    assert_eq!(desk.shell(&parallel("--resume")).await.success(), "new\n");
}
