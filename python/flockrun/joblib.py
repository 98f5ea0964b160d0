"""Lets joblib, and so scikit-learn, run on a cluster.

import flockrun.joblib

with joblib.parallel_config("flockwork"):
    search.fit(X, y)
"""

from __future__ import annotations

import mmap
import os
import sys
import warnings
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import cloudpickle
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase, register_parallel_backend

from .client import Client
from .executor import EXECUTOR_KEYWORDS, MAX_KEEP_WARM, Executor
from .launch import Reuse

# joblib passes these to each backend, whether or not the user has named them.
_OPTIONS_OF_JOBLIB = {"context", "max_nbytes", "mmap_mode", "prefer", "require", "temp_folder", "verbose"}
_OPTIONS_OF_EXECUTOR = EXECUTOR_KEYWORDS - {"client"}


class _MemmapPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """Sends a mapped array as a read-only copy. Writes to a copy would be lost, unlike with the default backend."""

    def reducer_override(self, value: object) -> Any:
        numpy: Any = sys.modules.get("numpy")
        if numpy is None or type(value) not in (numpy.ndarray, numpy.memmap) or not _writes_to_file(value):
            return super().reducer_override(value)
        copy = numpy.array(value, order="A")
        copy.flags.writeable = False
        return numpy.asarray, (copy,)


def _writes_to_file(array: Any) -> bool:
    while (base := getattr(array, "base", None)) is not None:
        if isinstance(base, mmap.mmap):
            return getattr(array, "mode", None) != "c"  # this mode keeps changes in memory
        array = base
    return False


class _BatchExecutor(Executor):
    _pickler_type = _MemmapPickler
    # Each `Parallel` has an executor. The default backend also keeps its workers between them.
    _reuse = Reuse.PROGRAM


def _translated(options: dict[str, Any]) -> dict[str, Any]:
    """Gives the options of the local backends the names that they have in `Executor`."""
    options = options.copy()
    if (seconds := options.pop("idle_worker_timeout", None)) is not None:
        if not isinstance(seconds, (int, float)) or not seconds >= 0:
            raise ValueError(f"idle_worker_timeout must be 0 or more seconds, not {seconds!r}")
        options.setdefault("keep_warm", min(float(seconds), MAX_KEEP_WARM))
    if "maxtasksperchild" in options:
        options.setdefault("max_tasks_per_child", options.pop("maxtasksperchild"))
    return options


class FlockworkBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """Runs the batches of joblib with an `Executor`, which gets the options of `parallel_config` and `Parallel`."""

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1

    def __init__(self, nesting_level: int | None = None, client: Client | None = None, **options: Any) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=options.pop("inner_max_num_threads", None))
        self._client = client or Client()
        self._options = self._options_of_config = _translated(options)
        self._executor: Executor | None = None
        self._max_workers: int | None = None
        # A callback reads the input of the user, which must not block the thread of all clients.
        self._callbacks = ThreadPoolExecutor(1, thread_name_prefix="flockrun-joblib")

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        slots = sum(node["slots"]["total"] for node in self._client.nodes() if node["state"] == "alive")
        # With 1, joblib would make the calls in this process.
        return max(2, slots + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        options = _translated(options)
        if unknown := options.keys() - _OPTIONS_OF_EXECUTOR - _OPTIONS_OF_JOBLIB:
            names = ", ".join(sorted(unknown))
            warnings.warn(f"the backend flockwork ignores these options of Parallel: {names}", RuntimeWarning, 4)
        known = {name: options[name] for name in options.keys() & _OPTIONS_OF_EXECUTOR - _OPTIONS_OF_JOBLIB}
        self._options = self._options_of_config | known
        self.parallel = parallel
        count = self.effective_n_jobs(n_jobs)
        limits = [self._options.get("max_workers"), None if n_jobs in (None, -1) else count]
        self._max_workers = min((limit for limit in limits if limit is not None), default=None)
        if count > 1:
            self._start_executor()
        return count

    def _start_executor(self) -> None:
        # joblib has bundled the calls already.
        options = {"bundle_seconds": 0, **self._options, "max_workers": self._max_workers}
        if self.inner_max_num_threads or not options.get("cpus"):
            options["env"] = {"OMP_NUM_THREADS": str(self._threads()), **options.get("env", {})}
        self._executor = _BatchExecutor(self._client, **options)
        if not self.inner_max_num_threads and "OMP_NUM_THREADS" not in self._options.get("env", {}):
            self._executor._earlier_jobs.default_variables.add("OMP_NUM_THREADS")

    def _threads(self) -> object:
        """As loky does, divides the CPUs among the workers."""
        inherited = os.environ.get("OMP_NUM_THREADS")
        # The value that a node has set is meant for this job only.
        is_from_node = inherited == os.environ.get("FLOCKWORK_THREADS")
        if chosen := self.inner_max_num_threads or (None if is_from_node else inherited):
            return chosen
        if self._max_workers is None:
            return 1
        slots = [node["slots"]["total"] for node in self._client.nodes() if node["state"] == "alive"]
        return max(1, min(sum(slots) // self._max_workers, min(filter(None, slots), default=1)))

    def submit(self, func: Callable[[], Any], callback: Callable[[Future[Any]], Any] | None = None) -> Future[Any]:
        assert self._executor is not None
        try:
            future = self._executor.submit(func)
        except Exception as error:
            # A batch that cannot be pickled may be submitted by a callback, whose exceptions get lost.
            future = Future()
            future.set_exception(error)
        if callback is not None:
            future.add_done_callback(lambda _: self._call_back(callback, future))
        return future

    apply_async = submit  # the name before joblib 1.5

    def _call_back(self, callback: Callable[[Future[Any]], Any], future: Future[Any]) -> None:
        try:
            self._callbacks.submit(callback, future)
        except RuntimeError:  # Python is exiting
            callback(future)

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._executor is not None:
            self._executor._abort()
        if ensure_ready:
            self._start_executor()

    def terminate(self) -> None:
        if self._executor is not None:
            self._executor.shutdown(wait=False)
        self.reset_batch_stats()


register_parallel_backend("flockwork", FlockworkBackend)
