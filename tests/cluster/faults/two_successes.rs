//! Tests which files count if a job has run on both sides of a network partition.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::{Cluster, text};
use crate::files::Desk;

pub const SETTINGS: &str = "--slots 8 --enable-fault-injection";

/// A flow whose first step has succeeded on both sides of a network partition, each time with another file.
pub struct CutFlow {
    pub flow: String,
    pub split: String,
    train: String,
    /// The node that is cut off, with the first attempt of `split`.
    cut_off: usize,
}

impl CutFlow {
    /// `split` runs on node 1 or 2, and `train` copies its file on a node with these labels.
    pub async fn start(cluster: &Cluster, desk: &Desk<'_>, labels_of_train: Value) -> Self {
        let go = desk.path("go");
        let split = format!("until test -e {}; do sleep 0.1; done; echo $FLOCKWORK_NODE-$$ > split", go.display());
        let steps = json!([
            {"name": "split", "spec": {"command": ["sh", "-c", split], "files_out": ["split"], "require": {"node!": "node-0"}}},
            {
                "name": "train", "after": ["split"], "files_from": {"in": "split"},
                "spec": {"command": ["cp", "in/split", "model"], "files_out": ["model"], "require": labels_of_train},
            },
        ]);
        let flow = cluster.submit(0, json!({"steps": steps})).await;
        let running = cluster.job_where(0, &flow, |flow| flow["state"] == "running").await;
        let [split, train] = [0, 1].map(|step| text(&running["steps"][step]["id"]));
        let cut_off = cluster.runs_on(0, &split).await;
        // Both sides must know the whole flow.
        cluster.converge().await;
        cluster.cut_off(&[cut_off]).await;
        cluster.sees(0, cut_off, "down").await;
        cluster.sees(cut_off, 0, "down").await;
        fs::write(go, "").unwrap();
        assert_eq!(cluster.ended(cut_off, &split).await["state"], "succeeded");
        assert_eq!(cluster.ended(0, &flow).await["state"], "succeeded");
        Self { flow, split, train, cut_off }
    }

    /// Ends the network partition, and returns the step `split` as it stays.
    pub async fn heal(&self, cluster: &Cluster) -> Value {
        cluster.heal().await;
        cluster.converge().await;
        cluster.job_where(0, &self.split, |job| job["final"] == true).await
    }
}

/// The number, the phase and the field `counts` of each attempt.
pub fn attempts(job: &Value) -> Value {
    let all = job["attempts"].as_array().unwrap().iter();
    all.map(|attempt| json!([attempt["number"], attempt["phase"], attempt["counts"]])).collect()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_that_a_later_step_has_read_stay_when_a_node_returns_with_its_own() {
    let cluster = Cluster::with(3, |_| SETTINGS.to_owned()).await;
    let desk = Desk::at(&cluster);
    let cut = CutFlow::start(&cluster, &desk, json!({"node": "node-0"})).await;
    let flow = &cut.flow;
    desk.shell(&format!("flockwork fetch {flow} --to during")).await.success();

    let split = cut.heal(&cluster).await;
    assert_eq!(attempts(&split), json!([[1, "succeeded", false], [2, "succeeded", true]]));
    let script = format!(
        "flockwork wait {flow}; flockwork fetch {flow} --to after; diff -r during after; cmp after/split/split after/train/model"
    );
    desk.shell(&script).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn flow_is_incomplete_until_its_retry_if_a_step_has_read_files_that_do_not_count() {
    let cluster = Cluster::with(3, |_| SETTINGS.to_owned()).await;
    let desk = Desk::at(&cluster);
    let cut = CutFlow::start(&cluster, &desk, json!({})).await;
    assert_eq!(cluster.ended(cut.cut_off, &cut.train).await["state"], "succeeded");

    assert_eq!(cut.heal(&cluster).await["incomplete"], true);
    assert!(desk.shell(&format!("flockwork job {}", cut.split)).await.success().contains("(counts)"));
    let flow = &cut.flow;
    for command in [format!("wait {}", cut.split), format!("wait {flow}"), format!("fetch {flow} --to mixed")] {
        let result = desk.shell(&format!("flockwork {command}")).await;
        assert!(result.code == Some(125) && result.err.contains("has succeeded twice"), "{command}: {result:?}");
    }
    let script = format!("flockwork retry {flow} --wait; flockwork fetch {flow}; cmp split/split train/model");
    desk.shell(&script).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn parts_that_a_lost_attempt_saves_during_a_cut_do_not_join_those_of_its_successor() {
    let cluster = Cluster::with(3, |_| SETTINGS.to_owned()).await;
    let desk = Desk::at(&cluster);
    // Each part has another name in each run, and each save replaces the file `newest`.
    let script = format!(
        "save() {{ echo $1 > part-$1-$$; echo $1 > newest-$FLOCKWORK_ATTEMPT; echo $1 | {program} pod checkpoint -; }}
        test -e \"$FLOCKWORK_CHECKPOINT_FILE\" || save 1
        until test -e {go}; do sleep 0.1; done; save 2; save 3",
        program = env!("CARGO_BIN_EXE_flockwork"),
        go = desk.path("go").display(),
    );
    let spec =
        json!({"command": ["sh", "-c", script], "files_out": ["part-*", "newest-*"], "require": {"node!": "node-0"}});
    let id = cluster.submit(0, spec).await;
    let cut_off = cluster.runs_on(0, &id).await;
    cluster.job_where(0, &id, |job| job["checkpoint"].is_object()).await;
    cluster.converge().await;
    cluster.cut_off(&[cut_off]).await;
    cluster.sees(cut_off, 0, "down").await;
    cluster.job_where(0, &id, |job| job["attempts"][1]["phase"] == "running").await;
    fs::write(desk.path("go"), "").unwrap();
    for via in [0, cut_off] {
        assert_eq!(cluster.ended(via, &id).await["state"], "succeeded");
    }
    desk.shell(&format!("flockwork fetch {id} --to during")).await.success();

    cluster.heal().await;
    cluster.converge().await;
    cluster.job_where(0, &id, |job| job["final"] == true).await;
    let script = format!("flockwork fetch {id} --to after >&2; diff -r during after; cat after/part-* after/newest-1");
    assert_eq!(desk.shell(&script).await.success(), "1\n2\n3\n1\n");
}
