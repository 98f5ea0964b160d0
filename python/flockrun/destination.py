"""Writes fetched files, links and directories below one directory, as `src/workspace/fetch/destination.rs` does.

- Only the named paths change. A file appears under its name when it is complete.
- No link below the directory is followed.
- No mode gets wider than the job's, than the umask allows, or than that of the file that is replaced.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO


class Destination:
    """`modes` has those of the job's directories that are not the usual one."""

    def __init__(self, top: Path, modes: Mapping[str, int]) -> None:
        top.mkdir(parents=True, exist_ok=True)
        self.top = top
        self._modes = modes
        self._to_restrict: list[str] = []

    @contextmanager
    def file(self, name: str, mode: int, modified: float, place: Callable[[], str]) -> Iterator[BinaryIO]:
        """When the file is complete, `place` gives its path: `name`, or another one in the same directory."""
        with self._replacing(name, place) as (parent, partial, final):
            with suppress(FileNotFoundError):
                if stat.S_ISREG(old := os.lstat(final, dir_fd=parent).st_mode):
                    mode &= old | stat.S_IRWXU
            with open(partial, "xb", opener=lambda path, flags: os.open(path, flags, mode, dir_fd=parent)) as file:
                yield file
            with suppress(OSError):  # some shared file systems let nobody set a time
                os.utime(partial, (modified, modified), dir_fd=parent)

    def link(self, name: str, target: str) -> None:
        with self._replacing(name, lambda: name) as (parent, partial, _):
            os.symlink(target, partial, dir_fd=parent)

    def directory(self, name: str) -> None:
        with self._opened(name):
            pass

    def is_behind_link(self, name: str) -> bool:
        return any((self.top / part).is_symlink() for part in [Path(name), *Path(name).parents[:-1]])

    def complete(self) -> None:
        """Gives the new directories their final modes."""
        for name in reversed(self._to_restrict):
            with self._opened(name) as (directory, _):
                if directory is not None:
                    os.chmod(directory, os.stat(directory).st_mode & (self._modes[name] | ~stat.S_IRWXU))

    @contextmanager
    def _replacing(self, name: str, place: Callable[[], str]) -> Iterator[tuple[int | None, Path, Path]]:
        above, _, last = name.rpartition("/")
        with self._opened(above) as (parent, base):
            partial = base / f".flockwork-{uuid.uuid4().hex}"
            try:
                yield parent, partial, base / last
                os.replace(partial, base / place().rpartition("/")[2], src_dir_fd=parent, dst_dir_fd=parent)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(partial, dir_fd=parent)

    @contextmanager
    def _opened(self, name: str) -> Iterator[tuple[int | None, Path]]:
        """Creates a directory. Yields its descriptor, or on Windows its path."""
        if sys.platform == "win32":
            if self.is_behind_link(name):
                raise NotADirectoryError(errno.ENOTDIR, f"{name} is behind a link")
            (self.top / name).mkdir(parents=True, exist_ok=True)
            yield None, self.top / name
        else:
            directory = os.open(self.top, os.O_DIRECTORY)
            below = ""
            try:
                for part in Path(name).parts:
                    below = os.path.join(below, part)
                    mode = self._modes.get(below, 0o755) & 0o777
                    with suppress(FileExistsError):
                        os.mkdir(part, mode | stat.S_IRWXU, dir_fd=directory)
                        if ~mode & stat.S_IRWXU:
                            self._to_restrict.append(below)
                    if not stat.S_ISDIR(os.lstat(part, dir_fd=directory).st_mode):
                        raise NotADirectoryError(errno.ENOTDIR, f"{below} is no directory, or a link")
                    inner = os.open(part, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
                    os.close(directory)
                    directory = inner
                yield directory, Path()
            finally:
                os.close(directory)
