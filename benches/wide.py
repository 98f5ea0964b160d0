#!/usr/bin/env python3
"""Times sixteen everyday features, each beside the plain way to do the same: `benches/wide.py PROGRAM...`.

Each measurement gets three new hosts that run two tasks each, and share the user's folder. Several programs take turns,
so other work on the machine slows all of them.

- The CPU time counts commands, nodes and jobs. On a busy machine, it is more reliable than the wall time.
- In the rows `far-*`, the user is behind a line of 60 ms and 20 Mbit/s, and ssh has its connection open already.
- $SIZE multiplies all inputs. Both results are checked, and a wrong one gives exit code 1.
- `python-calls` needs $PYTHON: an interpreter with flockrun, which all users can read.

hosts.py describes the hosts, and what they need. The rows also need /dev/net/tun, rsync, make, parallel and sshd.
"""

import argparse
import itertools
import json
import os
import shlex
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from delay_line import delay_line
from hosts import MB, NOBODY, TIMEOUT_SECONDS, USER_HOST, Failed, address, isolate, new_hosts, wait_until
from real_links import SLOTS_PER_HOST, start_sshd

SIZE = float(os.environ.get("SIZE", "1"))
LAPTOP = 4
ROUND_TRIP_MS = 60
MBIT = 20
QUEUE_MS = 50
SERVER = address(USER_HOST)
COPIES_FOR_HOSTS = "seq 3 | xargs -P3 -I{} rsync -a . ../remote/{}"


@dataclass(frozen=True)
class Plan:
    """Two scripts with the same output. They start in `ours` and `theirs`, and `remote` stands for a host."""

    title: str
    ours: str
    baseline: str
    theirs: str
    output: object


@dataclass(frozen=True)
class Cost:
    seconds: float
    cpu_seconds: float
    # On the laptop's line, in both directions. None without a laptop.
    megabytes: float | None


class Lab:
    """The hosts of one measurement."""

    def __init__(self, program: Path, stack: ExitStack) -> None:
        self.stack = stack
        self.hosts = stack.enter_context(new_hosts(LAPTOP))
        self.hosts.timeout_seconds = round(2 * TIMEOUT_SECONDS * max(1, SIZE))
        self.hosts.daemon_setup = dict.fromkeys(self.hosts.numbers, "umount user")
        self.folder = self.hosts.work_folder
        self.remote = self.folder / "remote"
        self.users = dict.fromkeys(("ours", "theirs"), self.hosts.as_user(USER_HOST))
        self.is_far = False
        servers = replace(self.hosts, numbers=range(1, LAPTOP))
        servers.start_nodes(program, SLOTS_PER_HOST, ["FLOCKWORK_CPUS=8", "FLOCKWORK_DOCKER=off"])
        self.run("mkdir ours theirs remote; flockwork run --each-node -- true")

    def run(self, script: str) -> str:
        """Runs a script on the first host."""
        return self.hosts.run(in_bash(script)).strip()

    def write(self, name: str, text: str) -> None:
        for side in self.users:
            path = self.folder / side / name
            path.write_text(text)
            os.chown(path, NOBODY, NOBODY)

    def write_project(self, files: int, top: str = ".") -> None:
        """Each file has one line of 2,000 bytes, and a directory has 50 files."""
        self.run(f"mkdir -p {{ours,theirs}}/{top}/d{{0..{files // 50}}}")
        for number in range(files):
            self.write(f"{top}/d{number // 50}/f{number}.py", os.urandom(1_000).hex() + "\n")

    def move_to_laptop(self) -> None:
        """Lets the timed scripts run behind the line."""
        self.stack.enter_context(delay_line(LAPTOP, ROUND_TRIP_MS))
        replace(self.hosts, numbers=range(LAPTOP, LAPTOP + 1)).limit_links(MBIT, QUEUE_MS)
        ssh_user = start_sshd(replace(self.hosts, numbers=range(USER_HOST, USER_HOST + 1)), LAPTOP)
        # The first connection decides about the compression of all that share it.
        self.hosts.run(f"ssh -O exit {SERVER}; ssh -C {SERVER} true >/dev/null 2>&1", ssh_user)
        self.users = {"ours": self.hosts.as_user(LAPTOP), "theirs": ssh_user}
        token = self.run("flockwork token create ana --role admin -o id")
        self.hosts.run(f"echo {token} | flockwork login; flockwork run --own-dir -- true", self.users["ours"])
        self.is_far = True

    def measure(self, side: str, script: str, expected: object) -> Cost:
        cpu_before, bytes_before, begun = cpu_seconds(), bytes_on_line(), time.monotonic()
        output = self.hosts.run(in_bash(f"cd {side}; {script}"), self.users[side]).strip()
        seconds, cpu = time.monotonic() - begun, cpu_seconds() - cpu_before
        if output != str(expected):
            raise Failed(f"`{script}` prints {output[:100]!r} instead of {expected!r}")
        return Cost(seconds, cpu, (bytes_on_line() - bytes_before) / MB if self.is_far else None)


def in_bash(script: str) -> str:
    return f"exec bash -eo pipefail -c {shlex.quote(script)}"


def cpu_seconds() -> float:
    """Sums all processes of the benchmark's PID namespace, with their ended children."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            ticks += sum(map(int, stat.read_text().rsplit(")", 1)[1].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def bytes_on_line() -> int:
    [link] = json.loads(subprocess.check_output(["ip", "-s", "-j", "link", "show", f"v{LAPTOP}"]))
    return sum(link["stats64"][way]["bytes"] for way in ("rx", "tx"))


def scaled(count: int) -> int:
    return max(2, round(count * SIZE))


# Each row prepares its input.
ROWS: dict[str, Callable[[Lab], Plan]] = {}


def row(prepare: Callable[[Lab], Plan]) -> Callable[[Lab], Plan]:
    ROWS[prepare.__name__.replace("_", "-")] = prepare
    return prepare


@row
def sync_after_an_edit(lab: Lab) -> Plan:
    files = scaled(20_000)
    lab.write_project(files)
    lab.run("cd ours; flockwork run --sync -- true; rsync -a ../theirs/ ../remote")
    edit, task = "echo edited > d0/f0.py", "cp d0/f0.py result"
    return Plan(
        f"a command after one edit, in {files:,} files",
        f"{edit}; flockwork run --sync -- {task}; cat result",
        "rsync",
        f"{edit}; rsync -a . ../remote; (cd ../remote; {task}); rsync -a ../remote/ .; cat result",
        "edited",
    )


@row
def sync_tasks(lab: Lab) -> Plan:
    tasks = scaled(40)
    lab.write_project(5_000)
    task, count = "cp d0/f0.py {}.out", "cat *.out | wc -l"
    run_all = f"seq {tasks} | xargs -P6 -I{{}} {task}"
    return Plan(
        f"{tasks} tasks with `--sync` of 5,000 files",
        f"seq {tasks} | flockwork parallel --sync '{task}'; {count}",
        "rsync to three hosts, xargs",
        f"{COPIES_FOR_HOSTS}; cd ../remote/1; {run_all}; rsync -a . ../../theirs; {count}",
        tasks,
    )


@row
def data_tasks(lab: Lab) -> Plan:
    tasks = scaled(40)
    lab.write_project(5_000, "set")
    task = "cat set/d0/f0.py"
    return Plan(
        f"{tasks} tasks with `--data` of 5,000 files",
        f"flockwork submit --data set --array 1-{tasks} --wait -- {task} >&2; flockwork logs last | wc -l",
        "rsync to three hosts, xargs",
        f"{COPIES_FOR_HOSTS}; cd ../remote/1; seq {tasks} | xargs -P6 -I{{}} {task} | wc -l",
        tasks,
    )


@row
def make_recipes(lab: Lab) -> Plan:
    recipes = scaled(100)
    lab.write_project(1_000)
    lab.write("Makefile", f"all: $(addsuffix .out,$(shell seq {recipes}))\n%.out:\n\t$(RUN) cp d0/f0.py $@\n")
    return Plan(
        f"{recipes} recipes of make, in 1,000 files",
        "make -sj6 RUN='flockwork run --sync --'; cat *.out | wc -l",
        "rsync to three hosts, make",
        f"{COPIES_FOR_HOSTS}; cd ../remote/1; make -sj6; rsync -a . ../../theirs; cat *.out | wc -l",
        recipes,
    )


@row
def same_data_again(lab: Lab) -> Plan:
    size = scaled(300) * 10**6
    lab.run(f"""head -c {size} /dev/urandom > ours/big; ln ours/big theirs; rsync -a theirs/ remote
        cd ours; flockwork run --each-node --data big -- true""")
    return Plan(
        f"five commands with the same {size // 10**6} MB",
        "for i in $(seq 5); do flockwork run --data big -- stat -c %s big; done | uniq",
        "rsync",
        "for i in $(seq 5); do rsync -a big ../remote; stat -c %s ../remote/big; done | uniq",
        size,
    )


@row
def many_results(lab: Lab) -> Plan:
    files = scaled(20_000)
    task = f"mkdir -p out/a; cd out/a; seq {files} | split -l1 -a6"
    count = "find out -type f -exec cat {} + | sort -u | wc -l"
    return Plan(
        f"{files:,} small files return",
        f"flockwork run --sync -- sh -c '{task}'; {count}",
        "rsync",
        f"(cd ../remote; {task}); rsync -a ../remote/ .; {count}",
        files,
    )


@row
def parallel_on_full_nodes(lab: Lab) -> Plan:
    tasks, jobs = 1_000, scaled(100_000)
    lab.write("jobs", '{"command": ["true"], "hold": true}\n' * jobs)
    lab.run("flockwork submit -f ours/jobs")
    count = "sort -u | wc -l"
    return Plan(
        f"{tasks:,} tasks of `parallel`, on nodes with {jobs:,} jobs",
        f"seq {tasks} | flockwork parallel echo | {count}",
        "`submit --array`",
        f"flockwork submit --array 1-{tasks} --wait -- sh -c 'echo {{}}' >&2; flockwork logs last | {count}",
        tasks,
    )


@row
def sbatch_array(lab: Lab) -> Plan:
    tasks = scaled(500)
    lab.write("task.sh", "#!/bin/sh\necho $SLURM_ARRAY_TASK_ID\n")
    # The PID namespace hides the processes that every real machine has.
    lab.run("flockwork slurm install ../../bin; for i in $(seq 500); do sleep inf >/dev/null 2>&1 & done")
    count = "cat *.out | sort -u | wc -l"
    return Plan(
        f"{tasks:,} tasks of `sbatch`, beside 500 idle processes",
        f"sbatch --wait --array 1-{tasks} task.sh >&2; {count}",
        "xargs",
        f"seq {tasks} | xargs -P6 -I{{}} sh -c 'SLURM_ARRAY_TASK_ID={{}} exec sh task.sh > {{}}.out'; {count}",
        tasks,
    )


@row
def squeue_late_in_an_array(lab: Lab) -> Plan:
    ended = scaled(6_000)
    lab.run(f"""flockwork slurm install ../../bin
        flockwork submit --array 0-{ended} -- sh -c 'test {{}} != 0 || sleep inf'""")
    wait_until("the tasks end", lambda: f" {ended} of " in lab.run("flockwork job last"), lab.hosts.timeout_seconds)
    five_times = "for i in $(seq 5); do {} | wc -l; done | uniq".format
    return Plan(
        f"five times `squeue`, after {ended:,} tasks of an array",
        five_times("squeue -h"),
        "`ps --state running`",
        five_times("flockwork ps last --state running -o id"),
        1,
    )


@row
def flow_in_a_row(lab: Lab) -> Plan:
    steps = scaled(1_000)
    flow, makefile = "", "s0:\n"
    for step in range(1, steps + 1):
        after = [f"s{step - 1}"] if step > 1 else []
        flow += f'[steps.s{step}]\nrun = "echo {step} >> {lab.folder}/ours/log"\nafter = {after}\n'
        makefile += f"s{step}: s{step - 1}\n\techo {step} >> log\n"
    lab.write("flow.toml", flow)
    lab.write("Makefile", makefile)
    count = "sort -cnu log; wc -l < log"
    return Plan(
        f"a flow of {steps:,} steps in a row",
        f"flockwork submit -f flow.toml --wait >&2; {count}",
        "make",
        f"make -s s{steps}; {count}",
        steps,
    )


@row
def python_calls(_: Lab) -> Plan:
    calls = scaled(500)

    def script(module: str, executor: str) -> str:
        total = f"sum(pool.submit(abs, -1).result() for _ in range({calls}))"
        return f"{os.environ['PYTHON']} -c 'import {module}\nwith {module}.{executor}(6) as pool: print({total})'"

    return Plan(
        f"{calls:,} Python calls, one after the other",
        script("flockrun", "Executor"),
        "`ProcessPoolExecutor`",
        script("concurrent.futures", "ProcessPoolExecutor"),
        calls,
    )


@row
def far_tail(lab: Lab) -> Plan:
    lines = scaled(3_000_000)
    job = lab.run(f"seq {lines} > remote/log; flockwork submit --wait -- cat remote/log")
    lab.move_to_laptop()
    return Plan(
        f"far: the last of {lines:,} lines",
        f"flockwork logs --tail 1 {job}",
        "ssh",
        f"ssh {SERVER} tail -1 {lab.remote}/log",
        lines,
    )


@row
def far_output(lab: Lab) -> Plan:
    lines = scaled(400_000)
    line = f'"INFO step %d of {lines}: loss %.4f, rate 0.001\\n", n, rand()'
    lab.write("print.awk", f"BEGIN {{ for (n = 0; n < {lines}; n++) printf {line} }}")
    lab.move_to_laptop()
    task = f"awk -f {lab.folder}/ours/print.awk"
    return Plan(
        f"far: {lines:,} lines of output",
        f"flockwork run -- {task} | wc -l",
        "`ssh -C`",
        f"ssh {SERVER} {task} | wc -l",
        lines,
    )


@row
def far_pipe(lab: Lab) -> Plan:
    lines = scaled(1_500_000)
    lab.move_to_laptop()
    blocks, total = "--pipe --block 100k wc -l", "awk '{ sum += $1 } END { print sum }'"
    return Plan(
        f"far: `parallel --pipe` with {lines:,} lines",
        f"seq {lines} | flockwork parallel --wd ... {blocks} | {total}",
        "`ssh -C`, GNU parallel",
        f"seq {lines} | ssh {SERVER} parallel --will-cite -j6 {blocks} | {total}",
        lines,
    )


@row
def far_fetch(lab: Lab) -> Plan:
    tasks = scaled(600)
    job = lab.run(f"""flockwork submit --own-dir --array 1-{tasks} --out {{}}.out --wait -- sh -c 'echo {{}} > {{}}.out'
        for i in $(seq {tasks}); do echo $i > remote/$i.out; done""")
    lab.move_to_laptop()
    count = "cat *.out | sort -u | wc -l"
    return Plan(
        f"far: `fetch` of {tasks:,} tasks",
        f"flockwork fetch {job} >&2; {count}",
        "rsync",
        f"rsync -a {SERVER}:{lab.remote}/ .; {count}",
        tasks,
    )


@row
def far_append(lab: Lab) -> Plan:
    size = scaled(16) * 10**6
    lab.run(f"""head -c {size} /dev/urandom > ours/db; cp ours/db theirs; rsync -a theirs/ remote
        cd ours; flockwork run --sync -- true""")
    lab.move_to_laptop()
    task, check, remote = "echo row >> db", "stat -c %s db; tail -c4 db", f"{SERVER}:{lab.remote}/"
    return Plan(
        f"far: a job appends a line to {size // 10**6} MB",
        f"flockwork run --sync -- sh -c '{task}'; {check}",
        "rsync, ssh",
        f"rsync -a . {remote}; ssh {SERVER} 'cd {lab.remote}; {task}'; rsync -a {remote} .; {check}",
        f"{size + 4}\nrow",
    )


@dataclass(frozen=True)
class Comparison:
    plan: Plan
    ours: Cost
    theirs: Cost


def compare(program: Path, name: str) -> Comparison:
    with ExitStack() as stack:
        lab = Lab(program, stack)
        plan = ROWS[name](lab)
        ours = lab.measure("ours", plan.ours, plan.output)
        return Comparison(plan, ours, lab.measure("theirs", plan.theirs, plan.output))


def cost_text(costs: list[Cost]) -> str:
    seconds = statistics.median(cost.seconds for cost in costs)
    if megabytes := [cost.megabytes for cost in costs if cost.megabytes is not None]:
        return f"{seconds:.2f} ({statistics.median(megabytes):.2f} MB)"
    return f"{seconds:.2f} (CPU {statistics.median(cost.cpu_seconds for cost in costs):.2f})"


def print_table(arguments: argparse.Namespace, results: dict[tuple[str, Path], list[Comparison]]) -> None:
    print("\nMedians of the seconds. A ratio is that of the program on its left to the plain way.\n")
    print("| work | plain way | seconds |", " ".join(f"{program} | ratio |" for program in arguments.programs))
    print("|---" * (3 + 2 * len(arguments.programs)) + "|")
    for name in arguments.rows:
        of_all = [result for program in arguments.programs for result in results[name, program]]
        if not of_all:
            continue
        plain = statistics.median(result.theirs.seconds for result in of_all)
        cells = [of_all[0].plan.title, of_all[0].plan.baseline, cost_text([result.theirs for result in of_all])]
        for program in arguments.programs:
            costs = [result.ours for result in results[name, program]]
            if len(costs) < arguments.rounds:
                cells += ["failed", ""]
            else:
                cells += [cost_text(costs), f"{statistics.median(cost.seconds for cost in costs) / plain:.1f}"]
        print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, nargs="+", metavar="PROGRAM")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help=", ".join(ROWS))
    arguments = parser.parse_args()
    isolate()
    if "python-calls" in arguments.rows and "PYTHON" not in os.environ:
        print("python-calls is skipped, because $PYTHON is not set")
        arguments.rows.remove("python-calls")
    results: dict[tuple[str, Path], list[Comparison]] = defaultdict(list)
    failures = 0
    for number, name, program in itertools.product(range(1, arguments.rounds + 1), arguments.rows, arguments.programs):
        print(f"round {number}, {name}, {program}: ", end="", flush=True)
        try:
            result = compare(program, name)
        except Failed as failure:
            print(f"FAILED: {failure}")
            failures += 1
            continue
        results[name, program].append(result)
        print(f"{cost_text([result.ours])}; {result.plan.baseline}: {cost_text([result.theirs])}")
    print_table(arguments, results)
    if failures:
        sys.exit(f"failed measurements: {failures}")


if __name__ == "__main__":
    main()
