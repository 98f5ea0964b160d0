"""Lets `cache` notice edits of the modules that calls import from a shared disk.

Only the worker knows which modules a call imports. So it reports their hashes with its result. If the executor gets a
cached result whose modules have changed, it submits the calls again, with today's hashes as a part of the key.
A directory such as `site-packages` counts as one module, which changes with each installation.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path

# The hash of each file, by its path.
Hashes = dict[str, str]
# Stands for a content that is not known, and so differs from each hash.
UNKNOWN = ""
SITE_NAMES = {"site-packages", "dist-packages"}


class ImportedModules:
    """The local modules of a worker."""

    def __init__(self) -> None:
        self._hashes: Hashes = {}
        self._count = 0

    def hashes(self, job_began_at_ns: int) -> Hashes:
        """Call this after each job, so that each module is hashed soon after its import."""
        if len(sys.modules) != self._count:
            self._count = len(sys.modules)
            paths = {*imported_modules().values(), *site_directories()}
            for path, content in hashes_of(paths - self._hashes.keys()).items():
                with contextlib.suppress(OSError):
                    # A file that was written during the job may be newer than its module.
                    self._hashes[path] = content if os.stat(path).st_mtime_ns < job_began_at_ns else UNKNOWN
        return self._hashes


def imported_modules() -> dict[str, str]:
    """Returns the file of each local module. Leaves out the script, because its functions travel with each call."""
    script, files = sys.modules.get("__main__"), {}
    for name, module in sys.modules.copy().items():
        with contextlib.suppress(AttributeError, KeyError, TypeError):
            path = object.__getattribute__(module, "__dict__")["__file__"]  # `getattr` would load lazy modules
            if module is not script and is_local(path):
                files[name] = path
    return files


def is_local(path: str) -> bool:
    return os.path.isabs(path) and SITE_NAMES.isdisjoint(path.split(os.sep)) and not path.startswith(_installed())


@functools.cache
def _installed() -> tuple[str, ...]:
    return tuple(os.path.join(path, "") for path in [sysconfig.get_path("stdlib"), os.path.dirname(__file__)])


def site_directories() -> list[str]:
    return [entry for entry in sys.path if os.path.basename(entry) in SITE_NAMES]


def versions_of(paths: Iterable[str | Path]) -> dict[str, tuple[int, int]]:
    """Leaves out the files that this machine lacks."""
    versions = {}
    for path in paths:
        with contextlib.suppress(OSError):
            found = os.stat(path)
            versions[str(path)] = found.st_mtime_ns, found.st_size
    return versions


def hashes_of(paths: Iterable[str]) -> Hashes:
    """Leaves out the files that this machine lacks."""
    hashes = {}
    for path in paths:
        with contextlib.suppress(OSError):
            if os.path.isdir(path):
                content = repr(sorted(versions_of(Path(path).glob("*.*-info")).items())).encode()
            else:
                content = Path(path).read_bytes()
            hashes[path] = hashlib.sha256(content).hexdigest()
    return hashes


def edited(reported: Hashes | None) -> Hashes:
    """Returns today's hashes of the files that differ from a report. Without one, all modules of this program count."""
    if reported is None:
        reported = dict.fromkeys(imported_modules().values(), UNKNOWN)
    return {path: content for path, content in hashes_of(reported).items() if content != reported[path]}
