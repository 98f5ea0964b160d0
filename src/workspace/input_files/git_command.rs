//! Starts Git for a directory of the user, whatever the caller's environment says.

use std::path::Path;
use std::process::Command;

/// Spaces separate the arguments.
pub fn git_command(dir: &Path, arguments: &str) -> Command {
    let mut git = Command::new("git");
    // The settings of a downloaded repository could name any program as the monitor.
    git.args(["-c", "core.fsmonitor="]).args(arguments.split(' ')).current_dir(dir);
    // In a hook of Git, these describe the repository of that hook.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    git
}
