//! Creates a child process that shares the node's memory until it executes a program or ends, see vfork(2).
//!
//! `fork` copies the page tables of the node, so a start would cost more with each job that the node stores. `posix_spawn`
//! avoids that, but cannot take the steps of a sandbox.
//!
//! - The calling thread sleeps while the child runs, so the child can borrow its values and its `errno`.
//! - The other threads of the node run on. So the child must not allocate, free, lock, log or panic.
//! - The child changes its user only with the plain system calls (`rustix::thread`). The C library's `setuid` would change
//!   all threads of the node.
//! - No signal handler of the node runs in the child: all signals are blocked until [`unblock_signals`] has removed them.
//! - Descriptors, signal handlers, limits, the umask and the OOM score are the child's own. The dumpable flag belongs to the
//!   memory, see [`Memory::for_user`].

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::PipeFlags;
use rustix::process::{Pid, WaitOptions, getegid, geteuid};

use crate::launch::account::Identity;

/// The child calls no recursive function, and its largest buffer has 2 KiB.
const STACK_BYTES: usize = 64 << 10;

/// The kernel's set of signals has one bit for each of 64 signals.
const ALL_SIGNALS: u64 = u64::MAX;
const SIGNAL_SET_BYTES: usize = size_of::<u64>();

/// The signals whose default action is a core dump.
const CORE_SIGNALS: [c_int; 10] = {
    use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ};
    [SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ]
};

/// The memory in which a child runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    Shared,
    /// As with `fork`, for the rare child that could harm the node through shared memory.
    Copied,
}

impl Memory {
    /// Chooses the memory of a child that becomes `user`. Blocks briefly.
    ///
    /// A change of the user sets the dumpable flag of the memory to `fs.suid_dumpable`. With 0 or 2, the user cannot trace
    /// the child, and a node of root has that value from `Rights::look_up` already. With 1, the user could write to the
    /// node's memory. A node without root needs its flag, to open its own files in `/proc`.
    pub(crate) fn for_user(user: Identity) -> Self {
        let is_own = user == Identity { uid: geteuid().as_raw(), gid: getegid().as_raw() };
        let forbids_tracing = || matches!(std::fs::read("/proc/sys/fs/suid_dumpable").as_deref(), Ok(b"0\n" | b"2\n"));
        if is_own || geteuid().is_root() && forbids_tracing() { Self::Shared } else { Self::Copied }
    }
}

/// What a child knows about its own start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Birth {
    /// Whether the kernel has created the child in the cgroup that the caller has asked for.
    pub(crate) is_in_cgroup: bool,
    /// The pipe for the child's error, which must stay open until `exec`.
    pub(crate) error_pipe: RawFd,
}

struct Child<'a> {
    run: &'a dyn Fn(Birth) -> io::Error,
    is_in_cgroup: bool,
    error_pipe: OwnedFd,
}

/// Calls `run` in a new child process, which begins in `cgroup` (of version 2) if the kernel allows that. Blocks until the
/// child has executed a program or was killed, and returns its id.
///
/// # Errors
/// The kernel creates no process, or `run` has returned this error. The child is reaped then.
///
/// # Safety
/// `run` must keep the rules at the top of this file.
#[expect(unsafe_code, reason = "the standard library has only `fork` and `posix_spawn`")]
pub(crate) unsafe fn spawn(memory: Memory, cgroup: Option<&File>, run: &dyn Fn(Birth) -> io::Error) -> io::Result<Pid> {
    // Other children can hold a copy of the pipe, so the node must not wait for its end.
    let (errors, error_pipe) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    let mut child = Child { run, is_in_cgroup: true, error_pipe };
    let flags = libc::CLONE_VFORK | if memory == Memory::Shared { libc::CLONE_VM } else { 0 };
    let mask = set_signal_mask(ALL_SIGNALS);
    let created = match cgroup.map(|cgroup| clone_into(cgroup, flags, &child)) {
        // A job can cause these errors. Others mean that the kernel lacks or forbids the call.
        Some(created @ (Ok(_) | Err(Errno::AGAIN | Errno::NOMEM))) => created.map_err(io::Error::from),
        Some(Err(_)) | None => {
            child.is_in_cgroup = false;
            clone(flags, &child)
        }
    };
    set_signal_mask(mask);
    let id = Pid::from_raw(created?).ok_or(Errno::INVAL)?;
    let mut code = [0; size_of::<i32>()];
    if rustix::io::read(&errors, &mut code) != Ok(code.len()) {
        return Ok(id);
    }
    let _ = retry_on_intr(|| rustix::process::waitpid(Some(id), WaitOptions::empty()));
    Err(io::Error::from_raw_os_error(i32::from_ne_bytes(code)))
}

#[expect(unsafe_code, reason = "`clone` passes a raw pointer")]
extern "C" fn run_child(child: *mut c_void) -> c_int {
    // SAFETY: both callers pass a `Child`, whose thread sleeps until this process no longer uses the memory.
    let child = unsafe { &*child.cast::<Child<'_>>() };
    let error = (child.run)(Birth { is_in_cgroup: child.is_in_cgroup, error_pipe: child.error_pipe.as_raw_fd() });
    let _ = rustix::io::write(&child.error_pipe, &error.raw_os_error().unwrap_or(libc::EINVAL).to_ne_bytes());
    exit_child(127)
}

#[expect(unsafe_code, reason = "`std::process::exit` would run the exit handlers of the node")]
extern "C" fn exit_child(code: c_int) -> ! {
    // SAFETY: `_exit` is a plain system call.
    unsafe { libc::_exit(code) }
}

#[expect(unsafe_code, reason = "neither the standard library nor rustix has `clone`")]
fn clone(flags: c_int, child: &Child<'_>) -> io::Result<i32> {
    let mut stack = Vec::<u128>::with_capacity(STACK_BYTES / size_of::<u128>());
    let top = stack.spare_capacity_mut().as_mut_ptr_range().end;
    let child = std::ptr::from_ref(child).cast_mut();
    // SAFETY: the stack is aligned. With `CLONE_VFORK`, the call returns only when the child no longer uses it or `child`.
    let id = unsafe { libc::clone(run_child, top.cast(), flags | libc::SIGCHLD, child.cast()) };
    if id < 0 { Err(io::Error::last_os_error()) } else { Ok(id) }
}

/// Creates the child with `CLONE_INTO_CGROUP`, see clone3(2).
///
/// No C library offers that call. With `libc::syscall`, the child would return, and so overwrite the frames that its
/// parent still needs. Here it only calls [`run_child`], on the free part of the parent's stack.
#[expect(unsafe_code, reason = "no library has this call")]
fn clone_into(cgroup: &File, flags: c_int, child: &Child<'_>) -> Result<i32, Errno> {
    const CLONE_INTO_CGROUP: u64 = 1 << 33;
    // `struct clone_args`, of which only `flags`, `exit_signal` and `cgroup` are set.
    let mut arguments = [0_u64; 11];
    arguments[0] = CLONE_INTO_CGROUP | u64::from(flags.cast_unsigned());
    arguments[4] = libc::SIGCHLD.cast_unsigned().into();
    arguments[10] = cgroup.as_raw_fd().cast_unsigned().into();
    let entry: extern "C" fn(*mut c_void) -> c_int = run_child;
    let result: libc::c_long;
    // SAFETY: the kernel only reads the arguments. Without `nostack`, the stack is aligned for a call and holds nothing
    // below its pointer. The parent sleeps while the child uses that part, and the child never leaves the block.
    unsafe {
        std::cfg_select! {
            target_arch = "x86_64" => {
                std::arch::asm!(
                    "syscall", "test rax, rax", "jnz 2f", "mov rdi, r12", "call r13", "ud2", "2:",
                    inlateout("rax") libc::SYS_clone3 => result,
                    in("rdi") arguments.as_ptr(), in("rsi") size_of_val(&arguments),
                    in("r12") std::ptr::from_ref(child), in("r13") entry, out("rcx") _, out("r11") _,
                );
            }
            target_arch = "aarch64" => {
                std::arch::asm!(
                    "svc 0", "cbnz x0, 2f", "mov x0, x9", "blr x10", "brk 1", "2:",
                    in("x8") libc::SYS_clone3,
                    inlateout("x0") arguments.as_ptr() => result, in("x1") size_of_val(&arguments),
                    in("x9") std::ptr::from_ref(child), in("x10") entry,
                );
            }
            _ => {
                result = -libc::c_long::from(libc::ENOSYS);
            }
        }
    }
    if result < 0 { Err(Errno::from_raw_os_error(-result as i32)) } else { Ok(result as i32) }
}

/// Sets the blocked signals of this thread, and returns the earlier ones.
#[expect(unsafe_code, reason = "the C library's function leaves out the signals that it handles itself")]
fn set_signal_mask(mask: u64) -> u64 {
    let mut earlier = 0_u64;
    // SAFETY: both sets have the size that is passed.
    unsafe {
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const mask, &raw mut earlier, SIGNAL_SET_BYTES)
    };
    earlier
}

/// Removes the node's signal handlers from the child, and unblocks all signals. This is the last step before `exec`.
///
/// Ignored signals stay ignored, except SIGPIPE, which Rust ignores in each program. Until `exec`, a signal for a core
/// dump only ends the child: the dump would hold the node's secrets, and before Linux 5.16 it would kill the node.
#[expect(unsafe_code, reason = "the C library's `sigaction` can take a lock, which a killed child would keep for ever")]
pub(super) fn unblock_signals() {
    /// x86_64 calls no handler without this flag. The restorer is never used, because the handler does not return.
    const SA_RESTORER: usize = 0x0400_0000;
    let exit: extern "C" fn(c_int) -> ! = exit_child;
    for signal in 1..=ALL_SIGNALS.count_ones().cast_signed() {
        // The kernel's `struct sigaction`: handler, flags, restorer and mask.
        let mut action = [0_usize; 5];
        let none = std::ptr::null_mut::<usize>();
        // SAFETY: `action` is large enough for the kernel's value.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, none, action.as_mut_ptr(), SIGNAL_SET_BYTES) };
        let handler = if CORE_SIGNALS.contains(&signal) { exit as usize } else { libc::SIG_DFL };
        let stays_ignored = action[0] == libc::SIG_IGN && signal != libc::SIGPIPE;
        if action[0] != handler && !stays_ignored {
            action = [handler, SA_RESTORER, 0, 0, 0];
            // SAFETY: the kernel only reads `action`, and the handler makes one system call.
            unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, action.as_ptr(), none, SIGNAL_SET_BYTES) };
        }
    }
    set_signal_mask(0);
}

#[cfg(test)]
#[expect(unsafe_code, reason = "the tests start children, which make only system calls and use atomics")]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::process::{Signal, getpid, kill_process, waitpid};

    use super::*;

    #[test]
    fn child_uses_the_chosen_memory_and_reports_its_error() {
        // This directory is no cgroup, so the kernel refuses it as an old one would.
        let no_cgroup = File::open("/").unwrap();
        for (memory, is_shared) in [(Memory::Shared, true), (Memory::Copied, false)] {
            let is_written = AtomicBool::new(false);
            let run = |birth: Birth| -> io::Error {
                is_written.store(!birth.is_in_cgroup, Ordering::Relaxed);
                Errno::XDEV.into()
            };
            // SAFETY: see above.
            let error = unsafe { spawn(memory, Some(&no_cgroup), &run) }.unwrap_err();
            assert_eq!((Errno::from_io_error(&error), is_written.into_inner()), (Some(Errno::XDEV), is_shared));
        }
    }

    #[test]
    fn signal_to_a_child_runs_no_handler_of_the_node_and_dumps_no_core() {
        let end_by = |signal: Signal| {
            let run = |_: Birth| -> io::Error {
                let _ = kill_process(getpid(), signal);
                unblock_signals();
                Errno::CANCELED.into()
            };
            // SAFETY: see above.
            let child = unsafe { spawn(Memory::Shared, None, &run) }.unwrap();
            let (_, status) = waitpid(Some(child), WaitOptions::empty()).unwrap().unwrap();
            (status.exit_status(), status.terminating_signal())
        };
        // Rust handles SIGSEGV, and ignores SIGPIPE.
        assert_eq!(end_by(Signal::SEGV), (Some(libc::SIGSEGV), None));
        assert_eq!(end_by(Signal::PIPE), (None, Some(libc::SIGPIPE)));
    }
}
