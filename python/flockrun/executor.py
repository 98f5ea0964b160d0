"""An executor like those of the standard library, which runs functions as jobs of a cluster.

- Starting Python takes longer than many calls. So a job makes several short calls, one after the other. The executor
  measures how long a call takes, and gives each job about `bundle_seconds` of work.
- Few jobs exist at a time: two for each slot of the cluster. All other calls wait here and can be cancelled.
- If a node is lost, its jobs run again elsewhere. So a call may run more than once.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import math
import os
import pickle
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor as StandardExecutor
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, ParamSpec, TypeVar

import cloudpickle

from .background import event_loop, run
from .client import Client
from .errors import FlockworkError, JobFailed, VersionMismatch
from .notebook import ProgressBar, in_notebook
from .types import SpecArgs

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
R = TypeVar("R")

MAX_JOBS = 256
# The calls of a job are its standard input, or else a stored file, because a spec may have at most 1 MiB.
MAX_STDIN_BYTES = 256 << 10
MAX_BUNDLE_BYTES = 16 << 20
# How long the number of slots in the cluster is used until it is read again, in seconds.
SLOTS_VALID_FOR = 10
PYTHON_VERSION = "{}.{}".format(*sys.version_info)


class Call(NamedTuple):
    """A call whose result is missing."""

    name: str
    pickled: bytes
    future: Future[Any]


class RemoteTraceback(Exception):
    """The traceback of an exception on its node, as text."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


class Executor(StandardExecutor):
    """Runs functions on a cluster. Arguments and results are pickled.

    - `bundle_seconds` is how much work a job gets if calls are shorter than that.
    - `max_workers` is the highest number of jobs at a time. By default, it depends on the size of the cluster.
    - `python` is the interpreter on the nodes. It needs this package, and the same version as the one here.
    - `progress` says whether `map` shows a progress bar. By default, it does in notebooks.
    - `spec` is for each job. With `retries`, each call gets a job of its own, so that no other call runs again.
    """

    def __init__(
        self,
        client: Client | None = None,
        *,
        bundle_seconds: float = 0.5,
        max_workers: int | None = None,
        python: str = sys.executable,
        progress: bool | None = None,
        **spec: Unpack[SpecArgs],
    ) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        self._client = (client or Client())._async
        run(self._client._connect(None))  # at the exit of Python it would be too late
        self._bundle_seconds = bundle_seconds
        self._max_workers = max_workers
        self._python = python
        self._progress = in_notebook() if progress is None else progress
        self._cwd = spec.pop("cwd", None)
        self._spec = spec
        self._waiting: deque[Call] = deque()
        self._jobs: set[asyncio.Task[None]] = set()
        self._seconds_per_call: float | None = None
        self._job_seconds = bundle_seconds
        self._slots, self._slots_read_at = 0, -math.inf
        self._lock = threading.Lock()  # so that no call is added after the shutdown
        self._is_shut_down = False
        self._has_news = asyncio.Event()
        self._dispatcher: Future[None] | None = None

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        name = getattr(fn, "__name__", type(fn).__name__)
        call = Call(name, cloudpickle.dumps((fn, args, kwargs)), Future())
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._waiting.append(call)
            if self._dispatcher is None:
                self._dispatcher = asyncio.run_coroutine_threadsafe(self._dispatch(), event_loop())
                # As with other executors, Python ends when all calls have ended.
                atexit.register(self.shutdown)
        self._wake()
        return call.future

    def map(
        self, fn: Callable[..., R], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 0
    ) -> Iterator[R]:
        """Returns the results in the order of the arguments. The executor ignores `chunksize`."""
        deadline = None if timeout is None else time.monotonic() + timeout
        futures = deque(self.submit(fn, *args) for args in zip(*iterables))
        bar = ProgressBar(futures) if self._progress else None
        return _results(futures, deadline, bar)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._is_shut_down = True
        if cancel_futures:
            for call in self._waiting.copy():
                call.future.cancel()
        if self._dispatcher is not None:
            self._wake()
            if wait:
                self._dispatcher.result()
                atexit.unregister(self.shutdown)

    def _wake(self) -> None:
        event_loop().call_soon_threadsafe(self._has_news.set)

    async def _dispatch(self) -> None:
        """Starts jobs until the shutdown. Then waits for the last calls."""
        while self._waiting or self._jobs or not self._is_shut_down:
            self._has_news.clear()
            try:
                max_jobs = await self._max_jobs()
            except Exception as error:
                max_jobs = 0
                while self._waiting:
                    _fail(self._waiting.popleft().future, error)
            while self._waiting and len(self._jobs) < max_jobs:
                self._start_job(max_jobs - len(self._jobs))
            if self._waiting or self._jobs or not self._is_shut_down:
                await self._has_news.wait()

    def _start_job(self, free_jobs: int) -> None:
        if bundle := self._next_bundle(free_jobs):
            job = asyncio.create_task(self._run(bundle))
            self._jobs.add(job)
            job.add_done_callback(self._handle_end)

    def _handle_end(self, job: asyncio.Task[None]) -> None:
        self._jobs.discard(job)
        self._has_news.set()

    async def _max_jobs(self) -> int:
        if self._max_workers is not None:
            return self._max_workers
        if time.monotonic() > self._slots_read_at + SLOTS_VALID_FOR:
            nodes = await self._client.nodes()
            self._slots = sum(node["slots"]["total"] for node in nodes if node["state"] == "alive")
            self._slots_read_at = time.monotonic()
        # The first jobs have one call each, because the executor has measured nothing yet. So few of them are better.
        jobs_per_slot = 1 if self._seconds_per_call is None else 2
        return max(1, min(jobs_per_slot * self._slots, MAX_JOBS))

    def _next_bundle(self, free_jobs: int) -> list[Call]:
        """Takes the calls for one job. All free jobs together get all waiting calls, if these are short."""
        count = 1
        if self._seconds_per_call is not None and not self._spec.get("retries"):
            count = min(math.ceil(len(self._waiting) / free_jobs), int(self._job_seconds / self._seconds_per_call))
        bundle: list[Call] = []
        size = 0
        while self._waiting and len(bundle) < max(1, count) and size < MAX_BUNDLE_BYTES:
            call = self._waiting.popleft()
            # A call that an earlier job did not reach is marked as running already.
            if call.future.running() or call.future.set_running_or_notify_cancel():
                bundle.append(call)
                size += len(call.pickled)
        return bundle

    async def _run(self, bundle: list[Call]) -> None:
        """Makes calls in one job. Those that the job did not reach wait again."""
        try:
            outcomes = await self._outcomes(bundle)
        except Exception as error:
            for call in bundle:
                _fail(call.future, error)
            return
        for call, (succeeded, pickled) in zip(bundle, outcomes):
            _settle(call.future, succeeded, pickled)
        self._waiting.extendleft(reversed(bundle[len(outcomes) :]))

    async def _outcomes(self, bundle: list[Call]) -> list[tuple[bool, bytes]]:
        cwd, sys_path = os.getcwd(), [os.path.abspath(entry) for entry in sys.path]
        work = {
            "calls": [call.pickled for call in bundle],
            "seconds": 2 * self._job_seconds,
            "cwd": self._cwd,
            "submitter_cwd": cwd,
            "sys_path": sys_path,
        }
        # The results are read at once, so the nodes need not keep these jobs for a week.
        spec: SpecArgs = {"name": bundle[0].name, "ttl": "1day", **self._spec}
        spec["env"] = {**spec.get("env", {}), "FLOCKRUN_PATH": ":".join([os.fspath(self._cwd or cwd), *sys_path])}
        content, path = pickle.dumps(work, protocol=4), "-"
        if len(content) <= MAX_STDIN_BYTES:
            spec["stdin"] = content
        else:
            path = "calls.pickle"
            spec["files_in"] = {**spec.get("files_in", {}), path: await self._client._store(content)}
        job = await self._client.submit([self._python, "-m", "flockrun.worker", PYTHON_VERSION, path], **spec)
        await job.wait()
        try:
            version, setup, seconds, outcomes = pickle.loads(await job.result())
        except FlockworkError:
            stderr = "".join([line async for line in job.logs(stream="stderr")]) if job.attempts else ""
            if "No module named" in stderr and "flockrun" in stderr:
                stderr += "\nhint: run `pip install flockrun` on the node, or use `image`"
            raise JobFailed(job, stderr) from None
        if version != PYTHON_VERSION:
            node = job.attempts[-1]["node_name"]
            raise VersionMismatch(f"node {node} has Python {version} at {self._python}, and this is {PYTHON_VERSION}")
        self._seconds_per_call = max(seconds / len(outcomes), 1e-6)
        # If a function imports large modules, its jobs get as much work as the imports take.
        self._job_seconds = max(self._bundle_seconds, setup)
        return list(outcomes)


def _results(futures: deque[Future[R]], deadline: float | None, bar: ProgressBar | None) -> Iterator[R]:
    """Returns the results in their order. After an error, cancels the calls that still wait."""
    try:
        while futures:
            left = None if deadline is None else deadline - time.monotonic()
            result = [futures[0].result(left)]
            futures.popleft()
            yield result.pop()  # no reference to the result stays here
        if bar is not None:
            bar.wait()
    finally:
        for future in futures:
            future.cancel()


def _settle(future: Future[Any], succeeded: bool, pickled: bytes) -> None:
    try:
        value = pickle.loads(pickled)
    except Exception as error:
        future.set_exception(error)
        return
    if succeeded:
        future.set_result(value)
    else:
        exception, text = value
        exception.__cause__ = RemoteTraceback(text)
        future.set_exception(exception)


def _fail(future: Future[Any], error: Exception) -> None:
    if future.running() or future.set_running_or_notify_cancel():
        future.set_exception(error)


class RemoteFunction(Generic[P, R]):
    """A function with the spec of its jobs. A normal call runs here, `submit` and `map` run on the cluster."""

    def __init__(self, function: Callable[P, R], spec: SpecArgs) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._spec = spec

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return RemoteFunction, (self._function, self._spec)

    @functools.cached_property
    def _executor(self) -> Executor:
        return Executor(**self._spec)

    def submit(self, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        return self._executor.submit(self._function, *args, **kwargs)

    def map(self, *iterables: Iterable[Any], timeout: float | None = None) -> Iterator[R]:
        return self._executor.map(self._function, *iterables, timeout=timeout)


def job(**spec: Unpack[SpecArgs]) -> Callable[[Callable[P, R]], RemoteFunction[P, R]]:
    """Lets a function run on the cluster: `@job(retries=3)`."""
    return lambda function: RemoteFunction(function, spec)
