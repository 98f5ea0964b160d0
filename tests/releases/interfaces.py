"""Describes all interfaces of a build except those for Rust, as lines of text.

Each line states one thing that a program may rely on. So an addition adds lines, and a break removes a line.
"""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import command_line
import http_api
import scenario
from builds import HERE, Build
from local_cluster import TIMEOUT_SECONDS, local_cluster


def describe(build: Build) -> set[str]:
    """Returns all lines. The scenario mostly waits, so a second thread finds the other lines meanwhile."""
    with ThreadPoolExecutor(2) as threads:
        parts = [threads.submit(part, build) for part in (with_nodes, without_nodes, with_own_nodes)]
        return {line for part in parts for line in part.result()}


@cache
def without_nodes(build: Build) -> set[str]:
    """Describes the command line and the Python package. These are the same in every run."""
    with local_cluster(build.program) as cluster:
        lines = command_line.describe(cluster, build.source)
    if build.venv.exists():
        command = [build.venv / "bin/python", HERE / "python_names.py"]
        lines.update(subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS).splitlines())
    return lines


def with_nodes(build: Build) -> set[str]:
    """Describes the answers of a cluster. The metrics are read last, because some appear with their first event."""
    with local_cluster(build.program) as cluster:
        lines = scenario.describe(cluster)
        lines |= http_api.describe_openapi(json.loads(cluster.get("/openapi.json")))
        return lines | http_api.describe_metrics(cluster.get("/metrics").decode())


def with_own_nodes(build: Build) -> set[str]:
    """Describes `up`, `down` and `demo`."""
    with local_cluster(build.program) as cluster:
        return scenario.describe_local_clusters(cluster)


def removed(version: str) -> set[str]:
    """Returns what a release had and a later release has taken away."""
    return read_lines(HERE / version / "removed.txt")


def read_lines(path: Path) -> set[str]:
    """Returns the lines of a description, without comments. A missing file has none."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {line for line in lines if line and not line.startswith("#")}
