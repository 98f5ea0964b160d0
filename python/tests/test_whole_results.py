"""Tests that a job whose result is incomplete does not pass for a success."""

import os
from pathlib import Path

import pytest

import flockrun
from flockrun import system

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


@pytest.mark.parametrize(("keep_warm", "fate"), [(0, "flockwork fetch"), (10, "will delete")])
def test_warning_says_whether_a_written_file_is_kept(client: flockrun.Client, monkeypatch, keep_warm, fate) -> None:
    monkeypatch.setattr(system, "IS_LINUX", False)
    with flockrun.Executor(client, keep_warm=keep_warm) as executor, pytest.warns(RuntimeWarning, match=fate):
        executor.submit(Path("out.txt").touch).result()
