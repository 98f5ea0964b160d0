"""Starts real clusters for the tests."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator

import pytest

import flockrun
from flockrun.program import find_program


@pytest.fixture(scope="session", autouse=True)
def own_state(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Hides the clusters and settings of the user."""
    for name in [name for name in os.environ if name.startswith("FLOCKWORK_")]:
        del os.environ[name]
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))
    os.environ["PATH"] = f"{os.path.dirname(find_program())}:{os.environ['PATH']}"


@pytest.fixture(scope="session")
def client(own_state: None) -> Iterator[flockrun.Client]:
    with flockrun.up(nodes=3, slots=2) as client:
        yield client


@pytest.fixture
def closed_port() -> Iterator[str]:
    """Returns an address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


class Cluster:
    """Three nodes of which a test can kill one."""

    def __init__(self, state: str) -> None:
        command = [find_program(), "up", "--nodes", "3", "--slots", "2", "-o", "json"]
        environment = os.environ | {"XDG_STATE_HOME": state}
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        self.nodes = json.loads(self.process.stdout.readline())["nodes"]
        self.client = flockrun.Client([node["http_addr"] for node in self.nodes])

    def kill(self, name: str) -> None:
        os.kill(next(node["pid"] for node in self.nodes if node["name"] == name), signal.SIGKILL)


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(str(tmp_path_factory.mktemp("state")))
    yield cluster
    cluster.process.terminate()
    cluster.process.wait()
