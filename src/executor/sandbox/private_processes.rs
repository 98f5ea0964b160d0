//! Keeps the job of another person away from the processes outside of that job, also from those of its own user.
//!
//! The user of a token with `--os-user` can also run other jobs, and an image can choose the same user id. The job gets a
//! Landlock domain of its own, see landlock(7):
//!
//! | since Linux | the job cannot |
//! |---|---|
//! | 5.19 | trace other processes, or read their memory, variables and files through `/proc` |
//! | 6.12 | send them signals |
//!
//! The domain forbids no access to files. Without Landlock, only the OS user keeps jobs apart.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use landlock::{AccessFs, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr, Scope};

/// The rules of a domain that no process has entered yet.
pub(super) struct LandlockDomain(OwnedFd);

impl LandlockDomain {
    /// Returns `None` if the kernel cannot create such a domain.
    ///
    /// # Errors
    /// The kernel has Landlock, but lacks the resources for the rules.
    pub(super) fn prepare() -> io::Result<Option<Self>> {
        Ok(rules().map_err(io::Error::other)?.map(Self))
    }

    /// Moves the new process into the domain. Async-signal-safe.
    pub(super) fn enter(&self) -> io::Result<()> {
        // A node in a container needs this right for the next call.
        rustix::thread::set_no_new_privs(true)?;
        #[expect(unsafe_code, reason = "the function of the library does not promise to be async-signal-safe")]
        // SAFETY: the call uses no memory of the process.
        let result = unsafe { libc::syscall(libc::SYS_landlock_restrict_self, self.0.as_raw_fd(), 0) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

/// Says what a job can do on this kernel although it has a domain, for the log.
pub(super) fn gap() -> Option<&'static str> {
    const ASK_FOR_VERSION: u32 = 1;
    #[expect(unsafe_code, reason = "the library tells the version only after it has restricted the thread")]
    // SAFETY: with this flag, the call uses no memory of the process.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0_usize, 0_usize, ASK_FOR_VERSION) };
    match version {
        ..=1 => Some("read and end other processes of their OS user: preventing both needs Landlock and Linux 6.12"),
        2..=5 => Some("end other processes of their OS user: preventing that needs Linux 6.12"),
        _ => None,
    }
}

/// Returns `None` if the kernel has no Landlock, or would forbid to move files between directories.
fn rules() -> Result<Option<OwnedFd>, Box<dyn std::error::Error + Send + Sync>> {
    // A domain must have a rule. This one allows something everywhere.
    let move_files = PathBeneath::new(PathFd::new("/")?, AccessFs::Refer);
    Ok(Ruleset::default().handle_access(AccessFs::Refer)?.scope(Scope::Signal)?.create()?.add_rule(move_files)?.into())
}
