//! Keeps the files of machines apart that share a home directory, for example over NFS.
//!
//! - A directory belongs to the first machine that claims it. The file `machine` in it names that machine.
//! - This machine uses plain names such as `node`, as all machines did up to version 0.2.0. Other machines add their
//!   host name: `node@b`.
//! - No single fact identifies a machine. Laptops and containers change their host name. Machines that boot one image
//!   have equal machine ids, or a new one at each boot. So [`Identity::is_same_machine`] looks at several.
//! - If these facts fit a renamed machine as well as a second one, the owner keeps its files while its node runs.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use flockwork_io::machine::hostname;
use flockwork_io::private::{self, Access};
use flockwork_io::procfs;
use rustix::process::{Flock, FlockType, fcntl_getlk};
use serde::{Deserialize, Serialize};

const OWNER_FILE: &str = "machine";

/// The files that the owner of a folder locks while its node, its service or its local cluster runs.
const LOCKED_FILES: [&str; 3] = ["node/node.lock", "service/pid", "local-cluster.json"];

/// The types in `statfs` of file systems that one machine has for itself: ext4, XFS, Btrfs, ZFS, F2FS, bcachefs,
/// eCryptfs, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [u32; 9] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0xF2F5_2010, 0xCA45_1A4E, 0xF15F, 0x0102_1994, 0x794C_7630];

/// The facts by which a machine is recognized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    /// `None` for `localhost`, which many machines are called.
    host: Option<String>,
    /// A hash of `/etc/machine-id`, because that file is confidential. Most containers have none.
    id: Option<String>,
    /// See [`procfs::host_instance`].
    #[serde(default)]
    instance: Option<String>,
}

impl Identity {
    fn of_this_machine() -> Self {
        let id = std::fs::read_to_string("/etc/machine-id").ok().filter(|id| !id.trim().is_empty());
        let hash = |id: String| blake3::derive_key("flockwork machine id", id.trim().as_bytes());
        Self {
            host: hostname().filter(|host| host != "localhost").map(|host| host.replace('/', "-")),
            id: id.map(|id| data_encoding::HEXLOWER.encode(&hash(id)[..8])),
            instance: procfs::host_instance(),
        }
    }

    /// Whether this machine is `owner`. `is_local_disk` says that the directory is on a disk of this machine, and
    /// `is_in_use` whether a process of the owner runs.
    fn is_same_machine(&self, owner: &Self, is_local_disk: bool, is_in_use: impl FnOnce() -> bool) -> bool {
        if self.host == owner.host && (self.host.is_some() || self.id == owner.id) {
            return true;
        }
        // A local disk alone is no proof, because this machine can export it to others, or share it with containers.
        let has_other_id = matches!((&self.id, &owner.id), (Some(own), Some(other)) if own != other);
        let is_renamed_while_up = self.instance.is_some() && self.instance == owner.instance;
        is_local_disk && !has_other_id && (is_renamed_while_up || !is_in_use())
    }

    fn owns(&self, folder: &Path, owner: &Self) -> bool {
        self.is_same_machine(owner, is_on_local_disk(folder), || {
            LOCKED_FILES.iter().any(|name| is_locked(&folder.join(name)))
        })
    }

    fn label(&self) -> &str {
        self.host.as_deref().or(self.id.as_deref()).unwrap_or("localhost")
    }
}

/// Returns the path of this machine's file or directory `name` in `folder`. Changes nothing.
pub fn own_path(folder: &Path, name: &str) -> PathBuf {
    let machine = Identity::of_this_machine();
    let separate = folder.join(format!("{name}@{}", machine.label()));
    let is_foreign = owner(folder).is_some_and(|owner| !machine.owns(folder, &owner));
    if is_foreign || separate.exists() { separate } else { folder.join(name) }
}

/// Makes this machine the owner of `folder`, unless another one is. Call it before the first write to an [`own_path`].
pub fn claim(folder: &Path) -> io::Result<()> {
    let (machine, file) = (Identity::of_this_machine(), folder.join(OWNER_FILE));
    let content = serde_json::to_vec(&machine)?;
    match owner(folder) {
        Some(owner) if owner == machine || !machine.owns(folder, &owner) => Ok(()),
        // This machine has seen the owner run, and must not replace it now that it has stopped.
        Some(_) if has_separate_files(folder, &machine) => Ok(()),
        // The machine has booted, or its host name or its id has changed.
        Some(_) => private::replace(&file, &content),
        // The file is damaged, unless another machine has created it just now.
        None if file.exists() && owner(folder).is_none() => private::replace(&file, &content),
        None => {
            DirBuilder::new().recursive(true).mode(Access::Passage.mode()).create(folder)?;
            // Process ids repeat between machines, so the name is random.
            let temporary = file.with_extension(format!("{:016x}", rand::random::<u64>()));
            private::write(&temporary, &content)?;
            // Of several machines that start at once, one creates the link. Some file systems have no links.
            match std::fs::hard_link(&temporary, &file) {
                Err(_) if !file.exists() => std::fs::rename(&temporary, &file),
                Ok(()) | Err(_) => std::fs::remove_file(&temporary),
            }
        }
    }
}

/// Removes a folder that has nothing but the claim and the file `note`.
pub fn remove_if_unused(folder: &Path, note: &str) {
    let mut entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    if entries.all(|entry| entry.file_name() == OWNER_FILE || entry.file_name() == note) {
        // These files do no harm if they stay.
        let _ = [OWNER_FILE, note].map(|name| std::fs::remove_file(folder.join(name)));
        let _ = std::fs::remove_dir(folder);
    }
}

/// Returns the paths that `name` has in `folder` for all machines.
pub fn all_paths(folder: &Path, name: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_name().to_string_lossy().split('@').next() == Some(name));
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the machine that has claimed `folder`. A damaged file counts as none.
fn owner(folder: &Path) -> Option<Identity> {
    serde_json::from_slice(&std::fs::read(folder.join(OWNER_FILE)).ok()?).ok()
}

fn has_separate_files(folder: &Path, machine: &Identity) -> bool {
    let ending = format!("@{}", machine.label());
    std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().ends_with(&ending))
}

fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    // On a file server, the lock of an NFS client is a record lock, which `flock` does not see.
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
        || fcntl_getlk(&file, &Flock::from(FlockType::ReadLock)).is_ok_and(|lock| lock.is_some())
}

fn is_on_local_disk(folder: &Path) -> bool {
    // The type of the field differs between architectures. All values have 32 bits.
    rustix::fs::statfs(folder).is_ok_and(|disk| LOCAL_FILE_SYSTEMS.contains(&(disk.f_type as u32)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_is_recognized_after_a_change_but_not_confused_with_another() {
        let machine = |host: &str, id: &str| {
            let [host, id] = [host, id].map(|text| (!text.is_empty()).then(|| text.to_owned()));
            Identity { host, id, instance: None }
        };
        for (case, owner, now, is_local_disk, expected) in [
            ("no change", machine("a", "1"), machine("a", "1"), false, true),
            ("a new id at each boot", machine("a", "1"), machine("a", "2"), false, true),
            ("a renamed laptop", machine("a", "1"), machine("b", "1"), true, true),
            ("a new container with the volume", machine("a", ""), machine("b", ""), true, true),
            ("another machine", machine("a", "1"), machine("b", "2"), false, false),
            ("the file server", machine("a", "1"), machine("b", "2"), true, false),
            ("machines from one image", machine("a", "1"), machine("b", "1"), false, false),
            ("containers on two machines", machine("a", ""), machine("b", ""), false, false),
            ("two machines without a name", machine("", "1"), machine("", "2"), false, false),
        ] {
            assert_eq!(now.is_same_machine(&owner, is_local_disk, || false), expected, "{case}");
        }
    }

    #[test]
    fn running_node_belongs_to_a_renamed_machine_but_not_to_a_clone() {
        let machine = |host: &str, instance: &str| Identity {
            host: Some(host.to_owned()),
            id: Some("1".to_owned()),
            instance: Some(instance.to_owned()),
        };
        assert!(machine("e", "x").is_same_machine(&machine("d", "x"), true, || true));
        assert!(!machine("e", "y").is_same_machine(&machine("d", "x"), true, || true));
    }
}
