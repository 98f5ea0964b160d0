"""Chooses the commands with which uv builds the environment of a project on a node. `$0` is the version of Python.

A project may take flockrun from a path that the node lacks. A second try leaves it out, because the job brings its own.
"""

from __future__ import annotations

import re
from pathlib import Path

SYNC_PROJECT = 'uv sync --python "$0"'
INSTALL_REQUIREMENTS = 'uv venv --no-project --python "$0" && uv pip install -r requirements.txt'

LOCKED_LOCAL_FLOCKRUN = rb'\nname = "flockrun"\s+(version = \S+\s+)?source = \{ \w+ = "(\.\.|/|\w:|file:)'
# Both Python and grep read this pattern.
REQUIRED_LOCAL_FLOCKRUN = "^flockrun *@ *file:|^([.][.]|/|file:).*/flockrun-[^/]*[.]whl"
# Without `--frozen`, uv reads the path to check the lock.
SYNC_WITHOUT_FLOCKRUN = f" || {SYNC_PROJECT} --frozen --no-install-package flockrun"
INSTALL_WITHOUT_FLOCKRUN = f" || grep -vE '{REQUIRED_LOCAL_FLOCKRUN}' requirements.txt | uv pip install -r -"


def build_command(project: Path) -> str | None:
    """Returns the command that builds the environment of a project, if the project describes one."""
    settings = project / "pyproject.toml"
    # The file may have only the settings of tools.
    tables = rb"^\W*\[\s*(project|tool\.uv\.workspace|dependency-groups)\s*\]"
    if settings.is_file() and re.search(tables, re.sub(rb"#.*", b"", settings.read_bytes()), re.MULTILINE):
        lock = project / "uv.lock"
        has_local_flockrun = lock.is_file() and re.search(LOCKED_LOCAL_FLOCKRUN, lock.read_bytes())
        return SYNC_PROJECT + (SYNC_WITHOUT_FLOCKRUN if has_local_flockrun else "")
    requirements = project / "requirements.txt"
    if not requirements.is_file():
        return None
    has_local_flockrun = re.search(REQUIRED_LOCAL_FLOCKRUN.encode(), requirements.read_bytes(), re.MULTILINE)
    return INSTALL_REQUIREMENTS + (INSTALL_WITHOUT_FLOCKRUN if has_local_flockrun else "")
