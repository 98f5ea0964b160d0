#!/usr/bin/env python3
"""Times arrays without options on hosts that differ, beside GNU parallel over ssh: `benches/unequal.py PROGRAM...`.

Four hosts have four slots and 400 MB of memory each, and the last host is the odd one. A task sleeps for two seconds,
so the CPUs of this machine decide nothing. Each measurement gets new hosts. Name two programs to compare two builds.

- A time runs until each task has succeeded once. The table gives it in multiples of the best schedule.
- If tasks fail, the user repeats them at once. In real life that comes hours later, so the number of commands matters
  more than the time.
- A host's memory is the limit of a cgroup, so the kernel kills only there.
- GNU parallel has nothing like `--preemptible`, and runs that row without it.
- A command whose exit code belies its tasks gives exit code 1, and so do tasks that still fail after ten commands.

hosts.py describes the hosts, and what they need. This benchmark also needs cc and the cgroup controller `memory`, and
GNU parallel needs sshd, rsync and parallel.
"""

import argparse
import math
import shutil
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import memory_limits
from hosts import MB, USER_HOST, Failed, Hosts, address, isolate, new_hosts
from real_links import start_sshd

HOSTS = 4
ODD_HOST = HOSTS
SLOTS_PER_HOST = 4
HOST_BYTES = 400 << 20
TASK_SECONDS = 2
MODEL_BYTES = 5 * MB
SLOW_MBIT = 5
MAX_COMMANDS = 10
GNU = "GNU parallel"
# `hold MEGABYTES SECONDS LINE` takes the memory within half a second, as a program that loads its data does.
HOLD_C = """
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
int main(int count, char **arguments) {
    long bytes_per_step = atol(arguments[1]) * 1000000 / 5;
    for (int step = 0; step < 5; step++) {
        volatile char *memory = malloc(bytes_per_step);
        for (long at = 0; at < bytes_per_step; at += 4096) memory[at] = 1;
        usleep(100000);
    }
    usleep(atol(arguments[2]) * 1000000 - 500000);
    puts(arguments[3]);
}
"""


@dataclass(frozen=True)
class Work:
    """One kind of work. The best schedule needs `best_rounds` times the seconds of a task."""

    tasks: int
    best_rounds: int
    megabytes: int = 0
    # What the shell script of a task does first on the odd host. It may change $seconds.
    on_odd_host: str = "true"
    # The tasks read a file, and the link to the odd host is slow.
    has_model: bool = False
    options: str = ""
    gnu_options: str = ""
    # An array of this size runs before the measurement, so the cluster could know its hosts.
    earlier_tasks: int = 0

    @property
    def best_seconds(self) -> int:
        return self.best_rounds * TASK_SECONDS

    def commands(self, tool: str, task: Path) -> tuple[str, str]:
        """Returns the first command, and the one that repeats the failed tasks."""
        if tool != GNU:
            options = f"{self.options} --data model" if self.has_model else self.options
            submit = f"flockwork submit --array 1-{self.tasks} {options} --wait -- {task} {{}}"
            return submit, "flockwork retry last --wait"
        logins = ",".join(f"{SLOTS_PER_HOST}/{address(host)}" for host in range(1, HOSTS + 1))
        options = f"{self.gnu_options} --workdir work --basefile model" if self.has_model else self.gnu_options
        parallel = f"seq {self.tasks} | parallel --will-cite -S {logins} --joblog log {options}"
        return f"{parallel} {task}", f"{parallel} --resume-failed {task}"


@dataclass(frozen=True)
class Run:
    seconds: float
    # After each command, the number of tasks that have not yet succeeded.
    remaining: list[int]
    # The successes of each host, such as 16/16/16/0.
    spread: str


def kinds_of_work() -> dict[str, Work]:
    good_slots = SLOTS_PER_HOST * (HOSTS - 1)
    no_module = Work(48, 48 // good_slots, on_odd_host="echo No module named scipy >&2; exit 1")
    # The odd host does best with one round, while the others run four.
    slow = Work(4 * good_slots + SLOTS_PER_HOST, 4, on_odd_host=f"seconds={3 * TASK_SECONDS}")
    much_slower = Work(20, math.ceil(20 / good_slots), on_odd_host=f"seconds={6 * TASK_SECONDS}")
    return {
        # Two tasks fit into a host beside its node.
        "hungry-tasks": Work(32, 32 // (2 * HOSTS), megabytes=130),
        "a-host-lacks-a-module": no_module,
        # GNU parallel counts the first try too.
        "a-host-lacks-a-module-with-retries": replace(no_module, options="--retries 1", gnu_options="--retries 2"),
        "a-slow-host-takes-the-last-tasks": slow,
        "a-host-behind-a-slow-link": Work(8, 1, has_model=True),
        "a-host-becomes-six-times-slower": much_slower,
        "a-host-becomes-six-times-slower-with-preemptible": replace(much_slower, options="--preemptible"),
        "few-tasks-beside-a-slow-host": replace(slow, tasks=8, best_rounds=1, earlier_tasks=slow.tasks),
    }


def install_task(hosts: Hosts, work: Work, ledger: Path) -> Path:
    """Returns a program that appends its host and its argument to `ledger` when it succeeds."""
    hold = hosts.folder / "bin" / "hold"
    subprocess.run(["cc", "-xc", "-", "-o", hold], input=HOLD_C, text=True, check=True)
    task = hosts.folder / "bin" / "task"
    task.write_text(f"""#!/bin/sh -e
        host=$(hostname -I | cut -d" " -f1) seconds={TASK_SECONDS}
        if [ $host = {address(ODD_HOST)} ]; then {work.on_odd_host}; fi
        {"test -s model" if work.has_model else ""}
        exec {hold} {work.megabytes} $seconds "$host $1" >> {ledger}
    """)
    task.chmod(0o755)
    hosts.run(f"touch {ledger}")
    return task


def run_until_done(hosts: Hosts, user: list[str], commands: tuple[str, str], tasks: int, ledger: Path) -> Run:
    first, again = commands
    ledger.write_text("")
    begun = time.monotonic()
    remaining: list[int] = []
    while len(remaining) < MAX_COMMANDS:
        command = again if remaining else first
        *output, exit_code = hosts.run(f"set +e; {command} 2>&1; echo $?", user).splitlines()
        seconds = time.monotonic() - begun
        successes = [line.split() for line in ledger.read_text().splitlines()]
        remaining.append(tasks - len({number for _, number in successes}))
        if not successes or (exit_code == "0") != (remaining[-1] == 0):
            raise Failed(
                "\n".join([f"`{command}` left {remaining[-1]} tasks, with exit code {exit_code}", *output[-5:]])
            )
        if remaining[-1] == 0:
            places = [place for place, _ in successes]
            return Run(seconds, remaining, "/".join(str(places.count(address(host))) for host in hosts.numbers))
    raise Failed(f"{remaining[-1]} tasks still fail after {MAX_COMMANDS} commands")


def measure(work: Work, tool: str) -> Run:
    """`tool` is GNU, or the path of a build."""
    with ExitStack() as stack:
        # The groups must outlast the processes of the hosts.
        groups = {host: stack.enter_context(memory_limits.new_group(HOST_BYTES)) for host in range(1, HOSTS + 1)}
        hosts = stack.enter_context(new_hosts(HOSTS))
        # Counters that stand still hide the load of this machine.
        stat = hosts.folder / "stat"
        stat.write_text(Path("/proc/stat").read_text())
        for host, group in groups.items():
            hosts.daemon_setup[host] = f"echo $$ > {group}/cgroup.procs; mount --bind {stat} /proc/stat"
        ledger = hosts.folder / "ledger"
        task = install_task(hosts, work, ledger)
        if tool == GNU:
            user = start_sshd(hosts)
        else:
            hosts.start_nodes(Path(tool), SLOTS_PER_HOST)
            user = hosts.as_user(USER_HOST)
        if work.has_model:
            hosts.run(f"head -c {MODEL_BYTES} /dev/urandom > model")
            shape = f"root tbf rate {SLOW_MBIT}mbit burst 32k latency 20ms"
            subprocess.run(f"tc qdisc add dev v{ODD_HOST} {shape}".split(), check=True)
        # GNU parallel keeps nothing from one command to the next.
        if work.earlier_tasks and tool != GNU:
            earlier = replace(work, tasks=work.earlier_tasks)
            run_until_done(hosts, user, earlier.commands(tool, task), earlier.tasks, ledger)
        return run_until_done(hosts, user, work.commands(tool, task), work.tasks, ledger)


def cell(runs: list[Run], best_seconds: int, rounds: int) -> str:
    if len(runs) < rounds:
        return f"{rounds - len(runs)} of {rounds} failed"
    multiples = [run.seconds / best_seconds for run in runs]
    spread = f" ({min(multiples):.1f} to {max(multiples):.1f})" if rounds > 1 else ""
    fewest = min(len(run.remaining) for run in runs)
    most = max(len(run.remaining) for run in runs)
    commands = str(most) if fewest == most else f"{fewest} to {most}"
    return f"{statistics.median(multiples):.1f}{spread}, {commands} command{'s' if most > 1 else ''}"


def print_table(runs: dict[str, dict[str, list[Run]]], works: dict[str, Work], tools: list[str], rounds: int) -> None:
    print("| work | best schedule |", " | ".join(tools), "|")
    print("|---" * (len(tools) + 2) + "|")
    for kind, of_tools in runs.items():
        work = works[kind]
        name = kind.partition("-with-")[0].replace("-", " ") + (f", with `{work.options}`" if work.options else "")
        cells = " | ".join(cell(of_tools[tool], work.best_seconds, rounds) for tool in tools)
        print(f"| {name} | {work.best_seconds} s | {cells} |")


def parse_arguments() -> argparse.Namespace:
    kinds = list(kinds_of_work())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, nargs="+", metavar="PROGRAM", help="a build of flockwork")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=kinds, metavar="KIND", help=", ".join(kinds))
    parser.add_argument("--no-gnu", action="store_true", help="leave out GNU parallel")
    arguments = parser.parse_args()
    for program in arguments.programs:
        if not program.is_file():
            parser.error(f"the program {program} is no file")
        if arguments.programs.count(program) > 1:
            parser.error(f"the program {program} is named twice")
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not arguments.no_gnu and not shutil.which("parallel"):
        parser.error("GNU parallel is not in PATH: install it, or add --no-gnu")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    isolate()
    if obstacle := memory_limits.obstacle():
        sys.exit(obstacle)
    works = kinds_of_work()
    builds = [str(program) for program in arguments.programs]
    tools = builds if arguments.no_gnu else [GNU, *builds]
    runs: dict[str, dict[str, list[Run]]] = {kind: {tool: [] for tool in tools} for kind in arguments.kinds}
    failures = 0
    for number in range(1, arguments.rounds + 1):
        for kind in arguments.kinds:
            for tool in tools:
                print(f"round {number}, {kind}, {tool}: ", end="", flush=True)
                try:
                    run = measure(works[kind], tool)
                except Failed as failure:
                    failures += 1
                    print(f"FAILED: {failure}", flush=True)
                    continue
                runs[kind][tool].append(run)
                left = ", ".join(map(str, run.remaining))
                print(f"{run.seconds:.1f} s; tasks left after each command: {left}; ran {run.spread}", flush=True)
    unit = "median and range" if arguments.rounds > 1 else "one round"
    print(f"\nmultiples of the best schedule ({unit}), and the number of commands:\n")
    print_table(runs, works, tools, arguments.rounds)
    if failures:
        sys.exit(f"failed measurements: {failures}")


if __name__ == "__main__":
    main()
