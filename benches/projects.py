#!/usr/bin/env python3
"""Measures projects, shared data and cached sweeps on three local nodes: `benches/projects.py PROGRAM [--small]`.

Prints a table with each figure beside its aim. `--small` only tries the benchmark: its figures mean nothing.
"""

import argparse
import csv
import io
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

MB = 1_000_000
REPEATS = 3


@dataclass(frozen=True)
class Sizes:
    project_files: int
    data_bytes: int
    data_tasks: int
    cached_tasks: int
    memory_bytes: tuple[int, int]


FULL = Sizes(5_000, 500 * MB, 200, 1_000, (500 * MB, 2_000 * MB))
SMALL = Sizes(100, 10 * MB, 12, 20, (10 * MB, 40 * MB))


@dataclass(frozen=True)
class Run:
    seconds: float
    peak_bytes: int
    output: str
    notes: str


@dataclass(frozen=True)
class Cluster:
    program: Path
    desk: Path
    env: dict[str, str]
    pids: list[int]

    def run(self, *arguments: str) -> Run:
        """Runs a command in the user's directory. It must succeed."""
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as notes:
            begun = time.monotonic()
            command = [self.program, *arguments]
            process = subprocess.Popen(command, cwd=self.desk, env=self.env, stdout=output, stderr=notes)
            _, status, usage = os.wait4(process.pid, 0)
            seconds = time.monotonic() - begun
            process.returncode = os.waitstatus_to_exitcode(status)
            output.seek(0)
            notes.seek(0)
            if process.returncode != 0:
                sys.exit(f"flockwork {' '.join(arguments)} failed:\n{notes.read()}")
            return Run(seconds, usage.ru_maxrss * 1024, output.read(), notes.read())

    def peak_bytes_of_nodes(self) -> int:
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return max(int(status.split("VmHWM:")[1].split()[0]) for status in statuses) * 1024


@contextmanager
def new_cluster(program: Path) -> Iterator[Cluster]:
    """Starts three nodes without any stored file."""
    with tempfile.TemporaryDirectory() as home:
        env = {"HOME": home, "PATH": os.environ["PATH"]}
        command = [program, "up", "--nodes", "3", "--dir", f"{home}/nodes", "-o", "json"]
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as up:
            try:
                assert up.stdout is not None
                nodes = json.loads(up.stdout.readline())["nodes"]
                env = {**env, "FLOCKWORK_ADDR": ",".join(node["http_addr"] for node in nodes)}
                desk = Path(home, "desk")
                desk.mkdir()
                yield Cluster(program, desk, env, [node["pid"] for node in nodes])
            finally:
                up.send_signal(signal.SIGINT)


def write_random(path: Path, size: int) -> None:
    with path.open("wb") as file:
        for _ in range(size // MB):
            file.write(os.urandom(MB))


def row(what: str, figure: str, aim: str) -> None:
    print(f"| {what} | {figure} | {aim} |", flush=True)


def second_submit(cluster: Cluster, sizes: Sizes) -> None:
    for number in range(sizes.project_files):
        path = cluster.desk / f"package{number % 50}" / f"module{number}.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(os.urandom(2_000).hex())
    # The job starts later, so that only the submits use the processors.
    submit = ["submit", "--project", "--delay", "1h", "--", "true"]
    row(f"first submit of a project with {sizes.project_files:,} files", f"{cluster.run(*submit).seconds:.2f} s", "")
    runs = []
    for _ in range(REPEATS):
        (cluster.desk / "package0/module0.py").write_text(os.urandom(2_000).hex())
        runs.append(cluster.run(*submit))
    sent = {text for run in runs for text in re.findall(r"; (sent .*)", run.notes)}
    seconds = statistics.median(run.seconds for run in runs)
    row("next submit, with one file changed", f"{seconds:.2f} s, {' or '.join(sent)}", "1 s, and only that file")


def shared_data(program: Path, sizes: Sizes) -> None:
    """Each figure includes the upload, and the download to each node."""
    seconds = []
    for tasks in (3, sizes.data_tasks):
        with new_cluster(program) as cluster:
            write_random(cluster.desk / "corpus.bin", sizes.data_bytes)
            # Each task reads the end of the file, and so needs all of it to have arrived.
            check = f'test "$(tail -c +{sizes.data_bytes - 9} corpus.bin | wc -c)" = 10'
            options = ["--data", "corpus.bin", "--array", f"1-{tasks}", "--wait"]
            seconds.append(cluster.run("submit", *options, "--", "sh", "-c", check).seconds)
    few, many = seconds
    what = f"{sizes.data_tasks} tasks that share {sizes.data_bytes // MB} MB of `--data`"
    row(what, f"{many:.2f} s, {many / few:.2f} times the {few:.2f} s of three tasks", "1.5 times")


def cached_sweep(cluster: Cluster, sizes: Sizes) -> None:
    (cluster.desk / "params.csv").write_text("seed\n" + "".join(f"{seed}\n" for seed in range(sizes.cached_tasks)))
    (cluster.desk / "train.sh").write_text('echo "{\\"loss\\": $1, \\"run\\": \\"$(date +%s%N)\\"}" >result.json')
    options = ["--project", "--table", "params.csv", "--out", "result.json", "--cache", "--wait"]

    def sweep() -> tuple[float, list[str]]:
        seconds = cluster.run("submit", *options, "--", "sh", "train.sh", "{seed}").seconds
        return seconds, [task["run"] for task in csv.DictReader(io.StringIO(cluster.run("results", "last").output))]

    seconds, first = sweep()
    row(f"first sweep of {sizes.cached_tasks:,} tasks", f"{seconds:.2f} s", "")
    later = [sweep() for _ in range(REPEATS)]
    again = sum(old != new for _, runs in later for old, new in zip(first, runs, strict=True))
    row("the same sweep, cached", f"{statistics.median(s for s, _ in later):.2f} s, {again} tasks ran again", "2 s")


def memory(cluster: Cluster, size: int) -> None:
    write_random(cluster.desk / "corpus.bin", size)
    client = cluster.run("run", "--data", "corpus.bin", "--", "cksum", "corpus.bin").peak_bytes
    figure = f"client {client // MB} MB, largest node {cluster.peak_bytes_of_nodes() // MB} MB"
    row(f"peak memory with a file of {size // MB:,} MB", figure, "independent of the size")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="a release build of flockwork")
    parser.add_argument("--small", action="store_true", help="use small sizes")
    args = parser.parse_args()
    program, sizes = args.program.resolve(), SMALL if args.small else FULL
    print("| | measured | aim |\n|---|---|---|")
    with new_cluster(program) as cluster:
        second_submit(cluster, sizes)
    shared_data(program, sizes)
    with new_cluster(program) as cluster:
        cached_sweep(cluster, sizes)
    for size in sizes.memory_bytes:
        with new_cluster(program) as cluster:
            memory(cluster, size)


if __name__ == "__main__":
    main()
