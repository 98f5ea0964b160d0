//! Forbids the system calls with which the job of another person could harm others on its machine.
//!
//! | call | why |
//! |---|---|
//! | those for keys, see keyrings(7) | Keys stay until the machine restarts, and each isolated user has a new quota. |
//! | creating a user namespace | In it, a job can copy thousands of mounts, while the starts of others wait. It can also take memory that no control group counts. |
//! | tracing the exit of a process | Two processes that do so for each other can never be killed. |
//! | asking for the sockets of the machine, see sock_diag(7) | Before Linux 6.9, all such questions share a lock. The node asks for each client. |
//! | `prlimit` for another process | A job could make a process of the same user write its memory to a core file. |
//! | creating a subvolume of Btrfs or bcachefs | A job can make it read-only, and then the node cannot delete it. |
//! | `SO_LINGER`, which is ignored | Such a socket can block the kernel's garbage collector for files until the machine restarts. |
//! | `clone3`, io_uring, and `socketcall` for sockets and their options | The filter cannot read what these calls do. |
//!
//! Docker allows tracing and sock_diag by default, and its profile cannot be extended. So containers get a profile of their own.

use std::io;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, ENOSYS, EPERM, sock_filter};
use serde_json::{Value, json};

/// The `AUDIT_ARCH_*` of x86_64, i386, aarch64 and arm. A 64-bit program can also make the calls of its 32-bit set.
const INSTRUCTION_SETS: [u32; 4] = [0xc000_003e, 0x4000_0003, 0xc000_00b7, 0x4000_0028];

/// A system call: its name, and its number in each of the [`INSTRUCTION_SETS`].
#[derive(Debug, Clone, Copy)]
struct Call(&'static str, [u32; 4]);

/// The number of a call that an instruction set does not have.
const MISSING: u32 = u32::MAX;

const ADD_KEY: Call = Call("add_key", [248, 286, 217, 309]);
const CLONE: Call = Call("clone", [56, 120, 220, 120]);
const CLONE3: Call = Call("clone3", [435; 4]);
const IO_URING_SETUP: Call = Call("io_uring_setup", [425; 4]);
const IOCTL: Call = Call("ioctl", [16, 54, 29, 54]);
const KEYCTL: Call = Call("keyctl", [250, 288, 219, 311]);
const PRLIMIT: Call = Call("prlimit64", [302, 340, 261, 369]);
const PTRACE: Call = Call("ptrace", [101, 26, 117, 26]);
const REQUEST_KEY: Call = Call("request_key", [249, 287, 218, 310]);
const SETSOCKOPT: Call = Call("setsockopt", [54, 366, 208, 294]);
const SOCKET: Call = Call("socket", [41, 359, 198, 281]);
const SOCKETCALL: Call = Call("socketcall", [MISSING, 102, MISSING, MISSING]);
const UNSHARE: Call = Call("unshare", [272, 310, 97, 337]);

/// The first arguments of `socketcall` that create a socket, and set one of its options.
const SYS_SOCKET: i32 = 1;
const SYS_SETSOCKOPT: i32 = 14;

/// With this error, a call does nothing and reports success.
const IGNORED: i32 = 0;

/// The requests of `ptrace` that take options: `PTRACE_OLDSETOPTIONS`, `PTRACE_SETOPTIONS` and `PTRACE_SEIZE`.
const REQUESTS_WITH_OPTIONS: [i32; 3] = [21, 0x4200, 0x4206];

/// The types and numbers of the requests of `ioctl` that create a subvolume or a snapshot: four of Btrfs, one of bcachefs.
const SUBVOLUME_REQUESTS: [u32; 5] = [0x9401, 0x940e, 0x9417, 0x9418, 0xbc10];

/// The bit that marks the calls of the x32 interface, which hardly any program uses.
const X32_BIT: u32 = 0x4000_0000;

/// Places in `struct seccomp_data`. Each argument has eight bytes, of which the lower ones come first.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;

/// Holds if the bits of `mask` in an argument have this value. The first argument has the index 0.
#[derive(Debug, Clone, Copy)]
struct Condition {
    index: u32,
    mask: u32,
    value: u32,
}

fn equals(index: u32, value: i32) -> Condition {
    Condition { index, mask: u32::MAX, value: value.cast_unsigned() }
}

fn has_flag(index: u32, flag: i32) -> Condition {
    Condition { index, mask: flag.cast_unsigned(), value: flag.cast_unsigned() }
}

/// The result of a call if all conditions hold.
#[derive(Debug)]
struct Rule {
    call: Call,
    conditions: Vec<Condition>,
    /// `None` allows the call.
    error: Option<i32>,
}

fn refuse(call: Call, conditions: &[Condition], error: i32) -> Rule {
    Rule { call, conditions: conditions.to_vec(), error: Some(error) }
}

/// Returns the rules for processes and containers. After `ENOSYS`, programs use other calls.
fn common_rules() -> Vec<Rule> {
    let missing = [ADD_KEY, REQUEST_KEY, KEYCTL, CLONE3, IO_URING_SETUP].map(|call| refuse(call, &[], ENOSYS));
    let user_namespace = [CLONE, UNSHARE].map(|call| refuse(call, &[has_flag(0, libc::CLONE_NEWUSER)], EPERM));
    let traced_exit = REQUESTS_WITH_OPTIONS
        .map(|request| refuse(PTRACE, &[equals(0, request), has_flag(3, libc::PTRACE_O_TRACEEXIT)], EPERM));
    let sockets = [
        refuse(SOCKET, &[equals(0, libc::AF_NETLINK), equals(2, libc::NETLINK_SOCK_DIAG)], EPERM),
        refuse(SETSOCKOPT, &[equals(1, libc::SOL_SOCKET), equals(2, libc::SO_LINGER)], IGNORED),
        refuse(SOCKETCALL, &[equals(0, SYS_SOCKET)], ENOSYS),
        refuse(SOCKETCALL, &[equals(0, SYS_SETSOCKOPT)], ENOSYS),
    ];
    let subvolume =
        SUBVOLUME_REQUESTS.map(|value| refuse(IOCTL, &[Condition { index: 1, mask: 0xffff, value }], EPERM));
    missing.into_iter().chain(user_namespace).chain(traced_exit).chain(sockets).chain(subvolume).collect()
}

/// Further calls that containers may not make. Docker forbids them by default, and some work without capabilities.
const MISSING_IN_CONTAINERS: &str = "acct bpf fanotify_init fsconfig fsmount fsopen fspick get_mempolicy io_uring_enter \
    io_uring_register ioperm iopl kcmp listmount lookup_dcookie mbind migrate_pages mount mount_setattr move_mount \
    move_pages open_by_handle_at open_tree perf_event_open pidfd_getfd pivot_root process_madvise quotactl quotactl_fd \
    set_mempolicy set_mempolicy_home_node setns statmount sysfs syslog umount umount2 uselib userfaultfd ustat vm86 \
    vm86old vmsplice";

/// Returns the seccomp profile for Docker. It also refuses [`MISSING_IN_CONTAINERS`] and two kinds of sockets, as Docker does.
/// It allows `prlimit`, because a container sees only its own processes.
pub(crate) fn container_profile() -> Value {
    let entry = |names: &str, conditions: &[Condition], error: i32| {
        let argument = |Condition { index, mask, value }: &Condition| json!({"index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
        let names: Vec<&str> = names.split_whitespace().collect();
        let arguments: Vec<Value> = conditions.iter().map(argument).collect();
        json!({"names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": error, "args": arguments})
    };
    let sockets = [libc::AF_VSOCK, libc::AF_ALG].map(|family| refuse(SOCKET, &[equals(0, family)], EPERM));
    let mut rules = vec![entry(MISSING_IN_CONTAINERS, &[], ENOSYS)];
    for Rule { call: Call(name, _), conditions, error } in common_rules().into_iter().chain(sockets) {
        rules.extend(error.map(|error| entry(name, &conditions, error)));
    }
    let instruction_sets = json!([
        {"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]},
        {"architecture": "SCMP_ARCH_AARCH64", "subArchitectures": ["SCMP_ARCH_ARM"]},
    ]);
    json!({"defaultAction": "SCMP_ACT_ALLOW", "archMap": instruction_sets, "syscalls": rules})
}

/// The filter for the process of a confined job.
pub(super) struct SeccompFilter(Vec<sock_filter>);

impl SeccompFilter {
    pub(super) fn new() -> Self {
        Self(filter())
    }

    /// Applies the filter to the new process, which must have given up new rights. Async-signal-safe.
    pub(super) fn install(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: the kernel only reads the program, which outlives the call.
        let result = unsafe {
            libc::prctl(libc::PR_SET_SECCOMP, libc::c_ulong::from(libc::SECCOMP_MODE_FILTER), &raw const program)
        };
        // Only a kernel without seccomp runs the job without the filter. A job could cause other errors, by taking memory.
        let is_done = result == 0 || io::Error::last_os_error().raw_os_error() == Some(libc::EINVAL);
        if is_done { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOMEM)) }
    }
}

/// Returns the program for [`SeccompFilter`], see seccomp(2). The first rule that matches decides.
fn filter() -> Vec<sock_filter> {
    let own_limits = Rule { call: PRLIMIT, conditions: vec![equals(0, 0)], error: None };
    let rules: Vec<Rule> = common_rules().into_iter().chain([own_limits, refuse(PRLIMIT, &[], EPERM)]).collect();
    let mut program = if_equal(NUMBER_OFFSET, X32_BIT, X32_BIT, vec![result(Some(ENOSYS))]);
    for (set, arch) in INSTRUCTION_SETS.into_iter().enumerate() {
        let check = |Rule { call: Call(_, numbers), conditions, error }: &Rule| {
            let if_holds = |then, Condition { index, mask, value }: &Condition| {
                if_equal(ARGUMENTS_OFFSET + 8 * index, *mask, *value, then)
            };
            if_equal(NUMBER_OFFSET, u32::MAX, numbers[set], conditions.iter().fold(vec![result(*error)], if_holds))
        };
        program.extend(if_equal(ARCH_OFFSET, u32::MAX, arch, rules.iter().flat_map(check).collect()));
    }
    program.push(result(None));
    program
}

fn instruction(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

/// The instruction that refuses the call with `error`, or allows it.
fn result(error: Option<i32>) -> sock_filter {
    instruction(BPF_RET, error.map_or(libc::SECCOMP_RET_ALLOW, |error| libc::SECCOMP_RET_ERRNO | error.cast_unsigned()))
}

/// Returns instructions that run `then` if the bits of `mask` in the word at `offset` have this value. `then` must have at most 255
/// instructions.
fn if_equal(offset: u32, mask: u32, value: u32, then: Vec<sock_filter>) -> Vec<sock_filter> {
    debug_assert!(then.len() <= u8::MAX.into());
    let masked = (mask != u32::MAX).then(|| instruction(BPF_ALU | BPF_AND, mask));
    let skip = sock_filter { jf: then.len() as u8, ..instruction(BPF_JMP | BPF_JEQ, value) };
    [instruction(BPF_LD | BPF_W | BPF_ABS, offset)].into_iter().chain(masked).chain([skip]).chain(then).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    /// Returns whether the filter answers a call whose other arguments are invalid.
    fn is_refused(call: libc::c_long, first_argument: i32) -> bool {
        is_refused_with(call, [first_argument, -1, -1])
    }

    fn is_refused_with(call: libc::c_long, arguments: [i32; 3]) -> bool {
        matches!(error_of(call, arguments), Some(ENOSYS | EPERM))
    }

    fn error_of(call: libc::c_long, [first, second, third]: [i32; 3]) -> Option<i32> {
        let (mut command, filter) = (Command::new("true"), SeccompFilter::new());
        #[expect(unsafe_code, reason = "the test makes its calls between fork and exec")]
        // SAFETY: the calls are async-signal-safe, and fail at their invalid arguments without changing anything.
        unsafe {
            command.pre_exec(|| Ok(rustix::thread::set_no_new_privs(true)?));
            command.pre_exec(move || filter.install());
            command.pre_exec(move || {
                let result = libc::syscall(call, first, second as isize, third, -1_isize, -1_isize);
                if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
            });
        }
        command.status().err()?.raw_os_error()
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
        let refuses_socket = |family, protocol| is_refused_with(libc::SYS_socket, [family, -1, protocol]);
        assert!(refuses_socket(libc::AF_NETLINK, libc::NETLINK_SOCK_DIAG));
        assert!(
            !refuses_socket(libc::AF_NETLINK, libc::NETLINK_ROUTE)
                && !refuses_socket(libc::AF_INET, libc::NETLINK_SOCK_DIAG)
        );
        // The requests are `BTRFS_IOC_SUBVOL_CREATE` and `FICLONE`.
        let refuses_request = |request| is_refused_with(libc::SYS_ioctl, [-1, request, -1]);
        assert!(refuses_request(0x5000_940e) && !refuses_request(0x4004_9409));
        // The fourth argument has all options. The requests are `PTRACE_SEIZE` and `PTRACE_CONT`.
        assert!(is_refused(libc::SYS_ptrace, 0x4206) && !is_refused(libc::SYS_ptrace, 7));
        // The kernel rejects a thread without its signal handlers, and `CLONE_PTRACE` for `unshare`.
        let invalid = libc::CLONE_THREAD | libc::CLONE_PTRACE;
        for call in [libc::SYS_clone, libc::SYS_unshare] {
            assert!(is_refused(call, invalid | libc::CLONE_NEWUSER) && !is_refused(call, invalid), "{call}");
        }
    }

    #[test]
    fn linger_option_is_ignored() {
        let error_of_option = |option| error_of(libc::SYS_setsockopt, [-1, libc::SOL_SOCKET, option]);
        assert_eq!([libc::SO_LINGER, libc::SO_KEEPALIVE].map(error_of_option), [None, Some(libc::EBADF)]);
    }
}
