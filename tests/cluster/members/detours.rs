//! Tests that a running job stays in reach while the link to its node is broken.

use crate::harness::lab::{Lab, Security};

#[tokio::test]
#[ignore = ".ci/run"]
async fn checkpoints_exec_logs_and_files_take_a_relay_until_the_link_is_repaired() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    let run = async |line: &str| lab.hosts.run(1, line).await.success();
    let script = "until [ -e over ]; do date >state; flockwork pod checkpoint state; echo saved; sleep 1; done; seq 99999 >model";
    let job = run(&format!("flockwork submit -o id --require node=host2 --out model -- sh -ec '{script}'")).await;
    let path = format!("/v1/jobs/{}", job.trim());
    lab.hosts.reports(1, &path, |job| job["checkpoint"].is_object()).await;

    lab.filter_links(&[(1, 2)], "drop");
    lab.says("host1 and host2 have no direct link").await;
    assert!(run("flockwork nodes -o wide").await.contains("through host"));
    assert!(run("flockwork logs last").await.contains("saved"));
    run("flockwork exec last -- touch over").await;
    run("flockwork wait last && flockwork fetch last && seq 99999 | cmp - $(find . -name model -not -path './.*')")
        .await;
    assert_eq!(lab.hosts.reports(1, &path, |_| true).await["attempts"].as_array().unwrap().len(), 1);
    lab.repair().await;
}
