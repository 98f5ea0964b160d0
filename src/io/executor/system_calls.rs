//! Forbids the system calls with which the job of another person could harm others on its machine.
//!
//! | call | why |
//! |---|---|
//! | those for keys, see keyrings(7) | Keys stay until the machine restarts, and each isolated user has a new quota. |
//! | creating a user namespace | In it, a job can copy thousands of mounts, while the starts of others wait. It can also take memory that no control group counts. |
//! | tracing the exit of a process | Two processes that do so for each other can never be killed. |
//! | asking for the sockets of the machine, see sock_diag(7) | Before Linux 6.9, all such questions share a lock. The node asks for each client. |
//! | `prlimit` for another process | A job could make a process of the same user write its memory to a core file. |
//! | io_uring, and `socketcall` to create a socket | The filter cannot read what these calls do. |
//!
//! Docker allows tracing and sock_diag by default, and its profile cannot be extended. So containers get a profile of their own.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, sock_filter};
use serde_json::{Value, json};

/// The numbers of the calls in one instruction set.
struct Calls {
    /// The `AUDIT_ARCH_*` of the instruction set.
    arch: u32,
    /// `request_key` and `keyctl` have the next two numbers.
    add_key: u32,
    clone: u32,
    prlimit: u32,
    ptrace: u32,
    socket: u32,
    /// Only some instruction sets have this call.
    socketcall: Option<u32>,
    unshare: u32,
}

/// x86_64, i386, aarch64 and arm. A 64-bit program can also make the calls of its 32-bit set.
const INSTRUCTION_SETS: [Calls; 4] = [
    Calls {
        arch: 0xc000_003e,
        add_key: 248,
        clone: 56,
        prlimit: 302,
        ptrace: 101,
        socket: 41,
        socketcall: None,
        unshare: 272,
    },
    Calls {
        arch: 0x4000_0003,
        add_key: 286,
        clone: 120,
        prlimit: 340,
        ptrace: 26,
        socket: 359,
        socketcall: Some(102),
        unshare: 310,
    },
    Calls {
        arch: 0xc000_00b7,
        add_key: 217,
        clone: 220,
        prlimit: 261,
        ptrace: 117,
        socket: 198,
        socketcall: None,
        unshare: 97,
    },
    Calls {
        arch: 0x4000_0028,
        add_key: 309,
        clone: 120,
        prlimit: 369,
        ptrace: 26,
        socket: 281,
        socketcall: None,
        unshare: 337,
    },
];

/// A filter cannot read the flags of this call. If it seems to be missing, programs use `clone`.
const CLONE3: u32 = 435;

/// Programs use other calls if this one seems to be missing.
const IO_URING_SETUP: u32 = 425;

/// As a flag, this matches each argument except 0.
const ANY_BIT: i32 = !0;

/// The first argument of `socketcall` that creates a socket.
const SYS_SOCKET: u32 = 1;

/// The x32 interface has a number of its own for `ptrace`.
const X32_PTRACE: u32 = 521;

/// The requests of `ptrace` that take options: `PTRACE_OLDSETOPTIONS`, `PTRACE_SETOPTIONS` and `PTRACE_SEIZE`.
const REQUESTS_WITH_OPTIONS: [u32; 3] = [21, 0x4200, 0x4206];

/// The bit that marks the calls of the x32 interface.
const X32_BIT: u32 = 0x4000_0000;

/// Places in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const FIRST_ARGUMENT_OFFSET: u32 = 16;
const THIRD_ARGUMENT_OFFSET: u32 = 32;
const FOURTH_ARGUMENT_OFFSET: u32 = 40;

/// Further calls that containers may not make. Docker forbids them by default, and some work without capabilities.
const MISSING_IN_CONTAINERS: &str = "add_key request_key keyctl clone3 acct bpf fanotify_init fsconfig fsmount fsopen \
    fspick get_mempolicy io_uring_enter io_uring_register io_uring_setup ioperm iopl kcmp listmount lookup_dcookie mbind \
    migrate_pages mount mount_setattr move_mount move_pages open_by_handle_at open_tree perf_event_open pidfd_getfd \
    pivot_root process_madvise quotactl quotactl_fd set_mempolicy set_mempolicy_home_node setns statmount sysfs syslog \
    umount umount2 uselib userfaultfd ustat vm86 vm86old vmsplice";

/// Returns the seccomp profile for Docker. It also refuses [`MISSING_IN_CONTAINERS`], but allows `prlimit`, because a
/// container sees only its own processes.
pub(super) fn container_profile() -> Value {
    let refuse = |names: &str, error: i32, arguments: &[Value]| {
        let names: Vec<&str> = names.split_whitespace().collect();
        json!({"names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": error, "args": arguments})
    };
    let bits = |index: u8, mask: u32, value: u32| json!({"index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
    let has_flag = |index, flag: i32| bits(index, flag.cast_unsigned(), flag.cast_unsigned());
    let first_is = |value| bits(0, u32::MAX, value);
    let mut rules = vec![
        refuse(MISSING_IN_CONTAINERS, libc::ENOSYS, &[]),
        refuse("clone unshare", libc::EPERM, &[has_flag(0, libc::CLONE_NEWUSER)]),
        refuse("socket", libc::EPERM, &[first_is(libc::AF_VSOCK.cast_unsigned())]),
        refuse(
            "socket",
            libc::EPERM,
            &[first_is(libc::AF_NETLINK.cast_unsigned()), bits(2, u32::MAX, libc::NETLINK_SOCK_DIAG.cast_unsigned())],
        ),
        refuse("socketcall", libc::ENOSYS, &[first_is(SYS_SOCKET)]),
        refuse("socket", libc::EPERM, &[first_is(libc::AF_ALG.cast_unsigned())]),
    ];
    let traces_exit =
        |request| refuse("ptrace", libc::EPERM, &[first_is(request), has_flag(3, libc::PTRACE_O_TRACEEXIT)]);
    rules.extend(REQUESTS_WITH_OPTIONS.map(traces_exit));
    let instruction_sets = json!([
        {"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]},
        {"architecture": "SCMP_ARCH_AARCH64", "subArchitectures": ["SCMP_ARCH_ARM"]},
    ]);
    json!({"defaultAction": "SCMP_ACT_ALLOW", "archMap": instruction_sets, "syscalls": rules})
}

/// Makes `command` start with the filter. Call this after the step that forbids new rights.
pub(super) fn restrict(command: &mut Command) {
    let filter = filter();
    let in_child = move || {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: the kernel only reads the program, which outlives the call.
        let result = unsafe {
            libc::prctl(libc::PR_SET_SECCOMP, libc::c_ulong::from(libc::SECCOMP_MODE_FILTER), &raw const program)
        };
        // Only a kernel without seccomp runs the job without the filter. A job could cause other errors, by taking memory.
        let is_done = result == 0 || io::Error::last_os_error().raw_os_error() == Some(libc::EINVAL);
        if is_done { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOMEM)) }
    };
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `prctl` is async-signal-safe, and the closure uses only values from before the fork.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// Returns the program for [`restrict`], see seccomp(2). A jump names how many instructions it skips if its test holds, and if not.
fn filter() -> Vec<sock_filter> {
    let step = |code: u32, k| sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let load = |offset| step(BPF_LD | BPF_W | BPF_ABS, offset);
    let jump = |test: u32, k, jt, jf| sock_filter { jt, jf, ..step(BPF_JMP | test, k) };
    let fail = |error: i32| step(BPF_RET, libc::SECCOMP_RET_ERRNO | error.cast_unsigned());
    let number = [load(NUMBER_OFFSET), step(BPF_ALU | BPF_AND, !X32_BIT)];
    // These instructions run `rule` if the loaded word is one of `values`.
    let if_any = |values: &[u32], rule: &[sock_filter]| -> Vec<sock_filter> {
        let test = |(at, value): (usize, &u32)| {
            let later = values.len() - 1 - at;
            jump(BPF_JEQ, *value, later as u8, if later == 0 { rule.len() as u8 } else { 0 })
        };
        values.iter().enumerate().map(test).chain(rule.iter().copied()).collect()
    };
    let refuse_flag =
        |argument, flag: i32| [load(argument), jump(BPF_JSET, flag.cast_unsigned(), 0, 1), fail(libc::EPERM)];
    let if_argument =
        |offset, values: &[u32], rule: &[sock_filter]| [vec![load(offset)], if_any(values, rule)].concat();
    let traces_exit = refuse_flag(FOURTH_ARGUMENT_OFFSET, libc::PTRACE_O_TRACEEXIT);
    let traces_exit = if_argument(FIRST_ARGUMENT_OFFSET, &REQUESTS_WITH_OPTIONS, &traces_exit);
    let lists_sockets =
        if_argument(THIRD_ARGUMENT_OFFSET, &[libc::NETLINK_SOCK_DIAG.cast_unsigned()], &[fail(libc::EPERM)]);
    let lists_sockets = if_argument(FIRST_ARGUMENT_OFFSET, &[libc::AF_NETLINK.cast_unsigned()], &lists_sockets);
    let creates_socket = if_argument(FIRST_ARGUMENT_OFFSET, &[SYS_SOCKET], &[fail(libc::ENOSYS)]);
    let check = |Calls { arch, add_key, clone, prlimit, ptrace, socket, socketcall, unshare }| {
        let rules = [
            if_any(&[add_key, add_key + 1, add_key + 2, CLONE3, IO_URING_SETUP], &[fail(libc::ENOSYS)]),
            if_any(&[clone, unshare], &refuse_flag(FIRST_ARGUMENT_OFFSET, libc::CLONE_NEWUSER)),
            if_any(&[ptrace, X32_PTRACE], &traces_exit),
            if_any(&[prlimit], &refuse_flag(FIRST_ARGUMENT_OFFSET, ANY_BIT)),
            if_any(&[socket], &lists_sockets),
            socketcall.map(|call| if_any(&[call], &creates_socket)).unwrap_or_default(),
        ];
        let rules: Vec<_> = rules.into_iter().flat_map(|rule| number.into_iter().chain(rule)).collect();
        [load(ARCH_OFFSET)].into_iter().chain(if_any(&[arch], &rules))
    };
    INSTRUCTION_SETS.into_iter().flat_map(check).chain([step(BPF_RET, libc::SECCOMP_RET_ALLOW)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the filter answers a call whose other arguments are invalid.
    fn is_refused(call: libc::c_long, first_argument: i32) -> bool {
        is_refused_with(call, first_argument, -1)
    }

    fn is_refused_with(call: libc::c_long, first_argument: i32, third_argument: i32) -> bool {
        let mut command = Command::new("true");
        #[expect(unsafe_code, reason = "the test makes its calls between fork and exec")]
        // SAFETY: the calls are async-signal-safe, and fail at their invalid arguments without changing anything.
        unsafe {
            command.pre_exec(|| Ok(rustix::thread::set_no_new_privs(true)?));
            restrict(&mut command);
            command.pre_exec(move || {
                libc::syscall(call, first_argument, -1_isize, third_argument, -1_isize, -1_isize);
                Err(io::Error::last_os_error())
            });
        }
        matches!(command.status().unwrap_err().raw_os_error(), Some(libc::ENOSYS | libc::EPERM))
    }

    #[test]
    fn only_the_harmful_calls_are_refused() {
        for call in
            [libc::SYS_add_key, libc::SYS_request_key, libc::SYS_keyctl, libc::SYS_clone3, libc::SYS_io_uring_setup]
        {
            assert!(is_refused(call, -1), "{call}");
        }
        assert!(!is_refused(libc::SYS_waitid, -1) && !is_refused(libc::SYS_ioprio_set, -1));
        assert!(is_refused(libc::SYS_prlimit64, 1) && !is_refused(libc::SYS_prlimit64, 0));
        let refuses_socket = |family, protocol| is_refused_with(libc::SYS_socket, family, protocol);
        assert!(refuses_socket(libc::AF_NETLINK, libc::NETLINK_SOCK_DIAG));
        assert!(
            !refuses_socket(libc::AF_NETLINK, libc::NETLINK_ROUTE)
                && !refuses_socket(libc::AF_INET, libc::NETLINK_SOCK_DIAG)
        );
        // The fourth argument has all options. The requests are `PTRACE_SEIZE` and `PTRACE_CONT`.
        assert!(is_refused(libc::SYS_ptrace, 0x4206) && !is_refused(libc::SYS_ptrace, 7));
        // The kernel rejects a thread without its signal handlers, and `CLONE_PTRACE` for `unshare`.
        let invalid = libc::CLONE_THREAD | libc::CLONE_PTRACE;
        for call in [libc::SYS_clone, libc::SYS_unshare] {
            assert!(is_refused(call, invalid | libc::CLONE_NEWUSER) && !is_refused(call, invalid), "{call}");
        }
    }
}
