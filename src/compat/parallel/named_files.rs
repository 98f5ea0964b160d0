//! `NamedFile` tells the rows that tasks have appended to a file of the command line from an edit by the user.
//!
//! On a shared disk, nobody sees who writes, so this is a heuristic. A change is that of the tasks if the file is no script,
//! has only grown, and was last written before the tasks had ended. In a doubt, the tasks run again.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::fingerprint::{FileState, hash_of};

/// A file has only grown if so many bytes before its earlier end are the same.
const COMPARED_BYTES: u64 = 4 << 10;

const SCRIPT_EXTENSIONS: [&str; 14] =
    ["sh", "bash", "zsh", "py", "r", "R", "pl", "rb", "js", "jl", "lua", "m", "awk", "sql"];

/// A path of the command line, as a command has found it at its start.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct NamedFile {
    pub(super) found: FileState,
    /// The state that the fingerprints have.
    pub(super) counted: FileState,
    length: u64,
    end_hash: Option<u64>,
}

impl NamedFile {
    pub(super) fn read(path: &Path, found: FileState, counted: FileState) -> Self {
        let length = path.metadata().map_or(0, |file| file.len());
        Self { found, counted, length, end_hash: bytes_before(path, length).map(hash_of) }
    }

    /// Whether only the tasks have changed the file since. `ended_at` is their last end, or `None` if some still run.
    pub(super) fn is_appended_by_tasks(&self, path: &Path, ended_at: Option<Timestamp>) -> bool {
        let is_script = path.extension().is_some_and(|found| SCRIPT_EXTENSIONS.iter().any(|known| found == *known))
            || bytes_before(path, 2).is_some_and(|begin| begin == b"#!");
        let written_at = path.metadata().and_then(|file| file.modified()).ok();
        let Some(written_at) = written_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok()) else { return false };
        let is_in_time = ended_at.is_none_or(|end| written_at.as_millis() <= u128::from(end.unix_ms()));
        let has_only_grown = self.end_hash.is_some() && bytes_before(path, self.length).map(hash_of) == self.end_hash;
        !is_script && is_in_time && has_only_grown
    }
}

/// Opens only regular files, because a pipe would block.
fn bytes_before(path: &Path, end: u64) -> Option<Vec<u8>> {
    let begin = end.saturating_sub(COMPARED_BYTES);
    let mut bytes = vec![0; (end - begin) as usize];
    if end > 0 {
        File::open(path.is_file().then_some(path)?).ok()?.read_exact_at(&mut bytes, begin).ok()?;
    }
    Some(bytes)
}
