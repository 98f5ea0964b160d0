//! Tests which files count if a step has succeeded on both sides of a network partition.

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
    let flow = &cut.flow;
    for command in [format!("wait {}", cut.split), format!("wait {flow}"), format!("fetch {flow} --to mixed")] {
        let result = desk.shell(&format!("flockwork {command}")).await;
        assert!(result.code == Some(125) && result.err.contains("has succeeded twice"), "{command}: {result:?}");
    }
    let script = format!("flockwork retry {flow} --wait; flockwork fetch {flow}; cmp split/split train/model");
    desk.shell(&script).await.success();
}
