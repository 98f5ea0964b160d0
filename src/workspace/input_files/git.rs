//! Asks Git which files below a directory it ignores or tracks. It never ignores a file that it tracks.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use flockwork_client::output::render::note;

use super::git_command::git_command;

const LIST_IGNORED: &str = "ls-files -z --others --ignored --exclude-standard";

/// The answer of Git, as absolute paths. It says nothing about the files of nested repositories.
#[derive(Debug)]
pub(super) struct IgnoredPaths(BTreeSet<PathBuf>);

impl IgnoredPaths {
    /// Returns `None` if Git is missing or fails. Also if a repository ignores all of `dir`, as that of a home directory may.
    pub(super) fn below(dir: &Path) -> Option<Self> {
        if !dir.join(".git").exists() && git(dir, "check-ignore -q .").is_ok_and(|it| it.status.success()) {
            return None;
        }
        let why = match git(dir, &format!("{LIST_IGNORED} --directory")) {
            Ok(listed) if listed.status.success() => {
                let mut paths = paths_in(dir, &listed);
                if skips_new_directories(dir) {
                    let mut files = paths_in(dir, &git(dir, LIST_IGNORED).ok().filter(|all| all.status.success())?);
                    files.retain(|file| !file.ancestors().any(|above| paths.contains(above)));
                    paths.extend(files);
                }
                return Some(Self(paths));
            }
            Ok(failed) => String::from_utf8_lossy(&failed.stderr).lines().next().unwrap_or_default().to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => error.to_string(),
        };
        note(&format!(
            "warning: Git cannot list {}, so flockwork tells what Git ignores from .gitignore alone: {why}",
            dir.display()
        ));
        None
    }

    /// Git also names a directory in which it ignores each file, and then these files. Such a directory does not count, because
    /// `.flockworkignore` may bring back one of them.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.0.contains(path) && !self.0.range(path.to_owned()..).nth(1).is_some_and(|next| next.starts_with(path))
    }
}

/// Returns absolute paths, and none if Git is missing or `dir` is in no repository.
pub(super) fn tracked_below(dir: &Path) -> BTreeSet<PathBuf> {
    git(dir, "ls-files -z").map(|listed| paths_in(dir, &listed)).unwrap_or_default()
}

fn paths_in(dir: &Path, listed: &Output) -> BTreeSet<PathBuf> {
    let names = listed.stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    names.map(|name| dir.join(OsStr::from_bytes(name))).collect()
}

/// Before version 2.32, `--directory` hides the ignored files in untracked directories. An unknown version counts as old.
fn skips_new_directories(dir: &Path) -> bool {
    let printed = git(dir, "version").map(|version| version.stdout).unwrap_or_default();
    String::from_utf8_lossy(&printed).split([' ', '.', '\n']).flat_map(str::parse::<u32>).lt([2, 32])
}

fn git(dir: &Path, arguments: &str) -> std::io::Result<Output> {
    git_command(dir, arguments).output()
}
