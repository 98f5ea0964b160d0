//! Lists, pauses and kills the processes of a control group of version 2 through files that stay open.
//!
//! Opening a file of a control group takes a lock that a job can hold. Reading an open one does not.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::process::Pid;

use super::pod_cgroups;

/// The files of one group. After the group was removed, it has no threads, and requests do nothing.
#[derive(Debug)]
pub(crate) struct OpenCgroup {
    processes: File,
    threads: File,
    freeze: File,
}

impl OpenCgroup {
    /// Opens the files of the group in `dir`. Blocks.
    ///
    /// # Errors
    /// The group does not exist, this node may not change it, or Linux is older than 5.2.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            processes: File::open(dir.join("cgroup.procs"))?,
            threads: File::open(dir.join("cgroup.threads"))?,
            freeze: File::options().write(true).open(dir.join("cgroup.freeze"))?,
        })
    }

    pub(crate) fn threads(&self) -> Vec<Pid> {
        ids_in(&self.threads)
    }

    /// Each thread of a paused group stops when it leaves the kernel, so it holds no lock then. It can still be killed.
    /// Blocks, for as long as another thread holds the kernel's lock for all control groups.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        // This fails if the group was removed.
        let _ = self.freeze.write_at(if is_paused { b"1" } else { b"0" }, 0);
    }

    /// Sends SIGKILL to the processes. Unlike `cgroup.kill`, this does not need the lock for all control groups.
    pub(crate) fn kill(&self) {
        pod_cgroups::kill_listed(|| ids_in(&self.processes));
    }
}

fn ids_in(mut file: &File) -> Vec<Pid> {
    let mut listed = String::new();
    // This fails if the group was removed.
    let _ = file.rewind().and_then(|()| file.read_to_string(&mut listed));
    pod_cgroups::parse_ids(&listed)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn processes_are_listed_and_killed_without_the_directory() {
        let (dir, mut child) = (tempfile::tempdir().unwrap(), Command::new("sleep").arg("60").spawn().unwrap());
        for file in ["cgroup.procs", "cgroup.threads", "cgroup.freeze"] {
            fs::write(dir.path().join(file), format!("0\n{}\n", child.id())).unwrap();
        }
        let group = OpenCgroup::open(dir.path()).unwrap();
        dir.close().unwrap();
        assert_eq!([group.threads(), group.threads()], [[Pid::from_child(&child)]; 2]);
        group.kill();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
