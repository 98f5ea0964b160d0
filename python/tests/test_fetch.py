"""Compares `Job.fetch` with `flockwork fetch`."""

import os
import subprocess
import time
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace

import pytest

import flockrun
from flockrun import node_clock
from flockrun.file_lists import tree_of
from flockrun.project import Project
from flockrun.transport import NoAnswer, Response

pytestmark = pytest.mark.quick

WRITE = """mkdir -p out/empty out/.cache many; echo a >out/a; echo b >out/.cache/b; echo rc >.rc; echo x >'x [1]'
ln -s a out/link; chmod 700 out/a; chmod 550 out; seq 70 | split -l 1 - many/"""


@pytest.fixture(scope="module")
def job(client):
    return client.submit(["sh", "-c", WRITE], files_in={}, files_out=["out", "many", ".rc", "x*"]).wait()


def entries(top):
    return {
        path.relative_to(top): (path.lstat().st_mode, path.is_file() and path.read_bytes()) for path in top.rglob("*")
    }


def compare(job, paths, top):
    command = ["flockwork", "fetch", job.id, *paths, "--to", top / "command"]
    printed = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    copied = job.fetch(*paths, to=top / "python")
    assert copied == [top / "python" / Path(line).relative_to(top / "command") for line in printed]
    assert entries(top / "python") == entries(top / "command")


@pytest.mark.parametrize("paths", [[], ["*"], [".*"], ["."], ["./out/"], ["x [1]", "many/a?"], ["**/a"]])
def test_patterns_links_and_modes(job, paths, tmp_path):
    compare(job, paths, tmp_path)


@pytest.mark.parametrize("name", ["same", "own$FLOCKWORK_TASK"])
def test_tasks_of_an_array(client, name, tmp_path):
    command = ["sh", "-c", f"echo $FLOCKWORK_TASK >{name}"]
    compare(client.submit(command, array={"lines": ["a", "b"]}, files_in={}, files_out=["*"]).wait(), [], tmp_path)


def test_local_links_are_not_followed_and_private_files_stay_private(job, tmp_path):
    (tmp_path / "mine").mkdir()
    (tmp_path / "out").symlink_to("mine")
    with pytest.raises(flockrun.FlockworkError, match="out is no directory, or a link"):
        job.fetch("out", to=tmp_path)
    assert not os.listdir(tmp_path / "mine")
    (tmp_path / ".rc").touch(0o600)
    os.utime(tmp_path / ".rc", (0, 0))
    assert job.fetch(".rc", to=tmp_path)[0].stat().st_mode & 0o777 == 0o600


def test_lists_of_names_and_wrong_names(job, tmp_path):
    assert job.fetch(["out/a", Path(".rc")], to=tmp_path) == [tmp_path / ".rc", tmp_path / "out/a"]
    assert job.fetch([], to=tmp_path) == []
    with pytest.raises(TypeError, match="`paths` has None"):
        job.fetch(None, to=tmp_path)
    with pytest.raises(flockrun.FlockworkError, match=r"no such files as `other`; it has .*'many/aa'.* more$"):
        job.fetch("other", to=tmp_path)


def test_running_job_says_how_to_get_its_files(client, tmp_path):
    job = client.submit(["sh", "-c", "echo a | tee a; sleep 1000"], files_in={}, files_out=["a"])
    try:
        next(job.logs(follow=True))
        with pytest.raises(flockrun.FlockworkError, match=r"wait\(\).*running=True"):
            job.fetch(to=tmp_path)
        assert job.fetch(to=tmp_path, running=True) == [tmp_path / "a"]
    finally:
        job.cancel()


@pytest.mark.parametrize("links", [{"../a": "b"}, {"/a": "b"}, {"a": "../b"}, {"a": "/b"}])
def test_list_that_leaves_the_directory_is_refused(links):
    with pytest.raises(flockrun.FlockworkError, match="lead out"):
        tree_of("job", {}, {"files": [], "attributes": {"links": links}})


def test_fetched_files_stay_out_of_the_project(client, job, tmp_path):
    (tmp_path / "x [1]").touch()
    os.utime(tmp_path / "x [1]", (0, 0))
    client.store_project(tmp_path)
    for _ in range(2):
        job.fetch("many", "x*", to=tmp_path)
        assert list(Project(tmp_path).files) == ["x [1]"]


def test_no_byte_is_downloaded_twice(client, tmp_path, monkeypatch):
    job = client.submit(["sh", "-c", "seq 700000 >large"], files_in={}, files_out=["large"]).wait()
    content = job.read_file("large")
    whole_parts = Response.parts
    received = 0

    async def breaking_parts(response):
        nonlocal received
        begin = received
        async with aclosing(whole_parts(response)) as parts:
            async for part in parts:
                if received - begin > 1_000_000:
                    raise NoAnswer("the connection was closed")
                received += len(part)
                yield part

    monkeypatch.setattr(Response, "parts", breaking_parts)
    for _ in range(2):
        assert job.fetch(to=tmp_path)[0].read_bytes() == content
    assert received < len(content) + 100_000


def fetch_with(tool, job, to):
    """Returns whether the fetch has succeeded."""
    if tool == "command":
        command = ["flockwork", "--addr", job._client._addr, "fetch", job.id, "--to", to]
        return subprocess.run(command, check=False).returncode == 0
    try:
        job.fetch(to=to)
    except flockrun.FlockworkError:
        return False
    return True


def texts(top):
    return {path.name: path.read_text().strip() for path in top.iterdir() if path.is_file()}


@pytest.mark.parametrize("first", ["command", "python"])
@pytest.mark.parametrize("second", ["command", "python"])
def test_edit_stays_and_other_files_are_replaced(client, first, second, tmp_path):
    (tmp_path / "old").write_text("mine")
    one, two = (
        client.submit(["sh", "-c", f"echo {text} | tee old é edited"], files_in={}, files_out=["*"]).wait()
        for text in "12"
    )
    assert fetch_with(first, one, tmp_path)
    (tmp_path / "edited").write_text("mine")
    for _ in range(2):
        assert not fetch_with(second, two, tmp_path)
        assert texts(tmp_path) == {"old": "2", "é": "2", "edited": "mine", f"edited.flockwork-{two.id[:12]}": "2"}


def test_edit_stays_if_the_local_clock_is_behind(client, tmp_path, monkeypatch):
    job = client.submit(["sh", "-c", "echo job >edited"], files_in={}, files_out=["*"]).wait()
    behind = SimpleNamespace(time=lambda: time.time() - 600)
    monkeypatch.setattr(node_clock, "time", behind)
    monkeypatch.setattr(node_clock, "_latest", None)
    (tmp_path / "edited").write_text("mine")
    os.utime(tmp_path / "edited", (behind.time(), behind.time()))
    assert not fetch_with("python", job, tmp_path)
    assert texts(tmp_path)["edited"] == "mine"


@pytest.mark.parametrize("tool", ["command", "python"])
def test_refused_name_stops_no_other_file(client, tool, tmp_path):
    job = client.submit(["sh", "-c", "touch $(seq 99); ln -s 1 link"], files_in={}, files_out=["*"]).wait()
    (tmp_path / "1").mkdir()
    assert not fetch_with(tool, job, tmp_path)
    assert len(texts(tmp_path)) == 98
    assert (tmp_path / "link").is_symlink()
    assert client.job(job.id)._answer["uncollected"]
    (tmp_path / "1").rmdir()
    assert fetch_with(tool, job, tmp_path)
    assert "uncollected" not in client.job(job.id)._answer


@pytest.mark.parametrize("tool", ["command", "python"])
def test_original_of_data_stays_writable(client, tool, tmp_path):
    (tmp_path / "big").write_text("data")
    job = client.submit(["true"], files_in={"big": client.store(tmp_path / "big")}, data=["big"], files_out=["big"])
    assert fetch_with(tool, job.wait(), tmp_path)
    assert (tmp_path / "big").stat().st_mode & 0o200
