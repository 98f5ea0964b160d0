"""Puts one load on a cluster, submits work meanwhile, and judges the outcome by a ledger that the jobs write."""

import json
import re
import shlex
import subprocess
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from cpu_quotas import set_quota
from hosts import USER_HOST, Failed, Hosts, wait_until
from loads import Load

HERE = Path(__file__).resolve().parent
TESTS = HERE.parents[1]
LOAD_SECONDS = 40
SUBMIT_INTERVAL_SECONDS = 4
SUBMIT_SECONDS = 90
RECOVERY_SECONDS = 60


class Trial:
    def __init__(self, hosts: Hosts, program: Path, users: ThreadPoolExecutor) -> None:
        self.hosts = hosts
        self.users = users
        self.ledger = hosts.folder / "ledger"
        self.delay_file = hosts.folder / "sync-delay"
        self.expected: set[str] = set()
        self.submits: list[Future[str]] = []
        library = hosts.folder / "slow_sync.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, TESTS / "cluster/harness/slow_sync.c"], check=True)
        subprocess.run(["cc", "-pthread", "-o", hosts.folder / "bin/spin", HERE / "spin.c"], check=True)
        hosts.run(f"touch {self.ledger}")
        self.node_variables = [f"LD_PRELOAD={library}", f"SYNC_DELAY_FILE={self.delay_file}"]
        self.program = program

    def run(self, load: Load, groups: list[Path]) -> str:
        """Returns the figures of a calm cluster. Otherwise it raises `Failed` with all findings."""
        self.hosts.start_nodes(self.program, variables=self.node_variables)
        downs_before = self.count_downs()
        self.slow_down(load, groups)
        self.submit_heavy_work(load)
        for turn in range(LOAD_SECONDS // SUBMIT_INTERVAL_SECONDS):
            self.submit_array(6, "sleep 3", host=self.hosts.numbers[turn % load.hosts])
            # An operator watches, which is a part of the load.
            self.users.submit(self.hosts.run, "flockwork debug -o json")
            time.sleep(SUBMIT_INTERVAL_SECONDS)
        figures = f"{len(self.starts())} of {len(self.expected)} jobs started under the load"
        self.delay_file.unlink(missing_ok=True)
        findings = []
        ended = time.monotonic()
        try:
            wait_until("all jobs succeed, and the cluster converges", self.is_calm, RECOVERY_SECONDS)
            figures += f", calm {time.monotonic() - ended:.0f} s later"
        except Failed as failure:
            findings.append(f"{failure}; {len(self.expected - set(self.starts()))} jobs have not started")
        if errors := [error for submit in self.submits if (error := submit.exception())]:
            findings.append(f"{len(errors)} of {len(self.submits)} submits failed, the first with {errors[0]}".strip())
        if repeated := [name for name, count in self.starts().items() if count > 1]:
            findings.append(f"{len(repeated)} jobs ran more than once, such as {repeated[0]}")
        if downs := self.count_downs() - downs_before:
            findings.append(f"live nodes were declared down {downs} times")
        if findings:
            raise Failed("\n".join([figures, *findings]))
        return figures

    def slow_down(self, load: Load, groups: list[Path]) -> None:
        if load.cpu_share:
            for node, group in zip(self.hosts.daemons, groups, strict=True):
                (group / "cgroup.procs").write_text(str(node.pid))
                set_quota(group, load.cpu_share)
        if load.sync_seconds:
            self.delay_file.write_text(" ".join(map(str, load.sync_seconds)))
        if load.link_mbit:
            self.hosts.limit_links(load.link_mbit, queue_ms=1_000)

    def submit_heavy_work(self, load: Load) -> None:
        if load.threads:
            for host in self.hosts.numbers:
                command = self.command(f"spin-{host}", f"spin {load.threads} {LOAD_SECONDS}")
                self.submit([f"spin-{host}"], f"--require node=n{host} -- {shlex.join(command)}")
        if load.link_mbit:
            self.hosts.run("head -c 16K /dev/urandom > input")
            self.submit_array(16, "head -c 6M /dev/urandom > output", "--in input --out output")
        if load.burst:
            names = [f"burst-{number}" for number in range(load.burst)]
            specs = [json.dumps({"command": self.command(name, "true")}) for name in names]
            (self.hosts.work_folder / "burst.jsonl").write_text("\n".join(specs))
            self.submit(names, "--file burst.jsonl")

    def command(self, name: str, script: str) -> list[str]:
        return ["sh", "-c", f"echo {name} >> {self.ledger}; {script}"]

    def submit_array(self, tasks: int, script: str, options: str = "", host: int = USER_HOST) -> None:
        name = f"array-{len(self.submits)}.{{}}"
        names = [name.format(task) for task in range(1, tasks + 1)]
        self.submit(names, f"--array 1-{tasks} {options} -- {shlex.join(self.command(name, script))}", host)

    def submit(self, names: list[str], arguments: str, host: int = USER_HOST) -> None:
        self.expected.update(names)
        script = f"timeout {SUBMIT_SECONDS} flockwork submit {arguments}"
        self.submits.append(self.users.submit(self.hosts.run, script, self.hosts.as_user(host)))

    def starts(self) -> Counter[str]:
        return Counter(self.ledger.read_text().split())

    def is_calm(self) -> bool:
        list_others = "for state in pending running failed; do flockwork ps --state $state -o id; done"
        return self.expected <= set(self.starts()) and not self.hosts.run(list_others) and self.hosts.is_converged()

    def count_downs(self) -> int:
        def of_host(host: int) -> int:
            metrics = self.hosts.run("curl -sSf 127.0.0.1:7070/metrics", self.hosts.as_user(host))
            (count,) = re.findall(r"^flockwork_downs_total (\d+)", metrics, re.MULTILINE)
            return int(count)

        return sum(self.users.map(of_host, self.hosts.numbers))
