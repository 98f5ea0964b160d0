//! Inputs that were sent by mistake leave all disks, and equal inputs of others stay.

use super::Desk;
use super::space::wait_for_output;
use crate::cluster::Cluster;

/// A file with this word on its last line. It is too large for the database of a node.
fn file_with(word: &str) -> String {
    format!("{{ seq 100000; echo {word}; }}")
}

/// A script that prints which of the words the files of the nodes have. The free pages of a database keep their bytes.
fn words_on_disks(cluster: &Cluster) -> String {
    let dirs: Vec<String> =
        cluster.live().into_iter().map(|node| cluster.node(node).data_dir().display().to_string()).collect();
    format!("grep -rhsax --exclude='node.db*' 'word-.*' {} | sort -u | xargs", dirs.join(" "))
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
