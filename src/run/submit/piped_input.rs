//! Reads the standard input that was given to this very command, as in `seq 5 | flockwork run -- wc -l`.
//!
//! - An input that the caller has too stays unread, because a `while read` loop needs its further lines.
//! - The pipe of a shell's pipeline is read to its end, however slow its writer is.
//! - Other programs often leave a pipe open and never write to it. Such a pipe is read only if it has data at once. If
//!   data arrives later, the command fails.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_io::procfs;
use flockwork_model::spec::Stdin;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;

use super::calling_shell;
use super::job_options::read_stdin;

/// How long a program that has started this command may take to write its first byte.
const FIRST_BYTE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// After this time, the user learns why the command has not started its job yet.
const SILENCE_BEFORE_NOTE: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

/// These programs only hand their input on, so the caller is the process above them.
const WRAPPERS: [&str; 6] = ["timeout", "time", "sudo", "doas", "flock", "strace"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A terminal, `/dev/null`, or the input of the caller.
    NotGiven,
    /// A file, or the pipe of a shell's pipeline.
    Whole,
    /// A file that the calling shell has too, but has not begun to read. For `< FILE`, dash redirects its own input.
    UnreadFile,
    /// A pipe that the calling shell has too. Its script suggests that the pipe is meant for this command.
    Doubtful,
    /// A pipe that may stay open and silent for ever.
    OpenPipe,
}

impl Source {
    pub fn of_this_command() -> Self {
        let own = std::io::stdin().as_fd().try_clone_to_owned().map(File::from).and_then(|input| input.metadata());
        let is_data = |own: &fs::Metadata| own.is_file() || own.file_type().is_fifo() || own.file_type().is_socket();
        let Some(own) = own.ok().filter(is_data) else { return Self::NotGiven };
        let is_own = |found: fs::Metadata| (found.dev(), found.ino()) == (own.dev(), own.ino());
        let Some((caller, name)) = find_caller() else { return Self::OpenPipe };
        // The descriptors of another user's process are hidden. It may be a loop, unless it is the server of SSH.
        if fs::metadata(format!("/proc/{caller}/fd/0")).map_or(!name.starts_with("sshd"), is_own) {
            let shares_input = |process: Pid| fs::metadata(format!("/proc/{process}/fd/0")).is_ok_and(is_own);
            return match (calling_shell::is_shell(caller), own.is_file()) {
                (true, true) if rustix::fs::tell(std::io::stdin()) == Ok(0) => Self::UnreadFile,
                (true, false) if calling_shell::may_hand_on_input(caller, shares_input) => Self::Doubtful,
                _ => Self::NotGiven,
            };
        }
        let is_shell = calling_shell::is_shell(caller);
        let can_write = |link: &Path| link.symlink_metadata().is_ok_and(|found| found.mode() & 0o200 != 0);
        let is_writer =
            || procfs::descriptors(caller).any(|link| link.metadata().is_ok_and(is_own) && can_write(&link));
        if own.is_file() || is_shell && !is_writer() { Self::Whole } else { Self::OpenPipe }
    }
}

/// Returns the process that has started this command, with its name. `None` if it lies outside of this container.
fn find_caller() -> Option<(Pid, String)> {
    let mut process = rustix::process::getppid()?;
    loop {
        let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
        if !WRAPPERS.contains(&field("Name:")) {
            return Some((process, field("Name:").to_owned()));
        }
        process = Pid::from_raw(field("PPid:").parse().ok()?)?;
    }
}

/// Returns the input that was given to this command. `None` if it is empty.
pub(super) fn read() -> Result<Option<Stdin>, Failure> {
    let input = std::io::stdin();
    let is_ready = |limit| poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(limit)).is_ok_and(|ready| ready > 0);
    let source = Source::of_this_command();
    match source {
        Source::NotGiven => return Ok(None),
        Source::Doubtful if !has_data() => return Ok(None),
        Source::Doubtful => {
            return Err(Failure::usage("standard input has data, which may be for the job or for the calling script")
                .with_hint("add -i to give it to the job, or `</dev/null` to leave it out"));
        }
        Source::OpenPipe if !is_ready(&FIRST_BYTE_TIMEOUT) => return Ok(None),
        Source::Whole if !is_ready(&SILENCE_BEFORE_NOTE) => {
            note("waiting for the end of standard input, which the job gets; `</dev/null` starts it without one");
        }
        Source::Whole | Source::UnreadFile | Source::OpenPipe => {}
    }
    let content = read_stdin("-");
    if source == Source::UnreadFile {
        // The shell may still want to read the file.
        rustix::fs::seek(&input, rustix::fs::SeekFrom::Start(0))
            .map_err(|error| Failure::internal(format!("cannot rewind standard input: {error}")))?;
    }
    let hint = "write the input to a file and send that with --in, or leave it out with `</dev/null`";
    Ok(Some(content.map_err(|failure| failure.with_hint(hint))?).filter(|content| !content.0.is_empty()))
}

/// Turns the exit `code` 0 into a failure if a pipe that was silent at the submit has data now.
pub fn fail_for_late_data(code: u8) -> Outcome {
    if code == exit::SUCCESS && has_data() && matches!(Source::of_this_command(), Source::OpenPipe | Source::Doubtful) {
        return Err(Failure::internal("the job did not get the standard input, which arrived after the submit")
            .with_hint("-i waits for the input, and `</dev/null` leaves it out"));
    }
    Ok(code)
}

fn has_data() -> bool {
    rustix::io::ioctl_fionread(std::io::stdin()).is_ok_and(|bytes| bytes > 0)
}
