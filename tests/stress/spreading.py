#!/usr/bin/env python3
"""Checks where real jobs start on three hosts that share nothing: `tests/stress/spreading.py PROGRAM`.

Each host has a CPU load and an available memory of its own, so other work of the machine changes no result.
"""

import json
import os
import re
import shutil
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "benches"))

import cpu_quotas
from balance import own_cpus
from hosts import as_root, isolate, new_hosts, wait_until

SKIPPED = 77
# Without threads of its own, the encoder gives the same bytes everywhere.
ENCODE = "ffmpeg -nostdin -v error -i {} -threads 1 -c:v libx264 -preset veryfast -bitexact {.}.mp4"


def expect(case, got, expected):
    assert got == expected, f"{case}: expected {expected}, got {got}"
    print(f"ok: {case}", flush=True)


def counts(output):
    return dict(Counter(output.split()))


def set_available(hosts, host, gibibytes):
    with (hosts.folder / f"meminfo{host}").open("r+") as file:
        file.write(f"MemTotal: {16 << 20:012} kB\nMemAvailable: {gibibytes << 20:012} kB\n")


def wait_for_others(hosts, job, percents):
    """Waits until `explain` shows these loads of other programs."""

    def is_shown():
        nodes = json.loads(hosts.run(f"flockwork explain {job} -o json"))["nodes"]
        return {node["name"]: round(node["others_percent"], -2) for node in nodes} == percents

    wait_until(f"other programs cause {percents}", is_shown, 60)


def check_encodings(hosts):
    hosts.run("for i in $(seq 6); do ffmpeg -v error -f lavfi -i testsrc2=d=4:s=640x360 -vf hue=h=${i}0 $i.avi; done")
    ran = hosts.run(f"flockwork parallel --trc {{.}}.mp4 'echo $FLOCKWORK_NODE; {ENCODE}' ::: *.avi")
    expect("six encodings run two on each host", counts(ran), {"n1": 2, "n2": 2, "n3": 2})
    here = ENCODE.replace("{.}", "here").replace("{}", "$i.avi")
    equal = hosts.run(f"for i in $(seq 6); do {here}; cmp here.mp4 $i.mp4; rm here.mp4; echo equal; done")
    expect("their files are those of a local run", counts(equal), {"equal": 6})


def check_cpu_load(hosts, group):
    # The node's own use is no load of other programs, and an idle debug build takes about 2% of a CPU.
    cpu_quotas.set_quota(group, 0.25)
    hosts.start_daemon(2, [*as_root(2), "sh", "-c", "while :; do :; done"])
    job = hosts.run("flockwork submit --hold -- true").strip()
    wait_for_others(hosts, job, {"n1": 0, "n2": 100, "n3": 0})
    ran = hosts.run("flockwork parallel --wd / 'echo $FLOCKWORK_NODE; sleep 2; :' ::: 1 2 3 4 5 6")
    expect("tasks avoid a host that another program keeps busy", counts(ran), {"n1": 3, "n3": 3})
    reason = json.loads(hosts.run("flockwork explain last -o json"))["reason"]
    expect("`explain` says why", bool(re.search(r"task \d went to (its owner )?n[13], whose load", reason)), True)
    hosts.daemons[-1].kill()
    hosts.daemons[-1].wait()
    wait_for_others(hosts, job, {"n1": 0, "n2": 0, "n3": 0})

    # In six seconds, the node measures its machine twice, and gossips the result.
    spin = 'timeout 6 sh -c "while :; do :; done"; echo measured; while :; do :; done'
    busy = hosts.run(f"flockwork submit --require node=n2 -- sh -c '{spin}'").strip()
    wait_until("the job has filled its host", lambda: "measured" in hosts.run(f"flockwork logs {busy}"))
    is_full = re.compile(r"^n2 .* (9\d|100)% of", re.M)
    wait_until("`top` shows that the job fills its host", lambda: is_full.search(hosts.run("flockwork top --once")))
    nodes = json.loads(hosts.run(f"flockwork explain {busy} -o json"))["nodes"]
    others = {node["name"]: node["others_percent"] for node in nodes}
    expect("a job that takes all CPUs is no other program", others, {"n1": 0, "n2": 0, "n3": 0})
    loaded = {node["name"]: 50 < node["load_percent"] <= 100 for node in nodes if node["load_percent"] > 0}
    expect("its CPUs count once in the load of its node", loaded, {"n2": True})
    hosts.run(f"flockwork cancel {busy}")


def check_memory(hosts):
    for host, gibibytes in [(1, 2), (2, 2), (3, 6)]:
        set_available(hosts, host, gibibytes)
    warning = "other programs leave no node 8GiB of memory"
    wait_until("a submit warns", lambda: warning in hosts.run("flockwork submit --mem 8GiB --wait -- true 2>&1"), 60)
    print("ok: a job that no host has the memory for runs, with a warning", flush=True)
    task = "sh -c 'mkdir $HOME/alone && echo $FLOCKWORK_NODE && sleep 1 && rmdir $HOME/alone'"
    hosts.run(f"flockwork submit --array 1-4 --mem 4GiB --wait -- {task}")
    ran = re.findall(r"\bn\d$", hosts.run("flockwork logs last"), re.M)
    expect("tasks take turns on the host that has their memory", ran, ["n3"] * 4)


def main():
    if os.getuid() != 0 or not shutil.which("ffmpeg"):
        print("skipped: the spread over hosts needs root and ffmpeg")
        sys.exit(SKIPPED)
    isolate()
    if obstacle := cpu_quotas.obstacle():
        print(f"skipped: {obstacle}")
        sys.exit(SKIPPED)
    with ExitStack() as stack:
        groups = {host: stack.enter_context(cpu_quotas.new_group()) for host in (1, 2, 3)}
        hosts = stack.enter_context(new_hosts(3))
        stack.enter_context(own_cpus(hosts, groups))
        for host in hosts.numbers:
            (hosts.folder / f"meminfo{host}").touch()
            set_available(hosts, host, 16)
            hosts.daemon_setup[host] += f"; mount --bind {hosts.folder}/meminfo{host} /proc/meminfo"
        hosts.start_nodes(Path(sys.argv[1]))
        check_encodings(hosts)
        check_memory(hosts)
        check_cpu_load(hosts, groups[2])


if __name__ == "__main__":
    main()
