"""An executor like those of the standard library, which runs functions as jobs of a cluster.

- A job takes longer than many calls. So a job makes several short calls, one after the other. The executor measures how
  long a call takes, and gives each job about `bundle_seconds` of work.
- If a job ends early, only its running call fails. The calls before it keep their outcomes, and those after it wait
  again.
- Few jobs exist at a time: two for each slot of the cluster. All other calls wait here and can be cancelled.
- If a node is lost, its jobs run again elsewhere. So a call may run more than once.
- If the network is lost, the futures wait until it is back. The exit of Python, and a `with` block that an exception
  has left, wait only for a minute.
- `launch` builds the jobs, and `worker` runs them.
"""

from __future__ import annotations

import asyncio
import atexit
import base64
import concurrent.futures
import contextlib
import contextvars
import functools
import inspect
import io
import itertools
import math
import os
import pickle
import sys
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from concurrent.futures import Executor as StandardExecutor
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from . import local_modules, lookups, pickles
from .background import event_loop, in_thread, run
from .call_output import CallOutput
from .call_text import call_text
from .earlier_jobs import EarlierJobs
from .errors import ClusterUnreachable, FlockworkError, JobFailed, VersionMismatch
from .journal import MAGIC, Journal
from .launch import Launcher, Reuse, Setup
from .progress_bar import ProgressBar, in_notebook
from .script import CallPickler, sent_classes
from .shipment import other_inputs
from .types import SpecArgs, check_keywords
from .worker import PYTHON_VERSION
from .written_files import SIDE_FILE

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .client import AsyncJob, Client

P = ParamSpec("P")
R = TypeVar("R")

MAX_JOBS = 256
# A job gets no further call that would add bytes or parts beyond these numbers.
MAX_BUNDLE_BYTES = 16 << 20
MAX_BUNDLE_PARTS = 64
# How long the number of slots in the cluster is used until it is read again, in seconds.
SLOTS_VALID_FOR = 10
MAX_KEEP_WARM = 3600
# If earlier calls have used more than this share of the time limit of a job, its last call gets a job of its own.
MAX_LOST_SHARE = 0.05
# The kinds of the notes with which a node says what it has done with the files of a job.
FILE_NOTES = "kept_files", "stranded_files", "deleted_files"
# How long a job stays whose files are on its node, in place of one day.
TTL_WITH_FILES = "7days"
# How long Ctrl-C waits until the nodes have accepted the cancels, in seconds.
CANCEL_TIMEOUT = 5
# How often a program that wants to end looks for an outage, in seconds.
OUTAGE_CHECK_INTERVAL = 0.2
# The output of a longer job appears while it runs, in seconds.
FOLLOW_AFTER = 1
# The exit codes of a shell for a program that cannot be executed or found.
CANNOT_START = 126, 127


@dataclass
class Call:
    """A call whose result is missing."""

    name: str
    pickled: pickles.Pickled
    setup: Setup
    text: str
    submitted_at: float = field(default_factory=time.monotonic)
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    future: Future[Any] = field(default_factory=Future)
    needs_own_job: bool = False


@dataclass
class Bundle:
    """The calls of one job."""

    calls: list[Call]
    submit: asyncio.Task[AsyncJob] | None = None
    is_interrupted: bool = False
    # The current directory at the time of the submit.
    directory: str = ""


class RemoteTraceback(Exception):
    """The traceback of an exception on its node, as text."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


class Executor(StandardExecutor):
    """Runs functions on a cluster. Arguments and results are pickled.

    - `max_workers` is the highest number of jobs at a time. By default, it depends on the size of the cluster. It can
      also be the first argument, in place of the client.
    - `initializer`, `initargs` and `max_tasks_per_child` work as in `ProcessPoolExecutor`. `mp_context` has no effect.
    - `project` is a directory that is sent to the nodes, and the calls run in a copy of it. With `sync`, it is the
      current directory by default, and the files that a call writes there have returned when its future is done.
    - `python` is the interpreter on the nodes, in place of this program's environment. It needs the same version as the
      one here, and this package unless there is a project.
    - `keep_warm` is for how many seconds a worker waits for further calls of this executor. With 0 or `key`,
      each job starts a new process.
    - `bundle_seconds` is how much work a job gets if calls are shorter than that. With 0, each call has a job of its
      own.
    - `progress` says whether `map` shows a progress bar. By default, it does in notebooks.
    - `spec` is for each job. With `retries` or `sync`, each call gets a job of its own, and so fails alone.
    """

    _pickler_type: Any = CallPickler
    _reuse = Reuse.EXECUTOR

    def __init__(
        self,
        client: Client | int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        bundle_seconds: float = 0.5,
        keep_warm: float = 60,
        max_tasks_per_child: int | None = None,
        max_workers: int | None = None,
        project: str | os.PathLike[str] | None = None,
        python: str | None = None,
        progress: bool | None = None,
        **spec: Unpack[SpecArgs],
    ) -> None:
        # A node imports this module for `@job`, and may lack the libraries of the client.
        from .client import Client

        check_keywords("Executor", spec, EXECUTOR_KEYWORDS)
        if isinstance(client, int):
            if max_workers is not None:
                raise TypeError("max_workers was given twice")
            client, max_workers = None, client
        if client is not None and not isinstance(client, Client):
            raise TypeError(f"the first argument must be a flockrun.Client or the number of workers, not {client!r}")
        _check_options(initializer, keep_warm, max_tasks_per_child, max_workers)
        if hooks := spec.keys() & {"on_failure", "on_end"}:
            raise TypeError(f"{min(hooks)} is for whole jobs, and calls share their jobs: use Future.add_done_callback")
        if "nodes" in spec:
            raise TypeError("nodes is for commands, and a call runs on one node: use Client.submit")
        self._client = (client or Client())._async
        self._earlier_jobs = EarlierJobs(self._client)
        self._launcher = Launcher(
            self._client,
            spec,
            python=python,
            project=project,
            keep_warm=keep_warm,
            initializer=initializer,
            initargs=tuple(initargs),
            max_calls=max_tasks_per_child,
            reuse=self._reuse,
        )
        run(self._client._connect(None))  # at the exit of Python it would be too late
        run(self._launcher.store_inputs())
        self._bundle_seconds = bundle_seconds
        shares_jobs = bundle_seconds and not spec.get("retries") and not spec.get("sync")
        self._max_calls_of_job = (max_tasks_per_child or sys.maxsize) if shares_jobs else 1
        self._max_workers = max_workers
        self._progress = in_notebook() if progress is None else progress
        self._waiting: deque[Call] = deque()
        self._jobs: dict[asyncio.Task[None], Bundle] = {}
        self._seconds_per_call: float | None = None
        self._measured_names: set[str] = set()
        self._job_seconds = bundle_seconds
        # An outcome may name a class that the program has dropped or defined again.
        self._classes: set[type] = set()
        self._slots, self._slots_read_at = 0, -math.inf
        self._has_own_ttl = "ttl" in spec
        self._has_warned_of_files = False
        self._ignored_globals: set[str] = set()
        self._broken: Exception | None = None
        self._lock = threading.Lock()  # so that no call is added after the shutdown
        self._is_shut_down = False
        self._has_news = asyncio.Event()
        self._dispatcher: Future[None] | None = None

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        pickled = pickles.dump((fn, args, kwargs), self._pickler_type)
        name = getattr(fn, "__name__", type(fn).__name__)
        text = call_text(name, args, kwargs) if args or kwargs else ""
        with self._lock:
            if self._broken is not None:
                raise self._broken.with_traceback(None)
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            call = Call(name, pickled, self._launcher.setup_for(fn), text)
            self._classes.update(sent_classes())
            self._waiting.append(call)
            # If other calls wait, the dispatcher is awake, or the end of a job wakes it.
            is_first = len(self._waiting) <= 1
            if self._dispatcher is None:
                self._dispatcher = asyncio.run_coroutine_threadsafe(self._dispatch(), event_loop())
                # As with other executors, Python ends when all calls have ended.
                atexit.register(self._handle_exit)
                self._dispatcher.add_done_callback(lambda _: atexit.unregister(self._handle_exit))
        if is_first:
            self._wake()
        return call.future

    def map(
        self,
        fn: Callable[..., R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 0,
        buffersize: int | None = None,
    ) -> Iterator[R]:
        """Returns the results in the order of the arguments. `chunksize` has no effect. Ctrl-C cancels the calls.

        With `buffersize`, at most so many calls wait for the reader of the results, so the arguments may be endless.
        """
        if buffersize is not None and not isinstance(buffersize, int):
            raise TypeError("buffersize must be an integer or None")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        if chunksize < 0:
            raise ValueError("chunksize must not be negative")
        deadline = None if timeout is None else time.monotonic() + timeout
        futures: deque[Future[R]] = deque()
        calls = (self.submit(fn, *args) for args in zip(*iterables, strict=False))
        try:
            futures.extend(itertools.islice(calls, buffersize))
        except KeyboardInterrupt:
            self._interrupt(futures)
            raise
        return self._results(
            futures, calls, deadline, ProgressBar(futures) if self._progress and not buffersize else None
        )

    def _results(
        self, futures: deque[Future[R]], later: Iterator[Future[R]], deadline: float | None, bar: ProgressBar | None
    ) -> Iterator[R]:
        """Returns the results in their order. After an error, cancels the calls that still wait."""
        try:
            while futures:
                left = None if deadline is None else deadline - time.monotonic()
                result = [futures[0].result(left)]
                futures.popleft()
                futures.extend(itertools.islice(later, 1))
                yield result.pop()  # no reference to the result stays here
            if bar is not None:
                bar.wait()
        except KeyboardInterrupt:
            self._interrupt(futures)
            raise
        finally:
            for future in futures:
                future.cancel()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._is_shut_down = True
        if cancel_futures:
            for call in self._waiting.copy():
                call.future.cancel()
        if self._dispatcher is not None:
            self._wake()
            try:
                if wait:
                    self._dispatcher.result()
            except KeyboardInterrupt:
                self._abort()
                raise

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.shutdown()
        elif issubclass(kind, KeyboardInterrupt):
            self._abort()
        else:
            self._wait_while_online()

    def _handle_exit(self) -> None:
        # In an interactive session, the last exception may be an old one.
        if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt) and not hasattr(sys, "ps1"):
            self._abort()
        else:
            self._wait_while_online()

    def _wait_while_online(self) -> None:
        """Shuts down, and waits for the calls until an outage is overdue. Running calls keep their futures."""
        begun = time.monotonic()
        self.shutdown(wait=False)
        if self._dispatcher is None:
            return
        try:
            while concurrent.futures.wait([self._dispatcher], OUTAGE_CHECK_INTERVAL).not_done:
                if self._client._outage.is_overdue(since=begun):
                    self.shutdown(wait=False, cancel_futures=True)
                    atexit.unregister(self._handle_exit)
                    self._client._notices.handle_giving_up()
                    return
        except KeyboardInterrupt:
            self._abort()
            raise
        self._dispatcher.result()

    def _abort(self) -> None:
        """Shuts down, and cancels all calls."""
        self.shutdown(wait=False, cancel_futures=True)
        run(self._cancel_running(None))

    def _interrupt(self, futures: Collection[Future[Any]]) -> None:
        """Cancels calls, also running ones."""
        run(self._cancel_running({future for future in futures if not future.cancel()}))

    async def _cancel_running(self, futures: set[Future[Any]] | None) -> None:
        """Cancels the jobs of these calls, or of all. Other calls of these jobs wait again."""

        def cancel(calls: Iterable[Call]) -> bool:
            running = (call.future for call in calls if call.future.running())
            meant = [future for future in running if futures is None or future in futures]
            for future in meant:
                future.set_exception(CancelledError())
            return bool(meant)

        cancel(self._waiting.copy())
        affected = [(task, bundle) for task, bundle in self._jobs.items() if cancel(bundle.calls)]
        for _, bundle in affected:
            bundle.is_interrupted = True
        await asyncio.gather(*(_cancel_job(task, bundle) for task, bundle in affected))

    def _wake(self) -> None:
        event_loop().call_soon_threadsafe(self._has_news.set)

    async def _dispatch(self) -> None:
        """Starts jobs until the shutdown. Then waits for the last calls."""
        # `submit` adds no call after the shutdown, so the flag must be read first.
        while not self._is_shut_down or self._waiting or self._jobs:
            self._has_news.clear()
            try:
                if self._broken is not None:
                    raise self._broken.with_traceback(None)
                max_jobs = await self._max_jobs() if self._waiting else 0
            except Exception as error:
                max_jobs = 0
                while self._waiting:
                    _fail(self._waiting.popleft().future, error)
            while self._waiting and len(self._jobs) < max_jobs:
                self._start_job(max_jobs - len(self._jobs))
            if not self._is_shut_down or self._waiting or self._jobs:
                await self._has_news.wait()
        await self._launcher.end_workers()

    def _start_job(self, free_jobs: int) -> None:
        if calls := self._next_calls(free_jobs):
            bundle = Bundle(calls)
            job = asyncio.create_task(self._run(bundle))
            self._jobs[job] = bundle
            job.add_done_callback(self._handle_end)

    def _handle_end(self, job: asyncio.Task[None]) -> None:
        """Lets the calls wait again that the job did not reach."""
        self._waiting.extendleft(call for call in reversed(self._jobs.pop(job).calls) if not call.future.done())
        self._has_news.set()

    async def _max_jobs(self) -> int:
        if self._max_workers is not None:
            return self._max_workers
        if time.monotonic() > self._slots_read_at + SLOTS_VALID_FOR:
            try:
                nodes = await self._client.nodes()
                self._slots = sum(node["slots"]["total"] for node in nodes if node["state"] == "alive")
            except ClusterUnreachable:
                # The jobs wait for the end of an outage, because Ctrl-C can cancel them.
                if not self._client._is_in_use:
                    raise
            self._slots_read_at = time.monotonic()
        # The first jobs have one call each, because the executor has measured nothing yet. So few of them are better.
        jobs_per_slot = 1 if self._seconds_per_call is None else 2
        return max(1, min(jobs_per_slot * self._slots, MAX_JOBS))

    def _next_calls(self, free_jobs: int) -> list[Call]:
        """Takes the calls for one job. All free jobs together get all waiting calls, if these are short."""
        count = 1
        if self._seconds_per_call is not None:
            fitting = int(self._job_seconds / self._seconds_per_call)
            count = max(1, min(math.ceil(len(self._waiting) / free_jobs), fitting, self._max_calls_of_job))
        calls: list[Call] = []
        parts: set[pickles.Part] = set()
        size = 0
        while self._waiting and len(calls) < count:
            call = self._waiting[0]
            new_parts = set(pickles.parts_of(call.pickled)) - parts
            # The first call always fits, so that further calls can share its large arguments.
            new_size = pickles.inline_bytes(call.pickled) + sum(len(part.content) for part in new_parts) * bool(calls)
            is_full = size + new_size > MAX_BUNDLE_BYTES or len(parts) + len(new_parts) > MAX_BUNDLE_PARTS
            # A call in a job cannot be cancelled, and a new function may take long.
            is_full |= call.name not in self._measured_names
            if calls and (is_full or call.needs_own_job or calls[0].needs_own_job or call.setup != calls[0].setup):
                break
            if _begin(self._waiting.popleft().future):
                calls.append(call)
                parts |= new_parts
                size += new_size
        return calls

    async def _run(self, bundle: Bundle) -> None:
        """Makes calls in one job."""
        self._client._outlast_outages()
        try:
            edits: local_modules.Hashes = {}
            while ended := await self._run_job(bundle, edits):
                job, journal = ended
                if self._launcher.compares_modules and job._answer.get("reused_from"):
                    newer = edits | await in_thread(local_modules.edited, journal.module_hashes)
                    if newer != edits:
                        edits = newer
                        continue
                if self._launcher.shipment is not None:
                    await self._launcher.shipment.return_files(job)
                await self._conclude(bundle, job, journal)
                return
        except Exception as error:
            for call in bundle.calls:
                _fail(call.future, error)

    async def _run_job(self, bundle: Bundle, edits: local_modules.Hashes) -> tuple[AsyncJob, Journal] | None:
        """Returns the ended job, or `None` if the calls are interrupted or need another job."""
        launcher, first = self._launcher, bundle.calls[0]
        calls = [call.pickled for call in bundle.calls]
        await launcher.store_inputs(first.setup.reloads, bundle.calls[-1].submitted_at)
        command, spec = await launcher.prepare(first.name, calls, 2 * self._job_seconds, first.setup, edits)
        bundle.directory = "" if launcher.project else os.getcwd()
        cached = await self._earlier_jobs.cached(spec)
        if bundle.is_interrupted:
            return None
        bundle.submit = asyncio.create_task(self._earlier_jobs.submit(command, spec, cached))
        may_ship = launcher.may_ship_instead(spec)
        try:
            job = await bundle.submit
        except FlockworkError as error:
            # The nodes lack the directory. The other conflict is a key that another job has.
            if not (may_ship and error.status == 409 and (error._field or not spec.get("key"))):
                raise
            await launcher.ship()
            return None
        with contextlib.closing(CallOutput(job, first.context)) as output:
            if not await self._wait_for(job, output, may_ship):
                return None
            launcher.note_ended(job, spec)
            content = await _result_of(job)
            has_no_worker = not content.startswith(MAGIC) and job.state != "cancelled"
            lacks_python = has_no_worker and bool(content or job.exit_code in CANNOT_START)
            # Python exits with 1 if it lacks this package.
            if may_ship and (lacks_python or has_no_worker and job.exit_code == 1):
                await launcher.ship(after_failure=True)
                return None
            if lacks_python and launcher.avoid_node_of(job):
                return None
            await output.finish()
        if content and not content.startswith(MAGIC):
            raise self._version_mismatch(job, content)
        return job, Journal(content)

    async def _wait_for(self, job: AsyncJob, output: CallOutput, may_ship: bool) -> bool:
        """Returns false if the job was withdrawn, because it waited for the few nodes that need no shipment."""
        from .client import LONG_POLL

        timeout = FOLLOW_AFTER
        while True:
            with contextlib.suppress(TimeoutError):
                await job.wait(timeout)
            timeout = min(2 * timeout, LONG_POLL)
            has_moved = may_ship and any(attempt.get("cause") == "not_started" for attempt in job.attempts)
            if has_moved and job.state != "failed" and await self._launcher.try_to_ship() and job.state == "pending":
                if (await self._client.job(job.id)).state == "pending":  # the upload may have taken long
                    await job.cancel("its calls get another job, which brings their environment")
                    return False
            if job.state not in ("pending", "running"):
                return True
            output.follow()

    def _version_mismatch(self, job: AsyncJob, content: bytes) -> VersionMismatch:
        """Explains the result of a worker that has written its version of Python instead of a journal."""
        version, *_ = pickle.loads(content)
        node = job._counted["node_name"]
        if version == PYTHON_VERSION:
            return VersionMismatch(f"flockrun on node {node} is too old: run `pip install --upgrade flockrun` there")
        place = self._launcher.place_of_python
        return VersionMismatch(f"node {node} has Python {version} {place}, and this is {PYTHON_VERSION}")

    async def _conclude(self, bundle: Bundle, job: AsyncJob, journal: Journal) -> None:
        """Gives the calls of an ended job their outcomes."""
        if journal.initializer_error is not None:
            from concurrent.futures.process import BrokenProcessPool

            cause = self._exception_in(journal.initializer_error)
            broken = BrokenProcessPool(f"the initializer of job {job.id[:12]} raised {cause!r}")
            broken.__cause__ = cause
            with self._lock:
                self._broken = broken
            raise broken
        if journal.summary is not None:
            self._seconds_per_call = max(journal.summary.call_seconds / len(journal.outcomes), 1e-6)
            self._measured_names.update(call.name for call in bundle.calls)
            # If a function imports large modules, its jobs get as much work as the imports take.
            self._job_seconds = max(self._bundle_seconds, journal.summary.import_seconds)
            if journal.summary.written_files and not journal.stranded_files and not job._answer.get("reused_from"):
                await self._handle_files(job, journal.summary.written_files)
            self._warn_of_globals(journal.ignored_globals)
        # If the worker has outlived a kill, the victim was a subprocess of one of its calls.
        has_lost_process = journal.summary is not None and job._counted.get("cause") == "out_of_memory"
        missed = await in_thread(lookups.first_missed, journal.lookups, bundle.directory) if journal.lookups else None
        if missed:
            self._launcher.replace_workers_of(job)
        for index, (call, (succeeded, pickled)) in enumerate(zip(bundle.calls, journal.outcomes, strict=False)):
            if succeeded and (job.incomplete or has_lost_process):
                _fail(call.future, JobFailed(job))
            elif succeeded and journal.stranded_files:
                _fail(call.future, _failure_for_files(job, journal.stranded_files))
            elif missed and index >= missed[0]:
                _fail(call.future, _failure_for_lookup(job, missed[1], call))
            else:
                self._settle(call, succeeded, pickled)
        rest = bundle.calls[len(journal.outcomes) :]
        if journal.summary is not None or bundle.is_interrupted or not rest:
            return
        if journal.outcomes and journal.seconds > MAX_LOST_SHARE * _seconds_until_timeout(job):
            rest[0].needs_own_job = True
            return
        error = await _failure_of(job)
        if journal.has_begun:
            _name_call(error, rest[0])
        for call in rest[:1] if journal.has_begun else rest:
            _fail(call.future, error)

    async def _handle_files(self, job: AsyncJob, files: list[str]) -> None:
        """Says where the files of a worker are, and keeps the job that has them for as long as other jobs."""
        fate = _fate_of_files(job)
        if not self._has_own_ttl:
            with contextlib.suppress(FlockworkError):  # the files then stay for a day
                await job.update(ttl=TTL_WITH_FILES)
        # Each worker has its own files. One line is enough for the logs and caches of libraries.
        if not self._has_warned_of_files or not all(map(SIDE_FILE.search, files)):
            self._has_warned_of_files = True
            why = "has only a copy of the project" if self._launcher.project else "lacks the directory of this program"
            node = job._counted["node_name"]
            text = f"a call has written {', '.join(files)} on node {node}, which {why}: {fate}"
            warnings.warn(text, RuntimeWarning, stacklevel=1)

    def _warn_of_globals(self, names: list[str]) -> None:
        if new := set(names) - self._ignored_globals:
            self._ignored_globals |= new
            warnings.warn(
                f"the calls see no later change of {', '.join(sorted(new))}, which the initializer has set or changed: "
                "pass the value as an argument, or run the initializer for each call with max_tasks_per_child=1",
                RuntimeWarning,
                stacklevel=1,
            )

    def _settle(self, call: Call, succeeded: bool, pickled: bytes | memoryview) -> None:
        if call.future.done():
            return
        try:
            value = pickles.Unpickler(io.BytesIO(pickled)).load() if succeeded else self._exception_in(pickled)
        except BaseException as error:
            value, succeeded = error, False
        if succeeded:
            call.future.set_result(value)
        else:
            _name_call(value, call)
            call.future.set_exception(value)

    def _exception_in(self, pickled: bytes | memoryview) -> BaseException:
        outcome: tuple[BaseException, str] = pickle.loads(pickled)
        exception, text = outcome
        exception.__cause__ = RemoteTraceback(text)
        if isinstance(exception, ModuleNotFoundError):
            hint = 'Executor(project=".") sends all files of your project; packages travel from a virtual environment'
            if self._launcher.project is not None:
                hint = (
                    "install the package in your environment, and name it in pyproject.toml or requirements.txt; "
                    "if it is in the project, see whether .gitignore or .flockworkignore leaves it out"
                )
            exception.msg = f"{exception}\nhint: {hint}"
            exception.args = (exception.msg,)
        return exception


EXECUTOR_KEYWORDS = {*inspect.signature(Executor).parameters, *SpecArgs.__annotations__} - {"spec"}


def _name_call(error: BaseException, call: Call) -> None:
    if not call.text:
        return
    if sys.version_info >= (3, 11):
        with contextlib.suppress(AttributeError, TypeError):  # the exception may be frozen
            error.add_note(f"in the call {call.text}")
    elif isinstance(error.__cause__, RemoteTraceback):
        error.__cause__.args = (f"{error.__cause__.args[0]}in the call {call.text}",)


def _check_options(
    initializer: object, keep_warm: float, max_tasks_per_child: int | None, max_workers: int | None
) -> None:
    if max_workers is not None and max_workers <= 0:
        raise ValueError("max_workers must be greater than 0")
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if max_tasks_per_child is not None and not isinstance(max_tasks_per_child, int):
        raise TypeError("max_tasks_per_child must be an integer")
    if max_tasks_per_child is not None and max_tasks_per_child <= 0:
        raise ValueError("max_tasks_per_child must be greater than 0")
    if type(keep_warm) not in (int, float) or not 0 <= keep_warm <= MAX_KEEP_WARM:
        raise ValueError(f"keep_warm must be a number of seconds from 0 to {MAX_KEEP_WARM}, not {keep_warm!r}")


async def _cancel_job(task: asyncio.Task[None], bundle: Bundle) -> None:
    async def cancel(submit: asyncio.Task[AsyncJob]) -> None:
        await (await asyncio.shield(submit)).cancel("its calls were interrupted")

    if bundle.submit is not None:
        # The job may have ended, or no node may answer.
        with contextlib.suppress(FlockworkError, asyncio.TimeoutError):
            await asyncio.wait_for(cancel(bundle.submit), CANCEL_TIMEOUT)
    if all(call.future.done() for call in bundle.calls):
        task.cancel()


async def _result_of(job: AsyncJob) -> bytes:
    """Returns the result of an ended job, or no bytes. A small result is a part of the answer about the job."""
    result = job._answer.get("result")
    if isinstance(result, dict):
        return base64.b64decode(result["base64"])
    try:
        return await job.result()
    except FlockworkError as error:
        if error.status != 404:
            raise
        return b""


async def _failure_of(job: AsyncJob) -> JobFailed:
    stderr = ""
    with contextlib.suppress(FlockworkError):  # the output may be lost with its node
        stderr = "".join([line async for line in job.logs(stream="stderr")]) if job.attempts else ""
    if "No module named" in stderr and "flockrun" in stderr.strip().rpartition("\n")[2]:
        stderr += '\nhint: run `pip install flockrun` on the node, or use `project="."` or `image`'
    error = JobFailed(job, stderr)
    if job.state == "succeeded":
        error.args = (f"the process of job {job.id[:12]} exited during the call",)
    return error


def _fate_of_files(job: AsyncJob) -> str:
    """Returns what the node says about the files of a job. Their id can be that of an earlier job of the worker."""
    notes = job._counted.get("notes", [])
    return next((note["text"] for note in notes if note["kind"] in FILE_NOTES), "the node does not keep this")


def _failure_for_files(job: AsyncJob, files: list[str]) -> JobFailed:
    error = JobFailed(job)
    node = job._counted["node_name"]
    error.args = (
        f"job {job.id[:12]} has an incomplete result: a call has written {', '.join(files)} on node {node}, "
        f"which lacks the directory of this program: {_fate_of_files(job)}\n"
        "hint: Executor(sync=True) brings such files back",
    )
    return error


def _failure_for_lookup(job: AsyncJob, path: str, call: Call) -> JobFailed:
    error = JobFailed(job)
    node = f"node {job._counted['node_name']}" if job.attempts else "its node"
    error.args = (
        f"a call of job {job.id[:12]} needs `{path}`, but {node} lacks the directory of this program\n"
        'hint: Executor(project=".") sends the current directory, and Executor(sync=True) also brings back the files '
        "that calls write; name the files in it by relative paths",
    )
    _name_call(error, call)
    return error


def _seconds_until_timeout(job: AsyncJob) -> float:
    """Returns for how long the job ran, if it reached its time limit. Otherwise returns infinity."""
    attempt = job._counted
    if not (attempt["timed_out"] and attempt["started_at"] and attempt["ended_at"]):
        return math.inf
    start, end = (datetime.fromisoformat(at.rstrip("Z")) for at in (attempt["started_at"], attempt["ended_at"]))
    return (end - start).total_seconds()


def _begin(future: Future[Any]) -> bool:
    """Marks a call as running. Returns false if it was cancelled, or has an outcome."""
    if future.running() or future.done() and not future.cancelled():
        return future.running()
    return future.set_running_or_notify_cancel()


def _fail(future: Future[Any], error: Exception) -> None:
    if _begin(future):
        future.set_exception(error)


class _FunctionExecutor(Executor):
    """The user cannot replace this executor after an edit, so its workers must notice the edit."""

    _reuse = Reuse.UNTIL_EDIT


class RemoteFunction(Generic[P, R]):
    """A function with the spec of its jobs. A normal call runs here, `submit` and `map` run on the cluster.

    Each `submit` and `map` uses the project and the modules as they are now.
    """

    def __init__(self, function: Callable[P, R], spec: SpecArgs, project: str | os.PathLike[str] | None = None) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._spec = spec
        self._project = project
        # The newest executor, after the version of its project.
        self._current: tuple[object, Executor] | None = None

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        project = () if self._project is None else (self._project,)  # these bytes are a part of stored keys
        return RemoteFunction, (self._function, self._spec, *project)

    def _executor(self) -> Executor:
        """Returns a new executor if the project has changed. The old one stays open: another thread may be using it."""
        from .project_upload import version_of  # a node may lack its libraries

        current, version = self._current, None
        if self._project is not None:
            if current is None:
                self._project = os.path.abspath(self._project)  # the program may change its directory later
            version = version_of(self._project, other_inputs(self._spec))
        if current is None or current[0] != version:
            current = self._current = version, _FunctionExecutor(project=self._project, **self._spec)
        return current[1]

    def submit(self, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        return self._executor().submit(self._function, *args, **kwargs)

    def map(self, *iterables: Iterable[Any], timeout: float | None = None) -> Iterator[R]:
        return self._executor().map(self._function, *iterables, timeout=timeout)


def job(
    *, project: str | os.PathLike[str] | None = None, **spec: Unpack[SpecArgs]
) -> Callable[[Callable[P, R]], RemoteFunction[P, R]]:
    """Lets a function run on the cluster: `@job(retries=3)`."""
    check_keywords("job", spec, EXECUTOR_KEYWORDS)
    return lambda function: RemoteFunction(function, spec, project)
