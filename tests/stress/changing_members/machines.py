"""Runs the manual's one command on hosts that each have a name, a home and a /tmp of their own."""

import json
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from events import SEED_HOST, name
from hosts import NOBODY, Failed, Hosts, address, as_root
from networks import ip

SEED_ADDRESS = f"{address(SEED_HOST)}:7071"
COMMAND_SECONDS = 90
# `isolate` has made /run private.
PROGRAM = Path("/run/bin/flockwork")
ENTER_HOST = 'hostname "$1"; mount --bind "$2" /home; mount -t tmpfs tmp /tmp; cd /home; shift 2; exec "$@"'


class Machines:
    def __init__(self, hosts: Hosts, program: Path) -> None:
        self.hosts = hosts
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.addresses = {host: address(host) for host in hosts.numbers}
        self.moves = 0
        PROGRAM.parent.mkdir()
        PROGRAM.touch()
        subprocess.run(["mount", "--bind", program, PROGRAM], check=True)
        self.invite = self.run(SEED_HOST, f"flockwork invite --new-cluster {SEED_ADDRESS} -o id").stdout.strip()

    def home(self, host: int) -> Path:
        return self.hosts.folder / f"h{host}"

    def on(self, host: int, command: str) -> list[str]:
        machine = ["unshare", "--mount", "--uts", "sh", "-ec", ENTER_HOST, "sh", name(host), str(self.home(host))]
        user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        environment = ["env", "-i", f"PATH={PROGRAM.parent}:/usr/bin:/bin", "HOME=/home"]
        return [*as_root(host), *machine, *user, *environment, *shlex.split(command)]

    def log(self, text: str) -> None:
        with (self.hosts.folder / "commands.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), text, file=log)

    def run(
        self, host: int, command: str, stdin: str = "", codes: tuple[int, ...] = (0,)
    ) -> subprocess.CompletedProcess[str]:
        bounded = self.on(host, f"timeout -vk5 {COMMAND_SECONDS} {command}")
        done = subprocess.run(bounded, input=stdin, capture_output=True, text=True, check=False)
        self.log(f"{name(host)}$ {command}\n{done.stdout}{done.stderr}")
        if done.returncode not in codes:
            raise Failed(f"exit code {done.returncode} of `{command}` on {name(host)}: {done.stderr[-1000:].strip()}")
        return done

    def ask(self, host: int, command: str) -> Any:
        return json.loads(self.run(host, f"flockwork {command} -o json").stdout)

    def is_seed_in_reach(self) -> bool:
        return SEED_HOST in self.nodes and self.addresses[SEED_HOST] == address(SEED_HOST)

    def start(self, hosts: list[int]) -> None:
        for host in hosts:
            self.hosts.plug_in(host)
            command = f"FLOCKWORK_JOIN={self.invite} flockwork node --seed {SEED_ADDRESS}"
            self.hosts.start_daemon(host, self.on(host, command))
            self.nodes[host] = self.hosts.daemons[-1]

    def stop(self, hosts: list[int]) -> None:
        for host in hosts:
            self.nodes[host].terminate()
        for host in hosts:
            try:
                code = self.nodes.pop(host).wait(COMMAND_SECONDS)
            except subprocess.TimeoutExpired:
                raise Failed(f"{name(host)} still runs {COMMAND_SECONDS} s after SIGTERM") from None
            if code != 0:
                raise Failed(f"{name(host)} has exited with {code} after SIGTERM")

    def kill(self, hosts: list[int]) -> None:
        for host in hosts:
            self.hosts.unplug(host)
        for host in hosts:
            self.hosts.kill(host)
            self.nodes.pop(host).wait()

    def erase(self, host: int) -> None:
        shutil.rmtree(self.home(host))
        self.home(host).mkdir()
        shutil.chown(self.home(host), NOBODY)

    def move(self, host: int) -> None:
        self.moves += 1
        self.addresses[host] = address(10 * self.moves + host)
        ip(f"-n h{host} -4 address flush dev eth0")
        ip(f"-n h{host} address add {self.addresses[host]}/24 dev eth0")
