//! Ends a process that hangs before it executes its program.
//!
//! The start of a process returns only when that executes its program, and the node learns its id only then.
//! A process that already runs as the user of its job can be stopped by other processes of this user, or wait for
//! a file system. Then the start would never end, and the job could not be cancelled.

use std::io;
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, Signal};

/// The process of a pod while it starts.
#[derive(Debug, Default)]
pub(crate) struct StartingProcess {
    /// The process writes its id to the other end of this pipe.
    id: Mutex<Option<OwnedFd>>,
}

/// The new process's end of the pipe for its id.
pub(super) struct IdReport(OwnedFd);

impl IdReport {
    /// Reports the id of the new process, which must still have the rights of the node. Async-signal-safe.
    pub(super) fn send(&self) -> io::Result<()> {
        let id = rustix::process::getpid().as_raw_nonzero().get();
        rustix::io::write(&self.0, &id.to_ne_bytes()).map(drop).map_err(Into::into)
    }
}

impl StartingProcess {
    /// Returns the pipe through which the new process reports its id.
    ///
    /// # Errors
    /// The node has reached its limit of open files.
    pub(super) fn watch(&self) -> io::Result<IdReport> {
        let (id, report) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        *self.id.lock() = Some(id);
        Ok(IdReport(report))
    }

    /// The start has ended. From now on, [`kill`](Self::kill) does nothing.
    pub(crate) fn end(&self) {
        *self.id.lock() = None;
    }

    /// Kills the process, if it exists already.
    pub(crate) fn kill(&self) {
        let reported = self.id.lock();
        let mut id = [0; size_of::<i32>()];
        if let Some(reported) = &*reported
            && rustix::io::read(reported, &mut id) == Ok(id.len())
            && let Some(process) = Pid::from_raw(i32::from_ne_bytes(id))
        {
            // An error means that the process has ended.
            let _ = rustix::process::kill_process(process, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn process_that_hangs_before_its_program_can_be_killed() {
        let starting = Arc::new(StartingProcess::default());
        let mut command = Command::new("true");
        let report = starting.watch().unwrap();
        #[expect(unsafe_code, reason = "the process must stop before it executes its program")]
        // SAFETY: `send` and `kill` are async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                report.send()?;
                rustix::process::kill_process(rustix::process::getpid(), Signal::STOP).map_err(Into::into)
            });
        }
        let start = std::thread::spawn(move || command.spawn());
        while !start.is_finished() {
            starting.kill();
            std::thread::yield_now();
        }
        let status = start.join().unwrap().unwrap().wait().unwrap();
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));
    }
}
