"""Gives this package the cases with which the binary is tested, and checks that inputs leave the nodes."""

import asyncio
import subprocess
import sys
import time
import types
import warnings
from pathlib import Path

import pytest

from flockrun import Client, FlockworkError, leases
from flockrun.file_rules import tomllib
from flockrun.program import find_program
from flockrun.project import Project

SHARED = tomllib.loads((Path(__file__).parents[2] / "tests/cluster/files/sync/cases.toml").read_text())


def shell(directory: Path, script: str) -> str:
    command = ["sh", "-ec", SHARED["prelude"] + script]
    return subprocess.run(command, cwd=directory, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@pytest.mark.quick
@pytest.mark.parametrize("name", [name for name, case in SHARED["cases"].items() if not case.get("only_sync")])
def test_case_sends_its_files_or_is_refused(tmp_path, name):
    case = SHARED["cases"][name]
    root = shell(tmp_path, f"{case['setup']}\npwd")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            sent = " ".join(sorted(path for path in Project(root).files if not path.endswith("ignore")))
            said = " ".join(str(warning.message) for warning in caught)
        except FlockworkError as error:
            sent, said = None, str(error)
    assert sent == case.get("sent"), said
    assert [text for text in case.get("says", []) if text not in said] == [], said


def address_of(client):
    return client.nodes()[0]["addresses"]["http"]


@pytest.mark.quick
def test_file_that_a_job_has_returned_is_sent(client: Client, tmp_path):
    shell(tmp_path, f"{find_program()} --addr {address_of(client)} run --sync -- touch passwörter-secret.txt")
    assert list(Project(tmp_path).files) == ["passwörter-secret.txt"]


def wait_until_gone(client, *files):
    deadline = time.monotonic() + 90
    for file in files:
        url = f"http://{address_of(client)}/v1/files/{file['id']}"
        while shell(Path(), f"curl -s -o /dev/null -w '%{{http_code}}' {url}") != "404":
            assert time.monotonic() < deadline, f"the cluster still has {file}"
            time.sleep(0.5)


def test_removal_and_refusal_free_inputs_that_a_later_submit_stores_again(client: Client, tmp_path):
    (tmp_path / "a").write_text("of a project\n")
    project, removed, refused = client.store_project(tmp_path), client.store(b"removed\n"), client.store(b"refused\n")
    large = client.store(b"x" * (leases.MAX_KEPT_BYTES + 1))
    job = client.submit(["true"], files_in={"./": project, "b": removed, "large": large}).wait()
    shell(tmp_path, f"{find_program()} --addr {address_of(client)} rm {job.id}")
    with pytest.raises(FlockworkError, match="files_out"):
        client.submit(["true"], files_in={"c": refused}, files_out=[f"part{number}" for number in range(101)])
    wait_until_gone(client, project, removed, refused)
    inputs = {"./": project, "b": removed, "c": refused, "large": large}
    assert client.run(["cat", "a", "b", "c"], files_in=inputs).stdout == "of a project\nremoved\nrefused\n"


def test_removal_frees_the_inputs_of_snakemake_and_a_later_job_gets_them_again(client: Client, tmp_path, monkeypatch):
    # The plugin's own `__init__` needs Snakemake.
    package = types.ModuleType("plugin")
    package.__path__ = [str(next(Path(__file__).parents[1].glob("snakemake-*/snakemake_*_flockwork")))]
    monkeypatch.setitem(sys.modules, "plugin", package)
    from plugin.transfers import PIECE_BYTES, AsyncClient, Bundle, Transfers

    (tmp_path / "large").write_bytes(b"s" * PIECE_BYTES + b"end")

    async def run_twice():
        async with AsyncClient(address_of(client)) as sender:
            transfers = Transfers(sender)
            for is_first in True, False:
                sent = await transfers.send(Bundle([tmp_path / "large"]))
                job = client.submit(["grep", "-q", "end", f".{tmp_path}/large"], files_in={"./": dict(sent)}).wait()
                assert job.state == "succeeded"
                if is_first:
                    [large] = await transfers.store([tmp_path / "large"])
                    shell(tmp_path, f"{find_program()} --addr {address_of(client)} rm {job.id}")
                    wait_until_gone(client, sent, large)

    asyncio.run(run_twice())
