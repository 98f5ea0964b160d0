//! Lets a new process join the control groups of its pod.
//!
//! Moving a process takes a lock for which every `fork` and every new thread of the machine wait. The move itself waits for
//! all processes that are forking, and a job can make that take many seconds. So the process of another person's job is
//! created inside its group, with `CLONE_INTO_CGROUP`. If the kernel lacks or forbids that call, the process moves itself.

use std::fs::File;
use std::io;
use std::path::Path;

/// The open files with which a new process joins the control groups of its pod.
#[derive(Default)]
pub(crate) struct CgroupJoin {
    /// The group in which the process should be created, and its list of members.
    birthplace: Option<(File, File)>,
    /// The lists of members of the groups into which the process moves itself.
    members: Vec<File>,
}

impl CgroupJoin {
    /// Lets the process move itself into the group with this list of members.
    pub(super) fn add_move(&mut self, members: &Path) -> io::Result<()> {
        self.members.push(File::options().write(true).open(members)?);
        Ok(())
    }

    /// Lets the process begin in `group`, which is of version 2.
    ///
    /// # Errors
    /// The group does not exist, or the node has reached its limit of open files.
    pub(super) fn begin_in(&mut self, group: &Path) -> io::Result<()> {
        self.birthplace = Some((File::open(group)?, File::options().write(true).open(group.join("cgroup.procs"))?));
        Ok(())
    }

    pub(crate) fn birthplace(&self) -> Option<&File> {
        self.birthplace.as_ref().map(|(group, _)| group)
    }

    /// Joins the remaining groups, in the new process. Async-signal-safe.
    pub(crate) fn join(&self, is_in_birthplace: bool) -> io::Result<()> {
        if !is_in_birthplace && let Some((_, members)) = &self.birthplace {
            move_self(members)?;
        }
        self.members.iter().try_for_each(move_self)
    }
}

fn move_self(members: &File) -> io::Result<()> {
    // "0" stands for the writing process.
    rustix::io::write(members, b"0").map(drop).map_err(Into::into)
}
