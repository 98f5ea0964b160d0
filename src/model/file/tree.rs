//! Describes a whole directory for jobs and clients: its files, links, empty directories and modes.
//!
//! - A stored directory lists only files. Its other [`Attributes`] are one more stored file, [`ATTRIBUTES_FILE`].
//! - A directory with only usual files has no such file. So it has the same id in all versions.
//! - No link leads out of its directory: see [`link_destination`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::{
    ATTRIBUTES_FILE, FileContent, FileRef, MAX_INPUT_FILES, MAX_PATH_BYTES, PIECE_BYTES, TOP, check_path, is_within,
};
use crate::blob::Blob;
use crate::invalid_field::InvalidField;

/// The bits of a mode that are stored. Setuid, setgid and the sticky bit are left out.
pub const MODE_BITS: u32 = 0o777;

/// The mode of a directory or an executable file for which no mode is stored.
pub const DIRECTORY_MODE: u32 = 0o755;

/// The mode of any other file for which no mode is stored.
const FILE_MODE: u32 = 0o644;

/// The parts of a directory besides the contents of its files. All keys are paths in the directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Attributes {
    /// The mode of each directory that has no file, or another mode than 755 (493). `.` is the top directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<String, u32>,
    /// The target of each symbolic link. Targets are relative, and stay within the top directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// The mode of each file that has another one than 644 (420), or than 755 (493) if it is executable.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub modes: BTreeMap<String, u32>,
}

impl Attributes {
    /// Whether the files alone describe the directory.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the content of [`ATTRIBUTES_FILE`].
    ///
    /// # Errors
    /// The attributes are invalid, or larger than one piece.
    pub fn encode(&self) -> Result<Vec<u8>, InvalidField> {
        self.validate()?;
        if self.directories.len() + self.links.len() + self.modes.len() > MAX_INPUT_FILES {
            return Err(InvalidField::new("attributes", format!("must have at most {MAX_INPUT_FILES} entries")));
        }
        let bytes = serde_json::to_vec(self).expect("JSON can write maps with text keys");
        if bytes.len() > PIECE_BYTES {
            let message = format!("must have at most {} MiB together: store an archive instead", PIECE_BYTES >> 20);
            return Err(InvalidField::new("attributes", message));
        }
        Ok(bytes)
    }

    /// Reads the content of [`ATTRIBUTES_FILE`]. Any client can have stored it.
    ///
    /// # Errors
    /// The content is malformed, or a path, target or mode is not allowed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidField> {
        let malformed = |error: serde_json::Error| InvalidField::new("attributes", error.to_string());
        let attributes: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        attributes.validate().map(|()| attributes)
    }

    /// Checks the paths, targets and modes.
    pub fn validate(&self) -> Result<(), InvalidField> {
        for (field, modes) in [("attributes.directories", &self.directories), ("attributes.modes", &self.modes)] {
            modes.keys().filter(|path| *path != TOP).try_for_each(|path| check_path(field, path))?;
            if let Some((path, mode)) = modes.iter().find(|(_, mode)| **mode > MODE_BITS) {
                return Err(InvalidField::new(
                    field,
                    format!("`{path}` has the mode {mode:o}: at most 777 is allowed"),
                ));
            }
        }
        for (path, target) in &self.links {
            check_path("attributes.links", path)?;
            if link_destination(path, target).is_none() {
                return Err(InvalidField::new("attributes.links", format!("`{path}` must not leave the directory")));
            }
        }
        Ok(())
    }
}

/// A whole directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tree {
    /// The files, by their paths. A job's large result and its outputs have names that begin with `/`.
    pub files: BTreeMap<String, FileRef>,
    /// Links, directories and modes.
    pub attributes: Attributes,
}

impl Tree {
    /// Adds a file that has this mode.
    pub fn add_file(&mut self, path: String, file: FileRef, mode: u32) {
        let file = FileRef { executable: mode & 0o100 != 0, ..file };
        if mode & MODE_BITS != usual_mode(file) {
            self.attributes.modes.insert(path.clone(), mode & MODE_BITS);
        }
        self.files.insert(path, file);
    }

    /// Adds the directories that the files do not imply. Call this after all files were added.
    pub fn add_directories(&mut self, directories: impl IntoIterator<Item = (String, u32)>) {
        for (path, mode) in directories {
            if mode & MODE_BITS != DIRECTORY_MODE || path != TOP && below(&self.files, &path).next().is_none() {
                self.attributes.directories.insert(path, mode & MODE_BITS);
            }
        }
    }

    /// The mode of the file `file` at `path`.
    pub fn mode_of(&self, path: &str, file: FileRef) -> u32 {
        self.attributes.modes.get(path).copied().unwrap_or_else(|| usual_mode(file))
    }

    /// Returns the file or directory at `path`, with unchanged paths. Returns `None` if there is none.
    pub fn select(&self, path: &str) -> Option<Self> {
        fn part<T: Clone>(all: &BTreeMap<String, T>, path: &str) -> BTreeMap<String, T> {
            let entries = all.get_key_value(path).into_iter().chain(below(all, path));
            entries.map(|(path, value)| (path.clone(), value.clone())).collect()
        }
        if path == TOP {
            return Some(self.clone());
        }
        let Attributes { directories, links, modes } = &self.attributes;
        let attributes =
            Attributes { directories: part(directories, path), links: part(links, path), modes: part(modes, path) };
        Some(Self { files: part(&self.files, path), attributes }).filter(|part| *part != Self::default())
    }

    /// Removes the files, links and directories at these paths, with all that they contain.
    pub fn remove_all(&mut self, paths: &BTreeSet<String>) {
        self.files.retain(|path, _| !is_within(path, paths));
        self.attributes.links.retain(|path, _| !is_within(path, paths));
        self.attributes.modes.retain(|path, _| !is_within(path, paths));
        self.attributes.directories.retain(|path, _| !is_within(path, paths));
    }

    /// Adds the entries of another directory, without result and outputs. Of two modes, only the common bits count.
    ///
    /// A link is left out if another directory has something else at its path, such as a link `latest` of each task.
    /// `contested` collects these paths over all calls.
    ///
    /// # Errors
    /// The path at which both directories have different files.
    pub fn merge(&mut self, other: &Self, contested: &mut BTreeSet<String>) -> Result<(), String> {
        for (path, file) in other.files.iter().filter(|(path, _)| !path.starts_with('/')) {
            let mut mode = other.mode_of(path, *file);
            match self.files.get(path) {
                Some(known) if known.id != file.id => return Err(path.clone()),
                Some(known) => mode &= self.mode_of(path, *known),
                None => contested.extend(self.attributes.links.remove_entry(path).map(|(path, _)| path)),
            }
            self.attributes.modes.remove(path);
            self.add_file(path.clone(), *file, mode);
        }
        for (path, target) in &other.attributes.links {
            let known = self.attributes.links.insert(path.clone(), target.clone());
            if known.is_some_and(|known| known != *target) || self.files.contains_key(path) || contested.contains(path)
            {
                self.attributes.links.remove(path);
                contested.insert(path.clone());
            }
        }
        for (path, mode) in &other.attributes.directories {
            *self.attributes.directories.entry(path.clone()).or_insert(*mode) &= mode;
        }
        Ok(())
    }

    /// Lays the entries of a newer directory over these, without result and outputs. Returns the files that it replaces by
    /// something else.
    pub fn overlay(&mut self, newer: &Self) -> Vec<String> {
        let leaves = newer.files.keys().chain(newer.attributes.links.keys());
        let mut covered: BTreeSet<String> = leaves.filter(|path| !path.starts_with('/')).cloned().collect();
        // A file or a link gives way to a directory, too.
        let parents = newer.paths().flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]).chain([path]));
        let is_leaf = |path: &&str| self.files.contains_key(*path) || self.attributes.links.contains_key(*path);
        covered.extend(parents.filter(is_leaf).map(str::to_owned));
        let differs = |(path, file): &(&String, &FileRef)| {
            is_within(path, &covered) && newer.files.get(*path).is_none_or(|new| new.id != file.id)
        };
        let replaced = self.files.iter().filter(differs).map(|(path, _)| path.clone()).collect();
        self.remove_all(&covered);
        let Self { files, attributes } = newer.clone();
        self.files.extend(files.into_iter().filter(|(path, _)| !path.starts_with('/')));
        self.attributes.directories.extend(attributes.directories);
        self.attributes.links.extend(attributes.links);
        self.attributes.modes.extend(attributes.modes);
        replaced
    }

    /// Returns the same entries below the directory `name`, without result and outputs.
    pub fn moved_below(&self, name: &str) -> Self {
        fn moved<T: Clone>(all: &BTreeMap<String, T>, name: &str) -> BTreeMap<String, T> {
            let below = |path: &str| if path == TOP { name.to_owned() } else { format!("{name}/{path}") };
            all.iter().filter(|(path, _)| !path.starts_with('/')).map(|(path, it)| (below(path), it.clone())).collect()
        }
        let Attributes { directories, links, modes } = &self.attributes;
        let attributes =
            Attributes { directories: moved(directories, name), links: moved(links, name), modes: moved(modes, name) };
        Self { files: moved(&self.files, name), attributes }
    }

    /// The number of files, links and listed directories.
    pub fn entries(&self) -> usize {
        self.files.len() + self.attributes.links.len() + self.attributes.directories.len()
    }

    /// The paths that a job gets: those of files, links and directories, without result and outputs.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let paths = self.files.keys().chain(self.attributes.links.keys()).chain(self.attributes.directories.keys());
        paths.map(String::as_str).filter(|path| *path != TOP && !path.starts_with('/'))
    }

    /// The paths that are missing or less private if only the files are stored.
    pub fn paths_that_need_attributes(&self) -> impl Iterator<Item = &str> {
        let Attributes { directories, links, modes } = &self.attributes;
        let is_empty = |path: &&String| *path != TOP && below(&self.files, path).next().is_none();
        let private = modes.iter().filter(|(_, mode)| **mode & FILE_MODE != FILE_MODE).map(|(path, _)| path);
        links.keys().chain(directories.keys().filter(is_empty)).chain(private).map(String::as_str)
    }

    /// The reference that the directory will have when it is stored.
    ///
    /// # Errors
    /// As [`Attributes::encode`].
    pub fn reference(&self) -> Result<FileRef, InvalidField> {
        let mut files = self.files.clone();
        if !self.attributes.is_empty() {
            let piece = FileContent::Piece(Blob::new(self.attributes.encode()?).reference());
            files.insert(ATTRIBUTES_FILE.to_owned(), piece.reference());
        }
        Ok(FileContent::Directory(files).reference())
    }
}

/// The mode of a file for which no mode is stored.
pub fn usual_mode(file: FileRef) -> u32 {
    if file.executable { DIRECTORY_MODE } else { FILE_MODE }
}

/// The entries below the directory `path`.
fn below<'a, T>(all: &'a BTreeMap<String, T>, path: &str) -> impl Iterator<Item = (&'a String, &'a T)> + use<'a, T> {
    // `0` follows `/` in the order of characters.
    all.range::<String, _>((Bound::Included(format!("{path}/")), Bound::Excluded(format!("{path}0"))))
}

/// Returns the path to which the link at `path` leads. It is empty for the top directory. Returns `None` if the link may
/// leave the top directory.
///
/// `..` is allowed only at the beginning of a target. After a name, it could continue from the target of another link.
pub fn link_destination(path: &str, target: &str) -> Option<String> {
    if target.is_empty() || target.starts_with('/') || target.contains('\0') || target.len() > MAX_PATH_BYTES {
        return None;
    }
    let mut names: Vec<&str> = path.split('/').collect();
    names.pop();
    let mut has_name = false;
    for part in target.split('/').filter(|part| !part.is_empty() && *part != ".") {
        if part != ".." {
            names.push(part);
            has_name = true;
        } else if has_name || names.pop().is_none() {
            return None;
        }
    }
    Some(names.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(content: &'static str) -> FileRef {
        FileContent::Piece(Blob::new(content).reference()).reference()
    }

    fn tree(files: &[(&str, &'static str, u32)], directories: &[(&str, u32)]) -> Tree {
        let mut tree = Tree::default();
        for (path, content, mode) in files {
            tree.add_file((*path).to_owned(), file(content), *mode);
        }
        tree.add_directories(directories.iter().map(|(path, mode)| ((*path).to_owned(), *mode)));
        tree
    }

    #[test]
    fn newer_entries_replace_files_and_directories_at_their_paths() {
        let of = |files: &[(&str, u128)]| {
            let file = |(path, id): &(&str, u128)| {
                ((*path).to_owned(), FileRef { id: crate::id::ObjectId(*id), size: 1, executable: false })
            };
            Tree { files: files.iter().map(file).collect(), ..Tree::default() }
        };
        let mut tree = of(&[("a", 1), ("b/c", 1), ("d/old", 1), ("log", 1), ("same", 1)]);
        assert_eq!(
            tree.overlay(&of(&[("a/x", 2), ("b", 2), ("d/new", 2), ("log", 2), ("same", 1)])),
            ["a", "b/c", "log"]
        );
        assert_eq!(tree, of(&[("a/x", 2), ("b", 2), ("d/new", 2), ("d/old", 1), ("log", 2), ("same", 1)]));
    }

    #[test]
    fn usual_directory_has_the_id_of_its_files() {
        let usual = tree(&[("a/b", "1", 0o100_644), ("run", "2", 0o755)], &[(".", 0o755), ("a", 0o40_755)]);
        assert_eq!(usual.reference(), Ok(FileContent::Directory(usual.files.clone()).reference()));
        let other = tree(&[("a/b", "1", 0o600), ("c", "1", 0o664)], &[("a", 0o755), ("a.", 0o755)]);
        assert_eq!(other.paths_that_need_attributes().collect::<Vec<_>>(), ["a.", "a/b"]);
        assert_eq!(Attributes::decode(&other.attributes.encode().unwrap()), Ok(other.attributes));
    }

    #[test]
    fn links_stay_in_their_directory() {
        for (path, target, destination) in [("a", "b", "b"), ("a/b", "../c/./d", "c/d"), ("a/b", "..", "")] {
            assert_eq!(link_destination(path, target).as_deref(), Some(destination));
        }
        for (path, target) in [("a", ".."), ("a/b", "../../c"), ("a", "/etc"), ("a", "b/.."), ("a", "")] {
            assert_eq!(link_destination(path, target), None, "{target}");
        }
        for wrong in [r#"{"links": {"a": "../b"}}"#, r#"{"modes": {"a": 2541}}"#, r#"{"directories": {"../a": 0}}"#] {
            assert!(Attributes::decode(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn selection_has_only_the_named_entry() {
        let all = tree(&[("s1/a", "1", 0o600), ("s1.txt", "2", 0o644), ("s10/a", "3", 0o644)], &[("s2", 0o755)]);
        assert_eq!(all.select("s1"), Some(tree(&[("s1/a", "1", 0o600)], &[])));
        assert_eq!(all.select("s2"), Some(tree(&[], &[("s2", 0o755)])));
        assert_eq!((all.select("s"), all.select(".")), (None, Some(all.clone())));
    }

    #[test]
    fn merge_refuses_different_files_and_widens_no_mode() {
        let mut all = tree(&[("a", "1", 0o600)], &[]);
        all.merge(&tree(&[("a", "1", 0o755), ("/stdout", "2", 0o644)], &[("d", 0o700)]), &mut BTreeSet::new()).unwrap();
        assert_eq!(all, tree(&[("a", "1", 0o600)], &[("d", 0o700)]));
        assert_eq!(all.merge(&tree(&[("a", "2", 0o600)], &[]), &mut BTreeSet::new()), Err("a".to_owned()));
    }

    #[test]
    fn link_with_another_target_in_each_directory_is_left_out() {
        let (mut all, mut contested) = (Tree::default(), BTreeSet::new());
        for target in ["a", "b", "a"] {
            let mut own = tree(&[(target, target, 0o644)], &[]);
            own.attributes.links = [("last".to_owned(), target.to_owned()), ("first".into(), "a".into())].into();
            all.merge(&own, &mut contested).unwrap();
        }
        assert_eq!((all.files.len(), contested), (2, ["last".to_owned()].into()));
        assert_eq!(all.attributes.links.keys().collect::<Vec<_>>(), ["first"]);
    }
}
