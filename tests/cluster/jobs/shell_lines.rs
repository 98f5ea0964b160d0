//! Tests lines with special characters in the script of a shell, and other doubts that must not end in success.

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn name_with_a_blank_harms_no_other_file() {
    let cluster = Cluster::of(1).await;
    let script = r"printf 'b\na\n' >reads; printf 'd\nc\n' >'reads copy'
        ls | flockwork submit --sync -a - --wait -- env -i sh -c 'sort <{} >{}.sorted' >&2
        cat reads reads.sorted 'reads copy.sorted'";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "b\na\na\nb\nc\nd\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn line_that_arrives_over_http_is_no_code_either() {
    let cluster = Cluster::of(1).await;
    let spec = json!({"command": ["sh", "-c", "printf '<%s>' {}"], "array": {"lines": ["a b", "$(echo c)"]}});
    let id = cluster.submit(0, spec).await;
    cluster.ended(0, &id).await;
    assert_eq!(cluster.flockwork(&[0], &["logs", &id]).await.success().replace('\n', ""), "<a b><$(echo c)>");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn awkward_line_lets_the_others_be_reused() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    for (lines, reused) in [("a b", 0), ("a b 'c d'", 2), ("'c d' 'e;f' a", 2)] {
        let submit = "flockwork submit -a - --own-dir --cache --wait -- bash -c 'echo {} $1' me {#base}";
        let run = desk.shell(&format!("printf '%s\\n' {lines} | {submit}")).await;
        assert!(run.code == Some(0) && run.err.contains(&format!("; {reused} reused")), "{run:?}");
    }
    assert_eq!(desk.shell("flockwork logs last").await.success(), "c d c d\ne;f e;f\na a\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn name_of_several_unfinished_jobs_cannot_be_awaited() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let ids = desk.shell("for n in 1 2; do flockwork submit --hold --name align true; done").await.success();
    for command in ["wait align", "submit --after align true", "submit --files-from in=align true"] {
        let refused = desk.shell(&format!("flockwork {command}")).await;
        assert!(refused.code == Some(4) && ids.lines().all(|id| refused.err.contains(&id[..12])), "{refused:?}");
    }
    desk.shell("flockwork job align").await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn table_without_a_result_that_is_too_large_is_no_success() {
    let cluster = Cluster::of(1).await;
    let script =
        "flockwork submit --array 1,200000 --own-dir --out r.json --wait -- sh -c 'echo [$(seq -s, {})] >r.json' >&2
        flockwork results last";
    let table = Desk::at(&cluster).shell(script).await;
    assert!(table.code == Some(125) && table.out.lines().count() == 3, "{table:?}");
}
