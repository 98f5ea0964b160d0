//! Finds what a job has created or changed in its working directory.
//!
//! - The [`Snapshot`] from before the start is a file beside that directory. So it needs no memory while the job runs, and
//!   outlasts a restart of the node.
//! - A write can keep the size and the time of modification, but not the ctime. A new owner or hard link changes the ctime
//!   too, so in that case the content decides. It always does in a tmpfs. For a small directory without `sync`, the size
//!   and the time decide alone.
//! - A directory of `data` can have a million files, so only `sync` lists them, to learn of deletions. Otherwise their
//!   times tell the new ones, unless [no directory has changed](super::linked_trees). A mounted directory is empty
//!   for the node, and costs nothing.
//! - Each file is looked up from the open directory, because the whole path has some twenty parts.
//! - New environments and caches are not searched. Those that came with the inputs are.
//! - A directory of the inputs can become a cache, as `target` does if only a binary was in it. Its new files then stay too.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statat, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::access::{View, open_below, open_dir};
use super::kept_trees::{Entry, ReusedCopies};
use super::linked_trees::DirectoryVersions;
use super::search::{Links, Outputs, changed, find_among_inputs};
use crate::software::SetupTime;
use flockwork_io::file_version::{FileVersion, STAMP_TICK, is_in_memory};
use flockwork_io::private;
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, PIECE_BYTES, is_within};
use flockwork_model::id::ObjectId;
use flockwork_model::stored::MAX_TREE_FILES;
use flockwork_model::stored::local_names::{is_cache, is_local_directory};

pub(super) const SNAPSHOT_FILE: &str = "snapshot.json";

/// Cargo writes this file into `target`. It writes `CACHEDIR.TAG` only if it has created that directory itself.
const CARGO_MARKER: &str = ".rustc_info.json";

/// The ids of the inputs of a job, by their whole paths.
pub(super) type ContentIds = HashMap<OsString, ObjectId>;

/// The working directory of a job before its start.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Snapshot {
    #[serde(deserialize_with = "flockwork_model::encoding::sorted_map")]
    files: BTreeMap<String, Input>,
    links: BTreeMap<String, String>,
    directories: BTreeSet<String>,
    /// The paths of the read-only inputs whose files are not listed.
    data: BTreeSet<String>,
    /// The inputs that consist of hard links to the cache.
    #[serde(default)]
    linked: BTreeMap<String, DirectoryVersions>,
    #[serde(skip)]
    unchanged_data: BTreeSet<String>,
    /// When the snapshot was saved, by the clock of the file system.
    #[serde(skip)]
    taken_at: Option<SystemTime>,
    #[serde(skip)]
    setup_time: Option<SetupTime>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Input {
    version: FileVersion,
    mode: u32,
    content: Option<ObjectId>,
}

impl Snapshot {
    /// Lists the directory `own`, except for `data`. With `contents`, each later write changes the version of a file. Blocks.
    pub(super) fn take(
        own: &Path,
        data: BTreeSet<String>,
        contents: Option<&ContentIds>,
        copies: ReusedCopies,
        linked: BTreeMap<String, DirectoryVersions>,
    ) -> io::Result<Self> {
        let mut enters = |path: &Path| !path.to_str().is_some_and(|path| data.contains(path));
        let found = find_among_inputs(own, &View::OfNode, &mut enters, &CancellationToken::new())?;
        let mut files = Vec::with_capacity(found.files.len());
        let top = open_dir(own)?;
        // No file is newer than this, which saves a look at each of the copies.
        let clock = if copies.is_empty() { 0 } else { read_clock(own)? };
        for (name, _) in found.files {
            if let Some(&(stamp, mode, content)) = copies.get(&name) {
                files.push((name, Input { version: FileVersion::as_of(stamp, clock), mode, content: Some(content) }));
                continue;
            }
            let file = statat(&top, &name, AtFlags::empty())?;
            let content = contents.and_then(|contents| contents.get(own.join(&name).as_os_str())).copied();
            files.push((name, Input { version: FileVersion::of_stat(&file), mode: file.st_mode, content }));
        }
        if contents.is_some() {
            await_next_tick(own)?;
        }
        let directories = found.directories.into_iter().map(|(path, _)| path).collect();
        let links = found.links.into_iter().collect();
        Ok(Self { files: files.into_iter().collect(), links, directories, data, linked, ..Self::default() })
    }

    /// Blocks.
    pub(super) fn save(&self, work_dir: &Path) -> io::Result<()> {
        let mut saved = private::file_options().create_new(true).write(true).open(work_dir.join(SNAPSHOT_FILE))?;
        saved.write_all(&serde_json::to_vec(self)?)
    }

    /// The directories, and the files whose contents are known and whose versions show each change.
    pub(super) fn into_entries(self) -> impl Iterator<Item = (String, Entry)> {
        let after_tick = SystemTime::now() + STAMP_TICK;
        let copies = self.files.into_iter().filter_map(move |(path, Input { version, mode, content })| {
            let is_reliable = version.has_fine_times() && version.is_settled_at(after_tick);
            is_reliable.then_some((path, Entry::Copy { version, mode, content: content? }))
        });
        copies.chain(self.directories.into_iter().map(|path| (path, Entry::Directory)))
    }

    /// Blocks.
    pub(super) fn read(work_dir: &Path) -> io::Result<Self> {
        let path = work_dir.join(SNAPSHOT_FILE);
        let setup_time = SetupTime::of(work_dir);
        Ok(Self {
            taken_at: path.metadata()?.modified().ok(),
            setup_time,
            ..serde_json::from_slice(&fs::read(&path)?)?
        })
    }

    /// Spares the search of the linked directories in `dir` that have the same entries as before. Call this only if
    /// the cache has found its files unchanged. Blocks.
    pub(super) fn skip_unchanged_links(&mut self, dir: &Path) {
        let Ok(top) = open_dir(dir) else { return };
        let unchanged = self.linked.iter().filter(|(_, versions)| versions.hold_in(&top));
        self.unchanged_data = unchanged.map(|(name, _)| name.clone()).collect();
    }

    /// Adds the changes in `dir` to the matches of `files_out`, and removes the unchanged matches. Blocks.
    pub(super) fn find_changes(
        &self,
        dir: &Path,
        view: &View,
        outputs: &mut Outputs,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let mut environments = Vec::new();
        let mut converted = BTreeSet::new();
        let mut enters = |path: &Path| {
            let name = path.to_string_lossy();
            if self.data.contains(&*name) {
                return false;
            }
            let is_input = self.directories.contains(&*name);
            let was_local = is_input && is_environment(path, |marker| self.has(&marker.to_string_lossy()));
            let is_left = !was_local && is_environment(path, |marker| dir.join(marker).exists());
            if is_left && !is_cache(path) && !outputs.paths().any(|kept| Path::new(kept).starts_with(path)) {
                environments.push(name.to_string());
            }
            if is_left && is_input {
                converted.insert(name.to_string());
            }
            !is_left || is_input
        };
        let mut all = find_among_inputs(dir, view, &mut enters, stop)?;
        outputs.deleted = self.deleted_from(&all);
        outputs.environments = environments;
        all.retain(|path| !is_within(path, &converted) || self.has(path));
        outputs.add(all);
        if let Some(setup_time) = self.setup_time {
            outputs.forget(|path| setup_time.has_written(&dir.join(path)));
        }
        let top = open_dir(dir).ok();
        let has_true_times = !top.as_ref().is_some_and(is_in_memory);
        let is_input =
            |path: &str, links| top.as_ref().is_some_and(|top| self.has_file(dir, top, path, links, has_true_times));
        outputs.files.retain(|(path, links)| !is_within(path, &self.data) && !is_input(path, *links));
        outputs.links.retain(|(path, target)| !is_within(path, &self.data) && self.links.get(path) != Some(target));
        outputs.directories.retain(|(path, _)| !is_within(path, &self.data) && !self.directories.contains(path));
        let changed_data = self.changes_in_data(dir, view, stop)?;
        outputs.files.extend(changed_data.files);
        outputs.links.extend(changed_data.links);
        outputs.directory_changed = outputs.directory_changed.max(changed_data.directory_changed);
        outputs.check_count(MAX_TREE_FILES)
    }

    /// Finds the files and links that the job has added to its `data`, or has replaced there. Blocks.
    fn changes_in_data(&self, dir: &Path, view: &View, stop: &CancellationToken) -> io::Result<Outputs> {
        let searched = &self.data - &self.unchanged_data;
        let Some(start) = self.taken_at.filter(|_| !searched.is_empty()) else { return Ok(Outputs::default()) };
        let mut enters = |path: &Path| {
            searched.iter().any(|name| Path::new(name).starts_with(path) || path.starts_with(name))
                && !is_environment(path, |marker| dir.join(marker).exists())
        };
        let mut found = find_among_inputs(dir, view, &mut enters, stop)?;
        let other_inputs = self.files.iter().filter(|(path, _)| !self.data.contains(*path));
        let other_inputs: BTreeSet<u64> = other_inputs.map(|(_, input)| input.version.stamp().inode()).collect();
        let Ok(top) = open_dir(dir) else { return Ok(found) };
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
        found
            .retain(|path| is_within(path, &searched) && look(path).map_or_else(|error| error != Errno::NOENT, is_new));
        Ok(found)
    }

    fn has(&self, path: &str) -> bool {
        self.files.contains_key(path) || self.links.contains_key(path) || self.directories.contains(path)
    }

    /// The inputs that are gone, also if a file has replaced a directory or the reverse. The paths of directories end with `/`.
    fn deleted_from(&self, now: &Outputs) -> Vec<String> {
        let directories: HashSet<&String> = now.directories.iter().map(|(path, _)| path).collect();
        let present: HashSet<&String> = now.paths().collect();
        let is_gone = |path: &&String| {
            !present.contains(*path) || directories.contains(*path) != self.directories.contains(*path)
        };
        let before = self.files.keys().chain(self.links.keys()).chain(&self.directories);
        let gone: BTreeSet<&str> = before.filter(is_gone).map(String::as_str).collect();
        let ending_of = |path: &str| if self.directories.contains(path) { "/" } else { "" };
        gone.into_iter().map(|path| format!("{path}{}", ending_of(path))).collect()
    }

    /// Whether the file is an input that the job has neither written nor touched.
    fn has_file(&self, dir: &Path, top: impl AsFd, path: &str, links: Links, has_true_times: bool) -> bool {
        let Some(input) = self.files.get(path) else { return false };
        let Ok(found) = statat(top, path, AtFlags::empty()) else { return false };
        let version = FileVersion::of_stat(&found);
        if version.stamp() != input.version.stamp() || found.st_mode != input.mode {
            return false;
        }
        input.content.is_none()
            || version.is_unchanged_since(input.version) && version.has_fine_times() && has_true_times
            || open_below(dir, Path::new(path), links)
                .and_then(|file| id_of(file, version.stamp().size()))
                .is_ok_and(|id| Some(id) == input.content)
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
    Ok(changed(&rustix::fs::stat(dir)?))
}

fn is_environment(dir: &Path, exists: impl Fn(&Path) -> bool) -> bool {
    exists(&dir.join(CARGO_MARKER)) || is_local_directory(dir, exists)
}

/// The id that the first `length` bytes of `content` have as a stored file. Blocks.
pub(super) fn id_of(content: impl Read, length: u64) -> io::Result<ObjectId> {
    let (mut content, mut pieces) = (content.take(length), Vec::new());
    for _ in 0..length.div_ceil(PIECE_BYTES as u64).max(1) {
        let mut bytes = Vec::new();
        (&mut content).take(PIECE_BYTES as u64).read_to_end(&mut bytes)?;
        pieces.push(FileContent::Piece(Blob::new(bytes).reference()).reference());
    }
    Ok(if let [only] = pieces.as_slice() { only.id } else { FileContent::Pieces(pieces).id() })
}
