import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import flockrun
from flockrun import Client, Executor, JobFailed, VersionMismatch


def test_short_calls_share_jobs(client: Client) -> None:
    with Executor(client, name="short") as executor:
        assert list(executor.map(lambda number: number * 2, range(2000))) == list(range(0, 4000, 2))
    assert len(list(client.jobs(name="short"))) < 50


@pytest.mark.quick
def test_exception_has_the_traceback_of_its_node(client: Client) -> None:
    def divide(number: int) -> float:
        return 1 / number

    with Executor(client) as executor:
        error = executor.submit(divide, 0).exception(timeout=60)
    assert isinstance(error, ZeroDivisionError)
    assert "in divide" in str(error.__cause__)


def test_exception_that_cannot_be_read_keeps_its_text(client: Client) -> None:
    class Strange(Exception):
        def __init__(self, first: str, second: str) -> None:
            super().__init__(first + second)

    def fail() -> None:
        raise Strange("out of ", "paper")

    with Executor(client) as executor, pytest.raises(RuntimeError, match="Strange: out of paper"):
        executor.submit(fail).result(timeout=60)


@pytest.mark.quick
def test_dead_process_fails_only_its_own_job(client: Client) -> None:
    with Executor(client) as executor:
        good, bad = executor.submit(abs, -1), executor.submit(os.kill, 0, signal.SIGKILL)
        with pytest.raises(JobFailed, match="signal 9"):
            bad.result(timeout=60)
        assert good.result(timeout=60) == 1


@pytest.mark.quick
def test_large_arguments_and_results_arrive(client: Client) -> None:
    content = os.urandom(3_000_000)
    with Executor(client) as executor:
        assert executor.submit(lambda: content[::-1]).result(timeout=60) == content[::-1]


def test_job_without_the_package_has_a_hint(client: Client, tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    with Executor(client, python=f"{tmp_path}/bin/python") as executor:
        with pytest.raises(JobFailed, match="pip install flockrun"):
            executor.submit(abs, -1).result(timeout=60)


def test_other_python_version_is_named(client: Client, tmp_path: Path) -> None:
    other = tmp_path / "python"
    pretend = "import runpy, sys; sys.version_info = (3, 99); runpy.run_module('flockrun.worker', run_name='__main__')"
    other.write_text(f'#!/bin/sh\nshift 2\nexec {sys.executable} -c "{pretend}" "$@"\n')
    other.chmod(0o755)
    with Executor(client, python=str(other)) as executor, pytest.raises(VersionMismatch, match="has Python 3.99"):
        executor.submit(abs, -1).result(timeout=60)


def test_failed_call_is_retried_alone(client: Client, tmp_path: Path) -> None:
    def fail_once(number: int) -> int:
        marker = tmp_path / str(number)
        if not marker.exists():
            marker.touch()
            raise OSError(number)
        return number

    with Executor(client, retries=1, backoff={"initial": 0}) as executor:
        assert list(executor.map(fail_once, range(4))) == [0, 1, 2, 3]


@pytest.mark.quick
def test_waiting_call_can_be_cancelled(client: Client) -> None:
    executor = Executor(client, max_workers=1)
    running = executor.submit(time.sleep, 1)
    waiting = [executor.submit(time.sleep, 0) for _ in range(3)]
    while not running.running():
        time.sleep(0.01)
    assert waiting[0].cancel() and not running.cancel()
    executor.shutdown(cancel_futures=True)
    assert running.result() is None and all(future.cancelled() for future in waiting)


def test_calls_survive_a_killed_node(cluster) -> None:
    def slow(number: int) -> int:
        time.sleep(0.5)
        return number

    with Executor(cluster.client) as executor:
        futures = [executor.submit(slow, number) for number in range(40)]
        futures[0].result(timeout=60)
        cluster.kill("node-2")
        assert [future.result(timeout=120) for future in futures] == list(range(40))


@pytest.mark.quick
def test_next_attempt_loads_the_checkpoint(client: Client) -> None:
    @flockrun.job(retries=1, backoff={"initial": 0})
    def count(limit: int) -> list[int]:
        numbers = flockrun.load_checkpoint([0])
        while len(numbers) < limit:
            numbers.append(len(numbers))
            flockrun.save_checkpoint(numbers)
            flockrun.progress(len(numbers) / limit)
            if len(numbers) == 3 and os.environ.get("FLOCKWORK_ATTEMPT") == "1":
                raise OSError
        return [int(os.environ.get("FLOCKWORK_ATTEMPT", 0)), *numbers]

    assert count(5) == [0, 0, 1, 2, 3, 4], "outside of a job"
    assert count.submit(5).result(timeout=60) == [2, 0, 1, 2, 3, 4]


@pytest.mark.quick
def test_python_ends_after_its_calls(client: Client, tmp_path: Path) -> None:
    program = f"import flockrun, pathlib; flockrun.Executor().submit(pathlib.Path('{tmp_path}/done').touch)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert (tmp_path / "done").exists()


def test_callback_can_submit_but_not_wait(client: Client) -> None:
    errors: list[BaseException] = []
    has_run = threading.Event()

    def callback(_: object) -> None:
        errors.append(pytest.raises(RuntimeError, client.nodes).value)
        executor.submit(abs, -1).add_done_callback(lambda _: has_run.set())

    executor = Executor(client)
    executor.submit(abs, -1).add_done_callback(callback)
    assert has_run.wait(60) and "callback" in str(errors[0])
    executor.shutdown()
