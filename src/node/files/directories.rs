//! Stores and reads the lists of directories: a small one in its record, and a large one in [`shards`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::promises::Promises;
use super::{ClusterFiles, MAX_PARALLEL_PIECES};
use flockwork_model::blob::Blob;
use flockwork_model::file::{
    ATTRIBUTES_FILE, Attributes, FileContent, FileRef, MAX_DIRECTORY_FILES, RESULT_FILE, TOP, Tree,
};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::shards::{self, Assembly};
use flockwork_model::stored::{Contents, MAX_JOB_PATHS, Purpose, TimeOrder};

/// The number of recently read shards, and of full directories, that stay in memory. Each takes at most a few MiB.
const MAX_RECENT: usize = 8;
/// Of smaller directories, more stay. Each counts with at least so many entries.
const MIN_COUNTED_ENTRIES: usize = 2_000;
/// A smaller directory is quickly read again, and must not displace a large one from memory.
const MIN_RECENT_ENTRIES: usize = 32;
/// How long a directory in memory says which of its packs exist.
const RECENT_TIME: Duration = Duration::from_secs(10);

/// How long the list of a job's files stays in memory. A million files take some hundred MiB.
const COMBINED_TIME: Duration = Duration::from_secs(120);

/// The files of several attempts, and the paths at which a later attempt has replaced a file.
type Combined = (Arc<Contents>, Arc<BTreeSet<String>>);

/// The lists that were read last. Clients and tasks ask for one file at a time, so reading a list for each would take quadratic time.
#[derive(Debug, Default)]
pub(super) struct Recent {
    /// Newest first, each with the submit for which it was read, and the time. Its order of times and its packs can change.
    directories: VecDeque<(ObjectId, Option<ObjectId>, Instant, Directory)>,
    shards: VecDeque<(ObjectId, Arc<Contents>)>,
    combined: Option<(Vec<FileRef>, Combined)>,
    /// The packs whose contents this node has checked, by the hash of their files and places.
    pub(super) checked_packs: BTreeMap<ObjectId, FileRef>,
    pub(super) promises: Promises,
}

impl Recent {
    fn remember(&mut self, id: ObjectId, submit: Option<ObjectId>, read_at: Instant, directory: &Directory) {
        if !directory.has_entries(MIN_RECENT_ENTRIES) {
            return;
        }
        self.directories.retain(|(other, of, ..)| (*other, *of) != (id, submit));
        self.directories.push_front((id, submit, read_at, directory.clone()));
        let mut room = MAX_RECENT * MAX_DIRECTORY_FILES;
        self.directories.retain(|(.., directory)| {
            let entries =
                if let Directory::Listed(contents) = directory { contents.tree.entries() } else { usize::MAX };
            room.checked_sub(entries.clamp(MIN_COUNTED_ENTRIES, MAX_DIRECTORY_FILES))
                .inspect(|rest| room = *rest)
                .is_some()
        });
    }
}

#[derive(Debug, Clone)]
pub(super) enum Directory {
    Listed(Arc<Contents>),
    Sharded(Arc<BTreeMap<String, FileRef>>, Option<TimeOrder>),
}

impl Directory {
    pub(super) fn has_entries(&self, count: usize) -> bool {
        !matches!(self, Self::Listed(contents) if contents.tree.entries() < count)
    }

    pub(super) fn ranks(&self) -> Vec<i64> {
        if let Self::Sharded(_, Some(order)) = self { order.ranks().collect() } else { Vec::new() }
    }

    fn shards(&self, path: &str) -> Vec<FileRef> {
        if let Self::Sharded(entries, _) = self { shards::covering(entries, path) } else { Vec::new() }
    }
}

impl ClusterFiles {
    pub(super) async fn store_whole(&self, contents: &Contents) -> Result<FileRef, RequestError> {
        let tree = &contents.tree;
        if contents.needs_shards() {
            let copy = contents.clone();
            let (encoded, order) = on_thread(move || Ok((shards::encode(&copy), copy.time_order()))).await?;
            let storing = stream::iter(encoded).map(|shard| self.store_piece(Blob::new(shard), true));
            let stored = storing.buffered(MAX_PARALLEL_PIECES).try_collect().await?;
            return self.assemble(stored, result_and_outputs(&tree.files), order).await;
        }
        let mut files = tree.files.clone();
        if !tree.attributes.is_empty() {
            files.insert(
                ATTRIBUTES_FILE.to_owned(),
                self.store_piece(Blob::new(tree.attributes.encode()?), false).await?,
            );
        }
        let packs = self.store_packs(contents).await?;
        // The submit that follows an upload reads the list again, and so does the return of its results.
        let is_as_stored = matches!(self.purpose, Purpose::Read(_))
            && tree.entries() >= MIN_RECENT_ENTRIES
            && contents.named_files().count() == tree.files.len()
            && contents.places.values().all(|place| packs.contains(&place.pack));
        let stored = self.store_record(FileContent::Directory(files), None, contents.time_order(), packs).await?;
        if is_as_stored {
            let directory = Directory::Listed(Arc::new(contents.clone()));
            self.recent.lock().remember(stored.id, None, Instant::now(), &directory);
        }
        Ok(stored)
    }

    /// Checks stored shards, and stores their directory with these further entries.
    pub(super) async fn assemble(
        &self,
        shards: Vec<FileRef>,
        mut entries: BTreeMap<String, FileRef>,
        order: Option<TimeOrder>,
    ) -> Result<FileRef, RequestError> {
        let mut read = stream::iter(shards).map(|shard| self.read_piece(shard)).buffered(MAX_PARALLEL_PIECES);
        let mut assembly = Assembly::default();
        while let Some(shard) = read.try_next().await? {
            assembly = on_thread(move || Ok(assembly.add(shard).map(|()| assembly)?)).await?;
        }
        let (lists, directory) = assembly.finish();
        for list in lists {
            self.store_part(list, None).await?;
        }
        entries.extend(directory);
        self.store_record(FileContent::Directory(entries), None, order, Vec::new()).await
    }

    /// Returns `None` for a stored file. The order of times is at least as new as `submit`.
    pub(super) async fn directory(
        &self,
        file: FileRef,
        submit: Option<ObjectId>,
    ) -> Result<Option<Directory>, RequestError> {
        let known = self
            .recent
            .lock()
            .directories
            .iter()
            .find(|(id, of, read_at, _)| {
                *id == file.id && read_at.elapsed() < RECENT_TIME && (submit.is_none() || *of == submit)
            })
            .cloned();
        let (_, submit, read_at, directory) = match known {
            Some(known) => known,
            None => {
                let record = self.record(file).await?.0;
                let Some(FileContent::Directory(files)) = record.submission.file.as_deref().cloned() else {
                    return Ok(None);
                };
                let directory = self.read_directory(files, &record).await?;
                (file.id, submit, Instant::now(), directory)
            }
        };
        self.recent.lock().remember(file.id, submit, read_at, &directory);
        Ok(Some(directory))
    }

    async fn read_directory(
        &self,
        mut files: BTreeMap<String, FileRef>,
        record: &Job,
    ) -> Result<Directory, RequestError> {
        let order = record.time_order.clone().map(|order| order.value);
        if files.keys().any(|key| shards::is_key(key)) {
            return Ok(Directory::Sharded(Arc::new(files), order));
        }
        let attributes = match files.remove(ATTRIBUTES_FILE) {
            Some(file) => Attributes::decode(&self.read_piece(file).await?).map_err(damaged)?,
            None => Attributes::default(),
        };
        let mut contents = Contents::from(Tree { files, attributes });
        contents.places = self.places_in(record).await;
        contents.set_times(order.iter().flat_map(TimeOrder::ranks));
        Ok(Directory::Listed(Arc::new(contents)))
    }

    pub(super) fn read_shards(&self, directory: &Directory) -> BoxStream<'_, Result<Contents, RequestError>> {
        stream::iter(directory.shards(TOP)).map(|shard| self.read_shard(shard)).buffered(MAX_PARALLEL_PIECES).boxed()
    }

    async fn read_shard(&self, shard: FileRef) -> Result<Contents, RequestError> {
        let bytes = self.read_piece(shard).await?;
        on_thread(move || shards::decode(&bytes).map_err(damaged)).await
    }

    /// Reads the file or directory at `path`.
    pub(super) async fn select(&self, directory: &Directory, path: &str) -> Result<Option<Contents>, RequestError> {
        if let Directory::Listed(contents) = directory {
            return Ok(contents.select(path));
        }
        let mut selected = Contents::default();
        for shard in directory.shards(path) {
            let known = self.recent.lock().shards.iter().find(|(id, _)| *id == shard.id).cloned();
            let (_, contents) = match known {
                Some(known) => known,
                None => {
                    let read = (shard.id, Arc::new(self.read_shard(shard).await?));
                    let recent = &mut self.recent.lock().shards;
                    recent.push_front(read.clone());
                    recent.truncate(MAX_RECENT);
                    read
                }
            };
            selected.extend(contents.select(path).unwrap_or_default());
        }
        Ok(Some(selected).filter(|selected| selected.tree.entries() > 0))
    }

    /// Reads a whole stored directory. Returns `None` for a stored file.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn contents(&self, directory: FileRef) -> Result<Option<Arc<Contents>>, RequestError> {
        // An equal input of an earlier submit may be in memory, with another order of times.
        self.contents_for(directory, Some(directory.id)).await
    }

    /// Like [`contents`](Self::contents), for a reader that needs no times.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn contents_with_any_times(&self, directory: FileRef) -> Result<Option<Arc<Contents>>, RequestError> {
        self.contents_for(directory, None).await
    }

    async fn contents_for(
        &self,
        directory: FileRef,
        submit: Option<ObjectId>,
    ) -> Result<Option<Arc<Contents>>, RequestError> {
        let Some(directory) = self.directory(directory, submit).await? else { return Ok(None) };
        let mut all = match &directory {
            Directory::Listed(contents) => return Ok(Some(Arc::clone(contents))),
            Directory::Sharded(entries, _) => {
                Contents::from(Tree { files: result_and_outputs(entries), ..Tree::default() })
            }
        };
        let (mut read, mut ranks) = (self.read_shards(&directory), directory.ranks().into_iter());
        while let Some(mut shard) = read.try_next().await? {
            shard.set_times(&mut ranks);
            all.times.extend(std::mem::take(&mut shard.times));
            all.extend(shard);
        }
        Ok(Some(Arc::new(all)))
    }

    /// Reads a directory whose record lists its files. Returns `None` for a stored file and for a larger directory.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn listed(&self, directory: FileRef) -> Result<Option<Arc<Contents>>, RequestError> {
        Ok(if let Some(Directory::Listed(contents)) = self.directory(directory, None).await? {
            Some(contents)
        } else {
            None
        })
    }

    /// Returns the large result in the directory of an attempt.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn result_in(&self, directory: FileRef) -> Result<Option<FileRef>, RequestError> {
        Ok(match self.directory(directory, None).await?.ok_or_else(no_directory)? {
            Directory::Listed(contents) => contents.tree.files.get(RESULT_FILE).copied(),
            Directory::Sharded(entries, _) => entries.get(RESULT_FILE).copied(),
        })
    }

    /// Reads a stored directory. Returns `None` for a stored file. If it has more than 10,000 files, the small ones are no stored
    /// files themselves.
    ///
    /// # Errors
    /// There is no such file, its attributes are invalid, or no node that has it can be reached.
    pub async fn tree(&self, directory: FileRef) -> Result<Option<Arc<Tree>>, RequestError> {
        let Some(contents) = self.contents(directory).await? else { return Ok(None) };
        if !contents.has_coarse_packs {
            self.unpack(&contents).await?;
        }
        Ok(Some(Arc::new(Arc::unwrap_or_clone(contents).tree)))
    }

    /// Lays stored directories over each other, the oldest first. Also returns the files that a later one has replaced.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn combined(&self, layers: Vec<FileRef>) -> Result<Combined, RequestError> {
        if let Some((_, known)) = self.recent.lock().combined.as_ref().filter(|(of, _)| *of == layers) {
            return Ok(known.clone());
        }
        let (mut all, mut replaced) = (Arc::<Contents>::default(), BTreeSet::new());
        for layer in &layers {
            let layer = self.contents(*layer).await?.ok_or_else(no_directory)?;
            if layers.len() == 1 {
                all = layer;
                break;
            }
            (all, replaced) = on_thread(move || {
                replaced.extend(Arc::make_mut(&mut all).overlay(&layer));
                Ok((all, replaced))
            })
            .await?;
            if all.tree.entries() > MAX_JOB_PATHS {
                let message = format!("the attempts of the job have left more than {MAX_JOB_PATHS} files together");
                return Err(RequestError::new(ErrorCode::TooLarge, message)
                    .with_hint("`flockwork fetch ID --attempt N` copies a part"));
            }
        }
        let combined = (all, Arc::new(replaced));
        if layers.len() > 1 || combined.0.needs_shards() {
            self.recent.lock().combined = Some((layers.clone(), combined.clone()));
            let recent = Arc::downgrade(&self.recent);
            tokio::spawn(async move {
                tokio::time::sleep(COMBINED_TIME).await;
                recent.upgrade()?.lock().combined.take_if(|(of, _)| *of == layers)
            });
        }
        Ok(combined)
    }
}

fn result_and_outputs(files: &BTreeMap<String, FileRef>) -> BTreeMap<String, FileRef> {
    files
        .iter()
        .filter(|(key, _)| key.starts_with('/') && !shards::is_key(key))
        .map(|(key, file)| (key.clone(), *file))
        .collect()
}

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| RequestError::new(ErrorCode::Internal, error.to_string()))?
}

fn damaged(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(ErrorCode::Conflict, reason.to_string())
}

fn no_directory() -> RequestError {
    damaged("the files of the job are damaged")
}
