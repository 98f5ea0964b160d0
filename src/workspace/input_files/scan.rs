//! Lists the local files, links and directories that one stored directory of `--in` will have.
//!
//! - A link that stays within the sent directory stays a link. Any other link is followed, unless it leads to nothing
//!   or to a directory above it.
//! - All limits are checked here, before the first byte is sent.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, FileType, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flockwork_client::output::error::Failure;
use flockwork_io::index::Index;
use flockwork_model::file::{
    FileContent, MAX_DIRECTORY_FILES, MAX_FILE_BYTES, MODE_BITS, TOP, Tree, check_path, count_with_directories,
    is_within, link_destination,
};
use flockwork_model::stored::{Contents, MAX_JOB_PATHS, MAX_TREE_FILES, needs_packs};
use indicatif::ProgressBar;

use super::ignore_rules::{IgnoreRules, Treatment};
use super::secrets::SecretFilter;
use super::sources::LocalFile;
use super::temporary_names::is_temporary_name;
use super::undecided::Doubt;

/// The listing of a project ends after this many files. It continues beyond the limit to find the largest directories.
pub(super) const MAX_COUNTED_FILES: usize = MAX_TREE_FILES + 200_000;

/// JSON needs at most 6 KiB for a path, and the attributes of a directory may have 4 MiB.
const MAX_UNCHECKED_ATTRIBUTES: usize = 600;

static USER: LazyLock<u32> = LazyLock::new(|| rustix::process::geteuid().as_raw());

/// The local entries of one stored directory, by their paths in it.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) index: Index<LocalFile>,
    /// The local paths of its links.
    link_paths: Vec<PathBuf>,
    /// Pipes, sockets and devices in directories.
    pub(super) left_out: Vec<PathBuf>,
    /// Links that leave the directory, and are replaced by their targets.
    pub(super) followed: Vec<PathBuf>,
    /// Links that leave the directory, and cannot be followed.
    pub(super) unfollowed: Vec<PathBuf>,
    /// The data directories of nodes, which are never sent.
    pub(super) node_dirs: Vec<PathBuf>,
    /// The paths at which the job gets other inputs. They are not listed.
    pub(super) skipped: BTreeSet<String>,
    /// The number of files in the inputs that were listed before this one.
    pub(super) earlier_files: usize,
    /// Present for a project.
    pub(super) rules: Option<IgnoreRules>,
    /// The paths that a project leaves out. Those of directories end with `/`.
    pub(super) ignored: Vec<String>,
    /// The files that a project leaves out because flockwork has written them.
    pub(super) collected: BTreeSet<String>,
    /// The outermost paths that `--sync` sends although Git ignores them.
    pub(super) ignored_by_git: Vec<String>,
    pub(super) secrets: SecretFilter,
    /// Whether hidden entries of the home directory are left out. They are not among `ignored`.
    pub(super) has_home: bool,
    /// The local path that was added first. It names the index of the listing.
    pub(super) first_path: Option<PathBuf>,
    /// Counts the entries of a project.
    pub(super) spinner: Option<ProgressBar>,
}

impl Listing {
    pub(super) fn of_project(rules: IgnoreRules, secrets: SecretFilter) -> Self {
        Self { rules: Some(rules), secrets, ..Self::default() }
    }

    /// Adds the file or directory `path` under `name`. If `path` is a link, it is followed.
    pub(super) fn add(&mut self, name: &str, path: &Path) -> Result<(), Failure> {
        let found = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
        self.first_path.get_or_insert_with(|| path.to_owned());
        self.add_found(name, path, &found, "", &mut Vec::new())
    }

    /// `within` is the path below the directory that links must not leave. `above` identifies the directories that are
    /// being read.
    fn add_found(
        &mut self,
        name: &str,
        path: &Path,
        found: &Metadata,
        within: &str,
        above: &mut Vec<(u64, u64)>,
    ) -> Result<(), Failure> {
        if name != TOP || !found.is_dir() {
            check_path("--in", name).map_err(|invalid| Failure::usage(format!("--in: {}", invalid.message)))?;
        }
        // With `{}`, one line can name a link that is also in the directory of another line.
        self.index.links.remove(name);
        if !found.is_dir() {
            // `within` is empty for the target of a link.
            if let Some(suspicion) = self.rules.as_ref().and_then(|rules| rules.suspicion_of(name, within.is_empty()))
                && !self.secrets.admits(name, found, suspicion)
            {
                self.ignored_by_git.pop_if(|last| last == name);
                return Ok(());
            }
            if found.len() > MAX_FILE_BYTES {
                let (size, most) = (found.len(), MAX_FILE_BYTES >> 30);
                let message = format!("--in: {} has {size} bytes: a file may have {most} GiB", path.display());
                return Err(
                    Failure::usage(message).with_hint("split the file, or let the job read it from a shared disk")
                );
            }
            // In a large directory, the first read finds this error soon enough.
            let is_own_and_readable = found.uid() == *USER && found.mode() & 0o400 != 0;
            if found.is_file() && !is_own_and_readable && self.index.files.len() < MAX_DIRECTORY_FILES {
                fs::File::open(path).map_err(|error| unreadable(path, &error))?;
            }
            self.index.files.insert(name.to_owned(), LocalFile::new(path.to_owned(), found));
            return self.check_count(path);
        }
        if above.contains(&identity(found)) {
            return Err(Failure::usage(format!("--in: a link leads to {}, which contains itself", path.display())));
        }
        // The directory is closed before the next one is opened.
        let with_type = |entry: fs::DirEntry| (entry.file_name(), entry.file_type().ok());
        let entries = fs::read_dir(path).and_then(|entries| entries.map(|entry| entry.map(with_type)).collect());
        let (entries, types): (Vec<OsString>, Vec<Option<FileType>>) =
            entries.map_err(|error| unreadable(path, &error))?;
        if is_directory_of_node(&entries) {
            if above.is_empty() {
                let message = format!("--in: {} is the data directory of a node, with its private key", path.display());
                return Err(Failure::usage(message).with_hint("send another directory"));
            }
            self.node_dirs.push(path.to_owned());
            return Ok(());
        }
        self.rules.as_mut().map(|rules| rules.enter(name)).transpose()?;
        self.index.directories.insert(name.to_owned(), found.mode());
        above.push(identity(found));
        for (entry, kind) in entries.into_iter().zip(types).filter(|(entry, _)| !is_temporary_name(entry)) {
            let path = path.join(&entry);
            let name = joined(name, &entry.to_string_lossy());
            if self.leaves_out(&name, &path, kind) {
                continue;
            }
            let entry = entry.to_str().ok_or_else(|| {
                Failure::usage(format!("--in: the name of {path:?} is not UTF-8")).with_hint("rename it")
            })?;
            let added = self.add_entry(&name, &path, &joined(within, entry), above);
            // Another program may have deleted its temporary file since the directory was read.
            if added.is_err() && !path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                return added;
            }
        }
        self.rules.iter_mut().for_each(IgnoreRules::leave);
        above.pop();
        self.check_count(path)
    }

    /// Whether an entry of a directory is not listed.
    fn leaves_out(&mut self, name: &str, path: &Path, kind: Option<FileType>) -> bool {
        if self.skipped.contains(name) || self.file_count() >= MAX_COUNTED_FILES {
            return true;
        }
        let Some(rules) = &mut self.rules else { return false };
        // The type from the directory saves two system calls for each file.
        let may_be_link = kind.is_none_or(|kind| kind.is_symlink());
        let is_dir = if may_be_link { path.is_dir() } else { kind.is_some_and(|kind| kind.is_dir()) };
        rules.handle_entry(name, is_dir);
        let shown = || format!("{name}{}", if is_dir { "/" } else { "" });
        let is_ignored = match rules.treatment_of(name, is_dir, may_be_link) {
            Treatment::Ask(doubt) => {
                self.secrets.undecided.add(shown(), doubt);
                return true;
            }
            Treatment::LeaveOut => true,
            Treatment::Send => false,
        };
        if is_ignored && rules.is_hidden_in_home(name) {
            self.has_home = true;
            return true;
        }
        self.ignored.extend(is_ignored.then(shown));
        self.collected.extend((is_ignored && rules.is_collected(name)).then(|| name.to_owned()));
        self.ignored_by_git.extend((!is_ignored && rules.overrides_git(name, is_dir)).then(|| name.to_owned()));
        self.spinner.iter().for_each(|spinner| spinner.inc(1));
        is_ignored
    }

    /// Leaves out the directories without a file or link. Each then stands for all that was left out of it.
    pub(super) fn drop_empty_directories(&mut self) {
        fn parents(path: &str) -> impl Iterator<Item = &str> {
            path.match_indices('/').map(|(at, _)| &path[..at])
        }
        let leaves = self.index.files.keys().chain(self.index.links.keys());
        let used: BTreeSet<&str> = leaves.flat_map(|path| parents(path)).collect();
        let empty = self.index.directories.extract_if(.., |name, _| !used.contains(name.as_str()));
        // The job's directory has a mode of its own, so the top one is left out too.
        let mut empty: BTreeSet<String> = empty.map(|(name, _)| name).filter(|name| name != TOP).collect();
        for dir in self.skipped.iter().flat_map(|path| parents(path)) {
            empty.remove(dir);
        }
        self.ignored.extend(empty.iter().map(|name| format!("{name}/")));
        self.ignored
            .retain(|name| !name.trim_end_matches('/').rsplit_once('/').is_some_and(|(dir, _)| is_within(dir, &empty)));
    }

    /// Adds the files and links of another listing as the directory `dir`.
    pub(super) fn add_below(&mut self, dir: &str, other: Self) {
        self.index.files.extend(other.index.files.into_iter().map(|(name, file)| (joined(dir, &name), file)));
        self.index.links.extend(other.index.links.into_iter().map(|(name, target)| (joined(dir, &name), target)));
    }

    /// A directory stays while it has an entry.
    pub(super) fn remove(&mut self, is_removed: impl Fn(&str) -> bool) {
        self.index.retain(|name| !is_removed(name));
    }

    /// Whether the job finds something at this path, perhaps through a link.
    pub(super) fn has(&self, path: &str) -> bool {
        self.index.files.contains_key(path) || self.index.links.keys().any(|link| Path::new(path).starts_with(link))
    }

    /// The files and links on this machine, including the collected ones.
    pub(super) fn local_paths(&self) -> impl Iterator<Item = &Path> {
        let listed = self.index.files.values().map(|file| &file.path).chain(&self.link_paths);
        listed.map(PathBuf::as_path).chain(self.collected.iter().map(Path::new))
    }

    /// The links of a project that work here, and lead into a path that is left out.
    pub(super) fn links_to_ignored(&self) -> Vec<&String> {
        let ignored: BTreeSet<String> = self.ignored.iter().map(|path| path.trim_end_matches('/').to_owned()).collect();
        let is_cut = |(link, target): &(&String, &String)| {
            link_destination(link, target).is_some_and(|path| is_within(&path, &ignored)) && Path::new(link).exists()
        };
        self.index.links.iter().filter(is_cut).map(|(link, _)| link).collect()
    }

    /// The number of files and links.
    pub(super) fn file_count(&self) -> usize {
        self.index.files.len() + self.index.links.len()
    }

    fn add_entry(&mut self, name: &str, path: &Path, within: &str, above: &mut Vec<(u64, u64)>) -> Result<(), Failure> {
        let found = fs::symlink_metadata(path).map_err(|error| unreadable(path, &error))?;
        if found.is_file() || found.is_dir() {
            return self.add_found(name, path, &found, within, above);
        }
        if !found.is_symlink() {
            self.left_out.push(path.to_owned());
            return Ok(());
        }
        let target = fs::read_link(path).map_err(|error| unreadable(path, &error))?;
        if let Some(target) = target.to_str().filter(|target| link_destination(within, target).is_some()) {
            if !self.index.files.contains_key(name) && !self.index.directories.contains_key(name) {
                self.index.links.insert(name.to_owned(), target.to_owned());
                self.link_paths.push(path.to_owned());
            }
            return self.check_count(path);
        }
        self.follow(name, path, above)
    }

    /// Adds the target of a link that leaves its directory.
    fn follow(&mut self, name: &str, link: &Path, above: &mut Vec<(u64, u64)>) -> Result<(), Failure> {
        let contains_link = || Some(fs::canonicalize(link.parent()?).ok()?.starts_with(fs::canonicalize(link).ok()?));
        match fs::metadata(link) {
            Ok(found) if !found.is_file() && !found.is_dir() => self.left_out.push(link.to_owned()),
            Ok(found) if contains_link() == Some(false) && !above.contains(&identity(&found)) => {
                if self.rules.as_ref().is_some_and(|rules| rules.asks_about_link(name, found.is_dir())) {
                    self.secrets.undecided.add(name.to_owned(), Doubt::Link);
                    return Ok(());
                }
                self.followed.push(link.to_owned());
                self.add_found(name, link, &found, "", above)?;
            }
            Ok(_) | Err(_) => self.unfollowed.push(link.to_owned()),
        }
        Ok(())
    }

    fn check_count(&self, at: &Path) -> Result<(), Failure> {
        if self.earlier_files + self.file_count() > MAX_JOB_PATHS {
            return Err(too_large(&format!(
                "all inputs together have more than {MAX_JOB_PATHS} files, at {}",
                at.display()
            )));
        }
        let too_many = match (self.file_count(), self.index.directories.len()) {
            (files, _) if files > MAX_TREE_FILES && self.rules.is_none() => format!("{MAX_TREE_FILES} files"),
            (_, directories) if directories > MAX_TREE_FILES => format!("{MAX_TREE_FILES} directories"),
            _ => return Ok(()),
        };
        Err(too_large(&format!("one --in has more than {too_many}, at {}", at.display())))
    }

    /// Checks the limits of a node for the whole directory.
    pub(super) fn check_size(&self) -> Result<(), Failure> {
        // Only links can be invalid, and so few entries are within the limits, however long their paths are.
        let is_small = self.index.links.is_empty()
            && self.index.directories.len() + self.unusual_modes() <= MAX_UNCHECKED_ATTRIBUTES;
        if is_small || needs_packs(self.index.files.keys()) {
            return Ok(());
        }
        let outline = Contents::from(self.outline());
        let encoded = if outline.needs_shards() { Ok(Vec::new()) } else { outline.tree.attributes.encode() };
        encoded
            .map(drop)
            .map_err(|invalid| Failure::usage(format!("--in: links, directories and modes: {}", invalid.message)))
    }

    fn unusual_modes(&self) -> usize {
        self.index.files.values().filter(|file| ![0o644, 0o755].contains(&(file.mode & MODE_BITS))).count()
    }

    /// Returns the directory with its paths and modes, but with no contents.
    pub(super) fn outline(&self) -> Tree {
        let (mut tree, no_content) = (Tree::default(), FileContent::Pieces(Vec::new()).reference());
        for (name, upload) in &self.index.files {
            tree.add_file(name.clone(), no_content, upload.mode);
        }
        self.complete(&mut tree);
        tree
    }

    /// Adds the links and directories to a tree that has all files.
    pub(super) fn complete(&self, tree: &mut Tree) {
        tree.attributes.links = self.index.links.clone();
        tree.add_directories(self.index.directories.clone());
    }

    /// The number of files, links and directories.
    pub(super) fn count(&self) -> usize {
        count_with_directories(self.index.paths().map(String::as_str).filter(|path| *path != TOP))
    }
}

/// The device and inode, which are equal for all paths of one file.
pub(super) fn identity(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

/// A node with `--insecure` has no key, but its database has the secrets of all jobs.
fn is_directory_of_node(entries: &[OsString]) -> bool {
    let has = |name: &str| entries.iter().any(|entry| entry == name);
    has("node.db") && (has("node-key") || has("blobs"))
}

fn joined(dir: &str, name: &str) -> String {
    if dir.is_empty() || dir == TOP { name.to_owned() } else { [dir, "/", name].concat() }
}

pub(super) fn too_large(message: &str) -> Failure {
    Failure::usage(message).with_hint("send an archive, and unpack it in the job")
}

pub(super) fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("--in: cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn list(path: &Path) -> Result<Listing, String> {
        let mut listing = Listing::default();
        listing.add(TOP, path).map(|()| listing).map_err(|failure| failure.message)
    }

    #[test]
    fn links_that_leave_the_directory_are_followed_or_named() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("sent/empty")).and_then(|()| fs::create_dir(at("store"))).unwrap();
        fs::write(at("store/a"), "data").unwrap();
        for (target, link) in [("../store", "sent/all"), ("all/a", "sent/inner"), ("../store/a", "store/again")] {
            symlink(target, at(link)).unwrap();
        }
        let tree = list(&at("sent")).unwrap().outline();
        assert_eq!(tree.files.keys().collect::<Vec<_>>(), ["all/a", "all/again"]);
        assert_eq!(tree.attributes.links, [("inner".to_owned(), "all/a".to_owned())].into());
        assert!(tree.attributes.directories.contains_key("empty"));
        for target in ["../none", ".."] {
            symlink(target, at("sent/wrong")).unwrap();
            let listing = list(&at("sent")).unwrap();
            assert_eq!((listing.outline(), listing.unfollowed), (tree.clone(), vec![at("sent/wrong")]));
            fs::remove_file(at("sent/wrong")).unwrap();
        }
    }

    #[test]
    fn limits_are_checked_while_files_are_listed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut listing = Listing::default();
        file.as_file().set_len(MAX_FILE_BYTES + 1).unwrap();
        assert!(listing.add("large", file.path()).unwrap_err().message.contains("may have 64 GiB"));
        file.as_file().set_len(MAX_FILE_BYTES).unwrap();
        let mut third = Listing { earlier_files: MAX_JOB_PATHS, ..Listing::default() };
        assert!(third.add("more", file.path()).unwrap_err().message.contains("more than 2000000 files"));
        listing.index.links = (0..MAX_TREE_FILES).map(|number| (format!("{number:07}"), String::new())).collect();
        assert!(listing.add("more", file.path()).unwrap_err().message.contains("more than 1000000 files"));
    }
}
