//! Creates standard streams with which the process of another user cannot block the node.
//!
//! A process can hold the kernel's lock of a pipe for as long as it lives: it calls `splice` with an idle socket. Reading,
//! writing and closing the other end then block, even in non-blocking mode. Therefore the threads of the runtime never use
//! a pipe of such a process:
//!
//! - The input is a file in memory.
//! - Each output has a thread that copies it to a second pipe, which only the node has.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Seek, Write};
use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags};
use rustix::fs::MemfdFlags;
use rustix::io::{Errno, retry_on_intr};

/// The capacity of a pipe on Linux.
const PIPE_BYTES: usize = 64 << 10;

/// Returns a file in memory with this content.
///
/// # Errors
/// There is no memory for the file.
pub(super) fn input(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(content)?;
    file.rewind()?;
    Ok(file)
}

/// Returns the node's end and the job's end of an output. `is_of_other_user` adds the thread between them.
///
/// # Errors
/// The node has reached its limit of open files or of threads.
pub(super) fn output(is_of_other_user: bool) -> io::Result<(OwnedFd, PipeWriter)> {
    let (from_job, of_job) = io::pipe()?;
    if !is_of_other_user {
        return Ok((from_job.into(), of_job));
    }
    let (of_node, to_node) = io::pipe()?;
    rustix::io::ioctl_fionbio(&from_job, true)?;
    // After an error both pipes are closed, so the node sees the end of the output.
    std::thread::Builder::new().name("pod-output".to_owned()).spawn(move || copy(&from_job, to_node))?;
    Ok((of_node.into(), of_job))
}

/// Copies bytes until the job or the node closes its end. `io::copy` would use `splice`, which locks both pipes.
fn copy(from_job: &PipeReader, mut to_node: PipeWriter) -> io::Result<()> {
    let mut buffer = vec![0; PIPE_BYTES];
    loop {
        let mut ends = [PollFd::new(from_job, PollFlags::IN), PollFd::new(&to_node, PollFlags::empty())];
        retry_on_intr(|| rustix::event::poll(&mut ends, None))?;
        if ends[1].revents().contains(PollFlags::ERR) {
            return Ok(());
        }
        match rustix::io::read(from_job, &mut buffer[..]) {
            Ok(0) => return Ok(()),
            Ok(length) => to_node.write_all(&buffer[..length])?,
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_output_is_complete() {
        let (of_node, mut of_job) = output(true).unwrap();
        let text = "0123456789".repeat(PIPE_BYTES);
        std::thread::scope(|scope| {
            let bytes = text.as_bytes();
            scope.spawn(move || of_job.write_all(bytes).unwrap());
            assert!(io::read_to_string(File::from(of_node)).unwrap() == text);
        });
    }

    #[test]
    fn copying_ends_when_the_node_closes_its_end() {
        let ((from_job, _of_job), (of_node, to_node)) = (io::pipe().unwrap(), io::pipe().unwrap());
        drop(of_node);
        copy(&from_job, to_node).unwrap();
    }
}
