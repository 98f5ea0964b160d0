//! Reads the [`DirectoryId`] of a directory, with which a client and a node find out whether they share it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use flockwork_model::spec::{DirectoryId, DirectoryTimes, FileSystemKind};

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

/// The fields that are equal for all directories of this process.
static PROCESS: LazyLock<DirectoryId> = LazyLock::new(|| {
    let read = |file: &str| fs::read(file).unwrap_or_default();
    let hash = |bytes: &[u8]| u32::from_le_bytes(blake3::hash(bytes).as_bytes().as_chunks().0[0]);
    DirectoryId {
        host: hash(&[rustix::system::uname().nodename().to_bytes(), &read("/etc/machine-id")].concat()),
        boot: hash(&read("/proc/sys/kernel/random/boot_id")),
        mounts: fs::metadata("/proc/self/ns/mnt").map_or(0, |namespace| namespace.ino()),
        ..DirectoryId::default()
    }
});

/// Blocks.
///
/// # Errors
/// The path does not exist, or this user may not look it up.
pub fn read(dir: &Path) -> io::Result<DirectoryId> {
    let found = fs::metadata(dir)?;
    let file_system = match rustix::fs::statfs(dir)?.f_type as u32 {
        kind if LOCAL_TYPES.contains(&kind) => FileSystemKind::Local,
        kind if OPAQUE_TYPES.contains(&kind) => FileSystemKind::Opaque,
        _ => FileSystemKind::Shared,
    };
    Ok(DirectoryId { device: found.dev(), inode: found.ino(), file_system, ..PROCESS.clone() })
}

/// Reads the times of a directory, and of a file in it. Blocks.
pub fn times(dir: &Path, file: Option<&str>) -> Option<DirectoryTimes> {
    let file = file.and_then(|name| dir.join(name).symlink_metadata().ok()).filter(fs::Metadata::is_file);
    Some(DirectoryTimes {
        read_at_unix_s: i64::from(crate::clock::wall().to_secs()),
        directory_unix_s: dir.metadata().ok()?.mtime(),
        file_unix_s: file.map(|file| file.mtime()),
    })
}

/// Returns when this machine has booted, in seconds since 1970.
pub fn booted_at() -> Option<i64> {
    fs::read_to_string("/proc/stat").ok()?.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}
