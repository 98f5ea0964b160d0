//! Tests the requests between a node of this version and a node of the previous release, in both directions.

use std::path::Path;

use reqwest::Method;
use serde_json::json;
use tempfile::TempDir;

use super::upgrades::{PREVIOUS, installed_copy, program_of, versions};
use crate::cluster::{Cluster, JOB_TIMEOUT, text};
use crate::eventually;
use crate::faults::two_successes::{self, CutFlow};
use crate::files::Desk;
use crate::files::space::wait_for_pieces;

const NEW: usize = 0;
const OLD: usize = 1;
/// The node that a client asks, and the node that must act.
const DIRECTIONS: [(usize, usize); 2] = [(NEW, OLD), (OLD, NEW)];

async fn mixed_cluster(old_program: impl AsRef<Path>, settings: &str) -> Cluster {
    let mut cluster = Cluster::of_program(2, old_program.as_ref().as_os_str(), settings).await;
    cluster.leave(NEW).await;
    cluster.use_program(NEW, None);
    cluster.restart(&[NEW]).await;
    cluster.agree().await;
    cluster
}

async fn shell(cluster: &Cluster, via: usize, script: &str) -> String {
    let script = format!("export FLOCKWORK_ADDR={}\n{script}", cluster.node(via).http_addr());
    Desk::at(cluster).shell(&script).await.success().trim().to_owned()
}

/// Submits held jobs with a large output file until `owner` owns one, and runs that one.
async fn ended_job_of(cluster: &Cluster, owner: usize) -> String {
    for _ in 0..40 {
        let id =
            shell(cluster, owner, "flockwork submit --hold --own-dir --out o -- sh -c 'head -c 500K /dev/urandom > o'")
                .await;
        if cluster.place_of(&cluster.get(owner, &format!("/v1/jobs/{id}/where")).await.1["owner"]["name"]) == owner {
            shell(cluster, owner, &format!("flockwork resume {id}; flockwork wait {id}")).await;
            return id;
        }
    }
    panic!("node {owner} owns no job");
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn jobs_are_kept_and_removed_together_with_the_previous_release() {
    let cluster = mixed_cluster(program_of(PREVIOUS), "--slots 8").await;
    for (via, owner) in DIRECTIONS {
        let id = ended_job_of(&cluster, owner).await;
        wait_for_pieces(&cluster, 1).await;
        shell(&cluster, via, &format!("flockwork update {id} --ttl 90days")).await;
        let kept_until: jiff::Timestamp = text(&cluster.job(owner, &id).await["kept_until"]).parse().unwrap();
        assert!(kept_until.duration_since(jiff::Timestamp::now()).as_hours() >= 89 * 24, "{kept_until}");

        shell(&cluster, via, &format!("flockwork rm {id}")).await;
        assert!(cluster.flockwork(&[owner], &["fetch", &id]).await.err.contains("removed"));
        wait_for_pieces(&cluster, 0).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn both_versions_give_the_oldest_success_while_a_member_has_the_previous_release() {
    let mut cluster = Cluster::of_program(3, program_of(PREVIOUS).as_os_str(), two_successes::SETTINGS).await;
    let old = 2;
    for node in 0..old {
        cluster.leave(node).await;
        cluster.use_program(node, None);
        cluster.restart(&[node]).await;
    }
    cluster.agree().await;
    let desk = Desk::at(&cluster);
    let cut = CutFlow::start(&cluster, &desk, json!({"node": "node-0"})).await;
    let split = cut.heal(&cluster).await;
    assert_eq!(two_successes::attempts(&split), json!([[1, "succeeded", true], [2, "succeeded", false]]));
    for via in [NEW, old] {
        let file = shell(&cluster, via, &format!("flockwork fetch {} > /dev/null; cat split", cut.split)).await;
        assert!(file.starts_with(&text(&split["attempts"][0]["node_name"])), "{file}");
    }
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn files_with_one_copy_travel_to_and_from_the_previous_release() {
    let cluster = mixed_cluster(program_of(PREVIOUS), "--slots 8 --replicas 1").await;
    for (via, executor) in DIRECTIONS {
        // Both nodes own some of the small and of the large files. The second run only adds uses.
        let script = format!(
            "mkdir d; for n in $(seq 16); do head -c 30K /dev/urandom > d/s$n; head -c 200K /dev/urandom > d/l$n; done
            for run in 1 2; do flockwork run --in d --require node=node-{executor} -- sh -c 'sha1sum d/*' > sums; done
            sha1sum --check sums | grep -c OK"
        );
        assert_eq!(shell(&cluster, via, &script).await, "32");
    }
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn running_jobs_are_reached_and_outlast_restarts_together_with_the_previous_release() {
    let dir = TempDir::new().unwrap();
    let cluster = mixed_cluster(installed_copy(PREVIOUS, dir.path()), "--slots 8").await;
    let mut jobs = Vec::new();
    for (via, executor) in DIRECTIONS {
        let script =
            "echo log; echo file > o; echo 1 | flockwork pod checkpoint -; until test -e go; do sleep 0.1; done";
        let name = &cluster.node(executor).name;
        let spec = json!({"command": ["sh", "-c", script], "files_out": ["o"], "require": {"node": name}});
        let id = cluster.submit(via, spec).await;
        cluster.job_where(via, &id, |job| job["checkpoint"].is_object()).await;

        let reading =
            format!("flockwork logs {id}; flockwork exec {id} -- cat o; flockwork fetch {id} --running; cat o");
        assert_eq!(shell(&cluster, via, &reading).await, "log\nfile\no\nfile");
        assert!(shell(&cluster, via, "flockwork top -o json").await.contains(&id));
        let ending = cluster.request(via, Method::DELETE, &format!("/v1/jobs/{id}/workers"));
        assert_eq!(ending.send().await.unwrap().status(), 204);
        cluster.flockwork(&[via], &["restart", name]).await.success();
        jobs.push(id);
    }

    cluster.flockwork(&[NEW], &["upgrade", &cluster.node(OLD).name]).await.success();
    assert_eq!(versions(&cluster).await, [env!("CARGO_PKG_VERSION"); 2]);
    for id in jobs {
        // The job may end before this command does, so its exit code says nothing.
        cluster.flockwork(&[NEW], &["exec", &id, "--", "touch", "go"]).await;
        let job = cluster.ended(NEW, &id).await;
        assert!(job["state"] == "succeeded" && job["attempts"].as_array().unwrap().len() == 1, "{job}");
    }
}

/// Waits until both nodes have the final record of a job, with the same version.
async fn assert_equal_versions(cluster: &Cluster, id: &str) {
    cluster.job_where(NEW, id, |job| job["final"] == true).await;
    for via in [NEW, OLD] {
        eventually("both nodes have one version of the job", JOB_TIMEOUT, async || {
            let (_, copies) = cluster.get(via, &format!("/debug/jobs/{id}")).await;
            let [one, other] = [0, 1].map(|at| &copies["replicas"][at]["version"]);
            if one.is_string() && one == other { Ok(()) } else { Err(copies.to_string()) }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn records_with_the_newest_fields_have_the_same_versions_on_both_nodes() {
    let cluster = mixed_cluster(program_of(PREVIOUS), "--slots 2").await;
    for (via, executor) in DIRECTIONS {
        // These set later fields of specs, jobs and attempts. The tasks fail on one node, which the array learns.
        let script = format!(
            r#"on="--require node=node-{executor}"; f() {{ flockwork "$@" >&2; }}
            mkdir d; cd d; printf '#!/bin/sh\ntrue' > notify; chmod +x notify
            saves='test $FLOCKWORK_ATTEMPT = 1 || exec touch end; echo 1 > state; echo file > out; exit 3'
            for run in 1 2; do
                f submit $on --wait --cache --sync --checkpoint state --retries 1 --on-end ./notify -- sh -c "$saves # {via}"
                rm -f state out end
            done
            f submit $on --wait --own-dir --out out --retries 1 -- sh -c "echo > out; echo 1 | flockwork pod checkpoint -; $saves"
            f submit $on --wait --own-dir --out missing -- true
            f rm last
            f submit $on --wait --timeout 100ms -- sleep 600 || :
            f submit --wait --array 1-12 -- sh -c 'test $FLOCKWORK_NODE = node-{executor} && sleep 0.5' || f retry last --wait || :
            echo 'steps.a = {{ run = "echo {{}}", array.range = "1-2" }}' > flow.toml
            f submit -f flow.toml --wait"#
        );
        shell(&cluster, via, &script).await;
    }
    let jobs = cluster.list(NEW, 100, "").await;
    assert!(jobs.values().any(|job| job["spec"]["checkpoint"] == "state" && job["spec"]["sync"] == true), "{jobs:?}");
    for id in jobs.keys() {
        assert_equal_versions(&cluster, id).await;
    }
    // The digests also cover the records of tasks and files.
    cluster.converge().await;
}
