//! Reads the current directory and its Git commit, which the jobs of this command remember.
//!
//! Git is asked once for each command. If the check for changes is left out or takes too long, the answer is "unknown".

use std::path::Path;
use std::time::Duration;

use flockwork_client::http::endpoints::jobs::SUBMITTED_FROM;
use flockwork_client::session::Session;
use flockwork_model::spec::SubmittedFrom;
use flockwork_workspace::input_files::git_command::git_command;

use super::context::current_dir;

/// The longest wait for one answer of Git. On a network file system, `git status` can take minutes.
const GIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The index of about 3,000 files. In a larger repository, `git status` takes longer than the submit itself.
const LARGE_INDEX_BYTES: u64 = 256 << 10;

/// A submit that follows another one so soon comes from a loop.
const LOOP_INTERVAL: Duration = Duration::from_secs(2);

pub async fn read(session: &Session) {
    let reading = || async move {
        let directory = current_dir().ok()?.to_string_lossy().into_owned();
        let mut from = SubmittedFrom { directory, ..SubmittedFrom::default() };
        let is_in_loop = std::env::var_os("MAKELEVEL").is_some()
            || session.state.time_since_last().is_some_and(|time| time < LOOP_INTERVAL);
        add_git_state(&mut from, is_in_loop).await;
        Some(from)
    };
    SUBMITTED_FROM.get_or_init(reading).await;
}

/// Returns `None` at the first question that Git does not answer.
async fn add_git_state(from: &mut SubmittedFrom, is_in_loop: bool) -> Option<()> {
    let here = std::env::current_dir().ok()?;
    let top = here.ancestors().find(|dir| dir.join(".git").exists())?;
    // The repository of a home directory may ignore the whole project.
    if top != here && !git("check-ignore .").await?.is_empty() {
        return None;
    }
    let head = git("rev-parse --git-path index --verify -q HEAD").await?;
    let (index, commit) = head.trim_end().rsplit_once('\n')?;
    from.commit = Some(commit.to_owned());
    if is_in_loop && Path::new(index).metadata().ok()?.len() > LARGE_INDEX_BYTES {
        return None;
    }
    // `git status` runs filters, and the settings of a downloaded repository or its submodules could name any program.
    let filters = git(r"config --show-scope --name-only --get-regexp ^filter\.").await?;
    if filters.lines().any(|line| !line.starts_with("global") && !line.starts_with("system")) {
        return None;
    }
    let status = git("--no-optional-locks status --porcelain --no-renames -unormal --ignore-submodules=dirty").await?;
    let has_changes = status.lines().any(|line| !line.starts_with("??"));
    from.has_changes = (has_changes || !top.join(".gitmodules").exists()).then_some(has_changes);
    from.has_untracked_files = status.lines().any(|line| line.starts_with("??"));
    Some(())
}

/// Returns the output of Git. Its exit code 1 means that it has found nothing.
async fn git(arguments: &str) -> Option<String> {
    let mut command = tokio::process::Command::from(git_command(Path::new("."), arguments));
    let output = tokio::time::timeout(GIT_TIMEOUT, command.kill_on_drop(true).output()).await.ok()?.ok()?;
    matches!(output.status.code(), Some(0 | 1)).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
