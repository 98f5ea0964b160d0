"""Tests which ends of a program wait for a lost cluster. The programs shorten the client's minute."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from test_events import Started, until

import flockrun
from flockrun.outage import Outage

GIVES_UP = "the executor stops waiting"
PROGRAM = """
import flockrun.client, os
flockrun.client.RETRY_TIMEOUT = 1
flockrun.client.OUTAGE_NOTICE_AFTER = 3
pool = flockrun.Executor(max_workers=1, bundle_seconds=0, keep_warm=0)
first = pool.submit(os.system, "touch began; until test -e go; do sleep .1; done")
second = pool.submit(os.mkdir, "second")
"""
# The last line of a program that does not wait for ever, and its exit status.
IMPATIENT_ENDS = [("with pool: first.result(timeout=0)", 1), ("first.result(timeout=0)", 1), ("", 0)]


@pytest.fixture(autouse=True)
def own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def running(client: flockrun.Client, end: str) -> Iterator[Started]:
    program = Started("program", [sys.executable, "-c", PROGRAM + end], client.nodes()[0]["addresses"]["http"])
    try:
        program.awaited_job()
        until(Path("began").exists, program.said)
        yield program
    finally:
        Path("go").touch()
        program.close()


@pytest.mark.parametrize(("end", "status"), IMPATIENT_ENDS)
def test_program_ends_without_its_cluster(client: flockrun.Client, end: str, status: int) -> None:
    with running(client, end) as program:
        program.relay.cut()
        assert program.process.wait(100) == status, program.said()
        assert program.said().count(GIVES_UP) == 1
        assert program.said().endswith("TimeoutError\n" if end.startswith("with") else "`flockwork ps`)\n")
        assert client.job(program.awaited_job()).state in ("pending", "running")


@pytest.mark.parametrize(("end", "status"), IMPATIENT_ENDS)
def test_program_with_its_cluster_finishes_all_calls(client: flockrun.Client, end: str, status: int) -> None:
    with running(client, f"pool.submit(os.system, 'sleep 2; touch last')\n{end}") as program:
        Path("go").touch()
        assert program.process.wait(100) == status, program.said()
        assert Path("last").exists() and GIVES_UP not in program.said()


@pytest.mark.parametrize("end", ["with pool: pass", "first.result()"])
def test_normal_end_of_a_block_and_plain_result_wait_on(client: flockrun.Client, end: str) -> None:
    with running(client, end) as program:
        program.relay.cut()
        until(lambda: "flockrun: warning" in program.said(), program.said)
        Path("go").touch()
        program.relay.heal()
        assert program.process.wait(100) == 0, program.said()
        assert Path("second").exists() and GIVES_UP not in program.said()


@pytest.mark.quick
def test_running_call_keeps_its_future_after_the_block_has_given_up(client: flockrun.Client) -> None:
    end = "try:\n with pool: 1 / 0\nexcept ZeroDivisionError: assert second.cancelled() and first.result() == 0"
    with running(client, end) as program:
        program.relay.cut()
        until(lambda: GIVES_UP in program.said(), program.said)
        Path("go").touch()
        program.relay.heal()
        assert program.process.wait(100) == 0, program.said()


@pytest.mark.quick
def test_outage_counts_from_the_first_failure_after_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Outage(60)

    def is_overdue_at(now: int) -> bool:
        monkeypatch.setattr("flockrun.outage.time", SimpleNamespace(monotonic=lambda: now))
        outage.handle_failure()
        return outage.is_overdue(since=0)

    assert [is_overdue_at(now) for now in (100, 159, 160)] == [False, False, True]
    assert not outage.is_overdue(since=161)
    outage.handle_answer()
    assert [is_overdue_at(now) for now in (170, 229, 230)] == [False, False, True]
