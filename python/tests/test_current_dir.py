"""A job starts in the current directory only on a node that shares it."""

import json
import os
from pathlib import Path

import pytest

from flockrun import Executor, FlockworkError, current_dir

CASES = json.loads((Path(__file__).parents[2] / "tests/common/commands_with_paths.json").read_text())

pytestmark = pytest.mark.quick


def test_command_needs_the_directory_if_a_word_names_something_there(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for file in map(Path, CASES["files"]):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    assert [[command, current_dir.path_in_command(command)] for command, _ in CASES["commands"]] == CASES["commands"]


def test_last_line_of_a_long_array_is_searched(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    spec = {"command": ["cat", "./data/{}"], "array": {"lines": [str(line) for line in range(5_000)]}}
    assert current_dir.path_in_spec(spec) is None
    Path("data/4999").touch()
    assert current_dir.path_in_spec(spec) == "./data/4999"
    assert current_dir.path_in_spec(spec | {"command": ["ls", "./d?ta/{}"]}) == "./d?ta/4999"


def test_mount_has_an_address_only_if_it_names_a_server():
    cases = json.loads((Path(__file__).parents[2] / "tests/common/mounts.json").read_text())
    found = {path: current_dir.address_in_mounts("\n".join(cases["mounts"]), path) for path in cases["addresses"]}
    assert found == cases["addresses"]


def test_nodes_with_another_directory_at_the_path_do_not_use_it(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("fit.sh").write_text("echo fit")
    client = cluster.client
    # Only the hash of the host and the mounts can tell the nodes that this is their directory.
    own = current_dir.directory_id() | {"inode": 0}
    monkeypatch.setattr(current_dir, "directory_id", lambda: own)
    assert client.run(["sh", "fit.sh"]).stdout == "fit\n"
    with Executor(client) as executor:
        assert executor.submit(os.path.exists, "fit.sh").result()
    with pytest.raises(FlockworkError, match="project"):
        client.submit(["sh", "fit.sh"], cache=True)

    own["host"] ^= 1
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")  # a copy of this environment would need PyPI
    with pytest.raises(FlockworkError, match="needs `fit.sh`"):
        client.submit(["sh", "fit.sh"])
    with pytest.raises(FlockworkError, match="fit.sh`"):
        client.submit(["sh", os.path.abspath("fit.sh")])
    assert client.run(["env", "ls"]).stdout == ""
    assert client.run(["sh", "fit.sh"], cwd=".").stdout == "fit\n"
    with Executor(client) as executor:
        with pytest.raises(FlockworkError, match="needs `.*/fit.sh`"):
            executor.submit(os.path.exists, "fit.sh").result()
