//! Tests that the logs of real nodes show the steps of `docs/internals/protocol.md` for one job.

use crate::cluster::{Cluster, JOB_TIMEOUT};
use crate::eventually;
use crate::files::Desk;

const PAGE: &str = include_str!("../../../docs/internals/protocol.md");
const FILTER: &str = "info,flockwork::protocol=trace";

/// Waits until the lines with the job's id have these steps in this order. A step lists words of one line.
async fn shows(cluster: &Cluster, node: usize, job: &str, steps: &[&str]) {
    for kind in steps.iter().flat_map(|step| step.split(' ')).filter_map(|word| word.strip_prefix("kind=")) {
        assert!(PAGE.contains(kind), "the page lacks {kind}");
    }
    eventually(&format!("node {node} logs {steps:?}"), JOB_TIMEOUT, async || {
        let log = cluster.node(node).log();
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(job)).collect();
        let has = |line: &str, step: &str| step.split(' ').all(|wanted| line.split(' ').any(|word| word == wanted));
        let mut unread = lines.iter();
        if steps.iter().all(|step| unread.any(|line| has(line, step))) { Ok(()) } else { Err(lines.join("\n")) }
    })
    .await;
}

async fn owner_of(cluster: &Cluster, via: usize, job: &str) -> usize {
    let view = cluster.job_where(via, job, |view| view["answered_by"]["owner"] == true).await;
    cluster.place_of(&view["answered_by"]["name"])
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn id_of_a_job_finds_its_submit_takeover_seal_and_handoff() {
    assert!(PAGE.contains(&format!("FLOCKWORK_LOG={FILTER}")));
    let mut cluster = Cluster::of(3).await;
    cluster.kill_all(&[0, 1, 2]).await;
    for node in 0..3 {
        assert!(!cluster.node(node).log().contains("flockwork::protocol"), "the log is off by default");
        cluster.set_environment(node, "FLOCKWORK_LOG", FILTER);
    }
    cluster.restart(&[0, 1, 2]).await;
    cluster.converge().await;

    // The jobs of a queue have one owner, so the first job tells how to give each node another role.
    let first = cluster.flockwork(&[0], &["submit", "--queue", "private-q", "-o", "id", "--", "true"]).await.success();
    let owner = owner_of(&cluster, 0, first.trim()).await;
    let coordinator = (owner + 1) % 3;
    let executor = (owner + 2) % 3;
    let desk = Desk::at(&cluster);
    let gate = tempfile::NamedTempFile::new().unwrap();
    let submit = format!(
        "seq 1000 >private-numbers; flockwork submit --addr {} --queue private-q --require node=node-{executor} -o id \
         --in private-numbers -- sh -c 'while [ -e {} ]; do sleep .1; done; echo $(($(paste -sd+ private-numbers)))'",
        cluster.node(coordinator).http_addr(),
        gate.path().display(),
    );
    let id = desk.shell(&submit).await.success();
    let job = id.trim();

    let request = format!("send kind=Request.Submit member=\"node-{owner}\"");
    shows(&cluster, coordinator, job, &[&request, "receive kind=Response.Submitted", "effect kind=Reply"]).await;
    let push = "send kind=Push";
    let stored = "receive kind=Stored";
    shows(&cluster, owner, job, &["receive kind=Request.Submit", push, stored, "send kind=Response.Submitted"]).await;
    shows(&cluster, owner, job, &["send kind=Offer", "receive kind=OfferAnswer", push, stored, "send kind=Start"])
        .await;
    shows(&cluster, executor, job, &["receive kind=Push", "effect kind=Commit", "send kind=Stored"]).await;
    shows(&cluster, executor, job, &["receive kind=Offer", "effect kind=StartPod"]).await;

    cluster.kill(owner).await;
    cluster.agree().await;
    let next_owner = owner_of(&cluster, coordinator, job).await;
    shows(&cluster, next_owner, job, &["send kind=Compare.Takeover", "receive kind=Differences"]).await;
    cluster.restart(&[owner]).await;
    cluster.converge().await;

    drop(gate);
    cluster.ended(coordinator, job).await;
    assert_eq!(cluster.output(coordinator, job).await, "500500\n");
    shows(&cluster, executor, job, &["send kind=Push record=succeeded"]).await;
    let check = "send kind=Check";
    let checked = "receive kind=Checked";
    shows(&cluster, owner, job, &[check, checked, check, checked, "send kind=Push record=sealed"]).await;

    cluster.flockwork(&[executor], &["drain", &cluster.node(executor).name]).await.success();
    shows(&cluster, executor, job, &["send kind=Verify", "receive kind=Verified", "kind=Commit record=deleted"]).await;

    for node in 0..3 {
        let log = cluster.node(node).log();
        assert!(!log.contains("private-"), "{log}");
        log.lines().filter(|line| line.contains(job)).for_each(|line| println!("node-{node} {line}"));
    }
}
