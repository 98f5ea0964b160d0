//! Looks at the path of `--checkpoint` with the job's rights, and copies one version of it to the cluster.
//!
//! The copy first goes to the local disk. That takes seconds, whereas the program may write again before a slow link is done.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::fs::OFlags;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use crate::files::access::{View, open_dir, with_rights_of};
use crate::files::outputs::{Opener, STAMP_TICK, Stamp, check_size, modified, time_until_settled};
use crate::files::search::{Links, find_all};
use crate::files::window::Window;
use crate::files::work_dirs::WorkDir;
use crate::files::{FileReader, FileStore, MAX_PARALLEL_FILES, resolve};
use crate::launch::account::Rights;
use crate::pod::Pod;
use flockwork_io::private;
use flockwork_io::read_lease::ReadLease;
use flockwork_model::file::{FileRef, PIECE_BYTES};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::RequestError;
use flockwork_model::stored::Contents;

/// Why the path cannot be saved now.
#[derive(Debug)]
pub(super) enum Obstacle {
    Missing,
    /// The file with this path in the job's directory is open for writing.
    Open(String),
    Changing,
    Other(String),
    /// The version only has to wait, or the last obstacle has not been tried again.
    Known,
}

impl Obstacle {
    pub(super) fn is_write(&self) -> bool {
        matches!(self, Self::Open(_) | Self::Changing)
    }

    pub(super) fn describe(&self, path: &str) -> String {
        match self {
            Self::Missing => format!("`{path}` has not appeared in its directory"),
            Self::Open(file) => format!("`{file}` is always open for writing"),
            Self::Changing | Self::Known => {
                format!("`{path}` keeps changing: it must rest for some seconds after a save")
            }
            Self::Other(why) => format!("`{path}` cannot be saved: {why}"),
        }
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        // A file that was listed a moment ago has been replaced.
        if error.kind() == ErrorKind::NotFound { Self::Changing } else { Self::Other(error.to_string()) }
    }
}

/// One state of the path. The names of a directory's entries are relative to it, and a single file has the empty name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Version {
    files: BTreeMap<String, Stamp>,
    links: BTreeMap<String, String>,
    directories: BTreeMap<String, u32>,
}

impl Version {
    pub(super) fn is_directory(&self) -> bool {
        !self.files.contains_key("")
    }

    pub(super) fn is_much_smaller_than(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|version| version.files.values().map(Stamp::size).sum::<u64>());
        own < other - other / 10
    }
}

/// The files of the last saved version.
pub(super) type StoredFiles = BTreeMap<String, (Stamp, FileRef)>;

/// The path within the directory of one pod.
#[derive(Clone)]
pub(super) struct Place {
    work_dir: PathBuf,
    path: String,
    rights: Option<Rights>,
    view: View,
    opener: Arc<Opener>,
}

impl Place {
    pub(super) fn of(pod: &Pod, path: &str) -> Option<Self> {
        Some(Self::within(pod, pod.work_dir_path()?, path))
    }

    pub(super) fn within(pod: &Pod, work_dir: PathBuf, path: &str) -> Self {
        let opener = Arc::new(Opener::new(pod, &WorkDir::kept(work_dir.clone()).own()));
        Self { work_dir, path: path.to_owned(), rights: pod.sandbox.rights().cloned(), view: View::of(pod), opener }
    }

    async fn with_job_rights<T: Send + 'static>(
        self,
        action: impl FnOnce(&Self) -> Result<T, Obstacle> + Send + 'static,
    ) -> Result<T, Obstacle> {
        let rights = self.rights.clone();
        with_rights_of(rights.as_ref(), move || Ok(action(&self))).await?
    }

    pub(super) async fn look(self) -> Result<Version, Obstacle> {
        self.with_job_rights(Self::list).await
    }

    /// Returns the version if none of its files is open for writing.
    pub(super) async fn check_closed(self, version: Version) -> Result<Version, Obstacle> {
        self.with_job_rights(move |place| {
            for name in version.files.keys() {
                place.lease(name, &place.open(name)?)?;
            }
            Ok(version)
        })
        .await
    }

    /// Copies the files that differ from the `stored` ones. A single file may have been replaced since `version`.
    pub(super) async fn copy(
        self,
        mut version: Version,
        stored: StoredFiles,
        blocks_writers: bool,
    ) -> Result<LocalCopy, Obstacle> {
        let path = self.work_dir.join("checkpoint-copy");
        let create = move || {
            let file = private::file_options().read(true).write(true).create_new(true).open(&path)?;
            fs::remove_file(path).map(|()| file)
        };
        let bytes = with_rights_of(None, create).await?;
        self.with_job_rights(move |place| {
            let is_directory = version.is_directory();
            let mut parts = Vec::new();
            for (name, stamp) in &mut version.files {
                let file = place.open(name)?;
                let found = file.metadata()?;
                if is_directory && *stamp != Stamp::of(&found) {
                    return Err(Obstacle::Changing);
                }
                *stamp = Stamp::of(&found);
                let is_stored = stored.get(name).is_some_and(|(earlier, _)| earlier == stamp);
                let offset =
                    if is_stored { None } else { Some(place.append(name, &file, &found, &bytes, blocks_writers)?) };
                parts.push(Part { name: name.clone(), found, offset });
            }
            if is_directory && place.list()? != version {
                return Err(Obstacle::Changing);
            }
            Ok(LocalCopy { version, parts, bytes: Arc::new(bytes) })
        })
        .await
    }

    /// Appends a file to `bytes`, and returns its offset there. Blocks.
    fn append(
        &self,
        name: &str,
        file: &File,
        found: &Metadata,
        mut bytes: &File,
        blocks_writers: bool,
    ) -> Result<u64, Obstacle> {
        check_size(found)?;
        let lease = Some(self.lease(name, file)?).filter(|_| blocks_writers);
        // After this pause, each further write gives the file another stamp.
        std::thread::sleep(time_until_settled(found).min(STAMP_TICK));
        let offset = bytes.metadata()?.len();
        let length = io::copy(&mut file.take(found.len()), &mut bytes)?;
        let is_closed = lease.is_some() || self.lease(name, file).is_ok();
        let is_whole = is_closed && length == found.len() && Stamp::of(&file.metadata()?) == Stamp::of(found);
        if is_whole { Ok(offset) } else { Err(Obstacle::Changing) }
    }

    fn path_of(&self, name: &str) -> String {
        if name.is_empty() { self.path.clone() } else { format!("{}/{name}", self.path) }
    }

    fn open(&self, name: &str) -> Result<File, Obstacle> {
        let path = self.path_of(name);
        let opened = self.opener.open(&path, Links::Follow, None)?;
        Ok(opened.ok_or_else(|| Obstacle::Other(format!("`{path}` does not belong to the job")))?.0)
    }

    fn lease<'a>(&self, name: &str, file: &'a File) -> Result<ReadLease<'a>, Obstacle> {
        let unknown = |error| Obstacle::Other(format!("the node cannot tell whether a process writes to it: {error}"));
        ReadLease::take(file).map_err(unknown)?.ok_or_else(|| Obstacle::Open(self.path_of(name)))
    }

    /// Follows links only within the job's directory. Blocks.
    fn list(&self) -> Result<Version, Obstacle> {
        let own = WorkDir::kept(self.work_dir.clone()).own();
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let found = match resolve::open(open_dir(&own)?, Path::new(&self.path), flags, Links::Follow.resolve()) {
            Err(rustix::io::Errno::NOENT) => return Err(Obstacle::Missing),
            Err(rustix::io::Errno::XDEV) => {
                return Err(Obstacle::Other("its link is absolute, or leaves the job's directory".into()));
            }
            opened => File::from(opened.map_err(io::Error::from)?).metadata()?,
        };
        let mut version = Version::default();
        if !found.is_dir() {
            // SQLite can repair a database only with the file beside it.
            let is_in_use = |side: &&str| {
                let side = own.join(format!("{}{side}", self.path)).symlink_metadata();
                side.is_ok_and(|side| side.len() > 0)
            };
            if let Some(side) = ["-journal", "-wal"].into_iter().find(is_in_use) {
                return Err(Obstacle::Other(format!(
                    "`{}{side}` belongs to it: name a directory with both",
                    self.path
                )));
            }
            version.files.insert(String::new(), Stamp::of(&found));
            return Ok(version);
        }
        let dir = own.join(&self.path);
        let entries = find_all(&dir, &self.view, &mut |_| true, &CancellationToken::new())?;
        if let Some(reason) = entries.first_loss() {
            return Err(Obstacle::Other(format!("it has {reason}")));
        }
        for (name, _) in entries.files {
            let stamp = Stamp::of(&dir.join(&name).metadata()?);
            version.files.insert(name, stamp);
        }
        version.links.extend(entries.links);
        version.directories.extend(entries.directories);
        // Programs create the directory long before their first save.
        if version.files.is_empty() { Err(Obstacle::Missing) } else { Ok(version) }
    }
}

struct Part {
    name: String,
    found: Metadata,
    /// `None` if the cluster has this version of the file already.
    offset: Option<u64>,
}

/// A version whose changed files lie one after the other in a file without a name.
pub(super) struct LocalCopy {
    version: Version,
    parts: Vec<Part>,
    bytes: Arc<File>,
}

impl LocalCopy {
    pub(super) fn version(&self) -> &Version {
        &self.version
    }

    /// Stores what differs from the `earlier` files, and puts all files into `stored`.
    pub(super) async fn store(
        &self,
        store: Arc<dyn FileStore>,
        earlier: &StoredFiles,
        stored: &mut StoredFiles,
    ) -> Result<StoredCheckpoint, RequestError> {
        let window = Window::<2>::default();
        let storing: Vec<_> =
            self.parts.iter().map(|part| self.store_part(&*store, part, earlier, window.clone())).collect();
        let files: Vec<FileRef> = stream::iter(storing).buffered(MAX_PARALLEL_FILES).try_collect().await?;
        let mut contents = Contents::default();
        for (Part { name, found, .. }, file) in self.parts.iter().zip(files) {
            stored.insert(name.clone(), (Stamp::of(found), file));
            contents.times.insert(name.clone(), modified(found));
            contents.tree.add_file(name.clone(), file, found.mode());
        }
        if let Some(content) = contents.tree.files.get("") {
            return Ok(StoredCheckpoint { content: *content, is_directory: false });
        }
        contents.tree.attributes.links.extend(self.version.links.clone());
        contents.tree.add_directories(self.version.directories.clone());
        Ok(StoredCheckpoint { content: store.store_contents(&contents).await?, is_directory: true })
    }

    async fn store_part(
        &self,
        store: &dyn FileStore,
        part: &Part,
        earlier: &StoredFiles,
        window: Window<2>,
    ) -> Result<FileRef, RequestError> {
        let _room = window.enter(part.found.len()).await;
        let content = self.reader(part.offset.unwrap_or(0), part.found.len());
        match (part.offset, earlier.get(&part.name)) {
            (None, Some((_, file))) => Ok(*file),
            (Some(_), Some((_, file))) => store.store_changes(content, *file).await,
            (_, None) => store.store(content).await,
        }
    }

    fn reader(&self, offset: u64, length: u64) -> FileReader {
        let (bytes, end) = (Arc::clone(&self.bytes), offset + length);
        let pieces = stream::iter((offset..end).step_by(PIECE_BYTES)).then(move |at| {
            let bytes = Arc::clone(&bytes);
            with_rights_of(None, move || {
                let mut piece = vec![0; PIECE_BYTES.min((end - at) as usize)];
                bytes.read_exact_at(&mut piece, at).map(|()| Bytes::from(piece))
            })
        });
        Box::new(StreamReader::new(pieces.boxed()))
    }
}
