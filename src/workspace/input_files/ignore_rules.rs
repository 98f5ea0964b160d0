//! Decides which files and directories of a project stay on the user's machine.
//!
//! - In a repository, Git decides. Where it gives no answer, the patterns of `.gitignore` and `.git/info/exclude` do.
//! - These patterns also apply to a link to a directory, because a project may follow the link, and Git does not.
//! - `.flockworkignore` has the same syntax. It overrides `.gitignore` and the names of [`FILE_RULES`], and brings back
//!   collected results.
//! - `--sync` also sends what Git ignores, because data and build products are just that.
//! - Only a certain name leaves a file out. A guess goes to `secrets.rs`, as a [`Suspicion`].
//! - A job with `--sync` stands in for a local run, so the user also decides about what such a run may need: see [`Doubt`].
//! - The hidden entries of the home directory stay, because they have the logins and histories of all programs.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_client::settings::text;
use ignore::gitignore::{Gitignore, GitignoreBuilder, Glob};

use super::git::IgnoredPaths;
use super::project::ProjectKind;
use super::scan::unreadable;
use super::secrets::{FILE_RULES, InGit, Suspicion};
use super::undecided::Doubt;
use super::untidy_lines::UntidyLines;
use super::written::real_path;
use flockwork_model::stored::local_names::{VERSION_CONTROL, is_local_directory};

pub(super) const OWN_FILE: &str = ".flockworkignore";

/// What the rules say about an entry of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    Send,
    LeaveOut,
    Ask(Doubt),
}

/// The rules of the directories from the top one to the one that is being read.
#[derive(Debug)]
pub(super) struct IgnoreRules {
    /// The absolute path of the project.
    root: PathBuf,
    kind: ProjectKind,
    credentials: Gitignore,
    suspicious: Gitignore,
    always_suspicious: Gitignore,
    /// For each directory that is being read, its path if its name suggests a secret.
    suspicious_dirs: Vec<Option<String>>,
    /// The real path of the user's home directory, if it is in the project.
    home: Option<PathBuf>,
    usually_local: Gitignore,
    of_git: Vec<Gitignore>,
    /// For each directory that is being read, the answer of Git that covers it.
    listed: Vec<Option<Arc<IgnoredPaths>>>,
    /// For each of these directories, whether Git ignores it or one above it.
    within_ignored: Vec<bool>,
    of_flockwork: Vec<Gitignore>,
    untidy_lines: UntidyLines,
    /// Paths in the project that are left out whatever the rules say.
    always: BTreeSet<String>,
    /// The files that `fetch` and `results` have written.
    collected: BTreeSet<String>,
}

impl IgnoreRules {
    pub(super) fn new(
        root: &Path,
        kind: ProjectKind,
        always: BTreeSet<String>,
        collected: BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let named = |names: &[String]| rules_of(root, root, names.iter().map(String::as_str));
        let usually_local =
            rules_of(root, root, FILE_RULES.of_editors.iter().map(String::as_str).chain(VERSION_CONTROL))?;
        let mut of_git = Vec::new();
        let mut of_flockwork = Vec::new();
        let mut untidy_lines = UntidyLines::default();
        if let Some(depth) = root.ancestors().position(|dir| dir.join(".git").exists()) {
            let dirs: Vec<&Path> = root.ancestors().take(depth + 1).collect();
            of_git.push(read_of_git(dirs[depth], ".git/info/exclude")?);
            for dir in dirs[1..].iter().rev() {
                of_git.push(read_of_git(dir, ".gitignore")?);
                of_flockwork.push(read_own(dir, &mut untidy_lines)?);
            }
            // Rules that ignore the whole project, such as those of a home directory, say nothing about its files.
            for files in [&mut of_git, &mut of_flockwork] {
                if dirs[..depth].iter().any(|dir| verdict(files, dir, true) == Some(true)) {
                    files.clear();
                }
            }
        }
        Ok(Self {
            root: root.to_owned(),
            kind,
            credentials: named(&FILE_RULES.credentials)?,
            suspicious: named(&FILE_RULES.suspicious)?,
            always_suspicious: named(&FILE_RULES.always_suspicious)?,
            suspicious_dirs: Vec::new(),
            home: std::env::home_dir().and_then(|home| home.canonicalize().ok()).filter(|home| home.starts_with(root)),
            within_ignored: Vec::new(),
            usually_local,
            of_git,
            listed: Vec::new(),
            of_flockwork,
            untidy_lines,
            always,
            collected,
        })
    }

    /// Adds the rules of the directory `name`, until [`leave`](Self::leave).
    pub(super) fn enter(&mut self, name: &str) -> Result<(), Failure> {
        let dir: PathBuf = self.root.join(name).components().collect();
        let is_top = self.listed.is_empty();
        self.within_ignored.push(!is_top && (self.is_within_ignored() || self.is_ignored_by_git(&dir, true)));
        let is_suspicious = !is_top
            && (self.has_name_in(&self.suspicious, name, true) || self.is_link_to(&self.suspicious, &dir, true))
            && verdict(&self.of_flockwork, &dir, true).is_none();
        self.suspicious_dirs.push(is_suspicious.then(|| format!("{name}/")));
        let has_repository =
            dir.ancestors().take(if is_top { usize::MAX } else { 1 }).any(|dir| dir.join(".git").exists());
        let is_brought_back =
            verdict(&self.of_flockwork, &dir, true) == Some(false) && verdict(&self.of_git, &dir, true) == Some(true);
        let of_parent = self
            .listed
            .last()
            .cloned()
            .flatten()
            .filter(|ignored| !ignored.has(&dir) && !dir.is_symlink() && !is_brought_back);
        self.listed.push(if has_repository {
            IgnoredPaths::below(&dir).map(Arc::new).or(of_parent)
        } else {
            of_parent
        });
        self.of_git.push(read_of_git(&dir, ".gitignore")?);
        self.of_flockwork.push(read_own(&dir, &mut self.untidy_lines)?);
        Ok(())
    }

    pub(super) fn leave(&mut self) {
        self.listed.pop();
        self.within_ignored.pop();
        self.of_git.pop();
        self.of_flockwork.pop();
        self.suspicious_dirs.pop();
    }

    /// Call this for each entry of a directory, and then [`check_lines`](Self::check_lines).
    pub(super) fn handle_entry(&mut self, name: &str, is_dir: bool) {
        self.untidy_lines.handle_entry(&self.root, name, is_dir);
    }

    /// Refuses a line of `.flockworkignore` that misses its path.
    pub(super) fn check_lines(&self) -> Result<(), Failure> {
        self.untidy_lines.check()
    }

    pub(super) fn treatment_of(&self, name: &str, is_dir: bool, may_be_link: bool) -> Treatment {
        let path = self.root.join(name);
        let is_synced = self.kind == ProjectKind::Synced;
        if self.always.contains(name) {
            return Treatment::LeaveOut;
        }
        if let Some(is_ignored) = verdict(&self.of_flockwork, &path, is_dir) {
            return if is_ignored { Treatment::LeaveOut } else { Treatment::Send };
        }
        if !is_synced && self.is_ignored_by_git(&path, is_dir)
            || self.usually_local.matched(name, is_dir).is_ignore()
            || self.is_collected(name)
            || self.is_hidden_in_home(name)
        {
            return Treatment::LeaveOut;
        }
        let is_local = self.credentials.matched(name, is_dir).is_ignore()
            || may_be_link && self.is_link_to(&self.credentials, &path, is_dir)
            || is_dir && is_local_directory(&path, Path::exists);
        if !is_local {
            Treatment::Send
        } else if is_synced && !is_dir && has_variables(&path) {
            Treatment::Ask(Doubt::Secret)
        } else if is_synced && is_dir && is_marked_cache(&path) {
            Treatment::Ask(Doubt::Cache)
        } else {
            Treatment::LeaveOut
        }
    }

    /// Whether the user must decide before the target of this link is sent.
    pub(super) fn asks_about_link(&self, name: &str, is_dir: bool) -> bool {
        self.kind == ProjectKind::Synced && verdict(&self.of_flockwork, &self.root.join(name), is_dir).is_none()
    }

    pub(super) fn is_hidden_in_home(&self, name: &str) -> bool {
        let is_hidden = name.rsplit('/').next().is_some_and(|name| name.starts_with('.'));
        is_hidden && self.home.as_ref().is_some_and(|home| self.root.join(name).parent() == Some(home))
    }

    /// Judges the path of a file that no rule excludes. Returns `None` if `.flockworkignore` sends it.
    pub(super) fn suspicion_of(&self, name: &str, is_followed_link: bool) -> Option<Suspicion> {
        let path = self.root.join(name);
        if verdict(&self.of_flockwork, &path, false).is_some() {
            return None;
        }
        let matches = |names: &Gitignore| {
            self.has_name_in(names, name, false) || is_followed_link && self.is_link_to(names, &path, false)
        };
        let mut paths: Vec<String> = self.suspicious_dirs.iter().flatten().cloned().collect();
        if matches(&self.suspicious) {
            paths.push(name.to_owned());
        }
        // The user may have put a real secret in the place of a file that a job has once returned.
        let is_ignored = self.is_within_ignored() || self.is_ignored_by_git(&path, false);
        let stays_suspicious = !paths.is_empty() && (matches(&self.always_suspicious) || is_ignored);
        let git = match is_ignored {
            true if self.is_named_in_gitignore(&path) => InGit::IgnoredByName,
            true => InGit::Ignored,
            false => InGit::NotIgnored,
        };
        Some(Suspicion { paths, git, trusts_origin: !stays_suspicious && !is_followed_link })
    }

    /// Whether the line that ignores the file has no wildcards. Those with wildcards match each log and object file.
    fn is_named_in_gitignore(&self, path: &Path) -> bool {
        matching_line(&self.of_git, path, false).is_some_and(|line| !line.original().contains(['*', '?', '[']))
    }

    /// Whether a path that is sent is the outermost one that Git ignores.
    pub(super) fn overrides_git(&self, name: &str, is_dir: bool) -> bool {
        self.kind == ProjectKind::Synced
            && !self.is_within_ignored()
            && self.is_ignored_by_git(&self.root.join(name), is_dir)
    }

    fn is_within_ignored(&self) -> bool {
        self.within_ignored.last() == Some(&true)
    }

    /// Also finds the backup of an editor, and a name in capitals.
    fn has_name_in(&self, names: &Gitignore, name: &str, is_dir: bool) -> bool {
        names.matched(name.trim_end_matches('~').to_lowercase(), is_dir).is_ignore()
    }

    fn is_ignored_by_git(&self, path: &Path, is_dir: bool) -> bool {
        let matches_pattern = || verdict(&self.of_git, path, is_dir) == Some(true);
        match self.listed.last() {
            Some(Some(ignored)) => ignored.has(path) || is_dir && path.is_symlink() && matches_pattern(),
            Some(None) | None => matches_pattern(),
        }
    }

    /// Whether flockwork has written the file, and `.flockworkignore` names neither it nor a directory above it.
    pub(super) fn is_collected(&self, name: &str) -> bool {
        let is_named =
            |part: &Path| verdict(&self.of_flockwork, &self.root.join(part), part != Path::new(name)).is_some();
        self.collected.contains(name)
            && !Path::new(name).ancestors().filter(|part| !part.as_os_str().is_empty()).any(is_named)
    }

    /// The directories above the project do not count, whatever their names are.
    fn is_link_to(&self, names: &Gitignore, path: &Path, is_dir: bool) -> bool {
        let (Ok(target), Some(dir)) = (fs::read_link(path), path.parent()) else { return false };
        [real_path(&dir.join(target)), fs::canonicalize(path).ok()].iter().flatten().any(|target| {
            target.ancestors().take_while(|part| !self.root.starts_with(part)).any(|part| {
                let name = self.root.join(part.file_name().unwrap_or_default());
                names.matched(name, is_dir || part != target.as_path()).is_ignore()
            })
        })
    }
}

/// Whether the innermost file with a matching rule ignores the path. `None` if no rule matches.
fn verdict(files: &[Gitignore], path: &Path, is_dir: bool) -> Option<bool> {
    matching_line(files, path, is_dir).map(|line| !line.is_whitelist())
}

fn matching_line<'a>(files: &'a [Gitignore], path: &Path, is_dir: bool) -> Option<&'a Glob> {
    let above = files.iter().rev().filter(|rules| !rules.is_empty() && rules.path() != path);
    above.filter(|rules| path.starts_with(rules.path())).find_map(|rules| rules.matched(path, is_dir).inner().copied())
}

/// Whether the file is `.env` or `.env.NAME`. A program that finds none takes its defaults.
fn has_variables(path: &Path) -> bool {
    path.file_prefix().is_some_and(|prefix| prefix == ".env")
}

/// Whether only its tag makes the visible directory local. People run what a build leaves there, but environments have the tag too.
fn is_marked_cache(dir: &Path) -> bool {
    let is_visible = dir.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."));
    is_visible && !is_local_directory(dir, |marker| !marker.ends_with("CACHEDIR.TAG") && marker.exists())
}

/// Reads the lines of a file of rules. A file that cannot be read is an error, because it may protect secrets.
fn read_lines(file: &Path) -> Result<Vec<String>, Failure> {
    let bytes = match fs::read(file) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(Vec::new()),
        read => read.map_err(|error| unreadable(file, &error))?,
    };
    let bytes = text::read_from(&file.display().to_string(), &bytes[..], text::LIST)?.script();
    let lines: Vec<String> = String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect();
    // Git reads its own files as bytes. In ours, such a pattern would miss its path.
    let is_garbled = |line: &String| !line.starts_with('#') && line.contains(char::REPLACEMENT_CHARACTER);
    if bytes.contains(&0) || file.ends_with(OWN_FILE) && lines.iter().any(is_garbled) {
        return Err(Failure::usage(format!("--in: {} is not UTF-8", file.display())).with_hint("save it as UTF-8"));
    }
    Ok(lines)
}

fn read_of_git(dir: &Path, name: &str) -> Result<Gitignore, Failure> {
    let file = dir.join(name);
    rules_of(dir, &file, read_lines(&file)?.iter().map(String::as_str))
}

fn read_own(dir: &Path, untidy_lines: &mut UntidyLines) -> Result<Gitignore, Failure> {
    let file = dir.join(OWN_FILE);
    let mut lines = read_lines(&file)?;
    // For Git, a pattern that begins with `./` matches nothing. People who write it mean the file in this directory.
    for line in &mut lines {
        if let Some((sign @ ("" | "!"), path)) = line.split_once("./") {
            *line = format!("{sign}/{path}");
        }
    }
    untidy_lines.add(dir, &file, &lines);
    rules_of(dir, &file, lines.iter().map(String::as_str))
}

fn rules_of<'a>(dir: &Path, file: &Path, lines: impl Iterator<Item = &'a str>) -> Result<Gitignore, Failure> {
    let mut builder = GitignoreBuilder::new(dir);
    for (line, number) in lines.zip(1..) {
        // `UntidyLines` refuses such a line of our own file.
        if let Err(error) = builder.add_line(None, line)
            && !file.ends_with(OWN_FILE)
        {
            note(&format!("warning: {}, line {number} has no effect: {error}", file.display()));
        }
    }
    builder.build().map_err(|error| Failure::usage(format!("--in: {}: {error}", file.display())))
}
