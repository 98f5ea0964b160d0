//! Reads the variables of a login, which a command over SSH and a service both lack.

use std::collections::BTreeMap;
use std::path::Path;

use super::tools;

/// Returns the variables of the user's login shell. Without its answer, they are those of this process.
pub(super) fn variables() -> BTreeMap<String, String> {
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    // The first call separates the variables from what the start files print.
    let printed =
        tools::run("timeout", &["--signal=KILL", "10", &shell, "-l", "-c", "env -i -0 _=; env -0"]).unwrap_or_default();
    let of_login = printed.split('\0').skip(1).filter_map(|entry| entry.split_once('='));
    let own = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    own.chain(of_login.map(|(name, value)| (name.to_owned(), value.to_owned()))).collect()
}

/// Returns the `PATH` of this process, and then the further directories of a login. Jobs call `flockwork`, too.
pub(super) fn path(variables: &BTreeMap<String, String>, program: &Path, home: &Path) -> String {
    let own = std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned());
    let (mut dirs, tools): (Vec<&str>, _) = (own.split(':').collect(), home.join(".local/bin"));
    if let Some(dir) = program.parent().and_then(Path::to_str).filter(|dir| !dirs.contains(dir)) {
        dirs.insert(0, dir);
    }
    for dir in variables.get("PATH").into_iter().flat_map(|path| path.split(':')).chain(tools.to_str()) {
        if dir.starts_with('/') && !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs.join(":")
}
