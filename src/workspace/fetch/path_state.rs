//! `PathState` says what a directory has at one path, so that the versions of a job and of the user can be compared.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use flockwork_io::file_version::FileVersion;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;

use crate::input_files::reference_of;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathState {
    File(ObjectId),
    Link(String),
    Directory,
    /// A pipe, a device, or a file that cannot be read or is changing.
    Other,
}

impl PathState {
    pub(super) fn of(files: &BTreeMap<String, FileRef>, links: &BTreeMap<String, String>, name: &str) -> Option<Self> {
        files.get(name).map(|file| Self::File(file.id)).or_else(|| links.get(name).cloned().map(Self::Link))
    }

    pub(super) fn at(path: &Path) -> io::Result<Option<Self>> {
        let found = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        Ok(Some(if found.is_dir() {
            Self::Directory
        } else if found.is_symlink() {
            path.read_link()?.into_os_string().into_string().map_or(Self::Other, Self::Link)
        } else if found.is_file()
            && let Ok(file) = reference_of(path)
            // A large file takes seconds to read, and may be edited meanwhile.
            && version_at(path) == Some(FileVersion::of(&found))
        {
            Self::File(file.id)
        } else {
            Self::Other
        }))
    }
}

pub(super) fn version_at(path: &Path) -> Option<FileVersion> {
    Some(FileVersion::of(&path.symlink_metadata().ok()?))
}

/// Whether `path` is a regular file, and no link to one.
pub(super) fn is_plain_file(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file())
}

/// Follows links.
pub(super) fn has_content(path: &Path, file: FileRef) -> bool {
    path.metadata().is_ok_and(|found| found.is_file() && found.len() == file.size)
        && reference_of(path).is_ok_and(|found| found.id == file.id)
}

/// The directories above `path`, the outermost first.
pub(super) fn parents_of(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at])
}

/// The beginning of `path` up to its last name, such as `a/b/` for `a/b/c`.
pub(super) fn directory_of(path: &str) -> &str {
    path.trim_end_matches(|character| character != '/')
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn file_that_is_edited_during_its_hash_equals_no_version() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(16 << 20).unwrap();
        let is_done = AtomicBool::new(false);
        let has_noticed = std::thread::scope(|scope| {
            // The edits leave the content as it is, so only a second look at the file can notice them.
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    file.as_file().write_all_at(&[0], 0).unwrap();
                }
            });
            let has_noticed =
                (0..20).any(|_| PathState::at(file.path()).is_ok_and(|entry| entry == Some(PathState::Other)));
            is_done.store(true, Ordering::Relaxed);
            has_noticed
        });
        assert!(has_noticed);
        assert!(matches!(PathState::at(file.path()), Ok(Some(PathState::File(_)))));
    }
}
