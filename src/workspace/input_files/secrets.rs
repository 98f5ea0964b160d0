//! `SecretFilter` decides about the files of a project that may be secret, if no other rule has.
//!
//! The first rule that fits decides:
//!
//! 1. A file that Git tracks, or that a job has returned, is sent.
//! 2. A source file is sent.
//! 3. A small file with a private key or a token stays.
//! 4. With a suspicious name, the submit is refused. A name is only a guess, and either choice could be wrong.
//!
//! Few files reach rule 3 or 4, so Git and the ledger are asked last, and usually not at all.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, Metadata};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::time::SystemTime;

use flockwork_io::private;
use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;

use super::git::tracked_below;
use super::ledger::{Fact, Ledger};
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
    pub(super) suspicious: Vec<String>,
    pub(super) always_suspicious: Vec<String>,
}

pub(super) static FILE_RULES: LazyLock<FileRules> =
    LazyLock::new(|| toml::from_str(include_str!("file_rules.toml")).expect("the rules are a valid constant"));

static PRIVATE_CONTENT: LazyLock<Regex> = LazyLock::new(|| {
    RegexBuilder::new(&FILE_RULES.private_contents.join("|"))
        .unicode(false)
        .build()
        .expect("the expressions are valid constants")
});

/// The verdict on a file by its path alone.
#[derive(Debug)]
pub(super) struct Suspicion {
    /// The file and the directories above it, as far as their names suggest a secret.
    pub(super) paths: Vec<String>,
    /// Whether rule 1 applies. It does not to a name such as `prod.env`, to a secret's name that Git ignores, or to the
    /// target of a link.
    pub(super) trusts_origin: bool,
}

#[derive(Debug, Default)]
pub(super) struct SecretFilter {
    root: PathBuf,
    /// The files that stay by rule 3.
    pub(super) withheld: BTreeSet<String>,
    /// The paths that `.flockworkignore` must name by rule 4.
    pub(super) undecided: BTreeSet<String>,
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
        let extension = Path::new(name.trim_end_matches('~')).extension().unwrap_or_default();
        if FILE_RULES.source_extensions.contains(&extension.to_string_lossy().to_lowercase()) {
            return true;
        }
        let is_private = found.len() <= FILE_RULES.max_searched_bytes && !self.harmless.has(&self.root, name, found);
        if !is_private && suspicion.paths.is_empty() {
            return true;
        }
        if suspicion.trusts_origin && (self.is_tracked(name) || self.was_returned(name)) {
            return true;
        }
        if is_private {
            self.withheld.insert(name.to_owned());
        } else {
            self.undecided.extend(suspicion.paths);
        }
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
            key: blake3::hash(FILE_RULES.private_contents.concat().as_bytes()).into(),
            saved: bytes.as_chunks().0.iter().copied().collect(),
            is_torn: !bytes.len().is_multiple_of(16),
            ..Self::default()
        }
    }

    /// Searches the file if its version is new.
    fn has(&mut self, root: &Path, name: &str, found: &Metadata) -> bool {
        let version = FileVersion::of(found);
        let named = [version.bytes().as_flattened(), name.as_bytes()].concat();
        let hash = blake3::keyed_hash(&self.key, &named).as_bytes().as_chunks().0[0];
        if self.saved.contains(&hash) {
            self.known.push(hash);
            return true;
        }
        // The upload reports a file that cannot be read.
        let Ok(content) = fs::read(root.join(name)) else { return true };
        let is_harmless = !PRIVATE_CONTENT.is_match(&content);
        if is_harmless && self.opened_at.is_some_and(|now| version.is_settled_at(now)) {
            self.new.push(hash);
        }
        is_harmless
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
