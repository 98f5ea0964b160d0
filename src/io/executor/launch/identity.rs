//! Sets the user, the umask and the resource limits of a pod's process.
//!
//! - They are set between fork and exec, and so change only the new process. This prevents the use of `posix_spawn`,
//!   the cheaper way to start a process. Therefore it is done only for jobs that ask for it.
//! - User names are looked up in `/etc/passwd`, not through the C library. The library may load modules and ask other
//!   machines, and is not safe to call from several threads. Users that are known only to another directory service can
//!   be given as numbers.
//! - An isolated attempt gets a user id that no other attempt has. It needs no entry in `/etc/passwd`.

use std::ffi::CString;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use rustix::fs::{Access, AtFlags, Gid, Mode, OFlags, RawDir, Uid};
use rustix::io::Errno;
use rustix::net::SocketType;
use rustix::net::sockopt::socket_type;
use rustix::process::{DumpableBehavior, Pid, Resource, Rlimit, Signal};

use crate::io::executor::reaping::proc_files;
use crate::io::executor::sandbox::seccomp;
use crate::io::executor::sandbox::socket_pairs::SocketPairs;
use crate::io::isolated_users::{self, FEW_ISOLATED_USERS, ISOLATED_USERS};
use crate::io::machine;
use crate::model::resources::Memory;
use crate::model::spec::{ISOLATED_USER, Limit, Spec};

/// A user id and a group id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Whether the user is one of so few isolated users that two nodes of a machine can choose the same one.
pub(crate) fn is_one_of_few_users(uid: u32) -> bool {
    isolated_users::range_of(uid) == Some(FEW_ISOLATED_USERS)
}

/// How often [`Identity::kill_all_processes`] tries to start the process that kills the others.
const MAX_KILL_ROUNDS: u32 = 100;

/// The user of a pod, with the entry from `/etc/passwd` if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) identity: Identity,
    name: Option<String>,
    home: String,
}

impl Account {
    /// Looks up `user`, which is a name, `UID` or `UID:GID`.
    ///
    /// # Errors
    /// A text for people, if there is no user with this name, or if the numbers are invalid. The ids of isolated users are
    /// invalid, because the node kills all processes of such a user at the end of an attempt.
    pub(crate) fn of(user: &str) -> Result<Self, String> {
        let account = Self::look_up(user)?;
        match isolated_users::range_of(account.identity.uid) {
            None => Ok(account),
            Some((first, count)) => Err(format!(
                "`{user}` has one of the user ids {first} to {}, which isolated jobs get: use another user",
                first + count - 1
            )),
        }
    }

    fn look_up(user: &str) -> Result<Self, String> {
        let passwd = || {
            fs::read_to_string("/etc/passwd")
                .map_err(|error| format!("cannot read /etc/passwd to look up users: {error}"))
        };
        if !user.starts_with(|first: char| first.is_ascii_digit()) {
            return Self::in_passwd(&passwd()?, |account| account.name.as_deref() == Some(user))
                .ok_or_else(|| format!("there is no user `{user}` on this node"));
        }
        let (uid, gid) = user.split_once(':').unwrap_or((user, user));
        let identity = match (uid.parse(), gid.parse()) {
            (Ok(uid), Ok(gid)) if uid != u32::MAX && gid != u32::MAX => Identity { uid, gid },
            _ => return Err(format!("`{user}` is not a valid user: use a name, UID or UID:GID")),
        };
        // Numeric users need no entry in `/etc/passwd`.
        let known = Self::in_passwd(&passwd().unwrap_or_default(), |account| account.identity.uid == identity.uid);
        let stranger = || Self { identity, name: None, home: "/".to_owned() };
        Ok(known.map_or_else(stranger, |account| Self { identity, ..account }))
    }

    /// A user for a single attempt.
    ///
    /// - `start` is random for each start of the node. So a user id is hardly ever used twice, also not by several nodes.
    /// - `work_dir` is the number of the attempt's directory since that start, and `home` the directory.
    /// - `take` reserves a user id. It returns `false` if a running attempt has that id, as happens where few users exist.
    ///
    /// Returns `None` if all users are taken.
    pub(super) fn isolated(start: u64, work_dir: u64, home: &Path, take: impl Fn(u32) -> bool) -> Option<Self> {
        let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        let tries = 0..u64::from(FEW_ISOLATED_USERS.1);
        let mut candidates = tries.map(|skipped| isolated_uid(&uid_map, start, work_dir.wrapping_add(skipped)));
        let uid = candidates.find(|uid| take(*uid))?;
        Some(Self { identity: Identity { uid, gid: uid }, name: None, home: home.to_string_lossy().into_owned() })
    }

    fn in_passwd(passwd: &str, is_meant: impl Fn(&Self) -> bool) -> Option<Self> {
        let account = |line: &str| {
            let [name, _, uid, gid, _, home, ..] = line.split(':').collect::<Vec<_>>()[..] else { return None };
            let identity = Identity { uid: uid.parse().ok()?, gid: gid.parse().ok()? };
            let home = if home.is_empty() { "/" } else { home };
            Some(Self { identity, name: Some(name.to_owned()), home: home.to_owned() })
        };
        passwd.lines().filter_map(account).find(is_meant)
    }

    /// Sets `HOME`, `USER` and `LOGNAME` to those of this user.
    pub(super) fn set_user_variables(&self, command: &mut Command) {
        command.env("HOME", &self.home);
        for variable in ["USER", "LOGNAME"] {
            match &self.name {
                Some(name) => command.env(variable, name),
                None => command.env_remove(variable),
            };
        }
    }
}

/// Whether this thread may execute a program, or enter a directory. Within [`Identity::look_up`], the rights of the job
/// count.
pub(super) fn may_execute(path: &Path) -> bool {
    let found = rustix::fs::accessat(rustix::fs::CWD, path, Access::EXEC_OK, AtFlags::EACCESS);
    // Linux before 5.8 cannot tell. The start of the process then shows it.
    matches!(found, Ok(()) | Err(Errno::NOSYS))
}

/// Whether the rights of a user suffice to create files in a directory.
pub(crate) fn may_write(user: Identity, dir: &Path) -> bool {
    let found = user.look_up(|| rustix::fs::accessat(rustix::fs::CWD, dir, Access::WRITE_OK, AtFlags::EACCESS));
    !matches!(found, Ok(Err(Errno::ACCESS | Errno::ROFS)))
}

fn isolated_uid(uid_map: &str, start: u64, work_dir: u64) -> u32 {
    let has_all = uid_map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        matches!(numbers[..], [first, _, count] if first <= ISOLATED_USERS.0.into() && first + count >= 1 << 31)
    });
    let (first, count) = if has_all { ISOLATED_USERS } else { FEW_ISOLATED_USERS };
    first + u32::try_from(start.wrapping_add(work_dir) % u64::from(count)).unwrap_or_default()
}

impl Identity {
    /// The user without any rights, who is called `nobody` on most systems.
    pub(crate) const NOBODY: Self = Self { uid: 65_534, gid: 65_534 };

    /// Whether only one attempt has this user.
    pub(crate) fn is_isolated(self) -> bool {
        isolated_users::is_isolated_user(self.uid)
    }

    /// Kills all processes of a user that only one attempt has. Blocks.
    pub(crate) fn kill_all_processes(self) {
        let Some((_, count)) = isolated_users::range_of(self.uid) else { return };
        let (victim, killer) = (Uid::from_raw(self.uid), Uid::from_raw(self.uid + count));
        let in_child = move || {
            // The effective user decides whom this process may signal, and the two others who may signal it. So the job
            // cannot stop it.
            rustix::thread::set_thread_res_uid(killer, victim, killer)?;
            // The group 1 stands for all processes that this one may signal, without itself.
            let _ = rustix::process::kill_process_group(Pid::INIT, Signal::KILL);
            // So this process ends here, and does not execute a program.
            Err(Errno::CANCELED.into())
        };
        let mut command = Command::new("/proc/self/exe");
        #[expect(
            unsafe_code,
            reason = "between fork and exec only system calls are made; nothing is allocated or locked"
        )]
        // SAFETY: `setresuid` and `kill` are async-signal-safe, and the closure uses only values from before the fork.
        unsafe {
            command.pre_exec(in_child);
        }
        for _ in 0..MAX_KILL_ROUNDS {
            match command.spawn() {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::CANCELED) => return,
                Ok(mut child) => drop(child.wait()),
                // The job's processes may be so many that the kernel creates no other one. Then this process kills as
                // many as it finds, and tries again.
                Err(_) => self.kill_found_processes(),
            }
        }
        tracing::warn!(user = self.uid, "processes of an ended job may still run, because no process can be started");
    }

    /// Kills what can keep a killed process of this user from ending: a process of the same user that traces it, or any
    /// other process if the user is isolated. Blocks.
    pub(crate) fn kill_blockers_of(self, killed: Pid) {
        if self.is_isolated() {
            return self.kill_all_processes();
        }
        let status = |pid: Pid| proc_files::read(pid, "status").unwrap_or_default();
        let tracer = status(killed).lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok());
        if let Some(tracer) = tracer.and_then(Pid::from_raw)
            && status(tracer).contains(&self.in_status())
        {
            let _ = rustix::process::kill_process(tracer, Signal::KILL);
        }
    }

    /// How `/proc/PID/status` begins to name this user.
    fn in_status(self) -> String {
        format!("\nUid:\t{}\t", self.uid)
    }

    /// Kills the processes of this user that `/proc` lists.
    fn kill_found_processes(self) {
        let user = self.in_status();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
            if let Some(pid) =
                pid.filter(|pid| proc_files::read(*pid, "status").is_some_and(|status| status.contains(&user)))
            {
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
        }
    }

    /// Looks something up with the rights of this user, which are less than those of a node that runs as root. Blocks.
    ///
    /// # Errors
    /// No thread can be started, or the node may not use the rights of this user.
    pub(crate) fn look_up<T: Send>(self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        if !rustix::process::geteuid().is_root() {
            return Ok(action());
        }
        let with_less_rights = || {
            // These calls change only the thread. It ends afterwards, so nothing must be undone.
            rustix::thread::set_thread_groups(&[])?;
            rustix::thread::set_thread_res_gid(None, Gid::from_raw(self.gid), None)?;
            rustix::thread::set_thread_res_uid(None, Uid::from_raw(self.uid), None)?;
            Ok(action())
        };
        std::thread::scope(|scope| {
            let thread =
                std::thread::Builder::new().name("look-up".to_owned()).spawn_scoped(scope, with_less_rights)?;
            thread.join().map_err(|_| io::Error::other("the look-up failed"))?
        })
    }

    /// Makes the user the owner of files and directories that this process created.
    pub(crate) fn owns(self, paths: &[PathBuf]) -> io::Result<()> {
        for path in paths {
            // A link would lead to a file of the node.
            let (owner, group) = (Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)));
            rustix::fs::chownat(rustix::fs::CWD, path, owner, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }
}

/// Whether the kernel ignores the limit of processes (`RLIMIT_NPROC`) for a pod. It does for root, except if root is
/// only the name of an unprivileged user in a user namespace.
pub(super) fn is_beyond_limits(identity: Option<Identity>) -> bool {
    let uid = identity.map_or(rustix::process::geteuid().as_raw(), |identity| identity.uid);
    uid == 0 && fs::read_to_string("/proc/self/uid_map").map_or(true, |map| root_is_root(&map))
}

fn root_is_root(uid_map: &str) -> bool {
    uid_map.lines().any(|line| line.split_whitespace().take(2).eq(["0", "0"]))
}

/// Error of a new process whose user may not enter the working directory. No other step between fork and exec fails
/// with this error.
const NO_ENTRY: Errno = Errno::XDEV;

/// Whether a process did not start because its user may not enter the working directory.
pub(super) fn is_refused_entry(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(NO_ENTRY)
}

/// Sets the session, the working directory `cwd`, the user, the umask and the limits of `command`. `share_of_processes` is
/// for [`process_limit`].
pub(crate) fn apply(
    command: &mut Command,
    spec: &Spec,
    identity: Option<Identity>,
    cwd: &Path,
    share_of_processes: u64,
) {
    if let Some(identity) = identity {
        lead_session(command);
        // The first directory is one that every user may enter. Otherwise the job could use that of the node, as
        // /proc/self/cwd.
        command.current_dir("/");
        if must_stay_apart(spec) {
            end_first_without_memory(command);
            run_after_others(command);
        }
        close_files_of_node(command);
        if is_confined(spec) {
            // The process installs its filter as root, because jobs can use up the memory for the filters of other users.
            // The process leaves the keyring first, because the filter forbids that call.
            leave_keyring(command);
            forbid_new_rights(command);
            seccomp::restrict(command);
            become_user(command, identity);
        } else {
            become_user(command, identity);
            leave_keyring(command);
        }
        enter_as_user(command, cwd);
    } else {
        command.current_dir(cwd);
    }
    if must_stay_apart(spec) {
        forbid_new_rights(command);
    }
    if *HAS_TERMINAL && identity.is_none() {
        leave_terminal(command);
    }
    let umask = spec.umask_bits().map(Mode::from_bits_truncate);
    let others = spec.limits.iter().filter(|(limit, _)| **limit != Limit::Processes);
    let mut limits: Vec<(Resource, u64)> = others.map(|(limit, value)| (resource(*limit), *value)).collect();
    limits.extend(process_limit(spec, share_of_processes).map(|most| (Resource::Nproc, most)));
    if umask.is_none() && limits.is_empty() {
        return;
    }
    let in_child = move || {
        if let Some(umask) = umask {
            rustix::process::umask(umask);
        }
        for (resource, value) in &limits {
            rustix::process::setrlimit(*resource, Rlimit { current: Some(*value), maximum: Some(*value) })?;
        }
        Ok(())
    };
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `umask` and `setrlimit` are async-signal-safe, and the closure uses only values from before the fork.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// The highest limit of processes and threads for the user of a job that must stay apart. Only administrators can submit
/// jobs with a higher one.
pub const MAX_PROCESSES_APART: u64 = 4_096;

/// The lowest limit of processes and threads that the node sets itself. Common programs have fewer threads.
const MIN_PROCESSES_APART: u64 = 64;

/// The share of the machine's processes that each of `slots` jobs can have. Half of them remain free, so that the node can
/// always start others.
pub(crate) fn share_of_processes(slots: u32) -> u64 {
    let share = machine::max_processes() / 2 / u64::from(slots.max(1));
    // Only root could raise the limit of the node.
    let highest = rustix::process::getrlimit(Resource::Nproc).maximum.unwrap_or(u64::MAX);
    share.clamp(MIN_PROCESSES_APART, MAX_PROCESSES_APART).min(highest)
}

/// The memory that jobs which must stay apart leave to the node and the system. Small machines keep a quarter.
const RESERVED_MEMORY_BYTES: u64 = 2 << 30;

/// The memory of a machine that all jobs which must stay apart can use together. Zero if `machine` is not known.
///
/// Shared memory belongs to no process. So without this limit, the kernel would kill the node after the job that has taken it.
pub(crate) fn memory_of_others(machine: Memory) -> Memory {
    Memory { bytes: machine.bytes - RESERVED_MEMORY_BYTES.min(machine.bytes / 4) }
}

/// Returns the limit of processes and threads for a job. A job that must stay apart gets at most `share`.
pub(crate) fn process_limit(spec: &Spec, share: u64) -> Option<u64> {
    let own = spec.limits.get(&Limit::Processes).copied();
    if !must_stay_apart(spec) || own.is_some_and(|most| most > MAX_PROCESSES_APART) {
        return own;
    }
    Some(own.unwrap_or(MAX_PROCESSES_APART).min(share))
}

/// Gives the process a session of its own. Processes of one session can join each other's groups and wake each other, even
/// if they belong to different users.
fn lead_session(command: &mut Command) {
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `setsid` is async-signal-safe.
    unsafe {
        command.pre_exec(|| rustix::process::setsid().map(drop).map_err(Into::into));
    }
}

/// Whether this node has a terminal. A node that leads its session cannot give it up.
static HAS_TERMINAL: LazyLock<bool> = LazyLock::new(|| fs::File::open("/dev/tty").is_ok());

/// Detaches the process from the terminal of its node. It could otherwise send Ctrl-C to the node.
fn leave_terminal(command: &mut Command) {
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `open`, `ioctl` and `close` are async-signal-safe. The process does not lead its session, so only this
    // process loses the terminal.
    unsafe {
        command.pre_exec(|| {
            let terminal = libc::open(c"/dev/tty".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
            if terminal >= 0 {
                libc::ioctl(terminal, libc::TIOCNOTTY);
                libc::close(terminal);
            }
            Ok(())
        });
    }
}

/// Whether the job must not get the rights of its node or of other jobs.
pub(crate) fn must_stay_apart(spec: &Spec) -> bool {
    spec.user.is_some() && (spec.submitted_by.is_some() || spec.user.as_deref() == Some(ISOLATED_USER))
}

/// Whether the job also gets private mounts and fewer system calls. This leaves out the named users of administrators.
pub(crate) fn is_confined(spec: &Spec) -> bool {
    must_stay_apart(spec) && (spec.token_id.is_some() || spec.user.as_deref() == Some(ISOLATED_USER))
}

/// Prevents that the process gets the rights of another user from a program with the set-user-ID bit. Jobs could
/// otherwise leave such programs for each other.
fn forbid_new_rights(command: &mut Command) {
    let in_child = || rustix::thread::set_no_new_privs(true).map_err(Into::into);
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `prctl` is async-signal-safe.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// If the machine has no free memory, the kernel ends this process before the node and the jobs of administrators.
/// Otherwise a job of many small processes would end the node. Only root could lower the value again.
fn end_first_without_memory(command: &mut Command) {
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `open`, `write` and `close` are async-signal-safe, and the text outlives the call.
    unsafe {
        command.pre_exec(|| {
            let file = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            if file >= 0 {
                libc::write(file, c"500".as_ptr().cast(), 3);
                libc::close(file);
            }
            Ok(())
        });
    }
}

/// Gives the process the lowest priority, for nodes without control groups. With many processes, a job could otherwise slow
/// the node so much that other nodes think it is down. Only root could undo this.
fn run_after_others(command: &mut Command) {
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `sched_setscheduler` is async-signal-safe, and the kernel only reads the parameter.
    unsafe {
        command.pre_exec(|| {
            let (myself, no_priority): (libc::pid_t, libc::c_int) = (0, 0);
            // The function of musl always fails. If the kernel forbids the call, the job has the normal priority.
            libc::syscall(libc::SYS_sched_setscheduler, myself, libc::SCHED_IDLE, &raw const no_priority);
            Ok(())
        });
    }
}

/// Closes the descriptors that the process has inherited from the node. The kernel closes them only when it has opened the
/// program, and this is too late:
///
/// - A job could name `/proc/self/fd/N` as its directory or program, and reach files of other jobs.
/// - A job can delay the opening of its program. It would keep the ports of the node and the pipes of other jobs open. The
///   start of another job would wait for it, too.
fn close_files_of_node(command: &mut Command) {
    let random = rand::random();
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: these system calls are async-signal-safe, and the buffers are on the stack. Later steps use no inherited file.
    // A descriptor is borrowed only while the list shows it as open.
    unsafe {
        command.pre_exec(move || {
            let list = match rustix::fs::open(c"/proc/self/fd", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::NOENT) => return Ok(()),
                list => list?,
            };
            let mut buffer = [MaybeUninit::uninit(); 2_048];
            let mut entries = RawDir::new(&list, &mut buffer);
            let mut reports = SocketPairs::new(random);
            while let Some(entry) = entries.next().transpose()? {
                let number = entry.file_name().to_str().ok().and_then(|name| name.parse::<RawFd>().ok());
                let Some(file) = number.filter(|file| *file > libc::STDERR_FILENO && *file != list.as_raw_fd()) else {
                    continue;
                };
                // The standard library reports a failed start through a socket of this type.
                let socket = BorrowedFd::borrow_raw(file);
                if socket_type(socket) != Ok(SocketType::SEQPACKET) {
                    libc::close(file);
                } else if let Some(other_end) = reports.other_end_of(socket) {
                    // This process has only one end of its own pair. So this pair belongs to another start.
                    libc::close(file);
                    libc::close(other_end);
                }
            }
            Ok(())
        });
    }
}

/// Makes the process run as this user, without further groups. `Command::uid` would do so before all other steps, also
/// before those that need the rights of the node.
fn become_user(command: &mut Command, Identity { uid, gid }: Identity) {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    let in_child = move || {
        match rustix::thread::set_thread_groups(&[]) {
            // Only root has this right, and only root can change the user.
            Ok(()) | Err(Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
        rustix::thread::set_thread_res_gid(gid, gid, gid)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid)?;
        // Until `exec`, the process has a copy of the node's memory. `fs.suid_dumpable` could give it to the user.
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        Ok(())
    };
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: these system calls are async-signal-safe. The new process has only one thread.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// Gives the process a new session keyring. It would otherwise share that of the node with all jobs, and could read the
/// keys in it.
fn leave_keyring(command: &mut Command) {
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

/// Lets the process enter its working directory with the rights of its user. Fails with `NO_ENTRY` if the user may not.
fn enter_as_user(command: &mut Command, cwd: &Path) {
    // Specs with a zero byte in a path are rejected earlier.
    let cwd = CString::new(cwd.as_os_str().as_bytes()).unwrap_or_default();
    let in_child = move || rustix::process::chdir(cwd.as_c_str()).map_err(|_| NO_ENTRY.into());
    #[expect(unsafe_code, reason = "between fork and exec only system calls are made; nothing is allocated or locked")]
    // SAFETY: `chdir` is async-signal-safe, and the closure uses only values from before the fork.
    unsafe {
        command.pre_exec(in_child);
    }
}

fn resource(limit: Limit) -> Resource {
    match limit {
        Limit::AddressSpace => Resource::As,
        Limit::CoreSize => Resource::Core,
        Limit::CpuTime => Resource::Cpu,
        Limit::FileSize => Resource::Fsize,
        Limit::OpenFiles => Resource::Nofile,
        Limit::Processes => Resource::Nproc,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_limit_is_ignored_only_for_real_root() {
        assert!(root_is_root("         0          0 4294967295\n"));
        assert!(!root_is_root("         0       1000          1\n         1     100000      65536\n"));
        assert!(!is_beyond_limits(Some(Identity { uid: 5, gid: 0 })));
    }

    #[test]
    fn isolated_users_differ_between_attempts() {
        let (whole, container) = ("0 0 4294967295", "0 100000 65536");
        assert_eq!([0, 1].map(|attempt| isolated_uid(whole, 7, attempt)), [0x7000_0007, 0x7000_0008]);
        assert_eq!([0, 1].map(|attempt| isolated_uid(whole, u64::MAX, attempt)), [0x77ff_ffff, 0x7000_0000]);
        assert!((61_184..63_352).contains(&isolated_uid(container, u64::MAX, 1)));
    }

    #[test]
    fn process_cannot_enter_a_directory_that_the_node_has_open() {
        let open = fs::File::open("/usr").unwrap();
        let run_after = |first: fn(&mut Command)| {
            let mut command = Command::new("true");
            first(&mut command);
            enter_as_user(&mut command, Path::new(&format!("/proc/self/fd/{}", open.as_raw_fd())));
            command.status()
        };
        assert!(run_after(|_| ()).unwrap().success());
        assert!(is_refused_entry(&run_after(close_files_of_node).unwrap_err()));
    }

    /// Starts a program that first makes this system call.
    fn start_after(program: &[&str], call: impl Fn() -> libc::c_long + Send + Sync + 'static) -> std::process::Child {
        let mut command = Command::new(program[0]);
        command.args(&program[1..]);
        let in_child = move || if call() < 0 { Err(io::Error::last_os_error()) } else { Ok(()) };
        #[expect(unsafe_code, reason = "the process must make a system call before it executes its program")]
        // SAFETY: the calls of this test are async-signal-safe.
        unsafe {
            command.pre_exec(in_child);
        }
        command.spawn().unwrap()
    }

    #[test]
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has these calls")]
    fn traced_process_is_reaped_after_the_end_of_its_tracer() {
        let allow_tracers = || {
            // SAFETY: the call uses no memory. It fails if the kernel has no such restriction.
            unsafe { libc::prctl(libc::PR_SET_PTRACER, libc::PR_SET_PTRACER_ANY) };
            0
        };
        let pid = Pid::from_child(&start_after(&["sleep", "60"], allow_tracers));
        // SAFETY: the call uses no memory.
        let trace = move || unsafe { libc::ptrace(libc::PTRACE_SEIZE, pid.as_raw_nonzero().get(), 0, 0) };
        let mut tracer = start_after(&["sleep", "60"], trace);
        rustix::process::kill_process(pid, Signal::KILL).unwrap();
        let children = crate::io::executor::reaping::children::Children::new(false);
        assert!(children.reap(pid).unwrap().is_none());
        let uid = rustix::process::geteuid().as_raw();
        Identity { uid, gid: 0 }.kill_blockers_of(pid);
        assert!(!tracer.wait().unwrap().success());
        while children.reap(pid).unwrap().is_none() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn users_can_be_names_or_numbers() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nrooter:x:12:13::/:/bin/sh\nbroken:x\n";
        let called = |name: &str| Account::in_passwd(passwd, |account| account.name.as_deref() == Some(name));
        assert_eq!(called("rooter").map(|account| account.identity), Some(Identity { uid: 12, gid: 13 }));
        assert_eq!(called("root").map(|account| account.home), Some("/root".to_owned()));
        assert_eq!((called("roo"), called("broken")), (None, None));
        let numbers = |user| Account::of(user).map(|account| account.identity);
        assert_eq!(numbers("5"), Ok(Identity { uid: 5, gid: 5 }));
        assert_eq!(numbers("5:6"), Ok(Identity { uid: 5, gid: 6 }));
        for wrong in ["5:", "5:x", "4294967295", "5x", "no-such-user"] {
            assert!(Account::of(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn named_user_cannot_have_the_id_of_an_isolated_one() {
        assert_eq!(["62000", "1900000000", "1000"].map(|user| Account::of(user).is_ok()), [false, false, true]);
    }
}
