//! Finds directories that the job of one person has created to catch the jobs of others.
//!
//! A job brings the working directory of its submitter, search paths such as `PATH`, and perhaps the path of its program. If
//! such a path is below a directory like `/tmp` and missing on a node, any job can create it there, and put its own programs
//! into it. Therefore a node ignores a path if both of these hold for one of its parts:
//!
//! - Everyone may write to the directory above the part.
//! - The part belongs to the OS user of other people's jobs, or is missing and could be created later.
//!
//! A node also ignores all files of other isolated jobs, and in a search path a directory like `/tmp` itself.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::launch::account::{Account, AccountError};
use crate::launch::name_service::NameService;
use flockwork_io::isolated_users::is_isolated_user;
use flockwork_model::roster::{Permission, Role};
use flockwork_model::spec::{SEARCH_PATH_VARIABLES, Spec};

/// Paths with more parts are not used, because their check would take too long.
const MAX_PARTS: usize = 128;

/// The node checks this many parts for one job. It does not use further paths.
const MAX_PARTS_OF_JOB: usize = 16_384;

/// The OS users whose directories a job must not use.
#[derive(Debug)]
pub(crate) struct OtherUsers<'a> {
    /// The user of the job.
    own: u32,
    /// The users that tokens name. Isolated users count in any case.
    named: Vec<String>,
    names: &'a NameService,
    checked_parts: AtomicUsize,
}

impl<'a> OtherUsers<'a> {
    /// Returns `None` if only administrators could ever submit jobs. `own` is the user id of the job.
    pub(crate) fn new(own: u32, mut tokens: Vec<Permission>, names: &'a NameService) -> Option<Self> {
        tokens.retain(|token| token.role == Role::Submit);
        (!tokens.is_empty())
            .then(|| Self::of(own, tokens.into_iter().filter_map(|token| token.os_user).collect(), names))
    }

    fn of(own: u32, named: Vec<String>, names: &'a NameService) -> Self {
        Self { own, named, names, checked_parts: AtomicUsize::new(0) }
    }

    /// Returns the search paths of a job without the entries that the users may control. Blocks.
    pub(crate) fn safe_search_paths(&self, spec: &Spec) -> BTreeMap<&'static str, String> {
        let is_safe = |entry: &&str| {
            let path = Path::new(entry);
            !path.is_absolute() || !self.may_control(path) && !is_public(path)
        };
        let checked = |name: &'static str| {
            let list = spec.env.get(name).or_else(|| spec.submitter_env.get(name))?;
            Some((name, list.split(':').filter(is_safe).collect::<Vec<_>>().join(":")))
        };
        SEARCH_PATH_VARIABLES.into_iter().filter_map(checked).collect()
    }

    /// Whether one of the users has created a part of the absolute `path`, or could do so. The targets of links count as
    /// parts, too. Blocks.
    pub(crate) fn may_control(&self, path: &Path) -> bool {
        if !path.is_absolute() {
            return false;
        }
        let (mut checked, mut rest) = (PathBuf::new(), path.to_owned());
        for _ in 0..MAX_PARTS {
            let mut parts = rest.components();
            let Some(part) = parts.next() else { return false };
            if part == Component::ParentDir {
                checked.pop();
            } else {
                checked.push(part);
            }
            rest = parts.as_path().to_owned();
            if self.checked_parts.fetch_add(1, Ordering::Relaxed) >= MAX_PARTS_OF_JOB || self.is_planted(&checked) {
                return true;
            }
            if let Ok(target) = fs::read_link(&checked) {
                checked.pop();
                rest = target.join(rest);
            }
        }
        true
    }

    fn is_planted(&self, part: &Path) -> bool {
        let owner = fs::symlink_metadata(part).ok().map(|found| found.uid());
        owner.is_some_and(|uid| uid != self.own && is_isolated_user(uid))
            || part.parent().is_some_and(is_public) && owner.is_none_or(|uid| self.contains(uid))
    }

    fn contains(&self, uid: u32) -> bool {
        let has_uid = |user: &String| match Account::uid_of(user, self.names) {
            Ok(named) => named == uid,
            // While a directory server is down, both the name of a user and the owner of that user's files are unknown.
            Err(AccountError::Invalid(_)) => !Account::exists(uid, self.names),
            Err(AccountError::Unavailable(_)) => true,
        };
        uid != self.own && self.named.iter().any(has_uid)
    }
}

/// Whether everyone may write to the path.
fn is_public(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.mode() & 0o002 != 0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn directory_of_another_person_in_a_public_one_is_not_used() {
        let public = tempfile::tempdir().unwrap();
        fs::set_permissions(&public, fs::Permissions::from_mode(0o1777)).unwrap();
        let [made, missing, link] = ["venv/bin", "other/bin", "link"].map(|path| public.path().join(path));
        fs::create_dir_all(&made).unwrap();
        symlink("/usr", &link).unwrap();
        let maker = rustix::process::geteuid().as_raw();
        let controlled = |own, named: u32| {
            let others = OtherUsers::of(own, vec![named.to_string()], NameService::for_tests());
            [&made, &link, &missing, Path::new("/usr/missing")].map(|path| others.may_control(path))
        };
        assert_eq!(controlled(maker + 1, maker), [true, true, true, false]);
        assert_eq!(controlled(maker, maker), [false, false, true, false]);
        assert_eq!(controlled(maker + 1, maker + 2), [false, false, true, false]);
    }

    #[test]
    fn unknown_owner_may_be_a_named_user_who_is_unknown_too() {
        let others = OtherUsers::of(1, vec!["no-such-user".to_owned()], NameService::for_tests());
        assert_eq!([12_345_678, 0].map(|owner| others.contains(owner)), [true, false]);
    }

    #[test]
    fn link_to_a_missing_directory_in_a_public_one_is_not_used() {
        let home = tempfile::tempdir().unwrap();
        let public = home.path().join("public");
        fs::create_dir(&public).unwrap();
        fs::set_permissions(&public, fs::Permissions::from_mode(0o1777)).unwrap();
        for (link, target) in [("missing", "public/../public/venv"), ("loop", "loop"), ("system", "/usr")] {
            symlink(target, home.path().join(link)).unwrap();
        }
        let others = OtherUsers::of(rustix::process::geteuid().as_raw(), Vec::new(), NameService::for_tests());
        let controlled = ["missing/bin", "loop", "system/bin"].map(|path| others.may_control(&home.path().join(path)));
        assert_eq!(controlled, [true, true, false]);
    }
}
