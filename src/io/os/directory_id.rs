//! Reads the [`DirectoryId`] of a directory, with which a client and a node find out whether they share it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use parking_lot::Mutex;

use crate::private;
use flockwork_model::spec::{DirectoryId, FileSystemKind};

/// The types that statfs(2) gives for ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, eCryptfs, tmpfs, ramfs and overlayfs.
const LOCAL_TYPES: [u32; 10] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0xf15f,
    0x0102_1994,
    0x8584_58f6,
    0x794c_7630,
];

/// Those for FUSE, 9p, CIFS, SMB2 and the shared folders of VirtualBox.
const OPAQUE_TYPES: [u32; 5] = [0x6573_5546, 0x0102_1997, 0xff53_4d42, 0xfe53_4d42, 0x786f_4256];

/// The opaque file systems whose source names a server. That of others, such as gocryptfs, can be equal on unrelated machines.
const SERVED_TYPES: [&str; 5] = ["fuse.sshfs", "cifs", "smb3", "fuse.glusterfs", "fuse.juicefs"];

/// The boots of this machine in which the node has run.
static BOOTS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// The fields that are equal for all directories of this process.
static PROCESS: LazyLock<DirectoryId> = LazyLock::new(|| {
    let read = |file: &str| fs::read(file).unwrap_or_default();
    DirectoryId {
        host: hash(&[rustix::system::uname().nodename().to_bytes(), &read("/etc/machine-id")].concat()),
        boot: hash(&read("/proc/sys/kernel/random/boot_id")),
        mounts: fs::metadata("/proc/self/ns/mnt").map_or(0, |namespace| namespace.ino()),
        ..DirectoryId::default()
    }
});

fn hash(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(blake3::hash(bytes).as_bytes().as_chunks().0[0])
}

/// Blocks.
///
/// # Errors
/// The path does not exist, or this user may not look it up.
pub fn read(dir: &Path) -> io::Result<DirectoryId> {
    let (found, file_system) = (fs::metadata(dir)?, file_system_of(dir)?);
    // The table of mounts spells a space like this.
    let path = dir.canonicalize()?.to_string_lossy().replace(' ', r"\040");
    let address = if file_system == FileSystemKind::Opaque {
        address_in_mounts(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()), &path)
    } else {
        Some(format!("{}:{path}", short_name(&rustix::system::uname().nodename().to_string_lossy())))
    };
    let address = address.map(|address| hash(address.as_bytes()));
    Ok(DirectoryId { device: found.dev(), inode: found.ino(), file_system, address, ..PROCESS.clone() })
}

/// Blocks.
///
/// # Errors
/// As for [`read`].
pub fn file_system_of(path: &Path) -> io::Result<FileSystemKind> {
    Ok(match rustix::fs::statfs(path)?.f_type as u32 {
        kind if LOCAL_TYPES.contains(&kind) => FileSystemKind::Local,
        kind if OPAQUE_TYPES.contains(&kind) => FileSystemKind::Opaque,
        _ => FileSystemKind::Shared,
    })
}

/// Returns the server and the path there, such as `files:/home/ana`. See proc_pid_mountinfo(5) for `mounts`.
fn address_in_mounts(mounts: &str, path: &str) -> Option<String> {
    let above = mounts.lines().filter_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let (mut place, mut kind) = (place.split(' ').skip(3), kind.split(' '));
        let (root, at) = (place.next()?, place.next()?);
        Some((at.len(), kind.next()?, kind.next()?, root, Path::new(path).strip_prefix(at).ok()?))
    });
    let (_, kind, source, root, rest) = above.max_by_key(|(depth, ..)| *depth)?;
    if !SERVED_TYPES.contains(&kind) {
        return None;
    }
    // An absolute path means the same for each user, and for the server itself.
    let (server, top) = match source.split_once(":/") {
        Some((login, top)) => (short_name(login.rsplit('@').next()?), top),
        None => (source, ""),
    };
    let names =
        [top, root, rest.to_str()?].into_iter().flat_map(|part| part.split('/')).filter(|name| !name.is_empty());
    Some(format!("{server}:/{}", names.collect::<Vec<_>>().join("/")))
}

fn short_name(host: &str) -> &str {
    if host.parse::<IpAddr>().is_ok() { host } else { host.split('.').next().unwrap_or(host) }
}

/// Reads the earlier boots from a file of the node, and adds the present one. Blocks.
///
/// # Errors
/// The file cannot be written.
pub fn record_boot(file: &Path) -> io::Result<()> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let earlier: Vec<u32> = text.lines().filter_map(|line| line.parse().ok()).collect();
    BOOTS.lock().extend(&earlier);
    if !earlier.contains(&PROCESS.boot) {
        writeln!(private::file_options().create(true).append(true).open(file)?, "{}", PROCESS.boot)?;
    }
    Ok(())
}

/// Whether the node has run in this earlier boot. A clone of its machine has the same name and id, but other boots.
pub fn has_seen_boot(boot: u32) -> bool {
    BOOTS.lock().contains(&boot)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Python package runs the same cases.
    #[test]
    fn mount_has_an_address_only_if_it_names_a_server() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/common/mounts.json");
        let cases: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let mounts: Vec<&str> = cases["mounts"].as_array().unwrap().iter().map(|line| line.as_str().unwrap()).collect();
        for (path, address) in cases["addresses"].as_object().unwrap() {
            assert_eq!(address_in_mounts(&mounts.join("\n"), path).as_deref(), address.as_str(), "{path}");
        }
    }
}
