//! Keeps jobs and the pod guard from inheriting open files, signal settings and the terminal of the node.
//!
//! The program that starts a node may leave files open, block or ignore signals, or have a terminal. Each program
//! passes all of this on to the programs that it starts. Without this module:
//!
//! - a job could read files that its user must not read,
//! - a job could be unable to react to the signal that asks it to end,
//! - the exit codes of all jobs would be lost if the node ignored `SIGCHLD`.

use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::LazyLock;

use crate::log::warn;
use rustix::io::FdFlags;

use super::procfs::Status;

/// Signals whose settings stay as they are. The first two cannot be changed. Rust resets `SIGPIPE` in the programs that
/// it starts. A background process that does not ignore the last two stops when it writes to its terminal.
const KEPT_SIGNALS: [i32; 5] = [libc::SIGKILL, libc::SIGSTOP, libc::SIGPIPE, libc::SIGTTIN, libc::SIGTTOU];

/// A bit for each ignored signal. The lowest one is for signal 1.
static IGNORED_SIGNALS: LazyLock<Option<u64>> =
    LazyLock::new(|| Status::of(rustix::process::getpid())?.ignored_signals());

/// Whether this process has inherited `signal` as ignored, like SIGHUP under `nohup`. Ask before you install a handler.
pub fn is_ignored(signal: i32) -> bool {
    IGNORED_SIGNALS.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// Resets what this process has inherited, except standard input, output and error. Only for programs that do nothing
/// but run a node. Must be called before a second thread starts, because threads inherit blocked signals from each
/// other.
pub fn clear() {
    close_on_exec();
    LazyLock::force(&IGNORED_SIGNALS);
    reset_signals();
    leave_terminal();
}

/// Closes all open files, except standard input, output and error, in the programs that this process starts.
pub fn close_on_exec() {
    let listed = match std::fs::read_dir("/proc/self/fd") {
        Ok(listed) => listed,
        Err(error) => {
            warn!(%error, "cannot list the open files of this process, so jobs may inherit some of them");
            return;
        }
    };
    let inherited: Vec<RawFd> = listed
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|descriptor| *descriptor > libc::STDERR_FILENO)
        .collect();
    for descriptor in inherited {
        #[expect(unsafe_code, reason = "inherited descriptors have no owner in this program")]
        // SAFETY: the descriptor is used for one call. If it was closed meanwhile, the call fails. If its number was
        // reused, the new file gets a flag that this program sets on all of its files.
        let borrowed = unsafe { BorrowedFd::borrow_raw(descriptor) };
        let _ = rustix::io::fcntl_setfd(borrowed, FdFlags::CLOEXEC);
    }
}

/// Unblocks all signals. This process still ignores the signals that it ignored, but the programs that it starts do
/// not.
fn reset_signals() {
    #[expect(unsafe_code, reason = "the standard library has no function for this")]
    // SAFETY: the sets and actions are plain data, for which zero is valid. The handler does nothing, which is safe at
    // any time.
    unsafe {
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
        for signal in (1..=libc::SIGRTMAX()).filter(|signal| !KEPT_SIGNALS.contains(signal)) {
            let mut action: libc::sigaction = std::mem::zeroed();
            let is_known = libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0;
            if !is_known || action.sa_sigaction != libc::SIG_IGN {
                continue;
            }
            // Programs do not inherit handlers. They start with the default action.
            action.sa_sigaction = match signal {
                libc::SIGCHLD => libc::SIG_DFL,
                _ => do_nothing as *const () as libc::sighandler_t,
            };
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

extern "C" fn do_nothing(_signal: libc::c_int) {}

/// Detaches this process from its terminal, so that a job cannot ask for a password there. Ctrl-C in the terminal still
/// reaches this process.
fn leave_terminal() {
    let Ok(terminal) = File::open("/dev/tty") else { return };
    #[expect(
        unsafe_code,
        reason = "the standard library has no functions for this, and rustix none for the session of another process"
    )]
    // SAFETY: the calls take only numbers. The descriptor is open.
    unsafe {
        // If this process leads its session, the call would take the terminal from all processes of the session.
        if libc::getsid(0) != libc::getpid() {
            libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY);
        }
    }
}
