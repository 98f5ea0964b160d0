"""Builds hosts with limited links on one machine, for benchmarks and tests with real nodes.

- Each host has a network namespace and a home. All are at one bridge, and no traffic leaves it.
- The nodes run without root, and cannot see the folder of the user, who sits on host 1.

It needs root, iproute2 and util-linux.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from networks import MB, ip

NOBODY = 65534
USER_HOST = 1
TIMEOUT_SECONDS = 200
# Gossip and probes of all hosts stay below this.
QUIET_BYTES_PER_SECOND = 0.3 * MB


class Failed(Exception):
    """A command has failed, or a wait has timed out."""


def can_isolate() -> bool:
    return subprocess.call("unshare --net ip link add bridge0 type bridge", shell=True, stderr=subprocess.DEVNULL) == 0


def isolate() -> None:
    """Runs this script again in namespaces of its own, so that no link, mount or process outlasts it."""
    if os.environ.get("FLOCKWORK_BENCH_ISOLATED"):
        return
    if os.getuid() != 0:
        sys.exit("this benchmark needs root, for network namespaces")
    # The shell stays as process 1, and reaps orphans.
    shell = ["sh", "-c", 'mount -t tmpfs -o mode=755 run /run && "$@"; exit', "sh"]
    command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", *shell, sys.executable, *sys.argv]
    os.execvpe("unshare", command, {**os.environ, "FLOCKWORK_BENCH_ISOLATED": "1"})


def address(host: int) -> str:
    return f"10.7.0.{host}"


def as_root(host: int) -> list[str]:
    return ["nsenter", f"--net=/run/netns/h{host}"]


def wait_until(what: str, is_done: Callable[[], bool], seconds: float = TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(Failed):
            if is_done():
                return
        time.sleep(0.3)
    raise Failed(f"timeout: {what}")


@dataclass
class Hosts:
    """The node of host N is named `nN`."""

    folder: Path
    numbers: range
    daemons: list[subprocess.Popen[bytes]] = field(default_factory=list)
    # By host, a script that root runs in the process and the mount namespace of each new daemon.
    daemon_setup: dict[int, str] = field(default_factory=dict)
    timeout_seconds: int = TIMEOUT_SECONDS

    @property
    def work_folder(self) -> Path:
        return self.folder / "user" / "work"

    def as_user(self, host: int) -> list[str]:
        user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        return [*as_root(host), *user, *self.environment(host)]

    def environment(self, host: int) -> list[str]:
        return ["env", "-i", f"PATH={self.folder}/bin:/usr/bin:/bin", f"HOME={self.folder}/h{host}", "SHELL=/bin/sh"]

    def run(self, script: str, prefix: Sequence[str] = ()) -> str:
        """Runs a script in the user's folder: as the user, or else with `prefix`. Returns its output."""
        timeout = ["timeout", "-vk5", str(self.timeout_seconds)]
        command = [*(prefix or self.as_user(USER_HOST)), *timeout, "sh", "-ec", script]
        done = subprocess.run(command, cwd=self.work_folder, input="", capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failed(f"exit code {done.returncode} of `{script}`\n{done.stderr[-1000:]}")
        return done.stdout

    def seconds_of(self, script: str, prefix: Sequence[str] = ()) -> float:
        begun = time.monotonic()
        self.run(script, prefix)
        return time.monotonic() - begun

    def start_daemon(self, host: int, command: list[str]) -> None:
        script = f'mount -rt tmpfs hidden user; {self.daemon_setup.get(host, "true")}; exec "$@"'
        hidden = ["unshare", "--mount", "sh", "-ec", script, "sh", *command]
        with (self.folder / f"n{host}.log").open("ab") as log:
            daemon = subprocess.Popen(hidden, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.daemons.append(daemon)

    def start_nodes(self, program: Path, slots: int = 8, variables: Sequence[str] = ()) -> None:
        shutil.copy(program, self.folder / "bin" / "flockwork")
        seed = f"{address(USER_HOST)}:7071"
        invite = self.run(f"flockwork invite --new-cluster {seed} -o id").strip()
        for host in self.numbers:
            node = f"FLOCKWORK_JOIN={invite} flockwork node --name n{host} --seed {seed} --slots {slots}"
            self.start_daemon(host, [*self.as_user(host), *variables, *node.split()])
        wait_until("the cluster converges", self.is_converged)

    def is_converged(self) -> bool:
        if self.run("flockwork nodes").count("serving") != len(self.numbers):
            return False
        return bool(json.loads(self.run("flockwork debug -o json"))["verdict"]["state"] == "converged")

    def limit_links(self, mbit: int, queue_ms: int = 20) -> None:
        # A smaller bucket than the bytes of two milliseconds would lower the speed.
        shape = f"root tbf rate {mbit}mbit burst {max(32, mbit // 4)}k latency {queue_ms}ms"
        for host in self.numbers:
            subprocess.run(f"tc qdisc replace dev v{host} {shape}".split(), check=True)
            subprocess.run(f"tc -n h{host} qdisc replace dev eth0 {shape}".split(), check=True)

    def sent_bytes(self, host: int | None = None) -> int:
        """Returns what one host has sent, or all of them, with the headers of the packets."""
        ports = {f"v{number}" for number in self.numbers if host in (None, number)}
        links = json.loads(subprocess.check_output(["ip", "-s", "-j", "link"]))
        return sum(link["stats64"]["rx"]["bytes"] for link in links if link["ifname"] in ports)

    def wait_for_quiet_links(self) -> None:
        def is_quiet() -> bool:
            before = self.sent_bytes()
            time.sleep(1)
            return self.sent_bytes() - before < QUIET_BYTES_PER_SECOND

        wait_until("the links become quiet", is_quiet)

    def unplug(self, host: int) -> None:
        ip(f"link set v{host} nomaster")

    def plug_in(self, host: int) -> None:
        ip(f"link set v{host} master bridge0")

    def block_link_to(self, host: int) -> None:
        """Drops all packets between the user's host and this one, and waits until a member relays."""
        for port in (USER_HOST, host):
            ip(f"link set v{port} type bridge_slave isolated on")
        wait_until("a member relays", lambda: "through" in self.run("flockwork nodes -o wide") and self.is_converged())

    def kill(self, host: int) -> None:
        """Like a power cut: the other hosts get no word."""
        self.unplug(host)
        while processes := subprocess.check_output(["ip", "netns", "pids", f"h{host}"]).split():
            for process in processes:
                with suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)


@contextmanager
def new_hosts(count: int) -> Iterator[Hosts]:
    """Needs `isolate`. If the work fails, the logs of the hosts are kept."""
    with tempfile.TemporaryDirectory() as folder:
        hosts = Hosts(Path(folder), range(1, count + 1))
        hosts.work_folder.mkdir(parents=True)
        (hosts.folder / "bin").mkdir()
        ip("link add bridge0 up type bridge")
        for host in hosts.numbers:
            (hosts.folder / f"h{host}").mkdir()
            ip(f"netns add h{host}")
            ip(f"link add v{host} up master bridge0 type veth peer name eth0 netns h{host}")
            ip(f"-n h{host} address add {address(host)}/24 dev eth0")
            ip(f"-n h{host} link set eth0 up")
            ip(f"-n h{host} link set lo up")
        subprocess.run(["chown", "-R", str(NOBODY), folder], check=True)
        try:
            yield hosts
        except Failed as failure:
            kept = tempfile.mkdtemp(prefix="flockwork-logs-")
            for log in hosts.folder.glob("*.log"):
                shutil.copy(log, kept)
            raise Failed(f"{failure}\nthe logs of the hosts are in {kept}") from None
        finally:
            for host in hosts.numbers:
                hosts.kill(host)
                ip(f"link delete v{host}")
                ip(f"netns delete h{host}")
            ip("link delete bridge0")
            for daemon in hosts.daemons:
                daemon.wait()
