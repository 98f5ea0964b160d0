//! Inputs that were sent by mistake leave all disks, and equal inputs of others stay.

use super::Desk;
use super::space::wait_for_output;
use crate::cluster::Cluster;

/// A file with this word on its last line. It is too large for the database of a node.
fn file_with(word: &str) -> String {
    format!("{{ seq 100000; echo {word}; }}")
}

/// A script that prints which of the words the files of the nodes have.
fn words_on_disks(cluster: &Cluster) -> String {
    let dirs: Vec<String> =
        cluster.live().into_iter().map(|node| cluster.node(node).data_dir().display().to_string()).collect();
    format!("grep -rhsax 'word-.*' {} | sort -u | xargs", dirs.join(" "))
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn removal_clears_the_caches_and_spares_the_inputs_of_another_job() {
    let cluster = Cluster::of(2).await;
    let script = format!(
        "{} >mistake; {} >shared; mkdir many; for n in $(seq 300); do seq $n 3000 >many/$n; done; echo word-packed >>many/1
        flockwork submit --wait --in shared -- true
        flockwork rm $(flockwork submit --wait --sync --data many --array 1-4 -- true)",
        file_with("word-mistake"),
        file_with("word-shared"),
    );
    Desk::at(&cluster).shell(&script).await.success();
    wait_for_output(&cluster, &words_on_disks(&cluster), "word-shared").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn refused_submit_leaves_only_what_a_job_or_another_upload_has() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let files = ["single", "dir/within", "named", "uploaded"]
        .map(|name| format!("{} >{name}", file_with(&format!("word-{name}"))))
        .join("; ");
    let others = "flockwork submit --hold --in named -- true
        curl -fsS $FLOCKWORK_ADDR/v1/files -H 'Content-Type: application/octet-stream' --data-binary @uploaded";
    desk.shell(&format!("mkdir dir; {files}; {others}")).await.success();
    let inputs = "--in single --in dir --in named --in uploaded";
    let refused = desk.shell(&format!("flockwork submit {inputs} $(seq -f '--out part%g' 101) -- true")).await;
    assert!(refused.code != Some(0) && refused.err.contains("100"), "{refused:?}");
    wait_for_output(&cluster, &words_on_disks(&cluster), "word-named word-uploaded").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn removal_erases_small_inputs_and_inherited_values_from_every_file() {
    // Some of five nodes run a task without being its replica.
    let cluster = Cluster::of(5).await;
    let script = r#"mkdir project; cd project; echo word-streamed >file
        seq 40 | VALUE=word-inherited flockwork parallel --project head -n {} file >/dev/null
        flockwork rm $(flockwork ps -a -o id) >&2
        upload() { echo $1 | curl -fsS $FLOCKWORK_ADDR/v1/files -H 'Content-Type: application/octet-stream' -H "$2" --data-binary @-; }
        printf '{"name": "http", "command": ["true"], "files_in": {"a": %s, "b": %s}}' "$(upload word-short 'Flockwork-Lease: 25')" "$(upload word-day 'X:')" |
            curl -fsS $FLOCKWORK_ADDR/v1/jobs -H 'Content-Type: application/json' --data-binary @- >/dev/null
        job=$(flockwork ps -a --name http -o id); flockwork wait $job >&2; flockwork rm $job >&2"#;
    Desk::at(&cluster).shell(script).await.success();
    let search = words_on_disks(&cluster).replace("-rhsax 'word-.*'", "-rhsaoE 'word-(streamed|inherited|short|day)'");
    wait_for_output(&cluster, &search, "word-day").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn stream_stores_its_project_again_if_a_removal_frees_it_before_the_first_line() {
    let cluster = Cluster::of(1).await;
    let script = format!(
        "mkdir project; cd project; {} >file; other=$(flockwork submit --wait --project -- true)
        {{ flockwork rm $other >&2; while [ -n \"$({})\" ]; do sleep 1; done; echo 1; }} | flockwork parallel --project tail -n {{}} file",
        file_with("word-late"),
        words_on_disks(&cluster),
    );
    assert_eq!(Desk::at(&cluster).shell(&script).await.success().trim(), "word-late");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_that_is_killed_after_a_removal_erases_the_values_after_its_start() {
    let mut cluster = Cluster::of(1).await;
    let script = "VALUE=word-inherited flockwork parallel true ::: $(seq 100); flockwork rm last";
    Desk::at(&cluster).shell(script).await.success();
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    let search = format!("grep -rls word-inherited {} | wc -l", cluster.node(0).data_dir().display());
    wait_for_output(&cluster, &search, "0").await;
}
