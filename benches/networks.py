#!/usr/bin/env python3
"""Measures relays and bad links in network namespaces: `benches/networks.py PROGRAM relay|loss`.

- `relay` sends an input file to a job on another node: first directly, and then through a member.
- `loss` counts the nodes that are declared down while each link delays and loses packets.

It needs root, iproute2 and nftables, and `loss` needs vde-wirefilter. No traffic leaves the namespaces.
"""

import argparse
import fcntl
import json
import os
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

MB = 1_000_000
REPEATS = 5
TIMEOUT_SECONDS = 180

# A machine like one behind a router: no UDP, and no connection from outside.
FIREWALL = """table inet home {
    chain in { type filter hook input priority 0; iifname eth0 meta l4proto udp drop; iifname eth0 ct state new drop; }
    chain out { type filter hook output priority 0; oifname eth0 meta l4proto udp drop; }
}"""

# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TAP_WITHOUT_HEADER = 0x1002


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def frames_to_filter(tap: int, pipe: int) -> None:
    """Copies Ethernet frames until the link is gone. wirefilter expects the length before each frame."""
    with suppress(OSError):
        while frame := os.read(tap, 2048):
            os.write(pipe, struct.pack(">H", len(frame)) + frame)


def frames_from_filter(pipe: IO[bytes], tap: int) -> None:
    while length := pipe.read(2):
        with suppress(OSError):  # The link is not up yet, or is gone.
            os.write(tap, pipe.read(struct.unpack(">H", length)[0]))


@dataclass
class Network:
    """Machines at one bridge. The node of machine N is named `mN`."""

    program: Path
    folder: Path
    cleanup: ExitStack
    count: int = 0
    name: str = field(default_factory=lambda: f"flockwork-{os.getpid()}")

    def add_namespace(self, name: str) -> None:
        ip(f"netns add {name}")
        self.cleanup.callback(ip, f"netns delete {name}")

    def add_tap(self, namespace: str, name: str) -> int:
        tap = os.open("/dev/net/tun", os.O_RDWR)
        created = fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", b"flockwork%d", IFF_TAP_WITHOUT_HEADER))
        ip(f"link set {created[:16].rstrip(bytes(1)).decode()} netns {namespace} name {name}")
        return tap

    def filter_frames(self, source: int, target: int, faults: list[str]) -> None:
        # This pipe keeps the frames apart. wirefilter fails if a read ends inside a length.
        theirs, ours = os.pipe2(os.O_DIRECT | os.O_CLOEXEC)
        process = subprocess.Popen(["wirefilter", *faults], stdin=theirs, stdout=subprocess.PIPE)
        os.close(theirs)
        self.cleanup.callback(end, process)
        threading.Thread(target=frames_to_filter, args=(source, ours), daemon=True).start()
        threading.Thread(target=frames_from_filter, args=(process.stdout, target), daemon=True).start()

    def add_machine(self, *options: str, firewall: bool = False, faults: list[str] | None = None) -> None:
        """Connects a machine and starts its node. `faults` are options of wirefilter, for each direction."""
        machine, self.count = self.count, self.count + 1
        namespace, port = f"{self.name}-m{machine}", f"m{machine}"
        self.add_namespace(namespace)
        if faults:
            inner, outer = self.add_tap(namespace, "eth0"), self.add_tap(self.name, port)
            self.filter_frames(inner, outer, faults)
            self.filter_frames(outer, inner, faults)
        else:
            ip(f"-n {self.name} link add {port} type veth peer name eth0 netns {namespace}")
        ip(f"-n {self.name} link set {port} up master bridge0")
        ip(f"-n {namespace} address add 10.77.0.{machine + 1}/24 dev eth0")
        ip(f"-n {namespace} link set eth0 up")
        ip(f"-n {namespace} link set lo up")
        if firewall:
            subprocess.run(["ip", "netns", "exec", namespace, "nft", "-f", "-"], input=FIREWALL.encode(), check=True)
        self.home(machine).mkdir()
        joining = ["--join", self.run(0, "invite", "-o", "id").strip()] if machine else ["--listen", "10.77.0.1:7071"]
        command = self.command(machine, "node", "-o", "json", "--name", port, *joining, *options)
        with (self.home(machine) / "log").open("w") as log:
            node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        self.cleanup.callback(end, node)
        if not (node.stdout and node.stdout.readline()):
            sys.exit(f"{port} did not start:\n{(self.home(machine) / 'log').read_text()}")

    def home(self, machine: int) -> Path:
        return self.folder / f"m{machine}"

    def command(self, machine: int, *arguments: str) -> list[str]:
        home = self.home(machine)
        clean = ["env", "-i", "-C", str(home), f"HOME={home}", f"PATH={os.environ['PATH']}"]
        return ["ip", "netns", "exec", f"{self.name}-m{machine}", *clean, str(self.program), *arguments]

    def run(self, machine: int, *arguments: str) -> str:
        command = self.command(machine, *arguments)
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        if done.returncode != 0:
            sys.exit(f"flockwork {arguments[0]} failed:\n{done.stderr}")
        return done.stdout

    def nodes(self, machine: int) -> list[dict[str, object]]:
        answer = json.loads(self.run(machine, "nodes", "-o", "json"))
        return list(answer["nodes"] if isinstance(answer, dict) else answer)

    def wait_until_all_meet(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for machine in range(self.count):
            while [node["state"] for node in self.nodes(machine)] != ["alive"] * self.count:
                if time.monotonic() > deadline:
                    sys.exit(f"the nodes did not meet:\n{self.run(machine, 'nodes', '-o', 'wide')}")
                time.sleep(0.2)

    def received_bytes(self, machine: int) -> int:
        shown = subprocess.check_output(["ip", "-n", f"{self.name}-m{machine}", "-j", "-s", "link", "show", "eth0"])
        return int(json.loads(shown)[0]["stats64"]["rx"]["bytes"])


@contextmanager
def new_network(program: Path) -> Iterator[Network]:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as cleanup:
        network = Network(program, Path(folder), cleanup)
        network.add_namespace(network.name)
        ip(f"-n {network.name} link add bridge0 up type bridge")
        yield network


def measure_relay(program: Path, megabytes: int) -> None:
    speeds = []
    for path, firewall in [("direct", False), ("through m0", True)]:
        with new_network(program) as network:
            # m0 stores no replicas, so the bytes that it receives are relayed ones.
            network.add_machine("--part-time")
            network.add_machine(firewall=firewall)
            network.add_machine(firewall=firewall)
            network.wait_until_all_meet()
            seconds = []
            for repeat in range(REPEATS):
                print(f"{path}: file {repeat + 1} of {REPEATS}", file=sys.stderr)
                (network.home(1) / "input").write_bytes(os.urandom(megabytes * MB))
                begun = time.monotonic()
                size = network.run(1, "run", "--require", "node=m2", "--in", "input", "--", "stat", "-Lc%s", "input")
                seconds.append(time.monotonic() - begun)
                if int(size) != megabytes * MB:
                    sys.exit(f"the job got {size.strip()} bytes")
            speeds.append(megabytes / statistics.median(seconds))
            relayed = network.received_bytes(0) / REPEATS / MB
            print(f"{path:<12}{speeds[-1]:6.1f} MB/s, and m0 received {relayed:.0f} MB for each file of {megabytes} MB")
    print(f"the relay reaches {speeds[1] / speeds[0]:.2f} of the direct speed (aim: 0.5)")


def measure_loss(program: Path, minutes: int) -> None:
    faults = ["--delay", "60", "--loss", "1"]
    with new_network(program) as network:
        network.add_machine()
        network.add_machine(faults=faults)
        network.add_machine(faults=faults, firewall=True)
        network.add_machine(faults=faults, firewall=True)
        network.wait_until_all_meet()
        begun, jobs = time.monotonic(), 0
        while (elapsed := time.monotonic() - begun) < minutes * 60:
            print(f"{elapsed:.0f} of {minutes * 60} s, {jobs} jobs", file=sys.stderr)
            (network.home(2) / "input").write_bytes(os.urandom(MB // 2))
            network.run(2, "run", "--require", "node=m3", "--in", "input", "--", "test", "-s", "input")
            jobs += 1
        logs = [(network.home(machine) / "log").read_text() for machine in range(network.count)]
        downs = [line for log in logs for line in log.splitlines() if "member is down" in line]
        print(*downs, network.run(2, "nodes", "-o", "wide"), sep="\n")
        print(f"{minutes} minutes, {jobs} jobs with a file: {len(downs)} reports of a node that is down (aim: 0)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("part", choices=["relay", "loss"])
    parser.add_argument("--megabytes", type=int, default=200, help="size of the file of `relay`")
    parser.add_argument("--minutes", type=int, default=10, help="duration of `loss`")
    arguments = parser.parse_args()
    if arguments.part == "relay":
        measure_relay(arguments.program.resolve(), arguments.megabytes)
    else:
        measure_loss(arguments.program.resolve(), arguments.minutes)


if __name__ == "__main__":
    main()
