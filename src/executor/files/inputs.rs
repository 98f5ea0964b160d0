//! Counts the inputs of one job, and creates its links and empty directories after all files.
//!
//! The node writes with its own rights. No link exists while it writes files or creates directories, so a link cannot lead
//! it to another place.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use super::changes::ContentIds;
use super::kept_trees::TreeReuse;
use super::window::Window;
use crate::caches::files::{CachedFile, FileCache};
use flockwork_model::file::{Attributes, DIRECTORY_MODE, TOP, Tree, count_with_directories};
use flockwork_model::id::ObjectId;
use flockwork_model::notes::Note;
use flockwork_model::pod::PodStart;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::stored::MAX_JOB_PATHS;
use flockwork_model::time::Timestamp;

/// Counts the input files of one job, with their directories, and follows the threads that create them.
#[derive(Debug, Default)]
pub struct JobInputs {
    /// The name of the token with which the job was submitted.
    #[doc(hidden)]
    pub submitted_by: Option<String>,
    /// Only Docker knows the user of a container, so every user gets access to its inputs.
    pub(super) is_container: bool,
    /// The names of the inputs that the job only reads.
    data: BTreeSet<String>,
    /// Whether the job gets hard links to these, instead of copies.
    pub(super) may_link: bool,
    /// `None` if the files are written without a cache.
    pub(super) cache: Option<Arc<FileCache>>,
    /// The cached files to which the job has hard links.
    pub(super) linked: Mutex<Vec<Arc<CachedFile>>>,
    /// The contents of `linked`. A second path with one of them gets a copy, because two paths are two files.
    pub(super) linked_contents: Mutex<BTreeSet<ObjectId>>,
    /// The entries of `data` in which no other input lies.
    pub(super) mountable: BTreeSet<String>,
    pub(super) mounted: Mutex<BTreeMap<PathBuf, Arc<CachedFile>>>,
    /// The job, or the array of the task.
    #[doc(hidden)]
    pub submit: Option<ObjectId>,
    #[doc(hidden)]
    pub submitted_at: Option<Timestamp>,
    /// The field of the spec.
    #[doc(hidden)]
    pub source_groups: Vec<Vec<ObjectId>>,
    /// The bytes that were read from the cluster.
    #[doc(hidden)]
    pub fetched_bytes: Arc<AtomicU64>,
    /// Notes about surprising files of other jobs.
    #[doc(hidden)]
    pub notes: Mutex<Vec<Note>>,
    files: AtomicUsize,
    /// For a job with `sync` or a `tree`: the ids of the written files that the job may change.
    pub(super) contents: Option<Mutex<ContentIds>>,
    /// Present if the job's directory can pass between jobs.
    pub(super) tree: Option<Arc<TreeReuse>>,
    pub(super) threads: TaskTracker,
    pub(super) window: Window<4>,
    /// Allows one list of the files of an array in memory that is not counted yet.
    #[doc(hidden)]
    pub uncounted_list: tokio::sync::Mutex<()>,
    /// The links and directories to create at the end, each with the directory to which its paths refer.
    postponed: Mutex<Vec<(PathBuf, Attributes)>>,
}

impl JobInputs {
    pub(super) fn of(spec: &Spec) -> Self {
        Self {
            submitted_by: spec.submitted_by.clone(),
            source_groups: spec.source_groups.clone(),
            is_container: spec.driver == Driver::Container,
            contents: spec.sync.then(Mutex::default),
            ..Self::default()
        }
    }

    pub(super) fn of_attempt(start: &PodStart, bytes: &Arc<AtomicU64>) -> Self {
        let submit = Some(start.submission.task_of.map_or(start.key.job, |task| task.array));
        let submitted_at = Some(start.submission.submitted_at);
        Self { submit, submitted_at, fetched_bytes: Arc::clone(bytes), ..Self::of(&start.submission.spec) }
    }

    /// Takes the files from a cache, and shares those of [`Spec::data`] if `may_link` is true.
    pub(super) fn with_cache(self, spec: &Spec, cache: Arc<FileCache>, may_link: bool) -> Self {
        let data: BTreeSet<String> = data_names(spec).map(str::to_owned).collect();
        let is_alone = |name: &&String| {
            spec.files_in.keys().chain(spec.files_from.keys()).filter(|path| Path::new(path).starts_with(name)).count()
                == 1
        };
        Self { mountable: data.iter().filter(is_alone).cloned().collect(), data, may_link, cache: Some(cache), ..self }
    }

    pub(super) fn with_tree(self, tree: TreeReuse) -> Self {
        Self { tree: Some(Arc::new(tree)), contents: Some(Mutex::default()), ..self }
    }

    /// Returns the inputs with which a directory of the cache is built. Every user may read it.
    pub(super) fn for_cache(&self) -> Self {
        Self {
            is_container: true,
            may_link: true,
            cache: self.cache.clone(),
            window: self.window.clone(),
            fetched_bytes: Arc::clone(&self.fetched_bytes),
            ..Self::default()
        }
    }

    /// Whether the job only reads the entry of `files_in` with this name.
    #[doc(hidden)]
    pub fn is_data(&self, name: &str) -> bool {
        self.data.contains(name.strip_suffix('/').unwrap_or(name))
    }

    /// Runs `create`, which blocks and uses paths in the work directory. It continues if the caller stops waiting, so the node
    /// waits for its end before another job gets the directory.
    ///
    /// # Errors
    /// The error of `create`.
    pub async fn create<T: Send + 'static>(
        &self,
        create: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.threads.spawn_blocking(create).await?
    }

    /// Counts the files with these relative paths, and the directories in the paths. Call this before
    /// the files are written.
    ///
    /// # Errors
    /// The job has more than two million.
    pub fn add<'a>(&self, paths: impl IntoIterator<Item = &'a str>) -> Result<(), RequestError> {
        let added = count_with_directories(paths);
        if self.files.fetch_add(added, Ordering::Relaxed) + added <= MAX_JOB_PATHS {
            return Ok(());
        }
        let message = format!(
            "files_in and files_from have more than {MAX_JOB_PATHS} files and directories together: store an archive \
             instead"
        );
        Err(RequestError::new(ErrorCode::TooLarge, message))
    }

    /// Counts a directory that is written into `dir`, and notes its links and directories for the end.
    #[doc(hidden)]
    pub fn add_tree(&self, tree: &Tree, dir: &Path) -> Result<(), RequestError> {
        let Attributes { directories, links, .. } = &tree.attributes;
        self.add(tree.paths())?;
        let later = Attributes { directories: directories.clone(), links: links.clone(), ..Attributes::default() };
        self.postponed.lock().push((dir.to_owned(), later));
        Ok(())
    }

    /// The mode that a file gets if it was stored with `mode`.
    pub(super) fn mode_for(&self, mode: u32, is_data: bool) -> u32 {
        let for_all = 0o444 | ((mode & 0o100) / 0o100 * 0o111);
        match (is_data, self.is_container) {
            (true, _) => for_all,
            (false, true) => mode | for_all,
            (false, false) => mode,
        }
    }

    /// Creates the directories and links, and sets the modes of directories. The job's directory `own` keeps its mode.
    pub(super) async fn complete(&self, own: PathBuf) -> Result<(), (PathBuf, io::Error)> {
        if let Some(tree) = self.tree.clone().filter(|tree| tree.has_spare()) {
            self.create(move || tree.remove_spare()).await.map_err(|error| (own.clone(), error))?;
        }
        let (mut directories, mut links) = (BTreeMap::new(), Vec::new());
        for (dir, later) in std::mem::take(&mut *self.postponed.lock()) {
            directories.entry(dir.clone()).or_insert(DIRECTORY_MODE);
            let place = |path: String| if path == TOP { dir.clone() } else { dir.join(path) };
            directories.extend(later.directories.into_iter().map(|(path, mode)| (place(path), mode)));
            links.extend(later.links.into_iter().map(|(path, target)| (place(path), target)));
        }
        directories.remove(&own);
        if directories.is_empty() && links.is_empty() {
            return Ok(());
        }
        let added_bits = if self.is_container { DIRECTORY_MODE } else { 0 };
        let create = move || {
            let failed = |path: &Path, error| (path.to_owned(), error);
            let parents = links.iter().filter_map(|(path, _)| path.parent());
            for path in directories.keys().map(PathBuf::as_path).chain(parents) {
                create_directories(path).map_err(|error| failed(path, error))?;
            }
            for (path, target) in &links {
                symlink(target, path).map_err(|error| failed(path, error))?;
            }
            // A directory may lose the right to be entered, so those below it come first.
            directories.iter().rev().try_for_each(|(path, mode)| {
                fs::set_permissions(path, fs::Permissions::from_mode(mode | added_bits))
                    .map_err(|error| failed(path, error))
            })
        };
        self.create(move || Ok(create())).await.map_err(|error| (own, error))?
    }
}

/// The paths of [`Spec::data`]. The working directory itself must stay writable, also if the line of a task names it.
pub(super) fn data_names(spec: &Spec) -> impl Iterator<Item = &str> {
    let names = spec.data.iter().filter(|name| spec.files_in.contains_key(*name));
    names.map(|name| name.strip_suffix('/').unwrap_or(name)).filter(|name| *name != TOP)
}

/// Creates a file, and the directories above it. Blocks.
pub(super) fn create_file(path: &Path, mode: u32) -> io::Result<fs::File> {
    let file = with_directories(path, || fs::File::options().create_new(true).write(true).open(path))?;
    // The umask of the node must not change the mode.
    file.set_permissions(fs::Permissions::from_mode(mode)).map(|()| file)
}

/// Runs `create`. If the directories above `path` are missing, creates them and runs it again. Blocks.
pub(super) fn with_directories<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            path.parent().map(create_directories).transpose()?;
            create()
        }
        created => created,
    }
}

/// Creates a directory and those above it, with the usual mode.
pub(super) fn create_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.is_dir()).collect();
    let mut is_masked = None;
    for path in missing.into_iter().rev() {
        match fs::DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
            // Another input of the job was faster.
            Err(_) if path.is_dir() => continue,
            created => created?,
        }
        // The umask of the node must not change the mode. Each call walks the whole path, so the first directory decides.
        let has_other_mode =
            || !fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o777 == DIRECTORY_MODE);
        if *is_masked.get_or_insert_with(has_other_mode) {
            fs::set_permissions(path, fs::Permissions::from_mode(DIRECTORY_MODE))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_files_and_their_directories_are_limited() {
        let inputs = JobInputs::default();
        inputs.add(["a/b/1", "a/b/2", "a/c", "d"]).unwrap();
        assert_eq!(inputs.files.load(Ordering::Relaxed), 6, "four files in two directories");
        inputs.add([vec!["x"; MAX_JOB_PATHS - 6].join("/").as_str()]).unwrap();
        assert_eq!(inputs.add(["e"]).unwrap_err().code, ErrorCode::TooLarge);
    }

    #[tokio::test]
    async fn nothing_is_created_through_a_link() {
        let (own, inputs) = (tempfile::tempdir().unwrap(), JobInputs::default());
        let mut tree = Tree::default();
        tree.attributes.links = [("a/up".into(), "..".into()), ("a/up/out".into(), "../..".into())].into();
        inputs.add_tree(&tree, own.path()).unwrap();
        let (path, error) = inputs.complete(own.path().to_owned()).await.unwrap_err();
        assert_eq!((path, error.kind()), (own.path().join("a/up"), io::ErrorKind::AlreadyExists));
        assert!(fs::symlink_metadata(own.path().join("out")).is_err());
    }
}
