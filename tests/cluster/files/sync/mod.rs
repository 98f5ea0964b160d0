//! Commands with `--sync`.

mod cached;
mod disks;
mod like_local;
mod losses;
mod make;
mod secrets;
mod trash;
mod whole_or_failed;

use std::fs;

use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::files::Desk;

const LIST: &str = "sh -c 'find . -mindepth 1 | LC_ALL=C sort | xargs'";

#[tokio::test]
async fn changes_return_also_after_a_failure_and_nothing_is_deleted() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("echo a >a; echo b >b; echo c >c; mkdir .git; touch -d 2020-01-01 *").await.success();
    let script = "rm a; echo more >>b; mkdir .deps .venv .git; echo d >.deps/d; touch .venv/x .git/config; exit 3";
    let run = desk.shell(&format!("flockwork run --sync --out .git -- sh -c '{script}'")).await;
    assert_eq!(run.code, Some(3), "{run:?}");
    assert!(!run.err.contains(".venv") && !run.err.contains("retries"), "{run:?}");
    for text in ["exit code 3 on node-0\n", "writes nothing into .git", "returned .deps/d, b"] {
        assert!(run.err.contains(text), "{text}: {run:?}");
    }
    assert_eq!(desk.shell(LIST).await.success(), "./.deps ./.deps/d ./.git ./a ./b ./c\n");
    assert_eq!(desk.shell("cat a b; date -r c +%Y").await.success(), "a\nb\nmore\n2020\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ignored_files_are_named_once_and_secrets_stay() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let files = "mkdir data empty; touch data/a data/TLS.KEY my-secret.txt secret.c secret.o test.pem .netrc notes";
    let rules = r"printf 'data/\n*.txt\n*.o\n' >.gitignore; printf 'notes\n*.KEY\nmy-*\n!*.pem' >.flockworkignore";
    let run = desk.shell(&format!("{files}; {rules}; flockwork run --sync -- {LIST}")).await;
    assert!(run.err.contains("leaves out: .netrc, my-secret.txt, notes, data/TLS.KEY"), "{run:?}");
    assert!(run.err.contains("that Git ignores: data, secret.o ("), "{run:?}");
    assert_eq!(
        run.success(),
        "./.flockworkignore ./.gitignore ./data ./data/a ./empty ./secret.c ./secret.o ./test.pem\n"
    );
    let again = desk.shell("flockwork run --sync -- touch new.o; flockwork run --sync -- true").await;
    assert_eq!(again.err, "flockwork: returned new.o\n");

    let unsent = desk.shell("flockwork run --sync -- sh -c 'echo job >notes'").await;
    assert!(unsent.code == Some(1) && unsent.err.contains("version is `notes.flockwork-"), "{unsent:?}");
    assert!(unsent.err.contains("the job never saw your version"), "{unsent:?}");
    assert_eq!(desk.shell("cat notes notes.*").await.success(), "job\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_share_the_directory_and_conflict_only_if_they_differ() {
    let cluster = Cluster::of(2).await;
    for command in ["submit --sync --wait --array 1-2 -- sh -c 'TASK'", "parallel --sync 'TASK' ::: 1 2"] {
        let desk = Desk::at(&cluster);
        let run = async |task: &str| desk.shell(&format!("flockwork {}", command.replace("TASK", task))).await;
        run("echo {} >{}.out; echo same >common").await.success();
        assert_eq!(desk.shell("cat *").await.success(), "1\n2\nsame\n");
        let conflict = run("echo {} >common").await;
        assert!(conflict.code != Some(0) && conflict.err.contains("conflict: `common`"), "{conflict:?}");
        assert_eq!(desk.shell("sort common*").await.success(), "1\n2\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn fetch_follows_the_same_rules_and_a_retry_replaces_the_files_of_its_failure() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "if mkdir $0/failed; then echo half >a; exit 1; fi; echo whole >a; touch .hidden";
    let failed = desk.shell(&format!("echo old >a; flockwork run --sync -- sh -c '{script}' $HOME")).await;
    assert_eq!(failed.code, Some(1), "{failed:?}");
    let retried = desk.shell("cat a; flockwork retry last >/dev/null; flockwork fetch --follow last; cat a").await;
    assert_eq!(retried.success(), "half\n.hidden\na\nwhole\n");
    assert_eq!(desk.shell("flockwork fetch last --to ../other").await.success(), "../other/a\n");
    assert_eq!(desk.shell("echo mine >a; flockwork fetch last").await.code, Some(1));
    assert_eq!(desk.shell("cat a a.*").await.success(), "mine\nwhole\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_and_other_inputs_work_and_the_rest_is_refused() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let run = "echo 1 >a; flockwork run --sync --cache --in a --data big -- sh -c 'cat big/b >>a'; cat a";
    let both = desk.shell(&format!("mkdir big; echo 2 >big/b; {run}; {run}")).await;
    assert!(both.err.contains("did not run") && both.err.matches("returned a\n").count() == 2, "{both:?}");
    assert_eq!(both.success(), "1\n2\n1\n2\n");
    fs::write(desk.path("flow.toml"), "[steps.a]\nrun = 'true'").unwrap();
    for (command, why) in [
        ("flockwork submit --sync -f flow.toml", "not for flows"),
        ("flockwork submit --sync --every 1h -- true", "and schedules"),
        ("flockwork run --sync --cwd /tmp -- true", "--cwd"),
        ("flockwork parallel --sync --trc {}.out true ::: a", "--sync"),
        ("truncate -s 2G big/c; flockwork run --sync -- true", "largest parts are big/ (2 files, 2.0GiB)"),
    ] {
        let refused = desk.shell(command).await;
        assert!(refused.code != Some(0) && refused.err.contains(why), "{command}: {refused:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn edit_before_a_late_fetch_stays_newer_and_a_deleted_file_stays_deleted() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = "touch edited kept gone; flockwork submit --sync -- sh -c 'touch -d -1sec product; echo 1 >gone'";
    let run = desk.shell(&format!("{submit}; flockwork wait last; rm gone; touch edited; flockwork fetch last")).await;
    assert!(run.code == Some(1) && run.err.contains("conflict: `gone`"), "{run:?}");
    desk.shell("test product -nt kept; test edited -nt product; test ! -e gone").await.success();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn container_returns_only_its_changes_and_widens_no_mode() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    let desk = Desk::at(&cluster);
    let run = format!("flockwork run --sync --image {IMAGE} --pull never -- sh -c 'echo 1 >>private'");
    let run = desk.shell(&format!("touch other private; chmod 600 private; {run}; stat -c '%a %s' private")).await;
    assert!(run.err.contains("returned private\n"), "{run:?}");
    assert_eq!(run.success(), "600 2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commit_in_a_sent_repository_fails_the_command_and_a_new_index_does_not() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("mkdir .git; touch .git/index .git/HEAD; echo '!.git' >.flockworkignore").await.success();
    desk.shell("flockwork run --sync -- sh -c 'echo new >.git/index'").await.success();
    let run = desk.shell("flockwork run --sync -- sh -c 'echo new >.git/HEAD'").await;
    assert!(run.code == Some(1) && run.err.contains("writes nothing into .git"), "{run:?}");
    assert_eq!(desk.shell("cat .git/*").await.success(), "");
}
