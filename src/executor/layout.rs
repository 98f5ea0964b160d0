//! Names the files below the directory of an executor.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::reaping::pod_marker;
use flockwork_io::log::info;
use flockwork_io::private;
use flockwork_model::id::{AttemptKey, ObjectId};

/// Paths below the executor's directory.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) dir: PathBuf,
}

impl Layout {
    /// The file with the [`directory_id`].
    pub(super) fn id_file(&self) -> PathBuf {
        self.dir.join("id")
    }

    /// Lists the boots of this machine in which the node has run.
    pub(super) fn boots_file(&self) -> PathBuf {
        self.dir.join("boots")
    }

    pub(super) fn work_dirs(&self) -> PathBuf {
        self.dir.join("tmp")
    }

    /// Holds the work directories of earlier starts while they are removed.
    pub(super) fn earlier_work_dirs(&self) -> PathBuf {
        self.dir.join("earlier-tmp")
    }

    /// Holds the cached input files, in one directory for each start.
    pub(super) fn cached_files(&self) -> PathBuf {
        self.dir.join("cached-files")
    }

    /// Holds the cache directories of people.
    pub(super) fn cache_dirs(&self) -> PathBuf {
        self.dir.join("caches")
    }

    pub(super) fn job(&self, job: ObjectId) -> PathBuf {
        self.dir.join(job.to_string())
    }

    /// Directory of an attempt's logs.
    pub(super) fn attempt(&self, key: AttemptKey) -> PathBuf {
        self.job(key.job).join(pod_marker::claim_name(key.claim))
    }
}

/// The number that identifies this directory in markers, control groups and containers. It is random, created at the
/// first start, and stored in the file `id` together with the directory's device and inode.
///
/// A copy of the directory has another inode, so it gets a new number. Otherwise a node that is started on the copy
/// would treat the running processes of the original as its own leftovers, and kill them.
pub(super) fn directory_id(layout: &Layout) -> io::Result<u64> {
    let file = layout.id_file();
    let metadata = fs::metadata(&layout.dir)?;
    let place = format!("{:x}:{:x}", metadata.dev(), metadata.ino());
    match fs::read_to_string(&file) {
        Ok(text) => {
            let known = text.trim().split_once(' ').filter(|(_, known)| *known == place);
            if let Some(id) = known.and_then(|(id, _)| u64::from_str_radix(id, 16).ok()) {
                return Ok(id);
            }
            let file = file.display();
            info!(%file, "this directory was copied or moved: processes of the original are left alone");
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let id: u64 = rand::random();
    private::write(&file, format!("{id:016x} {place}\n"))?;
    Ok(id)
}
