//! Tests a home directory that several machines share. The other machine is present only through its files.

use std::fs::File;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::processes::signal;
use crate::program::{CommandResult, Running, program};
use crate::skip::skip;

async fn run(home: &Path, arguments: &[&str]) -> CommandResult {
    Running::start(program(home), arguments).finish().await
}

/// Starts and stops a node with the default data directory. Returns its id and its messages.
async fn start_and_stop_node(home: &Path) -> (String, String) {
    let mut command = program(home);
    command.env_remove("XDG_DATA_HOME");
    let node = ["node", "--profile", "local", "--listen", ":0", "--http", ":0", "--docker", "off", "-o", "id"];
    let mut node = Running::start(command, node);
    let id = node.line().await;
    signal(node.pid(), Signal::TERM);
    (id, node.finish().await.err)
}

/// Lets another machine own `folder`. Returns `false` if this machine cannot be told from it.
fn give_to_another_machine(folder: &Path) -> bool {
    if std::fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().is_empty() {
        skip("this machine has no /etc/machine-id");
        return false;
    }
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("machine"), json!({"host": "another-machine", "id": "0"}).to_string()).unwrap();
    true
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn second_machine_leaves_the_identity_of_a_stopped_node_alone() {
    let home = TempDir::new().unwrap();
    let folder = home.path().join(".local/share/flockwork");
    let (first, _) = start_and_stop_node(home.path()).await;
    // Version 0.2.0 did not write this file.
    std::fs::remove_file(folder.join("machine")).unwrap();
    assert_eq!(start_and_stop_node(home.path()).await.0, first);

    if !give_to_another_machine(&folder) {
        return;
    }
    let (second, messages) = start_and_stop_node(home.path()).await;
    assert_ne!(second, first);
    assert!(messages.contains("flockwork/node belongs to another machine"), "{messages}");
    let (again, messages) = start_and_stop_node(home.path()).await;
    assert_eq!(again, second);
    assert!(!messages.contains("another machine"), "{messages}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn down_stops_only_the_cluster_of_this_machine() {
    let home = TempDir::new().unwrap();
    let folder = home.path().join(".local/state/flockwork");
    std::fs::create_dir_all(&folder).unwrap();
    // The cluster of the other machine has a process id that means another process here.
    let mut unrelated = tokio::process::Command::new("sleep").arg("600").kill_on_drop(true).spawn().unwrap();
    let foreign = json!({"pid": unrelated.id(), "addresses": [], "dir": "/elsewhere"});
    let file = folder.join("local-cluster.json");
    std::fs::write(&file, foreign.to_string()).unwrap();
    let lock = File::open(&file).unwrap();
    lock.lock().unwrap();

    let refused = run(home.path(), &["down"]).await;
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.err.contains("on another machine"), "{refused:?}");

    if give_to_another_machine(&folder) {
        let mut up = Running::start(program(home.path()), ["up", "--nodes", "1", "-o", "json"]);
        up.line().await;
        run(home.path(), &["down"]).await.success();
        up.finish().await.success();
        assert_eq!(serde_json::from_slice::<Value>(&std::fs::read(&file).unwrap()).unwrap(), foreign);
    }
    assert_eq!(unrelated.try_wait().unwrap(), None);
}
