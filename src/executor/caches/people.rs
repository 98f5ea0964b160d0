//! `CacheDirs` keeps a directory for each person between jobs, which jobs find in `FLOCKWORK_CACHE_DIR`.
//!
//! - A person has one directory for each value of `user`. So an isolated job cannot plant a program for a job of root.
//! - The node cannot know which files of a directory belong together. So it *retires* a whole directory: the next job gets a
//!   new one, and the old one is removed after its last job.
//! - Only unused environments of `software` are evicted one by one. Those that jobs need may exceed the limit.
//! - A directory is retired if it still exceeds the limit, if the disk gets full, or if a token of its person is revoked.
//!
//! A directory is `<person>-<user>-<generation>/files`. The person's hash includes the number of revoked tokens with this name.
//! So a revocation also counts if a new token gets the name at once, or if the node was down.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{entries_of, remove_dir};
use crate::launch::account::Identity;
use crate::software::shared::{self, Eviction};
use flockwork_io::credentials::Credentials;
use flockwork_io::log::info;
use flockwork_io::machine::DiskSpace;
use flockwork_io::private::{self, Access};
use flockwork_model::spec::Spec;

/// The pause after a directory was measured, as a multiple of the time that this took.
const MEASURE_IDLE_FACTOR: u32 = 100;

/// A directory with more entries counts as too large.
const MAX_ENTRIES: u64 = 2_000_000;

/// If the disk is full, a smaller directory stays. Its removal would not help.
pub(crate) const MIN_FREED_BYTES: u64 = 1 << 20;

/// The directories of all people on one node.
#[derive(Debug)]
pub(crate) struct CacheDirs {
    dir: PathBuf,
    limit_bytes: u64,
    credentials: Option<Arc<Credentials>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    current: BTreeMap<Key, Current>,
    retired: Vec<Arc<CacheDir>>,
    last_generation: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    person: u128,
    user: u128,
}

#[derive(Debug)]
struct Current {
    dir: Arc<CacheDir>,
    /// The size at the last measurement. If that was too much, it leaves out the environments that jobs need.
    bytes: u64,
    /// Whether a job has had the directory since then.
    may_have_changed: bool,
    next_measurement: Instant,
}

impl Current {
    fn new(path: PathBuf) -> Self {
        Self { dir: Arc::new(CacheDir(path)), bytes: 0, may_have_changed: true, next_measurement: Instant::now() }
    }
}

/// The directory of one person. It is not removed while a pod holds this value.
#[derive(Debug)]
pub(crate) struct CacheDir(PathBuf);

impl CacheDir {
    /// The directory that jobs get. Only the node can change the one above it.
    pub(crate) fn files(&self) -> PathBuf {
        self.0.join("files")
    }
}

/// The owner of the files of a directory on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The user of the node.
    Node,
    /// Another user, who reaches the directory by its path.
    User(Identity),
    /// [`Identity::NOBODY`]. Jobs reach the directory only through a mount that shows their own user as the owner.
    Mapped,
}

impl CacheDirs {
    /// Finds the directories of earlier starts. Blocks.
    pub(super) fn open(dir: PathBuf, limit_bytes: u64, credentials: Option<Arc<Credentials>>) -> Self {
        let mut found: Vec<_> = entries_of(&dir).filter_map(|path| Some((parse_name(&path)?, path))).collect();
        found.sort();
        let mut state = State::default();
        for ((key, generation), path) in found {
            state.last_generation = state.last_generation.max(generation);
            state.retired.extend(state.current.insert(key, Current::new(path)).map(|older| older.dir));
        }
        Self { dir, limit_bytes, credentials, state: Mutex::new(state) }
    }

    /// Returns the directory for a job, and creates it if necessary. Returns `None` if the job's token was revoked, or if the
    /// node keeps no caches. Blocks.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub(crate) fn take(&self, spec: &Spec, owner: Owner) -> io::Result<Option<Arc<CacheDir>>> {
        let Some(person) = self.person_of(spec).filter(|_| self.limit_bytes > 0) else { return Ok(None) };
        let (kind, identity) = match owner {
            Owner::Node => ("node".to_owned(), None),
            Owner::User(user) => (format!("{}:{}", user.uid, user.gid), Some(user)),
            Owner::Mapped => ("mapped".to_owned(), Some(Identity::NOBODY)),
        };
        let key = Key { person, user: hash(&format!("{kind} {}", spec.user.as_deref().unwrap_or_default())) };
        let mut state = self.state.lock();
        let State { current, last_generation, .. } = &mut *state;
        let current = current.entry(key).or_insert_with(|| {
            *last_generation += 1;
            Current::new(self.dir.join(format!("{:032x}-{:032x}-{last_generation}", key.person, key.user)))
        });
        current.may_have_changed = true;
        let dir = Arc::clone(&current.dir);
        drop(state);
        let files = dir.files();
        let is_ready = |found: fs::Metadata| found.is_dir() && identity.is_none_or(|user| user.uid == found.uid());
        if !fs::symlink_metadata(&files).is_ok_and(is_ready) {
            if matches!(owner, Owner::User(_)) {
                private::create_dir(&self.dir, Access::Passage)?;
                private::create_dir(&dir.0, Access::Passage)?;
            }
            private::create_dir(&files, Access::Owner)?;
            identity.map(|user| user.owns(&[files])).transpose()?;
        }
        Ok(Some(dir))
    }

    /// Returns the directory that a pod has had before a restart of the node.
    pub(crate) fn find(&self, files: &Path) -> Option<Arc<CacheDir>> {
        let state = self.state.lock();
        state
            .current
            .values()
            .map(|current| &current.dir)
            .chain(&state.retired)
            .find(|dir| dir.files() == files)
            .cloned()
    }

    /// Whether new jobs still get this directory.
    pub(crate) fn is_current(&self, dir: &Arc<CacheDir>) -> bool {
        self.state.lock().current.values().any(|current| Arc::ptr_eq(&current.dir, dir))
    }

    fn person_of(&self, spec: &Spec) -> Option<u128> {
        let Some(name) = &spec.submitted_by else { return Some(WITHOUT_TOKEN) };
        let Some(credentials) = &self.credentials else { return Some(hash_of_person(name, 0)) };
        let revocations = *credentials.revocations_by_name().get(name)?;
        let is_revoked = spec.token_id.is_some_and(|token| credentials.was_revoked(token));
        (!is_revoked).then(|| hash_of_person(name, revocations))
    }

    /// Retires the directories that must go, and removes those that no job uses. Blocks.
    pub(super) fn trim(&self) {
        self.measure();
        let mut missing = DiskSpace::at(&self.dir).bytes_missing_for_cache(0);
        let mut state = self.state.lock();
        let people = self.credentials.as_ref().filter(|_| !state.current.is_empty()).map(|credentials| {
            let names = credentials.revocations_by_name();
            names.iter().map(|(name, count)| hash_of_person(name, *count)).collect::<BTreeSet<u128>>()
        });
        let mut by_size: Vec<(u64, Key)> = state.current.iter().map(|(key, current)| (current.bytes, *key)).collect();
        by_size.sort_unstable();
        for (bytes, key) in by_size.into_iter().rev() {
            let reason = if key.person != WITHOUT_TOKEN && people.as_ref().is_some_and(|all| !all.contains(&key.person))
            {
                "a token of its person was revoked"
            } else if bytes > self.limit_bytes {
                "it is larger than --cache-limit"
            } else if missing > 0 && bytes >= MIN_FREED_BYTES {
                "the disk is nearly full"
            } else {
                continue;
            };
            missing = missing.saturating_sub(bytes);
            let Some(Current { dir, .. }) = state.current.remove(&key) else { continue };
            info!(dir = %dir.0.display(), reason, "the cache directory of a person is cleared");
            state.retired.push(dir);
        }
        let unused: Vec<_> = state.retired.extract_if(.., |dir| Arc::strong_count(dir) == 1).collect();
        drop(state);
        for dir in unused {
            remove_dir(&dir.0);
        }
    }

    /// Measures the directories that jobs may have changed. Blocks.
    fn measure(&self) {
        let mut due = Vec::new();
        for (key, current) in &mut self.state.lock().current {
            if current.may_have_changed && current.next_measurement <= Instant::now() {
                current.may_have_changed = Arc::strong_count(&current.dir) > 1;
                due.push((*key, current.dir.files()));
            }
        }
        for (key, files) in due {
            let begun = Instant::now();
            let mut bytes = size_of_dir(files.clone());
            let excess = bytes.saturating_sub(self.limit_bytes);
            let wanted = excess.max(DiskSpace::at(&self.dir).bytes_missing_for_cache(0));
            let eviction = if bytes == u64::MAX { Eviction::default() } else { shared::evict(&files, wanted) };
            // The cache of uv has the packages of a needed environment once more.
            bytes = bytes.saturating_sub(eviction.freed).saturating_sub(eviction.needed.saturating_mul(2));
            let pause: Duration = begun.elapsed() * MEASURE_IDLE_FACTOR;
            if let Some(current) = self.state.lock().current.get_mut(&key) {
                (current.bytes, current.next_measurement) = (bytes, Instant::now() + pause);
                // The environments can go when their jobs have ended.
                current.may_have_changed |= eviction.needed > 0;
            }
        }
    }
}

/// The person of all jobs that were submitted without a token.
const WITHOUT_TOKEN: u128 = 0;

fn hash_of_person(name: &str, revocations: usize) -> u128 {
    hash(&format!("{revocations} {name}"))
}

fn hash(text: &str) -> u128 {
    u128::from_be_bytes(blake3::hash(text.as_bytes()).as_bytes()[..16].try_into().expect("16 of 32 bytes"))
}

/// Reads the key and the generation from the name of a directory.
fn parse_name(path: &Path) -> Option<(Key, u64)> {
    let (person, rest) = path.file_name()?.to_str()?.split_once('-')?;
    let (user, generation) = rest.split_once('-')?;
    let number = |text| u128::from_str_radix(text, 16).ok();
    Some((Key { person: number(person)?, user: number(user)? }, generation.parse().ok()?))
}

/// The space that a directory takes on the disk. `u64::MAX` if it has too many entries or levels to measure. Blocks.
pub(crate) fn size_of_dir(top: PathBuf) -> u64 {
    let (mut bytes, mut seen, mut unread, mut linked) = (0_u64, 0, vec![top], BTreeSet::new());
    while let Some(dir) = unread.pop() {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::InvalidFilename => return u64::MAX,
            entries => entries.into_iter().flatten().flatten(),
        };
        for entry in entries {
            seen += 1;
            if seen > MAX_ENTRIES {
                return u64::MAX;
            }
            let Ok(found) = entry.metadata() else { continue };
            if found.is_dir() {
                unread.push(entry.path());
            } else if found.nlink() > 1 && !linked.insert(found.ino()) {
                continue;
            }
            bytes = bytes.saturating_add(found.blocks().saturating_mul(512));
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(dirs: &CacheDirs, person: &str, user: Option<&str>) -> Arc<CacheDir> {
        let spec = Spec { submitted_by: Some(person.to_owned()), user: user.map(str::to_owned), ..Spec::default() };
        dirs.take(&spec, Owner::Node).unwrap().unwrap()
    }

    #[test]
    fn each_person_and_user_has_a_directory_that_outlives_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let open = || CacheDirs::open(dir.path().join("caches"), 1 << 20, None);
        let dirs = open();
        let all = [("ana", None), ("bob", None), ("ana", Some("isolated"))];
        let paths = all.map(|(person, user)| take(&dirs, person, user).files());
        assert_eq!(paths.iter().collect::<BTreeSet<_>>().len(), 3);
        assert_eq!(take(&open(), "bob", None).files(), paths[1]);
    }

    #[test]
    fn too_large_directory_is_replaced_at_once_and_removed_after_its_last_job() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = CacheDirs::open(dir.path().join("caches"), 64 << 10, None);
        let (large, small) = (take(&dirs, "ana", None), take(&dirs, "bob", None).files());
        let file = large.files().join("file");
        let content: Vec<u8> = (0..256 << 10).map(|_| rand::random()).collect();
        fs::write(&file, content).unwrap();
        fs::File::open(&file).unwrap().sync_all().unwrap();
        dirs.trim();
        assert!(file.exists() && take(&dirs, "ana", None).files() != large.files());
        drop(large);
        dirs.trim();
        assert!(!file.exists() && small.exists());
    }
}
