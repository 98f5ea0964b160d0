//! Creates links to this program with the names of the commands of Slurm.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use flockwork_client::output::error::{Failure, Kind};

/// A command of Slurm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SlurmProgram {
    Sbatch,
    Srun,
    Squeue,
    Scancel,
    Sacct,
    Scontrol,
    Sinfo,
    Sacctmgr,
    Sshare,
}

impl SlurmProgram {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Sbatch => "sbatch",
            Self::Srun => "srun",
            Self::Squeue => "squeue",
            Self::Scancel => "scancel",
            Self::Sacct => "sacct",
            Self::Scontrol => "scontrol",
            Self::Sinfo => "sinfo",
            Self::Sacctmgr => "sacctmgr",
            Self::Sshare => "sshare",
        }
    }
}

/// Creates the links in `dir`. Earlier links are replaced, and other files are an error.
pub(super) fn install_links(dir: &Path, program: &Path) -> Result<(), Failure> {
    let cannot = |path: &Path, error: std::io::Error| {
        Failure::new(Kind::Failed, format!("cannot create {}: {error}", path.display()))
    };
    fs::create_dir_all(dir).map_err(|error| cannot(dir, error))?;
    for command in SlurmProgram::value_variants() {
        let link = dir.join(command.name());
        match fs::symlink_metadata(&link) {
            Ok(found) if found.is_symlink() => fs::remove_file(&link).map_err(|error| cannot(&link, error))?,
            Ok(_) => {
                let message = format!("{} exists and is no link", link.display());
                return Err(Failure::new(Kind::Failed, message).with_hint("choose a directory without a Slurm in it"));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(cannot(&link, error)),
        }
        std::os::unix::fs::symlink(program, &link).map_err(|error| cannot(&link, error))?;
    }
    Ok(())
}

/// Returns a directory with the links, for the `PATH` of a job. It lies in the user's cache, so that only the first job on
/// a node creates it. A job that cannot write there gets the links in `own_dir`.
pub(super) fn links_of_job(own_dir: &Path, program: &Path) -> Result<PathBuf, Failure> {
    let name = format!(".slurm-{}", &blake3::hash(program.as_os_str().as_bytes()).to_hex()[..16]);
    let cached = std::env::var_os("FLOCKWORK_CACHE_DIR").map(|cache| Path::new(&cache).join(name));
    if let Some(dir) = cached.filter(|dir| dir.is_absolute() && add_missing_links(dir, program).is_ok()) {
        return Ok(dir);
    }
    let dir = own_dir.join("bin");
    add_missing_links(&dir, program)
        .map_err(|error| Failure::new(Kind::Failed, format!("cannot create links in {}: {error}", dir.display())))?;
    Ok(dir)
}

/// Other tasks may use or create the same links at this moment, so no link is replaced.
fn add_missing_links(dir: &Path, program: &Path) -> std::io::Result<()> {
    let links = SlurmProgram::value_variants().iter().map(|command| dir.join(command.name()));
    for link in links.filter(|link| !link.is_symlink()) {
        fs::create_dir_all(dir)?;
        match std::os::unix::fs::symlink(program, &link) {
            Err(error) if !link.is_symlink() => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}
