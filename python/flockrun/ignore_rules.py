"""Decides which files and directories of a project stay on the user's machine.

The rules are those of `src/cli/submit/input_files/ignore_rules.rs`, and `docs/guide/projects.md` describes them.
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
from .patterns import Rule, last_match, parse_rule

# Files and directories that usually have secrets. Links to them, or into them, are left out too.
CREDENTIALS = """
    .env .env.* *.env .envrc .git-credentials .netrc .npmrc .pgpass .pypirc
    id_dsa* id_ecdsa* id_ed25519* id_rsa* *.ppk
    .aws/ .azure/ .docker/ .gnupg/ .kube/ .ssh/""".split()

# Names that get a warning when they are sent, in any case of their letters. Scripts may rely on them.
SUPPOSED_SECRETS = """
    .env* *.pem *.pem.* *.key *.key.* *.p12 *.pfx *.jks *.keystore *.kdbx *.tfstate *.tfstate.* *.tfvars *.tfvars.*
    *secret* *credential* *password* *api_key* *apikey* token .token *.token token.txt token.json
    .renviron **/.dvc/config.local kubeconfig *.kubeconfig *.curl""".split()

# Version control, installed packages, caches, and the lock files of editors.
USUALLY_LOCAL = """
    .git .hg .jj .svn .flockwork-trash
    node_modules/ .nox/ .pixi/ .tox/ .venv/
    .cache/ __pycache__/ .ipynb_checkpoints/ .mypy_cache/ .pytest_cache/ .ruff_cache/
    .DS_Store .*.swp .~lock.*# ~$*""".split()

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
        self._credentials = _rules_of(CREDENTIALS, root)
        self._usually_local = _rules_of(USUALLY_LOCAL, root) + self._credentials
        self._supposed_secrets = _rules_of(SUPPOSED_SECRETS, root)
        self._home = Path(os.path.realpath(os.path.expanduser("~")))
        self._of_flockwork: list[RuleFile] = []
        self._of_git: list[RuleFile] = []
        # For each directory that is being read, the answer of Git that covers it.
        self._listed: list[set[Path] | None] = []
        directories = [root, *root.parents]
        depth = next((at for at, directory in enumerate(directories) if os.path.exists(directory / ".git")), None)
        if depth is not None:
            self._of_git.append(_read(directories[depth], ".git/info/exclude"))
            self._of_git += [_read(directory, ".gitignore") for directory in directories[depth:0:-1]]
            for file in (directory / ".flockworkignore" for directory in directories[depth:0:-1]):
                if os.path.exists(file) and not os.path.exists(root / file.name):
                    warnings.warn(f"{file} is above the project, so it has no effect", stacklevel=1)
            # A repository that ignores the whole project, such as one of a home directory, says nothing about it.
            if any(_verdict(self._of_git, directory, True) for directory in directories[:depth]):
                self._of_git.clear()

    def enter(self, directory: Path) -> None:
        """Adds the rules of a directory, until `leave`."""
        ignored = self._listed[-1] if self._listed else None
        if ignored is not None and (git.spelling_of(directory) in ignored or directory.is_symlink()):
            ignored = None
        if _verdict(self._of_flockwork, directory, True) is False and _verdict(self._of_git, directory, True):
            ignored = None
        if any(os.path.exists(it / ".git") for it in [directory, *([] if self._listed else directory.parents)]):
            own = git.ignored_below(directory)
            ignored = ignored if own is None else own
        self._listed.append(ignored)
        self._of_git.append(_read(directory, ".gitignore"))
        self._of_flockwork.append(_read(directory, ".flockworkignore"))

    def leave(self) -> None:
        self._listed.pop()
        self._of_git.pop()
        self._of_flockwork.pop()

    def excludes(self, name: str, path: Path, is_dir: bool) -> bool:
        """Whether the entry at `path` is left out. `name` is its path in the project."""
        verdict = _verdict(self._of_flockwork, path, is_dir)
        if verdict is not None:
            return verdict
        return bool(
            self._is_ignored_by_git(path, is_dir)
            or last_match(self._usually_local, path.name, is_dir)
            or self._is_link_to_credentials(path, is_dir)
            or self._is_collected(name)
            or self.is_hidden_in_home(path)
            or (is_dir and any(os.path.exists(path / marker) for marker in MARKERS))
        )

    def is_hidden_in_home(self, path: Path) -> bool:
        """These entries have the logins and histories of all programs."""
        return path.name.startswith(".") and path.parent == self._home

    def is_supposed_secret(self, name: str, path: Path, is_dir: bool) -> bool:
        """Whether the name suggests a secret, and `.flockworkignore` says nothing about it."""
        is_matched = last_match(self._supposed_secrets, name.rstrip("~").lower(), is_dir)
        return bool(is_matched) and _verdict(self._of_flockwork, path, is_dir) is None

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

    def _is_link_to_credentials(self, path: Path, is_dir: bool) -> bool:
        try:
            first = path.parent / os.readlink(path)
        except (OSError, ValueError):
            return False
        targets = [Path(os.path.realpath(first.parent), first.name)] if first.name != ".." else []
        targets += [Path(os.path.realpath(path))] if os.path.exists(path) else []
        # The directories above the project do not count, whatever their names are.
        return any(
            last_match(self._credentials, part.name, is_dir or part != target)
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


def _read(directory: Path, name: str) -> RuleFile:
    """Reads a file of rules. A file that cannot be read is an error, because it may protect secrets."""
    file = directory / name
    try:
        content = file.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return RuleFile(directory, [])
    except OSError as error:
        raise FlockworkError(f"project: cannot read {file}: {error.strerror}") from None
    if content.startswith((b"\xff\xfe", b"\xfe\xff")):
        content = content.decode("utf-16", errors="replace").encode()
    if b"\0" in content:
        raise FlockworkError(f"project: {file} is not UTF-8\nhint: save it as UTF-8")
    text = content.decode(errors="replace").lstrip("\ufeff")
    lines = text.replace("\r\n", "\n").split("\n" if "\n" in text else "\r")
    if name == ".flockworkignore":
        # For Git, a pattern that begins with `./` matches nothing. People who write it mean the file in this directory.
        lines = [re.sub(r"^(!?)\./", r"\1/", line) for line in lines]
    return RuleFile(directory, _rules_of(lines, file))


def _rules_of(lines: Iterable[str], file: Path) -> list[Rule]:
    rules = []
    for number, line in enumerate(lines, 1):
        try:
            if rule := parse_rule(line):
                rules.append(rule)
        except ValueError as error:
            warnings.warn(f"{file}, line {number} has no effect: {error}", stacklevel=1)
    return rules
