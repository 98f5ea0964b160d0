"""Runs nodes and commands of one flockwork program for the checks of releases.

- All addresses are free ports of the loopback interface, and all files lie in one temporary directory.
- A node ends when its standard input closes, so no node outlives the check.
- Every wait has a time limit.
"""

import json
import os
import select
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 90


class CommandError(Exception):
    """A command or a request did not do what the check needs."""


class LocalCluster:
    """Nodes of one program, and the command line that talks to the first of them."""

    def __init__(self, program: Path, home: Path, stack: ExitStack) -> None:
        self.program = program
        self.home = home
        # The directory in which `run` starts commands.
        self.cwd = home
        self.nodes: list[dict[str, Any]] = []
        self.processes: list[subprocess.Popen[str]] = []
        self._stack = stack
        # This port is reserved and nothing listens on it.
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        self.closed_address = f"127.0.0.1:{closed.getsockname()[1]}"

    def environment(self, **variables: str) -> dict[str, str]:
        """Returns an environment that hides the clusters and the settings of the user."""
        address = self.nodes[0]["http_addr"] if self.nodes else self.closed_address
        own = {"HOME": str(self.home), "TMPDIR": str(self.home), "FLOCKWORK_ADDR": address, "FLOCKWORK_DOCKER": "off"}
        return {"PATH": os.environ["PATH"], **own, **variables}

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Starts a command that runs until it is stopped, at the latest with the cluster."""
        with (self.home / "log").open("a") as log:
            process = subprocess.Popen(
                [self.program, *arguments],
                env=self.environment(),
                cwd=self.home,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._stack.callback(stop, process)
        return process

    def next_line(self, process: subprocess.Popen[str]) -> Any:
        """Waits for the next line of JSON of a command that `start` has started."""
        is_readable = select.select([process.stdout], [], [], TIMEOUT_SECONDS)[0]
        line = process.stdout.readline() if is_readable and process.stdout else ""
        if not line:
            raise CommandError(f"{process.args!r} printed no line:\n{(self.home / 'log').read_text()[-2000:]}")
        return json.loads(line)

    def start_node(self, name: str, *options: str, slots: int = 8, profile: str = "local") -> None:
        """Starts a node with the data directory `home/name`, and waits until it is ready."""
        seed = ["--seed", self.nodes[0]["cluster_addr"]] if self.nodes else []
        process = self.start(
            *["node", "--name", name, "--data-dir", name, "--profile", profile, "--slots", str(slots), "-o", "json"],
            *["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--until-stdin-closes", *seed, *options],
        )
        self.nodes.append(self.next_line(process))
        self.processes.append(process)

    def run(self, *arguments: str, stdin: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs a command to its end."""
        return subprocess.run(
            [self.program, *arguments],
            env=self.environment(**variables),
            cwd=self.cwd,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def output(self, *arguments: str, stdin: str = "", **variables: str) -> str:
        """Returns the standard output of a command that must succeed."""
        ended = self.run(*arguments, stdin=stdin, **variables)
        if ended.returncode != 0:
            raise CommandError(f"`{' '.join(arguments)}` exits with {ended.returncode}: {ended.stderr.strip()}")
        return ended.stdout

    def submit(self, *arguments: str, stdin: str = "", **variables: str) -> str:
        """Submits a job and returns its id."""
        return self.output("submit", "-o", "id", *arguments, stdin=stdin, **variables).strip()

    def json(self, *arguments: str) -> Any:
        """Returns the JSON of a command that must succeed."""
        return json.loads(self.output("-o", "json", *arguments))

    def get(self, path: str, node: dict[str, Any] | None = None) -> bytes:
        """Returns the answer of a node, by default the first, to a GET request."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{(node or self.nodes[0])['http_addr']}{path}", timeout=TIMEOUT_SECONDS) as answer:
            return bytes(answer.read())

    def wait_for_agreement(self) -> None:
        """Waits until all nodes are alive and agree."""
        wait_until("all nodes are known", lambda: len(self.output("nodes", "-o", "id").split()) == len(self.nodes))
        wait_until("the nodes agree", lambda: self.run("debug").returncode == 0)


@contextmanager
def local_cluster(program: Path) -> Iterator[LocalCluster]:
    """Returns a cluster without nodes. At the end, stops its processes and deletes its files."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flockwork-releases-")))
        yield LocalCluster(program, home, stack)


def stop(process: subprocess.Popen[str]) -> None:
    """Ends a process in an orderly way, or kills it if that takes too long."""
    process.terminate()
    try:
        process.wait(TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def wait_until(what: str, is_reached: Callable[[], object]) -> None:
    """Asks until a state is reached for which the program has no command that waits."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_reached():
        if time.monotonic() > deadline:
            raise CommandError(f"not within {TIMEOUT_SECONDS} s: {what}")
        time.sleep(0.1)
