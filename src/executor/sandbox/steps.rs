//! Lists the steps that a new process takes before it executes its program, in their order.
//!
//! - The steps run in the node's memory, under the rules of [`vfork`]: a step makes only system calls, and does not allocate,
//!   free, lock, log or panic.
//! - The node prepares all values and files for the steps before it creates the process.

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use rustix::fs::{Gid, Mode, OFlags, RawDir, Uid};
use rustix::io::{Errno, FdFlags};
use rustix::process::{DumpableBehavior, Pid, Resource, Rlimit};

use super::data_mounts::DataMounts;
use super::isolation::Isolation;
use super::private_mounts::{PrivateMounts, c_string};
use super::private_processes::LandlockDomain;
use super::program::Program;
use super::seccomp::SeccompFilter;
use super::shares::Shares;
use super::starting::{IdReport, StartingProcess};
use super::vfork::{self, Birth, Memory};
use crate::cgroups::cgroup_entry::CgroupJoin;
use crate::launch::account::Rights;
use crate::pod::Pod;
use crate::supervision::oom_scores;
use flockwork_io::open_files;
use flockwork_model::spec::{Limit, Spec};

/// Error of a new process whose user may not enter the working directory. No other step fails with this error.
const NO_ENTRY: Errno = Errno::XDEV;

/// The memory that `exec` can need: up to 6 MiB of arguments and variables, and the tables of the kernel.
const MAX_EXEC_BYTES: u64 = 8 << 20;

/// Whether a process did not start because its user may not enter the working directory.
pub(crate) fn is_refused_entry(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(NO_ENTRY)
}

/// The mounts of a new process.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mounts {
    /// Only the process of another user can have these.
    pub(crate) private: Option<PrivateMounts>,
    pub(crate) data: Option<DataMounts>,
}

/// The place of a new process in its pod.
pub(crate) enum Process<'a> {
    /// The command of the job, which creates the mounts.
    First(Mounts),
    /// The command of a tunnel. It has `namespaces` if the first process has created mounts.
    Further { starting: &'a StartingProcess, namespaces: Option<Namespaces>, has_terminal: bool },
}

/// The namespaces that a pod has for itself.
pub(crate) struct Namespaces(Vec<fs::File>);

impl Namespaces {
    /// Opens those of a running process. Blocks.
    pub(crate) fn of(process: Pid) -> io::Result<Self> {
        let paths =
            ["mnt", "ipc"].map(|kind| (format!("/proc/{process}/ns/{kind}"), format!("/proc/thread-self/ns/{kind}")));
        let own =
            paths.into_iter().filter(|(of_pod, of_node)| fs::read_link(of_pod).ok() != fs::read_link(of_node).ok());
        own.map(|(of_pod, _)| fs::File::open(of_pod)).collect::<io::Result<_>>().map(Self)
    }

    fn enter(&self) -> io::Result<()> {
        Ok(self.0.iter().try_for_each(|file| rustix::thread::move_into_link_name_space(file.as_fd(), None))?)
    }
}

/// The values for the steps of one start.
pub(crate) struct StartSteps {
    cgroup: Option<CgroupJoin>,
    mounts: Mounts,
    namespaces: Option<Namespaces>,
    memory: Memory,
    cwd: CString,
    /// Whether the process enters its working directory after the other steps.
    enters_late: bool,
    leads_session: bool,
    /// Whether standard output becomes the controlling terminal.
    has_terminal: bool,
    /// `None` if the process keeps the user of the node.
    other_user: Option<OtherUser>,
    isolation: Isolation,
    oom_score: String,
    leaves_terminal: bool,
    umask: Option<Mode>,
    /// The soft limit of open files, if the node has raised its own.
    open_files: Option<u64>,
    limits: Vec<(Resource, u64)>,
    /// The socket of a worker, which stays open in its program.
    socket: Option<RawFd>,
}

/// The values for the steps that only the process of another user takes.
struct OtherUser {
    rights: Rights,
    id_report: IdReport,
    domain: Option<LandlockDomain>,
    /// Only confined jobs have a filter.
    filter: Option<SeccompFilter>,
}

impl StartSteps {
    /// Starts the program of `command` with these standard streams, and with `name` as its first argument. Returns the id
    /// of the process, which leads a group. Blocks.
    ///
    /// # Errors
    /// A step has failed, or the program cannot be executed.
    pub(crate) fn start(self, command: &Command, name: &str, streams: [OwnedFd; 3]) -> io::Result<Pid> {
        let program = Program::new(command, name)?;
        let in_child = |birth: Birth| {
            let Err(error) = self.run(birth, &streams, &program);
            error
        };
        #[expect(unsafe_code, reason = "the steps run in the memory of the node")]
        // SAFETY: the steps make only system calls, on values that are prepared already.
        unsafe {
            vfork::spawn(self.memory, self.cgroup.as_ref().and_then(CgroupJoin::birthplace), &in_child)
        }
    }

    /// Takes all steps, in the new process.
    fn run(&self, birth: Birth, streams: &[OwnedFd; 3], program: &Program) -> io::Result<!> {
        let is_apart = self.isolation >= Isolation::Apart;
        set_standard_streams(streams)?;
        // Another user begins in a directory that every user may enter. Otherwise the job could use that of the node, as
        // /proc/self/cwd.
        rustix::process::chdir(if self.enters_late { c"/" } else { self.cwd.as_c_str() })?;
        if let Some(cgroup) = &self.cgroup {
            cgroup.join(birth.is_in_cgroup)?;
        }
        if let Some(user) = &self.other_user {
            user.id_report.send()?;
        }
        if let Some(private) = &self.mounts.private {
            private.enter()?;
        }
        if let Some(data) = &self.mounts.data {
            data.enter(self.mounts.private.is_some())?;
        }
        if let Some(namespaces) = &self.namespaces {
            namespaces.enter()?;
        }
        if self.leads_session {
            lead_session()?;
            heed_terminal_signals();
        } else {
            rustix::process::setpgid(None, None)?;
        }
        if self.has_terminal {
            take_terminal()?;
        }
        set_oom_score_adj(&self.oom_score);
        if let Some(user) = &self.other_user {
            // A domain forbids further mounts.
            if let Some(domain) = &user.domain {
                domain.enter()?;
            }
            if is_apart {
                set_idle_priority();
            }
            // The steps above use files of the node. No step below may use one.
            close_files_of_node([Some(birth.error_pipe), self.socket])?;
            if let Some(filter) = &user.filter {
                // The process installs its filter as root, because jobs can use up the memory for the filters of other users.
                // The process leaves the keyring first, because the filter forbids that call.
                leave_keyring();
                forbid_new_rights()?;
                filter.install()?;
                become_user(&user.rights, self.memory)?;
            } else {
                become_user(&user.rights, self.memory)?;
                leave_keyring();
            }
        }
        if self.enters_late {
            enter_as_user(&self.cwd)?;
        }
        if is_apart {
            forbid_new_rights()?;
        }
        if let Some(socket) = self.socket {
            keep_open(socket)?;
        }
        if self.leaves_terminal {
            leave_terminal();
        }
        if let Some(umask) = self.umask {
            rustix::process::umask(umask);
        }
        if let Some(soft) = self.open_files {
            let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
            let current = Some(soft.min(maximum.unwrap_or(soft)));
            rustix::process::setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
        }
        for (resource, value) in &self.limits {
            rustix::process::setrlimit(*resource, Rlimit { current: Some(*value), maximum: Some(*value) })?;
        }
        vfork::unblock_signals();
        Err(program.execute())
    }

    /// Prepares the steps for a process of this job that starts in `cwd`. The pod's sandbox must have its user already.
    ///
    /// # Errors
    /// The node has reached its limit of open files, or the kernel lacks the resources for a Landlock domain.
    pub(crate) fn new(
        spec: &Spec,
        pod: &Pod,
        shares: Shares,
        cgroup: Option<CgroupJoin>,
        process: Process<'_>,
        cwd: &Path,
    ) -> io::Result<Self> {
        let sandbox = &pod.sandbox;
        let isolation = sandbox.isolation();
        let is_confined = isolation >= Isolation::Confined;
        let is_first = matches!(process, Process::First(_));
        let (starting, mounts, namespaces, has_terminal) = match process {
            Process::First(mounts) => (&sandbox.starting, mounts, None, spec.terminal),
            Process::Further { starting, namespaces, has_terminal } => {
                (starting, Mounts::default(), namespaces, has_terminal)
            }
        };
        // A process cannot join a domain, and from a second one it cannot see the job. So a further process gets a domain only
        // if other jobs can have its user.
        let needs_domain = is_confined && (is_first || isolation < Isolation::OwnUser);
        let other_user = match sandbox.rights() {
            Some(rights) => Some(OtherUser {
                rights: rights.clone(),
                id_report: starting.watch()?,
                domain: if needs_domain { LandlockDomain::prepare()? } else { None },
                filter: is_confined.then(SeccompFilter::new),
            }),
            None => None,
        };
        let memory = match cgroup.as_ref().map_or(0, |_| spec.memory.bytes) {
            // At the job's limit, the kernel kills its whole group, and each process that shares memory with a member.
            1.. if !is_first => Memory::Copied,
            // The first process is alone there, and the kernel never chooses a child of `vfork` as its victim. If the limit
            // is too small for `exec`, the start would then fail as if the machine had no memory.
            1..MAX_EXEC_BYTES => Memory::Copied,
            _ => sandbox.user().map_or(Memory::Shared, Memory::for_user),
        };
        let enters_late = other_user.is_some() || !is_first;
        let others = spec.limits.iter().filter(|(limit, _)| **limit != Limit::Processes);
        let processes = shares.process_limit(spec, isolation).map(|most| (Resource::Nproc, most));
        let leads_session = enters_late || has_terminal;
        Ok(Self {
            cgroup,
            mounts,
            namespaces,
            memory,
            cwd: c_string(cwd)?,
            enters_late,
            leads_session,
            has_terminal,
            leaves_terminal: *HAS_TERMINAL && !leads_session,
            other_user,
            isolation,
            oom_score: oom_scores::of_job(spec, isolation).to_string(),
            umask: spec.umask_bits().map(Mode::from_bits_truncate),
            open_files: open_files::limit_of_jobs(),
            limits: others.map(|(limit, value)| (resource(*limit), *value)).chain(processes).collect(),
            socket: pod.worker.far_end().filter(|_| is_first),
        })
    }
}

/// Makes these files the descriptors 0, 1 and 2. None of them has such a number, because the node keeps its own open.
fn set_standard_streams(streams: &[OwnedFd; 3]) -> io::Result<()> {
    for (number, stream) in (0..).zip(streams) {
        #[expect(unsafe_code, reason = "the step replaces descriptors that the standard library owns")]
        // SAFETY: `dup2` is async-signal-safe, and the process has a table of descriptors of its own.
        let result = unsafe { libc::dup2(stream.as_raw_fd(), number) };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Lets the program inherit a descriptor.
fn keep_open(file: RawFd) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the step uses a descriptor that another value owns")]
    // SAFETY: the pod keeps the descriptor open until its process has started, and no earlier step closes it.
    let file = unsafe { BorrowedFd::borrow_raw(file) };
    Ok(rustix::io::fcntl_setfd(file, FdFlags::empty())?)
}

/// Gives the process a session of its own. Processes of one session can join each other's groups and wake each other, even
/// if they belong to different users.
fn lead_session() -> io::Result<()> {
    rustix::process::setsid().map(drop).map_err(Into::into)
}

/// Makes standard output the controlling terminal of the process's new session.
fn take_terminal() -> io::Result<()> {
    #[expect(unsafe_code, reason = "`io::stdout` can allocate")]
    // SAFETY: standard output is open, and no step closes it.
    let terminal = unsafe { BorrowedFd::borrow_raw(libc::STDOUT_FILENO) };
    Ok(rustix::process::ioctl_tiocsctty(terminal)?)
}

/// Restores the signals that a node ignores if `nohup` or `&` in a script has started it.
fn heed_terminal_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: `signal` is async-signal-safe, and installs no handler here.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
        }
    }
}

/// Whether this node has a terminal. A node that leads its session cannot give it up.
static HAS_TERMINAL: LazyLock<bool> = LazyLock::new(|| fs::File::open("/dev/tty").is_ok());

/// Detaches the process from the terminal of its node. It could otherwise send Ctrl-C to the node.
fn leave_terminal() {
    #[expect(unsafe_code, reason = "the step makes system calls that Rust cannot check")]
    // SAFETY: `open`, `ioctl` and `close` are async-signal-safe. The process does not lead its session, so only this
    // process loses the terminal.
    unsafe {
        let terminal = libc::open(c"/dev/tty".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
        if terminal >= 0 {
            libc::ioctl(terminal, libc::TIOCNOTTY);
            libc::close(terminal);
        }
    }
}

/// Prevents that the process gets the rights of another user from a program with the set-user-ID bit. Jobs could
/// otherwise leave such programs for each other.
fn forbid_new_rights() -> io::Result<()> {
    rustix::thread::set_no_new_privs(true).map_err(Into::into)
}

/// See [`oom_scores`]. If root sets the score, only root can lower it again.
fn set_oom_score_adj(score: &str) {
    #[expect(unsafe_code, reason = "the step makes system calls that Rust cannot check")]
    // SAFETY: `open`, `write` and `close` are async-signal-safe, and the text outlives the call.
    unsafe {
        let file = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        if file >= 0 {
            libc::write(file, score.as_ptr().cast(), score.len());
            libc::close(file);
        }
    }
}

/// Gives the process the lowest priority, for nodes without control groups. With many processes, a job could otherwise slow
/// the node so much that other nodes think it is down. Only root could undo this.
fn set_idle_priority() {
    #[expect(unsafe_code, reason = "the step makes system calls that Rust cannot check")]
    // SAFETY: `sched_setscheduler` is async-signal-safe, and the kernel only reads the parameter.
    unsafe {
        let (myself, no_priority): (libc::pid_t, libc::c_int) = (0, 0);
        // The function of musl always fails. If the kernel forbids the call, the job has the normal priority.
        libc::syscall(libc::SYS_sched_setscheduler, myself, libc::SCHED_IDLE, &raw const no_priority);
    }
}

/// Closes the descriptors that the process has inherited from the node, except `kept`. The kernel closes them only when it has
/// opened the program, and this is too late:
///
/// - A job could name `/proc/self/fd/N` as its directory or program, and reach files of other jobs.
/// - A job can delay the opening of its program. It would keep the ports of the node and the pipes of other jobs open. The
///   start of another job would wait for it, too.
fn close_files_of_node(kept: [Option<RawFd>; 2]) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the step closes descriptors that other values own")]
    // SAFETY: these system calls are async-signal-safe, and the buffers are on the stack. Later steps use no inherited file.
    unsafe {
        let list = match rustix::fs::open(c"/proc/self/fd", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            list => list?,
        };
        let mut buffer = [MaybeUninit::uninit(); 2_048];
        let mut entries = RawDir::new(&list, &mut buffer);
        while let Some(entry) = entries.next().transpose()? {
            let number = entry.file_name().to_str().ok().and_then(|name| name.parse::<RawFd>().ok());
            if let Some(file) = number.filter(|file| *file > libc::STDERR_FILENO && *file != list.as_raw_fd())
                && !kept.contains(&number)
            {
                libc::close(file);
            }
        }
        Ok(())
    }
}

/// Makes the process run as this user, with its groups only.
fn become_user(Rights { identity, groups }: &Rights, memory: Memory) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(identity.uid), Gid::from_raw(identity.gid));
    // These calls change only one thread, and the new process has only one. Those of the C library would change the node.
    match rustix::thread::set_thread_groups(groups) {
        // Only root has this right, and only root can change the user.
        Ok(()) | Err(Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }
    rustix::thread::set_thread_res_gid(gid, gid, gid)?;
    rustix::thread::set_thread_res_uid(uid, uid, uid)?;
    if memory == Memory::Copied {
        // `fs.suid_dumpable` could give the copy to the user. In shared memory, this call would change the node's flag.
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    Ok(())
}

/// Gives the process a new session keyring. It would otherwise share that of the node with all jobs, and could read the
/// keys in it.
fn leave_keyring() {
    #[expect(unsafe_code, reason = "the step makes system calls that Rust cannot check")]
    // SAFETY: `keyctl` is async-signal-safe, and this command uses no memory of the process.
    unsafe {
        // Containers often forbid this call, to their jobs too. Then no job can read a keyring.
        libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<libc::c_char>());
    }
}

/// Lets the process enter its working directory with the rights of its user. Fails with `NO_ENTRY` if the user may not.
fn enter_as_user(cwd: &CStr) -> io::Result<()> {
    rustix::process::chdir(cwd).map_err(|_| NO_ENTRY.into())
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
    fn process_cannot_enter_a_directory_that_the_node_has_open() {
        let open = fs::File::open("/usr").unwrap();
        let cwd = CString::new(format!("/proc/self/fd/{}", open.as_raw_fd())).unwrap();
        let enter = |closes_files: bool| {
            let in_child = |birth: Birth| -> io::Error {
                let closed = if closes_files { close_files_of_node([Some(birth.error_pipe), None]) } else { Ok(()) };
                closed.and_then(|()| enter_as_user(&cwd)).err().unwrap_or(Errno::CANCELED.into())
            };
            #[expect(unsafe_code, reason = "the steps run in the memory of the test")]
            // SAFETY: the steps make only system calls.
            let started = unsafe { vfork::spawn(Memory::Shared, None, &in_child) };
            Errno::from_io_error(&started.unwrap_err())
        };
        assert_eq!([enter(false), enter(true)], [Some(Errno::CANCELED), Some(NO_ENTRY)]);
    }
}
