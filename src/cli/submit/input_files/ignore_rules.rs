//! Decides which files and directories of a project stay on the user's machine.
//!
//! - In a repository, Git decides. Where it gives no answer, the patterns of `.gitignore` and `.git/info/exclude` do.
//! - These patterns also apply to a link to a directory, because a project may follow the link, and Git does not.
//! - `.flockworkignore` has the same syntax. It overrides `.gitignore`, [`CREDENTIALS`] and [`USUALLY_LOCAL`], and
//!   brings back collected results.
//! - `--sync` also sends what Git ignores, because data and build products are just that. [`PROBABLE_SECRETS`] stay.
//! - The hidden entries of the home directory stay, because they have the logins and histories of all programs.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::git::IgnoredPaths;
use super::project::ProjectKind;
use super::scan::unreadable;
use super::written::real_path;
use crate::output::error::Failure;
use crate::output::render::note;
use crate::settings::text;
use flockwork_model::stored::local_names::{VERSION_CONTROL, is_local_directory};

/// Files and directories that usually have secrets. Links to them, or into them, are left out too.
const CREDENTIALS: &str = "\
    .env .env.* *.env .envrc .git-credentials .netrc .npmrc .pgpass .pypirc \
    id_dsa* id_ecdsa* id_ed25519* id_rsa* *.ppk \
    .aws/ .azure/ .docker/ .gnupg/ .kube/ .ssh/";

/// Names that count as secrets where Git ignores them, in any case of their letters.
const PROBABLE_SECRETS: &str = "\
    .env* *.pem *.pem.* *.key *.key.* *.p12 *.pfx *.jks *.keystore *.kdbx *.tfstate *.tfstate.* *.tfvars *.tfvars.* \
    *secret* *credential* *password* *api_key* *apikey* token .token *.token token.txt token.json";

/// Further names that get a warning when they are sent. They do not stay, because scripts may rely on them.
const FURTHER_SECRETS: &str = ".renviron **/.dvc/config.local kubeconfig *.kubeconfig *.curl";

/// The files of desktops and editors. The model names the directories that each machine makes for itself.
const USUALLY_LOCAL: &str = ".DS_Store .*.swp .~lock.*# ~$*";

/// The rules of the directories from the top one to the one that is being read.
#[derive(Debug)]
pub(super) struct IgnoreRules {
    /// The absolute path of the project.
    root: PathBuf,
    kind: ProjectKind,
    credentials: Gitignore,
    probable_secrets: Gitignore,
    further_secrets: Gitignore,
    /// The real path of the user's home directory, if it is in the project.
    home: Option<PathBuf>,
    usually_local: Gitignore,
    of_git: Vec<Gitignore>,
    /// For each directory that is being read, the answer of Git that covers it.
    listed: Vec<Option<Arc<IgnoredPaths>>>,
    /// For each of these directories, whether Git ignores it or one above it.
    within_ignored: Vec<bool>,
    of_flockwork: Vec<Gitignore>,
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
        let credentials = rules_of(root, root, CREDENTIALS.split(' '))?;
        let usually_local = rules_of(root, root, USUALLY_LOCAL.split(' ').chain(VERSION_CONTROL))?;
        let mut of_git = Vec::new();
        if let Some(depth) = root.ancestors().position(|dir| dir.join(".git").exists()) {
            let dirs: Vec<&Path> = root.ancestors().take(depth + 1).collect();
            of_git.push(read(dirs[depth], ".git/info/exclude")?);
            for dir in dirs[1..].iter().rev() {
                of_git.push(read(dir, ".gitignore")?);
                if dir.join(".flockworkignore").exists() && !root.join(".flockworkignore").exists() {
                    note(&format!(
                        "warning: {}/.flockworkignore is above the project, so it has no effect",
                        dir.display()
                    ));
                }
            }
            // A repository that ignores the whole project, such as one of a home directory, says nothing about it.
            if dirs[..depth].iter().any(|dir| verdict(&of_git, dir, true) == Some(true)) {
                of_git.clear();
            }
        }
        Ok(Self {
            root: root.to_owned(),
            kind,
            credentials,
            probable_secrets: rules_of(root, root, PROBABLE_SECRETS.split(' '))?,
            further_secrets: rules_of(root, root, FURTHER_SECRETS.split(' '))?,
            home: std::env::home_dir().and_then(|home| home.canonicalize().ok()).filter(|home| home.starts_with(root)),
            within_ignored: Vec::new(),
            usually_local,
            of_git,
            listed: Vec::new(),
            of_flockwork: Vec::new(),
            always,
            collected,
        })
    }

    /// Adds the rules of the directory `name`, until [`leave`](Self::leave).
    pub(super) fn enter(&mut self, name: &str) -> Result<(), Failure> {
        let dir: PathBuf = self.root.join(name).components().collect();
        let is_top = self.listed.is_empty();
        self.within_ignored.push(!is_top && (self.is_within_ignored() || self.is_ignored_by_git(&dir, true)));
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
        self.of_git.push(read(&dir, ".gitignore")?);
        self.of_flockwork.push(read(&dir, ".flockworkignore")?);
        Ok(())
    }

    pub(super) fn leave(&mut self) {
        self.listed.pop();
        self.within_ignored.pop();
        self.of_git.pop();
        self.of_flockwork.pop();
    }

    pub(super) fn excludes(&self, name: &str, is_dir: bool) -> bool {
        let path = self.root.join(name);
        let is_local = || {
            self.usually_local.matched(&path, is_dir).is_ignore()
                || self.credentials.matched(&path, is_dir).is_ignore()
                || self.is_link_to(&self.credentials, &path, is_dir)
                || self.is_collected(name)
                || self.is_hidden_in_home(name)
                || is_dir && is_local_directory(&path, Path::exists)
        };
        let follows_git = || match self.kind {
            ProjectKind::Plain => self.is_ignored_by_git(&path, is_dir),
            ProjectKind::Synced => {
                (self.is_within_ignored() || self.is_ignored_by_git(&path, is_dir))
                    && (self.is_probable_secret(name, is_dir) || self.is_link_to(&self.probable_secrets, &path, is_dir))
            }
        };
        self.always.contains(name)
            || verdict(&self.of_flockwork, &path, is_dir).unwrap_or_else(|| follows_git() || is_local())
    }

    pub(super) fn is_hidden_in_home(&self, name: &str) -> bool {
        let is_hidden = name.rsplit('/').next().is_some_and(|name| name.starts_with('.'));
        is_hidden && self.home.as_ref().is_some_and(|home| self.root.join(name).parent() == Some(home))
    }

    /// Whether the name suggests a secret, and `.flockworkignore` says nothing about it.
    pub(super) fn is_supposed_secret(&self, name: &str, is_dir: bool) -> bool {
        let is_further = || self.further_secrets.matched(self.root.join(name.to_lowercase()), is_dir).is_ignore();
        (self.is_probable_secret(name, is_dir) || is_further())
            && verdict(&self.of_flockwork, &self.root.join(name), is_dir).is_none()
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

    /// The compiled form of a source such as `secret.c` is no secret, and the linker needs it.
    fn is_probable_secret(&self, name: &str, is_dir: bool) -> bool {
        let is_compiled = [".o", ".lo", ".a", ".so", ".d", ".class"].iter().any(|ending| name.ends_with(ending));
        (is_dir || !is_compiled)
            && self
                .probable_secrets
                .matched(self.root.join(name.trim_end_matches('~').to_lowercase()), is_dir)
                .is_ignore()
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
    let above = files.iter().rev().filter(|rules| !rules.is_empty() && rules.path() != path);
    above.filter(|rules| path.starts_with(rules.path())).find_map(|rules| match rules.matched(path, is_dir) {
        Match::None => None,
        Match::Ignore(_) => Some(true),
        Match::Whitelist(_) => Some(false),
    })
}

/// Reads a file of rules for `dir`. A file that cannot be read is an error, because it may protect secrets.
fn read(dir: &Path, name: &str) -> Result<Gitignore, Failure> {
    let file = dir.join(name);
    let bytes = match fs::read(&file) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Gitignore::empty());
        }
        read => read.map_err(|error| unreadable(&file, &error))?,
    };
    let bytes = text::read_from(&file.display().to_string(), &bytes[..], text::LIST)?.script();
    if bytes.contains(&0) {
        return Err(Failure::usage(format!("--in: {} is not UTF-8", file.display())).with_hint("save it as UTF-8"));
    }
    // Git reads its own files as bytes.
    if name == ".flockworkignore" && str::from_utf8(&bytes).is_err() {
        note(&format!(
            "warning: {} is not UTF-8, so its patterns with letters such as é may match nothing",
            file.display()
        ));
    }
    // For Git, a pattern that begins with `./` matches nothing. People who write it mean the file in this directory.
    let anchored = |line: &str| match line.split_once("./") {
        Some((sign @ ("" | "!"), path)) if name == ".flockworkignore" => format!("{sign}/{path}"),
        Some(_) | None => line.to_owned(),
    };
    let lines: Vec<String> = String::from_utf8_lossy(&bytes).lines().map(anchored).collect();
    rules_of(dir, &file, lines.iter().map(String::as_str))
}

fn rules_of<'a>(dir: &Path, file: &Path, lines: impl Iterator<Item = &'a str>) -> Result<Gitignore, Failure> {
    let mut builder = GitignoreBuilder::new(dir);
    for (line, number) in lines.zip(1..) {
        if let Err(error) = builder.add_line(None, line) {
            note(&format!("warning: {}, line {number} has no effect: {error}", file.display()));
        }
    }
    builder.build().map_err(|error| Failure::usage(format!("--in: {}: {error}", file.display())))
}
