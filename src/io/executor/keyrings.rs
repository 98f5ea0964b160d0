//! Keeps the jobs of other users away from the keyrings of the kernel, see keyrings(7).

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter};

/// For each instruction set, its `AUDIT_ARCH_*` and the number of `add_key`. `request_key` and `keyctl` have the next numbers.
/// A 64-bit program can also make the calls of the 32-bit set.
const FIRST_CALLS: [(u32, u32); 4] = [
    (0xc000_003e, 248), // x86_64
    (0x4000_0003, 286), // i386
    (0xc000_00b7, 217), // aarch64
    (0x4000_0028, 309), // arm
];

/// The bit that marks the calls of the x32 interface.
const X32_BIT: u32 = 0x4000_0000;

/// The places of the call's number and of its instruction set in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;

/// Gives the process a new session keyring, which belongs to its user. It would otherwise share that of the node with all
/// jobs, and could read the keys in it.
pub(super) fn leave(command: &mut Command) {
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `keyctl` is async-signal-safe, and this command uses no memory of the process.
    unsafe {
        command.pre_exec(|| {
            // Containers often forbid this call, to their jobs too. Then no job can read a keyring.
            libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<libc::c_char>());
            Ok(())
        });
    }
}

/// Makes all calls for keys fail with `ENOSYS`, as Docker does. The keys of a user stay until the machine restarts, and each
/// isolated attempt has a new user with a new quota. Call this after the step that forbids new rights.
pub(super) fn forbid(command: &mut Command) {
    let filter = filter();
    let in_child = move || {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: the kernel only reads the program, which outlives the call.
        unsafe {
            // A kernel without seccomp refuses this. The job then runs without the filter.
            libc::prctl(libc::PR_SET_SECCOMP, libc::c_ulong::from(libc::SECCOMP_MODE_FILTER), &raw const program);
        }
        io::Result::Ok(())
    };
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `prctl` is async-signal-safe, and the closure uses only values from before the fork.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// Returns the program for [`forbid`], see seccomp(2). A jump names how many instructions it skips if its test holds, and if not.
fn filter() -> Vec<sock_filter> {
    let step = |code: u32, k| sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let jump = |test: u32, k, jt, jf| sock_filter { jt, jf, ..step(BPF_JMP | test, k) };
    let refuse_calls = |(arch, first): (u32, u32)| {
        [
            step(BPF_LD | BPF_W | BPF_ABS, ARCH_OFFSET),
            jump(BPF_JEQ, arch, 0, 5),
            step(BPF_LD | BPF_W | BPF_ABS, NUMBER_OFFSET),
            step(BPF_ALU | BPF_AND, !X32_BIT),
            jump(BPF_JGE, first, 0, 2),
            jump(BPF_JGT, first + 2, 1, 0),
            step(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned()),
        ]
    };
    FIRST_CALLS.into_iter().flat_map(refuse_calls).chain([step(BPF_RET, libc::SECCOMP_RET_ALLOW)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_calls_for_keys_fail() {
        let is_missing = |call: libc::c_long| {
            let mut command = Command::new("true");
            #[expect(unsafe_code, reason = "the test makes its calls between fork and exec")]
            // SAFETY: the calls are async-signal-safe, and fail at their invalid arguments without changing anything.
            unsafe {
                command.pre_exec(|| Ok(rustix::thread::set_no_new_privs(true)?));
                forbid(&mut command);
                command.pre_exec(move || {
                    libc::syscall(call, -1_isize, -1_isize, -1_isize, -1_isize, -1_isize);
                    Err(io::Error::last_os_error())
                });
            }
            command.status().unwrap_err().raw_os_error() == Some(libc::ENOSYS)
        };
        let calls =
            [libc::SYS_waitid, libc::SYS_add_key, libc::SYS_request_key, libc::SYS_keyctl, libc::SYS_ioprio_set];
        assert_eq!(calls.map(is_missing), [false, true, true, true, false]);
    }
}
