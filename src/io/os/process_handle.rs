//! `ProcessHandle` signals one process, and spares a later process that has got the same id.
//!
//! Open the handle first, then check that the process is the intended one, then send the signal.

use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal};

#[derive(Debug)]
pub struct ProcessHandle {
    id: Pid,
    /// A pidfd. Before Linux 5.3, it is the directory in `/proc`, which also stays bound to one process.
    file: OwnedFd,
}

impl ProcessHandle {
    /// Returns `None` if the process is gone, or if no file can be opened.
    pub fn open(id: Pid) -> Option<Self> {
        let file = match rustix::process::pidfd_open(id, PidfdFlags::empty()) {
            Err(error) if !matches!(error, Errno::SRCH | Errno::INVAL) => {
                rustix::fs::open(format!("/proc/{id}"), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            }
            opened => opened,
        };
        Some(Self { id, file: file.ok()? })
    }

    /// Returns whether the signal was sent.
    pub fn signal(&self, signal: Signal) -> bool {
        match rustix::process::pidfd_send_signal(&self.file, signal) {
            // Before Linux 5.1. The kernel gives out ids in a cycle, so reuse between these two calls is very unlikely.
            Err(Errno::NOSYS | Errno::PERM) => {
                let entry = rustix::fs::statat(&self.file, "status", AtFlags::empty());
                let is_reaped = matches!(entry, Err(Errno::NOENT | Errno::SRCH));
                !is_reaped && rustix::process::kill_process(self.id, signal).is_ok()
            }
            sent => sent.is_ok(),
        }
    }
}
