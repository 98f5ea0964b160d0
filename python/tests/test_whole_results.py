"""Tests that a job whose result is incomplete does not pass for a success."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import flockrun
from flockrun import current_dir
from flockrun.program import find_program

pytestmark = pytest.mark.quick


def test_run_raises_for_an_incomplete_result(client: flockrun.Client) -> None:
    command = ["ln", "-s", "/tmp", "link"]
    with pytest.raises(flockrun.JobFailed, match="has an incomplete result: .*did not keep `link`") as raised:
        client.run(command, files_in={}, files_out=["link"])
    assert raised.value.job.state == "succeeded" and raised.value.job.incomplete
    assert client.run(command, files_in={}, files_out=["link"], check=False).exit_code == 125
    assert client.run(["true"], files_in={}, files_out=["link"]).exit_code == 0


def test_future_raises_for_an_incomplete_result(client: flockrun.Client, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with flockrun.Executor(client, files_out=["link"]) as executor, pytest.raises(flockrun.JobFailed):
        executor.submit(os.symlink, "/tmp", "link").result()


def fetch_named_in(client: flockrun.Client, text: object, to: Path) -> dict[str, str]:
    job = client.job(re.search(r"flockwork fetch (\w+)", str(text))[1])
    return {path.relative_to(to).as_posix(): path.read_text() for path in job.fetch(to=to)}


@pytest.fixture(scope="module")
def one_node(tmp_path_factory):
    command = [find_program(), "up", "--nodes", "1", "-o", "json"]
    env = os.environ | {"XDG_STATE_HOME": str(tmp_path_factory.mktemp("state"))}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as process:
        yield flockrun.Client(json.loads(process.stdout.readline())["nodes"][0]["http_addr"])
        process.terminate()


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project/table").write_text("old")
    (tmp_path / "project/same").write_text("same")
    return tmp_path / "project"


def test_warm_worker_stays_and_its_files_are_kept(one_node, project, tmp_path) -> None:
    def write(name):
        Path(name).write_text("newer")
        Path(tempfile.mkdtemp(), "scratch").touch()
        return os.getpid()

    with flockrun.Executor(one_node, project=project) as executor:
        pids = {executor.submit(os.getpid).result()}
        with pytest.warns(RuntimeWarning, match="table") as caught:
            pids |= {executor.submit(write, name).result() for name in ["table", "out"]}
    assert len(pids) == 1
    assert fetch_named_in(one_node, caught[0].message, tmp_path / "to") == {"table": "newer", "out": "newer"}


def test_files_outlast_the_crash_of_a_warm_worker(one_node, project, tmp_path) -> None:
    with flockrun.Executor(one_node, project=project) as executor:
        executor.submit(os.getpid).result()
        error = executor.submit(lambda: (Path("out").write_text("half"), os._exit(3))).exception()
    assert [path.name for path in one_node.job(error.job.id).fetch(to=tmp_path / "to")] == ["out"]


@pytest.mark.parametrize("keep_warm", [0, 10])
def test_result_in_place_of_the_users_directory_fails(one_node, tmp_path, monkeypatch, keep_warm) -> None:
    monkeypatch.chdir(tmp_path)
    identity = current_dir.directory_id()
    monkeypatch.setattr(current_dir, "directory_id", lambda: identity | {"host": 1, "boot": 1, "inode": 1})
    with flockrun.Executor(one_node, keep_warm=keep_warm) as executor:
        with pytest.warns(RuntimeWarning, match="library.log .*flockwork fetch"):
            assert executor.submit(Path("library.log").write_text, "noise").result() == 5
        error = executor.submit(Path("out.txt").write_text, "42").exception()
    assert isinstance(error, flockrun.JobFailed) and "has written out.txt" in str(error)
    assert fetch_named_in(one_node, error, tmp_path / "to")["out.txt"] == "42"


def test_cache_sees_edits_of_modules_that_only_calls_import(one_node, tmp_path, monkeypatch) -> None:
    def draw():
        return __import__("edited_model").value, os.urandom(8)

    def result_with(value):
        (tmp_path / "edited_model.py").write_text(f"value = {value}")
        with flockrun.Executor(one_node, cache=True) as executor:
            return executor.submit(draw).result()

    monkeypatch.chdir(tmp_path)
    first, again, edited, edited_again, reverted = map(result_with, [1, 1, 22, 22, 1])
    assert "edited_model" not in sys.modules
    assert (first[0], edited[0]) == (1, 22) and first == again == reverted and edited == edited_again


def follow_two_attempts(client: flockrun.Client, tmp_path: Path, second: str) -> list[str]:
    script = f"if [ -e go ]; then {second}; else seq 3; until [ -e go ]; do sleep 0.05; done; exit 1; fi"
    lines = client.submit(["sh", "-c", script], cwd=str(tmp_path), retries=1).logs(follow=True)
    first = next(lines)
    (tmp_path / "go").touch()
    return [first, *lines]


def test_follower_gets_the_rows_of_one_attempt(client: flockrun.Client, tmp_path) -> None:
    assert follow_two_attempts(client, tmp_path, "seq 4") == ["1\n", "2\n", "3\n", "4\n"]


@pytest.mark.parametrize("second", ["seq 5 9", "seq 2", "true"])
def test_follower_fails_if_the_attempts_differ(client: flockrun.Client, tmp_path, second) -> None:
    with pytest.raises(flockrun.FlockworkError, match="mix its attempts"):
        follow_two_attempts(client, tmp_path, second)


@pytest.mark.parametrize("rows", [3, 100_000])
def test_logs_have_the_rows_before_a_checkpoint_or_fail(cluster, rows) -> None:
    script = f"""[ -e "$FLOCKWORK_CHECKPOINT_FILE" ] && exec echo last
        seq {rows}; echo saved | {find_program()} pod checkpoint -; echo saved >&2; sleep 600"""
    job = cluster.client.submit(["sh", "-c", script])
    assert next(job.logs(follow=True, stream="stderr")) == "saved\n"
    cluster.kill(cluster.client.job(job.id).attempts[0]["node_name"])
    job.wait()
    if rows == 3:
        assert list(job.logs(stream="stdout")) == ["1\n", "2\n", "3\n", "last\n"]
    else:
        # Only the last 16 KiB have outlasted the node.
        with pytest.raises(flockrun.FlockworkError, match="cannot be reached"):
            list(job.logs(stream="stdout"))
