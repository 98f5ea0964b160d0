//! Deletes the files that the container of another person has written, before Docker removes the container.
//!
//! Docker cannot delete directories that are nested deeper than its limit of open files. After its first try Docker forgets
//! them, so the disk would stay full.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use parking_lot::{Mutex, MutexGuard};

use super::docker::call;
use flockwork_io::removal::Removal;

/// How long the job keeps its slot while its files are deleted. The deletion then continues on a thread of its own.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);

/// The deletions that have taken too long. Clones share them.
#[derive(Debug, Default, Clone)]
pub(crate) struct ContainerFiles {
    /// The ids of their containers.
    unfinished: Arc<Mutex<BTreeSet<String>>>,
    /// Lets one of these deletions run at a time.
    turn: Arc<Mutex<()>>,
}

impl ContainerFiles {
    /// Kills a container, and empties its top layer and its volumes. Returns `false` if the caller must ask again later.
    ///
    /// Containers with capabilities belong to administrators, and are left to Docker. So are files that the node may not delete.
    pub(crate) async fn delete(&self, client: &bollard::Docker, container: &str) -> bool {
        let Ok(found) = call(client.inspect_container(container, None)).await else { return true };
        let dropped_capabilities = found.host_config.as_ref().and_then(|config| config.cap_drop.as_ref());
        if dropped_capabilities.is_none_or(Vec::is_empty) {
            return true;
        }
        let id = found.id.clone().unwrap_or_default();
        if self.unfinished().contains(&id) {
            return false;
        }
        if found.state.as_ref().and_then(|state| state.running) == Some(true) {
            // If this fails, so does the removal of the container.
            let _ = call(client.kill_container(container, None)).await;
        }
        let (files, dirs) = (self.clone(), written_dirs(found));
        tokio::task::spawn_blocking(move || files.empty(id, dirs)).await.unwrap_or(false)
    }

    /// Returns whether the deletion has ended within [`DELETE_TIMEOUT`]. Blocks.
    fn empty(self, id: String, dirs: Vec<PathBuf>) -> bool {
        let mut removal = Removal::within(DELETE_TIMEOUT);
        if !dirs.iter().any(|dir| removal.empty(dir).is_err_and(|error| error.kind() == ErrorKind::TimedOut)) {
            return true;
        }
        // The lock is held until the id is in the set, so the thread cannot remove it earlier.
        let mut unfinished = self.unfinished();
        let (files, finished) = (self.clone(), id.clone());
        let finish = move || {
            let _turn = files.turn.lock();
            dirs.iter().for_each(|dir| drop(Removal::unlimited().empty(dir)));
            files.unfinished().remove(&finished);
        };
        if std::thread::Builder::new().name("container-files".to_owned()).spawn(finish).is_ok() {
            unfinished.insert(id);
        }
        false
    }

    fn unfinished(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.unfinished.lock()
    }
}

/// Returns the directories of the machine that hold the files of a container: its top layer, and the volumes of its image.
fn written_dirs(found: ContainerInspectResponse) -> Vec<PathBuf> {
    let layer = found.graph_driver.and_then(|mut driver| driver.data.remove("UpperDir"));
    // A node gives a container no named volumes. So these belong to this container alone.
    let volumes = found.mounts.into_iter().flatten().filter(|mount| mount.driver.as_deref() == Some("local"));
    layer.into_iter().chain(volumes.filter_map(|volume| volume.source)).map(PathBuf::from).collect()
}
