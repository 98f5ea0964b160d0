"""Boots a laptop and hosts with a real sshd, each with its own network, processes and files.

    with lab(binary) as (laptop, hosts):
        laptop.run("flockwork add --new-cluster ana@a ana@b ana@c")
        (laptop.home / "input").write_text("...")
        hosts["b"].kill()

- All commands run as `ana`, who is not root. Only the laptop has flockwork and a key. No machine has systemd or cron.
- The machines share no directory but this machine's `/usr`, read-only.
- The names of the hosts are aliases in the laptop's `~/.ssh/config`. No traffic leaves the namespaces.
- With `jump_host=True`, the laptop reaches the hosts only through the sshd of `gate`, and port 7070 is closed.
- The set-up needs root. Each machine ends with the process that has booted it.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

HOST_FILES = (Path(__file__).resolve().parents[2] / "common/host_files.sh").read_text()
# That of `ana` in host_files.sh.
USER_ID = 61000
# For `Machine.drop`: the packets of other machines for the port of clients.
CLIENT_PORT = "iifname != lo tcp dport 7070"

CREATE = f"""{HOST_FILES}
create_files
mkdir home/ana/.ssh
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' "$(basename "$PWD")" >etc/hosts
echo 'hosts: files' >etc/nsswitch.conf
"""

# The first process of a machine. Its arguments are the directories that it sees read-only.
BOOT = f"""{HOST_FILES}
mount_files "$@"
mount --bind "$ANAS_HOME" home/ana
mount -t sysfs -o ro none sys
ip link set lo up
enter_host
if [ -e /etc/ssh/key ]; then
    /usr/sbin/sshd -f /dev/null -h /etc/ssh/key -E /etc/logins
    timeout 60 sh -c 'until [ -s /run/sshd.pid ]; do sleep 0.05; done'
fi
echo ready
cat
"""


def obstacle() -> str | None:
    """Says why the machines cannot boot here."""
    for program in ("/usr/sbin/sshd", "ssh", "ip", "nsenter", "nft", "strip"):
        if not shutil.which(program):
            return f"{program} is missing"
    if os.geteuid() != 0 or subprocess.run(["unshare", "-nmpf", "true"], check=False).returncode:
        return "namespaces need root"
    return None


class Machine:
    """A laptop or a host. `home` is the path here of its `/home/ana`. Another value counts from the next boot."""

    def __init__(self, root: Path, number: int, switch: "Machine | None", tools: Sequence[Path]) -> None:
        self.name = root.name
        self.root = root
        self.home = root / "home/ana"
        self.address = f"10.79.0.{number}"
        self._mac = f"02:00:00:00:00:{number:02x}"
        self._switch = switch
        self._tools = tools
        self._cards: list[str] = []
        self._dropped: Sequence[str] = ()
        self._unshare: subprocess.Popen | None = None
        self._pid = 0
        root.mkdir()
        subprocess.run(["sh", "-ec", CREATE], cwd=root, check=True)

    def boot(self) -> None:
        """Starts the machine with the files that it had. No node starts by itself."""
        self.own_files()
        self._unshare = subprocess.Popen(
            ["unshare", "-nmpuif", "--kill-child", "sh", "-ec", BOOT, "sh", *self._tools],
            cwd=self.root,
            env={"PATH": "/usr/sbin:/usr/bin", "ANAS_HOME": str(self.home)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        line = self._unshare.stdout.readline()
        assert line == "ready\n", f"{self.name} has not booted: {line}"
        self._pid = int(Path(f"/proc/{self._unshare.pid}/task/{self._unshare.pid}/children").read_text())
        if self._switch:
            self.connect(self._switch, "eth0", "master switch")
            self.ip(f"link set eth0 address {self._mac}", f"address add {self.address}/24 dev eth0")
        if self._dropped:
            self.drop(*self._dropped)

    def connect(self, other: "Machine", card: str, options: str = "") -> str:
        """Adds a network card with a cable to another machine, and returns the name of the card there."""
        there = f"{card}-{self._pid}"
        other.ip(f"link add {there} up {options} type veth peer name {card} netns {self._pid}")
        self.ip(f"link set {card} up")
        self._cards.append(card)
        return there

    def kill(self) -> None:
        """Ends all processes at once, and takes the machine off the network, like a power cut."""
        if self._unshare:
            if self._pid:
                # Open connections keep a network namespace alive, and it would go on answering.
                while self._cards:
                    self.ip(f"link delete {self._cards.pop()}")
                os.kill(self._pid, signal.SIGKILL)
            self._unshare.communicate(timeout=60)
            self._unshare = None
            self._pid = 0

    def ip(self, *commands: str) -> None:
        """Changes the network of the machine, for example with `link set eth0 down`."""
        batch = ["nsenter", "-n", f"-t{self._pid}", "ip", "-batch", "-"]
        subprocess.run(batch, input="\n".join(commands), text=True, check=True)

    def drop(self, *matches: str) -> None:
        """Silently drops the arriving packets that match one of these expressions of nftables, and no others.

        The firewall outlasts a reboot.
        """
        self._dropped = matches
        rules = "".join(f"{match} drop\n" for match in matches)
        table = f"flush ruleset\ntable ip lab {{\nchain input {{\ntype filter hook input priority 0\n{rules}}}\n}}\n"
        subprocess.run(["nsenter", "-n", f"-t{self._pid}", "nft", "-f", "-"], input=table, text=True, check=True)

    @property
    def network(self) -> str:
        """The path of the machine's network namespace."""
        return f"/proc/{self._pid}/ns/net"

    def own_files(self) -> None:
        """Gives `ana` the files that the test has written below `home`, so that her commands can change them."""
        subprocess.run(["chown", "-hR", "--from=0", f"{USER_ID}:{USER_ID}", self.home], check=True)

    def command(self, code: str) -> list[str]:
        """Returns the command that runs shell code as `ana`, in her home directory."""
        enter = ["nsenter", "-n", "-m", "-p", "-u", "-i", f"-t{self._pid}", f"-S{USER_ID}", f"-G{USER_ID}"]
        variables = ["HOME=/home/ana", "USER=ana", "LANG=C.UTF-8", "PATH=/home/ana/.local/bin:/usr/local/bin:/usr/bin"]
        return [*enter, "/usr/bin/env", "-iC/home/ana", *variables, "bash", "-ec", code]

    def run(self, code: str, expect: int | None = 0, timeout: float = 300) -> subprocess.CompletedProcess:
        """Runs shell code without a terminal. Its exit code must be `expect`, unless that is None."""
        done = subprocess.run(
            self.command(code), input="", capture_output=True, text=True, timeout=timeout, start_new_session=True
        )
        assert expect in (None, done.returncode), f"{self.name}$ {code}\n{done.stdout}{done.stderr}[{done.returncode}]"
        return done


def create_key(path: Path) -> str:
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", path], check=True)
    return path.with_suffix(".pub").read_text()


@contextmanager
def lab(
    binary: str | Path, names: Sequence[str] = "abc", tools: Sequence[Path] = (), jump_host: bool = False
) -> Iterator[tuple[Machine, dict[str, Machine]]]:
    """Yields the laptop, and the hosts by name. All see the directories `tools` read-only, under the same paths."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flockwork-lab-")))
        switch = Machine(directory / "switch", 0, None, ())
        laptop = Machine(directory / "laptop", 100, switch, tools)
        hosts = {name: Machine(directory / name, number, switch, tools) for number, name in enumerate(names, 1)}
        gates = {"gate": Machine(directory / "gate", 99, switch, ())} if jump_host else {}
        # A debug build is much smaller without its symbols, and each host gets a copy.
        subprocess.run(["strip", "-o", laptop.root / "local/bin/flockwork", binary], check=True)
        (laptop.root / "local/bin/flockwork").chmod(0o755)
        key = create_key(laptop.home / ".ssh/id_ed25519")
        config = "ConnectTimeout 30\nKexAlgorithms curve25519-sha256\n"
        known_hosts = ""
        for name, host in (hosts | gates).items():
            (host.home / ".ssh/authorized_keys").write_text(key)
            config += f"Host {name}\nHostName {host.address}\nHostKeyAlias {name}\n"
            if jump_host and name in hosts:
                config += "ProxyJump gate\n"
            known_hosts += f"{name} {create_key(host.root / 'etc/ssh/key')}"
        (laptop.home / ".ssh/config").write_text(config)
        (laptop.home / ".ssh/known_hosts").write_text(known_hosts)
        for machine in (switch, laptop, *gates.values(), *hosts.values()):
            stack.callback(machine.kill)
            machine.boot()
            if machine is switch:
                switch.ip("link add switch up type bridge")
        if jump_host:
            for host in hosts.values():
                host.drop(f"ip saddr {laptop.address}", CLIENT_PORT)
        try:
            yield laptop, hosts
        except Exception:
            for log in sorted(directory.glob("*/home/ana/.local/share/flockwork/service/node.log")):
                print(log, *log.read_text(errors="replace").splitlines()[-15:], sep="\n", file=sys.stderr)
            raise
