//! Stores the hosts through which `ssh` reaches the nodes of a cluster, and which way has worked last.
//!
//! Each cluster has a file beside the login. The Python package only checks whether that file exists.

use std::io;
use std::path::PathBuf;

use flockwork_io::private::{self, Access};
use flockwork_model::id::KeyId;
use serde::{Deserialize, Serialize};

use super::state::user_folder;

/// How commands reach the nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Way {
    #[default]
    Direct,
    Ssh,
}

/// A host as `add` or `login --ssh` has reached it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshHost {
    pub(crate) name: String,
    /// The values of `--ssh-option`.
    pub(crate) options: Vec<String>,
    /// The directory in which relative paths of these options begin.
    pub(crate) directory: PathBuf,
}

impl SshHost {
    pub fn new(name: &str, options: &[String]) -> Self {
        let directory = std::env::current_dir().ok().filter(|path| path.to_str().is_some()).unwrap_or_default();
        Self { name: name.to_owned(), options: options.to_vec(), directory }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SshHosts {
    pub way: Way,
    /// Each host with the address that its node has in the login. The host that has worked last is the first.
    pub hosts: Vec<(String, SshHost)>,
}

impl SshHosts {
    /// A damaged file counts as none.
    pub fn read(cluster: KeyId) -> Self {
        let stored = path(cluster).and_then(std::fs::read).ok();
        stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    pub fn update(cluster: KeyId, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let mut stored = Self::read(cluster);
        change(&mut stored);
        let path = path(cluster)?;
        if let Some(folder) = path.parent() {
            private::create_dir(folder, Access::Owner)?;
        }
        private::replace(&path, &serde_json::to_vec_pretty(&stored)?)
    }

    pub fn remove(cluster: KeyId) -> io::Result<()> {
        std::fs::remove_file(path(cluster)?)
    }
}

fn path(cluster: KeyId) -> io::Result<PathBuf> {
    let folder = user_folder("XDG_STATE_HOME", ".local/state");
    let folder = folder.ok_or_else(|| io::Error::other("neither XDG_STATE_HOME nor HOME is set"))?;
    Ok(folder.join(format!("ssh-hosts-{cluster}.json")))
}
