//! Looks up the OS user of a pod, and acts with the rights of that user.
//!
//! - A name or `UID` gets the groups of its account (`name_service`). `UID:GID` gets only that group, as in Docker.
//! - An isolated attempt gets a user id that no other attempt has. It has no further groups, and only its job sees its account.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use rustix::fs::{Access, AtFlags, Gid, Uid};
use rustix::io::Errno;

use super::name_service::{NameService, PasswdEntry, parse_id};
use flockwork_io::isolated_users::{self, FEW_ISOLATED_USERS, ISOLATED_USERS};
use flockwork_io::procfs;
use flockwork_model::spec::ISOLATED_USER;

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

/// The ids that decide which files a pod may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rights {
    pub(crate) identity: Identity,
    /// The supplementary groups.
    pub(crate) groups: Arc<[Gid]>,
}

impl From<Identity> for Rights {
    fn from(identity: Identity) -> Self {
        Self { identity, groups: Arc::default() }
    }
}

/// Why a user cannot be looked up. The texts are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AccountError {
    /// The user is unknown or not allowed.
    Invalid(String),
    /// The name service of this node has failed.
    Unavailable(String),
}

/// The user of a pod, with the entry of the name service if there is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) rights: Rights,
    name: Option<String>,
    home: String,
}

impl Account {
    /// Looks up `user`, which is a name, `UID` or `UID:GID`. Blocks.
    ///
    /// # Errors
    /// There is no user with this name, the numbers are invalid, or the name service fails. The ids of isolated users are
    /// invalid, because the node kills all processes of such a user at the end of an attempt.
    pub(crate) fn of(user: &str, names: &NameService) -> Result<Self, AccountError> {
        let (identity, entry) = find_user(user, names)?;
        if let Some((first, count)) = isolated_users::range_of(identity.uid) {
            return Err(AccountError::Invalid(format!(
                "`{user}` has one of the user ids {first} to {}, which isolated jobs get: use another user",
                first + count - 1
            )));
        }
        let Some(entry) = entry else { return Ok(Self { rights: identity.into(), name: None, home: "/".to_owned() }) };
        let groups = if user.contains(':') { Ok(Vec::new()) } else { names.groups_of(&entry) };
        let groups = groups.map_err(AccountError::Unavailable)?.into_iter().map(Gid::from_raw).collect();
        Ok(Self { rights: Rights { identity, groups }, name: Some(entry.name), home: entry.home })
    }

    /// Looks up only the user id of `user`. Blocks.
    pub(crate) fn uid_of(user: &str, names: &NameService) -> Result<u32, AccountError> {
        let number = user.split(':').next().and_then(parse_id);
        number.map_or_else(|| find_user(user, names).map(|(identity, _)| identity.uid), Ok)
    }

    /// Whether the name service knows an account with this user id. Blocks.
    pub(crate) fn exists(uid: u32, names: &NameService) -> bool {
        names.user_by_id(uid).is_ok_and(|entry| entry.is_some())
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
        Some(Self {
            rights: Identity { uid, gid: uid }.into(),
            name: Some(ISOLATED_USER.to_owned()),
            home: home.to_string_lossy().into_owned(),
        })
    }

    /// For an isolated user, the lines that `/etc/passwd` and `/etc/group` lack.
    pub(crate) fn missing_entries(&self) -> Option<[String; 2]> {
        let Identity { uid, gid } = self.rights.identity;
        let home = if self.home.contains([':', '\n']) { "/" } else { &self.home };
        isolated_users::range_of(uid).map(|_| {
            [format!("{ISOLATED_USER}:x:{uid}:{gid}::{home}:/bin/sh\n"), format!("{ISOLATED_USER}:x:{gid}:\n")]
        })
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

/// Returns the variables of a login that the node lacks, as a system unit does, from the account of the node. Blocks.
pub(super) fn missing_login_variables(names: &NameService) -> Vec<(&'static str, String)> {
    const VARIABLES: [&str; 4] = ["HOME", "USER", "LOGNAME", "SHELL"];
    let is_missing = |variable: &str| std::env::var_os(variable).is_none();
    if !VARIABLES.into_iter().any(is_missing) {
        return Vec::new();
    }
    let Ok(Some(own)) = names.user_by_id(rustix::process::geteuid().as_raw()) else { return Vec::new() };
    let values = [own.home, own.name.clone(), own.name, own.shell];
    VARIABLES.into_iter().zip(values).filter(|(variable, _)| is_missing(variable)).collect()
}

/// Returns the ids of `user`, and its account if it has one. Numeric users need none.
fn find_user(user: &str, names: &NameService) -> Result<(Identity, Option<PasswdEntry>), AccountError> {
    let with_ids = |entry: PasswdEntry| (Identity { uid: entry.uid, gid: entry.gid }, Some(entry));
    if !user.starts_with(|first: char| first.is_ascii_digit()) {
        let entry = names.user_by_name(user).map_err(AccountError::Unavailable)?;
        return entry
            .map(with_ids)
            .ok_or_else(|| AccountError::Invalid(format!("there is no user `{user}` on this node")));
    }
    let invalid = || AccountError::Invalid(format!("`{user}` is not a valid user: use a name, UID or UID:GID"));
    let id = |text: &str| parse_id(text).ok_or_else(invalid);
    if let Some((uid, gid)) = user.split_once(':') {
        let identity = Identity { uid: id(uid)?, gid: id(gid)? };
        // The account gives only the name and the home directory, so this form works without the name service.
        return Ok((identity, names.user_by_id(identity.uid).ok().flatten()));
    }
    let uid = id(user)?;
    let entry = names.user_by_id(uid).map_err(AccountError::Unavailable)?;
    Ok(entry.map_or((Identity { uid, gid: uid }, None), with_ids))
}

/// Whether this thread may execute a program, or enter a directory. Within [`Rights::look_up`], the rights of the job
/// count.
pub(super) fn may_execute(path: &Path) -> bool {
    match check_access(path, Access::EXEC_OK) {
        // This is exact for `DIR/.`. If only other users may execute a program, the start of the process shows it.
        Err(Errno::NOSYS) => rustix::fs::stat(path).is_ok_and(|found| found.st_mode & 0o111 != 0),
        checked => checked.is_ok(),
    }
}

/// Checks the rights of the effective user. Before Linux 5.8, this fails with `NOSYS` within [`Rights::look_up`].
fn check_access(path: &Path, access: Access) -> Result<(), Errno> {
    match rustix::fs::accessat(rustix::fs::CWD, path, access, AtFlags::EACCESS) {
        // Old container runtimes refuse `faccessat2` with this error. The older call checks the real user. A thread must not
        // take the job's user as its real one, because the job could then send signals to the node.
        Err(Errno::PERM) if rustix::process::getuid() == rustix::process::geteuid() => rustix::fs::access(path, access),
        Err(Errno::PERM) => Err(Errno::NOSYS),
        checked => checked,
    }
}

/// Whether the rights of a user suffice to create files in a directory.
pub(crate) fn may_write(user: &Rights, dir: &Path) -> bool {
    let found = user.look_up(|| check_access(dir, Access::WRITE_OK));
    !matches!(found, Ok(Err(Errno::ACCESS | Errno::ROFS)))
}

fn isolated_uid(uid_map: &str, start: u64, work_dir: u64) -> u32 {
    let has_all = procfs::id_ranges(uid_map)
        .any(|range| range.inside <= ISOLATED_USERS.0.into() && range.inside + range.count >= 1 << 31);
    let (first, count) = if has_all { ISOLATED_USERS } else { FEW_ISOLATED_USERS };
    first + u32::try_from(start.wrapping_add(work_dir) % u64::from(count)).unwrap_or_default()
}

/// The ids of a user, its group and its further groups, as they are stored.
pub(crate) type RightsIds = (u32, u32, Vec<u32>);

impl Rights {
    pub(crate) fn to_ids(&self) -> RightsIds {
        (self.identity.uid, self.identity.gid, self.groups.iter().map(|gid| gid.as_raw()).collect())
    }

    pub(crate) fn of_ids((uid, gid, groups): RightsIds) -> Self {
        Self { identity: Identity { uid, gid }, groups: groups.into_iter().map(Gid::from_raw).collect() }
    }

    /// Looks something up with the rights of this user, which are less than those of a node that runs as root. Blocks.
    ///
    /// # Errors
    /// No thread can be started, or the node may not use the rights of this user.
    pub(crate) fn look_up<T: Send>(&self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        if !rustix::process::geteuid().is_root() {
            return Ok(action());
        }
        let with_less_rights = || {
            // These calls change only the thread. It ends afterwards, so nothing must be undone.
            rustix::thread::set_thread_groups(&self.groups)?;
            rustix::thread::set_thread_res_gid(None, Gid::from_raw(self.identity.gid), None)?;
            rustix::thread::set_thread_res_uid(None, Uid::from_raw(self.identity.uid), None)?;
            Ok(action())
        };
        std::thread::scope(|scope| {
            let thread =
                std::thread::Builder::new().name("look-up".to_owned()).spawn_scoped(scope, with_less_rights)?;
            thread.join().map_err(|_| io::Error::other("the look-up failed"))?
        })
    }
}

impl Identity {
    /// The user without any rights, who is called `nobody` on most systems.
    pub(crate) const NOBODY: Self = Self { uid: 65_534, gid: 65_534 };

    /// Like [`Rights::look_up`], without supplementary groups.
    pub(crate) fn look_up<T: Send>(self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        Rights::from(self).look_up(action)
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
    procfs::id_ranges(uid_map).any(|range| range.inside == 0 && range.outside == 0)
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
    fn users_can_be_names_or_numbers() {
        let numbers = |user| Account::of(user, NameService::for_tests()).map(|account| account.rights.identity);
        assert_eq!(numbers("root"), Ok(Identity { uid: 0, gid: 0 }));
        assert_eq!(numbers("12345678"), Ok(Identity { uid: 12_345_678, gid: 12_345_678 }));
        assert_eq!(numbers("5:6"), Ok(Identity { uid: 5, gid: 6 }));
        for wrong in ["5:", "5:x", "4294967295", "5x", "no-such-user"] {
            assert!(matches!(numbers(wrong), Err(AccountError::Invalid(_))), "{wrong}");
        }
    }

    #[test]
    fn named_user_cannot_have_the_id_of_an_isolated_one() {
        // A user with a group needs no answer of the machine's name service.
        let account = |user| Account::of(user, NameService::for_tests());
        for isolated in ["62000:1", "1900000000:1"] {
            let found = account(isolated);
            assert!(matches!(&found, Err(AccountError::Invalid(why)) if why.contains("isolated jobs")), "{found:?}");
        }
        assert_eq!(account("1000:1").map(|account| account.rights.identity), Ok(Identity { uid: 1000, gid: 1 }));
    }
}
