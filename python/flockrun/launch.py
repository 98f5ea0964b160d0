"""`Launcher` turns calls into the jobs of an `Executor`: it chooses the command, and stores the inputs.

All jobs of an executor differ only in their name, their standard input and their inputs below `.attempt/`. So a node
can give them to the same worker. The variable FLOCKRUN_EXECUTOR keeps the jobs of other executors out of it.

| the executor has | the node starts |
|---|---|
| `python` | that interpreter |
| a project with `pyproject.toml` or `requirements.txt` | the interpreter of an environment that uv builds |
| another project, or it does not run on Linux | `python3.X` or `python3` from the `PATH` |
| none of these | the interpreter with the path of this one |

A project travels with a zip file of this package and cloudpickle, so it need not depend on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import pickle
import sys
import time
import uuid
import weakref
import zipfile
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import cloudpickle

from . import current_dir, pickles, python_version, system
from .earlier_jobs import RUNTIME_FILE
from .local_modules import Hashes
from .pickles import Part, Pickled
from .reloads import Reloads
from .script import CallPickler, with_globals_of
from .types import SpecArgs
from .uv_commands import build_command
from .worker import INPUT_DIRECTORY, PYTHON_VERSION

if TYPE_CHECKING:
    from .client import AsyncClient, AsyncJob

# The calls of a job are its standard input, or else a stored file, because a spec may have at most 1 MiB.
MAX_STDIN_BYTES = 256 << 10
# Nodes keep an unused file for at least 12 hours. After this many seconds without a use, it is stored again.
STORED_FOR = 11 * 3600
# A node kills a worker that has not ended after 5 seconds.
END_TIMEOUT = 6

# The scripts get the version of Python as `$0`, and the arguments of the interpreter.
FIND_PYTHON = """\
for python in "python$0" python3; do command -v "$python" >/dev/null && exec "$python" "$@"; done
echo "node $FLOCKWORK_NODE has no python$0 in its PATH: install it, or use Executor(python=...)" >&2; exit 127"""
UV_FAILED = "uv cannot build the environment of the project"
WITH_UV = """\
command -v uv >/dev/null ||
    {{ echo "node $FLOCKWORK_NODE has no uv in its PATH: install it, or use Executor(python=...)" >&2; exit 127; }}
export VIRTUAL_ENV="$PWD/.venv" UV_PROJECT_ENVIRONMENT="$PWD/.venv"
{{ {build}; }} </dev/null >&2 || {{ echo "{failed}" >&2; exit 1; }}
PATH="$VIRTUAL_ENV/bin:$PATH" exec "$VIRTUAL_ENV/bin/python" "$@"
"""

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
        if self._cwd is not None:
            if project is not None:
                raise ValueError("cwd cannot be used with project: the calls start in a copy of the project")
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
        if keep_warm and not spec.get("key"):
            own = uuid.uuid4().hex
            owner = f"{_PROGRAM}-{os.getpid()}" if reuse is Reuse.PROGRAM and not self.has_own_workers else own
            self._id = None if reuse is Reuse.UNTIL_EDIT or spec.get("cache") else own
            self._variables = {"FLOCKWORK_KEEP_WARM": f"{keep_warm}", "FLOCKRUN_EXECUTOR": owner}
        # A project is a part of the key. With `key`, the user says which calls are equal.
        self.compares_modules = bool(spec.get("cache")) and project is None and not spec.get("key")
        # As with loky, the calls of joblib get their own globals. So do those whose results other programs may reuse.
        is_repeatable = reuse is Reuse.PROGRAM or spec.get("cache") or spec.get("key")
        shares_globals = initializer is not None or not is_repeatable
        self._setup = Setup(self._pickle_initializer(self._initializer), shares_globals, 0)
        self._owns_workers = bool(self._variables) and (reuse is not Reuse.PROGRAM or self.has_own_workers)
        # The newest job of each kind of worker on each node.
        self._jobs_with_workers: dict[tuple[str, str | None], str] = {}
        self._interpreter = self._choose_interpreter(python)
        self._project_files: dict[str, StoredFile] = {}
        self._project_used_at = 0.0
        self._uploads: weakref.WeakKeyDictionary[Part, tuple[float, asyncio.Task[StoredFile]]]
        self._uploads = weakref.WeakKeyDictionary()

    def _choose_interpreter(self, python: str | None) -> list[str]:
        if python is not None:
            python = os.fspath(python)
            is_local = system.IS_LINUX and "/" in python and self.project is None and "image" not in self._spec
            return [os.path.abspath(python) if is_local else python]
        if self.project is None and system.IS_LINUX:
            return [sys.executable]
        build = None if self.project is None else build_command(self.project)
        if system.IS_LINUX and "image" not in self._spec:
            # Nodes that have this interpreter then use it. uv looks only for one outside of a virtual environment.
            places = dict.fromkeys(map(os.path.dirname, [sys.executable, os.path.realpath(sys.executable)]))
            self._spec.setdefault("submitter_env", {"PATH": ":".join(places)})
        script = FIND_PYTHON if build is None else WITH_UV.format(build=build, failed=UV_FAILED)
        return ["sh", "-c", script, PYTHON_VERSION]

    @property
    def has_own_workers(self) -> bool:
        """Whether the workers have state that belongs to this executor."""
        return self._initializer is not None or self._max_calls is not None

    @property
    def place_of_python(self) -> str:
        return f"at {self._interpreter[0]}" if len(self._interpreter) == 1 else "in its PATH"

    def setup_for(self, function: object) -> Setup:
        """Returns the setup of a call that is submitted now. Only one thread at a time may ask."""
        pickled, shares_globals, _ = self._setup
        is_first = self._awaits_function_of_script and getattr(function, "__module__", None) == "__main__"
        # If each call has its own worker, its initializer starts from the globals of that call.
        if self._initializer is not None and (is_first or self._max_calls == 1):
            initializer = with_globals_of(function, self._initializer) if is_first else self._initializer
            pickled, self._initializer = self._pickle_initializer(initializer), initializer
            self._awaits_function_of_script &= not is_first
        setup = Setup(pickled, shares_globals, self._reloads.count() if self._id else 0)
        if setup != self._setup:  # waiting calls share the memory of equal setups
            self._setup = setup
        return self._setup

    def _pickle_initializer(self, initializer: Callable[..., object] | None) -> Pickled | None:
        return None if initializer is None else pickles.dump((initializer, self._initargs, {}), CallPickler)

    def note_ended(self, job: AsyncJob, spec: SpecArgs) -> None:
        if self._owns_workers and job.attempts and not job._answer.get("reused_from"):
            self._jobs_with_workers[job.attempts[-1]["node"], spec.get("env", {}).get("FLOCKRUN_PATH")] = job.id

    async def end_workers(self) -> None:
        """Waits until the workers have ended. On a node that is silent, they end after `keep_warm`."""
        ending = [self._client._request("DELETE", f"/v1/jobs/{id}/workers") for id in self._jobs_with_workers.values()]
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.gather(*ending, return_exceptions=True), END_TIMEOUT)

    async def store_project(self) -> None:
        """Stores the project and the data, unless the nodes still have them. So all calls see the same files."""
        is_due = time.time() > self._project_used_at + STORED_FOR
        if is_due and self._given_spec.get("data"):
            await self._client._store_data(stored := self._given_spec.copy(), self.project)
            self._spec["files_in"], self._spec["data"] = stored["files_in"], stored["data"]
        if is_due and self.project is not None:
            files = await self._client.store_project(self.project, without=other_inputs(self._spec))
            self._project_files = {"./": files, RUNTIME_FILE: await self._client.store(_runtime())}
        self._project_used_at = time.time()

    async def prepare(
        self, name: str, calls: Sequence[Pickled], seconds: float, setup: Setup, edits: Hashes | None = None
    ) -> tuple[list[str], SpecArgs]:
        """Stores what the calls need. Returns the command and the spec of a job that begins calls for `seconds`."""
        await self.store_project()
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
            "keeps_files": bool(spec.get("files_out")),
        }
        if setup.shares_globals:
            work["shares_globals"] = True
        if edits:
            work["edited_modules"] = sorted(edits.items())  # only for the key
        spec["stdin"] = pickle.dumps(work, protocol=4)
        spec["env"] = {**self._variables, **spec.get("env", {})}
        files = {f"{INPUT_DIRECTORY}/{name}": file for name, file in inputs.items()} | self._project_files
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
        if directory := self._cwd or cwd:
            spec["env"] = {**spec.get("env", {}), "FLOCKRUN_PATH": ":".join([directory, *sys_path])}
        if cwd and not self._cwd:
            # A node that has another directory at this path removes it from FLOCKRUN_PATH.
            origin = {"directory": current_dir.directory_id(), "path": cwd}
            spec["cwd_origin"] = origin  # type: ignore[typeddict-unknown-key]
        return work, spec

    def _command(self) -> list[str]:
        program = ["-m", "flockrun.worker"] if self.project is None else [RUNTIME_FILE]
        return [*self._interpreter, *program, PYTHON_VERSION, "-"]

    def _upload(self, part: Part) -> asyncio.Task[StoredFile]:
        begun_at, upload = self._uploads.get(part, (0.0, None))
        has_failed = upload is not None and upload.done() and (upload.cancelled() or upload.exception() is not None)
        if upload is None or has_failed or time.time() > begun_at + STORED_FOR:
            upload = asyncio.create_task(self._client._store_leased(part.content))
            self._uploads[part] = time.time(), upload
        return upload


def other_inputs(spec: SpecArgs) -> list[str]:
    """Returns the paths in a job that its project must leave free."""
    return [RUNTIME_FILE, INPUT_DIRECTORY, *spec.get("files_in", {}), *map(os.fspath, spec.get("data", []))]


def _search_path_in(project: Path) -> list[str]:
    """Returns the entries of `sys.path` that lie in the project, as relative paths."""
    entries = [Path(os.path.realpath(entry)) for entry in sys.path]
    inside = [entry.relative_to(project) for entry in entries if entry.is_relative_to(project)]
    return [entry.as_posix() for entry in inside if "site-packages" not in entry.parts]


def _runtime() -> bytes:
    """Returns a zip file that Python runs as a worker. Equal packages give equal bytes."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        main = Path(python_version.__file__).read_text()
        main += "exit_unless_python_is(sys.argv[1])\nfrom flockrun.worker import main\nsys.exit(main(sys.argv[2]))\n"
        archive.writestr(zipfile.ZipInfo("__main__.py"), main)
        for package in [Path(__file__).parent, Path(cloudpickle.__file__).parent]:
            for source in sorted([*package.rglob("*.py"), *package.glob("*.toml")]):
                archive.writestr(zipfile.ZipInfo(source.relative_to(package.parent).as_posix()), source.read_bytes())
    return content.getvalue()
