"""Asks Git which files below a directory it ignores or tracks, as `src/workspace/input_files/git.rs` does."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import unicodedata
import warnings
from pathlib import Path

LIST_IGNORED = "ls-files -z --others --ignored --exclude-standard"


def ignored_below(directory: Path) -> set[Path] | None:
    """Returns `None` if Git is missing or fails, or if a repository above ignores the whole directory."""
    try:
        if not os.path.exists(directory / ".git") and _git(directory, "check-ignore -q .").returncode == 0:
            return None
        answers = [_git(directory, f"{LIST_IGNORED} --directory")]
        # Before 2.32, `--directory` does not look into untracked directories.
        if [int(number) for number in re.findall(rb"\d+", _git(directory, "version").stdout)] < [2, 32]:
            answers.append(_git(directory, LIST_IGNORED))
    except (FileNotFoundError, PermissionError):
        return None
    if failed := [answer for answer in answers if answer.returncode != 0]:
        why = failed[0].stderr.decode(errors="replace").partition("\n")[0]
        warnings.warn(f"Git cannot list {directory}, so only the patterns in .gitignore count: {why}", stacklevel=1)
        return None
    return {path for answer in answers for path in _paths_in(answer.stdout, directory)}


def tracked_below(directory: Path) -> set[Path]:
    """Returns no paths if Git is missing, or the directory is in no repository."""
    try:
        return _paths_in(_git(directory, "ls-files -z").stdout, directory)
    except (FileNotFoundError, PermissionError):
        return set()


def _paths_in(listed: bytes, directory: Path) -> set[Path]:
    paths = {spelling_of(directory / os.fsdecode(name)) for name in listed.split(b"\0") if name}
    # Git also names a directory in which it ignores each file. `.flockworkignore` may bring back one of these.
    return paths - {parent for path in paths for parent in path.parents}


def spelling_of(path: Path) -> Path:
    """On macOS, Git composes the accents of a name."""
    return Path(unicodedata.normalize("NFC", str(path))) if sys.platform == "darwin" else path


def _git(directory: Path, arguments: str) -> subprocess.CompletedProcess[bytes]:
    of_hooks = "GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"
    variables = {name: value for name, value in os.environ.items() if name not in of_hooks}
    command = ["git", "-C", str(directory), "-c", "core.fsmonitor=", *arguments.split()]
    return subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, check=False)
