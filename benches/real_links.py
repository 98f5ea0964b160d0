#!/usr/bin/env python3
"""Times work with files on hosts with limited links, beside other tools: `benches/real_links.py PROGRAM`.

Each host runs two tasks at a time. Tasks sleep, so the links decide and not the CPUs. 100 MB over 100 Mbit/s stand for
1 GB over a gigabit. Each measurement gets new hosts.

- A time runs from the first command until the results are in the user's folder. Wrong results give exit code 1.
- The limit is the time that the user's link and the sleeps need.
- `sent` counts the bytes until the links are quiet, in multiples of the payload.
- In `three-steps`, both kinds of parallel run one task, and keep no intermediate file.

hosts.py describes the hosts, and what they need. `gnu` also needs sshd, rsync and parallel, and --chart matplotlib.
`vine` needs TaskVine (`ndcctools` of conda-forge): its `vine_worker` must be in PATH, and readable for all users.
"""

import argparse
import importlib.util
import json
import shlex
import shutil
import statistics
import subprocess
import sys
import threading
from dataclasses import asdict, dataclass
from pathlib import Path

from hosts import MB, USER_HOST, Failed, Hosts, address, as_root, isolate, new_hosts, wait_until

SLOTS_PER_HOST = 2
# The share of a link that remains after the headers of the packets.
GOODPUT = 0.95
TOOLS = {
    "gnu": "GNU parallel",
    "vine": "TaskVine",
    "wait": "`submit --wait`, `fetch`",
    "follow": "`submit`, `fetch --follow`",
    "parallel": "`flockwork parallel`",
}
PEER_COLORS = {"gnu": "darkgray", "vine": "gainsboro"}
VINE_PORT = 9123
# Prints lines without end, which compress to a quarter.
SENSOR_LOG = """awk -v seed=$i 'BEGIN { srand(seed); for (n = 0; ; n++)
    print 1700000000 + n ",sensor" int(rand() * 50) "," int(rand() * 400) / 10 ",ok" }'"""

# The seconds of all rounds, by kind of work and tool.
Times = dict[str, dict[str, list[float]]]


@dataclass(frozen=True)
class VineTask:
    command: str
    inputs: list[str]
    output: str


def vine_tasks(quoted: str, items: list[str], inputs: list[str]) -> list[VineTask]:
    """One task for each item, which replaces `{}` as in GNU parallel."""
    (command,) = shlex.split(quoted)
    return [
        VineTask(command.replace("{}", item), [name.format(item) for name in inputs], f"{item}.out") for item in items
    ]


@dataclass(frozen=True)
class Work:
    """Shell scripts for one kind of work. `script` sets their variables $WAIT and $PARALLEL."""

    submit: str
    parallel: str
    vine: list[VineTask]
    check: str
    limit_seconds: float
    preparation: str = "true"
    gnu_workdir: str = "..."

    def script(self, tool: str) -> str:
        tasks = shlex.quote(json.dumps([asdict(task) for task in self.vine]))
        return {
            "gnu": f"PARALLEL='parallel --will-cite --slf ../hosts --workdir {self.gnu_workdir}'; {self.parallel}",
            "vine": f"printf %s {tasks} > ../tasks; grep -x 0 ../failed",
            "wait": f"WAIT=--wait; {self.submit}; flockwork fetch last",
            "follow": f"{self.submit}; flockwork fetch --follow last",
            "parallel": f"PARALLEL='flockwork parallel'; {self.parallel}",
        }[tool]


def for_each_file(source: str, program: str, payload: int, limit_seconds: float) -> Work:
    task = f"'sleep 2; {program} < {{}} > {{}}.out'"
    return Work(
        preparation=f"for i in $(seq 16); do {source} | head -c {payload // 16} > $i.in; done",
        submit=f"ls *.in | flockwork submit -a - --in {{}} --out {{}}.out $WAIT -- sh -c {task}",
        parallel=f"ls *.in | $PARALLEL --trc {{}}.out {task}",
        vine=vine_tasks(task, [f"{n + 1}.in" for n in range(16)], ["{}"]),
        check=f"for file in *.in; do {program} < $file | cmp - $file.out; done",
        limit_seconds=limit_seconds,
    )


def one_model_for_all(payload: int, slots: int, link_seconds: float) -> Work:
    task = "'sleep 2; wc -c < model > {}.out'"
    return Work(
        preparation=f"head -c {payload} /dev/urandom > model",
        submit=f"flockwork submit --array 1-{slots} --data model --out {{}}.out $WAIT -- sh -c {task}",
        parallel=f"seq {slots} | $PARALLEL --basefile model --return {{}}.out {task}",
        vine=vine_tasks(task, [str(n + 1) for n in range(slots)], ["model"]),
        gnu_workdir="work",
        check=f"test $(cat *.out | grep -cx {payload}) = {slots}",
        limit_seconds=link_seconds + 2,
    )


def render_frames(payload: int, slots: int, link_seconds: float) -> Work:
    task = f"'sleep 3; head -c {payload // 64} /dev/urandom > {{}}.out'"
    return Work(
        submit=f"flockwork submit --array 1-64 --in ../hosts --out {{}}.out $WAIT -- sh -c {task}",
        parallel=f"seq 64 | $PARALLEL --return {{}}.out {task}",
        vine=vine_tasks(task, [str(n + 1) for n in range(64)], []),
        check=f"test $(cat *.out | wc -c) = {payload}",
        # Only the last frames of the other hosts travel after the sleeps.
        limit_seconds=3 * 64 / slots + link_seconds * (slots - SLOTS_PER_HOST) / 64,
    )


def three_steps(payload: int) -> Work:
    create = f"sleep 2; head -c {payload // 2} /dev/urandom > x"
    convert = "sleep 2; tr a b < a/x > x"
    count = "sleep 2; wc -c < b/x > size"
    task = f"': {{}}; mkdir a b; {create}; mv x a; {convert}; mv x b; {count}'"
    return Work(
        submit=f"""a=$(flockwork submit --in ../hosts --out x -- sh -c '{create}')
            b=$(flockwork submit --files-from a=$a --out x -- sh -c '{convert}')
            flockwork submit --files-from b=$b --out size $WAIT -- sh -c '{count}'""",
        parallel=f"echo size | $PARALLEL --return {{}} {task}",
        vine=[
            VineTask(f"{create}; mkdir -p a; mv x a", [], "a/x"),
            VineTask(f"{convert}; mkdir -p b; mv x b", ["a/x"], "b/x"),
            VineTask(count, ["b/x"], "size"),
        ],
        check=f"grep -qx {payload // 2} size",
        limit_seconds=6,
    )


def kinds_of_work(hosts: int, mbit: int, payload: int) -> dict[str, Work]:
    link_seconds = payload * 8 / (mbit * MB * GOODPUT)
    remote_seconds = link_seconds * (hosts - 1) / hosts
    slots = hosts * SLOTS_PER_HOST
    return {
        "convert-a-folder": for_each_file("cat /dev/urandom", "tr a b", payload, remote_seconds + 2),
        "count-in-text-files": for_each_file(SENSOR_LOG, "wc -l", payload, remote_seconds / 4 + 2),
        "one-model-for-all": one_model_for_all(payload, slots, link_seconds),
        "render-frames": render_frames(payload, slots, link_seconds),
        "three-steps": three_steps(payload),
    }


def list_logins(hosts: Hosts) -> None:
    """Writes ../hosts, for --slf of GNU parallel."""
    logins = [f"{SLOTS_PER_HOST}/{address(host)}\n" for host in hosts.numbers]
    (hosts.work_folder.parent / "hosts").write_text("".join(logins))


def start_sshd(hosts: Hosts, user_host: int = USER_HOST) -> list[str]:
    """Also opens a shared connection to each host, so that no task waits for a login. Returns the user's prefix."""
    key = hosts.folder / "key"
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    ssh = hosts.folder / "bin" / "ssh"
    ssh.write_text(
        f"#!/bin/sh\nexec /usr/bin/ssh -F none -i {key} -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null "
        f'-oLogLevel=error -oControlMaster=auto -oControlPersist=300 -oControlPath={hosts.folder}/%h "$@"\n'
    )
    ssh.chmod(0o755)
    for host in hosts.numbers:
        options = [
            f"-oAuthorizedKeysFile {key}.pub",
            "-oStrictModes no",
            "-oPidFile none",
            "-oPasswordAuthentication no",
            "-oUsePAM yes",
            f"-oSetEnv HOME={hosts.folder}/h{host}",
            '-oForceCommand cd; eval "$SSH_ORIGINAL_COMMAND"',
        ]
        hosts.start_daemon(host, [*as_root(host), "/usr/sbin/sshd", "-Def/dev/null", f"-h{key}", *options])
    user = [*as_root(user_host), *hosts.environment(user_host)]
    logins = "; ".join(f"ssh {address(host)} true >/dev/null 2>&1" for host in hosts.numbers)
    wait_until("sshd accepts logins", lambda: hosts.run(logins, user) == "")
    return user


def start_vine(hosts: Hosts) -> list[str]:
    """Starts a worker on each host, and the manager on that of the user. Returns the user's prefix."""
    worker = shutil.which("vine_worker")
    if not worker:
        raise Failed("vine_worker is not in PATH")
    script = shutil.copy(Path(__file__).with_name("vine_manager.py"), hosts.folder / "bin")
    manager = f"{Path(worker).resolve().with_name('python')} {script} {VINE_PORT} {len(hosts.numbers) * SLOTS_PER_HOST}"
    hosts.run(f"mkfifo ../tasks ../failed; CATALOG_HOST=127.0.0.1 {manager} > ../../manager.log 2>&1 &")
    for host in hosts.numbers:
        options = (
            f"--cores {SLOTS_PER_HOST} --memory 4000 --disk 4000 --max-backoff 1 --workspace {hosts.folder}/h{host}/w"
        )
        command = f"CATALOG_HOST=127.0.0.1 {worker} {options} {address(USER_HOST)} {VINE_PORT}"
        hosts.start_daemon(host, [*hosts.as_user(host), *command.split()])
    wait_until("the workers connect", (hosts.work_folder.parent / "ready").exists)
    return hosts.as_user(USER_HOST)


def measure(arguments: argparse.Namespace, work: Work, tool: str) -> tuple[float, str]:
    """Returns the seconds, and a text about the traffic."""
    with new_hosts(arguments.hosts) as hosts:
        list_logins(hosts)
        if tool == "gnu":
            user = start_sshd(hosts)
        elif tool == "vine":
            user = start_vine(hosts)
        else:
            hosts.start_nodes(arguments.program, SLOTS_PER_HOST)
            user = hosts.as_user(USER_HOST)
        hosts.limit_links(arguments.mbit)
        hosts.run(work.preparation, user)
        killer = threading.Timer(arguments.kill_after or 0.75 * work.limit_seconds, hosts.kill, [hosts.numbers[-1]])
        if arguments.fault == "relay":
            hosts.block_link_to(hosts.numbers[-1])
        elif arguments.fault == "kill":
            killer.start()
        all_before = hosts.sent_bytes()
        user_before = hosts.sent_bytes(USER_HOST)
        try:
            seconds = hosts.seconds_of(work.script(tool), user)
        finally:
            killer.cancel()
        if arguments.fault == "kill" and seconds < killer.interval:
            raise Failed("the work has ended before the kill: lower --kill-after")
        hosts.run(work.check, user)
        hosts.wait_for_quiet_links()
        by_all = (hosts.sent_bytes() - all_before) / MB / arguments.megabytes
        by_user = (hosts.sent_bytes(USER_HOST) - user_before) / MB / arguments.megabytes
        return seconds, f"sent {by_all:.2f}, by the user's host {by_user:.2f}"


def cell(seconds: list[float], rounds: int) -> str:
    if len(seconds) < rounds:
        return f"{rounds - len(seconds)} of {rounds} failed"
    spread = f" ({min(seconds):.1f} to {max(seconds):.1f})" if rounds > 1 else ""
    return f"{statistics.median(seconds):.1f}{spread}"


def unit(rounds: int) -> str:
    return "seconds, median and range" if rounds > 1 else "seconds, one round"


def print_table(times: Times, works: dict[str, Work], tools: list[str], rounds: int) -> None:
    print("| work | limit of the links |", " | ".join(TOOLS[tool] for tool in tools), "|")
    print("|---" * (len(tools) + 2) + "|")
    for kind, of_tools in times.items():
        cells = " | ".join(cell(of_tools[tool], rounds) for tool in tools)
        print(f"| {kind.replace('-', ' ')} | {works[kind].limit_seconds:.1f} | {cells} |")


def draw_chart(times: Times, works: dict[str, Work], tools: list[str], rounds: int, title: str, path: Path) -> None:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 1.4 + 0.2 * len(times) * (len(tools) + 1)), layout="constrained")
    axes = figure.subplots()
    rows = range(len(times))
    height = 0.8 / len(tools)
    for index, tool in enumerate(tools):
        samples = [of_tools[tool] for of_tools in times.values()]
        below = [statistics.median(seconds) - min(seconds) for seconds in samples]
        above = [max(seconds) - statistics.median(seconds) for seconds in samples]
        bars = axes.barh(
            [row - 0.4 + (index + 0.5) * height for row in rows],
            [statistics.median(seconds) for seconds in samples],
            height,
            xerr=[below, above],
            color=PEER_COLORS.get(tool),
            label=TOOLS[tool].replace("`", ""),
        )
        axes.bar_label(bars, fmt="%.1f", padding=4)
    limits = [works[kind].limit_seconds for kind in times]
    axes.vlines(limits, [row - 0.45 for row in rows], [row + 0.45 for row in rows], "black", "dotted", label="limit")
    axes.set_yticks(rows, [kind.replace("-", " ") for kind in times])
    axes.invert_yaxis()
    axes.margins(x=0.08)
    axes.set(title=title, xlabel=f"{unit(rounds)} (less is better)")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=5, frameon=False)
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)


def parse_arguments() -> argparse.Namespace:
    kinds = list(kinds_of_work(1, 1, MB))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("--hosts", type=int, default=8)
    parser.add_argument("--mbit", type=int, default=100, help="speed of each link, in Mbit/s")
    parser.add_argument("--megabytes", type=int, default=128, help="the payload")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=kinds, metavar="KIND", help=", ".join(kinds))
    parser.add_argument("--tools", nargs="+", choices=TOOLS, help="default: follow, parallel, and without a fault gnu")
    faults = "kill the last host during each work, or block its link to the user's host"
    parser.add_argument("--fault", choices=["kill", "relay"], help=faults)
    parser.add_argument("--kill-after", type=float, metavar="SECONDS", help="default: three quarters of the limit")
    parser.add_argument("--chart", type=Path, metavar="FILE.svg")
    arguments = parser.parse_args()
    if not arguments.tools:
        arguments.tools = ["follow", "parallel"] if arguments.fault else ["gnu", "follow", "parallel"]
    if arguments.fault and (arguments.hosts < 3 or PEER_COLORS.keys() & arguments.tools):
        parser.error("--fault needs at least 3 hosts, and does not work with the tools gnu and vine")
    if arguments.chart and not importlib.util.find_spec("matplotlib"):
        parser.error("--chart needs matplotlib 3.7 or newer: pip install matplotlib")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    isolate()
    works = kinds_of_work(arguments.hosts, arguments.mbit, arguments.megabytes * MB)
    times: Times = {kind: {tool: [] for tool in arguments.tools} for kind in arguments.kinds}
    failures = 0
    for number in range(1, arguments.rounds + 1):
        for kind in arguments.kinds:
            for tool in arguments.tools:
                print(f"round {number}, {kind}, {tool}: ", end="", flush=True)
                try:
                    seconds, traffic = measure(arguments, works[kind], tool)
                except Failed as failure:
                    failures += 1
                    print(f"FAILED: {failure}", flush=True)
                    continue
                times[kind][tool].append(seconds)
                print(f"{seconds:.1f} s (limit {works[kind].limit_seconds:.1f}); {traffic}", flush=True)
    title = f"{arguments.megabytes} MB on {arguments.hosts} hosts with {arguments.mbit} Mbit/s"
    if arguments.fault:
        title += f", with the fault {arguments.fault}"
    print(f"\n{title}; {unit(arguments.rounds)}:\n")
    print_table(times, works, arguments.tools, arguments.rounds)
    if failures:
        sys.exit(f"failed measurements: {failures}")
    if arguments.chart:
        draw_chart(times, works, arguments.tools, arguments.rounds, title, arguments.chart)


if __name__ == "__main__":
    main()
