"""Decides about the files of a project that may be secret, as `src/workspace/input_files/secrets.rs` does."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from . import git
from .errors import FlockworkError
from .file_rules import file_rules
from .patterns import quoted

# The number of paths that an error names.
MAX_NAMED = 12
# A function with `project` lists its files before each call, so the results of so many searches stay in memory.
MAX_REMEMBERED_FILES = 200_000


class Suspicion(NamedTuple):
    """What the path of a file says about it."""

    # The file and the directories above it, as far as their names suggest a secret.
    paths: list[str]
    # Whether the file is sent if Git tracks it, or a job has returned it.
    trusts_origin: bool


class SecretFilter:
    """`root` is the real path of the project. `was_returned` says whether a path came from a job."""

    def __init__(self, root: Path, was_returned: Callable[[str], bool]) -> None:
        self._root = root
        self._was_returned = was_returned
        self._tracked_below = functools.cache(git.tracked_below)
        self._undecided: set[str] = set()
        # The files that stay because they have a private key or a token.
        self.withheld: list[str] = []

    def admits(self, name: str, found: os.stat_result, suspicion: Suspicion) -> bool:
        """Whether the file may be sent."""
        rules, path = file_rules(), self._root / name
        if os.path.splitext(name.rstrip("~"))[1][1:].lower() in rules.source_extensions:
            return True
        version = found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
        is_small = found.st_size <= rules.max_searched_bytes
        is_private, has_password = _search(str(path), version) if is_small else (False, False)
        paths = [*suspicion.paths, name] if has_password else suspicion.paths
        if not is_private and not paths:
            return True
        if suspicion.trusts_origin and (self._is_tracked(path) or self._was_returned(name)):
            return True
        if is_private:
            self.withheld.append(name)
        else:
            self._undecided.update(paths)
        return False

    def refuse_undecided(self) -> None:
        if not self._undecided:
            return
        paths = sorted(self._undecided)
        names = ", ".join(paths[:MAX_NAMED]) + (f" and {len(paths) - MAX_NAMED} more" if paths[MAX_NAMED:] else "")
        lines = "".join(f"\n/{quoted(path)}" for path in paths)
        hint = f"add these lines to .flockworkignore, with `!` before each path to send:{lines}"
        raise FlockworkError(f"project: these may be secret, so nothing was sent: {names}\nhint: {hint}")

    def _is_tracked(self, path: Path) -> bool:
        repository = next(above for above in path.parents if above == self._root or os.path.exists(above / ".git"))
        return git.spelling_of(path) in self._tracked_below(repository)


@functools.lru_cache(MAX_REMEMBERED_FILES)
def _search(path: str, version: object) -> tuple[bool, bool]:
    """Returns whether the file has a private key or a token, and whether it is a text with a password."""
    with open(path, "rb") as file:
        content = file.read()
    rules = file_rules()
    return _matches(rules.private_contents, content), b"\0" not in content and _matches(rules.passwords, content)


def _matches(expressions: list[str], content: bytes) -> bool:
    # Each expression begins with a fixed text, which Python finds much faster alone than as one of several choices.
    return any(re.search(expression.encode(), content) for expression in expressions)
