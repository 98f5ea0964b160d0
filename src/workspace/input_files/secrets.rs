//! `SecretFilter` decides about the files of a project that may be secret, if no other rule has.
//!
//! The first rule that fits decides:
//!
//! 1. A file that Git tracks, or that a job has returned, is sent.
//! 2. A source file is sent, unless Git ignores it.
//! 3. A small file with a private key or a token stays.
//! 4. The user [decides](super::undecided) about a suspicious name, a small text with a password, and a text that `.gitignore`
//!    names. For a source file, the name does not count, and the user also decides about a key.
//!
//! Few files reach rule 3 or 4, so Git and the ledger are asked last, and usually not at all.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, Metadata};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::time::SystemTime;

use flockwork_io::private;
use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;

use super::git::tracked_below;
use super::ledger::{Fact, Ledger};
use super::undecided::{Doubt, Undecided};
use super::written::Notes;
use flockwork_io::file_version::FileVersion;

/// The file explains each field. It is a link into the Python package, and `cargo package` stores a copy.
#[derive(Debug, Deserialize)]
pub(super) struct FileRules {
    pub(super) credentials: Vec<String>,
    pub(super) of_editors: Vec<String>,
    source_extensions: BTreeSet<String>,
    max_searched_bytes: u64,
    private_contents: Vec<String>,
    passwords: Vec<String>,
    pub(super) suspicious: Vec<String>,
    pub(super) always_suspicious: Vec<String>,
}

pub(super) static FILE_RULES: LazyLock<FileRules> =
    LazyLock::new(|| toml::from_str(include_str!("file_rules.toml")).expect("the rules are a valid constant"));

static PRIVATE_CONTENT: LazyLock<Regex> = LazyLock::new(|| any_of(&FILE_RULES.private_contents));
static PASSWORD: LazyLock<Regex> = LazyLock::new(|| any_of(&FILE_RULES.passwords));

/// A file counts as text if so many bytes at its beginning have no zero, as in Git.
const TEXT_SAMPLE_BYTES: u64 = 8_000;

fn any_of(expressions: &[String]) -> Regex {
    RegexBuilder::new(&expressions.join("|")).unicode(false).build().expect("the expressions are valid constants")
}

/// What a search has found in a small file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    KeyOrToken,
    Password,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InGit {
    NotIgnored,
    Ignored,
    /// A line without wildcards ignores the file itself.
    IgnoredByName,
}

/// The verdict on a file by its path alone.
#[derive(Debug)]
pub(super) struct Suspicion {
    /// The file and the directories above it, as far as their names suggest a secret.
    pub(super) paths: Vec<String>,
    pub(super) git: InGit,
    /// Whether rule 1 applies. It does not to a name such as `prod.env`, to a secret's name that Git ignores, or to the
    /// target of a link.
    pub(super) trusts_origin: bool,
}

#[derive(Debug, Default)]
pub(super) struct SecretFilter {
    root: PathBuf,
    /// The files that stay by rule 3.
    pub(super) withheld: BTreeSet<String>,
    pub(super) undecided: Undecided,
    /// The answers of Git, by the directory in which it was asked.
    tracked: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    returned: OnceLock<(Ledger, BTreeSet<String>)>,
    harmless: HarmlessFiles,
}

impl SecretFilter {
    /// `root` is the real path of the project.
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), harmless: HarmlessFiles::open(root), ..Self::default() }
    }

    /// Whether the file may be sent.
    pub(super) fn admits(&mut self, name: &str, found: &Metadata, suspicion: Suspicion) -> bool {
        let Suspicion { mut paths, git, trusts_origin } = suspicion;
        let extension = Path::new(name.trim_end_matches('~')).extension().unwrap_or_default();
        let extension = extension.to_string_lossy().to_lowercase();
        let is_source = FILE_RULES.source_extensions.contains(&extension);
        if is_source && git == InGit::NotIgnored {
            return true;
        }
        let is_small = found.len() <= FILE_RULES.max_searched_bytes;
        let finding = is_small.then(|| self.harmless.search(&self.root, name, found)).flatten();
        // No key is that large, but a presentation of Keynote is.
        paths.retain(|path| !is_source && (is_small || extension != "key" || path != name));
        let is_named_text = git == InGit::IgnoredByName && is_text(&self.root.join(name));
        if finding.is_none() && paths.is_empty() && !is_named_text {
            return true;
        }
        if trusts_origin && (self.is_tracked(name) || self.was_returned(name)) {
            return true;
        }
        if finding == Some(Finding::KeyOrToken) && !is_source {
            self.withheld.insert(name.to_owned());
            return false;
        }
        paths.extend(finding.map(|_| name.to_owned()));
        if is_named_text && !paths.iter().any(|path| path == name) {
            self.undecided.add(name.to_owned(), Doubt::NamedInGitignore);
        }
        paths.into_iter().for_each(|path| self.undecided.add(path, Doubt::Secret));
        false
    }

    /// Saves which files need no further search. Call this after the last file.
    pub(super) fn save(&self) {
        self.harmless.save();
    }

    fn is_tracked(&mut self, name: &str) -> bool {
        let path = self.root.join(name);
        let nested = path.ancestors().skip(1).take_while(|dir| *dir != self.root).find(|dir| dir.join(".git").exists());
        let dir = nested.unwrap_or(&self.root);
        self.tracked.entry(dir.to_owned()).or_insert_with(|| tracked_below(dir)).contains(&path)
    }

    fn was_returned(&self, name: &str) -> bool {
        let (ledger, fetched) = self.returned.get_or_init(|| {
            let fetched = Notes::of(&self.root).map(|notes| notes.written()).unwrap_or_default();
            (Ledger::of(&self.root), fetched.into_keys().collect())
        });
        ledger.has(&Fact::CameFromJob(name)) || fetched.contains(name)
    }
}

fn is_text(path: &Path) -> bool {
    let mut sample = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(TEXT_SAMPLE_BYTES).read_to_end(&mut sample));
    read.is_ok() && !sample.contains(&0)
}

/// The versions of the files in which a search has found nothing, as hashes. So a repeated command opens only new files.
#[derive(Debug, Default)]
struct HarmlessFiles {
    file: Option<PathBuf>,
    /// The time before the directory was listed.
    opened_at: Option<SystemTime>,
    /// Other expressions give other hashes.
    key: [u8; 32],
    saved: HashSet<[u8; 16]>,
    /// Whether the file ends within a hash, so that nothing can be appended.
    is_torn: bool,
    /// Those of `saved` that still exist, and those that this command has searched.
    known: Vec<[u8; 16]>,
    new: Vec<[u8; 16]>,
}

impl HarmlessFiles {
    fn open(root: &Path) -> Self {
        let file = Notes::of(root).and_then(|notes| notes.file("harmless").ok());
        let bytes = file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
        Self {
            file,
            opened_at: Some(SystemTime::now()),
            key: blake3::hash((FILE_RULES.private_contents.concat() + &FILE_RULES.passwords.concat()).as_bytes())
                .into(),
            saved: bytes.as_chunks().0.iter().copied().collect(),
            is_torn: !bytes.len().is_multiple_of(16),
            ..Self::default()
        }
    }

    /// Searches the file if its version is new.
    fn search(&mut self, root: &Path, name: &str, found: &Metadata) -> Option<Finding> {
        let version = FileVersion::of(found);
        let named = [version.bytes().as_flattened(), name.as_bytes()].concat();
        let hash = blake3::keyed_hash(&self.key, &named).as_bytes().as_chunks().0[0];
        if self.saved.contains(&hash) {
            self.known.push(hash);
            return None;
        }
        // The upload reports a file that cannot be read.
        let content = fs::read(root.join(name)).ok()?;
        if PRIVATE_CONTENT.is_match(&content) {
            return Some(Finding::KeyOrToken);
        }
        // Compiled programs have the word in their messages.
        if PASSWORD.is_match(&content) && !content.contains(&0) {
            return Some(Finding::Password);
        }
        if self.opened_at.is_some_and(|now| version.is_settled_at(now)) {
            self.new.push(hash);
        }
        None
    }

    fn save(&self) {
        let Some(file) = self.file.as_ref().filter(|_| !self.new.is_empty()) else { return };
        // After an error, the next command reads the files again.
        let _ = if self.saved.len() > 2 * self.known.len() || self.is_torn {
            private::replace(file, [self.known.as_flattened(), self.new.as_flattened()].concat().as_slice())
        } else {
            let opened = private::file_options().create(true).append(true).open(file);
            opened.and_then(|mut opened| opened.write_all(self.new.as_flattened()))
        };
    }
}
