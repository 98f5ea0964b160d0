//! Writes stored files and directories into the directory of a job. A large directory is read shard by shard.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::SystemTime;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::ClusterFiles;
use super::directories::Directory;
use crate::work::{WorkReader, collect_in_background};
use flockwork_executor::{InputFile, JobInputs, Parts};
use flockwork_io::log::warn;
use flockwork_model::array::Row;
use flockwork_model::array::group::source_group;
use flockwork_model::file::{FileRef, TOP, check_path, listed, usual_mode};
use flockwork_model::file_layers::FileLayers;
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::{Contents, MAX_JOB_PATHS, TimeOrder};
use flockwork_model::work::{Fact, Reach};

/// The number of directories of tasks that are read at the same time.
const MAX_PARALLEL_FILES: usize = 8;
/// A directory of `data` with so many entries is built once. A smaller one is linked for each job in a few milliseconds.
const MIN_SHARED_ENTRIES: usize = 256;
/// The leftovers of at most so many tasks are read for a note, because each delays the start of the reader.
const MAX_CHECKED_LEFTOVERS: usize = 64;

/// The rank of the newest file of a directory, and the modification time that it gets.
#[derive(Debug, Clone, Copy)]
struct Newest(i64, SystemTime);

impl Newest {
    fn among(ranks: impl Iterator<Item = i64>) -> Self {
        // File systems take their times from a clock that can be a tick behind.
        Self(ranks.max().unwrap_or_default(), SystemTime::now() - Duration::from_secs(1))
    }

    fn of(contents: &Contents) -> Self {
        Self::among(contents.times.values().copied())
    }
}

impl ClusterFiles {
    /// Writes an input file of a job into its directory `dir`. See `files_in` of [`Spec`](flockwork_model::spec::Spec) for
    /// the meaning of `name`.
    pub(super) async fn write_input(
        &self,
        file: FileRef,
        dir: &Path,
        name: &str,
        inputs: &JobInputs,
    ) -> Result<(), RequestError> {
        let own_path = name.strip_suffix('/').unwrap_or(name);
        if own_path != TOP {
            check_path("files_in", own_path)
                .map_err(|invalid| RequestError::new(ErrorCode::NotFound, invalid.to_string()))?;
        }
        let path = if own_path == TOP { dir.to_owned() } else { dir.join(own_path) };
        let is_data = inputs.is_data(name);
        let Some(directory) = self.directory(file, inputs.submit.filter(|_| !is_data)).await? else {
            inputs.add([own_path])?;
            let input = InputFile { file, path: dir.join(name), mode: usual_mode(file), modified: None, place: None };
            return inputs.write_files(vec![input], is_data, &|file| self.download(file, inputs)).await;
        };
        if name.ends_with('/') {
            inputs.add([own_path])?;
            if !is_data || !directory.has_entries(MIN_SHARED_ENTRIES) {
                return self.write_directory(&directory, &path, is_data, inputs).await;
            }
            return inputs
                .share_tree(file, own_path, &path, &|inputs, path| {
                    let (this, directory) = (self.clone(), directory.clone());
                    Box::pin(async move { this.write_directory(&directory, path, true, inputs).await })
                })
                .await;
        }
        let mut own = self
            .select(&directory, name)
            .await?
            .ok_or_else(|| RequestError::new(ErrorCode::NotFound, "the stored directory has no file with this path"))?;
        // A job may change a file that it names. The files of a directory keep their modes.
        if let Some(mode) = own.tree.attributes.modes.get_mut(name) {
            *mode |= 0o200;
        }
        self.write_tree(&own, dir, is_data, Newest::of(&own), inputs).await
    }

    async fn write_directory(
        &self,
        directory: &Directory,
        dir: &Path,
        is_data: bool,
        inputs: &JobInputs,
    ) -> Result<(), RequestError> {
        if let Directory::Listed(contents) = directory {
            return self.write_tree(contents, dir, is_data, Newest::of(contents), inputs).await;
        }
        let mut ranks = directory.ranks().into_iter();
        let newest = Newest::among(ranks.clone());
        let writing = self.read_shards(directory).map_ok(move |mut shard| {
            shard.set_times(&mut ranks);
            async move { self.write_tree(&shard, dir, is_data, newest, inputs).await }
        });
        writing.try_buffer_unordered(2).try_collect().await
    }

    /// Writes a directory. Leaves out the large result and the output of a job: they have absolute names, which must not
    /// leave the directory.
    async fn write_tree(
        &self,
        contents: &Contents,
        dir: &Path,
        is_data: bool,
        newest: Newest,
        inputs: &JobInputs,
    ) -> Result<(), RequestError> {
        inputs.add_tree(&contents.tree, dir)?;
        self.write_counted_tree(contents, dir, is_data, newest, inputs).await
    }

    async fn write_counted_tree(
        &self,
        contents: &Contents,
        dir: &Path,
        is_data: bool,
        newest: Newest,
        inputs: &JobInputs,
    ) -> Result<(), RequestError> {
        let files = contents.named_files().map(|(name, file)| InputFile {
            file: *file,
            path: dir.join(name),
            mode: contents.tree.mode_of(name, *file),
            modified: contents.times.get(name).map(|rank| TimeOrder::time_of(*rank, newest.0, newest.1)),
            place: contents.places.get(&file.id).copied(),
        });
        let files = files.collect();
        inputs.write_files(files, is_data, &|file| self.download(file, inputs)).await
    }

    /// Writes the files that a job, or all tasks of an array, left into `dir`.
    pub(super) async fn write_left(&self, job: ObjectId, dir: &Path, inputs: &JobInputs) -> Result<(), RequestError> {
        let found = self.look_up_source(job).await?;
        if !found.record.state().is_terminal() {
            // The owner has seen the end of the job, but this replica has not.
            return Err(RequestError::new(ErrorCode::Unavailable, format!("a replica of job {job} is out of date")));
        }
        if found.record.is_flow() {
            let message = format!("job {job} is a flow, and only its steps have files");
            return Err(RequestError::new(ErrorCode::Conflict, message));
        }
        let (turn, left) = if found.record.has_tasks() {
            let turn = inputs.uncounted_list.lock().await;
            let mut reader = WorkReader::new(&self.handle);
            let mut left = self.left_by_array(&mut reader, &found.record, inputs).await?;
            for array in &source_group(&inputs.source_groups, &job)[1..] {
                left.extend(self.left_by_array(&mut reader, &self.look_up_source(*array).await?.record, inputs).await?);
            }
            reader.check_complete()?;
            (Some(turn), left)
        } else {
            if found.record.is_incomplete() {
                inputs.notes.lock().push(note_of_incomplete_source(&found.record.shown_id()));
            }
            (None, BTreeMap::from([(0, found.record.left_files())]))
        };
        if let Some((task, paths)) = self.first_omission(&left).await {
            let source = if found.record.has_tasks() { format!("{job}.{task}") } else { found.record.shown_id() };
            inputs.notes.lock().extend(Note::about(NoteKind::IncompleteInput, &paths, |paths| {
                format!(
                    "its input lacks {paths}, which an interrupted attempt of {source} wrote after its last checkpoint"
                )
            }));
        }
        let left: BTreeMap<u32, Vec<FileRef>> =
            left.into_iter().map(|(task, layers)| (task, layers.stacked())).collect();
        // Equal tasks have left equal directories.
        let distinct: BTreeSet<_> = left.values().map(|layers| (None, layers.clone())).collect();
        let (spec, mut merged) = (found.record.spec(), self.merge_left(distinct).await?);
        // The results of a table's rows are separate ones, also if all are equal.
        let is_table = spec.array.as_ref().and_then(|array| Row::parse(array.lines.first()?)).is_some();
        let has_each = |files: &Contents| spec.files_out.iter().all(|name| files.tree.files.contains_key(name));
        if let [first, second, ..] = Vec::from_iter(left.values())[..]
            && is_table
            && !spec.sync
            && has_each(&self.combined(first.clone()).await?.0)
            && has_each(&self.combined(second.clone()).await?.0)
        {
            merged = None;
        }
        if merged.is_none() {
            merged = self.merge_left(left.into_iter().map(|(task, layers)| (Some(task), layers)).collect()).await?;
        }
        let (all, contested) =
            merged.ok_or_else(|| RequestError::new(ErrorCode::Internal, "two tasks have one directory"))?;
        if let Some(link) = contested.first() {
            if all.tree.entries() + contested.len() > MAX_JOB_PATHS {
                let message = format!("the tasks of job {job} have left more than {MAX_JOB_PATHS} files and links");
                return Err(RequestError::new(ErrorCode::Conflict, message));
            }
            warn!(%job, ?link, count = contested.len(), "left out links that differ between tasks");
        }
        inputs.add_tree(&all.tree, dir)?;
        drop(turn);
        self.write_counted_tree(&all, dir, false, Newest::of(&all), inputs).await?;
        collect_in_background(&self.handle, found.record, |_| true);
        Ok(())
    }

    /// Returns a task, and the paths that only an interrupted attempt of it has. A read that fails only costs the note.
    async fn first_omission(&self, left: &BTreeMap<u32, FileLayers>) -> Option<(u32, Vec<String>)> {
        let mut omitted = Vec::new();
        for (task, layers) in left {
            omitted.extend(layers.leftovers.iter().filter(|left| !left.fills_gaps).map(|left| (*task, left.directory)));
        }
        omitted.truncate(MAX_CHECKED_LEFTOVERS);
        for (task, directory) in omitted {
            let Ok(Some(written)) = self.contents(directory).await else { continue };
            let (counted, _) = self.combined(left[&task].stacked()).await.ok()?;
            let lacking = written.named_files().filter(|(path, _)| !counted.tree.files.contains_key(*path));
            let paths: Vec<String> = lacking.map(|(path, _)| path.to_owned()).collect();
            if !paths.is_empty() {
                return Some((task, paths));
            }
        }
        None
    }

    /// Merges directories, each below its number if it has one. Also returns the links that differ. `None` if two files differ.
    async fn merge_left(
        &self,
        left: BTreeSet<(Option<u32>, Vec<FileRef>)>,
    ) -> Result<Option<(Contents, BTreeSet<String>)>, RequestError> {
        let reading = stream::iter(left).map(|(task, layers)| async move {
            let (contents, _) = self.combined(layers).await?;
            Ok::<_, RequestError>((task, contents))
        });
        let mut directories = std::pin::pin!(reading.buffered(MAX_PARALLEL_FILES));
        let (mut all, mut contested) = (Contents::default(), BTreeSet::new());
        // `add_tree` refuses more files. The lists of all tasks together could fill the memory.
        while all.tree.entries() + contested.len() <= MAX_JOB_PATHS
            && let Some((task, left)) = directories.try_next().await?
        {
            let moved = task.map(|task| left.moved_below(&task.to_string()));
            if all.merge(moved.as_ref().unwrap_or(&left), &mut contested).is_err() {
                return Ok(None);
            }
        }
        Ok(Some((all, contested)))
    }

    /// Returns the directories of the runs that count for the tasks of an array, or of all runs of a schedule, by number.
    async fn left_by_array(
        &self,
        reader: &mut WorkReader,
        array: &Job,
        inputs: &JobInputs,
    ) -> Result<BTreeMap<u32, FileLayers>, RequestError> {
        let _turn = self.task_list.acquire().await;
        let mut of_tasks = BTreeMap::new();
        let mut incomplete = BTreeSet::new();
        let mut remember = |task: &Job| {
            of_tasks.insert(task.id, task.left_files());
            if task.is_incomplete() {
                incomplete.insert(task.id);
            }
        };
        // Each row with its number, and the id and the state of the job that the reader names.
        let mut rows = Vec::new();
        if array.spec().schedule.is_some() {
            let mut runs = Vec::new();
            let mut note = |run: &Job| {
                remember(run);
                runs.push(Fact::of(run, None));
            };
            reader.for_each_task(array.id, &mut note).await?;
            runs.sort_by_key(|run| run.id);
            for run in runs {
                let Fact { id, state, .. } = run;
                rows.extend(reader.row_of_run(run).await?.map(|row| (row, id.task_number(), id, state)));
            }
        } else {
            let work = reader.with_tasks(array, Reach::Retries, &mut remember).await?;
            if let Some(earlier) = work.expired_source() {
                let message = format!("array {} repeats some tasks of {earlier}, which has expired", array.id);
                return Err(RequestError::new(ErrorCode::NotFound, message));
            }
            // The rows may have the files of other arrays, which a second success can replace too.
            for other in work.arrays().into_iter().filter(|other| *other != array.id) {
                self.look_up_source(other).await?;
            }
            for row in work.rows() {
                let Some(number) = row.number else { continue };
                rows.push((row, number, array.id, array.state()));
            }
        }
        let mut left = BTreeMap::new();
        let mut has_incomplete_task = false;
        let mut redone: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for (row, number, named, state) in rows {
            let run = row.for_reader(named, state);
            if !run.is_stored {
                continue;
            }
            if row.is_redone(named) {
                let which = if run.member == named { "files whose redo was removed" } else { "the files of a redo" };
                redone.entry(which).or_default().push(number);
            }
            let layers = match of_tasks.remove(&run.job) {
                Some(layers) => layers,
                None => self.look_up_source(run.job).await?.record.left_files(),
            };
            left.insert(number, layers);
            has_incomplete_task |= incomplete.contains(&run.job);
        }
        if has_incomplete_task {
            inputs.notes.lock().push(note_of_incomplete_source(&array.shown_id()));
        }
        for (which, numbers) in redone {
            let numbers = listed(numbers.iter().map(u32::to_string), numbers.len()).unwrap_or_default();
            let text = format!("it got {which} for these tasks of {}: {numbers}", array.id);
            inputs.notes.lock().push(Note::new(NoteKind::RedoneInput, text));
        }
        Ok(left)
    }

    fn download(&self, file: FileRef, inputs: &JobInputs) -> Parts {
        let (this, bytes) = (self.clone(), Arc::clone(&inputs.fetched_bytes));
        let parts = stream::once(async move { this.read(file, 0).await }).try_flatten();
        parts.inspect_ok(move |part| _ = bytes.fetch_add(part.len() as u64, Ordering::Relaxed)).boxed()
    }
}

/// Makes the result of a job incomplete, because it has read one that is.
fn note_of_incomplete_source(source: &str) -> Note {
    let text = format!("its input is the incomplete result of {source}: `flockwork job {source}` says what is missing");
    Note::new(NoteKind::IncompleteInput, text)
}
