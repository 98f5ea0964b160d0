//! Starts the process of another person's job inside its control group, without moving it there.
//!
//! Moving a process takes a lock for which every `fork` and every new thread of the machine wait. The move itself waits for
//! all processes that are forking, and a job can make that take many seconds. `CLONE_INTO_CGROUP` needs no such lock, see
//! clone3(2), but the standard library does not offer it. Therefore:
//!
//! 1. The process that the library has started creates its *successor* in the group, as a further child of the node.
//! 2. It reports the id of the successor, and exits.
//! 3. The successor does all later steps of the start.
//!
//! If the kernel lacks or forbids this call, the first process moves itself.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, WaitOptions};

const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// The places of `flags` and `cgroup` in `struct clone_args`, which has eleven numbers.
const FLAGS_FIELD: usize = 0;
const CGROUP_FIELD: usize = 10;

/// Receives the id of the successor.
#[derive(Debug)]
pub(crate) struct CgroupEntry(OwnedFd);

/// The open files with which a new process joins the control groups of its pod.
#[derive(Default)]
pub(crate) struct CgroupJoin {
    successors: Vec<Successor>,
    /// The lists of members of the groups into which the process moves itself.
    members: Vec<File>,
}

impl CgroupJoin {
    /// Lets the process move itself into the group with this list of members.
    pub(super) fn add_move(&mut self, members: &Path) -> io::Result<()> {
        self.members.push(File::options().write(true).open(members)?);
        Ok(())
    }

    /// Lets the process create a successor in `group`, which is of version 2.
    ///
    /// # Errors
    /// The group does not exist, or the node has reached its limit of open files.
    pub(super) fn add_successor(&mut self, group: &Path) -> io::Result<CgroupEntry> {
        let (members, group) = (File::options().write(true).open(group.join("cgroup.procs"))?, File::open(group)?);
        let (id, report) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        self.successors.push(Successor { group, members, report });
        Ok(CgroupEntry(id))
    }

    /// Joins all groups, in the new process. This must be the first step of the start. Async-signal-safe.
    pub(crate) fn join(&self) -> io::Result<()> {
        self.successors.iter().try_for_each(Successor::create)?;
        self.members.iter().try_for_each(move_self)
    }
}

fn move_self(members: &File) -> io::Result<()> {
    // "0" stands for the writing process.
    rustix::io::write(members, b"0").map(drop).map_err(Into::into)
}

/// The files for the creation of a successor.
struct Successor {
    group: File,
    members: File,
    report: OwnedFd,
}

impl Successor {
    /// Returns only in the process that does the later steps.
    fn create(&self) -> io::Result<()> {
        match clone_into(&self.group) {
            Ok(0) => Ok(()),
            Ok(successor) => {
                let _ = rustix::io::write(&self.report, &successor.to_ne_bytes());
                #[expect(unsafe_code, reason = "`std::process::exit` would run the exit handlers of the node")]
                // SAFETY: `_exit` is async-signal-safe.
                unsafe {
                    libc::_exit(0)
                }
            }
            // A job can cause these errors.
            Err(error @ (Errno::AGAIN | Errno::NOMEM)) => Err(error.into()),
            Err(_) => move_self(&self.members),
        }
    }
}

impl CgroupEntry {
    /// Takes the outcome of [`std::process::Command::spawn`]. Returns the id of the process that runs the program, and reaps the other one.
    /// Blocks.
    ///
    /// # Errors
    /// The start has failed.
    pub(crate) fn finish(&self, first: io::Result<Pid>) -> io::Result<Pid> {
        let mut id = [0; size_of::<i32>()];
        let is_reported = rustix::io::read(&self.0, &mut id) == Ok(id.len());
        let Some(successor) = Pid::from_raw(i32::from_ne_bytes(id)).filter(|_| is_reported) else { return first };
        // After a failure, the library has reaped the first process.
        let exiting = *first.as_ref().unwrap_or(&successor);
        let _ = retry_on_intr(|| rustix::process::waitpid(Some(exiting), WaitOptions::empty()));
        first.map(|_| successor)
    }
}

/// Creates a copy of this process with the same parent. Returns its id, and 0 in the copy.
fn clone_into(group: &File) -> Result<i32, Errno> {
    let mut arguments = [0_u64; CGROUP_FIELD + 1];
    arguments[FLAGS_FIELD] = CLONE_INTO_CGROUP | u64::from(libc::CLONE_PARENT.cast_unsigned());
    arguments[CGROUP_FIELD] = group.as_raw_fd().cast_unsigned().into();
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
    // SAFETY: the kernel only reads the arguments. This process has one thread, and the copy has memory of its own.
    let id = unsafe { libc::syscall(libc::SYS_clone3, arguments.as_ptr(), size_of_val(&arguments)) };
    let error = || Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL);
    i32::try_from(id).ok().filter(|id| *id >= 0).ok_or_else(error)
}
