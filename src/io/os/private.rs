//! Creates the directories and files of a node so that other users of this machine cannot read them.
//!
//! - The umask of the process has no influence on directories.
//! - If a directory exists with another mode, its mode is corrected. Only a directory that all users share, like
//!   `/tmp`, keeps its mode.
//! - If the mode cannot be corrected, the node logs a warning and uses the directory. This happens on a file system
//!   without modes, or if the directory belongs to another user.

use crate::log::{info, warn};
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Who can enter a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the user of this process.
    Owner,
    /// If this process runs as root, other users can pass through the directory, but not list it. Jobs that run as
    /// other users have their directories below it.
    Passage,
}

/// The mode bit of shared directories. It prevents users from removing the files of others.
const STICKY: u32 = 0o1000;

impl Access {
    /// The permission bits of a directory with this access.
    pub fn mode(self) -> u32 {
        match self {
            Self::Passage if runs_as_root() => 0o711,
            Self::Owner | Self::Passage => 0o700,
        }
    }
}

/// Whether this process can give jobs other OS users than its own.
pub fn runs_as_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Creates a directory and its missing parents, or corrects the mode of a directory that exists.
///
/// # Errors
/// The directory cannot be created.
pub fn create_dir(dir: &Path, access: Access) -> io::Result<()> {
    let mode = access.mode();
    DirBuilder::new().recursive(true).mode(mode).create(dir)?;
    let found = fs::metadata(dir)?.mode() & 0o7777;
    if found == mode || found & STICKY != 0 {
        return Ok(());
    }
    match fs::set_permissions(dir, Permissions::from_mode(mode)) {
        Ok(()) if found & !mode & 0o077 != 0 => {
            info!(dir = %dir.display(), "changed the mode of this directory from {found:o} to {mode:o}");
        }
        Ok(()) => {}
        Err(error) => {
            warn!(dir = %dir.display(), %error, "cannot change its mode from {found:o} to {mode:o}");
        }
    }
    Ok(())
}

/// Options for opening a file. If the call creates the file, other users cannot read it.
pub fn file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Writes a whole file. If the file is new, other users cannot read it.
///
/// # Errors
/// The file cannot be written.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let mut file = file_options().write(true).create(true).truncate(true).open(path)?;
    io::Write::write_all(&mut file, bytes.as_ref())
}

/// Replaces a whole file, which other users cannot read. After a crash it has its old or its new content.
///
/// # Errors
/// The file cannot be written. Its old content stays.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let next = path.with_extension(format!("{}.new", std::process::id()));
    let file = file_options().write(true).create(true).truncate(true).open(&next)?;
    let mut temporary = tempfile::NamedTempFile::from_parts(file, tempfile::TempPath::try_from_path(next)?);
    io::Write::write_all(temporary.as_file_mut(), bytes)?;
    temporary.as_file().sync_data()?;
    temporary.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn modes_are_set_and_corrected() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("above/below");
        create_dir(&dir, Access::Owner).unwrap();
        assert_eq!(mode(&dir), 0o700);
        for wrong in [0o755, 0o777, 0o500] {
            fs::set_permissions(&dir, Permissions::from_mode(wrong)).unwrap();
            create_dir(&dir, Access::Passage).unwrap();
            assert_eq!(mode(&dir), Access::Passage.mode());
        }
        write(&dir.join("file"), "x").unwrap();
        assert_eq!(mode(&dir.join("file")), 0o600);
    }

    #[test]
    fn a_directory_that_all_users_share_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).unwrap();
        create_dir(dir.path(), Access::Owner).unwrap();
        assert_eq!(mode(dir.path()), 0o1777);
    }
}
