#!/usr/bin/env python3
"""Uses clusters behind a jump host: `tests/end_to_end/laptop/through_ssh.py BINARY [CASE...]`.

Their port 7070 is closed. The case `python` installs the dependencies of flockrun from PyPI.
"""

import json
import os
import pty
import select
import shutil
import subprocess
import sys
from pathlib import Path

import tomllib
from lab import USER_ID, Machine, lab, obstacle
from long_work import job, live_nodes, wait_until

SKIPPED = 77
PYTHON = Path(__file__).resolve().parents[3] / "python"
FOUND = "flockwork add --new-cluster ana@a ana@b ana@c"
# That of the password `sesame`.
PASSWORD_HASH = "$5$test$XWiI1iWOXpYXhqRTQdVhgUNYwuD85OfrYfnuo3jV/h0"
# Prints a line, and another one when its host has the file `go`.
WAITER = "sh -c 'echo first; until [ -e /home/ana/go ]; do sleep 0.1; done; echo second'"

SCRIPT = """
import sys, flockrun
with flockrun.Client() as client:
    for line in sys.stdin:
        print(client.submit(["echo", line.strip()], require={"node": "c"}).wait().state, flush=True)
"""


def stored(laptop: Machine) -> dict:
    [path] = laptop.home.glob(".local/state/flockwork/ssh-hosts-*.json")
    return json.loads(path.read_text())


def current_host(laptop: Machine) -> str:
    return stored(laptop)["hosts"][0][1]["name"].removeprefix("ana@")


def logins(laptop: Machine) -> int:
    """Counts the logins at the jump host."""
    return (laptop.root.parent / "gate/etc/logins").read_text().count("Accepted ")


def end_ssh(laptop: Machine) -> None:
    laptop.run(f"cd /tmp/flockwork-ssh-{USER_ID}; for it in *.lock; do ssh -S ${{it%.lock}} -O exit any || true; done")


def start(laptop: Machine, code: str) -> subprocess.Popen:
    command = laptop.command(f"timeout 280 {code}")
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)


def finish(command: subprocess.Popen) -> str:
    output, _ = command.communicate()
    assert command.returncode == 0, command
    return output


def sent_bytes(laptop: Machine) -> int:
    return int(laptop.run("cat /sys/class/net/eth0/statistics/tx_bytes").stdout)


class Terminal:
    """An interactive shell on the laptop."""

    def __init__(self, laptop: Machine) -> None:
        self.descriptor, other_end = pty.openpty()
        command = laptop.command("exec script -qc 'bash --norc' /dev/null")
        subprocess.Popen(command, stdin=other_end, stdout=other_end, stderr=other_end, start_new_session=True)
        os.close(other_end)
        self.type("PS1='ready''> '\n", "ready> ")

    def type(self, keys: str, awaited: str) -> str:
        os.write(self.descriptor, keys.encode())
        shown = ""
        while awaited not in shown:
            assert select.select([self.descriptor], [], [], 200)[0], f"`{awaited}` is missing in: {shown}"
            shown += os.read(self.descriptor, 4096).decode(errors="replace")
        return shown


def quick(laptop: Machine, a: Machine, b: Machine, _: Machine) -> None:
    laptop.run("flockwork add --new-cluster ana@a ana@b")
    end_ssh(laptop)
    before = logins(laptop)
    laptop.run("for n in $(seq 8); do flockwork nodes -o id >nodes-$n & done; wait; test $(cat nodes-* | wc -l) = 16")
    assert logins(laptop) == before + 1, "commands share one connection"

    end_ssh(laptop)
    done = laptop.run('echo input | { x=$(flockwork nodes -o id 2>&1); cat; }; echo "$(flockwork run -- echo output)"')
    assert done.stdout == "input\noutput\n", done
    assert laptop.run(f"stat -c %a /tmp/flockwork-ssh-{USER_ID}; ss -Hltn").stdout == "700\n"

    a.run("flockwork node --uninstall")
    assert "b" in live_nodes(laptop) and current_host(laptop) == "b"


def commands(laptop: Machine, a: Machine, b: Machine, c: Machine) -> None:
    laptop.run("mkdir keys work; mv .ssh/id_ed25519 keys/key")
    laptop.run("printf 'Host gate\\nIdentityFile ~/keys/key\\n' >>.ssh/config")
    laptop.run("cd keys; flockwork add --new-cluster --ssh-option IdentityFile=key ana@a ana@b")
    end_ssh(laptop)
    laptop.run("flockwork add --ssh-option IdentityFile=keys/key ana@c; { cat $(which flockwork); echo; } >newer")
    assert laptop.run("chmod +x newer; flockwork upgrade --binary newer").stdout.count("\n") == 3
    assert live_nodes(laptop) == ["a", "b", "c"]
    laptop.run("cd work; head -c 60000000 /dev/urandom >large; flockwork run --sync -- cp large copy; cmp large copy")
    assert laptop.run("seq 3 | flockwork parallel -k --wd ... echo").stdout == "1\n2\n3\n"

    laptop.run("flockwork submit --name web --serve web=8080 -- python3 -m http.server 8080")
    wait_until("the service runs", lambda: job(laptop, "web")["state"] == "running")
    assert laptop.run("flockwork exec web -- echo inside").stdout == "inside\n"
    laptop.run("flockwork port-forward web 9000:8080 &>/dev/null & flockwork console >url 2>/dev/null &")
    for address in ("127.0.0.1:9000", "$(cat url)v1/jobs"):
        wait_until(f"{address} answers", lambda: laptop.run(f"curl -f {address}", None).returncode == 0)  # noqa: B023

    token = laptop.run("flockwork token create eve --role read -o id").stdout.strip()
    assert "role" in laptop.run(f"FLOCKWORK_TOKEN={token} flockwork token ls", expect=4).stderr
    laptop.run("flockwork cancel web; flockwork logout; cd keys; flockwork login --ssh ana@b")
    assert [host["name"] for _, host in stored(laptop)["hosts"]] == ["ana@b"]

    # The only host of the login now has to connect to another node.
    for host in (a, c):
        host.drop(f"ip saddr {laptop.address}")
    b.run("flockwork node --uninstall")
    assert laptop.run("flockwork run -- hostname").stdout in ("a\n", "c\n")


def losses(laptop: Machine, a: Machine, b: Machine, c: Machine) -> None:
    laptop.run(FOUND)
    followers = [start(laptop, f"flockwork run --require node=c -- {WAITER}")]
    assert followers[0].stdout.readline() == "first\n"
    followers.append(start(laptop, "flockwork logs -f last"))
    assert followers[1].stdout.readline() == "first\n"
    end_ssh(laptop)
    assert len(live_nodes(laptop)) == 3 and current_host(laptop) == "a"
    a.kill()
    c.run("touch go")
    assert [finish(follower) for follower in followers] == ["second\n"] * 2

    a.boot()
    laptop.run(f"{FOUND}; flockwork nodes; mkdir work; head -c 40000000 /dev/urandom >work/large")
    lost = {"a": a, "b": b, "c": c}[current_host(laptop)]
    shape = f"nsenter --net={laptop.network} tc qdisc add dev eth0 root tbf rate 20mbit burst 32k latency 50ms"
    subprocess.run(shape.split(), check=True)
    before = sent_bytes(laptop)
    upload = start(laptop, "env -C work flockwork run --in large -- cksum large")
    wait_until("the upload is under way", lambda: sent_bytes(laptop) > before + 10_000_000)
    lost.kill()
    assert finish(upload) == laptop.run("cd work; cksum large").stdout


def office(laptop: Machine, *hosts: Machine) -> None:
    laptop.run(FOUND)
    assert stored(laptop)["way"] == "ssh"
    for host in hosts:
        host.drop()
    wait_until("the direct way is found", lambda: live_nodes(laptop) and stored(laptop)["way"] == "direct")
    end_ssh(laptop)
    before = logins(laptop)
    follower = start(laptop, f"flockwork run --require node=c -- {WAITER}")
    assert follower.stdout.readline() == "first\n" and logins(laptop) == before

    laptop.drop("tcp sport 7070")
    hosts[2].run("touch go")
    assert finish(follower) == "second\n" and stored(laptop)["way"] == "ssh"

    # A login of 0.8.0 has no hosts.
    laptop.run("rm .local/state/flockwork/ssh-hosts-*")
    assert "login --ssh" in laptop.run("flockwork nodes", expect=5).stderr
    laptop.drop()
    assert len(live_nodes(laptop)) == 3


def password(laptop: Machine, *_: Machine) -> None:
    gate = laptop.root.parent / "gate"
    (gate / "home/ana/.ssh/authorized_keys").unlink()
    (gate / "etc/shadow").write_text(f"ana:{PASSWORD_HASH}:20000:0:99999:7:::\n")
    terminal = Terminal(laptop)
    terminal.type("flockwork add --new-cluster ana@a && flockwork run -- echo fir''st\n", "password:")
    terminal.type("sesame\n", "first")

    end_ssh(laptop)
    assert "in a terminal" in laptop.run("flockwork nodes", expect=5).stderr
    assert "Failed password" not in (gate / "etc/logins").read_text()

    terminal.type("flockwork nodes\n", "password:")
    terminal.type("\x03", "ready> ")
    wait_until("no question stays", lambda: "(ssh) S" not in laptop.run("cat /proc/[0-9]*/stat", None).stdout, 20)

    terminal.type(f"flockwork run -- {WAITER.replace('first', 'fir$1st')}\n", "password:")
    terminal.type("wrong\n", "password:")
    terminal.type("sesame\n", "first")
    terminal.type("\x03", "ready> ")
    assert live_nodes(laptop) == ["a"], "Ctrl-C keeps the connection"


def own_connection(laptop: Machine, *_: Machine) -> None:
    laptop.run("printf 'Host a\\nControlMaster auto\\nControlPersist 600\\nControlPath ~/.ssh/%%h\\n' >>.ssh/config")
    laptop.run("ssh ana@a true; rm .ssh/id_ed25519; flockwork add --new-cluster ana@a")
    assert live_nodes(laptop) == ["a"] and logins(laptop) == 1


def forbidden(laptop: Machine, a: Machine, *_: Machine) -> None:
    a.run("sed -i 's/^/no-port-forwarding /' .ssh/authorized_keys")
    done = laptop.run("flockwork add --new-cluster ana@a", expect=1)
    assert "its sshd forbids forwarding" in done.stdout, done


def python(laptop: Machine, a: Machine, *_: Machine) -> None:
    dependencies = tomllib.loads((PYTHON / "pyproject.toml").read_text())["project"]["dependencies"]
    pip = [sys.executable, "-m", "pip", "--python", "/usr/bin/python3", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--target", laptop.home / "lib", *dependencies], check=True)
    shutil.copytree(PYTHON / "flockrun", laptop.home / "lib/flockrun")
    (laptop.home / "lib/script.py").write_text(SCRIPT)
    laptop.own_files()
    laptop.run(FOUND)
    script = start(laptop, "python3 lib/script.py")
    for fault in (lambda: None, lambda: end_ssh(laptop), a.kill):
        fault()
        print("word", file=script.stdin, flush=True)
        assert script.stdout.readline() == "succeeded\n"
    finish(script)
    (laptop.root / "local/bin/flockwork").unlink()
    assert "needs the program flockwork" in laptop.run("echo word | python3 lib/script.py", expect=1).stderr


CASES = {case.__name__: case for case in (quick, commands, losses, office, password, own_connection, forbidden, python)}


def main() -> None:
    if reason := obstacle():
        print(f"skipped: the way through SSH, because {reason}")
        sys.exit(SKIPPED)
    for name in sys.argv[2:] or CASES:
        with lab(sys.argv[1], jump_host=True) as (laptop, hosts):
            CASES[name](laptop, *hosts.values())
        print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
