//! Tests what a node keeps between jobs: input files, shared data, and the cache directory of each person.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, send_request, text};
use crate::docker::{Docker, IMAGE};
use crate::files::Desk;
use crate::skip::skip;
use crate::{eventually, seconds};

fn may_mount() -> bool {
    let may = Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|ran| ran.status.success());
    if !may {
        skip("this user may not create namespaces");
    }
    may
}

async fn store(cluster: &Cluster, content: impl Into<reqwest::Body>) -> Value {
    let request = cluster.request(0, Method::POST, "/v1/files").header("content-type", "application/octet-stream");
    let (status, file) = send_request(request.body(content)).await;
    assert_eq!(status, 201, "{file}");
    file
}

/// The spec of a script that gets the file `corpus` and the directory `set` as shared data.
async fn with_data(cluster: &Cluster, script: &str) -> Value {
    let (corpus, part) = (store(cluster, "words\n").await, store(cluster, "part\n").await);
    let request = cluster.request(0, Method::POST, "/v1/directories").json(&json!({"files": {"a/part": part}}));
    let files_in = json!({"corpus": corpus, "set/": send_request(request).await.1, "own": corpus});
    json!({"command": ["sh", "-c", script], "files_in": files_in, "data": ["corpus", "set/"]})
}

async fn output_of(cluster: &Cluster, spec: Value) -> String {
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    cluster.output(0, &id).await
}

/// The number of files with this name, or with any name, below a directory of the node's executor.
fn count_files(cluster: &Cluster, dir: &str, name: &str) -> usize {
    let dir = cluster.node(0).data_dir().join("pods").join(dir);
    let found = Command::new("find").arg(dir).args(["-type", "f", "-name", name]).output().unwrap();
    String::from_utf8_lossy(&found.stdout).lines().count()
}

async fn wait_until_no_files(cluster: &Cluster, dir: &str, name: &str) {
    eventually("the node removes the files", seconds(60), async || match count_files(cluster, dir, name) {
        0 => Ok(()),
        count => Err(format!("{count} files")),
    })
    .await;
}

#[tokio::test]
async fn jobs_share_one_copy_of_their_data_and_have_their_own_copies_of_other_inputs() {
    if rustix::process::geteuid().is_root() && !may_mount() {
        return;
    }
    let cluster = Cluster::of(1).await;
    let spec = with_data(&cluster, "echo more >> own; cat corpus set/a/part own; stat -c %i corpus set/a/part").await;
    let ids = cluster.submit_all(0, &vec![spec; 16], false).await;
    cluster.all_ended(0, &ids).await;
    let outputs: BTreeSet<String> = cluster.outputs(0, &ids).await.into_iter().collect();
    assert!(outputs.len() == 1 && outputs.first().unwrap().starts_with("words\npart\nwords\nmore\n"), "{outputs:?}");
    assert_eq!(count_files(&cluster, "cached-files", "*"), 2);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn tasks_that_start_together_can_execute_their_inputs() {
    let cluster = Cluster::of(1).await;
    let script = "printf '#!/bin/sh\n' > task; chmod +x task
                  flockwork submit --wait --array 1-64 --umask 022 --in task -- ./task";
    Desk::at(&cluster).shell(script).await.success();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cache_outlives_an_orderly_stop_but_no_crash_deletion_or_drain() {
    if rustix::process::geteuid().is_root() && !may_mount() {
        return;
    }
    let mut cluster = Cluster::of(1).await;
    let spec = with_data(&cluster, "cat corpus set/a/part; stat -c '%i %y' corpus set/a/part").await;
    let first = output_of(&cluster, spec.clone()).await;
    cluster.leave(0).await;
    cluster.restart(&[0]).await;
    assert_eq!(output_of(&cluster, spec.clone()).await, first);

    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_ne!(output_of(&cluster, spec.clone()).await, first);

    cluster.leave(0).await;
    let cached = cluster.node(0).data_dir().join("pods/cached-files");
    let delete = "rm $(grep -rlx part saved)";
    assert!(Command::new("sh").args(["-c", delete]).current_dir(&cached).status().unwrap().success());
    cluster.restart(&[0]).await;
    assert!(output_of(&cluster, spec).await.starts_with("words\npart\n"));
    assert!(cluster.node(0).log().contains("deleted while the node was off"));

    let drain = cluster.request(0, Method::POST, &format!("/v1/nodes/{}/drain", cluster.node(0).name));
    let (status, answer) = send_request(drain.json(&json!({}))).await;
    assert!(status < 300, "{answer}");
    cluster.leave(0).await;
    assert!(!cached.join("saved").exists());
}

/// Tries the usual ways to change the data, and prints it.
const CHANGE_DATA: &str = "for file in corpus set/a/part; do chmod u+w $file; echo more >> $file; rm -f $file; done
                           touch set/new; cat corpus set/a/part; ls set";

#[tokio::test]
#[ignore = ".ci/long"]
async fn neither_root_nor_another_user_can_change_mounted_data() {
    if !may_mount() {
        return;
    }
    let cluster = Cluster::of(1).await;
    for user in [None, Some("isolated"), Some("65534")] {
        let mut spec = with_data(&cluster, CHANGE_DATA).await;
        spec["user"] = json!(user);
        assert_eq!(output_of(&cluster, spec).await, "words\npart\na\n", "{user:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn container_cannot_change_its_data() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--slots 8 --docker {}", docker.host())).await;
    let mut spec = with_data(&cluster, CHANGE_DATA).await;
    (spec["driver"], spec["image"], spec["pull"]) = (json!("container"), json!(IMAGE), json!("never"));
    assert_eq!(output_of(&cluster, spec).await, "words\npart\na\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_fails_if_its_data_was_changed_and_the_next_job_gets_the_original() {
    if rustix::process::geteuid().is_root() && !may_mount() {
        return;
    }
    let cluster = Cluster::of(1).await;
    let cached = cluster.node(0).data_dir().join("pods/cached-files");
    let script = format!("for file in {}/*/*; do chmod u+w $file; echo more >> $file; done", cached.display());
    let id = cluster.submit(0, with_data(&cluster, &script).await).await;
    let job = cluster.ended(0, &id).await;
    assert!(job["state"] == "failed" && text(&job["reason"]).contains("changed a file of --data"), "{job}");
    let next = with_data(&cluster, "cat corpus set/a/part own").await;
    assert_eq!(output_of(&cluster, next).await, "words\npart\nwords\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn inputs_above_the_limit_reach_the_job_and_leave_the_cache() {
    let cluster = Cluster::with(1, |_| "--slots 8 --cache-limit 1MiB".to_owned()).await;
    let (data, input) = (store(&cluster, vec![1; 2 << 20]).await, store(&cluster, vec![2; 2 << 20]).await);
    let command = ["sh", "-c", "cat data input | wc -c"];
    let spec = json!({"command": command, "files_in": {"data": data, "input": input}, "data": ["data"]});
    assert_eq!(output_of(&cluster, spec).await, "4194304\n");
    wait_until_no_files(&cluster, "cached-files", "*").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cache_directory_outlives_jobs_and_restarts_and_holds_the_caches_of_uv_and_pip() {
    let mut cluster = Cluster::of(1).await;
    let first = json!({"command": ["sh", "-c", "echo kept > $FLOCKWORK_CACHE_DIR/file; echo $FLOCKWORK_CACHE_DIR"]});
    let dir = output_of(&cluster, first).await;
    cluster.leave(0).await;
    cluster.restart(&[0]).await;
    let command = ["sh", "-c", "cat $FLOCKWORK_CACHE_DIR/file; echo $UV_CACHE_DIR $PIP_CACHE_DIR"];
    let second = output_of(&cluster, json!({"command": command, "env": {"PIP_CACHE_DIR": "mine"}})).await;
    assert_eq!(second, format!("kept\n{} mine\n", Path::new(dir.trim()).join("uv").display()));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn each_person_has_a_cache_directory_until_the_token_is_revoked() {
    let cluster = Cluster::of(1).await;
    // Each isolated attempt has another OS user, who must be able to use the private files of the one before.
    let script = r#"
        note() { FLOCKWORK_TOKEN=$1 flockwork run --own-dir -- sh -ec \
            "cd \$FLOCKWORK_CACHE_DIR; umask 077; mkdir -p d; echo $2 >> d/$3; chmod 600 d/$3; cat d/* | xargs"; }
        ana=$(flockwork token create ana --role submit -o id); bob=$(flockwork token create bob --role submit -o id)
        note $ana a1 first; note $bob b1 other; note $ana a2 first; note "" admin other
        flockwork token revoke ana >&2
        note $(flockwork token create ana --role submit -o id) a3 second; note $bob b2 other
    "#;
    let printed = Desk::at(&cluster).shell(script).await.success();
    let is_temporary = rustix::process::geteuid().is_root()
        && (!may_mount() || cluster.node(0).log().contains("FLOCKWORK_CACHE_DIR of some jobs ends"));
    if is_temporary {
        skip("in part, because this machine has no idmapped mounts");
        return assert_eq!(printed, "a1\nb1\na2\nadmin\na3\nb2\n");
    }
    assert_eq!(printed, "a1\nb1\na1 a2\nadmin\na3\nb1 b2\n");
    wait_until_no_files(&cluster, "caches", "first").await;
    assert_eq!(count_files(&cluster, "caches", "*"), 3);
}
