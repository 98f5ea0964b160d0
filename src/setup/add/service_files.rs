//! Names the files of a node's service on a host of `flockwork add`, and stores its settings.
//!
//! - The unit and the crontab line are equal on all hosts, and all that differs is in these files. So machines can
//!   share a home directory, and no text of the user needs the quoting of systemd or cron.
//! - The paths depend only on the user and on `HOME`, because SSH, systemd and cron set different variables.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::settings::shared_home;
use flockwork_io::private::{self, Access};
use serde::{Deserialize, Serialize};

use crate::local::node_process::Announcement;

/// The program of root. The script in [`ssh`](super::ssh) has both paths, too.
pub(super) const SYSTEM_PROGRAM: &str = "/usr/local/bin/flockwork";
/// The program of other users, below their home directory.
pub(super) const USER_PROGRAM: &str = ".local/bin/flockwork";

/// The directory with the default data directory, below the home directory.
const DATA_FOLDER: &str = ".local/share/flockwork";
const ROOT_DATA_DIR: &str = "/var/lib/flockwork";

const INSTALL_LOCK: &str = "install.lock";
const DEPARTURE: &str = "departure.json";
const FOOTPRINT: &str = "before-add.json";

/// How the service starts its node. It has no `Debug`, because the invite is secret until it ends.
#[derive(Serialize, Deserialize)]
pub(super) struct ServiceSettings {
    /// After its end, the invite still names the cluster and the addresses of members. The first node has none.
    pub(super) invite: String,
    /// Options of `flockwork node`, each as `--name=value`, that apply unless `options` sets them.
    pub(super) defaults: Vec<String>,
    /// The options of `flockwork node` that the user has written.
    pub(super) options: Vec<String>,
    /// `PATH` of the node and its jobs.
    pub(super) path: String,
    /// The values that a login gives to the variables of `--inherit-env`, and the installer's `CUDA_VISIBLE_DEVICES`.
    #[serde(default)]
    pub(super) variables: BTreeMap<String, String>,
}

/// The places of this user's service on this machine.
#[derive(Debug)]
pub(super) struct ServiceFiles {
    pub(super) is_root: bool,
    pub(super) home: PathBuf,
    dir: PathBuf,
}

impl ServiceFiles {
    pub(super) fn of_user() -> Result<Self, Failure> {
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let home = home.ok_or_else(|| Failure::usage("HOME is not set"))?;
        let is_root = rustix::process::geteuid().is_root();
        let dir = if is_root {
            PathBuf::from("/var/lib/flockwork-service")
        } else {
            shared_home::own_path(&home.join(DATA_FOLDER), "service")
        };
        Ok(Self { is_root, home, dir })
    }

    /// Like [`of_user`](Self::of_user), and creates the directory.
    pub(super) fn create() -> Result<Self, Failure> {
        let unclaimed = Self::of_user()?;
        if !unclaimed.is_root {
            let folder = unclaimed.home.join(DATA_FOLDER);
            shared_home::claim(&folder).map_err(cannot_write(&folder))?;
        }
        // Another machine with this home directory may have been faster.
        let files = Self::of_user()?;
        private::create_dir(&files.dir, Access::Owner).map_err(cannot_write(&files.dir))?;
        Ok(files)
    }

    pub(super) fn program(&self) -> PathBuf {
        if self.is_root { SYSTEM_PROGRAM.into() } else { self.home.join(USER_PROGRAM) }
    }

    /// Returns the option for the data directory of root. Jobs of other users cannot pass through root's home directory.
    /// A node that root has started by hand keeps its directory.
    pub(super) fn data_dir_option(&self) -> Option<String> {
        let has_earlier_node = !Path::new(ROOT_DATA_DIR).exists() && self.home.join(DATA_FOLDER).join("node").exists();
        (self.is_root && !has_earlier_node).then(|| format!("--data-dir={ROOT_DATA_DIR}"))
    }

    /// The standard output of the node's newest start. It has a line of JSON when the node is ready.
    pub(super) fn announcement(&self) -> PathBuf {
        self.dir.join("ready.json")
    }

    pub(super) fn read_announcement(&self) -> Option<Announcement> {
        serde_json::from_slice(&std::fs::read(self.announcement()).ok()?).ok()
    }

    /// The log of a node without systemd.
    pub(super) fn log(&self) -> PathBuf {
        self.dir.join("node.log")
    }

    /// The file that the supervisor of a node without systemd locks. It has the supervisor's process id.
    pub(super) fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }

    /// The file that the installer locks.
    pub(super) fn install_lock(&self) -> PathBuf {
        self.dir.join(INSTALL_LOCK)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The note of an uninstall that has not deleted the data.
    pub(super) fn departure(&self) -> PathBuf {
        self.dir.join(DEPARTURE)
    }

    /// See [`footprint`](super::footprint).
    pub(super) fn footprint(&self) -> PathBuf {
        if self.is_root { self.dir.join(FOOTPRINT) } else { self.home.join(DATA_FOLDER).join(FOOTPRINT) }
    }

    /// An empty file that says that the installer has let the user linger.
    pub(super) fn lingering_mark(&self) -> PathBuf {
        self.dir.join("lingering")
    }

    /// Whether an install has begun on this machine, and no uninstall has finished since.
    pub(super) fn is_installed(&self) -> bool {
        self.install_lock().exists()
    }

    /// Whether that is true of another machine with this home directory.
    pub(super) fn is_installed_elsewhere(&self) -> bool {
        let dirs = shared_home::all_paths(&self.home.join(DATA_FOLDER), "service");
        !self.is_root && dirs.iter().any(|dir| *dir != self.dir && dir.join(INSTALL_LOCK).exists())
    }

    /// Whether another machine with this home directory has a node that was not uninstalled, such as one started by hand.
    pub(super) fn has_other_nodes(&self) -> bool {
        let folder = self.home.join(DATA_FOLDER);
        let names = shared_home::all_paths(&folder, "node")
            .into_iter()
            .filter_map(|dir| dir.file_name()?.to_str().map(str::to_owned));
        let mut services = names.map(|name| folder.join(name.replacen("node", "service", 1)));
        !self.is_root && services.any(|dir| dir != self.dir && !dir.join(DEPARTURE).exists())
    }

    /// Whether only the node has files in this directory.
    pub(super) fn is_default_data_dir(&self, dir: &Path) -> bool {
        dir == Path::new(ROOT_DATA_DIR) || dir == shared_home::own_path(&self.home.join(DATA_FOLDER), "node")
    }

    /// Removes the directory of the service if it is empty, and then the one around it, if no machine has files there.
    pub(super) fn remove_if_unused(&self) {
        if std::fs::remove_dir(&self.dir).is_ok() && !self.is_root {
            shared_home::remove_if_unused(&self.home.join(DATA_FOLDER), FOOTPRINT);
        }
    }

    /// Whether a machine with this home directory has a service. All of them share the unit of the user.
    pub(super) fn is_unit_needed(&self) -> bool {
        let dirs = shared_home::all_paths(&self.home.join(DATA_FOLDER), "service");
        !self.is_root && dirs.iter().any(|dir| dir.join("settings.json").exists())
    }

    fn settings(&self) -> PathBuf {
        self.dir.join("settings.json")
    }

    /// Returns `None` if this machine was not added.
    pub(super) fn read_settings(&self) -> Result<Option<ServiceSettings>, Failure> {
        let path = self.settings();
        match std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(settings) => Ok(Some(settings)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::usage(format!("cannot read {}: {error}", path.display()))
                .with_hint("remove the file, and repeat `flockwork add`")),
        }
    }

    /// Replaces the settings. `None` removes them.
    pub(super) fn write_settings(&self, settings: Option<&ServiceSettings>) -> Result<(), Failure> {
        let path = self.settings();
        let written = match settings {
            Some(settings) => private::replace(&path, &serde_json::to_vec_pretty(settings)?),
            None => std::fs::remove_file(&path),
        };
        written.map_err(cannot_write(&path))
    }
}

pub(super) fn cannot_write(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(Kind::Failed, format!("cannot write {}: {error}", path.display()))
}
