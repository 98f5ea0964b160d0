"""`Launcher` turns calls into the jobs of an `Executor`: it chooses the command, and stores the inputs.

All jobs of an executor differ only in their name, their standard input and their inputs below `.attempt/`. So a node
can give them to the same worker. The variable FLOCKRUN_EXECUTOR keeps the jobs of other executors out of it.

| the executor has | the node starts |
|---|---|
| `python` | that interpreter |
| a `Shipment` with an environment | the interpreter of its copy, in place of the one that the command names |
| another one, whose project names its dependencies | the interpreter of an environment that uv builds |
| any other shipment | `python3.X` or `python3` from the `PATH` |
| none of these | the interpreter with the path of this one, only in the directory of this program |

An executor without a project begins in the last row, which costs nothing. It gets a shipment if a node needs one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
import re
import sys
import time
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from . import current_dir, pickles, system
from .earlier_jobs import RUNTIME_FILE
from .errors import FlockworkError
from .local_modules import Hashes
from .pickles import Part, Pickled
from .program import installed_program
from .reloads import Reloads
from .script import CallPickler, with_globals_of
from .shipment import STORED_FOR, Shipment
from .types import SpecArgs
from .worker import INPUT_DIRECTORY, PYTHON_VERSION

if TYPE_CHECKING:
    from .client import AsyncClient, AsyncJob

# The calls of a job are its standard input, or else a stored file, because a spec may have at most 1 MiB.
MAX_STDIN_BYTES = 256 << 10
# A job waits for other nodes if it names a node so often in `avoided_nodes`.
FAILURES_AS_PROOF = 3
# A node kills a worker that has not ended after 5 seconds.
END_TIMEOUT = 6

# The scripts get the version of Python as `$0`, and the arguments of the interpreter.
FIND_PYTHON = """\
for python in "python$0" python3; do command -v "$python" >/dev/null && exec "$python" "$@"; done
echo "node $FLOCKWORK_NODE has no python$0 in its PATH: install it, or use Executor(python=...)" >&2; exit 127"""
# For a client that cannot send its environment. Below `uv run`, a worker could not stay warm.
# The job brings its own flockrun, which the project may take from a path that the node lacks.
FROM_PROJECT = """\
command -v uv >/dev/null || { echo "node $FLOCKWORK_NODE has no uv in its PATH: install it" >&2; exit 127; }
export VIRTUAL_ENV="$PWD/.venv" UV_PROJECT_ENVIRONMENT="$PWD/.venv" PATH="$PWD/.venv/bin:$PATH"
{ %s; } </dev/null >&2 && exec python "$@"
"""
UV_SYNC = r"""uv sync -q -p "$0" || { grep -sA2 '^name = "flockrun"' uv.lock | grep -qE '= "(\.\.|/|.:|file:)' &&
uv sync -q -p "$0" --frozen --no-install-package flockrun; }"""
UV_PIP = """uv venv -q --no-project -p "$0" &&
grep -vE '^flockrun *@ *file:|^([.][.]|/|file:).*/flockrun-[^/]*[.]whl' requirements.txt | uv pip install -q -r -"""
PROJECT_TABLE = re.compile(rb"^[^\w#\n]*\[\s*(project|tool\.uv\.workspace|dependency-groups)\s*\]", re.MULTILINE)

# With the id of the process, which differs after a fork, this identifies the program.
_PROGRAM = uuid.uuid4().hex

StoredFile = Mapping[str, Any]


class Reuse(Enum):
    """The set of jobs that a warm worker takes."""

    # Those of its executor, as in a process pool, until this program reloads an edited module.
    EXECUTOR = auto()
    # Those of its executor, until the file of an imported module changes.
    UNTIL_EDIT = auto()
    # Also those of later executors of this program with this value, unless such a file has changed.
    PROGRAM = auto()


class Setup(NamedTuple):
    """The worker that a call needs, as of its submit. The calls of a job have equal setups."""

    initializer: Pickled | None
    shares_globals: bool
    reloads: int


class Launcher:
    def __init__(
        self,
        client: AsyncClient,
        spec: SpecArgs,
        *,
        python: str | None,
        project: str | os.PathLike[str] | None,
        keep_warm: float,
        initializer: Callable[..., object] | None,
        initargs: Sequence[Any],
        max_calls: int | None,
        reuse: Reuse,
    ) -> None:
        self._client = client
        self._given_spec, self._spec = spec, spec.copy()
        self._cwd = self._spec.pop("cwd", None)
        if spec.get("sync"):
            project = "." if project is None else project
            if installed_program() is None:
                raise FlockworkError(
                    "sync needs the program flockwork, which comes with the wheel of flockrun for Linux\n"
                    'hint: without it, pass project=".", and return the content of the files from the calls'
                )
        if self._cwd is not None:
            if project is not None:
                raise ValueError("cwd cannot be used with project or sync: the calls start in a copy of the project")
            self._cwd = os.path.abspath(self._cwd) if system.IS_LINUX else os.fspath(self._cwd)
        self.project = None if project is None else Path(project).resolve()
        if self.project is not None and not self.project.is_dir():
            raise ValueError(f"project must be a directory, and {self.project} is none")
        self._initializer, self._initargs = initializer, initargs
        self._awaits_function_of_script = getattr(initializer, "__module__", None) == "__main__"
        self._reloads = Reloads()
        self._max_calls = max_calls
        # A worker looks for edited modules before each job that has another id than the last one, or none.
        self._id: str | None = None
        self._variables: dict[str, str] = {}
        # With `key`, equal calls of two programs must give equal jobs. So these jobs get new processes.
        # A cache key leaves out the two variables, but it would cover the id.
        own = uuid.uuid4().hex
        if not spec.get("key"):
            self._variables = {"FLOCKRUN_EXECUTOR": own}  # `flockwork ps` joins the jobs of a function by it
        is_warm = bool(keep_warm) and not spec.get("key") and not spec.get("sync")
        if is_warm:
            owner = f"{_PROGRAM}-{os.getpid()}" if reuse is Reuse.PROGRAM and not self.has_own_workers else own
            self._id = None if reuse is Reuse.UNTIL_EDIT or spec.get("cache") else own
            self._variables = {"FLOCKWORK_KEEP_WARM": f"{keep_warm}", "FLOCKRUN_EXECUTOR": owner}
        # A project and its environment are parts of the key. With `key`, the user says which calls are equal.
        self.compares_modules = bool(spec.get("cache")) and project is None and not spec.get("key")
        # As with loky, the calls of joblib get their own globals. So do those whose results other programs may reuse.
        is_repeatable = reuse is Reuse.PROGRAM or spec.get("cache") or spec.get("key")
        shares_globals = initializer is not None or not is_repeatable
        self._follows_edits = reuse is Reuse.UNTIL_EDIT or bool(spec.get("cache"))
        self._setup = Setup(self._pickle_initializer(self._initializer), shares_globals, 0)
        self._owns_workers = is_warm and (reuse is not Reuse.PROGRAM or self.has_own_workers)
        # The newest job of each kind of worker on each node.
        self._jobs_with_workers: dict[tuple[str, str | None], str] = {}
        self._python = None if python is None else os.fspath(python)
        if self._python and system.IS_LINUX and "/" in self._python and self.project is None and "image" not in spec:
            self._python = os.path.abspath(self._python)
        self._chooses_software = python is None and "image" not in spec
        self._new_shipment = Shipment(client, self._spec, self.project, self._chooses_software)
        # With `key`, the jobs of other systems stay equal to those of earlier versions as long as they work.
        ships_at_once = self._chooses_software and not system.IS_LINUX and not spec.get("key")
        self.shipment = self._new_shipment if self.project is not None or ships_at_once else None
        self._has_tried_shipment = False
        self._build = self.project and _build_command(self.project)
        self._nodes_without_python: set[str] = set()
        self._data_used_at = 0.0
        self._uploads: weakref.WeakKeyDictionary[Part, tuple[float, asyncio.Task[StoredFile]]]
        self._uploads = weakref.WeakKeyDictionary()

    def may_ship_instead(self, spec: SpecArgs) -> bool:
        """Whether this job relies on what its node has, and a job with a shipment could replace it."""
        return self._chooses_software and RUNTIME_FILE not in spec.get("files_in", {})

    async def ship(self, after_failure: bool = False) -> None:
        """Gives all later jobs a shipment, because no node can do without."""
        await self._new_shipment.store()
        if self.shipment is None and after_failure:
            # The failed job keeps its key, and its row in `flockwork ps`.
            if key := self._spec.get("key"):
                self._spec["key"] = f"{key}-sent"
            else:
                self._variables["FLOCKRUN_EXECUTOR"] += "-sent"
        self.shipment = self._new_shipment

    async def try_to_ship(self) -> bool:
        """Lets the nodes take part that lack the directory or the interpreter. Otherwise the others do all the work."""
        if self.shipment is None and not self._has_tried_shipment and not self._spec.get("key"):
            self._has_tried_shipment = True
            try:
                await self._new_shipment.store()
            except FlockworkError as error:
                logging.getLogger("flockrun").warning("flockrun: warning: only some nodes take part: %s", error)
            if self._new_shipment.is_complete:
                self.shipment = self._new_shipment
        return self.shipment is not None

    def avoid_node_of(self, job: AsyncJob) -> bool:
        """Keeps later jobs off a node that lacks Python or uv. Returns false if this job has found no better one."""
        node, spec = job._counted["node"], job._answer["spec"]
        if not self._chooses_software or "software" in spec or "key" in self._spec:
            return False
        self._nodes_without_python.add(node)
        return node not in spec.get("avoided_nodes", [])

    def replace_workers_of(self, job: AsyncJob) -> None:
        """Keeps later calls, also of other executors, out of a worker that may remember a wrong answer."""
        global _PROGRAM
        owner = job._answer["spec"].get("env", {}).get("FLOCKRUN_EXECUTOR")
        if "FLOCKWORK_KEEP_WARM" in self._variables and owner == self._variables["FLOCKRUN_EXECUTOR"]:
            _PROGRAM, self._variables["FLOCKRUN_EXECUTOR"] = uuid.uuid4().hex, uuid.uuid4().hex

    @property
    def has_own_workers(self) -> bool:
        """Whether the workers have state that belongs to this executor."""
        return self._initializer is not None or self._max_calls is not None

    @property
    def place_of_python(self) -> str:
        return f"at {self._python}" if self._python else "in its PATH"

    def setup_for(self, function: object) -> Setup:
        """Returns the setup of a call that is submitted now. Only one thread at a time may ask."""
        pickled, shares_globals, _ = self._setup
        is_first = self._awaits_function_of_script and getattr(function, "__module__", None) == "__main__"
        # If each call has its own worker, its initializer starts from the globals of that call.
        if self._initializer is not None and (is_first or self._max_calls == 1):
            initializer = with_globals_of(function, self._initializer) if is_first else self._initializer
            pickled, self._initializer = self._pickle_initializer(initializer), initializer
            self._awaits_function_of_script &= not is_first
        setup = Setup(pickled, shares_globals, 0 if self._follows_edits else self._reloads.count())
        if setup != self._setup:  # waiting calls share the memory of equal setups
            self._setup = setup
        return self._setup

    def _pickle_initializer(self, initializer: Callable[..., object] | None) -> Pickled | None:
        return None if initializer is None else pickles.dump((initializer, self._initargs, {}), CallPickler)

    def note_ended(self, job: AsyncJob, spec: SpecArgs) -> None:
        if self._owns_workers and job.attempts and not job._answer.get("reused_from"):
            self._jobs_with_workers[job._counted["node"], spec.get("env", {}).get("FLOCKRUN_PATH")] = job.id

    async def end_workers(self) -> None:
        """Waits until the workers have ended. On a node that is silent, they end after `keep_warm`."""
        ending = [self._client._request("DELETE", f"/v1/jobs/{id}/workers") for id in self._jobs_with_workers.values()]
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.gather(*ending, return_exceptions=True), END_TIMEOUT)

    async def store_inputs(self, reloads: int = 0, submitted_at: float = 0) -> None:
        """Stores the data and the shipment, unless the nodes still have them. So all calls see the same files."""
        if time.time() > self._data_used_at + STORED_FOR and self._given_spec.get("data"):
            await self._client._store_data(stored := self._given_spec.copy(), self.project)
            self._spec["files_in"], self._spec["data"] = stored["files_in"], stored["data"]
        self._data_used_at = time.time()
        if self.shipment is not None:
            await self.shipment.store(reloads, follows_edits=self._follows_edits, submitted_at=submitted_at)

    async def prepare(
        self, name: str, calls: Sequence[Pickled], seconds: float, setup: Setup, edits: Hashes | None = None
    ) -> tuple[list[str], SpecArgs]:
        """Stores the arguments. Returns the command and the spec of a job that begins calls for `seconds`."""
        pickled = [*calls, *([setup.initializer] if setup.initializer else [])]
        uploads = {part: self._upload(part) for call in pickled for part in pickles.parts_of(call)}
        # Other jobs may wait for the same upload.
        stored = {part: await asyncio.shield(upload) for part, upload in uploads.items()}
        names = {part: str(file["id"]) for part, file in stored.items()}
        inputs = {names[part]: file for part, file in stored.items()}
        batch: list[pickles.SentCall] | str = [pickles.with_names(call, names) for call in calls]
        if sum(map(pickles.inline_bytes, calls)) + 8 * len(calls) > MAX_STDIN_BYTES:
            inputs["calls"] = await self._client._store_leased(pickle.dumps(batch, protocol=4))
            batch = "calls"
        work, spec = self._describe(name, seconds)
        # `cache` and `key` compare these bytes with those of earlier versions.
        work |= {
            "batch": batch,
            "inputs": sorted(inputs),
            "initializer": setup.initializer and pickles.with_names(setup.initializer, names),
            "max_calls": self._max_calls,
            "executor": self._id and f"{self._id}-{setup.reloads}",
            "project_path": None if self.project is None else _search_path_in(self.project),
            "keeps_files": bool(spec.get("files_out") or spec.get("sync")),
        }
        if setup.shares_globals:
            work["shares_globals"] = True
        if edits:
            work["edited_modules"] = sorted(edits.items())  # only for the key
        spec["stdin"] = pickle.dumps(work, protocol=4)
        spec["env"] = {**self._variables, **spec.get("env", {})}
        files = {f"{INPUT_DIRECTORY}/{name}": file for name, file in inputs.items()}
        if self.shipment is not None:
            files |= self.shipment.files
            if self.shipment.software is not None:
                spec["software"] = self.shipment.software
            if self.shipment.secrets:
                spec["secrets"] = sorted({*spec.get("secrets", []), *self.shipment.secrets})
        # With `files_in`, even if empty, a spec has no `cwd`. So jobs with and without inputs can share a worker.
        if files or not spec.get("files_out"):
            spec["files_in"] = {**spec.get("files_in", {}), **files}
        return self._command(), spec

    def _describe(self, name: str, seconds: float) -> tuple[dict[str, Any], SpecArgs]:
        """Returns the fields of the work and of the spec that do not depend on the calls."""
        shares_paths = system.IS_LINUX and self.project is None
        cwd = os.getcwd() if shares_paths else None
        sys_path = [os.path.abspath(entry) for entry in sys.path] if shares_paths else []
        # No worker reads `calls`, but it is a part of the stored keys.
        work = {"calls": [], "seconds": seconds, "cwd": self._cwd, "submitter_cwd": cwd or "", "sys_path": sys_path}
        # The results are read at once, so the nodes need not keep these jobs for a week.
        # `Job::retention` of the nodes knows this value and the command, and keeps a failed job like any other.
        spec: SpecArgs = {"name": name, "ttl": "1day", **self._spec}
        if self.shipment is not None and self._chooses_software and system.IS_LINUX:
            # Nodes that have this interpreter then use it. uv looks only for one outside of a virtual environment.
            places = [*dict.fromkeys(map(os.path.dirname, [sys.executable, os.path.realpath(sys.executable)]))]
            spec.setdefault("submitter_env", {"PATH": ":".join(places + (os.get_exec_path() if cwd else []))})
        if avoided := sorted([*self._nodes_without_python] * FAILURES_AS_PROOF):
            spec["avoided_nodes"] = avoided  # type: ignore[typeddict-unknown-key]
        if directory := self._cwd or cwd:
            spec["env"] = {**spec.get("env", {}), "FLOCKRUN_PATH": ":".join([directory, *sys_path])}
        if cwd and not self._cwd:
            # A node that has another directory at this path removes it from FLOCKRUN_PATH.
            origin = {"directory": current_dir.directory_id(), "path": cwd}
            if self._chooses_software and self.shipment is None:
                origin["needed_for"] = "."
            spec["cwd_origin"] = origin  # type: ignore[typeddict-unknown-key]
        return work, spec

    def _command(self) -> list[str]:
        program = ["-m", "flockrun.worker"] if self.shipment is None else [RUNTIME_FILE]
        if self._python is not None:
            interpreter = [self._python]
        elif system.IS_LINUX and (self.shipment is None or self.shipment.software is not None):
            interpreter = [sys.executable]
        else:
            interpreter = ["sh", "-c", FROM_PROJECT % self._build if self._build else FIND_PYTHON, PYTHON_VERSION]
        return [*interpreter, *program, PYTHON_VERSION, "-"]

    def _upload(self, part: Part) -> asyncio.Task[StoredFile]:
        begun_at, upload = self._uploads.get(part, (0.0, None))
        has_failed = upload is not None and upload.done() and (upload.cancelled() or upload.exception() is not None)
        if upload is None or has_failed or time.time() > begun_at + STORED_FOR:
            upload = asyncio.create_task(self._client._store_leased(part.content))
            self._uploads[part] = time.time(), upload
        return upload


def _build_command(project: Path) -> str | None:
    settings = project / "pyproject.toml"
    if settings.is_file() and PROJECT_TABLE.search(settings.read_bytes()):  # it may have only the settings of tools
        return UV_SYNC
    return UV_PIP if (project / "requirements.txt").is_file() else None


def _search_path_in(project: Path) -> list[str]:
    """Returns the entries of `sys.path` that lie in the project, as relative paths."""
    entries = [Path(os.path.realpath(entry)) for entry in sys.path]
    inside = [entry.relative_to(project) for entry in entries if entry.is_relative_to(project)]
    return [entry.as_posix() for entry in inside if "site-packages" not in entry.parts]
