//! Runs the recipes `examples/sweep` and `examples/nightly`.

use super::hooks::webhook;
use crate::cluster::Cluster;
use crate::files::Desk;
use crate::seconds;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples");

#[tokio::test]
#[ignore = ".ci/run"]
async fn sweep_recipe_runs_only_new_rows() {
    let cluster = Cluster::of(1).await;
    let script =
        format!("cp '{EXAMPLES}'/sweep/* .; ./run.sh >first; echo 0.25,1 >>params.csv; ./run.sh | cut -d, -f2,5,7");
    let results = Desk::at(&cluster).shell(&script).await.success();
    assert_eq!(results, "lr,reused,loss\n0.01,true,4.0113\n0.1,true,0.0012\n0.4,true,0.0\n0.25,false,2.25\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nightly_recipe_converts_new_files_and_reports_a_broken_one() {
    let (cluster, (url, mut bodies)) = (Cluster::of(2).await, webhook().await);
    let desk = Desk::at(&cluster);
    desk.shell(&format!("WEBHOOK={url} '{EXAMPLES}/nightly/schedule.sh' node-0 . >id")).await.success();
    let night = async |before: &str| {
        let ended = desk.shell(&format!("{before}; flockwork wait $(flockwork trigger $(cat id))")).await;
        (ended.code, desk.shell("grep -H '' converted/*").await.success())
    };
    assert_eq!(night("echo 1 | gzip >'a b.gz'; echo 2 >broken.gz").await, (Some(1), "converted/a b:1\n".into()));
    let notice = tokio::time::timeout(seconds(90), bodies.recv()).await.unwrap().unwrap();
    assert!(notice.contains("broken.gz"), "{notice}");
    for before in ["echo 2 | gzip >broken.gz; echo kept >'converted/a b'", "true"] {
        assert_eq!(night(before).await, (Some(0), "converted/a b:kept\nconverted/broken:2\n".into()));
    }
}
