//! Remembers for each project which of its files flockwork has written, so that `--project` leaves them out.
//!
//! Results that arrive in the project's directory would otherwise change the project, and `--cache` would run all tasks
//! again. A file counts only if:
//!
//! - its directory was sent as a project before,
//! - flockwork has created the file, and not replaced one of the user, and
//! - nobody has changed it since.
//!
//! The notes are in `projects` of the state directory. Without them, a project only has more files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_client::settings::state::user_folder;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::private::{self, Access};
use flockwork_model::file::FileRef;

/// The size of a file, and the time of its last change in seconds and nanoseconds.
type Stamp = (u64, i64, i64);

/// The state directory of the user.
pub(super) fn state_dir() -> Option<PathBuf> {
    user_folder("XDG_STATE_HOME", ".local/state")
}

/// The path for notes of this kind about the current directory.
pub fn notes_file(kind: &str) -> Option<PathBuf> {
    Notes::of(&std::env::current_dir().ok()?)?.file(kind).ok()
}

/// The notes about one project.
#[derive(Debug)]
pub(super) struct Notes {
    root: PathBuf,
    /// The path of the notes, without its extension.
    stem: PathBuf,
}

impl Notes {
    /// `root` is the real path of the project. Returns `None` if the user has no state directory.
    pub(super) fn of(root: &Path) -> Option<Self> {
        let name = blake3::hash(root.as_os_str().as_bytes()).to_hex();
        Some(Self { root: root.to_owned(), stem: state_dir()?.join("projects").join(&name[..32]) })
    }

    /// The paths that the options of the last submit have taken out of the project, such as its table.
    pub(super) fn taken_out(&self) -> BTreeSet<String> {
        let json = fs::read(self.stem.with_extension("sent")).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Returns the path for notes of this kind, and creates the directories above it.
    pub(super) fn file(&self, kind: &str) -> io::Result<PathBuf> {
        for dir in self.stem.ancestors().skip(1).take(2).collect::<Vec<_>>().into_iter().rev() {
            private::create_dir(dir, Access::Owner)?;
        }
        Ok(self.stem.with_extension(kind))
    }

    /// Notes that the project was sent without these paths.
    pub(super) fn note_submit(&self, taken_out: &BTreeSet<String>) -> io::Result<()> {
        let (file, json) = (self.file("sent")?, serde_json::to_vec(taken_out)?);
        if fs::read(&file).is_ok_and(|saved| saved == json) { Ok(()) } else { private::replace(&file, &json) }
    }

    /// Notes the files of a submit with `--cache`, and returns those of the one before.
    pub(super) fn replace_cached(&self, files: &BTreeMap<String, FileRef>) -> Option<BTreeMap<String, FileRef>> {
        let (path, json) = (self.file("cached").ok()?, serde_json::to_vec(files).ok()?);
        let earlier = fs::read(&path).unwrap_or_default();
        if earlier != json {
            private::replace(&path, &json).ok()?;
        }
        serde_json::from_slice(&earlier).ok()
    }

    /// The files that are still as flockwork wrote them.
    pub(super) fn written(&self) -> BTreeMap<String, Stamp> {
        let lines = fs::read_to_string(self.stem.with_extension("written")).unwrap_or_default();
        let noted = lines.lines().filter_map(|line| serde_json::from_str::<(String, Stamp)>(line).ok());
        noted.filter(|(name, stamp)| stamp_of(&self.root.join(name)) == Some(*stamp)).collect()
    }

    /// Adds files, and forgets those that have changed. Several commands may do this at the same time.
    fn add_written(&self, names: &[String]) -> io::Result<()> {
        let file = private::file_options().create(true).append(true).open(self.stem.with_extension("written"))?;
        let mut file = LockedFile::lock(file)?;
        let mut all = self.written();
        all.extend(names.iter().filter_map(|name| Some((name.clone(), stamp_of(&self.root.join(name))?))));
        let mut lines = Vec::new();
        for entry in all {
            serde_json::to_writer(&mut lines, &entry)?;
            lines.push(b'\n');
        }
        file.set_len(0)?;
        file.write_all(&lines)
    }
}

fn stamp_of(path: &Path) -> Option<Stamp> {
    let found = fs::symlink_metadata(path).ok()?;
    Some((found.len(), found.mtime(), found.mtime_nsec()))
}

/// Returns the absolute path without links in its directories. The end of the path need not exist.
pub(super) fn real_path(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let real = |dir: &Path| Some(fs::canonicalize(dir).ok()?.join(path.strip_prefix(dir).ok()?));
    if path.file_name().is_none() { fs::canonicalize(&path).ok() } else { path.ancestors().skip(1).find_map(real) }
}

/// The regular file to which this process writes with a descriptor, such as 1 for standard output.
pub fn redirected_to(descriptor: u8) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{descriptor}")).ok().filter(|path| path.is_absolute() && path.is_file())
}

/// Files that a command is about to write. When this value is dropped, the projects that contain them get a note.
#[derive(Debug, Default)]
#[must_use = "the files are noted when this value is dropped"]
pub struct Written(
    /// By each directory above the files. `None` if it is no project.
    BTreeMap<PathBuf, Option<WrittenInProject>>,
);

#[derive(Debug)]
struct WrittenInProject {
    notes: Notes,
    /// The files of earlier commands.
    earlier: BTreeMap<String, Stamp>,
    names: Vec<String>,
}

impl WrittenInProject {
    fn at(dir: &Path) -> Option<Self> {
        let notes = Notes::of(dir).filter(|notes| notes.stem.with_extension("sent").exists())?;
        Some(Self { earlier: notes.written(), notes, names: Vec::new() })
    }
}

impl Written {
    /// The file to which the shell has redirected standard output, if there is one.
    pub fn to_stdout() -> Self {
        let mut written = Self::default();
        written.add_paths(redirected_to(1), true);
        written
    }

    /// Call this before the files are written.
    pub fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.add_paths(paths, false);
    }

    /// With `are_emptied`, the files that exist have nothing of the user any more.
    fn add_paths(&mut self, paths: impl IntoIterator<Item = PathBuf>, are_emptied: bool) {
        for path in paths.into_iter().filter_map(|path| real_path(&path)) {
            for dir in path.ancestors().skip(1) {
                if let Some(project) = self.0.entry(dir.to_owned()).or_insert_with(|| WrittenInProject::at(dir))
                    && let Some(name) = path.strip_prefix(dir).ok().and_then(Path::to_str)
                    && (are_emptied || project.earlier.contains_key(name) || stamp_of(&path).is_none())
                {
                    project.names.push(name.to_owned());
                }
            }
        }
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        for project in self.0.values().flatten() {
            // The next submit names the files that it sends.
            let _ = project.notes.add_written(&project.names);
        }
    }
}
