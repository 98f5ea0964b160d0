//! Copies the files of one moment to the node's own disk, and from there to the cluster.
//!
//! The local copy takes seconds, whereas the program may write again before a slow link is done.
//!
//! It takes at most half of the space beyond the disk's reserve, so the job can still write new versions of the same files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio_util::io::StreamReader;

use super::Obstacle;
use super::listing::{Moment, Place, Version};
use super::writers::Writers;
use crate::files::access::with_rights_of;
use crate::files::saving::{StoredFile, StoredFiles, add_entries, check_size};
use crate::files::window::Window;
use crate::files::{FileReader, FileStore, MAX_PARALLEL_FILES};
use flockwork_io::file_version::STAMP_TICK;
use flockwork_io::index::{Change, Entry, begins_with, reference_of};
use flockwork_io::machine::DiskSpace;
use flockwork_io::private;
use flockwork_model::file::{FileRef, PIECE_BYTES};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::RequestError;
use flockwork_model::stored::Contents;

/// A large file starts at a multiple of this size, so that a file system with reflinks can share its blocks.
const BLOCK_BYTES: u64 = 4 << 10;

/// The free space is measured again after so many bytes, because jobs and other copies fill the same disk.
const STEP_BYTES: u64 = 64 << 20;

/// Where the copy of one file lies.
struct Part {
    entry: Entry,
    ranges: Vec<Range<u64>>,
    is_mapped: bool,
    /// Whether the file has proved to grow only at its end.
    is_log: bool,
}

/// The files that differ from the last save, one after the other in a file without a name.
///
/// If a write spoils a copy, the same value serves the second try. That one copies only what has changed again.
pub(super) struct LocalCopy {
    bytes: Arc<File>,
    parts: BTreeMap<String, Part>,
    /// The files of the last save.
    stored: Arc<StoredFiles>,
    /// The files that have grown during their copy. They count only if their earlier bytes have stayed.
    grown: BTreeSet<String>,
    /// The files that do not belong to the job.
    foreign: BTreeSet<String>,
    pub(super) is_spoiled: bool,
}

impl LocalCopy {
    pub(super) async fn new(place: &Place, stored: Arc<StoredFiles>) -> io::Result<Self> {
        let path = place.work_dir.join("checkpoint-copy");
        let create = move || {
            let file = private::file_options().read(true).write(true).create_new(true).open(&path)?;
            fs::remove_file(path).map(|()| Arc::new(file))
        };
        let bytes = with_rights_of(None, create).await?;
        Ok(Self {
            bytes,
            parts: BTreeMap::new(),
            stored,
            grown: BTreeSet::new(),
            foreign: BTreeSet::new(),
            is_spoiled: false,
        })
    }

    /// Blocks.
    pub(super) fn copy(&mut self, place: &Place, moment: &Moment, writers: &Writers) -> Result<(), Obstacle> {
        self.is_spoiled = false;
        let changed = moment.files().filter(|(name, entry)| !self.is_stored(name, entry));
        let needed: u64 = changed.map(|(_, entry)| entry.size()).sum();
        check_space(place, needed.saturating_mul(2).saturating_sub(self.bytes.metadata()?.len()))?;
        // After this pause, each further write gives a file another stamp.
        std::thread::sleep(STAMP_TICK);
        let mut earlier = std::mem::take(&mut self.parts);
        for (name, entry) in moment.files() {
            let is_mapped = writers.of(name, entry).is_some_and(|writer| writer.is_mapped);
            let part = earlier.remove(name).filter(|part| !is_mapped && !part.is_mapped);
            if !is_mapped && self.is_stored(name, entry) {
                continue;
            }
            let ranges = match part {
                Some(part) if part.entry == *entry => Ok(Some(part.ranges)),
                Some(part) if part.is_log && entry.change_since(&part.entry) == Change::Grown => {
                    self.grown.insert(name.clone());
                    self.append(place, name, entry, part.ranges)
                }
                Some(_) | None => self.append(place, name, entry, Vec::new()),
            };
            match ranges {
                Ok(Some(ranges)) => {
                    self.parts.insert(name.clone(), Part { entry: *entry, ranges, is_mapped, is_log: false });
                }
                Ok(None) if moment.version.index.files.contains_key(name) => {
                    return Err(Obstacle::Other(format!("`{name}` does not belong to the job")));
                }
                Ok(None) => _ = self.foreign.insert(name.clone()),
                Err(error) if error.kind() == ErrorKind::NotFound => self.is_spoiled = true,
                Err(error) if error.kind() == ErrorKind::StorageFull => return Err(error.into()),
                Err(error) => return Err(Obstacle::Other(format!("`{name}` cannot be copied: {error}"))),
            }
        }
        Ok(())
    }

    fn is_stored(&self, name: &str, entry: &Entry) -> bool {
        self.stored.get(name).is_some_and(|stored| stored.is_settled && stored.entry == *entry)
    }

    /// Copies the bytes of a file that `ranges` lack. The error is `NotFound` if this state of the file is gone.
    fn append(
        &self,
        place: &Place,
        name: &str,
        entry: &Entry,
        mut ranges: Vec<Range<u64>>,
    ) -> io::Result<Option<Vec<Range<u64>>>> {
        let Some((mut file, found)) = place.own.open(name)? else { return Ok(None) };
        check_size(found.size())?;
        let known: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let length = entry.size() - known;
        let mut bytes = &*self.bytes;
        let alignment = if length > PIECE_BYTES as u64 { BLOCK_BYTES } else { 1 };
        let start = bytes.seek(SeekFrom::Start(self.bytes.metadata()?.len().next_multiple_of(alignment)))?;
        file.seek(SeekFrom::Start(known))?;
        let mut rest = file.take(length);
        while rest.limit() > 0 {
            check_space(place, rest.limit())?;
            if found.inode() != entry.inode() || io::copy(&mut rest.by_ref().take(STEP_BYTES), &mut bytes)? == 0 {
                return Err(ErrorKind::NotFound.into());
            }
        }
        ranges.push(start..start + length);
        Ok(Some(ranges))
    }

    /// Compares the copied moment with a `later` one, because the job has run on during the copy.
    pub(super) fn compare(&mut self, moment: &Moment, later: &Moment) {
        let (before, after) = (&moment.kept, &later.kept);
        self.is_spoiled |= moment.version != later.version || before.links != after.links;
        self.is_spoiled |= moment.deleted != later.deleted || moment.may_miss_files;
        for (name, entry) in &before.files {
            match after.files.get(name).map(|now| now.change_since(entry)) {
                Some(Change::None | Change::Doubtful) => {}
                Some(Change::Grown) => _ = self.grown.insert(name.clone()),
                Some(Change::Other) | None => self.is_spoiled = true,
            }
        }
        // A new file comes after the moment, unless the moment has a later write to another file.
        let newest = moment.files().map(|(_, entry)| entry.modified()).max().unwrap_or_default();
        self.is_spoiled |=
            after.files.iter().any(|(name, now)| !before.files.contains_key(name) && now.modified() <= newest);
    }

    /// Whether a write may be under way that only a pause reveals.
    ///
    /// `open` empties a large file long before its descriptor shows in `/proc`, but a process stops only after the call.
    pub(super) fn may_hide_write(&self, moment: &Moment) -> bool {
        self.parts.iter().any(|(name, part)| {
            let had_content = self.stored.get(name).is_some_and(|stored| stored.file.size > 0);
            let is_emptied = part.entry.size() == 0 && (had_content || *name == moment.version.root);
            part.is_mapped || is_emptied
        })
    }

    /// Checks that the files which have grown still begin with their copies. The job may run meanwhile. Blocks.
    pub(super) fn check_grown(mut self, place: &Place) -> Self {
        for name in &std::mem::take(&mut self.grown) - &self.foreign {
            let copied = match self.parts.get(&name) {
                Some(part) => {
                    let ranges = part.ranges.clone();
                    reference_of(PartReader { bytes: &self.bytes, ranges }, part.entry.size()).ok()
                }
                None => self.stored.get(&name).map(|stored| stored.file),
            };
            if !copied.is_some_and(|copied| has_only_grown(place, &name, copied)) {
                self.parts.remove(&name);
                self.is_spoiled = true;
            } else if let Some(part) = self.parts.get_mut(&name) {
                part.is_log = true;
            }
        }
        self
    }

    /// Stores the files of the path in `of_path`, and the others in `of_others`. Returns all files of the moment.
    pub(super) async fn store(
        &self,
        moment: &Moment,
        of_path: &dyn FileStore,
        of_others: &dyn FileStore,
    ) -> Result<StoredFiles, RequestError> {
        let window = Window::<2>::default();
        let mut stored = StoredFiles::new();
        let mut storing = Vec::new();
        for (name, _) in moment.files() {
            let store = if moment.version.index.files.contains_key(name) { of_path } else { of_others };
            match self.parts.get(name) {
                Some(part) => storing.push(self.store_part(store, name, part, window.clone())),
                None => stored.extend(self.stored.get(name).map(|file| (name.clone(), *file))),
            }
        }
        let new: Vec<_> = stream::iter(storing).buffer_unordered(MAX_PARALLEL_FILES).try_collect().await?;
        stored.extend(new);
        Ok(stored)
    }

    async fn store_part(
        &self,
        store: &dyn FileStore,
        name: &str,
        part: &Part,
        window: Window<2>,
    ) -> Result<(String, StoredFile), RequestError> {
        let _room = window.enter(part.entry.size()).await;
        let file = match self.stored.get(name) {
            Some(earlier) => store.store_changes(self.reader(part), earlier.file).await?,
            None => store.store(self.reader(part)).await?,
        };
        // A file that is mapped into memory can change without a sign.
        Ok((name.to_owned(), StoredFile { entry: part.entry, file, is_settled: !part.is_mapped, kept_at: None }))
    }

    fn reader(&self, part: &Part) -> FileReader {
        let mut pieces = Vec::new();
        for range in &part.ranges {
            pieces
                .extend(range.clone().step_by(PIECE_BYTES).map(|at| (at, PIECE_BYTES.min((range.end - at) as usize))));
        }
        let bytes = Arc::clone(&self.bytes);
        let pieces = stream::iter(pieces).then(move |(at, length)| {
            let bytes = Arc::clone(&bytes);
            with_rights_of(None, move || {
                let mut piece = vec![0; length];
                bytes.read_exact_at(&mut piece, at).map(|()| Bytes::from(piece))
            })
        });
        Box::new(StreamReader::new(pieces.boxed()))
    }
}

/// Checks that the disk of the job has `bytes` free beyond its reserve. Blocks.
fn check_space(place: &Place, bytes: u64) -> io::Result<()> {
    if DiskSpace::at(&place.work_dir).room() < bytes {
        return Err(io::Error::new(ErrorKind::StorageFull, "the node's disk has too little space for a copy"));
    }
    Ok(())
}

struct PartReader<'a> {
    bytes: &'a File,
    ranges: Vec<Range<u64>>,
}

impl Read for PartReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(range) = self.ranges.iter_mut().find(|range| range.start < range.end) else { return Ok(0) };
        let most = buffer.len().min((range.end - range.start) as usize);
        let length = self.bytes.read_at(&mut buffer[..most], range.start)?;
        range.start += length as u64;
        Ok(length)
    }
}

/// Whether the file still begins with its `earlier` content. Blocks.
pub(super) fn has_only_grown(place: &Place, name: &str, earlier: FileRef) -> bool {
    place.own.open(name).ok().flatten().is_some_and(|(file, _)| begins_with(file, earlier.size, earlier.id))
}

/// Stores the file or directory to which the path leads. That is what `fetch --checkpoint` gives.
pub(super) async fn store_root(
    store: &dyn FileStore,
    version: &Version,
    files: &StoredFiles,
) -> Result<StoredCheckpoint, RequestError> {
    let mut contents = Contents::default();
    let prefix = if version.is_directory() { format!("{}/", version.root) } else { String::new() };
    add_entries(&mut contents, &version.index, &prefix, files);
    match contents.tree.files.get(&version.root) {
        Some(content) if !version.is_directory() => Ok(StoredCheckpoint { content: *content, is_directory: false }),
        Some(_) | None => Ok(StoredCheckpoint { content: store.store_contents(&contents).await?, is_directory: true }),
    }
}
