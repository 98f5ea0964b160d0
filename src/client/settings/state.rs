//! Stores small files for the user between commands.
//!
//! - They contain the newest job (`last`), the running local cluster, the invite that all nodes of the user on this
//!   machine share, the token of `flockwork login`, and the clusters of `flockwork add --new-cluster`.
//! - The files are in `$XDG_STATE_HOME/flockwork`, by default `~/.local/state/flockwork`.
//! - Most commands work without them. Without a home directory, or with a full disk, `last`, the automatic address of a
//!   local cluster, `up -d` and `down` are missing.
//! - Each machine that shares the directory has its own local cluster ([`shared_home`]). The other files are the user's.
//! - Each file is written under a temporary name and then renamed, so readers never see an incomplete file.
//! - `flockwork up` locks the file of its cluster while it runs. Without that lock, the file is out of date. A process
//!   id alone could belong to another program by now.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_io::keys::found_cluster;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::private::{self, Access};
use flockwork_model::id::{KeyId, ObjectId};
use flockwork_model::invite::{Invite, Token};
use serde::{Deserialize, Serialize};

use super::shared_home;
use crate::output::error::{Failure, Kind};

/// The id of the newest job, and in a second line the directory from which it was submitted.
const LAST_JOB: &str = "last";
const LAST_LIST: &str = "last-list.json";
const LOCAL_CLUSTER: &str = "local-cluster.json";
const CLUSTER_LOG: &str = "local-cluster.log";
const INVITE: &str = "invite";
const FOUNDED_CLUSTERS: &str = "founded-clusters.json";
const SSH_OPTIONS: &str = "ssh-options.json";
/// An empty file. It is written whenever a node has answered slowly.
const SLOW_NODES: &str = "slow-nodes";
const LOGIN: &str = "login";
/// The id of the token that `add` or `login --ssh` has made for this machine.
const OWN_TOKEN: &str = "own-token";
/// An empty file. It is written whenever the addresses of the login were compared with the nodes.
const LOGIN_CHECKED: &str = "login-checked";
/// The notes that appear only once, as far as the user has seen them. Most are about directories that nodes lack.
const SEEN_NOTES: &str = "missing-directories.json";
/// So many of these notes are kept.
const MAX_SEEN_NOTES: usize = 200;

/// Begins the name of a file with the key of a retry whose answer was lost.
const UNANSWERED_RETRY: &str = "retry-";
/// Has a directory for each job that has submitted others.
const OF_JOBS: &str = "last-of-jobs";

/// A job's `last` is kept for this long after its newest submit.
const MAX_AGE_OF_JOBS: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The first submit of a job checks the age of so many directories.
const MAX_CHECKED_JOBS: usize = 1_000;

/// The running local cluster, as `flockwork up` stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCluster {
    /// Process id of `flockwork up`.
    pub pid: i32,
    /// HTTP addresses of the nodes.
    pub addresses: Vec<String>,
    /// Directory with the data of the nodes.
    pub dir: PathBuf,
    /// Whether that directory is deleted when the cluster stops.
    #[serde(default)]
    pub is_temporary: bool,
}

/// A cluster that `flockwork add --new-cluster` has begun to found from this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundedCluster {
    pub id: KeyId,
    /// The host of the first node.
    pub first_host: String,
    /// All hosts, as the command has named them.
    pub hosts: Vec<String>,
}

/// One of the arrays that together hold a long list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListPart {
    pub id: ObjectId,
    /// The number of its first task.
    pub first_task: u32,
    /// The number of arrays that its submit has planned, or 0. The key of a user does not tell it.
    #[serde(default)]
    pub planned_arrays: usize,
    /// Present in the newest array of a list that is submitted bit by bit. Only that array is stored here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<Growth>,
}

/// Whether further tasks should follow an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Growth {
    Open,
    Complete,
}

/// Returns the id of the job in which this command runs.
pub fn enclosing_job() -> Option<String> {
    std::env::var("FLOCKWORK_JOB_ID").ok().filter(|id| id.parse::<ObjectId>().is_ok())
}

/// The state directory of the user. `None` if neither XDG_STATE_HOME nor HOME is set.
#[derive(Debug, Clone)]
pub struct StateFolder(Option<PathBuf>);

impl StateFolder {
    /// Returns the state directory that the environment defines.
    pub fn of_user() -> Self {
        Self(user_folder("XDG_STATE_HOME", ".local/state"))
    }

    /// Returns the directory for `last`. A job has its own, so that its submits do not change the `last` of its user.
    fn of_caller(&self) -> Self {
        enclosing_job().map_or_else(|| self.clone(), |job| Self(self.path(OF_JOBS).map(|folder| folder.join(job))))
    }

    /// Deletes the directories of jobs that have submitted nothing for a long time.
    fn forget_old_jobs(&self) {
        let Some(Ok(entries)) = self.path(OF_JOBS).map(std::fs::read_dir) else { return };
        for entry in entries.flatten().take(MAX_CHECKED_JOBS) {
            if is_old(&entry) {
                // Another job may delete it at the same time.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Stores the id of the newest submitted job. After an error, only `last` does not work.
    pub fn remember_last(&self, job: ObjectId) -> io::Result<()> {
        if self.of_caller().0.is_some_and(|folder| !folder.exists()) {
            self.forget_old_jobs();
        }
        let directory = std::env::current_dir().unwrap_or_default();
        self.of_caller().write(LAST_JOB, format!("{job}\n{}", directory.display()).as_bytes())
    }

    /// Returns the directory from which the newest job was submitted, if that is `job`.
    pub(crate) fn directory_of_last(&self, job: ObjectId) -> Option<PathBuf> {
        let text = std::fs::read_to_string(self.of_caller().path(LAST_JOB)?).ok()?;
        text.strip_prefix(&format!("{job}\n")).filter(|directory| !directory.is_empty()).map(PathBuf::from)
    }

    /// Returns the newest submitted job.
    pub(crate) fn last(&self) -> Result<ObjectId, Failure> {
        let text = self.of_caller().path(LAST_JOB).and_then(|path| std::fs::read_to_string(path).ok());
        text.and_then(|text| text.lines().next()?.parse().ok()).ok_or_else(|| {
            Failure::new(Kind::NotFound, "`last` is unknown: no job was submitted from here yet")
                .with_hint("`flockwork ps` lists all jobs")
        })
    }

    /// A damaged file counts as none.
    fn read_json<T: serde::de::DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&std::fs::read(self.path(name)?).ok()?).ok()
    }

    /// Remembers a note that should appear only once, and returns whether it is new to the user.
    pub fn remember_note(&self, note: &str) -> bool {
        let mut notes: Vec<String> = self.read_json(SEEN_NOTES).unwrap_or_default();
        if notes.iter().any(|known| known == note) {
            return false;
        }
        notes.insert(0, note.to_owned());
        notes.truncate(MAX_SEEN_NOTES);
        // After an error, the next command shows the note again.
        let _ = self.write(SEEN_NOTES, &serde_json::to_vec(&notes).unwrap_or_default());
        true
    }

    pub fn remember_unanswered_retry(&self, request_hash: &str, key: &str) -> io::Result<()> {
        self.write(&format!("{UNANSWERED_RETRY}{request_hash}"), key.as_bytes())
    }

    /// Returns the key of that retry, and forgets it.
    pub fn take_unanswered_retry(&self, request_hash: &str) -> Option<String> {
        let path = self.path(&format!("{UNANSWERED_RETRY}{request_hash}"))?;
        let key = std::fs::read_to_string(&path).ok()?;
        std::fs::remove_file(path).ok().map(|()| key)
    }

    /// Stores the arrays of a long list. They count while the last of them is the newest job.
    pub fn remember_list(&self, parts: &[ListPart]) -> io::Result<()> {
        self.of_caller().write(LAST_LIST, &serde_json::to_vec(parts)?)
    }

    /// Returns the arrays of the newest long list, if `id` is the last of them.
    pub fn list_ending_with(&self, id: ObjectId) -> Option<Vec<ListPart>> {
        let parts = self.of_caller().read_json::<Vec<ListPart>>(LAST_LIST);
        parts.filter(|parts| parts.last().is_some_and(|part| part.id == id))
    }

    /// Returns the invite with which nodes of this user found clusters on this machine. Creates it if there is none. So
    /// these nodes admit each other, and those of other users do not. `None` without a state directory.
    pub fn local_invite(&self) -> io::Result<Option<Invite>> {
        let Some(folder) = &self.0 else { return Ok(None) };
        let path = folder.join(INVITE);
        if !path.exists() {
            let temporary = self.write_temporary(INVITE, found_cluster(Vec::new()).to_string().as_bytes())?;
            // If another node has created the file in the meantime, its invite counts.
            let linked = std::fs::hard_link(&temporary, &path);
            std::fs::remove_file(&temporary)?;
            if let Err(error) = linked
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                return Err(error);
            }
        }
        let invite = std::fs::read_to_string(&path)?.parse();
        invite.map(Some).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }

    /// Returns the founded clusters, the newest first.
    pub fn founded_clusters(&self) -> Vec<FoundedCluster> {
        self.read_json(FOUNDED_CLUSTERS).unwrap_or_default()
    }

    pub fn write_founded_clusters(&self, clusters: &[FoundedCluster]) -> io::Result<()> {
        self.write(FOUNDED_CLUSTERS, &serde_json::to_vec_pretty(clusters)?)
    }

    /// Lets other commands reach these hosts as `flockwork add` did.
    pub fn remember_ssh_options(&self, hosts: &[String], options: &[String]) {
        if !options.is_empty() {
            let mut all = self.ssh_options();
            all.extend(hosts.iter().map(|host| (host.clone(), options.to_vec())));
            // Without the file, these commands need the options in `~/.ssh/config`.
            let _ = self.write(SSH_OPTIONS, &serde_json::to_vec_pretty(&all).unwrap_or_default());
        }
    }

    /// Returns the values of `--ssh-option`, by host.
    pub fn ssh_options(&self) -> BTreeMap<String, Vec<String>> {
        self.read_json(SSH_OPTIONS).unwrap_or_default()
    }

    /// Returns the token that `flockwork login` has stored, with the addresses of nodes. A damaged file counts as none.
    pub fn login(&self) -> Option<Token> {
        std::fs::read_to_string(self.path(LOGIN)?).ok()?.parse().ok()
    }

    /// Stores a token with the addresses of nodes.
    pub fn write_login(&self, token: &Token) -> io::Result<()> {
        self.remove(LOGIN_CHECKED)?;
        self.write(LOGIN, token.to_string().as_bytes())
    }

    pub fn mark_login_as_own(&self, token: &Token) -> io::Result<()> {
        self.write(OWN_TOKEN, &serde_json::to_vec(&token.id())?)
    }

    /// Returns the stored login if its token was made for this machine.
    pub fn own_login(&self) -> Option<Token> {
        let id: KeyId = self.read_json(OWN_TOKEN)?;
        self.login().filter(|token| token.id() == id)
    }

    /// Replaces the addresses of the stored login, unless the login is no longer `token`.
    pub fn renew_login(&self, token: &Token, addresses: Vec<String>) -> io::Result<()> {
        if self.login().as_ref() != Some(token) {
            return Ok(());
        }
        if addresses != token.addresses {
            self.write(LOGIN, Token { addresses, ..token.clone() }.to_string().as_bytes())?;
        }
        self.write(LOGIN_CHECKED, &[])
    }

    /// Returns the time since [`renew_login`](Self::renew_login). `None` for a new login.
    pub(crate) fn age_of_login_addresses(&self) -> Option<Duration> {
        self.age(LOGIN_CHECKED)
    }

    pub(crate) fn remember_slow_nodes(&self) {
        // Without the file, each command finds that out itself.
        let _ = self.write(SLOW_NODES, &[]);
    }

    /// Returns the time since [`remember_last`](Self::remember_last).
    pub fn time_since_last(&self) -> Option<Duration> {
        self.of_caller().age(LAST_JOB)
    }

    pub(crate) fn time_since_slow_nodes(&self) -> Option<Duration> {
        self.age(SLOW_NODES)
    }

    fn age(&self, name: &str) -> Option<Duration> {
        std::fs::metadata(self.path(name)?).ok()?.modified().ok()?.elapsed().ok()
    }

    /// Removes the stored token. It is no error if there is none.
    pub fn remove_login(&self) -> io::Result<()> {
        [LOGIN, LOGIN_CHECKED, OWN_TOKEN].into_iter().try_for_each(|name| self.remove(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.path(name).map(std::fs::remove_file) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Stores the running local cluster for other commands. It counts as running until the returned file is dropped.
    pub fn write_local_cluster(&self, cluster: &LocalCluster) -> io::Result<LockedFile> {
        let temporary = self.write_temporary(LOCAL_CLUSTER, &serde_json::to_vec_pretty(cluster)?)?;
        let lock = LockedFile::lock(File::options().read(true).write(true).open(&temporary)?)?;
        std::fs::rename(&temporary, self.claim(LOCAL_CLUSTER)?)?;
        Ok(lock)
    }

    /// Returns the local cluster that runs now.
    pub fn local_cluster(&self) -> Option<LocalCluster> {
        self.open_local_cluster().map(|(cluster, _)| cluster)
    }

    /// Returns the local cluster that runs now, and its file. Another process can lock the file when `up` has ended.
    pub fn open_local_cluster(&self) -> Option<(LocalCluster, File)> {
        let file = File::open(shared_home::own_path(self.0.as_ref()?, LOCAL_CLUSTER)).ok()?;
        let cluster = serde_json::from_reader(&file).ok()?;
        matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some((cluster, file))
    }

    /// Creates an empty file for messages of a local cluster in the background, and returns its path.
    pub fn create_cluster_log(&self) -> io::Result<(PathBuf, File)> {
        let path = self.claim(CLUSTER_LOG)?;
        let file = private::file_options().create(true).write(true).truncate(true).open(&path)?;
        Ok((path, file))
    }

    /// Writes a web page that only this user can read, and returns its path.
    pub fn write_page(&self, html: &str) -> io::Result<PathBuf> {
        let path = self.create()?.join(format!("console-{:016x}.html", rand::random::<u64>()));
        private::write(&path, html).map(|()| path)
    }

    /// Returns the path for a journal of `flockwork parallel`, and deletes those that were unused for a long time.
    pub fn journal(&self, name: &str) -> io::Result<PathBuf> {
        let folder = self.create()?.join("parallel");
        private::create_dir(&folder, Access::Owner)?;
        for entry in folder.read_dir()?.flatten().take(MAX_CHECKED_JOBS).filter(is_old) {
            // Another command may delete it at the same time.
            let _ = std::fs::remove_file(entry.path());
        }
        Ok(folder.join(name))
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.0.as_ref().map(|folder| folder.join(name))
    }

    /// Returns the path for a file of which each machine has its own.
    fn claim(&self, name: &str) -> io::Result<PathBuf> {
        let folder = self.create()?;
        shared_home::claim(folder)?;
        Ok(shared_home::own_path(folder, name))
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let temporary = self.write_temporary(name, content)?;
        std::fs::rename(&temporary, temporary.with_file_name(name))
    }

    /// Writes a file beside the file `name`, and returns its path.
    fn write_temporary(&self, name: &str, content: &[u8]) -> io::Result<PathBuf> {
        // Process ids repeat between machines, so the name is random.
        let temporary = self.create()?.join(format!("{name}.{:016x}", rand::random::<u64>()));
        private::write(&temporary, content)?;
        Ok(temporary)
    }

    /// Creates the state directory if it does not exist.
    fn create(&self) -> io::Result<&Path> {
        let Some(folder) = &self.0 else {
            return Err(io::Error::new(io::ErrorKind::NotFound, "neither XDG_STATE_HOME nor HOME is set"));
        };
        private::create_dir(folder, Access::Owner)?;
        Ok(folder)
    }
}

/// Returns `$variable/flockwork`, or `~/fallback/flockwork`. Relative paths are ignored, as XDG demands.
pub fn user_folder(variable: &str, fallback: &str) -> Option<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute(variable).or_else(|| absolute("HOME").map(|home| home.join(fallback)))?;
    Some(base.join(Path::new("flockwork")))
}

fn is_old(entry: &std::fs::DirEntry) -> bool {
    entry.metadata().ok().and_then(|found| found.modified().ok()?.elapsed().ok()) > Some(MAX_AGE_OF_JOBS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_cluster_runs_while_its_file_is_locked() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateFolder(Some(folder.path().join("deeper")));
        assert_eq!(state.local_cluster(), None);
        let cluster = LocalCluster {
            pid: std::process::id() as i32,
            addresses: vec!["127.0.0.1:1".into()],
            dir: "/tmp".into(),
            is_temporary: false,
        };
        let lock = state.write_local_cluster(&cluster).unwrap();
        assert_eq!(state.local_cluster(), Some(cluster.clone()));
        let _copy_of_a_child = lock.try_clone().unwrap();
        drop(lock);
        assert_eq!(state.local_cluster(), None);
        let _lock = state.write_local_cluster(&cluster).unwrap();
        assert_eq!(state.local_cluster(), Some(cluster), "the next cluster replaces the file");
    }

    #[test]
    fn all_nodes_of_a_user_get_one_invite() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateFolder(Some(folder.path().join("deeper")));
        let first = state.local_invite().unwrap().unwrap();
        assert_eq!(state.local_invite().unwrap(), Some(first));
        std::fs::write(folder.path().join("deeper/invite"), "fwi_a").unwrap();
        assert!(state.local_invite().is_err());
        assert_eq!(StateFolder(None).local_invite().unwrap(), None);
    }

    #[test]
    fn last_returns_the_stored_job() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateFolder(Some(folder.path().to_owned()));
        assert_eq!(state.last().unwrap_err().kind, Kind::NotFound);
        state.remember_last(ObjectId(7)).unwrap();
        assert_eq!(state.last().unwrap(), ObjectId(7));
        assert_eq!(StateFolder(None).last().unwrap_err().kind, Kind::NotFound);
    }
}
