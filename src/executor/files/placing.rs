//! Puts the input files of a job into its directory: as copies of cached files, or as hard links for shared data.
//!
//! All hard links to a file are one file. So a job gets them only if something keeps it from writing:
//!
//! | job | protection |
//! |---|---|
//! | a container, or a process on a node that may mount | a read-only mount |
//! | an isolated process | the files belong to root |
//! | a process on a node that is not root | the files are read-only, and the node detects writes |
//! | any other process, which may run as root | none, so the job gets copies |

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::SystemTime;

use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio_util::task::TaskTracker;

use super::download::{Download, Parts, check_space, close_written, write_parts};
use super::inputs::{JobInputs, create_file, with_directories};
use super::{MAX_PARALLEL_FILES, cannot_write};
use crate::caches::files::{CachedFile, FileCache, Use};
use crate::sandbox::isolation::Isolation;
use crate::sandbox::private_mounts::may_mount;
use flockwork_io::file_version::STAMP_TICK;
use flockwork_io::log::warn;
use flockwork_model::file::{FileRef, PIECE_BYTES};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::stored::PackPlace;

/// The number of files that one thread places in a row. A change of threads costs more than a small file.
const BATCH_FILES: usize = 256;

/// How often a file is fetched if its cached copy is changed each time.
const MAX_TRIES: usize = 3;

/// A file that a job gets.
#[derive(Debug, Clone)]
pub struct InputFile {
    pub file: FileRef,
    pub path: PathBuf,
    pub mode: u32,
    /// Shared data keeps the time of its cached file.
    pub modified: Option<SystemTime>,
    pub place: Option<PackPlace>,
}

/// Whether a job may get hard links to its shared data. Blocks.
pub(super) fn may_link(spec: &Spec) -> bool {
    spec.driver == Driver::Container
        || !rustix::process::geteuid().is_root()
        || Isolation::of(spec) == Isolation::OwnUser
        || may_mount()
}

/// An input with its file in the cache.
struct Ready {
    input: InputFile,
    cached: Arc<CachedFile>,
    purpose: Use,
}

/// A file of a batch after its download.
enum Fetched {
    /// It is placed with the other small files.
    Small(Ready),
    Large {
        /// Keeps the rest of the batch from evicting the file.
        _in_use: Arc<CachedFile>,
        /// The input, if it must be fetched again.
        changed: Option<InputFile>,
    },
    /// It was written directly to its place.
    Uncached,
}

impl JobInputs {
    /// Writes files, and the directories above them. `is_data` is true for the files of [`Spec::data`].
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub async fn write_files(
        &self,
        files: Vec<InputFile>,
        is_data: bool,
        download: Download<'_>,
    ) -> Result<(), RequestError> {
        // A write of the job then gives a file a new time, even within the same tick of the clock.
        let earlier = SystemTime::now() - STAMP_TICK;
        let files = files.into_iter().map(|input| InputFile {
            mode: self.mode_for(input.mode, is_data),
            modified: input.modified.or(Some(earlier)),
            ..input
        });
        let mut files: Vec<InputFile> = files.collect();
        if let Some(tree) = self.tree.clone().filter(|tree| tree.has_spare()) {
            let missing = self.create(move || tree.reuse_copies(files, is_data)).await;
            files = missing.map_err(|error| RequestError::new(ErrorCode::Internal, error.to_string()))?;
        }
        if !is_data && let Some(contents) = &self.contents {
            contents.lock().extend(files.iter().map(|input| (input.path.clone().into_os_string(), input.file.id)));
        }
        let (packed, files): (Vec<_>, Vec<_>) = files.into_iter().partition(|input| input.place.is_some());
        let download = |file: FileRef| self.within_window(file.size, download(file));
        tokio::try_join!(self.unpack(packed, &download), self.write_unpacked(files, is_data, &download))?;
        Ok(())
    }

    /// Delays a download until the job has memory for it.
    fn within_window(&self, size: u64, parts: Parts) -> Parts {
        let entering = self.window.clone().enter(size);
        let holding = entering.map(|room| {
            parts.inspect(move |_| {
                let _held_by_stream = &room;
            })
        });
        holding.flatten_stream().boxed()
    }

    async fn write_unpacked(
        &self,
        files: Vec<InputFile>,
        is_data: bool,
        download: Download<'_>,
    ) -> Result<(), RequestError> {
        let mut files = files.into_iter();
        loop {
            let mut batch: Vec<InputFile> = files.by_ref().take(BATCH_FILES).collect();
            if batch.is_empty() {
                return Ok(());
            }
            for _ in 0..MAX_TRIES {
                batch = self.write_batch(batch, is_data && self.may_link, download).await?;
            }
            if let Some(InputFile { path, .. }) = batch.first() {
                let message = format!("another process keeps changing the cached copy of {}", path.display());
                return Err(RequestError::new(ErrorCode::Internal, message));
            }
        }
    }

    /// Returns the files that were not written, because their cached copies were changed.
    async fn write_batch(
        &self,
        batch: Vec<InputFile>,
        links: bool,
        download: Download<'_>,
    ) -> Result<Vec<InputFile>, RequestError> {
        let mut fetching = Vec::with_capacity(batch.len());
        for input in batch {
            fetching.push(self.fetch_and_place_large(input, links, download));
        }
        let fetched: Vec<Fetched> = stream::iter(fetching).buffer_unordered(MAX_PARALLEL_FILES).try_collect().await?;
        let mut ready = Vec::new();
        let mut all_changed = Vec::new();
        for file in fetched {
            match file {
                Fetched::Small(file) => ready.push(file),
                Fetched::Large { changed, .. } => all_changed.extend(changed),
                Fetched::Uncached => {}
            }
        }
        all_changed.extend(self.place(ready).await?);
        Ok(all_changed)
    }

    /// The copy of a large file takes long, so it is made while other files still arrive.
    async fn fetch_and_place_large(
        &self,
        input: InputFile,
        links: bool,
        download: Download<'_>,
    ) -> Result<Fetched, RequestError> {
        let Some(ready) = self.fetch(input, links, download).await? else { return Ok(Fetched::Uncached) };
        if ready.cached.size() <= PIECE_BYTES as u64 {
            return Ok(Fetched::Small(ready));
        }
        Ok(Fetched::Large { _in_use: Arc::clone(&ready.cached), changed: self.place(vec![ready]).await?.pop() })
    }

    /// Copies or links files. Returns those whose cached copies were changed.
    async fn place(&self, ready: Vec<Ready>) -> Result<Vec<InputFile>, RequestError> {
        let Some(cache) = self.cache.clone().filter(|_| !ready.is_empty()) else { return Ok(Vec::new()) };
        let threads = self.threads.clone();
        let placed = self.threads.spawn_blocking(move || place_all(ready, &cache, &threads)).await;
        let (linked, changed) = placed.map_err(|error| RequestError::new(ErrorCode::Internal, error.to_string()))??;
        self.linked.lock().extend(linked);
        changed.iter().for_each(|input| _ = self.linked_contents.lock().remove(&input.file.id));
        Ok(changed)
    }

    /// Brings a file into the cache. If it does not fit there, writes it to its place and returns `None`.
    async fn fetch(
        &self,
        input: InputFile,
        links: bool,
        download: Download<'_>,
    ) -> Result<Option<Ready>, RequestError> {
        let purpose = if links { Use::Link { is_executable: input.mode & 0o100 != 0 } } else { Use::Copy };
        if let Some(cache) = &self.cache
            && let Some(cached) = cache.get(input.file, purpose, download).await?
        {
            let is_first = links && self.linked_contents.lock().insert(input.file.id);
            return Ok(Some(Ready { input, cached, purpose: if is_first { purpose } else { Use::Copy } }));
        }
        let (InputFile { file, path, mode, modified, .. }, cache) = (input.clone(), self.cache.clone());
        let created = self.create(move || {
            if let Some(cache) = cache {
                cache.make_space(file.size);
            }
            create_file(&path, mode)
        });
        let created = created.await.map_err(|error| cannot_write(&input.path, &error))?;
        let (written, path) = (write_parts(download(file), created, &input.path).await?, input.path.clone());
        self.create(move || close_written(written, &path, modified))
            .await
            .map_err(|error| cannot_write(&input.path, &error))?;
        Ok(None)
    }
}

/// Returns the cached files that were linked, and the inputs whose cached files were changed. Blocks.
fn place_all(
    ready: Vec<Ready>,
    cache: &FileCache,
    threads: &TaskTracker,
) -> Result<(Vec<Arc<CachedFile>>, Vec<InputFile>), RequestError> {
    cache.make_space(ready.iter().filter(|ready| ready.purpose == Use::Copy).map(|ready| ready.cached.size()).sum());
    let (mut linked, mut changed) = (Vec::new(), Vec::new());
    for Ready { input, cached, purpose } in ready {
        let cannot = |error: io::Error| cannot_write(&input.path, &error);
        let is_linked = purpose != Use::Copy && cached.check() && link(&cached, &input).map_err(cannot)?;
        if is_linked {
            linked.push(cached);
        } else if !copy(&cached, &input, threads).map_err(cannot)? {
            changed.push(input);
        }
    }
    Ok((linked, changed))
}

/// Creates a hard link. Returns `false` if the file system cannot.
fn link(cached: &CachedFile, input: &InputFile) -> io::Result<bool> {
    static WARNING: Once = Once::new();
    match with_directories(&input.path, || fs::hard_link(cached.path(), &input.path)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(error),
        Err(error) => {
            let path = input.path.display();
            WARNING.call_once(|| warn!(%error, %path, "jobs get copies of --data: no hard link is possible"));
            Ok(false)
        }
    }
}

/// Copies a cached file. Returns `false`, and leaves no copy, if the file was changed. The kernel shares the blocks of both
/// files if the file system can.
fn copy(cached: &CachedFile, input: &InputFile, threads: &TaskTracker) -> io::Result<bool> {
    let source = match fs::File::open(cached.path()) {
        Err(_) if !cached.check() => return Ok(false),
        source => source?,
    };
    let mut target = create_file(&input.path, input.mode)?;
    let mut rest = cached.size();
    while rest > 0 {
        // The job was stopped, or another input has failed.
        if threads.is_closed() {
            return Err(ErrorKind::Interrupted.into());
        }
        let step = rest.min(PIECE_BYTES as u64);
        check_space(&input.path, step)?;
        io::copy(&mut (&source).take(step), &mut target)?;
        rest -= step;
    }
    close_written(target, &input.path, input.modified)?;
    if cached.check() { Ok(true) } else { fs::remove_file(&input.path).map(|()| false) }
}
