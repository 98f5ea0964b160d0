//! Tests the trash for the files that a job with `--sync` has deleted.

use std::fs;

use crate::cluster::Cluster;
use crate::files::Desk;

const LIST: &str = "echo $(find * | LC_ALL=C sort)";

#[tokio::test]
async fn deleted_files_move_to_a_trash_that_nothing_sends() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("git init -q; mkdir out inbox done; echo old | tee out/1 out/2 out/3 inbox/f").await.success();
    let job = "rm -r out; mkdir out; touch out/1 out/2; mv inbox/f done; rmdir inbox";
    let run = desk.shell(&format!("flockwork run --sync -- sh -c '{job}'; {LIST}")).await;
    assert!(run.err.contains("deleted inbox/f, out/3;") && !run.err.contains("warning"), "{run:?}");
    assert_eq!(run.success(), "done done/f out out/1 out/2\n");
    assert_eq!(
        desk.shell("cat .flockwork-trash/*/out/3; git status --short").await.success(),
        "old\n?? done/\n?? out/\n"
    );

    let restored = desk.shell("cp .flockwork-trash/*/out/3 out; flockwork fetch last >&2; cat out/3").await;
    assert_eq!(restored.success(), "old\n");
    for (age, kept) in [(6, "1"), (8, "0")] {
        let later = format!("touch -d '-{age} days' .flockwork-trash/*; flockwork run --sync -- ls -A");
        let later = desk.shell(&format!("{later}; ls .flockwork-trash | wc -l")).await;
        assert_eq!(later.success(), format!("done\nout\n{kept}\n"));
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_stays_unless_its_deletion_is_safe() {
    let cluster = Cluster::of(1).await;
    for (script, code) in [
        ("flockwork run --sync -- sh -c 'rm d/a; exit 3'", 3),
        (r#"flockwork run --sync -- sh -c 'rm d/a; echo mine >>"$0/d/a"' $PWD"#, 1),
        (r#"flockwork run --sync -- sh -c 'mv d/a b; echo mine >"$0/b"' $PWD"#, 1),
        ("exec 3<d/a; flockwork run --sync -- rm d/a; true", 1),
        ("touch d/b; echo d/a >.flockworkignore; flockwork run --sync -- rm -r d; test ! -e d/b", 0),
        ("flockwork submit --sync -- mv d/a b; flockwork fetch last --follow b", 0),
        ("cp -r . ../copy; (cd ../copy; flockwork run --sync -- mv d/a b); flockwork fetch last", 0),
    ] {
        let desk = Desk::at(&cluster);
        let run = desk.shell(&format!("mkdir d; echo old >d/a; {script}")).await;
        assert!(run.code == Some(code) && desk.path("d/a").exists(), "{script}: {run:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn task_does_not_delete_what_another_one_returns() {
    let cluster = Cluster::of(1).await;
    for command in ["submit --sync --wait --array 1-2 -- sh -c 'TASK' >&2", "parallel -j1 --sync 'TASK' ::: 1 2"] {
        for content in ["old", "new"] {
            let desk = Desk::at(&cluster);
            let command = command.replace("TASK", &format!("rm -r out; mkdir out; echo {content} >out/{{}}"));
            let prepare = "mkdir out; echo old | tee out/1 out/2 >out/3";
            let run = desk.shell(&format!("{prepare}; flockwork {command}; grep . out/*")).await;
            assert_eq!(run.success(), format!("out/1:{content}\nout/2:{content}\n"), "{command}");
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn make_clean_cleans() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("Makefile"), "app:\n\tmkdir obj\n\ttouch obj/a app\nclean:\n\trm -rf obj app\n").unwrap();
    let make = concat!("make -s -f Makefile -f ", env!("CARGO_MANIFEST_DIR"), "/examples/make/cluster.mk");
    let round = format!("{make}; {LIST}; {make} clean; {LIST}");
    assert_eq!(
        desk.shell(&format!("{round}; {round}")).await.success(),
        "Makefile app obj obj/a\nMakefile\n".repeat(2)
    );
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn read_only_directory_is_deleted() {
    let cluster = Cluster::of(1).await;
    // Root may write everywhere, unless it gives up that right.
    let limited = "$([ $(id -u) != 0 ] || echo setpriv --bounding-set=-dac_override)";
    let script = format!(
        "mkdir -p ro/inner; touch other; echo old >ro/inner/f; chmod -R a-w ro
        {limited} flockwork run --sync -- sh -c 'chmod -R u+w ro; rm -r ro'; {LIST}; cat .flockwork-trash/*/ro/inner/f"
    );
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "other\nold\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_replaces_a_directory_and_the_reverse() {
    let cluster = Cluster::of(1).await;
    let prepare = "mkdir -p d/x hollow; echo old | tee d/x/a f >g";
    let job = "rm -r d f g hollow; mkdir f g; echo new | tee d hollow >f/a";
    for command in ["run --sync -- sh -c 'JOB'", "parallel -j1 --sync 'JOB; : {}' ::: 1 2"] {
        let command = command.replace("JOB", job);
        let script =
            format!("{prepare}; flockwork {command}; {LIST}; cat d f/a .flockwork-trash/*/d/x/a .flockwork-trash/*/f");
        assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "d f f/a g hollow\nnew\nnew\nold\nold\n");
    }
    let desk = Desk::at(&cluster);
    let failed = desk.shell(&format!("{prepare}; flockwork run --sync -- sh -c '{job}; exit 3'")).await;
    assert!(failed.code == Some(3) && failed.err.contains("has replaced a directory by a file"), "{failed:?}");
    assert_eq!(desk.shell("cat d/x/a f d.* f.*/a").await.success(), "old\nold\nnew\nnew\n");
    let desk = Desk::at(&cluster);
    let edited = format!(r#"{prepare}; flockwork run --sync -- sh -c '{job}; echo mine | tee "$0/f" >"$0/d/b"' $PWD"#);
    assert_eq!(desk.shell(&edited).await.code, Some(1));
    assert_eq!(desk.shell("cat d/b f d.* f.*/a").await.success(), "mine\nmine\nnew\nnew\n");
}
