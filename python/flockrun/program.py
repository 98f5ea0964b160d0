"""Finds the program `flockwork`, and runs its commands and local clusters."""

from __future__ import annotations

import functools
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import system
from .errors import ClusterUnreachable, FlockworkError
from .version import VERSION

if TYPE_CHECKING:
    from .client import Client

LOGIN_HINT = "to use a cluster on other machines, run `python -m flockrun login`"


def installed_program() -> str | None:
    """Returns the path of the program that was installed with this package, or else of the one in `PATH`."""
    if not system.IS_LINUX:
        return None
    schemes = ["posix_prefix", "posix_user"]
    directories = [os.path.dirname(sys.executable), *(sysconfig.get_path("scripts", scheme) for scheme in schemes)]
    return shutil.which("flockwork", path=os.pathsep.join(directories)) or shutil.which("flockwork")


@functools.cache
def has_own_version(program: str) -> bool:
    """Whether the program belongs to the release of this package. One in `PATH` may be older. Blocks."""
    answer = subprocess.run([program, "--version"], capture_output=True, errors="replace")
    return answer.stdout.split()[1:2] == [VERSION]


def find_program() -> str:
    """Returns the path of the program, or raises an error that says how to get it."""
    path = installed_program()
    if path is None:
        why = "is not installed: install the wheel of flockrun for Linux" if system.IS_LINUX else "runs only on Linux"
        raise FlockworkError(f"the program flockwork {why}\nhint: {LOGIN_HINT}")
    return path


def run_program(
    addr: str | None, token: str | None, directory: Path | None, *arguments: str
) -> subprocess.CompletedProcess[str]:
    """Runs a command with this address and token, or else with the login, and captures its output. Blocks."""
    config = os.environ.get("FLOCKWORK_CONFIG")
    own = {"FLOCKWORK_ADDR": addr, "FLOCKWORK_TOKEN": token, "FLOCKWORK_CONFIG": config and os.path.abspath(config)}
    env = {name: value for name, value in os.environ.items() if name not in own}
    env |= {name: value for name, value in own.items() if value}
    return subprocess.run([find_program(), *arguments], cwd=directory, env=env, capture_output=True, errors="replace")


def json_of(answer: subprocess.CompletedProcess[str]) -> Any:
    """Returns the output of a command, or raises its error."""
    # A program that ignores SIGCHLD sees 0 for every exit code.
    if answer.returncode != 0 or not answer.stdout:
        kind = ClusterUnreachable if answer.returncode == 5 else FlockworkError
        raise kind(answer.stderr.strip().removeprefix("error: "))
    return json.loads(answer.stdout)


@contextmanager
def up(nodes: int = 3, *, slots: int | None = None, dir: str | None = None) -> Iterator[Client]:
    """Runs a local cluster for the duration of a `with` block, like `flockwork up`.

    Each node runs `slots` jobs at once, by default one for each processor. The data stays in `dir`, if it is given.
    """
    from .client import Client

    command = [find_program(), "up", "--nodes", str(nodes), "-o", "json", "--until-stdin-closes"]
    command += ["--slots", str(slots)] if slots is not None else []
    command += ["--dir", dir] if dir is not None else []
    with tempfile.TemporaryFile("w+") as messages:
        # In a session of its own, the cluster does not get the Ctrl-C that is meant for this program.
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,  # ends with this program, even if it is killed
            stdout=subprocess.PIPE,
            stderr=messages,
            text=True,
            start_new_session=True,
        ) as process:
            assert process.stdout is not None
            try:
                ready = process.stdout.readline()
                if ready:
                    with Client([node["http_addr"] for node in json.loads(ready)["nodes"]]) as client:
                        yield client
            finally:
                process.send_signal(signal.SIGTERM)
                process.wait()  # the end of its input would count as a second signal, which kills the nodes
        if not ready:
            messages.seek(0)
            raise FlockworkError(f"the local cluster did not start: {messages.read().strip()}")
