#!/usr/bin/env python3
"""Compares the Python executor with a process pool and Dask: `benches/executor.py PROGRAM [--nodes N] [--only NAME]`.

Each has two workers on this machine. The interpreter needs flockrun, scikit-learn and `dask[distributed]`. Prints a
table of seconds. Each figure is the median of several runs, in which the three take turns.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context

import flockrun

MB = 1_000_000
WORKERS = 2
REPEATS = 3


def nothing(_: object = None) -> None:
    """An empty call."""


def use_library(_: int) -> int:
    """A call whose import takes about a second in a new process."""
    import sklearn.ensemble

    return len(sklearn.ensemble.__all__)


def import_and_stay(_: int) -> None:
    """Keeps its worker busy, so that the next call reaches another one."""
    use_library(0)
    time.sleep(0.5)


def seconds_of(action: Callable[[], object]) -> float:
    """Measures one action."""
    begun = time.perf_counter()
    action()
    return time.perf_counter() - begun


def one_call(executor: Executor) -> float:
    """The median of calls one after the other."""
    return statistics.median(seconds_of(lambda: executor.submit(nothing).result()) for _ in range(100))


def many_calls(executor: Executor) -> float:
    """Empty calls, all at once."""
    return seconds_of(lambda: list(executor.map(nothing, range(2_000))))


def importing_calls(executor: Executor) -> float:
    """Calls in workers that have made such a call before."""
    list(executor.map(import_and_stay, range(2 * WORKERS)))
    return seconds_of(lambda: list(executor.map(use_library, range(40))))


def large_argument(executor: Executor) -> float:
    """The bytes are new in each run, so no node has them."""
    content = os.urandom(100 * MB)
    return seconds_of(lambda: executor.submit(len, content).result())


def large_result(executor: Executor) -> float:
    """Includes the time in which the worker creates the bytes."""
    return seconds_of(lambda: executor.submit(os.urandom, 100 * MB).result())


def shared_argument(executor: Executor) -> float:
    """One argument for several calls."""
    content = os.urandom(10 * MB)
    return seconds_of(lambda: list(executor.map(len, [content] * 20)))


CASES = {
    "one empty call, median": one_call,
    "`map` of 2,000 empty calls": many_calls,
    "40 calls that import scikit-learn, in warm workers": importing_calls,
    "an argument of 100 MB": large_argument,
    "a result of 100 MB": large_result,
    "one argument of 10 MB for 20 calls": shared_argument,
}


@contextmanager
def dask_executor() -> Iterator[Executor]:
    """Starts a local cluster of Dask. Without `pure=False`, Dask would make equal calls once."""
    import warnings

    from distributed import Client

    warnings.filterwarnings("ignore", "Sending large graph")
    with Client(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None, host="127.0.0.1") as client:
        yield client.get_executor(pure=False)


@contextmanager
def flockrun_executor(program: str, nodes: int) -> Iterator[Executor]:
    """Starts a local cluster."""
    command = [program, "up", "--nodes", str(nodes), "--slots", str(max(1, WORKERS // nodes)), "-o", "json"]
    with (
        tempfile.TemporaryDirectory() as state,
        subprocess.Popen(command, env=os.environ | {"XDG_STATE_HOME": state}, stdout=subprocess.PIPE) as process,
    ):
        try:
            assert process.stdout is not None
            addresses = [node["http_addr"] for node in json.loads(process.stdout.readline())["nodes"]]
            with flockrun.Executor(flockrun.Client(addresses), keep_warm=600) as executor:
                yield executor
        finally:
            process.terminate()


def main() -> None:
    """Prints each row as soon as it is measured."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--nodes", type=int, choices=[1, 2], default=1, help="with 2, each job is stored twice")
    parser.add_argument("--only", choices=["process pool", "Dask", "flockrun"])
    options = parser.parse_args()
    starts = {
        "process pool": lambda: ProcessPoolExecutor(WORKERS, get_context("spawn")),
        "Dask": dask_executor,
        "flockrun": lambda: flockrun_executor(options.program, options.nodes),
    }
    with ExitStack() as stack:
        names = [options.only] if options.only else list(starts)
        executors = {name: stack.enter_context(starts[name]()) for name in names}
        for executor in executors.values():
            list(executor.map(time.sleep, [0.2] * 2 * WORKERS))
        print(f"| seconds | {' | '.join(executors)} |\n|---|{'---|' * len(executors)}")
        for title, case in CASES.items():
            runs = [[case(executor) for executor in executors.values()] for _ in range(REPEATS)]
            figures = (f"{statistics.median(column):.2g}" for column in zip(*runs, strict=True))
            print(f"| {title} | {' | '.join(figures)} |", flush=True)


if __name__ == "__main__":
    main()
