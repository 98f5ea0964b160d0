"""Compares `Job.fetch` with `flockwork fetch`."""

import os
import subprocess
from contextlib import aclosing
from pathlib import Path

import pytest

import flockrun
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
