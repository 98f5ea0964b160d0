//! Commands while a node lacks the current directory, while a node is away, and after an upgrade.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn missing_directory_is_named_only_if_some_node_has_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let dir = desk.path("media");
    let warns = async |before_wait: &str| {
        let id = cluster.submit(0, json!({"command": ["true"], "cwd": dir, "cwd_optional": true})).await;
        cluster.ended(0, &id).await;
        desk.shell(&format!("{before_wait}; flockwork wait {id}")).await.err.contains("ran in an empty directory")
    };
    assert_eq!([warns("true").await, warns("mkdir media").await], [false, true]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn refused_rm_names_the_whole_id_and_the_absent_node() {
    let mut cluster = Cluster::with(2, |_| "--replicas 1".to_owned()).await;
    cluster.converge().await;
    cluster.kill(1).await;
    cluster.sees(0, 1, "down").await;
    let desk = Desk::at(&cluster);
    let id = desk.shell("flockwork submit --name train --wait -- true").await.success();
    for text in [&id[..8], "train"] {
        let refused = desk.shell(&format!("flockwork rm {text}")).await;
        let forget = format!("`flockwork forget {}`", cluster.node(1).name);
        assert!(refused.err.contains(&id[..12]) && refused.err.contains(&forget), "{refused:?}");
    }
    desk.shell(&format!("flockwork rm {}", &id[..12])).await.success();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn key_of_a_schedule_with_another_spec_is_refused_with_the_advice_to_replace_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("rows.csv"), "city,flag\nRome,1\nLyon,\n").unwrap();
    fs::write(desk.path("flow.toml"), "[steps.count]\ntable = 'rows.csv'\nrun = 'echo {city} \"{flag}\"'\n").unwrap();
    let line = "flockwork submit -f flow.toml --cron @daily --key nightly";
    let mut old: Value =
        serde_json::from_str(&desk.shell(&format!("{line} --dry-run -o json")).await.success()).unwrap();
    old["steps"][0]["spec"]["command"] = json!(["sh", "-c", "echo {#column:city}"]);
    let id = cluster.submit(0, old).await;
    let repeated = desk.shell(line).await;
    assert!(repeated.err.contains(&format!("--replace {}", &id[..12])), "{repeated:?}");
    assert_eq!(repeated.code, Some(4), "{repeated:?}");
}
