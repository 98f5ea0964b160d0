//! Decides where a change of a job with `--sync` goes, by a three-way comparison with the local directory.
//!
//! | the local entry is | the job's version |
//! |---|---|
//! | as it was when the job was sent | takes its place |
//! | equal to the job's version | gives it a new time |
//! | something else, and the job has only touched it | is dropped |
//! | something else, is in use, or lies behind a file or link | goes beside it |

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;

use flockwork_io::file_version::FileVersion;

use crate::input_files::reference_of;

/// The longest name of a file, in bytes.
const MAX_NAME_BYTES: usize = 255;

/// What a directory has at one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Entry {
    File(ObjectId),
    Link(String),
    Directory,
    /// A pipe, a device, or a file that cannot be read or is changing.
    Other,
}

impl Entry {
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
        } else if found.is_file() {
            // A large file takes seconds to read, and may be edited meanwhile.
            let is_unchanged =
                || path.symlink_metadata().is_ok_and(|now| FileVersion::of(&now) == FileVersion::of(&found));
            reference_of(path).ok().filter(|_| is_unchanged()).map_or(Self::Other, |file| Self::File(file.id))
        } else {
            Self::Other
        }))
    }
}

/// One path that a job has created, changed or touched.
#[derive(Debug)]
pub(super) struct Change<'a> {
    pub(super) path: &'a str,
    pub(super) sent: Option<Entry>,
    /// Whether a missing local entry means that the user has deleted it.
    pub(super) was_here: bool,
    pub(super) left: Entry,
}

/// In a conflict, the path differs from that of the change.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Write(String),
    Touch(String),
    Drop,
}

impl Change<'_> {
    /// `job` is a part of the name in a conflict. `is_superseded` knows further local contents that may be replaced, and
    /// `is_in_use` whether a local program relies on what is at the path.
    pub(super) fn verdict(
        &self,
        dir: &Path,
        job: &str,
        is_superseded: impl Fn(ObjectId) -> bool,
        is_in_use: impl FnOnce() -> bool,
    ) -> io::Result<Verdict> {
        if obstacle_above(dir, self.path).is_none() {
            let path = self.path.to_owned();
            let may_replace = match Entry::at(&dir.join(self.path))? {
                None => !self.was_here,
                Some(local) if local == self.left => return Ok(Verdict::Touch(path)),
                // A directory can take the place of a file only if that is deleted.
                Some(_) if self.left == Entry::Directory => false,
                local if local == self.sent => true,
                Some(Entry::File(content)) => is_superseded(content),
                Some(_) => false,
            };
            if may_replace && !is_in_use() {
                return Ok(Verdict::Write(path));
            }
        }
        if self.sent.as_ref() == Some(&self.left) {
            return Ok(Verdict::Drop);
        }
        let (beside, is_there) = place_beside(dir, self.path, job, &self.left)?;
        Ok(if is_there { Verdict::Touch(beside) } else { Verdict::Write(beside) })
    }
}

/// Returns the path for the job's entry `left` in a conflict, and whether that entry is there already.
pub(super) fn place_beside(dir: &Path, path: &str, job: &str, left: &Entry) -> io::Result<(String, bool)> {
    place_beside_part(dir, path, obstacle_above(dir, path).unwrap_or(path), job, left)
}

/// The same, if `taken` gets another name. That is `path`, or a directory above it.
pub(super) fn place_beside_part(
    dir: &Path,
    path: &str,
    taken: &str,
    job: &str,
    left: &Entry,
) -> io::Result<(String, bool)> {
    let rest = &path[taken.len()..];
    let mut suffix = format!(".flockwork-{job}");
    // The user may have edited the copy from an earlier `fetch`.
    for number in 2_u32.. {
        let beside = with_suffix(taken, &suffix) + rest;
        if obstacle_above(dir, &beside).is_none() {
            match Entry::at(&dir.join(&beside))? {
                None => return Ok((beside, false)),
                Some(local) if local == *left => return Ok((beside, true)),
                Some(_) => {}
            }
        }
        suffix = format!(".flockwork-{job}-{number}");
    }
    Err(ErrorKind::AlreadyExists.into())
}

/// The file or link that stands where `path` needs a directory.
pub(super) fn obstacle_above<'a>(dir: &Path, path: &'a str) -> Option<&'a str> {
    let mut parents = path.match_indices('/').map(|(at, _)| &path[..at]);
    parents.find(|parent| dir.join(parent).symlink_metadata().is_ok_and(|found| !found.is_dir()))
}

fn with_suffix(path: &str, suffix: &str) -> String {
    let name_at = path.rfind('/').map_or(0, |slash| slash + 1);
    let end = path.floor_char_boundary(name_at + MAX_NAME_BYTES - suffix.len());
    format!("{}{suffix}", &path[..end])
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
            let has_noticed = (0..20).any(|_| Entry::at(file.path()).is_ok_and(|entry| entry == Some(Entry::Other)));
            is_done.store(true, Ordering::Relaxed);
            has_noticed
        });
        assert!(has_noticed);
        assert!(matches!(Entry::at(file.path()), Ok(Some(Entry::File(_)))));
    }
}
