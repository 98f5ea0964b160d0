//! Creates links to this program with the names of the commands of Slurm.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use clap::ValueEnum;

use crate::output::error::{Failure, Kind};

/// A command of Slurm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SlurmProgram {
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
