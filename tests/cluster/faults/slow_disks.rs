//! Tests that submits wait for slow disks, and that `status` names such a disk.

use futures_util::future::join_all;

use crate::harness::lab::{HOSTS, Lab, Security};

async fn each_kind_of_submit_succeeds(lab: &Lab, hosts: usize) {
    lab.hosts.run(0, "flockwork submit --wait -- true >ended").await.success();
    for host in 0..hosts {
        lab.delay_syncs(host, 3);
    }
    let lines = [
        "flockwork submit -o json -- true | grep '\"existed\": false'",
        "flockwork submit --array 1-1000 -- true",
        "echo text >small; flockwork submit --in small -- true",
        "head -c 5000000 /dev/urandom >large; flockwork submit --in large -- true",
        "flockwork retry $(cat ended)",
        r"printf '[steps.a]\nrun = \42true\42\n' >flow.toml; flockwork submit --file flow.toml",
    ];
    for result in join_all(lines.map(|line| lab.hosts.run(0, line))).await {
        assert!(!result.err.contains("fewer copies"), "{result:?}");
        result.success();
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn submits_wait_while_all_disks_are_slow() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    each_kind_of_submit_succeeds(&lab, HOSTS).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lone_node_waits_for_its_disk_only_on_request() {
    let Some(mut lab) = Lab::connect(Security::Encrypted).await else { return };
    lab.start(0).await;
    lab.says("").await;
    each_kind_of_submit_succeeds(&lab, 1).await;
    lab.delay_syncs(0, 600);
    let post = r#"curl -sS 127.0.0.1:7070/v1/jobs -H 'Content-Type: application/json' -d '{"command": ["true"]}'"#;
    for (header, error) in [("", "to its disk in time"), ("-H 'Flockwork-Wait: soon'", "Flockwork-Wait")] {
        let response = lab.hosts.run(0, &format!("{post} {header}")).await.success();
        assert!(response.contains(error), "{response}");
    }
}

/// A node renews 32 parts at a time, so these take longer than the minute for which it waits for one write.
#[tokio::test]
#[ignore = ".ci/long"]
async fn lease_of_a_large_directory_is_renewed_on_a_slow_disk() {
    let Some(mut lab) = Lab::connect(Security::Encrypted).await else { return };
    lab.start(0).await;
    lab.says("").await;
    let store = r#"for n in $(seq 500); do
            printf '"%s": %s\n' $n "$(curl -fsS 127.0.0.1:7070/v1/files -H 'Content-Type: application/octet-stream' -d $n)"
        done | paste -sd , | sed 's/.*/{"files": {&}}/' |
        curl -sS 127.0.0.1:7070/v1/directories -H 'Content-Type: application/json' -d @-"#;
    let stored = lab.hosts.run(0, store).await.success();
    let directory: serde_json::Value = serde_json::from_str(&stored).unwrap();
    let id = directory["id"].as_str().expect(&stored);
    lab.delay_syncs(0, 5);
    let renew = format!("curl -sS -X POST 127.0.0.1:7070/v1/files/{id}/lease -H 'Flockwork-Wait: 60'");
    let renewed = lab.hosts.run(0, &renew).await.success();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&renewed).unwrap(), directory);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn status_names_a_disk_whose_writes_take_four_seconds() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    lab.delay_syncs(3, 4);
    lab.submit_work().await;
    let named = "until flockwork status | grep 'The disk of host3 is slow'; do sleep 1; done";
    lab.hosts.run(0, named).await.success();
}
