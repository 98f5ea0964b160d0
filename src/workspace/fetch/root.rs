//! `Root` is a local directory that takes the files of jobs, with all that a command knows about it.

use std::cell::OnceCell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_model::id::ObjectId;

use super::open_files::OpenFiles;
use super::path_state::{PathState, directory_of, parents_of};
use super::plan::Policy;
use super::trash::Trash;
use crate::input_files::{Deletions, Fact, Ledger};

/// The longest name of a file, in bytes.
const MAX_NAME_BYTES: usize = 255;

#[derive(Debug)]
pub(super) struct Root {
    pub(super) path: PathBuf,
    /// The absolute path, without links. Only `fetch` needs it.
    pub(super) real_path: OnceCell<PathBuf>,
    pub(super) policy: Policy,
    pub(super) ledger: Ledger,
    /// Whether this very command has sent the directory.
    pub(super) has_sent_job: bool,
    /// Whether the command takes all changes of each job, and so also its deletions.
    pub(super) takes_all: bool,
    pub(super) open_files: OpenFiles,
    pub(super) trash: Trash,
}

impl Root {
    pub(super) fn new(path: &Path, policy: Policy) -> Self {
        let trash = Trash::of(path);
        let ledger = match policy {
            Policy::ThreeWay => {
                trash.delete_old_entries();
                Ledger::of(path)
            }
            // One file can be fetched by `--to out`, and from within `out`.
            Policy::KeepEdits => Ledger::of(Path::new("/")),
            Policy::Replace => Ledger::default(),
        };
        Self {
            path: path.to_owned(),
            real_path: OnceCell::new(),
            policy,
            ledger,
            has_sent_job: false,
            takes_all: true,
            open_files: OpenFiles::default(),
            trash,
        }
    }

    pub(super) fn join(&self, path: &str) -> PathBuf {
        self.path.join(path)
    }

    pub(super) fn is_synced(&self) -> bool {
        self.policy == Policy::ThreeWay
    }

    /// When the directory was listed for this project. `None` if another directory has sent it.
    pub(super) fn sent_at(&self, project: Option<ObjectId>) -> Option<SystemTime> {
        self.ledger.time_of(&Fact::Sent(project?))
    }

    /// `fetch` may have selected some files, and may write to another directory.
    pub(super) fn deletions(&self) -> Option<Deletions<'_>> {
        Deletions::of_make(&self.ledger).filter(|_| self.has_sent_job)
    }

    pub(super) fn fetched(&self, path: &str, content: ObjectId) -> Fact<'static> {
        let dir = self.real_path.get_or_init(|| self.path.canonicalize().unwrap_or_else(|_| self.path.clone()));
        Fact::Fetched(dir.join(path).to_string_lossy().into_owned(), content)
    }

    /// The file or link that stands where `path` needs a directory.
    pub(super) fn obstacle_above<'a>(&self, path: &'a str) -> Option<&'a str> {
        parents_of(path).find(|parent| self.join(parent).symlink_metadata().is_ok_and(|found| !found.is_dir()))
    }

    /// Returns the path for the entry `left` of `job` in a conflict, and whether that entry is there already.
    ///
    /// `taken` gets another name. That is `path`, or a directory above it.
    pub(super) fn place_beside(
        &self,
        path: &str,
        taken: &str,
        job: &str,
        left: &PathState,
    ) -> io::Result<(String, bool)> {
        let name_at = directory_of(taken).len();
        let mut suffix = format!(".flockwork-{job}");
        // The user may have edited the copy from an earlier `fetch`.
        for number in 2_u32.. {
            let stem = &taken[..taken.floor_char_boundary(name_at + MAX_NAME_BYTES - suffix.len())];
            let beside = format!("{stem}{suffix}{}", &path[taken.len()..]);
            if self.obstacle_above(&beside).is_none() {
                let local = PathState::at(&self.join(&beside))?;
                if local.as_ref().is_none_or(|local| local == left) {
                    return Ok((beside, local.is_some()));
                }
            }
            suffix = format!(".flockwork-{job}-{number}");
        }
        Err(ErrorKind::AlreadyExists.into())
    }
}
