"""Checks, selects and merges the lists of files that jobs have left, by the rules of `src/workspace/fetch/mod.rs`."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from . import system
from .errors import FlockworkError
from .patterns import as_bytes, compile_pattern
from .project import _listed, _parents, _stays_inside, plain_path

_log = logging.getLogger("flockrun")


class RemoteFile(NamedTuple):
    job: str
    # The parameters that have selected the list.
    version: Mapping[str, int]
    # The entry in that list.
    view: Mapping[str, Any]
    mode: int
    modified: float


@dataclass
class Tree:
    files: dict[str, RemoteFile] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    directories: set[str] = field(default_factory=set)
    # Also of the directories above a selected file.
    directory_modes: dict[str, int] = field(default_factory=dict)

    def paths(self) -> list[str]:
        return [*self.files, *self.links, *self.directories]


def tree_of(job: str, version: Mapping[str, int], answer: Mapping[str, Any]) -> Tree:
    """No path and no link of the result leads out of its directory."""
    attributes = answer.get("attributes", {})
    modes = attributes.get("directories", {})
    tree = Tree({}, attributes.get("links", {}), modes.keys() - {"."}, modes)
    ranks = answer.get("times") or [0] * len(answer["files"])
    newest = max(ranks, default=0)
    now = time.time()
    for view, rank in zip(answer["files"], ranks, strict=True):
        mode = attributes.get("modes", {}).get(view["path"], 0o755 if view.get("executable") else 0o644)
        tree.files[view["path"]] = RemoteFile(job, version, view, mode & 0o777, now - (newest - rank) / 1000)
    forbidden = set("\0\\" if system.IS_WINDOWS else "\0")
    for path in tree.paths():
        target = tree.links.get(path, "")
        is_plain = {"", ".", ".."}.isdisjoint(path.split("/")) and forbidden.isdisjoint(path + target)
        if not is_plain or not _stays_inside(path, target):
            raise FlockworkError(f"job {job[:12]} has left {path!a}, which would lead out of the directory")
    for note in answer.get("notes", []):
        _log.warning("flockrun: warning: job %s: %a", job[:12], note)
    return tree


def select(texts: Sequence[str], trees: Sequence[Tree]) -> None:
    """Removes what no pattern matches. A hidden name needs a pattern with a dot, or one for a directory above it."""
    existing = {part for tree in trees for path in tree.paths() for part in [path, *_parents(path)]}
    matching: set[str] = set()
    patterns = ["**" if plain_path(text) == "." else plain_path(text) for text in texts]
    for pattern in patterns:
        if pattern in existing:
            matching.add(pattern)
            continue
        expression = compile_pattern(pattern)
        found = {path for path in existing if expression.fullmatch(as_bytes(path))}
        if not found and len(patterns) > 1:
            _log.warning("flockrun: warning: no file matches `%s`", pattern)
        matching |= found
    names_hidden = any(map(_is_hidden, patterns))
    hidden = []
    for tree in trees:
        for path in tree.paths():
            matches = matching.intersection([path, *_parents(path)]) if patterns else {path}
            if not any(names_hidden or not _is_hidden(match) for match in matches):
                tree.files.pop(path, None)
                tree.links.pop(path, None)
                tree.directories.discard(path)
                if matches:
                    hidden.append(ascii(path))
    if hidden:
        _log.warning("flockrun: left out %s: to copy hidden files, name their directory, or `.*`", _listed(hidden))


def _is_hidden(path: str) -> bool:
    return "/." in f"/{path}"


def need_own_directories(spec: Mapping[str, Any], trees: Sequence[Tree]) -> bool:
    """Whether the tasks of an array have different files with one name, or are rows of a table that may have such."""
    first_line = (spec["array"].get("lines") or [""])[0]
    placeholder = re.compile(r"\{#?\}|\{#column:|(?<![${])\{#(dir|base|stem)\}")
    if re.fullmatch(r'\{\s*".*":.*\}', first_line) and not all(map(placeholder.search, spec.get("files_out", []))):
        return True
    contents = {(path, file.view["id"]) for tree in trees for path, file in tree.files.items()}
    return len(contents) > len(dict(contents))


def merged(trees: Mapping[int, Tree], is_apart: bool) -> Tree:
    whole = Tree()
    contested = set()
    for number, tree in sorted(trees.items()):
        prefix = f"{number}/" if is_apart else ""
        for path, file in tree.files.items():
            whole.files.setdefault(prefix + path, file)
        for path, target in tree.links.items():
            if whole.links.setdefault(prefix + path, target) != target:
                contested.add(prefix + path)
        whole.directories.update(prefix + path for path in tree.directories)
        whole.directory_modes.update((prefix + path, mode) for path, mode in tree.directory_modes.items())
    contested |= whole.links.keys() & whole.files.keys()
    if contested:
        _log.warning("flockrun: warning: left out links that differ between tasks: %a", _listed(contested))
        whole.links = {path: target for path, target in whole.links.items() if path not in contested}
    return whole
