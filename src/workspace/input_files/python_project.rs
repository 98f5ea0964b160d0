//! Checks whether a Python project would install in another way in a job, because the job lacks files around it.

use std::fs;
use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;

/// Build tools that read the version of a package from `.git`.
const VERSION_TOOLS: [&str; 3] = ["setuptools_scm", "setuptools-scm", "hatch-vcs"];

fn text_of(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// Refuses a member of a uv workspace, because uv would choose new versions in the job.
pub(super) fn refuse_workspace_member(root: &Path) -> Result<(), Failure> {
    let Some(top) = root.ancestors().find(|dir| dir.join("uv.lock").exists()).filter(|dir| *dir != root) else {
        return Ok(());
    };
    let member = root.strip_prefix(top).unwrap_or(root).display();
    let is_workspace = text_of(&top.join("pyproject.toml")).contains("tool.uv.workspace");
    let lock = text_of(&top.join("uv.lock"));
    let is_locked = ["editable", "virtual"].iter().any(|kind| lock.contains(&format!("{kind} = \"{member}\"")));
    if !(is_workspace && is_locked) {
        return Ok(());
    }
    Err(Failure::usage("the job would lack uv.lock of the workspace, and could get other versions").with_hint(format!(
        "go to {}, and submit `uv run --directory {member} COMMAND`; if the job does not need uv, add `/pyproject.toml` to .flockworkignore",
        top.display()
    )))
}

pub(super) fn warn_of_missing_git(root: &Path, has_git: bool) {
    let own = text_of(&root.join("pyproject.toml"));
    if !has_git
        && VERSION_TOOLS.iter().any(|tool| own.contains(tool))
        && !own.replace('-', "_").contains("fallback_version")
    {
        note(
            "the package takes its version from .git, so a job that installs it needs -e SETUPTOOLS_SCM_PRETEND_VERSION=VERSION",
        );
    }
}
