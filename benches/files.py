#!/usr/bin/env python3
"""Measures large files and trees on three local nodes, beside rsync: `benches/files.py PROGRAM [PART...]`.

The parts are `large`, `trees`, `checkpoints` and `link`, which needs root. rsync writes three copies at once, over
plain TCP, and syncs them. flockwork also makes three synced copies, and runs a job that gets or writes the files.
"""

import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from projects import MB, REPEATS, Cluster, new_cluster, row, write_random

LARGE_BYTES = 500 * MB
IMAGE_BYTES = 3_000
CHECKPOINT_BYTES = 200 * MB


def seconds_of(work: Callable[[], object]) -> float:
    os.sync()
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


def wait_until(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit("a wait has timed out")
        time.sleep(0.02)


@contextmanager
def rsync() -> Iterator[Callable[[Path], None]]:
    """Starts a daemon. Yields a function that makes three copies of a file or a directory."""
    with tempfile.TemporaryDirectory() as root:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        user = "uid = 0\n" if os.getuid() == 0 else ""
        Path(root, "conf").write_text(f"use chroot = no\n{user}[to]\npath = {root}\nread only = no\n")
        url = f"rsync://127.0.0.1:{port}/to"

        def copy(path: Path) -> None:
            copies = [subprocess.Popen(["rsync", "-rt", path, f"{url}/{number}/"]) for number in range(3)]
            if any(process.wait() for process in copies):
                sys.exit("rsync has failed")
            os.sync()

        options = ["--daemon", "--no-detach", "--address=127.0.0.1", f"--port={port}", f"--config={root}/conf"]
        with subprocess.Popen(["rsync", *options], stdin=subprocess.DEVNULL) as daemon:
            try:
                wait_until(lambda: subprocess.run(["rsync", url], capture_output=True, check=False).returncode == 0)
                yield copy
            finally:
                daemon.terminate()


def stored_bytes(cluster: Cluster) -> list[int]:
    """The size of the pieces on each node."""
    sizes = []
    for blobs in cluster.desk.parent.glob("nodes/*/data/blobs"):
        sizes.append(0)
        for piece in blobs.glob("?" * 64):
            with suppress(FileNotFoundError):
                sizes[-1] += piece.stat().st_size
    return sizes


def run_job(cluster: Cluster, *arguments: str) -> float:
    """Returns the seconds until the job has ended, and all nodes have all pieces."""
    begun = time.monotonic()
    cluster.run("submit", "--wait", *arguments)
    wait_until(lambda: len(set(stored_bytes(cluster))) == 1)
    return time.monotonic() - begun


def beside(own: float, other: float) -> tuple[str, str]:
    return f"{own:.2f} s, {own / other:.2f} times", f"{other:.2f} s"


def large_file(cluster: Cluster) -> tuple[float, ...]:
    write_random(cluster.desk / "corpus", LARGE_BYTES)
    with rsync() as copy:
        other = seconds_of(lambda: copy(cluster.desk / "corpus"))
    os.sync()
    with ThreadPoolExecutor() as pool:
        upload, submits = pool.submit(run_job, cluster, "--data", "corpus", "--", "true"), []
        while not upload.done():
            submits.append(cluster.run("submit", "--hold", "--", "true").seconds)
            time.sleep(0.2)
    counts = (Path(f"/proc/{pid}/io").read_text() for pid in cluster.pids)
    written = sum(int(text.split("\nwrite_bytes:")[1].split()[0]) for text in counts)
    write_random(cluster.desk / "model", LARGE_BYTES)
    os.sync()
    out = run_job(cluster, "--cwd", str(cluster.desk), "--out", "model", "--", "true")
    return other, upload.result(), out, written / LARGE_BYTES, max(submits)


def large(program: Path) -> None:
    rounds = []
    for _ in range(REPEATS):
        with new_cluster(program) as cluster:
            rounds.append(large_file(cluster))
    other, data, out, written, slowest = map(statistics.median, zip(*rounds, strict=True))
    row(f"{LARGE_BYTES // MB} MB by `--data`", *beside(data, other))
    row("the same by `--out`", *beside(out, other))
    row("bytes that the nodes write for each byte of `--data`", f"{written:.2f}", "")
    row("slowest submit during that upload", f"{slowest:.2f} s", "")


def tree(cluster: Cluster, files: int) -> None:
    images = cluster.desk / "images"
    for number in range(files):
        (images / str(number % 100)).mkdir(parents=True, exist_ok=True)
        (images / f"{number % 100}/{number}.png").write_bytes(os.urandom(IMAGE_BYTES))
    job = ["--data", "images", "--require", "node=node-1", "--", "test", "-s", "images/7/7.png"]
    os.sync()
    own, again = run_job(cluster, *job), cluster.run("submit", "--wait", *job)
    with rsync() as copy:
        row(f"{files:,} files of 3 kB by `--data`", *beside(own, seconds_of(lambda: copy(images))))
        row("the same again", *beside(again.seconds, seconds_of(lambda: copy(images))))
    row(
        "peak memory of a node; of the command",
        f"{cluster.peak_bytes_of_nodes() // MB} MB; {again.peak_bytes // MB} MB",
        "",
    )


def trees(program: Path) -> None:
    for files in (10_000, 50_000, 100_000):
        with new_cluster(program) as cluster:
            tree(cluster, files)


def checkpoints(program: Path) -> None:
    script = f'for i in $(seq 8); do head -c {CHECKPOINT_BYTES} /dev/urandom | "$0" pod checkpoint -; done'
    with new_cluster(program) as cluster, ThreadPoolExecutor() as pool:
        job, most = pool.submit(run_job, cluster, "--", "sh", "-ec", script, str(program)), 0
        while not job.done():
            most = max(most, *stored_bytes(cluster))
            time.sleep(0.05)
        job.result()
    row("most checkpoints on a replica, of eight with 200 MB", f"{most / CHECKPOINT_BYTES:.1f}", "")


def link(program: Path) -> None:
    if os.getuid() != 0:
        return row("40 MiB over 10 Mbit/s", "skipped: needs root", "")
    script = Path(__file__).with_name("slow-link")
    own, other = map(float, subprocess.check_output(["unshare", "--net", script, program], timeout=400).split())
    return row(
        "40 MiB over 10 Mbit/s", *(f"{it:.1f} s, {40 * 2**20 * 8e-7 / it:.0%} of the line" for it in (own, other))
    )


if __name__ == "__main__":
    parts = {part.__name__: part for part in (large, trees, checkpoints, link)}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(parts) or not shutil.which("rsync"):
        sys.exit(__doc__)
    print("| | flockwork | rsync |\n|---|---|---|")
    for name in sys.argv[2:] or parts:
        parts[name](Path(sys.argv[1]).resolve())
