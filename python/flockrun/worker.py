"""Runs the calls of jobs. `Executor` starts it on a node: `python -m flockrun.worker VERSION FILE`.

- VERSION is the Python version of the caller. With another one, the worker runs nothing and returns its own version.
- FILE has the work of the job; `-` is standard input. The result of the job is a `journal`.
- Calls and outcomes are pickled one by one. So a value that cannot be read affects only its own call.
- FLOCKRUN_PATH lists the directories of the caller. The node removes those that the jobs of other people could fill.
- If its node allows it, the process then takes further jobs (`warm`).
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from .python_version import PYTHON_VERSION as PYTHON_VERSION
from .python_version import exit_unless_python_is

if __name__ == "__main__":
    exit_unless_python_is(sys.argv[1])

import cloudpickle

from . import inside, journal, pickles, written_files
from .journal import Kind
from .local_modules import ImportedModules
from .lookups import MAX_LOOKUPS, Watcher
from .script import Script
from .warm import Channel, LoadedModules
from .written_files import SIDE_FILE, WrittenFiles

# The node gives the files below this directory to one job, and keeps all others for the next jobs of the worker.
INPUT_DIRECTORY = ".attempt"
# The local modules of the caller, if they have travelled.
MODULES_FILE = ".flockrun-modules.zip"
# Begins the lines of a traceback in the output. The executor does not print them, because it raises the exception.
LOG_ONLY = "flockrun| "
# A job with larger outcomes begins no further call.
MAX_JOURNAL_BYTES = 64 << 20
# The exit code of a job whose files are not where its caller expects them.
STRANDED_EXIT_CODE = 125
MAX_NAMED_FILES = 10

Work = dict[str, Any]
R = TypeVar("R")


def main(path: str) -> int:
    work = _read_work(0 if path == "-" else path)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # the caller shows each line while the call runs
    channel = Channel.open()
    worker = Worker(Script() if work.get("shares_globals") else None, is_warm=channel is not None)
    modules = LoadedModules(worker.own_directory)
    inputs = [_open_and_remove(os.path.join(INPUT_DIRECTORY, name)) for name in work["inputs"]]
    while True:
        modules.begin_job()
        code = worker.serve(work, dict(zip(work["inputs"], inputs, strict=True)))
        if channel is None or worker.is_used_up:
            return code
        modules.end_job()
        if worker.has_written:
            written_files.report_to_node()
        if not channel.end_job(code) or (received := channel.next_job()) is None:
            return code
        inputs, executor, work = received, work["executor"], _read_work(0)
        # The calls of one executor keep their modules, as in a process pool. A reload gives it another id.
        if executor is None or executor != work["executor"]:
            if modules.have_changed():
                return 0
            importlib.invalidate_caches()
        if not channel.accept_job():
            return 0


class Worker:
    """The state that stays between the jobs of this process."""

    def __init__(self, script: Script | None, is_warm: bool) -> None:
        self._script = script
        self._is_warm = is_warm
        self.own_directory = os.getcwd()
        self.is_used_up = False
        self._pid = os.getpid()
        self._calls = 0
        # A descriptor, because a call may rename the directory.
        self._directory_of_initializer: int | None = None
        self._written: WrittenFiles | None = None
        self._watcher: Watcher | None = None
        self._files_of_initializer: set[str] = set()
        self.has_written = False
        self._modules = ImportedModules()
        self._job_began_at_ns = 0

    def serve(self, work: Work, files: Mapping[str, int]) -> int:
        """Runs the calls of a job. A failed call makes the job fail, so that `retries` works."""
        self._job_began_at_ns = time.time_ns()
        self._enter_directory(work)
        records = journal.Writer(os.environ["FLOCKWORK_RESULT_FILE"])
        try:
            if work["initializer"] is not None and self._calls == 0:
                before = os.stat(".")
                succeeded, outcome = self._watched(run, work["initializer"], files, self._script, False)
                if not succeeded:
                    records.add(Kind.INITIALIZER_RAISED, outcome)
                    self.is_used_up = True
                    return 1
                if not os.path.samestat(before, os.stat(".")):
                    self._directory_of_initializer = os.open(".", getattr(os, "O_PATH", os.O_RDONLY))
                if self._written:
                    self._files_of_initializer = self._written.find()
                if self._script:
                    self._script.note_initialized()
            return self._run_calls(work, files, records)
        finally:
            records.close()
            for file in files.values():
                os.close(file)

    def _run_calls(self, work: Work, files: Mapping[str, int], records: journal.Writer) -> int:
        calls = work["batch"]
        if isinstance(calls, str):
            with open(files[calls], "rb", closefd=False) as file:
                calls = pickle.load(file)
        records.add(Kind.BEGUN)
        started = time.monotonic()
        if self._calls == 0:
            self._watched(_import_modules_of, calls[0], self._script)
        begun, code = time.monotonic(), 0
        lookups, reported = self._watcher.lookups if self._watcher else [], 0
        for inside.current_call, call in enumerate(calls):
            succeeded, outcome = self._watched(run, call, files, self._script)
            if os.getpid() != self._pid:
                os._exit(0)  # the call has forked, and its child has returned too
            if new := lookups[reported:]:
                records.add(Kind.BEGUN, pickle.dumps(new))
                reported += len(new)
            records.add(Kind.RETURNED if succeeded else Kind.RAISED, outcome)
            code |= not succeeded
            self._calls += 1
            self.is_used_up = self._calls == work["max_calls"] or reported > MAX_LOOKUPS
            if self.is_used_up or time.monotonic() - begun > work["seconds"] or records.size > MAX_JOURNAL_BYTES:
                break
        seconds = begun - started, time.monotonic() - begun
        stranded, written = self._find_files(work)
        ignored_globals = sorted(self._script.ignored_globals) if self._script else []
        # The jobs with `cache` are among those without the id of an executor.
        may_be_cached = work["executor"] is None and work["project_path"] is None
        modules = self._modules.hashes(self._job_began_at_ns) if may_be_cached else None
        reports = (*seconds, written), ignored_globals, (stranded, modules)
        records.add(Kind.ENDED, b"".join(map(pickle.dumps, reports)))
        if stranded:
            self.is_used_up = True  # the node gives out the files only after the end of the worker
            return STRANDED_EXIT_CODE
        return code

    def _watched(self, function: Callable[..., R], *args: Any) -> R:
        """Runs code of the user, whose lookups count unlike those of the worker."""
        if self._watcher is None:
            return function(*args)
        self._watcher.is_active = True
        try:
            return function(*args)
        finally:
            self._watcher.is_active = False

    def _find_files(self, work: Work) -> tuple[list[str], list[str]]:
        """Returns some results that belong into the directory of the caller, and some of the worker's first files."""
        if self._written is None:
            return [], []
        replaces_directory = work["submitter_cwd"] and self._written.began_empty
        if self.has_written and not replaces_directory:
            return [], []
        found = self._written.find()
        results = [path for path in found - self._files_of_initializer if not SIDE_FILE.search(path)]
        first = [] if self.has_written else sorted(found)
        self.has_written |= bool(found)
        return sorted(results)[:MAX_NAMED_FILES] if replaces_directory else [], first[:MAX_NAMED_FILES]

    def _enter_directory(self, work: Work) -> None:
        """Changes to the directory of the calls, whatever an earlier call has done."""
        os.chdir(self.own_directory)
        is_shared = _enter_directory_of_caller(work)
        if self._directory_of_initializer is not None:
            os.chdir(self._directory_of_initializer)
        if self._calls == 0:
            first = [os.getcwd(), *map(os.path.abspath, work["project_path"] or [])]
            modules = os.path.join(self.own_directory, MODULES_FILE)
            sent = [modules] if os.path.exists(modules) else []
            # The originals come first where the node has them, because their other files lie beside them.
            sys.path[:] = dict.fromkeys([*first, *sys.path, *sent] if is_shared else [*first, *sent, *sys.path])
            if not is_shared and work["project_path"] is None:
                has_inputs = not written_files.OWN_NAMES.issuperset(os.listdir(self.own_directory))
                self._watcher = Watcher(self.own_directory, modules, work["submitter_cwd"], has_inputs)
        if is_shared or work["keeps_files"]:
            self._written = None
            return
        written_files.separate_temporary_files(self.own_directory)
        if self._written is None:
            # Any other process may be in a container, and its directory may be `/`.
            is_recursive = self._is_warm or work["project_path"] is not None
            self._written = WrittenFiles(self.own_directory, is_recursive)


def _read_work(source: int | str) -> Work:
    with open(source, "rb", closefd=source != 0) as file:
        work: Work = pickle.load(file)
        return work


def _open_and_remove(path: str) -> int:
    file = os.open(path, os.O_RDONLY)
    with contextlib.suppress(OSError):  # in a container, the directory belongs to another user
        os.remove(path)
    return file


def _enter_directory_of_caller(work: Work) -> bool:
    """Also extends `sys.path`. Returns false if the calls stay in the directory of their job."""
    sys.path += [entry for entry in work["sys_path"] if entry not in sys.path and is_safe(entry)]
    directory = work["cwd"] or work["submitter_cwd"]
    with contextlib.suppress(OSError):
        if directory and is_safe(directory):
            os.chdir(directory)
            return True
    if work["cwd"]:
        sys.exit(f"the directory {work['cwd']} does not exist here, or jobs of other people can change it")
    return False


def is_safe(directory: str) -> bool:
    """Whether the node has left a directory in FLOCKRUN_PATH. The name of a directory may contain colons."""
    return f":{directory}:" in f":{os.environ.get('FLOCKRUN_PATH', '')}:"


def _import_modules_of(call: pickles.SentCall, script: Script | None) -> None:
    """Imports may take longer than the calls, so they are measured apart."""
    if isinstance(call, bytes):
        with contextlib.suppress(BaseException):  # the call itself reports this
            (script.load if script else pickles.load)(call, {})


def run(
    call: pickles.SentCall, files: Mapping[str, int], script: Script | None = None, keeps_value: bool = True
) -> tuple[bool, bytes]:
    """Returns whether a call succeeded, and its pickled result or exception."""
    load, dumps = (script.load, script.dumps) if script else (pickles.load, cloudpickle.dumps)
    try:
        function, args, kwargs = load(call, files)
        value = function(*args, **kwargs)
        return True, dumps(value if keeps_value else None)
    except BaseException as error:
        text = traceback.format_exc()
        with contextlib.suppress(OSError, ValueError):  # the call may have closed the stream
            print("".join(f"{LOG_ONLY}{line}\n" for line in text.splitlines()), end="", file=sys.stderr)
        try:
            pickled = dumps((error.with_traceback(None), text))
            pickle.loads(pickled)  # some exceptions can only be written
            return False, pickled
        except Exception:
            return False, pickle.dumps((RuntimeError(f"{type(error).__name__}: {error}"), text))


if __name__ == "__main__":
    sys.exit(main(sys.argv[2]))
