#!/usr/bin/env python3
"""Times everyday commands over a home line, beside ssh, rsync and GNU parallel: `benches/laptop.py PROGRAM`.

The laptop runs no node, and has a token with the role `submit`. Its four hosts run two tasks each, and reach each other
without a limit. Each round gets new hosts.

- A time runs from the first command until the results are on the laptop. Wrong results give exit code 1.
- ssh keeps its connections open. Each command of flockwork opens its own.
- With --through-ssh, port 7070 is closed, so flockwork uses its shared SSH connection. That needs nft and sshd.
- With --round-trip-ms 500, each second stands for about two round trips that follow each other.

hosts.py describes the hosts, and what they need. The line needs /dev/net/tun, and the projects git. `ssh` also needs
sshd, rsync and parallel, and --requests curl.
"""

import argparse
import base64
import json
import re
import shutil
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from pathlib import Path

from delay_line import delay_line
from hosts import MB, NOBODY, Failed, Hosts, address, as_root, isolate, new_hosts
from real_links import SLOTS_PER_HOST, cell, list_logins, start_sshd

LAPTOP = 5
QUEUE_MS = 50
# The speed of the line before a measurement.
PREPARATION_MBIT = 100
TOOLS = {
    "ssh": "ssh, rsync, GNU parallel",
    "flockwork": "`run`, `submit`, `fetch`, `logs`",
    "sync": "`run --sync`",
    "parallel": "`flockwork parallel`",
}
SERVER = address(2)
GNU = "parallel --will-cite --slf ../hosts --workdir ..."
CONVERT = "'tr a b < {} > {}.out'"
PROJECT = """git init -q .; awk -v seed=$SEED 'BEGIN { srand(seed); for (d = 0; d < 40; d++) { system("mkdir d" d)
    for (f = 0; f < 50; f++) { name = "d" d "/f" f ".py"
        for (n = 0; n < 150; n++) print "value_" int(rand() * 1e4) " = compute(" int(rand() * 1e6) ")" > name
        close(name) } } }'"""
TABLE = """awk -v seed=$SEED 'BEGIN { srand(seed)
    for (n = 0; n < 1500000; n++) print n "," int(rand() * 1e9) "," int(rand() * 1e9) }' > data"""
RESULTS = """echo 'mkdir r; for i in $(seq 1000); do head -c 1000 /dev/urandom > r/$i; done
    cat r/* | cksum' > make.sh"""

# The seconds of all rounds, by row and tool.
Times = dict[tuple[str, str], list[float]]


@dataclass(frozen=True)
class Row:
    """Shell scripts. $SEED differs between measurements, so that the hosts have none of their files."""

    title: str
    # By tool. The output goes to ../out.
    commands: dict[str, str]
    check: str
    preparation: str = "true"
    # If there is an edit, the command runs before and after it, and the second run counts.
    edit: str = ""


def over_ssh(command: str) -> str:
    return f"rsync -az . {SERVER}:$SEED; ssh {SERVER} cd $SEED '; {command}'"


def project_row(title: str, edit: str = "") -> Row:
    command = "cat d*/*.py | cksum"
    commands = {
        "ssh": over_ssh(command),
        "flockwork": f"flockwork run --project -- sh -c '{command}'",
        "sync": f"flockwork run --sync -- sh -c '{command}'",
    }
    return Row(title, commands, f"{command} | cmp - ../out", PROJECT, edit)


def file_row(title: str, preparation: str, edit: str = "") -> Row:
    commands = {"ssh": over_ssh("cksum data"), "flockwork": "flockwork run --data data -- cksum data"}
    return Row(title, commands, "cksum data | cmp - ../out", preparation, edit)


ROWS = {
    "commands": Row(
        "ten commands",
        {
            "ssh": f"for i in $(seq 10); do ssh {SERVER} echo $i; done",
            "flockwork": "for i in $(seq 10); do flockwork run -- echo $i; done",
        },
        check="seq 10 | cmp - ../out",
    ),
    "small-files": Row(
        "200 small files there and back",
        {
            "ssh": f"ls *.in | {GNU} --trc {{}}.out {CONVERT}",
            "flockwork": f"""ls *.in | flockwork submit -a - --in {{}} --out {{}}.out -- sh -c {CONVERT}
                flockwork fetch --follow last""",
            "parallel": f"ls *.in | flockwork parallel --trc {{}}.out {CONVERT}",
        },
        check="for file in *.in; do tr a b < $file | cmp - $file.out; done",
        preparation="for i in $(seq 200); do head -c 10000 /dev/urandom > $i.in; done",
    ),
    "output": Row(
        "the output of 300 tasks",
        {
            "ssh": f"seq 300 | {GNU} echo",
            "flockwork": "flockwork submit --array 1-300 --wait -- echo {} >&2; flockwork logs last",
            "parallel": "seq 300 | flockwork parallel --wd ... echo",
        },
        check='test "$(sort -n ../out)" = "$(seq 300)"',
    ),
    "project": project_row("a project with 2,000 files"),
    "edit": project_row("the same after an edit", "echo 'x = 1' >> d7/f7.py"),
    "large-file": file_row("one file of 30 MB", "head -c 30000000 /dev/urandom > data"),
    "results": Row(
        "a folder with 1,000 results",
        {
            "ssh": f"{over_ssh('sh make.sh')}; rsync -az {SERVER}:$SEED/r .",
            "flockwork": "flockwork run --in make.sh --out r -- sh make.sh; flockwork fetch last >&2",
            "sync": "flockwork run --sync -- sh make.sh",
        },
        check="test $(ls r | wc -l) = 1000; cat r/* | cksum | cmp - ../out",
        preparation=RESULTS,
    ),
    "new-row": file_row("a table of 40 MB after a new first row", TABLE, "sed -i '2i 0,0,0' data"),
}


def answered_requests(servers: Hosts) -> Counter[str]:
    """Sums the metrics of the nodes, by method and route."""
    requests: Counter[str] = Counter()
    for host in servers.numbers:
        metrics = servers.run("curl -fsS 127.0.0.1:7070/metrics", servers.as_user(host))
        for method, route, count in re.findall(r'http_requests_total{method="(\w+)",route="(.*?)".* (\d+)', metrics):
            requests[f"{method} {route}"] += int(count)
    del requests["GET /metrics"]
    return requests


def traffic(laptop: Hosts) -> Counter[str]:
    """Returns the kernel's counters of the laptop, such as `Tcp:ActiveOpens`."""
    lines = [line.split() for line in laptop.run("cat /proc/net/snmp /proc/net/netstat", as_root(LAPTOP)).splitlines()]
    counters: Counter[str] = Counter()
    for (group, *names), (_, *values) in zip(lines[::2], lines[1::2], strict=True):
        counters.update({group + name: int(value) for name, value in zip(names, values, strict=True)})
    return counters


def measure(arguments: argparse.Namespace, servers: Hosts, row: Row, tool: str, user: list[str]) -> float:
    """Returns the seconds, and prints them with the traffic."""
    laptop = replace(servers, numbers=range(LAPTOP, LAPTOP + 1))
    shutil.rmtree(laptop.work_folder)
    laptop.work_folder.mkdir()
    shutil.chown(laptop.work_folder, NOBODY)
    (laptop.work_folder.parent / "out").unlink(missing_ok=True)
    laptop.limit_links(PREPARATION_MBIT, QUEUE_MS)
    laptop.run(row.preparation, user)
    if row.edit:
        laptop.run(f"{row.commands[tool]}; {row.edit}", user)
    laptop.limit_links(arguments.mbit, QUEUE_MS)
    requests_before = answered_requests(servers) if arguments.requests else Counter()
    traffic_before = traffic(laptop)
    seconds = laptop.seconds_of(f"exec > ../out; {row.commands[tool]}", user)
    used = traffic(laptop) - traffic_before
    laptop.run(row.check, user)
    sent, received = (used[f"IpExt:{way}Octets"] / MB for way in ("Out", "In"))
    print(f"{seconds:.1f} s; {sent:.2f} MB out, {received:.2f} MB in; new connections: {used['Tcp:ActiveOpens']}")
    if arguments.requests and (requests := answered_requests(servers) - requests_before):
        routes = ", ".join(f"{count} {route}" for route, count in requests.most_common())
        print(f"    {requests.total()} requests: {routes}")
    return seconds


def close_client_port(hosts: Hosts, token: str) -> None:
    """Stores the hosts as `flockwork add` would, and lets a first command find the way through them."""
    rule = "add table ip lab; add chain ip lab out { type filter hook postrouting priority 0; }"
    hosts.run(f"nft '{rule}; add rule ip lab out tcp dport 7070 drop'", as_root(LAPTOP))
    shutil.chown(hosts.folder / "key", NOBODY)
    cluster = base64.b32decode(token[4:36].upper())[:16].hex()
    servers = map(address, range(1, LAPTOP))
    known = [[f"{server}:7070", {"name": f"root@{server}", "options": [], "directory": "/"}] for server in servers]
    stored = hosts.folder / f"h{LAPTOP}/.local/state/flockwork/ssh-hosts-{cluster}.json"
    stored.write_text(json.dumps({"way": "ssh", "hosts": known}))
    hosts.run("flockwork nodes", hosts.as_user(LAPTOP))


def run_round(arguments: argparse.Namespace, number: int, times: Times) -> None:
    with new_hosts(LAPTOP) as hosts, delay_line(LAPTOP, arguments.round_trip_ms):
        servers = replace(hosts, numbers=range(1, LAPTOP))
        servers.start_nodes(arguments.program, SLOTS_PER_HOST)
        token = servers.run("flockwork token create ana --role submit -o id").strip()
        users = dict.fromkeys(TOOLS, hosts.as_user(LAPTOP))
        hosts.run(f"echo {token} | flockwork login", users["flockwork"])
        if "ssh" in arguments.tools or arguments.through_ssh:
            list_logins(servers)
            users["ssh"] = start_sshd(servers, LAPTOP)
        if arguments.through_ssh:
            close_client_port(hosts, token)
        wanted = [(name, tool) for name in arguments.rows for tool in arguments.tools if tool in ROWS[name].commands]
        for seed, (name, tool) in enumerate(wanted, start=1):
            print(f"round {number}, {name}, {tool}: ", end="", flush=True)
            seconds = times[name, tool]
            try:
                seconds.append(measure(arguments, servers, ROWS[name], tool, [*users[tool], f"SEED={seed}"]))
            except Failed as failure:
                print(f"FAILED: {failure}")


def print_table(arguments: argparse.Namespace, times: Times) -> None:
    print(f"\n{arguments.round_trip_ms} ms and {arguments.mbit} Mbit/s; seconds, median and range:\n")
    print("| work |", " | ".join(TOOLS[tool] for tool in arguments.tools), "|")
    print("|---" * (len(arguments.tools) + 1) + "|")
    for name in arguments.rows:
        cells = [cell(times[name, tool], arguments.rounds) if (name, tool) in times else "" for tool in arguments.tools]
        print(f"| {ROWS[name].title} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--tools", nargs="+", choices=TOOLS, default=list(TOOLS))
    parser.add_argument("--round-trip-ms", type=int, default=60)
    parser.add_argument("--mbit", type=int, default=20, help="speed of the line in each direction, in Mbit/s")
    parser.add_argument("--through-ssh", action="store_true", help="close port 7070 for the laptop")
    parser.add_argument("--requests", action="store_true", help="count the requests of each measurement, by route")
    arguments = parser.parse_args()
    isolate()
    times: Times = defaultdict(list)
    for number in range(1, arguments.rounds + 1):
        run_round(arguments, number, times)
    print_table(arguments, times)
    if failures := sum(arguments.rounds - len(seconds) for seconds in times.values()):
        sys.exit(f"failed measurements: {failures}")


if __name__ == "__main__":
    main()
