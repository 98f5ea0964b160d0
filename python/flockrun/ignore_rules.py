"""Decides which files and directories of a project stay on the user's machine.

The rules are those of `src/workspace/input_files/ignore_rules.rs`, and `docs/guide/sync.md` describes them.
"""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from . import git
from .errors import FlockworkError
from .file_rules import file_rules
from .patterns import Rule, last_match, parse_rule
from .secret_filter import Suspicion
from .untidy_lines import UntidyLines

OWN_FILE = ".flockworkignore"

# Version control, installed packages and caches. The nodes know them too, from `src/model/stored/local_names.rs`.
USUALLY_LOCAL = """
    .git .hg .jj .svn .flockwork-trash
    node_modules/ .nox/ .pixi/ .tox/ .venv/
    .cache/ __pycache__/ .ipynb_checkpoints/ .mypy_cache/ .pytest_cache/ .ruff_cache/""".split()

# A directory with one of these entries is a virtual environment or a cache, whatever its name is.
MARKERS = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"]


class RuleFile(NamedTuple):
    """The rules of one file, and the directory in which their paths begin."""

    directory: Path
    rules: list[Rule]


class IgnoreRules:
    """The rules of the directories from the top one to the one that is being read.

    `root` is the real path of the project. `collected` are the files that `flockwork fetch` and `results` have written.
    """

    def __init__(self, root: Path, collected: set[str]) -> None:
        self._root = root
        self._collected = collected
        names = file_rules()
        self._credentials = _rules_of(names.credentials, root)
        self._usually_local = _rules_of(USUALLY_LOCAL + names.of_editors, root) + self._credentials
        self._suspicious = _rules_of(names.suspicious, root)
        self._always_suspicious = _rules_of(names.always_suspicious, root)
        # For each directory that is being read, its path if its name suggests a secret.
        self._suspicious_directories: list[str | None] = []
        self.untidy_lines = UntidyLines()
        self._home = Path(os.path.realpath(os.path.expanduser("~")))
        self._of_flockwork: list[RuleFile] = []
        self._of_git: list[RuleFile] = []
        # For each directory that is being read, the answer of Git that covers it.
        self._listed: list[set[Path] | None] = []
        directories = [root, *root.parents]
        depth = next((at for at, directory in enumerate(directories) if os.path.exists(directory / ".git")), None)
        if depth is not None:
            self._of_git.append(_read_of_git(directories[depth], ".git/info/exclude"))
            self._of_git += [_read_of_git(directory, ".gitignore") for directory in directories[depth:0:-1]]
            self._of_flockwork += [self._read_own(directory) for directory in directories[depth:0:-1]]
            # Rules that ignore the whole project, such as those of a home directory, say nothing about its files.
            for files in [self._of_git, self._of_flockwork]:
                if any(_verdict(files, directory, True) for directory in directories[:depth]):
                    files.clear()

    def enter(self, directory: Path) -> None:
        """Adds the rules of a directory, until `leave`."""
        name = directory.relative_to(self._root).as_posix()
        is_suspicious = (
            directory != self._root
            and (_has_name_in(self._suspicious, name, True) or self._is_link_to(self._suspicious, directory, True))
            and _verdict(self._of_flockwork, directory, True) is None
        )
        self._suspicious_directories.append(f"{name}/" if is_suspicious else None)
        ignored = self._listed[-1] if self._listed else None
        if ignored is not None and (git.spelling_of(directory) in ignored or directory.is_symlink()):
            ignored = None
        if _verdict(self._of_flockwork, directory, True) is False and _verdict(self._of_git, directory, True):
            ignored = None
        if any(os.path.exists(it / ".git") for it in [directory, *([] if self._listed else directory.parents)]):
            own = git.ignored_below(directory)
            ignored = ignored if own is None else own
        self._listed.append(ignored)
        self._of_git.append(_read_of_git(directory, ".gitignore"))
        self._of_flockwork.append(self._read_own(directory))

    def leave(self) -> None:
        self._listed.pop()
        self._of_git.pop()
        self._of_flockwork.pop()
        self._suspicious_directories.pop()

    def excludes(self, name: str, path: Path, is_dir: bool) -> bool:
        """Whether the entry at `path` is left out. `name` is its path in the project."""
        verdict = _verdict(self._of_flockwork, path, is_dir)
        if verdict is not None:
            return verdict
        return bool(
            self._is_ignored_by_git(path, is_dir)
            or last_match(self._usually_local, path.name, is_dir)
            or self._is_link_to(self._credentials, path, is_dir)
            or self._is_collected(name)
            or self.is_hidden_in_home(path)
            or (is_dir and any(os.path.exists(path / marker) for marker in MARKERS))
        )

    def is_hidden_in_home(self, path: Path) -> bool:
        """These entries have the logins and histories of all programs."""
        return path.name.startswith(".") and path.parent == self._home

    def suspicion_of(self, name: str, path: Path, is_followed_link: bool) -> Suspicion | None:
        """Judges the path of a file that no rule excludes. Returns `None` if `.flockworkignore` sends it."""
        if _verdict(self._of_flockwork, path, False) is not None:
            return None

        def matches(names: list[Rule]) -> bool:
            return _has_name_in(names, name, False) or is_followed_link and self._is_link_to(names, path, False)

        paths = [directory for directory in self._suspicious_directories if directory]
        if matches(self._suspicious):
            paths.append(name)
        return Suspicion(paths, not is_followed_link and not (paths and matches(self._always_suspicious)))

    def _read_own(self, directory: Path) -> RuleFile:
        file = directory / OWN_FILE
        # For Git, a pattern that begins with `./` matches nothing. People who write it mean the file in this directory.
        lines = [re.sub(r"^(!?)\./", r"\1/", line) for line in _read_lines(file)]
        self.untidy_lines.add(file, lines)
        return RuleFile(directory, _rules_of(lines, file))

    def _is_ignored_by_git(self, path: Path, is_dir: bool) -> bool:
        ignored = self._listed[-1]
        if ignored is not None and git.spelling_of(path) in ignored:
            return True
        return (ignored is None or is_dir and path.is_symlink()) and bool(_verdict(self._of_git, path, is_dir))

    def _is_collected(self, name: str) -> bool:
        """Whether flockwork has written the file, and `.flockworkignore` names no directory above it."""
        return name in self._collected and all(
            _verdict(self._of_flockwork, self._root / above, True) is None for above in PurePosixPath(name).parents
        )

    def _is_link_to(self, names: list[Rule], path: Path, is_dir: bool) -> bool:
        try:
            first = path.parent / os.readlink(path)
        except (OSError, ValueError):
            return False
        targets = [Path(os.path.realpath(first.parent), first.name)] if first.name != ".." else []
        targets += [Path(os.path.realpath(path))] if os.path.exists(path) else []
        # The directories above the project do not count, whatever their names are.
        return any(
            last_match(names, part.name, is_dir or part != target)
            for target in targets
            for part in [target, *target.parents]
            if not self._root.is_relative_to(part)
        )


def _verdict(files: Sequence[RuleFile], path: Path, is_dir: bool) -> bool | None:
    """Whether the innermost file with a matching rule ignores the path. `None` if no rule matches."""
    for directory, rules in reversed(files):
        depth = len(directory.parts)
        if rules and len(path.parts) > depth and path.parts[:depth] == directory.parts:
            verdict = last_match(rules, "/".join(path.parts[depth:]), is_dir)
            if verdict is not None:
                return verdict
    return None


def _has_name_in(names: list[Rule], name: str, is_dir: bool) -> bool:
    """Also finds the backup of an editor, and a name in capitals."""
    return bool(last_match(names, name.rstrip("~").lower(), is_dir))


def _read_of_git(directory: Path, name: str) -> RuleFile:
    return RuleFile(directory, _rules_of(_read_lines(directory / name), directory / name))


def _read_lines(file: Path) -> list[str]:
    """Reads a file of rules. A file that cannot be read is an error, because it may protect secrets."""
    try:
        content = file.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        raise FlockworkError(f"project: cannot read {file}: {error.strerror}") from None
    if content.startswith((b"\xff\xfe", b"\xfe\xff")):
        content = content.decode("utf-16", errors="replace").encode()
    text = content.decode(errors="replace").lstrip("\ufeff")
    lines = text.replace("\r\n", "\n").split("\n" if "\n" in text else "\r")
    # Git reads its own files as bytes. In ours, such a pattern would miss its path.
    is_garbled = file.name == OWN_FILE and any("\ufffd" in line and not line.startswith("#") for line in lines)
    if is_garbled or "\0" in text:
        raise FlockworkError(f"project: {file} is not UTF-8\nhint: save it as UTF-8")
    return lines


def _rules_of(lines: Iterable[str], file: Path) -> list[Rule]:
    rules = []
    for number, line in enumerate(lines, 1):
        try:
            if rule := parse_rule(line):
                rules.append(rule)
        except ValueError as error:
            # `UntidyLines` refuses such a line of our own file.
            if file.name != OWN_FILE:
                warnings.warn(f"{file}, line {number} has no effect: {error}", stacklevel=1)
    return rules
