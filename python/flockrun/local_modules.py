"""Lets `cache` notice edits of the modules that calls import from a shared disk.

Only the worker knows which modules a call imports. So it reports their hashes with its result. If the executor gets a
cached result whose modules have changed, it submits the calls again, with today's hashes as a part of the key.
Installed packages are not compared.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path

# The hash of each file, by its path.
Hashes = dict[str, str]
# Stands for a content that is not known, and so differs from each hash.
UNKNOWN = ""


class ImportedModules:
    """The local modules of a worker."""

    def __init__(self) -> None:
        self._hashes: Hashes = {}
        self._count = 0

    def hashes(self, job_began_at_ns: int) -> Hashes:
        """Call this after each job, so that each module is hashed soon after its import."""
        if len(sys.modules) != self._count:
            self._count = len(sys.modules)
            for path, content in hashes_of(set(imported_files()) - self._hashes.keys()).items():
                with contextlib.suppress(OSError):
                    # A file that was written during the job may be newer than its module.
                    self._hashes[path] = content if os.stat(path).st_mtime_ns < job_began_at_ns else UNKNOWN
        return self._hashes


def imported_files() -> Iterator[str]:
    """Leaves out the script, because its functions travel with each call."""
    script = sys.modules.get("__main__")
    installed = tuple(os.path.join(path, "") for path in [sysconfig.get_path("stdlib"), os.path.dirname(__file__)])
    for module in list(sys.modules.values()):
        with contextlib.suppress(AttributeError, KeyError, TypeError):
            path = object.__getattribute__(module, "__dict__")["__file__"]  # `getattr` would load lazy modules
            if module is not script and os.path.isabs(path) and not path.startswith(installed):
                if {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep)):
                    yield path


def hashes_of(paths: Iterable[str]) -> Hashes:
    """Leaves out the files that this machine lacks."""
    hashes = {}
    for path in paths:
        with contextlib.suppress(OSError):
            hashes[path] = hashlib.sha256(Path(path).read_bytes()).hexdigest()
    return hashes


def edited(reported: Hashes | None) -> Hashes:
    """Returns today's hashes of the files that differ from a report. Without one, all modules of this program count."""
    if reported is None:
        reported = dict.fromkeys(imported_files(), UNKNOWN)
    return {path: content for path, content in hashes_of(reported).items() if content != reported[path]}
