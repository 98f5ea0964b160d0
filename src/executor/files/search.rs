//! Searches the working directory of a job for the files, links and directories that `files_out` names.
//!
//! - The search enters a link only if a pattern spells it, and if it stays in the working directory. A job could use
//!   other links to read files that only the node may read.
//! - A pattern also matches the path that equals its text, such as `song [live].txt`.
//! - Each match that cannot be kept, and each pattern without a match, becomes a note for the user.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use globset::GlobBuilder;
use regex::bytes::{RegexSet, RegexSetBuilder};
use rustix::fs::{AtFlags, Dir, FileType, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::access::{FOLLOW_LINKS, JobDir, REFUSE_LINKS, open_dir, refuse_proc};
use super::resolve;
use flockwork_io::file_version::FileVersion;
use flockwork_io::index::{Entry, Index};
use flockwork_model::file::{check_path, is_within, link_destination, listed, quoted_pattern};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::stored::MAX_TREE_FILES;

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
    /// The directory that was searched.
    pub(super) dir: JobDir,
    /// Among its files are the links that are stored as the files to which they lead.
    pub(super) index: Index,
    /// Whether a link leads to some of the files.
    has_followed_link: bool,
    /// The matches that cannot be kept, each with its kind as text for people.
    left_out: BTreeMap<String, String>,
    /// The whole paths of the directories that can have matches, and could not be opened.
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

impl Outputs {
    pub(super) fn new(dir: &JobDir) -> Self {
        Self { dir: dir.clone(), ..Self::default() }
    }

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
        self.index.retain(|path| !old.contains(path));
        for pattern in patterns {
            let automaton = patterns_of(std::slice::from_ref(pattern))?;
            let matches = |path: &String| is_matched(path, &automaton);
            if old.iter().any(matches) && !self.index.leaves().any(matches) {
                self.untouched.push(pattern.clone());
            }
        }
        Ok(())
    }

    /// Leaves out the files that do not belong to the job's own user, such as a renamed file of `data`. Blocks.
    pub(super) fn leave_out_foreign(&mut self) {
        let Some(uid) = self.dir.own_uid else { return };
        let is_foreign = |path: &str| rustix::fs::stat(self.dir.path.join(path)).is_ok_and(|found| found.st_uid != uid);
        for (path, _) in self.index.files.extract_if(.., |path, _| is_foreign(path)) {
            self.left_out.insert(path, "a file of another user: copy it instead".to_owned());
        }
    }

    fn describe_left_out(&self) -> impl Iterator<Item = String> {
        self.left_out.iter().map(|(path, kind)| format!("`{path}` ({kind})"))
    }

    /// Names the matches that cannot be kept.
    pub(super) fn note_of_left_out(&self) -> Option<Note> {
        let list = listed(self.describe_left_out(), self.left_out.len())?;
        let note = if self.left_out.values().all(|kind| kind == SPECIAL_FILE) {
            Note::new(NoteKind::UnkeptSpecialFiles, format!("did not keep {list}"))
        } else if self.has_changes {
            Note::new(NoteKind::UnkeptChanges, format!("--sync did not keep {list}"))
        } else {
            Note::new(NoteKind::UnkeptMatches, format!("did not keep {list}"))
        };
        Some(note.with_paths(self.left_out.keys()))
    }

    /// Describes an entry that cannot be kept, if there is any.
    pub(super) fn first_loss(&self) -> Option<String> {
        self.describe_left_out().next().or_else(|| self.bad_name.clone())
    }

    pub(super) fn check_count(&self, limit: usize) -> io::Result<()> {
        let files = self.index.files.len() + self.index.links.len();
        let directories = self.index.directories.len() + self.left_out.len();
        if files.max(directories) <= limit {
            return Ok(());
        }
        let kind = if files > limit { "files" } else { "directories" };
        Err(io::Error::other(format!("more than {limit} {kind} match: store an archive instead")))
    }

    /// Removes entries that are not the job's work, also from those that cannot be kept.
    pub(super) fn forget(&mut self, is_foreign: impl Fn(&str) -> bool) {
        self.index.retain(|path| !is_foreign(path));
        self.left_out.retain(|path, _| !is_foreign(path));
    }

    /// Adds the result of [`JobDir::find_all`]. Its links stay links, also where a pattern has followed them.
    pub(super) fn add(&mut self, all: Self) {
        let links = all.index.links.keys().cloned().collect();
        self.index.retain(|path| !all.index.contains(path) && !is_within(path, &links));
        self.index.append(all.index);
        self.has_changes = true;
        self.directory_changed = self.directory_changed.max(all.directory_changed);
        self.closed.extend(all.closed);
        self.left_out.extend(all.left_out);
        self.bad_name = self.bad_name.take().or(all.bad_name);
    }

    /// The whole paths that are needed to store the matches, or `None` if they are not all known.
    pub(super) fn needed_paths(&self) -> Option<BTreeSet<PathBuf>> {
        let is_known = self.first_loss().is_none() && !self.has_followed_link;
        is_known.then(|| self.index.paths().map(|path| self.dir.path.join(path)).collect())
    }

    /// The matches that this process may not read, and such directories that may hide matches. Blocks.
    pub(super) fn unreadable(&self) -> Vec<PathBuf> {
        let files = self.index.files.keys().map(|path| self.dir.path.join(path));
        let denied = files.filter(|path| rustix::fs::access(path, rustix::fs::Access::READ_OK) == Err(Errno::ACCESS));
        self.closed.iter().cloned().chain(denied).collect()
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

    fn add_file(&mut self, top: &OwnedFd, path: String) {
        let entry = match rustix::fs::statat(top, &path, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Entry::of_stat(&found),
            Err(Errno::NOENT) => return,
            // The file still counts, so that its read fails and names the cause.
            Err(_) => Entry::default(),
        };
        self.index.files.insert(path, entry);
    }

    /// A link stays a link if its target is kept too, or does not exist. Otherwise its file is stored in its place.
    fn add_link(&mut self, top: &OwnedFd, path: String, patterns: &RegexSet) {
        let target = target_of(top, Path::new(&path));
        let target = relative_target(&self.dir.path, &path, &target).unwrap_or(target);
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let found = resolve::open(top, Path::new(&path), flags, FOLLOW_LINKS).and_then(rustix::fs::fstat);
        let is_kept = |destination: String| matches!(found, Err(Errno::NOENT)) || is_matched(&destination, patterns);
        if link_destination(&path, &target).is_some_and(is_kept) {
            self.index.links.insert(path, target);
        } else if let Ok(found) = found
            && FileType::from_raw_mode(found.st_mode).is_file()
        {
            self.index.files.insert(path, Entry::of_stat(&found));
            self.has_followed_link = true;
        } else {
            self.left_out.insert(path, format!("a link to `{target}`, which is outside of the kept files"));
        }
    }
}

/// All these methods block. They fail if there are too many files, or if nobody waits for them any more.
impl JobDir {
    /// Searches this directory, and then `tmp` for the patterns that have matched nothing.
    pub(super) fn find_with_fallback(&self, tmp: Option<PathBuf>, patterns: &[String]) -> io::Result<Vec<Outputs>> {
        let mut found = self.find_matches(patterns)?;
        let Some(tmp) = tmp.filter(|_| !found.unmatched.is_empty()) else { return Ok(vec![found]) };
        let mut further = self.at(tmp).find_matches(&found.unmatched)?;
        found.unmatched = std::mem::take(&mut further.unmatched);
        Ok(vec![found, further])
    }

    /// Returns the entries that match one of the patterns, or are in a directory that does.
    pub(super) fn find_matches(&self, patterns: &[String]) -> io::Result<Outputs> {
        self.find(patterns, &patterns_of(patterns)?, MAX_TREE_FILES, &mut |_| !patterns.is_empty())
    }

    /// Returns all entries, except for the directories that `enters` refuses.
    pub(super) fn find_all(&self, max_files: usize, mut enters: impl FnMut(&Path) -> bool) -> io::Result<Outputs> {
        self.find(&[EVERYTHING.to_owned()], &MATCHES_ALL, max_files, &mut enters)
    }

    fn find(
        &self,
        patterns: &[String],
        automaton: &RegexSet,
        max_files: usize,
        enters: &mut dyn FnMut(&Path) -> bool,
    ) -> io::Result<Outputs> {
        let mut found = Outputs::new(self);
        let top = match open_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Outputs { unmatched: patterns.to_vec(), ..found });
            }
            opened => opened?,
        };
        let (mut seen, mut matched) = (0, BTreeSet::new());
        // The directories to read, whether all entries in them match, and whether a link leads to them.
        let mut unread = vec![(PathBuf::new(), automaton.is_match(b""), REFUSE_LINKS)];
        while let Some((below, all_match, links)) = unread.pop() {
            let mut opened = self.open_subdirectory(&top, &below, links);
            for (name, kind) in entries_of(opened.as_mut()) {
                let path = below.join(name);
                seen += path.as_os_str().len();
                if seen > max_files * SEEN_BYTES_PER_FILE {
                    return Err(io::Error::other("the working directory has too many files to search"));
                }
                if self.stop.is_cancelled() {
                    return Err(io::Error::other("the search was stopped"));
                }
                let mut matches = all_match;
                // The automaton costs more than the rest of the search, and can tell nothing new once each pattern has a match.
                if !all_match || matched.len() < patterns.len() {
                    let matching = automaton.matches(path.as_os_str().as_bytes());
                    matched.extend(matching.iter());
                    matches |= matching.matched_any();
                }
                if kind.is_dir() {
                    unread.extend(enters(&path).then_some((path, matches, links)));
                } else if kind.is_symlink() && self.stands_for_directory(&top, &path, patterns, automaton) {
                    unread.push((path, matches, FOLLOW_LINKS));
                    found.has_followed_link = true;
                } else if !matches {
                    found.add_other(path, patterns);
                } else if !kind.is_file() && !kind.is_symlink() {
                    found.left_out.insert(path.display().to_string(), SPECIAL_FILE.to_owned());
                } else if let Some(name) = found.text_of(&path) {
                    if kind.is_file() { found.add_file(&top, name) } else { found.add_link(&top, name, automaton) }
                }
                found.check_count(max_files)?;
            }
            let directory = opened.and_then(|dir| dir.stat().ok());
            let changed = directory.map(|directory| FileVersion::of_stat(&directory).changed());
            // The patterns are asked last, because that builds an automaton for each of their parts.
            let is_news = changed.is_none_or(|changed| changed > found.directory_changed);
            if is_news && patterns.iter().any(|pattern| may_have_match(&below, pattern)) {
                match changed {
                    Some(changed) => found.directory_changed = changed,
                    None => found.closed.push(self.path.join(&below)),
                }
            }
            if all_match
                && !below.as_os_str().is_empty()
                && let Some(name) = found.text_of(&below)
            {
                match directory {
                    Some(directory) => _ = found.index.directories.insert(name, directory.st_mode),
                    None => _ = found.left_out.insert(name, "a directory that cannot be read".to_owned()),
                }
            }
            found.check_count(max_files)?;
        }
        let unmatched = patterns.iter().enumerate().filter(|(at, _)| !matched.contains(at));
        found.unmatched = unmatched.map(|(_, pattern)| pattern.clone()).collect();
        Ok(found)
    }

    /// Whether a pattern spells this link, and the link leads to a directory that is not kept under its own name.
    fn stands_for_directory(&self, top: &OwnedFd, link: &Path, patterns: &[String], automaton: &RegexSet) -> bool {
        let destination = || link_destination(link.to_str()?, &target_of(top, link));
        patterns.iter().any(|pattern| Path::new(pattern).starts_with(link))
            && destination().is_some_and(|destination| !is_matched(&destination, automaton))
            && self.open_subdirectory(top, link, FOLLOW_LINKS).is_some()
    }

    /// Opens a directory below `top`. Returns `None` if a refused link leads to it: a process of the job's owner may have
    /// put it there during the search.
    fn open_subdirectory(&self, top: &OwnedFd, below: &Path, links: ResolveFlags) -> Option<Dir> {
        let opened = resolve::open(top, &Path::new(".").join(below), OFlags::DIRECTORY | OFlags::CLOEXEC, links);
        opened.ok().filter(|dir| refuse_proc(dir).is_ok() && self.shows(dir)).and_then(|dir| Dir::new(dir).ok())
    }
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
    let link = resolve::open(top, link, flags, REFUSE_LINKS);
    let target = link.and_then(|link| rustix::fs::readlinkat(link, "", Vec::new()));
    target.ok().and_then(|target| target.into_string().ok()).unwrap_or_default()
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
        JobDir::of_node(dir.to_owned()).find_matches(&patterns).unwrap()
    }

    fn found(dir: &Path, patterns: &[&str]) -> Vec<String> {
        search(dir, patterns).index.files.into_keys().collect()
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
        assert_eq!(search(dir.path(), &["model", "runs"]).index.links["model"], "runs/3");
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
        let removes = |_: &Path| fs::remove_file(dir.path().join("inner/token")).is_ok();
        let found = JobDir::of_node(dir.path().to_owned()).find_all(MAX_TREE_FILES, removes).unwrap();
        assert!(found.index.files.is_empty() && found.directory_changed > before);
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
        let outputs = search(dir.path(), &["out"]);
        assert_eq!(outputs.index.links, [("out/b".into(), "a".into()), ("out/c".into(), "none".into())].into());
        assert_eq!(outputs.index.files["out/latest"], Entry::of(&dir.path().join("step-7").metadata().unwrap()));
        assert_eq!(outputs.needed_paths(), None);
    }

    #[test]
    fn links_that_leave_the_directory_are_named_and_not_followed() {
        let (dir, other) = (dir_with(&[]), dir_with(&["secret"]));
        symlink(other.path().join("secret"), dir.path().join("file")).unwrap();
        symlink(Path::new("..").join(other.path().file_name().unwrap()), dir.path().join("dir")).unwrap();
        let outputs = search(dir.path(), &["**"]);
        assert!(outputs.index.leaves().next().is_none());
        let note = outputs.note_of_left_out().unwrap().to_string();
        assert!(note.contains("`file` (a link") && note.contains("`dir` (a link"), "{note}");
        assert!(
            outputs.dir.open_subdirectory(&open_dir(dir.path()).unwrap(), Path::new("dir"), REFUSE_LINKS).is_none()
        );
        for links in [REFUSE_LINKS, FOLLOW_LINKS] {
            assert!(open_below(dir.path(), Path::new("file"), links).is_err());
            assert!(open_below(dir.path(), Path::new("dir/secret"), links).is_err());
            assert!(open_below(Path::new("/"), Path::new("proc/version"), links).is_err());
        }
    }
}
