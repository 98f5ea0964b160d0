//! Names the temporary files that flockwork writes into a directory of the user. They are never sent.

use std::ffi::OsStr;

pub(crate) const STAGING_PREFIX: &str = ".flockwork-fetch-";

const PARTIAL_PREFIX: &str = ".flockwork-";

/// The directory for the files that jobs with `--sync` have deleted.
pub(crate) const TRASH: &str = ".flockwork-trash";

pub(crate) fn temporary_name() -> String {
    format!("{PARTIAL_PREFIX}{:032x}", rand::random::<u128>())
}

/// Whether this is the name of an unfinished download, of a directory of such, or of the trash.
pub(crate) fn is_temporary_name(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_random = |text: &str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.strip_prefix(PARTIAL_PREFIX).is_some_and(is_random) || name.starts_with(STAGING_PREFIX) || name == TRASH
}
