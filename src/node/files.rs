//! Stores whole files in the cluster, and reads them from any node.
//!
//! A file is split into pieces. Each piece is stored on the replicas of its own partition, as `model/file.rs` explains.
//! Only a few pieces are in memory at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Semaphore;

use super::handle::Handle;
use flockwork_executor::{FileReader, FileStore, InputFile, JobInputs, Parts};
use flockwork_io::log::warn;
use flockwork_io::per_client::Semaphores;
use flockwork_model::blob::Blob;
use flockwork_model::file::{
    ATTRIBUTES_FILE, Attributes, FileContent, FileRef, MAX_DIRECTORY_PATH_BYTES, MAX_INPUT_FILES, MAX_PIECES,
    PIECE_BYTES, TOP, Tree, check_path, usual_mode,
};
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::report::STORED_CHECKPOINTS_LEVEL;
use flockwork_model::request::{ErrorCode, JobFilter, JobSnapshot, Request, RequestError, Response};
use flockwork_model::wire::MAX_LIST_RECORDS;

/// The number of pieces of one file that are stored or read at the same time.
#[doc(hidden)]
pub const MAX_PARALLEL_PIECES: usize = 4;

/// The initial size of the buffer for a piece. It doubles until it has the size of a piece.
const FIRST_READ_BYTES: usize = 8 << 10;

/// The number of recently read directories that stay in memory. Each takes at most a few MiB.
const MAX_RECENT_TREES: usize = 8;

/// A smaller directory is quickly read again, and must not displace a large one from memory.
const MIN_RECENT_ENTRIES: usize = 32;

/// The number of files of a directory that are read at the same time.
const MAX_PARALLEL_FILES: usize = 8;

/// The number of records that are requested at the same time. Each can be a heavy one.
const MAX_PARALLEL_LOOKUPS: usize = 32;

/// The same for the inputs of all jobs of one person with a token. So the lookups of others wait behind few heavy ones.
const MAX_PARALLEL_LOOKUPS_OF_PERSON: usize = 4;

/// The number of files that the attempts of one job can have together. Their list is in memory.
const MAX_COMBINED_ENTRIES: usize = 200_000;

/// How often a later piece of a file is stored again after a refusal, and the pause before that.
const PIECE_RETRIES: usize = 5;
const PIECE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The files of several attempts, and the paths at which a later attempt has replaced a file.
type Combined = (Arc<Tree>, Arc<BTreeSet<String>>);
type LastCombined = Option<(Vec<FileRef>, Combined)>;
type RecentTrees = VecDeque<(ObjectId, Arc<Tree>)>;

/// Stores and reads files. Cheap to clone. Clones share their limit of parallel requests.
#[derive(Debug, Clone)]
pub struct ClusterFiles {
    handle: Handle,
    lookups: Arc<Semaphore>,
    lookups_of_people: Arc<Semaphores<String>>,
    /// Allows one page of tasks in memory at a time.
    task_list: Arc<Semaphore>,
    task_lists_of_people: Arc<Semaphores<String>>,
    /// The large directories that were read last, newest first. Each file of a directory is requested on its own, so
    /// reading the list each time would take quadratic time. An id is a hash, so no entry gets out of date.
    recent_trees: Arc<Mutex<RecentTrees>>,
    /// The same for the layers of one job.
    last_combined: Arc<Mutex<LastCombined>>,
    /// Whether a part-time node that is cut off stores a file when it is back, instead of failing.
    outlasts_absence: bool,
}

impl ClusterFiles {
    /// Uses the node behind `handle`.
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            lookups: Arc::new(Semaphore::new(MAX_PARALLEL_LOOKUPS)),
            lookups_of_people: Arc::default(),
            task_lists_of_people: Arc::default(),
            task_list: Arc::new(Semaphore::new(1)),
            recent_trees: Arc::default(),
            last_combined: Arc::default(),
            outlasts_absence: false,
        }
    }

    /// Returns a clone that shares only the recently read directories.
    #[doc(hidden)]
    pub fn with_own_limits(&self) -> Self {
        Self {
            recent_trees: Arc::clone(&self.recent_trees),
            last_combined: Arc::clone(&self.last_combined),
            ..Self::new(self.handle.clone())
        }
    }

    /// Returns a clone that uses the limits of the job's owner.
    fn for_job(&self, inputs: &JobInputs) -> Self {
        let Some(person) = &inputs.submitted_by else { return self.clone() };
        let lookups = self.lookups_of_people.get(person.clone(), MAX_PARALLEL_LOOKUPS_OF_PERSON);
        Self { lookups, task_list: self.task_lists_of_people.get(person.clone(), 1), ..self.clone() }
    }

    async fn look_up(&self, id: ObjectId) -> Result<JobSnapshot, RequestError> {
        let _turn = self.lookups.acquire().await;
        self.handle.job(JobIdPrefix::from(id)).await
    }

    /// Stores a file. It is kept for a day, and longer while a job refers to it.
    ///
    /// # Errors
    /// The content cannot be read, is too large, or no node could store a piece of it.
    pub async fn store(&self, content: impl AsyncRead + Send + Unpin) -> Result<FileRef, RequestError> {
        let pieces = stream::try_unfold(content, |mut content| async move {
            let piece = read_piece(&mut content).await.map_err(unreadable)?;
            Ok((piece.size() > 0).then_some((piece, content)))
        });
        // The check of the whole file refuses this number of pieces.
        let storing = pieces
            .take(MAX_PIECES + 1)
            .enumerate()
            .map(|(at, piece)| piece.map(|piece| self.store_piece(piece, at > 0)));
        let mut pieces: Vec<FileRef> = storing.try_buffered(MAX_PARALLEL_PIECES).try_collect().await?;
        match pieces.len() {
            0 => {
                let empty = Blob::new(Vec::new());
                self.store_part(FileContent::Piece(empty.reference()), Some(empty)).await
            }
            1 => Ok(pieces.remove(0)),
            _ => self.store_part(FileContent::Pieces(pieces), None).await,
        }
    }

    /// After the first piece, a disk that is behind for a moment must not make the whole file begin again.
    async fn store_piece(&self, piece: Blob, is_patient: bool) -> Result<FileRef, RequestError> {
        let store = || self.store_part(FileContent::Piece(piece.reference()), Some(piece.clone()));
        for _ in 0..if is_patient { PIECE_RETRIES } else { 0 } {
            match store().await {
                Err(error) if matches!(error.code, ErrorCode::Full | ErrorCode::SlowDown) => {
                    tokio::time::sleep(PIECE_RETRY_DELAY).await;
                }
                stored => return stored,
            }
        }
        store().await
    }

    /// Stores a directory of stored files.
    ///
    /// # Errors
    /// A path is not allowed, there are too many files, or no node could store the directory.
    pub async fn store_directory(&self, files: BTreeMap<String, FileRef>) -> Result<FileRef, RequestError> {
        if files.keys().map(String::len).sum::<usize>() > MAX_DIRECTORY_PATH_BYTES {
            let message = "the paths of the files are too long for one directory: store an archive instead";
            return Err(RequestError {
                field: Some("files".into()),
                ..RequestError::new(ErrorCode::TooLarge, message)
            });
        }
        self.store_part(FileContent::Directory(files), None).await
    }

    #[doc(hidden)]
    pub async fn store_part(&self, content: FileContent, blob: Option<Blob>) -> Result<FileRef, RequestError> {
        let stored = content.reference();
        if self.outlasts_absence {
            self.store_when_in_reach(content, blob).await?;
        } else {
            self.handle.store_file(content, blob).await?;
        }
        Ok(stored)
    }

    /// Stores a part of a file, and tries again when a majority is in reach if that failed without one.
    async fn store_when_in_reach(&self, content: FileContent, blob: Option<Blob>) -> Result<(), RequestError> {
        let mut snapshots = self.handle.snapshots();
        loop {
            let had_majority = majority_in_reach(&snapshots.borrow_and_update().view);
            let error = match self.handle.store_file(content.clone(), blob.clone()).await {
                Err(error) if error.code == ErrorCode::Unavailable => error,
                stored => return stored,
            };
            let is_cut_off = !had_majority || !majority_in_reach(&self.handle.fresh_snapshot().await?.view);
            if !is_cut_off || snapshots.wait_for(|snapshot| majority_in_reach(&snapshot.view)).await.is_err() {
                return Err(error);
            }
        }
    }

    /// Reads the list of a stored file's parts, and the nodes that have this record.
    ///
    /// # Errors
    /// There is no such file, or no node that has it can be reached.
    pub async fn content(&self, file: FileRef) -> Result<(FileContent, Vec<NodeId>), RequestError> {
        let (record, holders) = match self.look_up(file.id).await {
            Ok(found) => (found.record, found.replicas.into_iter().map(|(node, _)| node).collect()),
            Err(error) if error.code == ErrorCode::NotFound => self.find_copy(file).await?,
            Err(error) => return Err(error),
        };
        Ok((record.submission.file.as_deref().cloned().ok_or_else(no_such_file)?, holders))
    }

    /// Reads a stored directory. Returns `None` for a stored file.
    ///
    /// # Errors
    /// There is no such file, its attributes are invalid, or no node that has it can be reached.
    pub async fn tree(&self, directory: FileRef) -> Result<Option<Arc<Tree>>, RequestError> {
        let recent = || self.recent_trees.lock();
        let known = recent().iter().find(|(id, _)| *id == directory.id).map(|(_, tree)| Arc::clone(tree));
        let tree = match known {
            Some(tree) => tree,
            None => {
                let FileContent::Directory(mut files) = self.content(directory).await?.0 else { return Ok(None) };
                let attributes = match files.remove(ATTRIBUTES_FILE) {
                    Some(file) => Attributes::decode(&self.read_piece(file).await?)
                        .map_err(|invalid| RequestError::new(ErrorCode::Conflict, invalid.to_string()))?,
                    None => Attributes::default(),
                };
                Arc::new(Tree { files, attributes })
            }
        };
        if tree.entries() >= MIN_RECENT_ENTRIES {
            let mut recent = recent();
            recent.retain(|(id, _)| *id != directory.id);
            recent.push_front((directory.id, Arc::clone(&tree)));
            recent.truncate(MAX_RECENT_TREES);
        }
        Ok(Some(tree))
    }

    /// Lays stored directories over each other, the oldest first. Also returns the files that a later one has replaced.
    ///
    /// # Errors
    /// As [`tree`](Self::tree).
    #[doc(hidden)]
    pub async fn combined(&self, layers: Vec<FileRef>) -> Result<Combined, RequestError> {
        let read = async |layer| {
            self.tree(layer)
                .await?
                .ok_or_else(|| RequestError::new(ErrorCode::Conflict, "the files of the job are damaged"))
        };
        match layers[..] {
            [] => return Ok(Combined::default()),
            [only] => return Ok((read(only).await?, Arc::default())),
            _ => {}
        }
        if let Some((_, known)) = self.last_combined.lock().as_ref().filter(|(of, _)| *of == layers) {
            return Ok(known.clone());
        }
        let (mut all, mut replaced) = (Tree::default(), BTreeSet::new());
        for layer in &layers {
            replaced.extend(all.overlay(&*read(*layer).await?));
            if all.entries() > MAX_COMBINED_ENTRIES {
                let message =
                    format!("the attempts of the job have left more than {MAX_COMBINED_ENTRIES} files together");
                return Err(RequestError::new(ErrorCode::TooLarge, message)
                    .with_hint("`flockwork fetch ID --attempt N` copies a part"));
            }
        }
        let combined = (Arc::new(all), Arc::new(replaced));
        *self.last_combined.lock() = Some((layers, combined.clone()));
        Ok(combined)
    }

    /// Searches a file that its owner does not have. An owner with a full disk refuses files, and others store them.
    async fn find_copy(&self, file: FileRef) -> Result<(Arc<Job>, Vec<NodeId>), RequestError> {
        for node in self.handle.snapshot().possible_holders(file.id) {
            let answer = self.handle.ask_node(node, Request::Copy(file.id.into())).await;
            if let Ok(Response::Copy(Some(record))) = answer {
                return Ok((record, vec![node]));
            }
        }
        Err(no_such_file())
    }

    /// Whether all nodes are alive that can have the file, as far as this node knows.
    #[doc(hidden)]
    pub fn are_holders_alive(&self, file: FileRef) -> bool {
        let snapshot = self.handle.snapshot();
        let is_alive = |node| snapshot.view.get(&node).is_some_and(|member| member.state == MemberState::Alive);
        snapshot.possible_holders(file.id).into_iter().all(is_alive)
    }

    /// Whether each full-time member has answered that it lacks the file. A member that is down may have stored it meanwhile.
    #[doc(hidden)]
    pub async fn is_surely_missing(&self, file: FileRef) -> bool {
        let snapshot = self.handle.snapshot();
        let members = full_time_members(&snapshot.view);
        let members: Vec<(NodeId, bool)> = members.map(|member| (member.info.node, member.is_live())).collect();
        if members.iter().any(|(_, is_live)| !is_live) {
            return false;
        }
        let answers = stream::iter(members).map(|(node, _)| self.handle.ask_node(node, Request::Copy(file.id.into())));
        let lacks_it = |answer| std::future::ready(matches!(answer, Ok(Response::Copy(None))));
        answers.buffer_unordered(MAX_PARALLEL_LOOKUPS).all(lacks_it).await
    }

    /// Reads a file from `offset` on, in parts of up to 4 MiB.
    ///
    /// # Errors
    /// There is no such file, it is a directory, or no node that has it can be reached.
    pub async fn read(
        &self,
        file: FileRef,
        offset: u64,
    ) -> Result<impl Stream<Item = Result<Bytes, RequestError>> + Send + 'static + use<>, RequestError> {
        let (content, nodes) = self.content(file).await?;
        let (first, pieces) = match content {
            FileContent::Piece(blob) => (Some(self.handle.read_blob(blob, nodes).await?.bytes().clone()), Vec::new()),
            FileContent::Pieces(pieces) => (None, pieces),
            FileContent::Directory(_) => {
                return Err(RequestError::new(ErrorCode::Conflict, "this is a directory, not a file"));
            }
        };
        let this = self.clone();
        let skipped = usize::try_from(offset / PIECE_BYTES as u64).unwrap_or(usize::MAX);
        let skipped = if first.is_some() { 0 } else { skipped };
        let rest = offset - skipped as u64 * PIECE_BYTES as u64;
        let reading = stream::iter(pieces.into_iter().skip(skipped)).map(move |piece| {
            let this = this.clone();
            async move { this.read_piece(piece).await }
        });
        let all = stream::iter(first.map(Ok)).chain(reading.buffered(MAX_PARALLEL_PIECES));
        Ok(all.enumerate().map(move |(at, part)| {
            let begin = if at == 0 { usize::try_from(rest).unwrap_or(usize::MAX) } else { 0 };
            part.map(|bytes| bytes.slice(begin.min(bytes.len())..))
        }))
    }

    async fn read_piece(&self, piece: FileRef) -> Result<Bytes, RequestError> {
        let (content, nodes) = self.content(piece).await?;
        let FileContent::Piece(blob) = content else { return Err(no_such_file()) };
        Ok(self.handle.read_blob(blob, nodes).await?.bytes().clone())
    }

    /// Writes an input file of a job into its directory `dir`. See `files_in` of [`Spec`](flockwork_model::spec::Spec) for
    /// the meaning of `name`.
    async fn write_input(&self, file: FileRef, dir: &Path, name: &str, inputs: &JobInputs) -> Result<(), RequestError> {
        let own_path = name.strip_suffix('/').unwrap_or(name);
        if own_path != TOP {
            check_path("files_in", own_path)
                .map_err(|invalid| RequestError::new(ErrorCode::NotFound, invalid.to_string()))?;
        }
        let path = if own_path == TOP { dir.to_owned() } else { dir.join(own_path) };
        let is_data = inputs.is_data(name);
        let Some(tree) = self.tree(file).await? else {
            inputs.add([own_path])?;
            let input = InputFile { file, path: dir.join(name), mode: usual_mode(file) };
            return inputs.write_files(vec![input], is_data, &|file| self.download(file)).await;
        };
        if name.ends_with('/') {
            inputs.add([own_path])?;
            return self.write_tree(&tree, &path, is_data, inputs).await;
        }
        let mut own = tree
            .select(name)
            .ok_or_else(|| RequestError::new(ErrorCode::NotFound, "the stored directory has no file with this path"))?;
        // A job may change a file that it names. The files of a directory keep their modes.
        if let Some(mode) = own.attributes.modes.get_mut(name) {
            *mode |= 0o200;
        }
        self.write_tree(&own, dir, is_data, inputs).await
    }

    /// Writes a directory. Leaves out the large result and the output of a job: they have absolute names, which must not
    /// leave the directory.
    async fn write_tree(&self, tree: &Tree, dir: &Path, is_data: bool, inputs: &JobInputs) -> Result<(), RequestError> {
        inputs.add_tree(tree, dir)?;
        let files = tree.files.iter().filter(|(name, _)| !name.starts_with('/'));
        let files =
            files.map(|(name, file)| InputFile { file: *file, path: dir.join(name), mode: tree.mode_of(name, *file) });
        inputs.write_files(files.collect(), is_data, &|file| self.download(file)).await
    }

    /// Writes the files that a job, or all tasks of an array, left into `dir`.
    async fn write_left(&self, job: ObjectId, dir: &Path, inputs: &JobInputs) -> Result<(), RequestError> {
        let found = self.look_up(job).await?;
        if !found.record.state().is_terminal() {
            // The owner has seen the end of the job, but this replica has not.
            return Err(RequestError::new(ErrorCode::Unavailable, format!("a replica of job {job} is out of date")));
        }
        if found.record.is_flow() {
            let message = format!("job {job} is a flow, and only its steps have files");
            return Err(RequestError::new(ErrorCode::Conflict, message));
        }
        let (_turn, left) = if found.record.has_tasks() {
            (Some(inputs.uncounted_list.lock().await), self.left_by_array(&found.record).await?)
        } else {
            (None, BTreeSet::from([found.record.file_layers()]))
        };
        let reading = stream::iter(left).map(|layers| self.combined(layers)).buffered(MAX_PARALLEL_FILES);
        let mut directories = std::pin::pin!(reading);
        let (mut all, mut contested) = (Tree::default(), BTreeSet::new());
        // `write_tree` refuses more files. The lists of all tasks together could fill the memory.
        while all.entries() + contested.len() <= MAX_INPUT_FILES
            && let Some((left, _)) = directories.try_next().await?
        {
            all.merge(&left, &mut contested).map_err(|name| {
                let message = format!("several tasks of job {job} have left different files `{name}`");
                RequestError::new(ErrorCode::Conflict, message)
            })?;
        }
        if let Some(link) = contested.first() {
            if all.entries() + contested.len() > MAX_INPUT_FILES {
                let message = format!("the tasks of job {job} have left more than {MAX_INPUT_FILES} files and links");
                return Err(RequestError::new(ErrorCode::Conflict, message));
            }
            warn!(%job, ?link, count = contested.len(), "left out links that differ between tasks");
        }
        self.write_tree(&all, dir, false, inputs).await
    }

    /// Returns the directories that the tasks of an array have left. Equal tasks have left equal directories.
    ///
    /// The retry of an array has only the tasks that did not succeed. The other tasks are those of the arrays before it.
    async fn left_by_array(&self, array: &Job) -> Result<BTreeSet<Vec<FileRef>>, RequestError> {
        let mut left = BTreeMap::new();
        self.add_left_by_tasks(array.id, false, &mut left).await?;
        let mut retried = array.submission.retry_of;
        while let Some(earlier) = retried {
            let found = self.look_up(earlier).await.map_err(|error| RequestError {
                message: format!("array {} repeats some tasks of {earlier}: {}", array.id, error.message),
                ..error
            })?;
            self.add_left_by_tasks(earlier, true, &mut left).await?;
            retried = found.record.submission.retry_of;
        }
        Ok(left.into_values().collect())
    }

    /// Adds the directory of each task whose number is not in `left`.
    async fn add_left_by_tasks(
        &self,
        array: ObjectId,
        only_succeeded: bool,
        left: &mut BTreeMap<u32, Vec<FileRef>>,
    ) -> Result<(), RequestError> {
        let (state, mut after) = (only_succeeded.then_some(JobState::Succeeded), None);
        loop {
            let filter = JobFilter { array: Some(array), state, ..JobFilter::default() };
            let _turn = self.task_list.acquire().await;
            let page = self.handle.list(filter, after, MAX_LIST_RECORDS as u32).await?;
            if !page.missing.is_empty() {
                let message = format!("no node answered for some tasks of the array {array}");
                return Err(RequestError::new(ErrorCode::Unavailable, message));
            }
            after = page.next();
            for task in &page.records {
                left.entry(task.id.task_number()).or_insert_with(|| task.file_layers());
            }
            if after.is_none() {
                return Ok(());
            }
        }
    }

    fn download(&self, file: FileRef) -> Parts {
        let this = self.clone();
        stream::once(async move { this.read(file, 0).await }).try_flatten().boxed()
    }
}

impl FileStore for ClusterFiles {
    fn fetch<'a>(
        &'a self,
        file: FileRef,
        dir: PathBuf,
        name: String,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move { self.for_job(inputs).write_input(file, &dir, &name, inputs).await })
    }

    fn fetch_left<'a>(
        &'a self,
        job: ObjectId,
        dir: PathBuf,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move { self.for_job(inputs).write_left(job, &dir, inputs).await })
    }

    fn for_outputs(&self) -> Option<Arc<dyn FileStore>> {
        let snapshot = self.handle.snapshot();
        let is_part_time = snapshot.placement.is_part_time(snapshot.node);
        is_part_time.then(|| Arc::new(Self { outlasts_absence: true, ..self.clone() }) as Arc<dyn FileStore>)
    }

    fn check_stored_checkpoints(&self) -> Result<(), RequestError> {
        let snapshot = self.handle.snapshot();
        // A member that is down may return, and get the next attempt.
        let mut members = snapshot.view.values().filter(|member| member.state != MemberState::Left);
        let Some(old) = members.find(|member| member.info.feature_level < STORED_CHECKPOINTS_LEVEL) else {
            return Ok(());
        };
        let (name, version) = (&old.info.name, &old.info.version);
        let message = format!("node {name} runs {version}, which does not support large checkpoints: upgrade it first");
        Err(RequestError::new(ErrorCode::Conflict, message))
    }

    fn store(&self, content: FileReader) -> BoxFuture<'_, Result<FileRef, RequestError>> {
        Box::pin(Self::store(self, content))
    }

    fn store_directory(&self, files: BTreeMap<String, FileRef>) -> BoxFuture<'_, Result<FileRef, RequestError>> {
        Box::pin(Self::store_directory(self, files))
    }
}

/// Reads the next piece. It is empty at the end of the content.
async fn read_piece(content: &mut (impl AsyncRead + Unpin)) -> io::Result<Blob> {
    let (mut bytes, mut content) = (Vec::with_capacity(FIRST_READ_BYTES), content.take(PIECE_BYTES as u64));
    // `read_to_end` would double the buffer of a whole piece before it finds the end.
    while bytes.len() < PIECE_BYTES && content.read_buf(&mut bytes).await? > 0 {}
    // Hashing takes about two milliseconds.
    tokio::task::spawn_blocking(move || Blob::new(bytes)).await.map_err(io::Error::other)
}

fn unreadable(error: io::Error) -> RequestError {
    RequestError::new(ErrorCode::Malformed, format!("the content cannot be read: {error}"))
}

/// The error does not name the id of the file. Others can read it in the reason of a job, and could then read the file.
fn no_such_file() -> RequestError {
    RequestError::new(ErrorCode::NotFound, "there is no stored file with this id")
        .with_hint("an upload expires after a day if no job uses it")
}
