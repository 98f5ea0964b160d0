"""`Shipment` stores what the jobs of an `Executor` take along: a project or the local modules, and the environment.

The program `flockwork` reads the environment, and owns the rules of `sync`. The node builds the environment.
"""

from __future__ import annotations

import asyncio
import functools
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cloudpickle

from . import python_version, sent_modules, system
from .background import in_thread
from .call_output import write
from .earlier_jobs import RUNTIME_FILE
from .errors import FlockworkError
from .local_modules import site_directories, versions_of
from .program import installed_program, json_of
from .types import SpecArgs
from .worker import INPUT_DIRECTORY, MODULES_FILE

if TYPE_CHECKING:
    from .client import AsyncClient, AsyncJob

# Nodes keep an unused file for at least 12 hours. After this many seconds without a use, it is stored again.
STORED_FOR = 11 * 3600

# joblib has an executor for each `Parallel`, and one line about the environment is enough.
_shown_notes: set[str] = set()


class Shipment:
    def __init__(self, client: AsyncClient, spec: SpecArgs, project: Path | None, sends_environment: bool) -> None:
        self._client = client
        self._spec = spec
        self._project = project
        self._sends_environment = sends_environment and system.IS_LINUX and "software" not in spec
        self.files: dict[str, Mapping[str, Any]] = {}
        self.software: Mapping[str, Any] | None = spec.get("software")
        self.secrets: list[str] = []
        # Whether the calls need nothing that could be missing on a node which has Python.
        self.is_complete = self.software is not None
        self._lock = asyncio.Lock()
        self._used_at = self._listed_at = 0.0
        self._reloads = self._module_count = 0
        self._versions: dict[str, tuple[int, int]] = {}

    async def store(self, reloads: int = 0, follows_edits: bool = False, submitted_at: float = 0) -> None:
        """Stores what is new for a job. With `sync`, a call sees the directory as of its submit, or later."""
        async with self._lock:
            is_due = time.time() > self._used_at + STORED_FOR
            if is_due:
                self.files[RUNTIME_FILE] = await self._client.store(_runtime())
            if self._project is not None and (is_due or self._spec.get("sync") and submitted_at > self._listed_at):
                await self._store_project(self._project)
            is_edited = reloads > self._reloads or follows_edits and versions_of(self._versions) != self._versions
            if is_due or is_edited or len(sys.modules) != self._module_count:
                await self._store_code(reads_environment=is_due or is_edited)
            self._used_at, self._reloads = time.time(), max(reloads, self._reloads)

    async def _store_project(self, project: Path) -> None:
        listed_at, without = time.monotonic(), other_inputs(self._spec)
        if self._spec.get("sync"):
            self.files["./"] = await self._ask("client-project", "--", *without)
        else:
            self.files["./"] = await self._client.store_project(project, without=without)
        self._listed_at = listed_at

    async def _store_code(self, reads_environment: bool) -> None:
        count = len(sys.modules)
        sources = await in_thread(sent_modules.sources)
        versions = versions_of([*sources.values(), *site_directories()])
        if reads_environment and self._sends_environment and installed_program():
            options = ["--gpus"] * bool(self._spec.get("gpus")) + ["--no-project"] * (self._project is None)
            answer = await self._ask("client-software", "--python", sys.executable, *options)
            self.software, self.secrets = answer["software"], answer["secrets"]
            is_empty = answer["reason"] == "no_environment" and sys.prefix != sys.base_prefix
            self.is_complete = self.software is not None or is_empty
        if self._project is None:
            sent = sources if self.software is None else sent_modules.without_editables(sources)
            self.files[MODULES_FILE] = await self._client.store(sent_modules.zipped(sent))
        self._module_count, self._versions = count, versions

    async def _ask(self, *arguments: str) -> Any:
        running = asyncio.ensure_future(self._client._run_program(self._project, *arguments))
        if (await asyncio.wait([running], timeout=2))[1]:
            _note("flockrun: sending your files to the cluster\n")
        answer = json_of(await running)
        _note(running.result().stderr)
        return answer

    async def return_files(self, job: AsyncJob) -> None:
        """Brings back the changes of an ended job with `sync`. The error of a failed job counts before a conflict."""
        if not self._spec.get("sync") or not any(attempt["started_at"] for attempt in job.attempts):
            return
        changes = await self._client._file_list(job.id, {})
        if changes["files"] or changes.get("attributes") or any(changes.get("originals", {}).values()):
            answer = await self._client._run_program(self._project, "fetch", job.id)
            if answer.returncode != 0 and job.state == "succeeded":
                raise FlockworkError(f"not all files of job {job.id[:12]} have returned:\n{answer.stderr.strip()}")
            write("stderr", answer.stderr)


def other_inputs(spec: SpecArgs) -> list[str]:
    """Returns the paths in a job that its project must leave free."""
    return [RUNTIME_FILE, INPUT_DIRECTORY, *spec.get("files_in", {}), *map(str, spec.get("data", []))]


def _note(text: str) -> None:
    if text not in _shown_notes:
        _shown_notes.add(text)
        write("stderr", text)


@functools.cache
def _runtime() -> bytes:
    """Returns a zip file with this package and cloudpickle that Python runs as a worker."""
    main = Path(python_version.__file__).read_text()
    main += "exit_unless_python_is(sys.argv[1])\nfrom flockrun.worker import main\nsys.exit(main(sys.argv[2]))\n"
    files = {
        source.relative_to(package.parent).as_posix(): source
        for package in [Path(__file__).parent, Path(cloudpickle.__file__).parent]
        for source in [*package.rglob("*.py"), *package.glob("*.toml")]
    }
    return sent_modules.zipped(files, main)
