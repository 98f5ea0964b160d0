//! Tests what `flockwork parallel` leaves behind: in the cluster, and among the files of its user.

use super::Desk;
use crate::cluster::Cluster;

pub async fn run(script: &str) -> String {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    Desk::at(&cluster).shell(script).await.success()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn last_covers_all_arrays_of_a_run() {
    let script = r"touch a b c
        flockwork parallel -j1 --transfer --return {}.o 'echo {} | tee {}.o; test {} != a' ::: a b c >&2 || echo $?
        flockwork wait last >&2 || echo $?
        flockwork logs last.1; flockwork fetch last --to got || echo $?";
    assert_eq!(run(script).await, "1\n1\na\ngot/a.o\ngot/b.o\ngot/c.o\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn run_that_was_killed_before_its_last_submit_has_not_succeeded() {
    let script = r"flockwork parallel --delay 1000 echo ::: a b >out &
        until test -s out; do sleep 0.1; done; kill -9 $!
        flockwork wait last >said 2>&1 || grep -o 'only a part' said";
    assert_eq!(run(script).await, "only a part\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn failure_that_was_cleaned_up_needs_no_attention() {
    let script = r"touch a
        flockwork parallel --trc {}.o 'exit 3' ::: a || flockwork parallel exit ::: 4 || true
        flockwork status | grep -o 'exit code .'";
    assert_eq!(run(script).await, "exit code 4\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn file_that_cannot_be_stored_holds_back_no_other() {
    let script = r#"flockwork parallel --return {} --return dir 'echo x >{}; mkdir dir; touch dir/$(printf "\377")' ::: a 2>said ||
        grep -om1 -e --running said; cat a"#;
    assert_eq!(run(script).await, "--running\nx\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn returned_basefile_keeps_its_mode() {
    let script = r"mkdir dir; echo old >dir/base; chmod 664 dir/base
        flockwork parallel --bf dir --return dir 'cat dir/{}' ::: base
        flockwork fetch last >&2; stat -c %a dir/base";
    assert_eq!(run(script).await, "old\n664\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_that_lacks_the_directory_of_wd_creates_it() {
    // The first task deletes the directory that the command has created on this machine.
    let script = r"flockwork parallel -j1 --wd 'new/a b' ::: 'cd ../..; rm -r new' 'touch made'; ls 'new/a b'
        flockwork parallel -j1 --wd 'of{#}' ::: 'rmdir ../of2' 'touch made'; ls of2";
    assert_eq!(run(script).await, "made\nmade\n");
}
