//! Warns if a Python project would install in another way in a job, because the job lacks files around it.

use std::path::Path;

use crate::output::render::note;

/// Build tools that read the version of a package from `.git`.
const VERSION_TOOLS: [&str; 3] = ["setuptools_scm", "setuptools-scm", "hatch-vcs"];

pub(super) fn warn_of_missing_files(root: &Path, has_git: bool) {
    let settings_in = |dir: &Path| std::fs::read_to_string(dir.join("pyproject.toml")).unwrap_or_default();
    let own = settings_in(root);
    let locked = root.ancestors().find(|dir| dir.join("uv.lock").exists());
    if let Some(top) = locked.filter(|dir| *dir != root && settings_in(dir).contains("tool.uv.workspace")) {
        note(&format!(
            "warning: the job lacks uv.lock of the workspace, and may get other versions; submit from {}, with `uv run --package NAME`",
            top.display()
        ));
    }
    if !has_git
        && VERSION_TOOLS.iter().any(|tool| own.contains(tool))
        && !own.replace('-', "_").contains("fallback_version")
    {
        note(
            "the package takes its version from .git, so a job that installs it needs -e SETUPTOOLS_SCM_PRETEND_VERSION=VERSION",
        );
    }
}
