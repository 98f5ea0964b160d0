//! Finds what a job has created or changed in its working directory.
//!
//! - The [`Snapshot`] from before the start is a file beside that directory. So it needs no memory while the job runs, and
//!   outlasts a restart of the node.
//! - [`Entry::has_content_of`] decides about each input. The contents of a small directory without `sync` are not noted.
//! - A directory of `data` can have a million files, so only `sync` lists them, to learn of deletions. Otherwise their
//!   times tell the new ones, unless [no directory has changed](super::linked_trees). A mounted directory is empty
//!   for the node, and costs nothing.
//! - Each file is looked up from the open directory, because the whole path has some twenty parts.
//! - New environments and caches are not searched. Those that came with the inputs are.
//! - A directory of the inputs can become a cache, as `target` does if only a binary was in it. Its new files then stay too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Access, AtFlags, FileType, Statx, StatxFlags, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::access::{FOLLOW_LINKS, open_below, open_dir, with_rights_of};
use super::linked_trees::DirectoryVersions;
use super::search::Outputs;
use crate::software::SetupTime;
use flockwork_io::file_version::{FileVersion, STAMP_TICK, is_in_memory};
use flockwork_io::index::{Entry, Index, diff, scan};
use flockwork_io::private;
use flockwork_model::file::is_within;
use flockwork_model::id::ObjectId;
use flockwork_model::stored::local_names::{is_cache, is_local_directory};
use flockwork_model::stored::{MAX_JOB_PATHS, MAX_TREE_FILES};

pub(super) const SNAPSHOT_FILE: &str = "snapshot.json";

/// Cargo writes this file into `target`. It writes `CACHEDIR.TAG` only if it has created that directory itself.
const CARGO_MARKER: &str = ".rustc_info.json";

/// A search has room for all the inputs that a job may have, beside its outputs.
const MAX_SEARCHED_FILES: usize = MAX_JOB_PATHS + MAX_TREE_FILES;

/// The ids of the inputs of a job, by their whole paths.
pub(super) type ContentIds = HashMap<OsString, ObjectId>;

/// The working directory of a job before its start. A running job carries it through an upgrade, and through the way back.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Snapshot {
    #[serde(deserialize_with = "flockwork_model::encoding::sorted_map")]
    files: BTreeMap<String, Entry>,
    links: BTreeMap<String, String>,
    directories: Vec<String>,
    /// The paths of the read-only inputs whose files are not listed.
    data: BTreeSet<String>,
    /// The inputs that consist of hard links to the cache. Clear this unless the cache has found its files unchanged.
    #[serde(default)]
    pub(super) linked: BTreeMap<String, DirectoryVersions>,
    /// When the snapshot was saved, by the clock of the file system.
    #[serde(skip)]
    taken_at: Option<SystemTime>,
    #[serde(skip)]
    setup_time: Option<SetupTime>,
}

impl Snapshot {
    /// Lists the directory `own`, except for `data`. With `contents`, each later write changes the version of a file. Blocks.
    ///
    /// The stamps, modes and contents of the `reused` files are known, which saves a look at each.
    pub(super) fn take(
        own: &Path,
        data: BTreeSet<String>,
        contents: Option<&ContentIds>,
        mut reused: BTreeMap<String, Entry>,
    ) -> io::Result<Self> {
        if !reused.is_empty() {
            let clock = read_clock(own)?;
            for entry in reused.values_mut() {
                entry.version = FileVersion::as_of(entry.stamp(), clock);
            }
        }
        // The mode of an input can close a directory to the node. No later search finds that directory either.
        let enters = |path: &str| !data.contains(path) && rustix::fs::access(own.join(path), Access::READ_OK).is_ok();
        let Index { mut files, links, directories } = scan(own, &reused, |path, kind| !kind.is_dir() || enters(path))?;
        if let Some(contents) = contents {
            for (path, entry) in files.iter_mut().filter(|(_, entry)| entry.content.is_none()) {
                entry.content = contents.get(own.join(path).as_os_str()).copied();
            }
            await_next_tick(own)?;
        }
        Ok(Self { files, links, directories: directories.into_keys().collect(), data, ..Self::default() })
    }

    /// Blocks.
    pub(super) fn save(&self, work_dir: &Path) -> io::Result<()> {
        let mut saved = private::file_options().create_new(true).write(true).open(work_dir.join(SNAPSHOT_FILE))?;
        saved.write_all(&serde_json::to_vec(self)?)
    }

    pub(super) async fn read(work_dir: PathBuf) -> io::Result<Self> {
        let path = work_dir.join(SNAPSHOT_FILE);
        let read = move || {
            let taken_at = path.metadata()?.modified().ok();
            Ok(Self { taken_at, setup_time: SetupTime::of(&work_dir), ..serde_json::from_slice(&fs::read(&path)?)? })
        };
        with_rights_of(None, read).await
    }

    /// Moves the entries out. The modes of the directories are unknown.
    pub(super) fn take_index(&mut self) -> Index {
        let directories = self.directories.drain(..).map(|path| (path, 0)).collect();
        Index { files: std::mem::take(&mut self.files), links: std::mem::take(&mut self.links), directories }
    }

    /// Adds the changes in their directory to the matches of `files_out`, and removes the unchanged matches. Blocks.
    pub(super) fn find_changes(mut self, outputs: &mut Outputs) -> io::Result<()> {
        let inputs = self.take_index();
        let dir = outputs.dir.path.clone();
        let mut converted = BTreeSet::new();
        let mut all = outputs.dir.find_all(MAX_SEARCHED_FILES, |path| {
            let name = path.to_string_lossy().into_owned();
            if self.data.contains(&name) {
                return false;
            }
            let is_input = inputs.directories.contains_key(&name);
            let was_local = is_input && is_environment(path, |marker| inputs.contains(&marker.to_string_lossy()));
            if was_local || !is_environment(path, |marker| dir.join(marker).exists()) {
                return true;
            }
            if !is_cache(path) && !outputs.index.paths().any(|kept| Path::new(kept).starts_with(path)) {
                outputs.environments.push(name.clone());
            }
            if is_input {
                converted.insert(name);
            }
            is_input
        })?;
        all.index.retain(|path| !is_within(path, &converted) || inputs.contains(path));
        outputs.add(all);
        let has_true_times = !open_dir(&dir).is_ok_and(is_in_memory);
        let changes = diff(&inputs, std::mem::take(&mut outputs.index), |path, input, now| {
            now.has_content_of(input, has_true_times, || open_below(&dir, Path::new(path), FOLLOW_LINKS))
        });
        outputs.index = changes.written;
        outputs.deleted = changes.deleted;
        if let Some(setup_time) = self.setup_time {
            outputs.forget(|path| setup_time.has_written(&dir.join(path)));
        }
        outputs.index.retain(|path| !is_within(path, &self.data));
        self.add_changes_in_data(&inputs, outputs)?;
        outputs.check_count(MAX_TREE_FILES)
    }

    /// Adds the files and links that the job has added to its `data`, or has replaced there. Blocks.
    fn add_changes_in_data(&self, inputs: &Index, outputs: &mut Outputs) -> io::Result<()> {
        let dir = &outputs.dir.path;
        let Some(start) = self.taken_at.filter(|_| !self.data.is_empty()) else { return Ok(()) };
        let Ok(top) = open_dir(dir) else { return Ok(()) };
        let mut searched = self.data.clone();
        searched.retain(|name| !self.linked.get(name).is_some_and(|versions| versions.hold_in(&top)));
        if searched.is_empty() {
            return Ok(());
        }
        let mut found = outputs.dir.find_all(MAX_SEARCHED_FILES, |path| {
            searched.iter().any(|name| Path::new(name).starts_with(path) || path.starts_with(name))
                && !is_environment(path, |marker| dir.join(marker).exists())
        })?;
        let other_inputs = inputs.files.iter().filter(|(path, _)| !self.data.contains(*path));
        let other_inputs: BTreeSet<u64> = other_inputs.map(|(_, input)| input.inode()).collect();
        let start = start.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let start = (start.as_secs().cast_signed(), start.subsec_nanos());
        let is_new = |file: Statx| {
            // `tar` and `cp -p` give a new file an old time of modification, so its birth counts too. It is 0 if it is unknown.
            let [modified, created] = [file.stx_mtime, file.stx_btime].map(|time| (time.tv_sec, time.tv_nsec));
            let is_file = FileType::from_raw_mode(file.stx_mode.into()).is_file();
            // Within the tick of the start, only the files that the node has linked from its cache can have that time too.
            let is_early = is_file && file.stx_nlink == 1 && modified == start;
            modified.max(created) > start || is_early || other_inputs.contains(&file.stx_ino)
        };
        let look =
            |path: &str| statx(&top, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS | StatxFlags::BTIME);
        found.index.directories.clear();
        found
            .index
            .retain(|path| is_within(path, &searched) && look(path).map_or_else(|error| error != Errno::NOENT, is_new));
        outputs.index.append(found.index);
        outputs.directory_changed = outputs.directory_changed.max(found.directory_changed);
        Ok(())
    }
}

/// Waits until the clock of the file system has advanced, for at most [`STAMP_TICK`]. Since Linux 6.13 it does so at once. Blocks.
fn await_next_tick(dir: &Path) -> io::Result<()> {
    let first = read_clock(dir)?;
    for _ in 0..STAMP_TICK.as_millis() {
        if read_clock(dir)? != first {
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The time of the file system of `dir`, in nanoseconds since 1970. A file server has a clock of its own. Blocks.
pub(super) fn read_clock(dir: &Path) -> io::Result<i64> {
    fs::set_permissions(dir, dir.metadata()?.permissions())?;
    Ok(FileVersion::of(&dir.metadata()?).changed())
}

fn is_environment(dir: &Path, exists: impl Fn(&Path) -> bool) -> bool {
    exists(&dir.join(CARGO_MARKER)) || is_local_directory(dir, exists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_has_the_form_of_the_previous_release() {
        let saved = serde_json::json!({
            "files": {"d/a": {"version": [[1, 9, 5, 6], 7, 8], "mode": 33188, "content": format!("{:032x}", 3)}},
            "links": {"l": "d/a"},
            "directories": ["d", "data"],
            "data": ["data/big"],
            "linked": {"data/big": [["data/big", [[2, 4096, 5, 6], 7, 8]]]},
        });
        let mut snapshot: Snapshot = serde_json::from_str(&saved.to_string()).unwrap();
        assert_eq!(serde_json::to_value(&snapshot).unwrap(), saved);
        let index = snapshot.take_index();
        assert_eq!(Vec::from_iter(index.paths()), ["d/a", "l", "d", "data"]);
        assert_eq!((index.files["d/a"].size(), index.files["d/a"].content), (9, Some(ObjectId(3))));
    }
}
