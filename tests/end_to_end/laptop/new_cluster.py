#!/usr/bin/env python3
"""Founds clusters from a laptop, over real SSH: `tests/end_to_end/laptop/new_cluster.py BINARY [CASE...]`."""

import json
import re
import subprocess
import sys
from pathlib import Path

from lab import lab, obstacle

SKIPPED = 77
PAGE = Path(__file__).resolve().parents[3] / "docs/guide/from-a-laptop.md"
ALL = "--new-cluster ana@a ana@b ana@c"
LOGIN = ".local/state/flockwork/login"


def add(laptop, arguments, results):
    """Runs `add`, compares the result of each host, and returns the entries of the hosts."""
    done = laptop.run(f"flockwork add -o json {arguments}", expect=int("failed" in results))
    hosts = json.loads(done.stdout)["hosts"]
    assert [host["result"] for host in hosts] == results.split(), done
    assert not re.search("fw[it]_", done.stdout + done.stderr), done
    return hosts


def nodes(machine):
    return {node["name"]: node for node in json.loads(machine.run("flockwork nodes -o json").stdout)}


def login(laptop):
    secret, addresses = (laptop.home / LOGIN).read_text().split("@")
    return secret, sorted(addresses.split(","))


def processes(machine):
    return machine.run("cat /proc/[0-9]*/cmdline", expect=None).stdout.replace("\0", " ")


def has_node(machine):
    return (machine.home / ".local/share/flockwork/node").exists()


def power_off(laptop, host):
    """The route spares `ssh` its timeout."""
    host.kill()
    laptop.ip(f"route add unreachable {host.address}")


def power_on(laptop, host):
    host.boot()
    laptop.ip(f"route delete unreachable {host.address}")


def guide(laptop, a, b, c, _):
    commands = re.findall(r"^\$ (.*)", PAGE.read_text(), re.MULTILINE)
    assert [command.split()[1:3] for command in commands[:2]] == [["add", "--new-cluster"], ["run", "--sync"]]
    laptop.run("mkdir work; printf 'pear\\napple\\n' >work/words.txt")
    for command in commands:
        laptop.run(f"cd work; {command}")
    assert (laptop.home / "work/sorted.txt").read_text() == "apple\npear\n"
    assert [has_node(machine) for machine in (laptop, a, b, c)] == [False, True, True, True]


def losses_and_repeats(laptop, a, b, c, d):
    recorder = laptop.root / "local/bin/ssh"
    recorder.write_text('#!/bin/sh\necho "$*" >>~/ssh-calls\nexec /usr/bin/ssh "$@"\n')
    recorder.chmod(0o755)
    add(laptop, f"{ALL} -- --partitions 64", "added added added")
    first_login = (laptop.home / LOGIN).read_text()
    assert login(laptop)[1] == [f"{host.address}:7070" for host in (a, b, c)]
    assert "flockwork node" in processes(a) and "flockwork" not in processes(laptop)
    assert not re.search("fw[it]_", (laptop.home / "ssh-calls").read_text() + processes(a) + processes(b))

    before = nodes(laptop)
    repeated = add(laptop, ALL, "already_running already_running already_running")
    assert all("reboot" in warning for host in repeated for warning in host["warnings"]), repeated
    assert all(node["generation"] == before[name]["generation"] for name, node in nodes(laptop).items())

    for lost in (c, b, a):
        (laptop.home / LOGIN).write_text(first_login)
        lost.kill()
        assert laptop.run("flockwork run -- hostname").stdout.strip() in set("abc") - {lost.name}
        lost.boot()
        add(laptop, ALL, " ".join("added" if host is lost else "already_running" for host in (a, b, c)))

    for host in (a, b, c):
        host.kill()
        host.boot()
    add(laptop, ALL, "added added added")
    assert laptop.run("flockwork token ls -o id").stdout == "ana\n", "a login that works is kept"

    power_off(laptop, a)
    add(laptop, ALL, "failed already_running already_running")
    laptop.run("flockwork logout")
    add(laptop, ALL, "failed already_running already_running")
    add(laptop, "ana@d", "added")
    assert nodes(d)["b"]["id"] == before["b"]["id"]


def partial_failures(laptop, a, b, c, _):
    # The node of a cannot start, so b is the first host.
    a.run("mkdir -p .local/share/flockwork; touch .local/share/flockwork/node")
    power_off(laptop, c)
    add(laptop, ALL, "failed added failed")
    secret = login(laptop)[0]
    assert laptop.run("flockwork run -- hostname").stdout == "b\n"

    a.run("rm .local/share/flockwork/node")
    power_on(laptop, c)
    power_off(laptop, b)
    add(laptop, ALL, "failed failed failed")
    assert not has_node(a) and not has_node(c), "no second cluster is founded"

    power_on(laptop, b)
    add(laptop, ALL, "added added added")
    assert sorted(nodes(laptop)) == ["a", "b", "c"] and login(laptop)[0] == secret


def other_clusters(laptop, a, b, c, _):
    # The advice of `token create` leads to a login at a node on loopback.
    laptop.run("ssh a 'cat >flockwork; chmod +x flockwork; ./flockwork node --install' </usr/local/bin/flockwork")
    created = a.run("flockwork token create ana --role admin -o id")
    assert f"--http {a.address}:7070" in created.stderr, created
    assert f"flockwork login --ssh {a.address}" in created.stderr, created
    laptop.run("flockwork login --ssh a")
    other = login(laptop)

    for change in ("true", "flockwork node --uninstall"):
        a.run(change)
        refused = add(laptop, "--new-cluster ana@b ana@a", "failed failed")
        assert "another cluster" in refused[1]["error"] and not has_node(b), refused

    found = "flockwork add --new-cluster ana@b"
    assert "flockwork logout" in laptop.run(found, expect=2).stderr
    for answer, code in (("n", 1), ("y", 0)):
        assert login(laptop) == other and not has_node(b)
        terminal = laptop.command(f"script -qec '{found}' /dev/null")
        done = subprocess.run(terminal, input=f"{answer}\n", capture_output=True, text=True, timeout=300)
        assert done.returncode == code and "Replace that login?" in done.stdout, done
    assert list(nodes(laptop)) == ["b"]

    add(laptop, ALL, "failed already_running added")
    assert sorted(nodes(c)) == ["b", "c"]


def several_addresses(laptop, a, b, c, _):
    # The laptop reaches a and c only over cables of their own, which the other hosts cannot use.
    for host, network in ((a, "10.80.1"), (c, "10.80.3")):
        card = host.connect(laptop, "eth1")
        host.ip(f"address add {network}.1/24 dev eth1")
        laptop.ip(f"address add {network}.2/24 dev {card}", f"route add unreachable {host.address}")
        laptop.run(f"sed -i 's/{host.address}$/{network}.1/' .ssh/config")
    add(laptop, f"{ALL} -- --listen :7171", "added added added")
    assert login(laptop)[1] == [f"{b.address}:7070", "10.80.1.1:7070", "10.80.3.1:7070"]
    assert nodes(laptop)["a"]["addresses"]["cluster"] == f"{a.address}:7171"

    a.kill()
    a.boot()
    card = a.connect(laptop, "eth1")
    a.ip("address add 10.80.1.1/24 dev eth1")
    laptop.ip(f"address add 10.80.1.2/24 dev {card}")
    add(laptop, "ana@a", "added")
    laptop.run("flockwork nodes --addr 10.80.1.1:7070")


def jump_host(laptop, a, b, *_):
    laptop.run("printf 'Host a b\\nProxyJump d\\n' >>.ssh/config")
    laptop.ip(f"route add unreachable {a.address}", f"route add unreachable {b.address}")
    add(laptop, f"{ALL} -- --http 0.0.0.0:7070", "added added added")
    assert len(login(laptop)[1]) == 3 and len(nodes(laptop)) == 3


CASES = {
    case.__name__: case
    for case in (guide, losses_and_repeats, partial_failures, other_clusters, several_addresses, jump_host)
}


def main():
    if reason := obstacle():
        print(f"skipped: the way from a laptop, because {reason}")
        sys.exit(SKIPPED)
    for name in sys.argv[2:] or CASES:
        with lab(sys.argv[1], "abcd") as (laptop, hosts):
            CASES[name](laptop, *hosts.values())
        print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
