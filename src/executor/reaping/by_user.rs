//! Kills processes by their OS user. A job can leave its process group and remove its marker, but it keeps its user.

use std::io;

use rustix::fs::Uid;
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, Signal, WaitOptions};

use crate::launch::account::Identity;
use crate::sandbox::vfork::{self, Birth, Memory};
use flockwork_io::isolated_users::{self, is_isolated_user};
use flockwork_io::log::warn;
use flockwork_io::procfs::{self, Status};

/// How often [`kill_all_processes`] tries to start the process that kills the others.
const MAX_KILL_ROUNDS: u32 = 100;

/// Kills all processes of a user that only one attempt has. Blocks.
pub(crate) fn kill_all_processes(user: Identity) {
    let Some((_, count)) = isolated_users::range_of(user.uid) else { return };
    let (victim, killer) = (Uid::from_raw(user.uid), Uid::from_raw(user.uid + count));
    let in_child = |_: Birth| -> io::Error {
        // The effective user decides whom this process may signal, and the two others who may signal it. So the job
        // cannot stop it.
        if let Err(error) = rustix::thread::set_thread_res_uid(killer, victim, killer) {
            return error.into();
        }
        // The group 1 stands for all processes that this one may signal, without itself.
        let _ = rustix::process::kill_process_group(Pid::INIT, Signal::KILL);
        // So this process ends here, and does not execute a program.
        Errno::CANCELED.into()
    };
    let memory = Memory::for_user(user);
    for _ in 0..MAX_KILL_ROUNDS {
        #[expect(unsafe_code, reason = "the child runs in the memory of the node")]
        // SAFETY: the child makes only two plain system calls.
        let started = unsafe { vfork::spawn(memory, None, &in_child) };
        match started {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::CANCELED) => return,
            Ok(child) => _ = retry_on_intr(|| rustix::process::waitpid(Some(child), WaitOptions::empty())),
            // The job's processes may be so many that the kernel creates no other one. Then this process kills as
            // many as it finds, and tries again.
            Err(_) => kill_found_processes(user),
        }
    }
    warn!(user = user.uid, "processes of an ended job may still run, because no process can be started");
}

/// Kills what can keep a killed process of this user from ending: a process of the same user that traces it, or any
/// other process if the user is isolated. Blocks.
pub(crate) fn kill_blockers_of(user: Identity, killed: Pid) {
    if is_isolated_user(user.uid) {
        return kill_all_processes(user);
    }
    if let Some(tracer) = Status::of(killed).and_then(|status| status.tracer())
        && runs_as(tracer, user)
    {
        let _ = rustix::process::kill_process(tracer, Signal::KILL);
    }
}

/// Kills the processes of this user that `/proc` lists.
fn kill_found_processes(user: Identity) {
    for (process, _) in procfs::processes().filter(|(process, _)| runs_as(*process, user)) {
        let _ = rustix::process::kill_process(process, Signal::KILL);
    }
}

fn runs_as(process: Pid, user: Identity) -> bool {
    Status::of(process).and_then(|status| status.real_user()) == Some(user.uid)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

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
        let children = crate::reaping::children::Children::new(false);
        assert!(children.reap(pid).unwrap().is_none());
        let uid = rustix::process::geteuid().as_raw();
        kill_blockers_of(Identity { uid, gid: 0 }, pid);
        assert!(!tracer.wait().unwrap().success());
        while children.reap(pid).unwrap().is_none() {
            std::thread::yield_now();
        }
    }
}
