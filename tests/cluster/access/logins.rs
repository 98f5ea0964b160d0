//! Tests how tokens are made, and that `login` and `logout` lose and leave none.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::ssh_hosts::{Hosts, Init};

async fn token_of(cluster: &Cluster) -> String {
    let created = cluster.flockwork(&[0], &["token", "create", "ana", "--role", "admin", "-o", "id"]).await;
    created.success().trim().to_owned()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn token_needs_a_role_while_another_node_lacks_root() {
    if !rustix::process::geteuid().is_root() {
        return crate::skip::skip("a cluster with and without root needs root");
    }
    let mut cluster = Cluster::of(2).await;
    let created = cluster.flockwork(&[0], &["token", "create", "ana"]).await;
    assert!(created.err.contains("has the role submit") && !created.err.contains("root"), "{created:?}");

    let dir = tempfile::tempdir().unwrap();
    let wrapper = dir.path().join("without-root");
    let program = env!("CARGO_BIN_EXE_flockwork");
    let script = format!("#!/bin/sh\nexec unshare --map-user=1000 --map-group=1000 {program} \"$@\"\n");
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    cluster.leave(1).await;
    cluster.use_program(1, Some(wrapper.as_os_str()));
    cluster.restart(&[1]).await;
    cluster.sees(0, 1, "alive").await;

    let refused = cluster.flockwork(&[0], &["token", "create", "bob"]).await;
    assert_eq!(refused.out, "");
    assert!(refused.err.contains("node-1") && refused.err.contains("--role submit"), "{refused:?}");
    assert_eq!(cluster.flockwork(&[0], &["token", "ls", "-o", "id"]).await.success(), "ana\n");
    let both = Desk::at(&cluster).shell("flockwork token create bob --role submit 2>&1").await.success();
    assert!(both.lines().next().unwrap().contains("account of the node's owner") && both.contains("fwt_"), "{both}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn login_keeps_that_of_another_cluster_and_logout_keeps_a_given_token_valid() {
    let one = Cluster::of(1).await;
    let other = Cluster::of(1).await;
    let (first, renewed, foreign) = (token_of(&one).await, token_of(&one).await, token_of(&other).await);
    let desk = Desk::at(&one);
    let shell = async |script: String| desk.shell(&format!("unset FLOCKWORK_ADDR; {script}")).await;
    shell(format!("flockwork login {first}; flockwork login {renewed}")).await.success();

    let refused = shell(format!("echo {foreign} | flockwork login")).await;
    assert!(refused.code == Some(2) && refused.err.contains("flockwork logout"), "{refused:?}");
    let config = shell("flockwork curl-config".into()).await.success();
    assert!(config.contains(renewed.split('@').next().unwrap()), "{config}");

    shell(format!("flockwork logout; flockwork login {foreign}")).await.success();
    assert_eq!(one.flockwork(&[0], &["token", "ls", "-o", "id"]).await.success(), "ana\nana\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn logout_revokes_only_the_token_of_this_machine() {
    let Some(hosts) = Hosts::boot(&[Init::Cron]).await else { return };
    let tokens = async || hosts.ssh("root@h0", "flockwork token ls -o id").await.success();
    hosts.flockwork(&["add", "--new-cluster", "root@h0"]).await.success();
    let name = tokens().await;
    hosts.ssh("root@h0", &format!("flockwork token create {} --role admin", name.trim())).await.success();
    let job = hosts.flockwork(&["submit", "--own-dir", "--hold", "--", "true"]).await.success();

    hosts.flockwork(&["login", "--ssh", "root@h0"]).await.success();
    assert_eq!(tokens().await, name.repeat(2), "the new token replaces the first");
    hosts.flockwork(&["logout"]).await.success();
    assert_eq!(tokens().await, name);

    hosts.flockwork(&["login", "--ssh", "root@h0"]).await.success();
    let shown = hosts.flockwork(&["job", job.trim(), "-o", "json"]).await.success();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap()["state"], "pending");
    hosts.ssh("root@h0", "flockwork node --uninstall").await.success();
    let alone = hosts.flockwork(&["logout"]).await;
    assert!(alone.code == Some(0) && alone.err.contains("was not revoked"), "{alone:?}");
    assert_eq!(hosts.flockwork(&["curl-config"]).await.code, Some(2), "no login is left");
}
