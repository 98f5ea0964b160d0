#!/usr/bin/env python3
"""Measures the CPU time that the owner of an array needs for a task: `benches/owner.py PROGRAM NODES SLOTS`.

It calibrates `--charge` of the simulated benchmark `scale`. The nodes are real and encrypted. A task sleeps for 0.5 to
1.5 seconds. The owner runs none of them, because their processes would count as its work.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

ROUNDS = 12


def cpu_seconds(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


def measure(program: Path, nodes: int, slots: int, stack: ExitStack) -> None:
    home = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
    env = {"PATH": os.environ["PATH"], "HOME": home}

    def start(number: int, *options: str) -> tuple[int, dict[str, str]]:
        options += (f"--name=n{number}", f"--data-dir={home}/{number}", f"--slots={slots}", "--docker=off")
        command = [str(program), "node", "--output=json", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options]
        node = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        stack.callback(stack.enter_context(node).kill)
        assert node.stdout
        return node.pid, json.loads(node.stdout.readline())

    def run(*words: str) -> str:
        return subprocess.check_output([program, *words], env=env, cwd=home, text=True, timeout=600).strip()

    owner, addresses = start(0)
    env["FLOCKWORK_ADDR"] = addresses["http_addr"]
    for number in range(1, nodes):
        start(number, f"--seed={addresses['cluster_addr']}")
    for number in range(nodes):
        run("run", "--require", f"node=n{number}", "--", "true")
    times = [round(random.uniform(0.5, 1.5), 3) for _ in range((nodes - 1) * slots * ROUNDS)]
    Path(home, "times").write_text("".join(f"{seconds}\n" for seconds in times))
    while True:
        array = run("submit", "--hold", "--require", "node!=n0", "-a", "times", "--", "sleep", "{}")
        if json.loads(run("where", array, "-o", "json"))["active_replicas"][0]["name"] == "n0":
            break
    begun, before = time.monotonic(), cpu_seconds(owner)
    run("resume", array)
    run("wait", array)
    micros, rate = (cpu_seconds(owner) - before) / len(times) * 1e6, len(times) / (time.monotonic() - begun)
    print(f"{nodes} nodes: {rate:.0f} tasks a second; a task takes {micros:.0f} µs on the owner")


if __name__ == "__main__":
    if len(sys.argv) != 4 or not all(word.isdigit() for word in sys.argv[2:]) or int(sys.argv[2]) < 2:
        sys.exit(__doc__)
    with ExitStack() as cleanups:
        measure(Path(sys.argv[1]).resolve(), int(sys.argv[2]), int(sys.argv[3]), cleanups)
