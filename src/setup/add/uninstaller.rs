//! Does the steps of `flockwork uninstall` on a host. Each step can be repeated.
//!
//! 1. [`inspect`] changes nothing.
//! 2. [`stop`] notes the [`Departure`], removes the service, and may delete the data.
//! 3. [`remove`] deletes the program and the files of the service. The departure stays as long as the data do.

use std::fs::{self, File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::{Failure, Kind};
use flockwork_io::store::LastAddresses;
use flockwork_io::{binary, machine, private, procfs, removal};
use serde::{Deserialize, Serialize};

use super::footprint::Footprint;
use super::messages::{FileIdentity, Installation, Release};
use super::service_files::{ServiceFiles, cannot_write};
use super::{detached, installer, systemd};

/// The facts that a later command needs about a node whose settings are gone.
#[derive(Debug, Serialize, Deserialize)]
struct Departure {
    data_dir: PathBuf,
    /// A read of the database would look like a new use of the directory.
    address: Option<SocketAddr>,
    release: Option<Release>,
}

impl Departure {
    /// The release ends when a node uses the directory again.
    fn read(files: &ServiceFiles) -> Option<Self> {
        let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
        let noted: Self = serde_json::from_slice(&fs::read(files.departure()).ok()?).ok()?;
        let is_current = modified(&noted.data_dir.join("node.db")) <= modified(&files.departure());
        Some(Self { release: noted.release.filter(|_| is_current), ..noted })
    }

    fn store(&self, files: &ServiceFiles) -> Result<(), Failure> {
        let path = files.departure();
        private::replace(&path, &serde_json::to_vec(self)?).map_err(cannot_write(&path))
    }
}

pub(super) fn inspect() -> Result<Installation, Failure> {
    let files = ServiceFiles::of_user()?;
    let has_service = files.read_settings()?.is_some();
    let departure = Departure::read(&files).filter(|_| !has_service);
    let data_dir = match &departure {
        Some(departure) => Some(departure.data_dir.clone()),
        None if files.is_installed() => Some(files.home.join(installer::survey(Vec::new())?.data_dir)),
        None => None,
    };
    let running = files.read_announcement().filter(|_| has_service && installer::is_service_running(&files));
    let last_address = match (&running, &departure) {
        (Some(node), _) => node.cluster_addr.parse().ok(),
        (None, Some(departure)) => departure.address,
        (None, None) => data_dir.as_ref().and_then(|dir| LastAddresses::read(dir)?.own),
    };
    Ok(Installation {
        is_installed: files.is_installed(),
        has_service,
        running_node: running.map(|node| node.node),
        last_address,
        host_name: machine::hostname(),
        data_dir: data_dir.filter(|dir| dir.exists()),
        release: departure.and_then(|departure| departure.release),
    })
}

pub(super) fn stop(release: Option<Release>, purge: bool) -> Result<(), Failure> {
    let (files, found) = (ServiceFiles::of_user()?, inspect()?);
    let departure = found.data_dir.map(|data_dir| Departure { data_dir, address: found.last_address, release });
    // If the command breaks off after the next step, no setting names the directory.
    departure.iter().try_for_each(|departure| departure.store(&files))?;
    match installer::remove_service() {
        Err(failure) if failure.kind != Kind::NotFound => return Err(failure),
        Ok(()) | Err(_) => {}
    }
    let Some(departure) = departure else { return Ok(()) };
    if purge && is_in_use(&departure.data_dir) {
        let message = format!("a node that `add` has not started runs in {}", departure.data_dir.display());
        return Err(Failure::new(Kind::Failed, message).with_hint("drain and stop that node"));
    }
    // The node has written its database as it stopped.
    departure.store(&files)?;
    if purge && release.is_some() { delete_data(&files, &departure.data_dir) } else { Ok(()) }
}

fn delete_data(files: &ServiceFiles, dir: &Path) -> Result<(), Failure> {
    let footprint = Footprint::read(files);
    entries(dir).iter().filter(|path| footprint.is_of_node(files, path)).try_for_each(|path| delete(path))?;
    if files.is_default_data_dir(dir) || !footprint.had(dir) {
        // The directory may have other files, or be a mount point.
        let _ = fs::remove_dir(dir);
    }
    Ok(())
}

fn is_in_use(dir: &Path) -> bool {
    File::open(dir.join("node.lock")).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Returns the sentences about what stays. `caller` is the program that runs the command, which may share this file.
pub(super) fn remove(caller: Option<FileIdentity>) -> Result<Vec<String>, Failure> {
    let files = ServiceFiles::of_user()?;
    let (footprint, program) = (Footprint::read(&files), files.program());
    let data_dir = Departure::read(&files).map(|it| it.data_dir).filter(|dir| dir.join("node.db").exists());
    let (was_installed, mut kept) = (files.dir().exists(), Vec::new());
    if files.is_installed() && program.exists() {
        let reason = if !footprint.has_installed_program(&files) {
            Some("`add` has not installed it")
        } else if files.is_installed_elsewhere() || files.has_other_nodes() {
            Some("another node with this home directory uses it")
        } else if caller.is_some() && caller == identity(&program) {
            Some("this command runs from it")
        } else {
            has_other_process(&program).then_some("another process runs it")
        };
        match reason {
            Some(reason) => kept.push(format!("{} stays, because {reason}", program.display())),
            None => binary::uninstall(&program).map_err(cannot_write(&program))?,
        }
    }
    if files.is_installed() {
        detached::remove_empty_crontab();
    }
    if files.lingering_mark().exists() {
        kept.extend(systemd::disable_lingering().err().map(|why| format!("lingering stays on: {why}")));
    }
    let stays = |path: &PathBuf| data_dir.is_some() && [files.departure(), files.footprint()].contains(path);
    entries(files.dir()).iter().filter(|path| !stays(path)).try_for_each(|path| delete(path))?;
    files.remove_if_unused();
    // This may be a temporary copy, whose directory could not go otherwise.
    if let Some(own) = binary::installed().filter(|own| own.parent() == program.parent() && **own != program) {
        delete(own)?;
    }
    if was_installed {
        footprint.remove_empty_dirs(&files);
    }
    Ok(kept)
}

/// Machines that share a file see the same values.
pub(super) fn identity(path: &Path) -> Option<FileIdentity> {
    path.metadata().ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))
}

fn has_other_process(program: &Path) -> bool {
    let mut others = procfs::processes().filter(|(process, _)| *process != rustix::process::getpid());
    others.any(|(process, _)| identity(&procfs::program(process)) == identity(program))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn delete(path: &Path) -> Result<(), Failure> {
    let deleted = if path.is_dir() && !path.is_symlink() { removal::remove(path) } else { fs::remove_file(path) };
    match deleted {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::new(Kind::Failed, format!("cannot delete {}: {error}", path.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
