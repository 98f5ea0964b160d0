#!/usr/bin/env python3
"""Times work with fewer tasks than slots, beside GNU parallel over ssh: `benches/balance.py PROGRAM`.

Each host has eight slots, and all hosts share one CPU in equal parts. A task needs one second of CPU time and takes all
that its host has, as ffmpeg, numpy or a compiler do. So on an idle host of four, it runs for four seconds. Each
measurement gets new hosts.

- The best placement spreads the tasks evenly over the hosts on which no other program runs.
- Each host has a /proc/stat of its own, in which all CPUs are busy while the host uses up its share.
- A task that fails, is missing or runs twice gives exit code 1.

hosts.py describes the hosts, and what they need. This benchmark also needs cc and the cgroup controller `cpu`, and
`gnu` needs sshd and parallel.
"""

import argparse
import math
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import cpu_quotas
from hosts import USER_HOST, Failed, Hosts, address, as_root, isolate, new_hosts
from real_links import cell, start_sshd

SLOTS_PER_HOST = 8
TOOLS = {"gnu": "GNU parallel", "flockwork": "flockwork"}
# Needs one second of CPU time.
COMPUTE_C = """
#include <time.h>
int main(void) { while (clock() < CLOCKS_PER_SEC) for (volatile int i = 0; i < 100000; i++) {} }
"""
PROCESSES_OF_OTHER_PROGRAM = 3
# Within this time, the gossip loses the load of the nodes' start, and gains that of the other program.
SETTLE_SECONDS = 5
STAT_INTERVAL_SECONDS = 0.1


@dataclass(frozen=True)
class Work:
    """One kind of work. `script` sets the variables $TASK and $TASKS of the shell script `submit`."""

    tasks: int
    submit: str
    gnu_tasks_per_host: int = SLOTS_PER_HOST
    # Another program keeps these hosts busy.
    busy_hosts: tuple[int, ...] = ()

    def best_seconds(self, hosts: int) -> int:
        return math.ceil(self.tasks / (hosts - len(self.busy_hosts))) * hosts

    def script(self, tool: str, hosts: Hosts, task: Path) -> str:
        logins = ",".join(f"{self.gnu_tasks_per_host}/{address(host)}" for host in hosts.numbers)
        commands = f"seq $TASKS | parallel --will-cite -S {logins} $TASK" if tool == "gnu" else self.submit
        return f"TASK={task}; TASKS={self.tasks}; {commands}"


@dataclass(frozen=True)
class Run:
    seconds: float
    # The tasks of each host, such as 2/2/2/2.
    spread: str


def kinds_of_work(hosts: int) -> dict[str, Work]:
    array = "flockwork submit --array 1-$TASKS --wait -- $TASK {}"
    limited_array = f"flockwork submit --array 1-$TASKS --parallel {hosts} --wait -- $TASK {{}}"
    single_jobs = "flockwork wait $(for i in $(seq $TASKS); do flockwork submit -- $TASK $i; done)"
    flow = """for i in $(seq $TASKS); do echo "steps.s$i.run = '$TASK $i'"; done > flow.toml
        flockwork submit --file flow.toml --wait"""
    return {
        "an-array": Work(2 * hosts, array),
        "a-few-at-a-time": Work(3 * hosts, limited_array, gnu_tasks_per_host=1),
        "single-jobs": Work(2 * hosts, single_jobs),
        "steps-of-a-flow": Work(hosts, flow),
        "one-host-is-busy": Work(2 * (hosts - 1), array, busy_hosts=(USER_HOST + 1,)),
    }


def install_task(hosts: Hosts, ledger: Path) -> Path:
    """Returns a program that appends the address of its host to `ledger`, and then computes."""
    compute = hosts.folder / "bin" / "compute"
    subprocess.run(["cc", "-xc", "-", "-o", compute], input=COMPUTE_C, text=True, check=True)
    task = hosts.folder / "bin" / "task"
    task.write_text(f'#!/bin/sh\nhostname -I | cut -d" " -f1 >> {ledger}\nexec {compute}\n')
    task.chmod(0o755)
    hosts.run(f"touch {ledger}")
    return task


def stat_text(seconds: float, busy_seconds: float) -> str:
    """Returns the lines of /proc/stat about the CPUs. Their length is constant, so a file needs no truncation."""
    total = round(seconds * os.sysconf("SC_CLK_TCK"))
    busy = min(total, round(busy_seconds * os.sysconf("SC_CLK_TCK")))
    cpus = os.cpu_count() or 1
    rows = [("cpu ", cpus), *((f"cpu{number}", 1) for number in range(cpus))]
    return "".join(f"{name} {busy * n:012} 0 0 {(total - busy) * n:012} 0 0 0 0 0 0\n" for name, n in rows)


@contextmanager
def own_cpus(hosts: Hosts, groups: dict[int, Path]) -> Iterator[None]:
    """Lets the new daemons of each host run in its cgroup, and see the load of that cgroup in /proc/stat."""
    begun = time.monotonic()
    boot_time = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime"))
    files = {host: hosts.folder / f"stat{host}" for host in groups}
    has_ended = threading.Event()

    def write() -> None:
        for host, group in groups.items():
            with files[host].open("r+") as file:
                file.write(f"{stat_text(time.monotonic() - begun, cpu_quotas.exhausted_seconds(group))}{boot_time}\n")

    def write_regularly() -> None:
        while not has_ended.wait(STAT_INTERVAL_SECONDS):
            write()

    for host, group in groups.items():
        files[host].touch()
        hosts.daemon_setup[host] = f"echo $$ > {group}/cgroup.procs; mount --bind {files[host]} /proc/stat"
    write()
    writer = threading.Thread(target=write_regularly)
    writer.start()
    try:
        yield
    finally:
        has_ended.set()
        writer.join()


def measure(arguments: argparse.Namespace, work: Work, tool: str) -> Run:
    with ExitStack() as stack:
        # The groups must outlast the processes of the hosts.
        groups = {host: stack.enter_context(cpu_quotas.new_group()) for host in range(1, arguments.hosts + 1)}
        hosts = stack.enter_context(new_hosts(arguments.hosts))
        stack.enter_context(own_cpus(hosts, groups))
        ledger = hosts.folder / "ledger"
        task = install_task(hosts, ledger)
        if tool == "gnu":
            user = start_sshd(hosts)
        else:
            hosts.start_nodes(arguments.program, SLOTS_PER_HOST)
            user = hosts.as_user(USER_HOST)
        # A node that started with a quota would offer only that part of a CPU to jobs.
        for group in groups.values():
            cpu_quotas.set_quota(group, 1 / arguments.hosts)
        for host in work.busy_hosts * PROCESSES_OF_OTHER_PROGRAM:
            hosts.start_daemon(host, [*as_root(host), "sh", "-c", "while :; do :; done"])
        time.sleep(SETTLE_SECONDS)
        seconds = hosts.seconds_of(work.script(tool, hosts, task), user)
        starts = ledger.read_text().split()
        spread = "/".join(str(starts.count(address(host))) for host in hosts.numbers)
        if len(starts) != work.tasks:
            raise Failed(f"{work.tasks} tasks should have run, but the hosts ran {spread}")
        return Run(seconds, spread)


def cells(runs: list[Run], best_seconds: int, rounds: int) -> list[str]:
    seconds = [run.seconds for run in runs]
    ratio = f"{statistics.median(seconds) / best_seconds:.2f}" if len(runs) == rounds else ""
    return [cell(seconds, rounds), ratio, ", ".join(dict.fromkeys(run.spread for run in runs))]


def print_table(runs: dict[str, dict[str, list[Run]]], works: dict[str, Work], arguments: argparse.Namespace) -> None:
    heads = [head for tool in arguments.tools for head in (TOOLS[tool], "ratio", "tasks on each host")]
    print("| work | best placement |", " | ".join(heads), "|")
    print("|---" * (len(heads) + 2) + "|")
    for kind, of_tools in runs.items():
        best = works[kind].best_seconds(arguments.hosts)
        row = [text for tool in arguments.tools for text in cells(of_tools[tool], best, arguments.rounds)]
        print(f"| {kind.replace('-', ' ')} | {best} | {' | '.join(row)} |")


def parse_arguments() -> argparse.Namespace:
    kinds = list(kinds_of_work(2))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=kinds, metavar="KIND", help=", ".join(kinds))
    parser.add_argument("--tools", nargs="+", choices=TOOLS, default=list(TOOLS), help="default: both")
    arguments = parser.parse_args()
    if "flockwork" in arguments.tools and not arguments.program.is_file():
        parser.error(f"the program {arguments.program} is no file")
    if arguments.hosts < 2 or arguments.rounds < 1:
        parser.error("--hosts must be at least 2, and --rounds at least 1")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    isolate()
    if obstacle := cpu_quotas.obstacle():
        sys.exit(obstacle)
    works = kinds_of_work(arguments.hosts)
    runs: dict[str, dict[str, list[Run]]] = {kind: {tool: [] for tool in arguments.tools} for kind in arguments.kinds}
    failures = 0
    for number in range(1, arguments.rounds + 1):
        for kind in arguments.kinds:
            for tool in arguments.tools:
                print(f"round {number}, {kind}, {tool}: ", end="", flush=True)
                try:
                    run = measure(arguments, works[kind], tool)
                except Failed as failure:
                    failures += 1
                    print(f"FAILED: {failure}", flush=True)
                    continue
                runs[kind][tool].append(run)
                best = works[kind].best_seconds(arguments.hosts)
                print(f"{run.seconds:.1f} s (best placement {best}); ran {run.spread}", flush=True)
    print(f"\n{arguments.hosts} hosts; seconds, median and range, and the ratio of the median to the best placement:\n")
    print_table(runs, works, arguments)
    if failures:
        sys.exit(f"failed measurements: {failures}")


if __name__ == "__main__":
    main()
