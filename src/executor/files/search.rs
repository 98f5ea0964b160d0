//! Searches the working directory of a job for the files, links and directories that `files_out` names.
//!
//! - The search enters a link only if a pattern spells it, and if it stays in the working directory. A job could use
//!   other links to read files that only the node may read.
//! - A pattern also matches the path that equals its text, such as `song [live].txt`.
//! - Each match that cannot be kept, and each pattern without a match, becomes a note for the user.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use globset::GlobBuilder;
use regex::bytes::{RegexSet, RegexSetBuilder};
use rustix::fs::{AtFlags, Dir, FileType, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::access::{View, open_dir, refuse_proc};
use super::resolve;
use flockwork_model::file::{check_path, is_within, link_destination, listed, quoted_pattern};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::stored::{MAX_JOB_PATHS, MAX_TREE_FILES};

/// A search ends if the paths that it has seen have more bytes than this for each file that it may list.
const SEEN_BYTES_PER_FILE: usize = 135;

/// The number of files without a match that are remembered for a note.
const MAX_OTHERS: usize = 5;

const SPECIAL_FILE: &str = "a pipe, socket or device";

/// The pattern that matches every path.
pub(super) const EVERYTHING: &str = "**";

/// Building it takes longer than the search of a small directory.
static MATCHES_ALL: LazyLock<RegexSet> =
    LazyLock::new(|| patterns_of(&[EVERYTHING.to_owned()]).expect("the pattern is a valid constant"));

/// The result of a search.
#[derive(Debug, Clone, Default)]
pub(super) struct Outputs {
    /// Regular files, and links that are stored as the files to which they lead.
    pub(super) files: Vec<(String, Links)>,
    /// Links that stay links, with their targets.
    pub(super) links: Vec<(String, String)>,
    /// Directories, with their modes.
    pub(super) directories: Vec<(String, u32)>,
    /// Matches that cannot be kept, each with the reason.
    left_out: Vec<LeftOut>,
    /// The directories that could not be opened.
    closed: Vec<PathBuf>,
    /// Why the path of a match cannot be stored. The directory must stay then.
    pub(super) bad_name: Option<String>,
    /// The patterns without a match.
    unmatched: Vec<String>,
    /// The patterns that match only files of the project which the job has not touched.
    untouched: Vec<String>,
    /// The files without a match whose paths begin most like a pattern.
    others: BTreeSet<(Reverse<usize>, PathBuf)>,
    /// The number of all files without a match.
    other_count: usize,
    /// Whether the changes of a job with `sync` are among the matches.
    has_changes: bool,
    /// The inputs that such a job has deleted. The paths of directories end with `/`.
    pub(super) deleted: Vec<String>,
    /// The environments that it has created, of which nothing is kept.
    pub(super) environments: Vec<String>,
    /// The last change of a directory that can have matches, in nanoseconds since 1970. If that lies within the search, a
    /// file may have moved from an unread directory into one that was read already.
    pub(super) directory_changed: i64,
}

/// Whether links are followed when a file is opened. They never lead out of the working directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Links {
    Refuse,
    Follow,
}

impl Links {
    pub(super) fn resolve(self) -> ResolveFlags {
        match self {
            Self::Refuse => ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
            Self::Follow => ResolveFlags::BENEATH,
        }
    }
}

/// An entry that cannot be kept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LeftOut {
    path: String,
    /// The kind of the entry, as text for people.
    what: String,
}

impl LeftOut {
    fn new(path: impl std::fmt::Display, what: impl Into<String>) -> Self {
        Self { path: path.to_string(), what: what.into() }
    }
}

impl std::fmt::Display for LeftOut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}` ({})", self.path, self.what)
    }
}

impl Outputs {
    /// Names the patterns without a match, and the files that exist.
    pub(super) fn note_of_unmatched(&self) -> Option<Note> {
        let others = listed(self.others.iter().map(|(_, path)| format!("`{}`", path.display())), self.other_count);
        let others = others.unwrap_or_else(|| "no other file".to_owned());
        let text = |patterns| format!("{patterns} matched no file: the working directory had {others}");
        Note::about(NoteKind::NoMatch, &self.unmatched, text)
    }

    /// Names the patterns that match only old files of the project.
    pub(super) fn note_of_untouched(&self) -> Option<Note> {
        let text = |patterns| format!("{patterns} matched no file: the job has not touched the project's old version");
        Note::about(NoteKind::NoMatch, &self.untouched, text)
    }

    /// Removes the `old` files and links from the matches of these patterns.
    pub(super) fn remove_untouched(&mut self, old: &BTreeSet<String>, patterns: &[String]) -> io::Result<()> {
        if old.is_empty() {
            return Ok(());
        }
        self.retain(|path| !old.contains(path));
        for pattern in patterns {
            let automaton = patterns_of(std::slice::from_ref(pattern))?;
            let mut remaining = self.files.iter().map(|(path, _)| path).chain(self.links.iter().map(|(path, _)| path));
            let matches = |path: &String| is_matched(path, &automaton);
            if old.iter().any(matches) && !remaining.any(matches) {
                self.untouched.push(pattern.clone());
            }
        }
        Ok(())
    }

    /// Leaves out the files below `dir` that do not belong to the job's user, such as a renamed file of `data`. Blocks.
    pub(super) fn leave_out_foreign(&mut self, dir: &Path, uid: u32) {
        let is_foreign = |path: &str| rustix::fs::stat(dir.join(path)).is_ok_and(|found| found.st_uid != uid);
        let foreign = self.files.extract_if(.., |(path, _)| is_foreign(path));
        self.left_out.extend(foreign.map(|(path, _)| LeftOut::new(path, "a file of another user: copy it instead")));
    }

    /// Names the matches that cannot be kept.
    pub(super) fn note_of_left_out(&self) -> Option<Note> {
        let list = listed(self.left_out.iter().map(LeftOut::to_string), self.left_out.len())?;
        let note = if self.left_out.iter().all(|entry| entry.what == SPECIAL_FILE) {
            Note::new(NoteKind::UnkeptSpecialFiles, format!("did not keep {list}"))
        } else if self.has_changes {
            Note::new(NoteKind::UnkeptChanges, format!("--sync did not keep {list}"))
        } else {
            Note::new(NoteKind::UnkeptMatches, format!("did not keep {list}"))
        };
        Some(note.with_paths(self.left_out.iter().map(|entry| &entry.path)))
    }

    /// Describes an entry that cannot be kept, if there is any.
    pub(super) fn first_loss(&self) -> Option<String> {
        self.left_out.first().map(LeftOut::to_string).or_else(|| self.bad_name.clone())
    }

    pub(super) fn check_count(&self, limit: usize) -> io::Result<()> {
        let (files, directories) = (self.files.len() + self.links.len(), self.directories.len() + self.left_out.len());
        if files.max(directories) <= limit {
            return Ok(());
        }
        let kind = if files > limit { "files" } else { "directories" };
        Err(io::Error::other(format!("more than {limit} {kind} match: store an archive instead")))
    }

    /// The paths of the files, links and directories.
    pub(super) fn paths(&self) -> impl Iterator<Item = &String> {
        let named = self.files.iter().map(|(path, _)| path).chain(self.links.iter().map(|(path, _)| path));
        named.chain(self.directories.iter().map(|(path, _)| path))
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&String) -> bool) {
        self.files.retain(|(path, _)| keeps(path));
        self.links.retain(|(path, _)| keeps(path));
        self.directories.retain(|(path, _)| keeps(path));
    }

    /// Removes entries that are not the job's work, also from those that cannot be kept.
    pub(super) fn forget(&mut self, is_foreign: impl Fn(&String) -> bool) {
        self.retain(|path| !is_foreign(path));
        self.left_out.retain(|entry| !is_foreign(&entry.path));
    }

    /// Adds the result of [`find_all`]. Its links stay links, also where a pattern has followed them.
    pub(super) fn add(&mut self, all: Self) {
        if self.paths().next().is_some() {
            let links: BTreeSet<String> = all.links.iter().map(|(path, _)| path.clone()).collect();
            let known: BTreeSet<&String> = all.paths().collect();
            self.retain(|path| !known.contains(path) && !is_within(path, &links));
        }
        self.files.extend(all.files);
        self.links.extend(all.links);
        self.directories.extend(all.directories);
        self.has_changes = true;
        self.directory_changed = self.directory_changed.max(all.directory_changed);
        self.closed.extend(all.closed);
        self.left_out.extend(all.left_out);
        self.left_out.sort();
        self.left_out.dedup();
        self.bad_name = self.bad_name.take().or(all.bad_name);
    }

    /// The paths below `dir` that are needed to store the matches, or `None` if they are not all known. Blocks.
    pub(super) fn needed_paths(&self, dir: &Path) -> Option<BTreeSet<PathBuf>> {
        let is_known = self.left_out.is_empty()
            && self.bad_name.is_none()
            && self.files.iter().all(|(_, links)| *links == Links::Refuse);
        is_known.then(|| self.paths().map(|path| dir.join(path)).collect())
    }

    /// The matches below `dir` that this process may not read, and such directories that may hide matches. Blocks.
    pub(super) fn unreadable(&self, dir: &Path, patterns: &[String]) -> Vec<PathBuf> {
        let closed = self.closed.iter().filter(|path| patterns.iter().any(|pattern| may_have_match(path, pattern)));
        let files = self.files.iter().map(|(path, _)| dir.join(path));
        let denied = files.filter(|path| rustix::fs::access(path, rustix::fs::Access::READ_OK) == Err(Errno::ACCESS));
        closed.map(|path| dir.join(path)).chain(denied).collect()
    }

    fn text_of(&mut self, path: &Path) -> Option<String> {
        self.bad_name = Some(match path.to_str().map(|text| check_path("files_out", text).map(|()| text)) {
            Some(Ok(text)) => return Some(text.to_owned()),
            Some(Err(invalid)) => invalid.to_string(),
            None => {
                format!("the name {path:?} is not UTF-8, so `fetch` cannot copy it: let the job choose another name")
            }
        });
        None
    }

    fn add_other(&mut self, path: PathBuf, patterns: &[String]) {
        let common = |pattern: &String| {
            pattern.bytes().zip(path.as_os_str().as_bytes()).take_while(|(one, other)| one == *other).count()
        };
        self.other_count += 1;
        self.others.insert((Reverse(patterns.iter().take(MAX_OTHERS).map(common).max().unwrap_or(0)), path));
        if self.others.len() > MAX_OTHERS {
            self.others.pop_last();
        }
    }

    /// A link stays a link if its target is kept too, or does not exist. Otherwise its file is stored in its place.
    fn add_link(&mut self, dir: &Path, top: &OwnedFd, path: String, patterns: &RegexSet) {
        let target = target_of(top, Path::new(&path));
        let target = relative_target(dir, &path, &target).unwrap_or(target);
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let found = resolve::open(top, Path::new(&path), flags, Links::Follow.resolve()).and_then(rustix::fs::fstat);
        let is_kept = |destination: String| matches!(found, Err(Errno::NOENT)) || is_matched(&destination, patterns);
        if link_destination(&path, &target).is_some_and(is_kept) {
            self.links.push((path, target));
        } else if found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::RegularFile) {
            self.files.push((path, Links::Follow));
        } else {
            self.left_out
                .push(LeftOut::new(&path, format!("a link to `{target}`, which is outside of the kept files")));
        }
    }
}

/// Searches `dir`, and then `tmp` for the patterns that have matched nothing. Returns each directory with its matches. Blocks.
pub(super) fn find_with_fallback(
    dir: &Path,
    tmp: Option<PathBuf>,
    view: &View,
    patterns: &[String],
    stop: &CancellationToken,
) -> io::Result<Vec<(PathBuf, Outputs)>> {
    let mut found = find_outputs(dir, view, patterns, stop)?;
    let Some(tmp) = tmp.filter(|_| !found.unmatched.is_empty()) else { return Ok(vec![(dir.to_owned(), found)]) };
    let mut further = find_outputs(&tmp, view, &found.unmatched, stop)?;
    found.unmatched = std::mem::take(&mut further.unmatched);
    Ok(vec![(dir.to_owned(), found), (tmp, further)])
}

/// Returns the entries below `dir` that match one of the patterns, or are in a directory that does. Blocks.
///
/// # Errors
/// There are too many files, or `stop` was cancelled.
pub(super) fn find_outputs(
    dir: &Path,
    view: &View,
    patterns: &[String],
    stop: &CancellationToken,
) -> io::Result<Outputs> {
    find(dir, view, patterns, &patterns_of(patterns)?, &mut |_| !patterns.is_empty(), MAX_TREE_FILES, stop)
}

/// Returns all entries below `dir`, except for the directories that `enters` refuses. Blocks.
pub(super) fn find_all(
    dir: &Path,
    view: &View,
    enters: &mut dyn FnMut(&Path) -> bool,
    stop: &CancellationToken,
) -> io::Result<Outputs> {
    find(dir, view, &[EVERYTHING.to_owned()], &MATCHES_ALL, enters, MAX_TREE_FILES, stop)
}

/// Like [`find_all`], with room for all the inputs that a job may have, beside its outputs. Blocks.
pub(super) fn find_among_inputs(
    dir: &Path,
    view: &View,
    enters: &mut dyn FnMut(&Path) -> bool,
    stop: &CancellationToken,
) -> io::Result<Outputs> {
    find(dir, view, &[EVERYTHING.to_owned()], &MATCHES_ALL, enters, MAX_JOB_PATHS + MAX_TREE_FILES, stop)
}

fn find(
    dir: &Path,
    view: &View,
    patterns: &[String],
    automaton: &RegexSet,
    enters: &mut dyn FnMut(&Path) -> bool,
    max_files: usize,
    stop: &CancellationToken,
) -> io::Result<Outputs> {
    let top = match open_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(Outputs { unmatched: patterns.to_vec(), ..Outputs::default() });
        }
        opened => opened?,
    };
    let (mut found, mut seen, mut matched) = (Outputs::default(), 0, BTreeSet::new());
    // The directories to read, whether all entries in them match, and whether a link leads to them.
    let mut unread = vec![(PathBuf::new(), automaton.is_match(b""), Links::Refuse)];
    while let Some((below, all_match, links)) = unread.pop() {
        let mut opened = open_subdirectory(&top, &below, view, links);
        if opened.is_none() {
            found.closed.push(below.clone());
        }
        for (name, kind) in entries_of(opened.as_mut()) {
            let path = below.join(name);
            seen += path.as_os_str().len();
            if seen > max_files * SEEN_BYTES_PER_FILE {
                return Err(io::Error::other("the working directory has too many files to search"));
            }
            if stop.is_cancelled() {
                return Err(io::Error::other("the search was stopped"));
            }
            let mut matches = all_match;
            // The automaton costs more than the rest of the search, and can tell nothing new once each pattern has a match.
            if !all_match || matched.len() < patterns.len() {
                let matching = automaton.matches(path.as_os_str().as_bytes());
                matched.extend(matching.iter());
                matches |= matching.matched_any();
            }
            if kind == FileType::Directory {
                unread.extend(enters(&path).then_some((path, matches, links)));
            } else if kind == FileType::Symlink && stands_for_directory(&top, &path, view, patterns, automaton) {
                unread.push((path, matches, Links::Follow));
            } else if !matches {
                found.add_other(path, patterns);
            } else if kind == FileType::RegularFile {
                let name = found.text_of(&path);
                found.files.extend(name.map(|name| (name, links)));
            } else if kind == FileType::Symlink {
                found.text_of(&path).into_iter().for_each(|name| found.add_link(dir, &top, name, automaton));
            } else {
                found.left_out.push(LeftOut::new(path.display(), SPECIAL_FILE));
            }
            found.check_count(max_files)?;
        }
        let directory = opened.and_then(|dir| dir.stat().ok());
        let changed = directory.as_ref().map_or(0, changed);
        if changed > found.directory_changed && patterns.iter().any(|pattern| may_have_match(&below, pattern)) {
            found.directory_changed = changed;
        }
        if all_match
            && !below.as_os_str().is_empty()
            && let Some(name) = found.text_of(&below)
        {
            match directory {
                Some(directory) => found.directories.push((name, directory.st_mode)),
                None => found.left_out.push(LeftOut::new(below.display(), "a directory that cannot be read")),
            }
        }
        found.check_count(max_files)?;
    }
    let unmatched = patterns.iter().enumerate().filter(|(at, _)| !matched.contains(at));
    found.unmatched = unmatched.map(|(_, pattern)| pattern.clone()).collect();
    Ok(found)
}

/// The ctime, in nanoseconds since 1970.
pub(super) fn changed(found: &Stat) -> i64 {
    found.st_ctime.saturating_mul(1_000_000_000).saturating_add_unsigned(found.st_ctime_nsec)
}

/// Whether a pattern spells this link, and the link leads to a directory that is not kept under its own name.
fn stands_for_directory(top: &OwnedFd, link: &Path, view: &View, patterns: &[String], automaton: &RegexSet) -> bool {
    let destination = || link_destination(link.to_str()?, &target_of(top, link));
    patterns.iter().any(|pattern| Path::new(pattern).starts_with(link))
        && destination().is_some_and(|destination| !is_matched(&destination, automaton))
        && open_subdirectory(top, link, view, Links::Follow).is_some()
}

/// Whether a path in `dir` can match the pattern.
fn may_have_match(dir: &Path, pattern: &str) -> bool {
    let parts = pattern.split('/').take_while(|part| !matches!(*part, "**" | "." | "") && !part.contains('{'));
    parts.zip(dir).all(|(part, name)| patterns_of(&[part.to_owned()]).is_ok_and(|set| set.is_match(name.as_bytes())))
}

fn is_matched(path: &str, patterns: &RegexSet) -> bool {
    Path::new(path).ancestors().any(|part| patterns.is_match(part.as_os_str().as_bytes()))
}

/// Spells an absolute `target` below `dir` relative to its `link`, so that it stays true in a copy of `dir`.
pub(super) fn relative_target(dir: &Path, link: &str, target: &str) -> Option<String> {
    let target = Some(Path::new(target)).filter(|target| target.is_absolute())?;
    let below = target.strip_prefix(dir).ok().or_else(|| target.strip_prefix(dir.canonicalize().ok()?).ok())?;
    let below = below.to_str().filter(|below| !below.is_empty()).unwrap_or(".");
    Some("../".repeat(link.matches('/').count()) + below)
}

/// Returns an empty text if the link cannot be read, or if another link leads to it.
fn target_of(top: &OwnedFd, link: &Path) -> String {
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let link = resolve::open(top, link, flags, Links::Refuse.resolve());
    let target = link.and_then(|link| rustix::fs::readlinkat(link, "", Vec::new()));
    target.ok().and_then(|target| target.into_string().ok()).unwrap_or_default()
}

/// Opens a directory below `top`. Returns `None` if a refused link leads to it: a process of the job's owner may have
/// put it there during the search.
fn open_subdirectory(top: &OwnedFd, below: &Path, view: &View, links: Links) -> Option<Dir> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = resolve::open(top, &Path::new(".").join(below), flags, links.resolve());
    opened.ok().filter(|dir| refuse_proc(dir).is_ok() && view.shows(dir)).and_then(|dir| Dir::new(dir).ok())
}

/// Returns the names and types of the entries of a directory.
fn entries_of(mut dir: Option<&mut Dir>) -> impl Iterator<Item = (OsString, FileType)> {
    let entries = std::iter::from_fn(move || {
        let dir = dir.as_mut()?;
        let entry = dir.read()?.ok()?;
        let mut kind = entry.file_type();
        // Some file systems store no types in their directories.
        if kind == FileType::Unknown
            && let Ok(found) = rustix::fs::statat(dir.fd().ok()?, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
        {
            kind = FileType::from_raw_mode(found.st_mode);
        }
        Some((OsStr::from_bytes(entry.file_name().to_bytes()).to_owned(), kind))
    });
    entries.filter(|(name, _)| name != "." && name != "..")
}

/// Combines the patterns to one automaton. A `GlobSet` can have one for each pattern, each with a large cache.
fn patterns_of(patterns: &[String]) -> io::Result<RegexSet> {
    let regex_of =
        |pattern: &str| GlobBuilder::new(pattern).literal_separator(true).build().map(|glob| glob.regex().to_owned());
    let with_text =
        |pattern: &String| Ok(format!("(?:{})|(?:{})", regex_of(pattern)?, regex_of(&quoted_pattern(pattern))?));
    let regexes = patterns.iter().map(with_text).collect::<Result<Vec<_>, globset::Error>>();
    RegexSetBuilder::new(regexes.map_err(io::Error::other)?)
        .dot_matches_new_line(true)
        .build()
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::super::access::open_below;
    use super::*;

    fn search(dir: &Path, patterns: &[&str]) -> Outputs {
        let patterns: Vec<String> = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
        find_outputs(dir, &View::OfNode, &patterns, &CancellationToken::new()).unwrap()
    }

    fn found(dir: &Path, patterns: &[&str]) -> Vec<String> {
        let mut found: Vec<String> = search(dir, patterns).files.into_iter().map(|(path, _)| path).collect();
        found.sort();
        found
    }

    #[test]
    fn link_that_a_pattern_spells_stands_for_its_directory() {
        let dir = dir_with(&["runs/3/weights", "runs/3/log", "runs/2/weights"]);
        for (target, link) in
            [("runs/3", "model"), (".", "runs/3/loop"), ("../2/weights", "runs/3/best"), ("/etc", "outside")]
        {
            symlink(target, dir.path().join(link)).unwrap();
        }
        assert_eq!(found(dir.path(), &["model", "outside"]), ["model/best", "model/log", "model/weights"]);
        assert_eq!(found(dir.path(), &["model/w*"]), ["model/weights"]);
        assert!(search(dir.path(), &["model", "runs"]).links.contains(&("model".to_owned(), "runs/3".to_owned())));
    }

    fn dir_with(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for path in files.iter().map(|path| dir.path().join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        dir
    }

    #[test]
    fn patterns_find_files_and_whole_directories() {
        let dir = dir_with(&["log.txt", "plots/a.png", "plots/old/b.png"]);
        assert_eq!(found(dir.path(), &["plots/*.png"]), ["plots/a.png"]);
        assert_eq!(found(dir.path(), &["**/*.png"]), ["plots/a.png", "plots/old/b.png"]);
        assert_eq!(found(dir.path(), &["plots", "*.txt"]), ["log.txt", "plots/a.png", "plots/old/b.png"]);
        assert!(found(dir.path(), &["none*"]).is_empty());
    }

    #[test]
    fn file_that_leaves_an_unread_directory_leaves_a_newer_time() {
        let dir = dir_with(&["inner/token"]);
        let before = search(dir.path(), &["**"]).directory_changed;
        std::thread::sleep(flockwork_io::file_version::STAMP_TICK);
        let mut removes = |_: &Path| fs::remove_file(dir.path().join("inner/token")).is_ok();
        let found = find_all(dir.path(), &View::OfNode, &mut removes, &CancellationToken::new()).unwrap();
        assert!(found.files.is_empty() && found.directory_changed > before);
        assert!(search(dir.path(), &["other/*"]).directory_changed <= before);
    }

    #[test]
    fn name_with_pattern_characters_finds_its_file() {
        let names = ["song [live].txt", "a*", "b\\{c,d}?", "é["];
        let dir = dir_with(&[&names[..], &["ab"]].concat());
        assert_eq!(found(dir.path(), &names[..1]), names[..1]);
        for name in names {
            assert_eq!(found(dir.path(), &[&quoted_pattern(name)]), [name]);
        }
    }

    #[test]
    fn pattern_without_a_match_is_named_with_the_nearest_files() {
        let dir = dir_with(&["a", "b", "c", "d", "e", "f", "kept", "results.csv"]);
        assert_eq!(search(dir.path(), &["kept", "*.csv"]).note_of_unmatched(), None);
        assert_eq!(
            search(dir.path(), &["kept", "result.csv"]).note_of_unmatched().unwrap().to_string(),
            "--out `result.csv` matched no file: the working directory had `results.csv`, `a`, `b`, `c`, `d` and 2 more"
        );
    }

    #[test]
    fn link_to_a_file_that_is_not_kept_becomes_that_file() {
        let dir = dir_with(&["out/a", "step-7"]);
        for (target, link) in [("a", "out/b"), ("none", "out/c"), ("../step-7", "out/latest")] {
            symlink(target, dir.path().join(link)).unwrap();
        }
        let mut outputs = search(dir.path(), &["out"]);
        outputs.links.sort();
        assert_eq!(outputs.links, [("out/b".into(), "a".into()), ("out/c".into(), "none".into())]);
        assert!(outputs.files.contains(&("out/latest".to_owned(), Links::Follow)));
    }

    #[test]
    fn links_that_leave_the_directory_are_named_and_not_followed() {
        let (dir, other) = (dir_with(&[]), dir_with(&["secret"]));
        symlink(other.path().join("secret"), dir.path().join("file")).unwrap();
        symlink(Path::new("..").join(other.path().file_name().unwrap()), dir.path().join("dir")).unwrap();
        let outputs = search(dir.path(), &["**"]);
        assert!(outputs.files.is_empty() && outputs.links.is_empty());
        let note = outputs.note_of_left_out().unwrap().to_string();
        assert!(note.contains("`file` (a link") && note.contains("`dir` (a link"), "{note}");
        assert!(
            open_subdirectory(&open_dir(dir.path()).unwrap(), Path::new("dir"), &View::OfNode, Links::Refuse).is_none()
        );
        for links in [Links::Refuse, Links::Follow] {
            assert!(open_below(dir.path(), Path::new("file"), links).is_err());
            assert!(open_below(dir.path(), Path::new("dir/secret"), links).is_err());
            assert!(open_below(Path::new("/"), Path::new("proc/version"), links).is_err());
        }
    }
}
