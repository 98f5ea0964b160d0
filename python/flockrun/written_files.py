"""`WrittenFiles` finds the files that calls write in the directory of their worker, so that the node keeps them.

- A node does not search the directory of a warm worker. It keeps the files only if the worker reports some.
- Like the node (`src/model/stored/local_names.rs`), the search leaves out environments and caches.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

# The name of the file beside the result that tells the node of such files (`src/executor/drivers/workers/worker.rs`).
WRITTEN_MARKER = "has-written"
SKIPPED = """.attempt .git .hg .jj .svn node_modules .nox .pixi .tox .venv
    .cache __pycache__ .ipynb_checkpoints .mypy_cache .pytest_cache .ruff_cache""".split()
OWN_NAMES = {*SKIPPED, ".tmp", ".flockrun.zip", ".flockrun-modules.zip"}
ENVIRONMENT_MARKERS = {"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"}
# A heuristic for the paths that libraries write on the side, such as `app.log` or `lightning_logs/0/hparams.yaml`.
SIDE_FILE = re.compile(r"(^|/)\.|(?<![a-z])(logs?|cache|catboost_info)(?![a-z])", re.IGNORECASE)


class WrittenFiles:
    def __init__(self, top: str, is_recursive: bool) -> None:
        self._top = top
        self._directories: dict[str, tuple[int, set[str]]] = {}
        self._files: dict[str, tuple[int, ...]] = {}
        for directory, below, files in _walk(top):
            self._directories[directory] = os.stat(directory).st_mtime_ns, {*below, *files}
            for path in (os.path.join(directory, name) for name in files):
                # `data` is read-only, and can have too many files to look at after each job.
                if os.lstat(path).st_mode & stat.S_IWUSR:
                    self._files[path] = _version(path)
            if not is_recursive:
                break
        self.began_empty = not any(names - OWN_NAMES for _, names in self._directories.values())

    def find(self) -> set[str]:
        """Returns the relative paths of the files that are new or changed since the start."""
        found: list[str] = []
        for path, version in self._files.items():
            with contextlib.suppress(OSError):
                if _version(path) != version:
                    found.append(path)
        for directory, (changed_at, names) in self._directories.items():
            with contextlib.suppress(OSError):
                if directory == self._top or os.stat(directory).st_mtime_ns != changed_at:
                    for name in set(os.listdir(directory)).difference(names, SKIPPED):
                        found += _files_at(os.path.join(directory, name))
        return {os.path.relpath(path, self._top) for path in found}


def report_to_node() -> None:
    Path(os.environ["FLOCKWORK_RESULT_FILE"]).with_name(WRITTEN_MARKER).touch()


def separate_temporary_files(own_directory: str) -> None:
    """Moves `TMPDIR` into a directory that counts as a cache, so that temporary files do not pass for results."""
    if os.path.realpath(os.environ.get("TMPDIR", "/")) == own_directory:
        directory = Path(os.environ["TMPDIR"], ".tmp")
        with contextlib.suppress(OSError):  # a call may have made the directory read-only
            directory.mkdir(exist_ok=True)
            (directory / "CACHEDIR.TAG").touch()
            os.environ["TMPDIR"] = str(directory)


def _walk(top: str) -> Iterator[tuple[str, list[str], list[str]]]:
    for directory, below, files in os.walk(top):
        if ENVIRONMENT_MARKERS.isdisjoint([*below, *files]):
            yield directory, below, files
            below[:] = [name for name in below if name not in SKIPPED]
        else:
            below.clear()


def _files_at(path: str) -> list[str]:
    mode = os.lstat(path).st_mode
    if stat.S_ISDIR(mode):
        return [os.path.join(directory, name) for directory, _, files in _walk(path) for name in files]
    return [path] if stat.S_ISREG(mode) or stat.S_ISLNK(mode) else []


def _version(path: str) -> tuple[int, ...]:
    found = os.lstat(path)
    return found.st_mtime_ns, found.st_size, found.st_ino
