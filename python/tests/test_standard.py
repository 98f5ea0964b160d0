"""CPython's own tests of executors, if this Python has them (Debian: `libpython3-testsuite`)."""

import importlib
import time
import unittest
from types import ModuleType
from unittest import mock

import pytest

import flockrun

pytest.importorskip("test.test_concurrent_futures", reason="this Python has no module test.test_concurrent_futures")


def module_with(name: str) -> ModuleType:
    """Since Python 3.12, the tests are in several files."""
    package = importlib.import_module("test.test_concurrent_futures")
    return package if hasattr(package, "ExecutorTest") else importlib.import_module(f"{package.__name__}.{name}")


class ExecutorCase(unittest.TestCase):
    worker_count = 5
    executor_type = flockrun.Executor

    @pytest.fixture(autouse=True)
    def executor_of_test(self, client: flockrun.Client):
        self.executor = flockrun.Executor(client, max_workers=self.worker_count)
        yield
        self.executor.shutdown()


class TestCalls(module_with("executor").ExecutorTest, ExecutorCase):  # type: ignore[misc]
    pass


class TestShutdown(module_with("test_shutdown").ExecutorShutdownTest, ExecutorCase):  # type: ignore[misc]
    # These tests import an executor of the standard library by its name.
    test_interpreter_shutdown = None
    test_submit_after_interpreter_shutdown = None
    test_hang_gh83386 = None

    def test_cancel_futures(self):
        """CPython expects that a call runs by the time of the shutdown. Our executor starts calls in the background."""
        submit, futures = self.executor.submit, []

        def submit_and_await_first_start(*args):
            futures.append(submit(*args))
            deadline = time.monotonic() + 60
            while not (futures[0].running() or futures[0].done()):
                assert time.monotonic() < deadline, "the first call has not started"
                time.sleep(0.01)
            return futures[-1]

        with mock.patch.object(self.executor, "submit", submit_and_await_first_start):
            super().test_cancel_futures()
