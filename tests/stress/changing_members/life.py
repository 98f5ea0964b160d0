"""Carries out events on real nodes, and checks the answers of the nodes after each one."""

import re
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from events import Event, Kind, name
from hosts import Failed
from machines import Machines

UNITE_SECONDS = 40
# A node that hears no member waits long before it declares one down.
SETTLE_SECONDS = 120
POLL_SECONDS = 2
FEWER_COPIES = 6  # the exit code of a submit that is accepted all the same
INCOMPLETE = "the list is incomplete"
LOSS_WARNING = re.compile("no copy in reach.* lost")


def within(seconds: int, check: Callable[[], None]) -> None:
    """Repeats a check until it passes. The last try begins at the deadline."""
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        try:
            return check()
        except Failed:
            time.sleep(min(POLL_SECONDS, left))
    try:
        return check()
    except Failed as failure:
        raise Failed(f"after {seconds} s: {failure}") from None


class Life:
    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.counts: Counter[str] = Counter()
        # For each host: the id of its node, and the members that the node has listed last.
        self.ids: dict[int, str] = {}
        self.members: dict[int, list[Any]] = {}
        # The hosts that have found each other. Without the seed, there can be several groups.
        self.groups: list[set[int]] = []
        # The jobs that a host must answer for. Hosts that have ever met share one set, also while they are off.
        self.accepted: dict[int, set[str]] = {}

    def live_through(self, event: Event, later: list[Event]) -> None:
        for group in self.groups:
            self.submit(max(group))
        self.carry_out(event)
        self.settle()
        self.check_lists()
        returning = {host for coming in later if coming.kind is Kind.JOIN for host in coming.hosts}
        awaited = {self.ids[host] for host in returning - set(self.machines.nodes) if host in self.ids}
        for group in self.groups:
            self.follow_advice(min(group), awaited)

    def submit(self, host: int) -> None:
        for options, count in (("--delay 1h", 30), ("", 2)):
            specs = '{"command": ["true"]}\n' * count
            done = self.machines.run(host, f"flockwork submit --file - {options} -o id", specs, (0, FEWER_COPIES))
            ids = set(done.stdout.split())
            if len(ids) != count:
                raise Failed(f"{name(host)} has printed {len(ids)} ids for {count} jobs")
            self.accepted[host].update(ids)

    def carry_out(self, event: Event) -> None:
        machines = self.machines
        host = event.hosts[0]
        match event.kind:
            case Kind.JOIN:
                machines.start(event.hosts)
            case Kind.STOP:
                machines.stop(event.hosts)
            case Kind.KILL:
                machines.kill(event.hosts)
            case Kind.REINSTALL:
                machines.stop(event.hosts)
                # Unlike below, the others are done with the old node when the new one starts.
                self.settle()
                self.reinstall(host)
            case Kind.REPLACE:
                machines.kill(event.hosts)
                self.reinstall(host)
            case Kind.DRAIN:
                self.drain(host)
            case Kind.FORGET:
                for group in self.groups:
                    for absent in event.hosts:
                        if self.ids[absent] in self.in_state(min(group), "down", "left"):
                            self.forget(min(group), f"flockwork forget {self.ids[absent]}")
            case Kind.MOVE:
                machines.move(host)
            case Kind.POWER_FAILURE:
                machines.kill(event.hosts)
                machines.start(event.hosts)

    def reinstall(self, host: int) -> None:
        self.machines.erase(host)
        del self.accepted[host]
        self.groups = [group - {host} for group in self.groups]
        self.machines.start([host])

    def drain(self, host: int) -> None:
        others = self.group_of(host) - {host}
        if not others:
            self.machines.stop([host])
            return
        missing, _ = self.missing_jobs(host)
        self.machines.run(host, f"flockwork drain {name(host)}")
        self.machines.stop([host])
        self.settle()
        self.check_kept(min(others), missing, f"the drain of {name(host)}")

    def group_of(self, host: int) -> set[int]:
        return next((group for group in self.groups if host in group), {host})

    def in_state(self, host: int, *states: str) -> set[str]:
        return {member["id"] for member in self.members[host] if member["state"] in states}

    def has_all_members(self, host: int) -> bool:
        return self.machines.is_seed_in_reach() and not self.in_state(host, "down", "left")

    def describe(self, host: int) -> str:
        members = map("{name} ({id}, {addresses[http]}) {state} {status}".format_map, self.members[host])
        return f"{name(host)} lists {', '.join(members)}"

    def settle(self) -> None:
        within(UNITE_SECONDS, self.check_united)
        for host in self.machines.nodes:
            within(SETTLE_SECONDS, partial(self.check_settled, host))
        for group in self.groups:
            known = [self.accepted.setdefault(host, set()) for host in group]
            united = set().union(*known)
            for host, jobs in self.accepted.items():
                if any(jobs is shared for shared in known):
                    self.accepted[host] = united

    def check_united(self) -> None:
        """With the seed, all nodes are one cluster. Without it, the nodes that were together stay together."""
        running = set(self.machines.nodes)
        for host, node in self.machines.nodes.items():
            if node.poll() is not None:
                raise Failed(f"{name(host)} has exited with {node.returncode}")
            self.members[host] = self.machines.ask(host, "nodes")
            self.ids[host] = next(member["id"] for member in self.members[host] if member["is_self"])
        seen = {host: {other for other in running if self.sees(host, other)} for host in running}
        for host in running:
            expected = running if self.machines.is_seed_in_reach() else self.group_of(host) & running
            if not expected <= seen[host] or any(seen[other] != seen[host] for other in seen[host]):
                raise Failed("\n    ".join(["the nodes are not one cluster:", *map(self.describe, sorted(running))]))
        self.groups = [group for host, group in seen.items() if host == min(group)]

    def sees(self, host: int, other: int) -> bool:
        return any(
            member["id"] == self.ids[other]
            and member["state"] == "alive"
            and member["addresses"]["http"] == f"{self.machines.addresses[other]}:7070"
            for member in self.members[host]
        )

    def check_settled(self, host: int) -> None:
        """The node has noticed which members are gone, and the others serve and have compared their records."""
        self.members[host] = self.machines.ask(host, "nodes")
        live = [member for member in self.members[host] if member["state"] in ("alive", "suspect")]
        running = {self.ids[other] for other in self.machines.nodes}
        if any(member["id"] not in running or member["status"] != "serving" for member in live):
            raise Failed(self.describe(host))
        if len(live) != len(self.group_of(host)):
            self.check_united()
        verdict = self.machines.ask(host, "status")["verdict"]
        if verdict["state"] in ("converging", "stuck") or verdict["state"] == "split" and self.has_all_members(host):
            raise Failed(f"{name(host)} says {verdict['state']}: {verdict['reason']}")

    def missing_jobs(self, host: int) -> tuple[set[str], bool]:
        """Returns the accepted jobs that `ps` leaves out, and whether it calls its list incomplete."""
        done = self.machines.run(host, "flockwork ps --all -o id")
        return self.accepted[host] - set(done.stdout.split()), INCOMPLETE in done.stderr

    def check_kept(self, host: int, missing_before: set[str], cause: str) -> tuple[set[str], bool]:
        """Like `missing_jobs`, but fails if more jobs are gone. A busy node may cause an incomplete list at first."""
        deadline = time.monotonic() + UNITE_SECONDS
        while True:
            missing, is_incomplete = self.missing_jobs(host)
            gone = missing - missing_before
            if not gone:
                return missing, is_incomplete
            if not is_incomplete or time.monotonic() > deadline:
                raise Failed(f"{cause} has lost {len(gone)} jobs that were in reach, such as {min(gone)}")
            time.sleep(POLL_SECONDS)

    def check_lists(self) -> None:
        """Each node gets one try, because a user would believe the first answer."""
        for host in self.machines.nodes:
            missing, is_incomplete = self.missing_jobs(host)
            self.counts["incomplete lists" if is_incomplete else "whole lists"] += 1
            if missing and not is_incomplete:
                share = f"{len(missing)} of {len(self.accepted[host])} jobs"
                raise Failed(f"`ps` silently leaves out {share}, such as {min(missing)}; {self.describe(host)}")
            if is_incomplete and self.has_all_members(host):
                within(UNITE_SECONDS, partial(self.check_list_is_whole, host))

    def check_list_is_whole(self, host: int) -> None:
        missing, is_incomplete = self.missing_jobs(host)
        if missing or is_incomplete:
            raise Failed(f"the list of `ps` stays incomplete, but no member is away; {self.describe(host)}")

    def follow_advice(self, host: int, awaited: set[str]) -> None:
        """Runs each command of `status`. As advised, it forgets only nodes that will not return."""
        tried: set[str] = set()
        while entries := [
            entry for entry in self.machines.ask(host, "status")["attention"] if entry["command"] not in tried
        ]:
            command = entries[0]["command"]
            tried.add(command)
            if not command.startswith("flockwork forget "):
                self.machines.run(host, command)
            elif self.named_by(host, command) & awaited:
                continue
            else:
                self.forget(host, command, advice=entries[0]["text"])
            self.counts["advised commands"] += 1

    def named_by(self, host: int, command: str) -> set[str]:
        words = set(command.split())
        named = {member["id"] for member in self.members[host] if words & {member["id"], member["name"]}}
        return named & self.in_state(host, "down", "left")

    def forget(self, host: int, command: str, advice: str | None = None) -> None:
        """The warning of a loss must stand in the advice, if there is one. Otherwise `forget` must print it."""
        named = self.named_by(host, command)
        before, _ = self.missing_jobs(host)
        done = self.machines.run(host, command)

        def check_forgotten() -> None:
            self.check_united()
            for other in self.group_of(host):
                if named <= self.in_state(other, "down", "left"):
                    raise Failed(f"`{command}` has had no effect; {self.describe(other)}")

        within(UNITE_SECONDS, check_forgotten)
        self.settle()
        missing, is_incomplete = self.check_kept(host, before, f"`{command}`")
        if missing and LOSS_WARNING.search(advice or done.stderr):
            self.accepted[host].difference_update(missing)
            self.counts["losses with a warning"] += 1
        elif missing and not is_incomplete:
            raise Failed(f"`{command}` has lost {len(missing)} jobs without a warning: {advice or done.stderr}")
        self.check_lists()
