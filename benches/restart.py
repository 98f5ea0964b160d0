#!/usr/bin/env python3
"""Measures how long a restarting node does not answer, without and with stored jobs: `benches/restart.py PROGRAM`."""

import argparse
import json
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from projects import REPEATS, Cluster, new_cluster

STORED_JOBS = 10_000


def longest_silence(cluster: Cluster) -> float:
    """Restarts a node, and returns the seconds of the slowest `ps` through it meanwhile."""
    node = json.loads(cluster.run("nodes", "-o", "json").output)[0]
    through_node = replace(cluster, env={**cluster.env, "FLOCKWORK_ADDR": node["addresses"]["http"]})
    longest = 0.0
    with ThreadPoolExecutor() as pool:
        restart = pool.submit(cluster.run, "restart", node["id"])
        while not restart.done():
            longest = max(longest, through_node.run("ps", "-q", "-n", "1").seconds)
            time.sleep(0.01)
        restart.result()
    return longest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    with new_cluster(parser.parse_args().program.resolve()) as cluster:
        empty = statistics.median(longest_silence(cluster) for _ in range(REPEATS))
        print(f"without jobs: {empty:.2f} s", flush=True)
        cluster.run("submit", "--array", f"1-{STORED_JOBS}", "--wait", "--", "true")
        full = statistics.median(longest_silence(cluster) for _ in range(REPEATS))
        print(f"with {STORED_JOBS:,} jobs: {full:.2f} s, {full / empty:.1f} times")


if __name__ == "__main__":
    main()
