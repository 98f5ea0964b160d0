#!/usr/bin/env python3
"""Lets a cluster grow a year old, and uses it at each age: `tests/end_to_end/laptop/old_cluster.py BINARY [CASE...]`.

- `first_node_stays` and `first_node_leaves` pass all of `AGES`. `minutes` is the second case with only the first age.
- `long_absence` replaces all members while one is off.
- The wall clocks and the monotonic clocks of all machines jump together. A node therefore believes that it has run
  through that time, and its guards against wrong clocks do not delay what ends.
"""

import os
import shutil
import struct
import subprocess
import sys
from pathlib import Path

from lab import Machine, lab, obstacle
from long_work import Hosts, job, live_nodes, wait_until

SKIPPED = 77
MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR

# Everything that ends with time, with the default settings. Each age lies a little after these ends.
AGES = [
    # The invite of `add`, the tombstone of a file, a node's saved clock, and measured link speeds (10 minutes).
    11 * MINUTE,
    # The clock error that nodes tolerate (65 minutes), pauses of failing nodes, and idle workers (an hour).
    3 * HOUR,
    # The invite of `invite`, the lease of an upload, a member that is down, and the day of usage counters (a day).
    27 * HOUR,
    # An ended job with its files and logs, abandoned downloads, and a pass that checks all stored files (7 days).
    9 * DAY,
    # A token, and so the login of `add` and `login --ssh` (90 days). The `last` of a job (30 days).
    91 * DAY,
    # Usage counters last 400 days. Keys, certificates, secrets and schedules never end.
    366 * DAY,
]


class Clocks:
    """Moves the clocks of all machines, with shifted_clock.c."""

    def __init__(self, machines: list[Machine]) -> None:
        directory = machines[0].root.parent
        library = directory / "shifted_clock.so"
        source = Path(__file__).with_name("shifted_clock.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self._shift = directory / "clock-shift"
        self._shift.write_bytes(bytes(8))
        for file in (library, self._shift):
            file.chmod(0o755)
        for machine in machines:
            for file in (library, self._shift):
                os.link(file, machine.root / "etc" / file.name)
            (machine.root / "etc/ld.so.preload").write_text(f"/etc/{library.name}\n")
            (machine.root / "etc/ld.so.preload").chmod(0o644)

    def jump_to(self, age: int) -> None:
        with self._shift.open("r+b") as file:
            file.write(struct.pack("q", age))


class Cluster:
    """A cluster on the hosts a and b, with things from its first minute. `members` has the oldest host first."""

    def __init__(self, laptop: Machine, hosts: Hosts) -> None:
        self.laptop = laptop
        self.hosts = hosts
        self.clocks = Clocks([laptop, *hosts.values()])
        self.age = 0
        # A host that has the binary needs no copy, which takes most of the time of `add` with a debug build.
        shared = shutil.copy(laptop.root / "local/bin/flockwork", laptop.root.parent)
        for host in hosts.values():
            host.run("mkdir -p .local/bin")
            os.link(shared, host.home / ".local/bin/flockwork")
        laptop.run("flockwork add --new-cluster ana@a ana@b")
        self.members = ["a", "b"]
        self.first_token = self.output("flockwork token create first --role admin -o id")
        self.invites = {
            10 * MINUTE: self.output("flockwork invite --for 10m -o id"),
            DAY: self.output("flockwork invite -o id"),
        }
        laptop.run("mkdir work; printf sesame | flockwork secret set WORD")
        self.first_job = self.output("flockwork submit --wait -o id --own-dir --out kept -- sh -c 'echo first >kept'")
        wait_until("the first job is final", lambda: job(laptop, self.first_job)["final"])

    def output(self, code: str) -> str:
        return self.laptop.run(code).stdout.strip()

    def spare_host(self) -> str:
        return next(name for name in reversed(self.hosts) if name not in self.members)

    def wait_for_members(self) -> None:
        for name in self.members:
            wait_until(
                f"{name} sees {self.members}", lambda host=self.hosts[name]: live_nodes(host) == sorted(self.members)
            )

    def grow_to(self, age: int) -> None:
        print(f"age: {age / DAY:.2f} days, members: {self.members}", flush=True)
        self.clocks.jump_to(age)
        self.age = age
        self.wait_for_members()

    def log_in(self) -> None:
        self.laptop.run(f"flockwork logout; flockwork login --ssh ana@{self.members[-1]}")

    def add_through(self, member: str) -> None:
        name = self.spare_host()
        self.laptop.run(f"flockwork add --addr {self.hosts[member].address}:7070 ana@{name}")
        self.members.append(name)

    def remove(self, name: str) -> None:
        self.laptop.run(f"flockwork uninstall --purge ana@{name}")
        self.members.remove(name)

    def check_old_invites(self) -> None:
        host = self.hosts[self.spare_host()]
        for invite in [invite for validity, invite in self.invites.items() if validity < self.age]:
            secret = invite.split("@")[0]
            seed = self.hosts[self.members[-1]].address
            start = f"FLOCKWORK_JOIN={secret}@{seed}:7071 timeout 120 flockwork node --data-dir $(mktemp -d)"
            refused = host.run(start, expect=4).stderr
            assert "the invite ended" in refused, refused

    def check_first_token(self) -> None:
        address = self.hosts[self.members[-1]].address
        command = f"FLOCKWORK_TOKEN={self.first_token} flockwork --addr {address}:7070 token ls"
        answer = self.laptop.run(command, expect=4 if self.age > 90 * DAY else 0)
        assert self.age < 90 * DAY or "ended" in answer.stderr, answer

    def check_first_job(self) -> None:
        if self.age < 7 * DAY:
            fetch = f"cd $(mktemp -d); flockwork fetch {self.first_job} --to . >&2; cat kept"
            assert self.output(fetch) == "first"
        else:
            show = f"flockwork job {self.first_job}"
            wait_until("the first job has expired", lambda: self.laptop.run(show, expect=None).returncode == 3)

    def run_job_with_files(self, node: str) -> None:
        # The same input returns at each age, also after its lease has ended.
        script = f"cat same input >output; echo $WORD $FLOCKWORK_NODE >>output; echo log {self.age}"
        printed = self.output(
            f"cd work; seq 100000 | tail -c 200000 >same; echo {self.age} >input;"
            f"flockwork run --sync --secret WORD --require node={node} -- sh -c '{script}'"
        )
        assert printed == f"log {self.age}", printed
        last_lines = (self.laptop.home / "work/output").read_text().splitlines()[-3:]
        assert last_lines == ["100000", str(self.age), f"sesame {node}"], last_lines

    def use(self, keeps_first: bool) -> None:
        """Adds a host through each member, and removes as many of the oldest ones."""
        self.log_in()
        self.check_old_invites()
        self.check_first_token()
        earlier = list(self.members)
        for member in earlier:
            self.add_through(member)
        self.wait_for_members()
        self.run_job_with_files(self.members[-1])
        self.laptop.run(f"flockwork restart {earlier[-1]}")
        for _ in earlier:
            self.remove(self.members[1 if keeps_first else 0])
        self.wait_for_members()
        self.check_first_job()


def pass_ages(cluster: Cluster, ages: list[int], keeps_first: bool) -> None:
    schedule = cluster.output("flockwork submit -o id --every 10m --name tick -- true")

    def runs() -> set[str]:
        return set(cluster.output(f"flockwork ps {schedule} --state succeeded -o id").split())

    for age in ages:
        earlier_runs = runs()
        cluster.grow_to(age)
        cluster.use(keeps_first)
        wait_until("the schedule has made a run", lambda known=earlier_runs: runs() - known)
    wait_until("the nodes agree", lambda: cluster.laptop.run("flockwork debug", expect=None).returncode == 0)


def minutes(cluster: Cluster) -> None:
    pass_ages(cluster, AGES[:1], keeps_first=False)


def first_node_stays(cluster: Cluster) -> None:
    pass_ages(cluster, AGES, keeps_first=True)


def first_node_leaves(cluster: Cluster) -> None:
    pass_ages(cluster, AGES, keeps_first=False)


def long_absence(cluster: Cluster) -> None:
    laptop, away = cluster.laptop, cluster.hosts["b"]
    cluster.add_through("a")
    away.kill()
    cluster.members.remove("b")
    for name in cluster.members:
        wait_until("b is down", lambda host=cluster.hosts[name]: " down " in host.run("flockwork nodes").stdout)
    cluster.grow_to(27 * HOUR)
    wait_until("b is forgotten", lambda: len(laptop.run("flockwork nodes -o id").stdout.split()) == 2)
    known_to_b = list(cluster.members)
    cluster.add_through("a")
    for name in known_to_b:
        cluster.remove(name)
    cluster.grow_to(9 * DAY)
    away.boot()
    laptop.run("flockwork add ana@b")
    cluster.members.append("b")
    cluster.wait_for_members()
    cluster.use(keeps_first=False)


CASES = {case.__name__: case for case in (minutes, first_node_stays, first_node_leaves, long_absence)}


def main() -> None:
    if reason := obstacle():
        print(f"skipped: the old cluster, because {reason}")
        sys.exit(SKIPPED)
    for name in sys.argv[2:] or list(CASES)[1:]:
        with lab(sys.argv[1], "abcd") as (laptop, hosts):
            CASES[name](Cluster(laptop, hosts))
        print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
