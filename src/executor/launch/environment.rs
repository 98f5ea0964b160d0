//! Chooses the environment variables that pods inherit from their node.

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// Variables of the node's environment that every pod inherits beside `PATH`: the user, the shell, the language and the
/// time zone. All others are left out, so that a job does not depend on how its node was started.
const INHERITED_VARIABLES: [&str; 8] = ["HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];

/// Variables that limit the node to some GPUs of AMD or Intel, for example inside of a Slurm job. Without them, its pods
/// would use the GPUs of others.
const GPU_VARIABLES: [&str; 2] = ["ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"];

/// The `PATH` of pods if neither the job nor the node's environment has one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The environment variables that every pod inherits from the node. If the node is the `flockwork` program, its
/// directory is added to `PATH`, so that scripts find `flockwork pod`, and `FLOCKWORK_PROGRAM` is its path. An upgrade
/// may replace the file while the node runs, so the path is read only once.
pub(crate) fn inherited_environment() -> Vec<(&'static str, OsString)> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let program = std::env::current_exe().ok().filter(|file| file.file_name() == Some(OsStr::new("flockwork")));
    if let Some(dir) = program.as_deref().and_then(Path::parent)
        && !std::env::split_paths(&path).any(|known| known == dir)
        && let Ok(longer) = std::env::join_paths(std::env::split_paths(&path).chain([dir.to_owned()]))
    {
        path = longer;
    }
    let others =
        INHERITED_VARIABLES.into_iter().chain(GPU_VARIABLES).filter_map(|name| Some((name, std::env::var_os(name)?)));
    let program = program.map(|program| ("FLOCKWORK_PROGRAM", program.into_os_string()));
    [("PATH", path)].into_iter().chain(others).chain(program).collect()
}
