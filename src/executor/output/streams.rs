//! Creates standard streams with which the process of another user cannot block the node.
//!
//! A process can hold the kernel's lock of a pipe for as long as it lives: it calls `splice` with an idle socket. Reading,
//! writing and closing the other end then block, even in non-blocking mode. Therefore the threads of the runtime never use
//! a pipe of such a process:
//!
//! - The input is a file in memory.
//! - Each output has a thread that copies it to a second pipe, which only the node has.
//! - That thread has a table of descriptors of its own. So a new process gets no copy of the first pipe, and a blocked thread
//!   does not keep the ports of a killed node open.
//! - [`OutputThreads`] limits the number of blocked threads.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Seek, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::MemfdFlags;
use rustix::io::{Errno, retry_on_intr};

use crate::launch::account::Identity;

/// The capacity of a pipe on Linux.
const PIPE_BYTES: usize = 64 << 10;

/// How many threads of ended attempts one person may have. Such a thread usually ends at once.
const MAX_LEFTOVER_THREADS: usize = 64;

/// Counts the threads that copy outputs, by the person who has submitted the job.
#[derive(Debug, Default)]
pub(crate) struct OutputThreads(Mutex<BTreeMap<Option<String>, ThreadCount>>);

/// Each thread has a clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ThreadCount(Arc<Copiers>);

/// The threads of one person, by the inode of the pipe to the node.
type Copiers = Mutex<BTreeMap<u64, Arc<Copier>>>;

/// The state of a thread. The thread holds the lock while it has bytes in its buffer.
#[derive(Debug, Default)]
struct Copier {
    state: Mutex<CopierState>,
    resumed: Condvar,
}

#[derive(Debug, Default)]
struct CopierState {
    pauses: u32,
    /// The path of the job's pipe in the table of the thread, until that is closed.
    source: Option<PathBuf>,
}

/// A thread copies nothing while this value exists.
#[derive(Debug)]
pub(crate) struct PausedCopier {
    copier: Arc<Copier>,
    /// A further reading end of the job's pipe, which outlasts the thread.
    pub(crate) source: File,
}

impl Drop for PausedCopier {
    fn drop(&mut self) {
        self.copier.state.lock().pauses -= 1;
        self.copier.resumed.notify_one();
    }
}

impl OutputThreads {
    /// Returns the count for further threads of a person. `None` if the person has more than the attempts in `slots` need.
    pub(crate) fn count_of(&self, person: Option<&str>, slots: u32) -> Option<ThreadCount> {
        let mut counts = self.0.lock();
        let count = counts.entry(person.map(str::to_owned)).or_default();
        // An attempt has three clones while it starts.
        (Arc::strong_count(&count.0) <= 3 * slots as usize + MAX_LEFTOVER_THREADS).then(|| count.clone())
    }

    /// Pauses the thread that fills a pipe of the node, if there is one. Blocks for as long as the job locks its pipe.
    pub(crate) fn pause(&self, of_node: impl AsFd, within: Duration) -> io::Result<Option<PausedCopier>> {
        let inode = rustix::fs::fstat(of_node)?.st_ino;
        let Some(copier) = self.0.lock().values().find_map(|count| count.0.lock().get(&inode).cloned()) else {
            return Ok(None);
        };
        let mut state = copier.state.try_lock_for(within).ok_or(io::ErrorKind::TimedOut)?;
        let Some(source) = state.source.as_ref().map(File::open).transpose()? else { return Ok(None) };
        state.pauses += 1;
        Ok(Some(PausedCopier { copier: Arc::clone(&copier), source }))
    }
}

/// Returns a file in memory with this content.
///
/// # Errors
/// There is no memory for the file.
pub(crate) fn input(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(content)?;
    file.rewind()?;
    Ok(file)
}

/// Returns standard output and standard error. They belong to `user`, who could not open `/dev/stderr` otherwise.
///
/// # Errors
/// As [`output`].
pub(crate) fn outputs(count: Option<ThreadCount>, user: Option<Identity>) -> io::Result<[(OwnedFd, OwnedFd); 2]> {
    let both = [output(count.clone())?, output(count)?];
    if let Some(user) = user {
        both.iter().try_for_each(|(_, of_job)| std::os::unix::fs::fchown(of_job, Some(user.uid), None))?;
    }
    Ok(both)
}

/// Returns the node's end and the job's end of an output. With a `count`, a thread copies between them.
///
/// # Errors
/// The node has reached its limit of open files or of threads.
fn output(count: Option<ThreadCount>) -> io::Result<(OwnedFd, OwnedFd)> {
    let Some(count) = count else { return io::pipe().map(|(of_node, of_job)| (of_node.into(), of_job.into())) };
    start_copier(count, None)
}

/// Starts a thread for the pipe of a job that has outlasted a restart. Returns the node's end. Blocks.
pub(crate) fn adopt(count: ThreadCount, source: &OwnedFd) -> io::Result<OwnedFd> {
    start_copier(count, Some(format!("/proc/self/fd/{}", source.as_raw_fd()).into())).map(|(of_node, _)| of_node)
}

/// The thread reads `source` if there is one, and else the pipe of the returned end for the job.
fn start_copier(count: ThreadCount, source: Option<PathBuf>) -> io::Result<(OwnedFd, OwnedFd)> {
    let ((send_paths, paths), (are_open, until_open)) = (channel(), channel::<()>());
    // After an error both pipes are closed, so the node sees the end of the output. `count` is dropped after that.
    let copy_output = move || {
        let pipes = leave_descriptors().and_then(|_| Pipes::new(source));
        let copier = Arc::new(Copier::default());
        if let Ok(pipes) = &pipes {
            copier.state.lock().source = Some(pipes.table.join(pipes.from_job.as_raw_fd().to_string()));
            count.0.lock().insert(pipes.inode, Arc::clone(&copier));
        }
        let _ = send_paths.send(pipes.as_ref().map(Pipes::paths_of_outer_ends).map_err(io::Error::kind));
        let _ = until_open.recv();
        let Pipes { from_job, to_node, outer_ends, inode, .. } = pipes?;
        drop(outer_ends);
        let copied = copy(&from_job, to_node, &copier);
        copier.state.lock().source = None;
        count.0.lock().remove(&inode);
        copied
    };
    std::thread::Builder::new().name("pod-output".to_owned()).spawn(copy_output)?;
    let [of_node, of_job] = paths.recv().map_err(io::Error::other)??;
    let ends = (File::open(of_node)?.into(), File::options().write(true).open(of_job)?.into());
    drop(are_open);
    Ok(ends)
}

/// Gives this thread a new table of descriptors, which has only the standard streams. Returns `false` if that is forbidden.
pub(crate) fn leave_descriptors() -> io::Result<bool> {
    // The handlers of the runtime write to a descriptor of the shared table.
    flockwork_io::handover::block_signals([libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGCHLD]);
    #[expect(unsafe_code, reason = "this thread loses descriptors that other values own")]
    // SAFETY: other threads keep their descriptors, and this thread uses only those that it opens later.
    unsafe {
        flockwork_io::descriptor_table::unshare_below(3)
    }
}

/// The two pipes of an output, in the table of the thread between them.
struct Pipes {
    from_job: PipeReader,
    to_node: PipeWriter,
    /// The inode of `to_node`.
    inode: u64,
    /// The ends of the node and of the job.
    outer_ends: (PipeReader, PipeWriter),
    /// The directory in `/proc` through which other threads can open the descriptors of this one.
    table: PathBuf,
}

impl Pipes {
    fn new(source: Option<PathBuf>) -> io::Result<Self> {
        let ((from_job, of_job), (of_node, to_node)) = (io::pipe()?, io::pipe()?);
        let from_job = source.map(File::open).transpose()?.map_or(from_job, |file| OwnedFd::from(file).into());
        let inode = rustix::fs::fstat(&to_node)?.st_ino;
        rustix::io::ioctl_fionbio(&from_job, true)?;
        let table = Path::new("/proc").join(std::fs::read_link("/proc/thread-self")?).join("fd");
        Ok(Self { from_job, to_node, inode, outer_ends: (of_node, of_job), table })
    }

    fn paths_of_outer_ends(&self) -> [PathBuf; 2] {
        let path = |file: RawFd| self.table.join(file.to_string());
        [path(self.outer_ends.0.as_raw_fd()), path(self.outer_ends.1.as_raw_fd())]
    }
}

/// Copies bytes until the job or the node closes its end. `io::copy` would use `splice`, which locks both pipes.
fn copy(from_job: &PipeReader, mut to_node: PipeWriter, copier: &Copier) -> io::Result<()> {
    let mut buffer = vec![0; PIPE_BYTES];
    loop {
        let mut ends = [PollFd::new(from_job, PollFlags::IN), PollFd::new(&to_node, PollFlags::empty())];
        retry_on_intr(|| rustix::event::poll(&mut ends, None))?;
        if ends[1].revents().contains(PollFlags::ERR) {
            return Ok(());
        }
        let mut state = copier.state.lock();
        copier.resumed.wait_while(&mut state, |state| state.pauses > 0);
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
        let (of_node, of_job) = output(Some(ThreadCount::default())).unwrap();
        let text = "0123456789".repeat(PIPE_BYTES);
        std::thread::scope(|scope| {
            let bytes = text.as_bytes();
            scope.spawn(move || File::from(of_job).write_all(bytes).unwrap());
            assert!(io::read_to_string(File::from(of_node)).unwrap() == text);
        });
    }

    #[test]
    fn copying_ends_when_the_node_closes_its_end() {
        let ((from_job, _of_job), (of_node, to_node)) = (io::pipe().unwrap(), io::pipe().unwrap());
        drop(of_node);
        copy(&from_job, to_node, &Copier::default()).unwrap();
    }

    #[test]
    fn node_has_only_the_writing_end_of_the_pipe_of_a_job() {
        let (_of_node, of_job) = output(Some(ThreadCount::default())).unwrap();
        let pipe = std::fs::read_link(format!("/proc/self/fd/{}", of_job.as_raw_fd())).unwrap();
        let all = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        assert_eq!(all.filter(|file| std::fs::read_link(file.path()).is_ok_and(|to| to == pipe)).count(), 1);
    }

    #[test]
    fn person_with_many_open_outputs_gets_no_further_one() {
        let threads = OutputThreads::default();
        let outputs = std::iter::from_fn(|| threads.count_of(Some("eve"), 0)).map(|count| output(Some(count)).unwrap());
        let outputs: Vec<_> = outputs.take(2 * MAX_LEFTOVER_THREADS).collect();
        assert_eq!(outputs.len(), MAX_LEFTOVER_THREADS);
        assert!(threads.count_of(Some("bob"), 0).is_some());
        drop(outputs);
        while threads.count_of(Some("eve"), 0).is_none() {
            std::thread::yield_now();
        }
    }
}
