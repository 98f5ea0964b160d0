"""Stores a project through the program `flockwork`, so that `project=` and `--project` send the same files.

The pure wheel has no program, and uses the rules of `project.py` instead.
"""

from __future__ import annotations

import logging
import os
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from . import leases
from .background import in_thread
from .errors import FlockworkError
from .program import has_own_version, installed_program, json_of, run_program
from .project import Project, plain_path
from .types import StoredFile

if TYPE_CHECKING:
    from .client import AsyncClient, Directory

_log = logging.getLogger("flockrun")


class StoredProject(NamedTuple):
    stored: StoredFile
    has_program: bool


async def store(client: AsyncClient, directory: Directory, without: Sequence[str], program: str = "/") -> StoredProject:
    """`without` are the paths of other inputs, and `program` is the path of the job's program."""
    if not await in_thread(_has_program):
        project = await in_thread(Project, directory, without)
        stored = await client._store_directory(project)
        project.note_submit()
        return StoredProject(stored, project.has(program))
    root = _root_of(directory)
    arguments = ["client-project", "--plain", f"--program={program}", "--", *_skipped(root, without)]
    answer: dict[str, Any] = {}

    async def upload(client: AsyncClient) -> StoredFile:
        ran = await client._run_program(root, *arguments)
        answer.update(json_of(ran))
        for line in ran.stderr.splitlines():
            warnings.warn(line.removeprefix("flockwork: ").removeprefix("warning: "), stacklevel=1)
        stored: StoredFile = answer["stored"]
        return stored

    stored = await leases.store_leased(client, upload)
    if answer["left_out"]:
        _log.info("left out of the project: %s", ", ".join(answer["left_out"]))
    return StoredProject(stored, answer["has_program"])


def version_of(directory: Directory, without: Sequence[str]) -> object:
    """Returns a value that changes with the project. Blocks."""
    if not _has_program():
        return Project(directory, without).version()
    root = _root_of(directory)
    arguments = ["client-project", "--plain", "--dry-run", "--", *_skipped(root, without)]
    return json_of(run_program(None, None, root, *arguments))["stored"]


def _has_program() -> bool:
    program = installed_program()
    return program is not None and has_own_version(program)


def _root_of(directory: Directory) -> Path:
    if not os.path.isdir(directory):
        raise FlockworkError(f"project: {os.fspath(directory)} is not a directory")
    return Path(directory).resolve()


def _skipped(root: Path, without: Sequence[str]) -> list[str]:
    """Adds the files that get the output of this process, as in `python sweep.py >log`. The program cannot see them."""
    outputs = [Path(f"/proc/self/fd/{number}").resolve() for number in (1, 2)]
    return [*map(plain_path, without), *(str(path.relative_to(root)) for path in outputs if path.is_relative_to(root))]
