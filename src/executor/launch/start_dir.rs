//! Chooses the directory in which a job's process starts, and the `PATH` that it sees.
//!
//! - A job that names a directory starts there, or not at all.
//! - A job that was submitted from a directory (`cwd_optional`) starts there if this node has the directory. Otherwise
//!   the job starts in the attempt's own directory, and a note names the reason.
//! - If its command names a file in that directory (`needed_for`), such a job starts there, or not at all.
//! - A directory counts as missing if the submitter had another one at its path (`cwd_origin`).
//! - A hook also starts in its own directory if only that one has its script.
//! - Every other job starts in the attempt's own directory.
//! - A directory that another person may have planted counts as missing (`planted_paths`).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::account::may_execute;
use super::hook_script;
use crate::sandbox::planted_paths::OtherUsers;
use crate::sandbox::private_mounts::PrivateMounts;
use flockwork_io::directory_id;
use flockwork_model::call::LacksDirectory;
use flockwork_model::spec::{CwdOrigin, DirectoryId, FileSystemKind, Spec};

/// The number of directories in `PATH` in which a program is searched. A search in more could take minutes.
pub(crate) const MAX_PATH_DIRS: usize = 256;

/// Says that a path is below a directory that [`PrivateMounts`] replaces.
pub(super) const HIDDEN_PATH_REASON: &str = "is in a temporary directory that this job cannot see";

/// The directory in which a process starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartDir {
    pub(crate) path: PathBuf,
    /// Why this is not the directory from which the job was submitted, for people.
    pub(super) instead_because: Option<String>,
}

impl StartDir {
    /// Chooses the directory for a job with this spec. `own` is the attempt's own directory, and `node` the name of
    /// this node.
    ///
    /// # Errors
    /// A text for people, if the node does not have the directory that the job needs.
    pub(super) fn choose(
        spec: &Spec,
        own: &Path,
        node: &str,
        others: Option<&OtherUsers<'_>>,
        has_private_mounts: bool,
    ) -> Result<Self, String> {
        let origin = spec.cwd_origin.as_deref();
        let is_optional = spec.cwd_optional && !spec.needs_cwd_origin();
        let Some(cwd) = &spec.cwd else {
            return match lacked_origin(spec) {
                Some((dir, refusal)) if spec.needs_cwd_origin() => Err(refusal.explain(dir, node)),
                Some(_) | None => Ok(Self { path: own.to_owned(), instead_because: None }),
            };
        };
        let checked = match check(Path::new(cwd), origin) {
            _ if has_private_mounts && PrivateMounts::hides_path(Path::new(cwd)) => Err(DirError::Hidden),
            Ok(()) | Err(DirError::Forbidden) if others.is_some_and(|others| others.may_control(Path::new(cwd))) => {
                Err(DirError::Planted)
            }
            checked => checked,
        };
        if let Some((script, _)) = hook_script::of(spec).filter(|_| spec.cwd_optional && checked.is_ok())
            && !Path::new(cwd).join(script).exists()
        {
            return Ok(Self::instead_of(&format!("{cwd}/{script}"), own, DirError::Missing.in_words(), node));
        }
        match checked {
            Ok(()) => Ok(Self { path: cwd.into(), instead_because: None }),
            // The job's user may be allowed to enter it even if root is not: network file systems can refuse root.
            Err(DirError::Forbidden) if spec.user.is_some() => Ok(Self { path: cwd.into(), instead_because: None }),
            Err(refusal) if is_optional => Ok(Self::instead_of(cwd, own, refusal.in_words(), node)),
            Err(refusal) => Err(refusal.explain(cwd, node)),
        }
    }

    /// The attempt's own directory, instead of `cwd`.
    pub(super) fn instead_of(cwd: &str, own: &Path, refusal: &str, node: &str) -> Self {
        Self { path: own.to_owned(), instead_because: Some(format!("{cwd} {refusal} on node {node}")) }
    }
}

/// Why a directory cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirError {
    Missing,
    NoDirectory,
    Forbidden,
    Planted,
    Different,
    Hidden,
}

impl DirError {
    fn in_words(self) -> &'static str {
        match self {
            Self::Missing => "does not exist",
            Self::NoDirectory => "is not a directory",
            Self::Forbidden => "cannot be entered",
            Self::Planted => "belongs to the jobs of another person",
            Self::Different => "is another directory than yours",
            Self::Hidden => HIDDEN_PATH_REASON,
        }
    }

    fn explain(self, dir: &str, node: &str) -> String {
        format!("the working directory {dir} {} on node {node}", self.in_words())
    }
}

/// For a job that enters the directory of its submit itself: returns that directory if this node lacks it, and why. Blocks.
fn lacked_origin(spec: &Spec) -> Option<(&str, DirError)> {
    let origin = spec.cwd_origin.as_deref()?;
    let dir = origin.path.as_deref()?;
    Some((dir, check(Path::new(dir), Some(origin)).err()?))
}

/// Keeps Python's calls out of another directory with the path of their caller's, such as an old clone. Blocks.
pub(super) fn hide_lacked_origin(spec: &Spec, search_paths: &mut BTreeMap<&'static str, String>) {
    const VARIABLE: &str = "FLOCKRUN_PATH";
    if let Some(list) = search_paths.get(VARIABLE).or_else(|| spec.env.get(VARIABLE))
        && let Some((dir, DirError::Different)) = lacked_origin(spec)
    {
        let others: Vec<&str> = list.split(':').filter(|entry| !Path::new(entry).starts_with(dir)).collect();
        search_paths.insert(VARIABLE, others.join(":"));
    }
}

/// Whether no job can start in a directory on this machine. A user who `is_restricted` learns nothing about the
/// contents of a private directory. Blocks.
pub fn lacks_directory(question: &LacksDirectory) -> bool {
    let (dir, origin) = (Path::new(&question.path), question.origin.as_deref());
    let is_root = rustix::process::geteuid().is_root();
    // Without root, jobs have the rights of the node, and can look for themselves.
    if question.is_restricted && is_root && dir.ancestors().skip(1).any(is_private) {
        // Either answer lets the job try the directory with its own rights, and a job that needs it must not be refused.
        return origin.is_none_or(|origin| origin.needed_for.is_none());
    }
    // A network file system can refuse root, and still admit the user of a job.
    check(dir, origin).is_err_and(|error| error != DirError::Forbidden || !is_root)
}

/// Whether other users may not pass through this directory, or through one on the way to which its links lead.
fn is_private(dir: &Path) -> bool {
    let is_closed = |dir: &Path| fs::metadata(dir).is_ok_and(|found| found.mode() & 0o001 == 0);
    dir.canonicalize().is_ok_and(|real| real.ancestors().any(is_closed))
}

fn check(dir: &Path, origin: Option<&CwdOrigin>) -> Result<(), DirError> {
    // Usually one call is enough. The path ends with `/.`, so the call succeeds only for a directory.
    if may_execute(&dir.join(".")) {
        let differs = |origin: &CwdOrigin| is_other_directory(dir, origin);
        return if origin.is_some_and(differs) { Err(DirError::Different) } else { Ok(()) };
    }
    Err(match fs::metadata(dir) {
        Ok(found) if !found.is_dir() => DirError::NoDirectory,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => DirError::Missing,
        Ok(_) | Err(_) => DirError::Forbidden,
    })
}

fn is_other_directory(dir: &Path, origin: &CwdOrigin) -> bool {
    let has_rebooted = directory_id::has_seen_boot(origin.directory.boot);
    id_of(dir).is_ok_and(|own| !own.is_same(&origin.directory, has_rebooted))
}

/// Reading an id takes a system call for each part of the path, and all tasks of an array ask for the same one.
fn id_of(dir: &Path) -> io::Result<DirectoryId> {
    static LAST: Mutex<Option<(PathBuf, DirectoryId)>> = Mutex::new(None);
    let found = fs::metadata(dir)?;
    if let Some((path, id)) = &*LAST.lock()
        && (path.as_path(), id.device, id.inode) == (dir, found.dev(), found.ino())
    {
        return Ok(id.clone());
    }
    let id = directory_id::read(dir)?;
    // Another server can be mounted with the same numbers.
    *LAST.lock() = (id.file_system == FileSystemKind::Local).then(|| (dir.to_owned(), id.clone()));
    Ok(id)
}

/// Joins two search paths: the submitter's directories, followed by those of the node that are not among them.
pub(super) fn search_path(submitter: Option<&str>, node: &OsStr) -> OsString {
    let Some(submitter) = submitter.filter(|path| !path.is_empty()) else { return node.to_owned() };
    let mut dirs: Vec<&[u8]> = submitter.split(':').take(MAX_PATH_DIRS).map(str::as_bytes).collect();
    for dir in node.as_bytes().split(|byte| *byte == b':') {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    OsString::from_vec(dirs.join(&b':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_starts_in_submit_directory_if_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let own = Path::new("/own");
        let (there, missing) = (dir.path().to_str().unwrap().to_owned(), "/no/such/dir".to_owned());
        let choose = |cwd: &str, cwd_optional| {
            StartDir::choose(
                &Spec { cwd: Some(cwd.to_owned()), cwd_optional, ..Spec::default() },
                own,
                "b",
                None,
                false,
            )
        };
        assert_eq!(choose(&there, true), Ok(StartDir { path: there.clone().into(), instead_because: None }));
        let because = "/no/such/dir does not exist on node b".to_owned();
        assert_eq!(choose(&missing, true), Ok(StartDir { path: own.into(), instead_because: Some(because) }));
        assert_eq!(choose("/dev/null", true).unwrap().path, own);
        for wrong in [&missing, "/dev/null"] {
            assert!(choose(wrong, false).unwrap_err().contains(wrong));
        }
        assert_eq!(StartDir::choose(&Spec::default(), own, "b", None, false).unwrap().path, own);
    }

    #[test]
    fn joined_search_path_has_no_duplicates() {
        let node = OsStr::new("/opt/bin:/usr/bin:/bin");
        assert_eq!(search_path(Some("/home/ana/venv/bin:/usr/bin"), node), "/home/ana/venv/bin:/usr/bin:/opt/bin:/bin");
        assert_eq!(search_path(None, node), node);
        assert_eq!(search_path(Some(""), node), node);
    }
}
