//! Passes the empty levels of a removed work directory on to a new one.
//!
//! Many work directories cannot be reused as a whole, because their paths are unique or their files are kept. Creating and
//! removing the levels for each took a quarter of the node's time for a short job that leaves a file.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::work_dirs::{WorkDir, has_entries, has_original_owner_and_mode};
use flockwork_io::removal::{self, Removal};

/// The top levels that wait in a pool. There are at most as many as work directories were in use at once.
#[derive(Debug, Default)]
pub(super) struct SpareLevels(Mutex<Vec<PathBuf>>);

impl SpareLevels {
    /// Moves the levels of a work directory into `pool`, unless its job has changed them. Blocks.
    pub(super) fn take_from(&self, work_dir: &WorkDir, pool: &Path, removal: &mut Removal) {
        let levels = work_dir.levels();
        let (Some((lowest, others)), Some(top)) = (levels.split_first(), levels.last()) else { return };
        let mut dirs = levels.iter().map(PathBuf::as_path).chain([work_dir.path()]);
        if !dirs.all(has_original_owner_and_mode) || !others.iter().all(|level| has_entries(level, 1)) {
            return;
        }
        // The job's own directory may have moved away already. The next line notices each other failure.
        let _ = removal.remove(&work_dir.own());
        let spare = pool.join(format!("levels-{:016x}", rand::random::<u64>()));
        if has_entries(lowest, 0) && fs::rename(top, &spare).is_ok() {
            self.0.lock().push(spare);
        }
    }

    /// Moves spare levels into a new work directory, if there are any. Blocks.
    pub(super) fn give_to(&self, work_dir: &WorkDir) {
        let spare = self.0.lock().pop();
        if let (Some(spare), Some(top)) = (spare, work_dir.levels().last())
            && fs::rename(&spare, top).is_err()
        {
            let _ = removal::remove(&spare);
        }
    }

    /// Blocks. The next start of the node removes what this cannot.
    pub(super) fn remove_all(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        for spare in all {
            let _ = removal::remove(&spare);
        }
    }
}
