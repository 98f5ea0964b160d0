//! Tests steps that pass on large files: where they run, and what `job` says about their time and their copies.

use serde_json::{Value, json};

use super::Desk;
use crate::cluster::{Cluster, last_attempt};
use crate::{eventually, seconds};

/// Leaves one file of a single piece, and three of several pieces.
const PRODUCE: &str = "--own-dir --out 'x*' -- sh -c 'for n in 2 5 6 9; do yes $n | head -c ${n}M > x$n; done'";
const CHECK: &str = "sh -ec 'for n in 2 5 6 9; do yes $n | head -c ${n}M | cmp - a/x$n; echo >> a/x$n; done'";

#[tokio::test]
#[ignore = ".ci/run"]
async fn next_step_runs_on_the_producer_and_reads_its_cache_until_rm() {
    let cluster = Cluster::with(3, |_| "--slots 1".to_owned()).await;
    let desk = Desk::at(&cluster);
    let source = desk.shell(&format!("flockwork submit --wait {PRODUCE}")).await.success().trim().to_owned();
    let producer = cluster.place_of(&last_attempt(&cluster.job(0, &source).await)["node_name"]);
    // Without the pieces, only the cache has the bytes.
    super::space::wait_for_pieces(&cluster, 7).await;
    for node in 0..3 {
        desk.shell(&format!("rm {}/blobs/*", cluster.node(node).data_dir().display())).await.success();
    }
    for _ in 0..4 {
        let reader = desk.shell(&format!("flockwork submit --wait --files-from a={source} -- {CHECK}")).await.success();
        let job = cluster.job(0, reader.trim()).await;
        assert_eq!(cluster.place_of(&job["attempts"][0]["node_name"]), producer, "{job}");
    }
    let list = format!("find {}/pods/cached-files -type f", cluster.node(producer).data_dir().display());
    assert_eq!(desk.shell(&list).await.success().lines().count(), 4);
    desk.shell(&format!("flockwork rm {source}")).await.success();
    eventually("the cache is empty", seconds(30), async || {
        let files = desk.shell(&list).await.out;
        if files.is_empty() { Ok(()) } else { Err(files) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_says_where_the_time_went_and_sums_it_for_an_array() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let read = async |id: &str| -> Value {
        serde_json::from_str(&desk.shell(&format!("flockwork job {id} -o json")).await.success()).unwrap()
    };
    let submit = "seq 9 > i; flockwork submit --wait --array 1-2 --in i --out o -- sh -c 'sleep 0.5; cp i o'";
    let array = desk.shell(submit).await.success().trim().to_owned();
    let sums = read(&array).await["time_of_tasks"].take();
    let tasks = [read(&format!("{array}.1")).await, read(&format!("{array}.2")).await];
    for part in ["waiting_ms", "fetching_ms", "running_ms", "saving_ms"] {
        let sum: u64 = tasks.iter().map(|task| last_attempt(task)["time"][part].as_u64().unwrap()).sum();
        assert_eq!(sums[part], sum, "{part}");
    }
    assert!(sums["running_ms"].as_u64() > Some(0), "{sums}");
    let shown = desk.shell("flockwork job last").await.success();
    assert!(shown.contains(", fetching inputs ") && shown.contains("summed over 2 of 2 tasks"), "{shown}");

    let plain = desk.shell("flockwork submit --wait -- true; flockwork job last").await.success();
    assert!(plain.contains(", running ") && !plain.contains("fetching") && !plain.contains("saving"), "{plain}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_succeeds_with_a_warning_if_its_files_get_one_copy() {
    let cluster = Cluster::with(3, |_| "--enable-fault-injection".to_owned()).await;
    let desk = Desk::at(&cluster);
    let healthy = desk.shell(&format!("flockwork run {PRODUCE}")).await;
    assert!(healthy.code == Some(0) && !healthy.err.contains("fewer copies"), "{healthy:?}");

    let run = "flockwork run --require node=node-0 --out o -- sh -c 'touch runs; until test -e go; do sleep 0.1; done; seq 300000 > o'";
    let fill_disks = async {
        desk.shell("until test -e runs; do sleep 0.1; done").await.success();
        for node in [1, 2] {
            cluster.simulate_faults(node, &json!({"disk": "full"})).await;
        }
        desk.shell("touch go").await.success();
    };
    let (ran, ()) = tokio::join!(desk.shell(run), fill_disks);
    assert!(ran.code == Some(0) && ran.err.contains("fewer copies than wanted"), "{ran:?}");
    assert!(desk.shell("flockwork job last").await.success().contains("fewer copies than wanted"));
}
