#!/usr/bin/env python3
"""Manages a cluster from laptops without root: `tests/end_to_end/laptop/manage.py BINARY [CHECK...]`.

- `no_trace` compares the hosts before `add` and after `uninstall --purge`.
- `one_of_three` uninstalls a busy host, `leftovers` stopped ones, and `repeats` those that are half done.
- `only_host` replaces the only host, and `clones` has two hosts with one home directory and one machine id.
- `second_login`, `console` and `new_addresses` use `login --ssh`, `console` and a repeated `add`.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from lab import Machine, lab, obstacle
from long_work import Hosts, job, live_nodes, wait_until

FOUND = "flockwork add --new-cluster ana@a ana@b ana@c"


class Browser:
    """Chromium in the network of a machine, driven over the pipes of its debugging protocol."""

    def __init__(self, machine: Machine, page: Path) -> None:
        options = "--headless --no-sandbox --disable-gpu --disable-background-networking --remote-debugging-pipe"
        start = f"exec chromium {options} --user-data-dir={machine.root}/browser {page} 3<&0 4>&1 <&- &>/dev/null"
        enter = ["nsenter", f"--net={machine.network}", "bash", "-c", start]
        self.process = subprocess.Popen(enter, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.session: dict[str, str] = {}
        tabs = wait_until("the file has led on", lambda: [tab for tab in self.tabs() if tab["url"].startswith("http")])
        self.session = self.ask("Target.attachToTarget", targetId=tabs[0]["targetId"], flatten=True)

    def tabs(self) -> list[dict]:
        return self.ask("Target.getTargets")["targetInfos"]

    def ask(self, method: str, **params: object) -> dict:
        self.process.stdin.write(json.dumps({"id": 1, "method": method, "params": params, **self.session}).encode())
        self.process.stdin.write(b"\0")
        self.process.stdin.flush()
        while "id" not in (answer := json.loads(b"".join(iter(self.read_byte, b"\0")))):
            pass
        return answer.get("result", {})

    def read_byte(self) -> bytes:
        byte = self.process.stdout.read(1)
        assert byte, "Chromium has ended"
        return byte

    def evaluate(self, script: str) -> object:
        return self.ask("Runtime.evaluate", expression=script, awaitPromise=True).get("result", {}).get("value", "")

    def wait_for(self, view: str, text: str) -> None:
        script = f"location.hash = '{view}'; document.body.innerText"
        wait_until(f"the page has {text}", lambda: text in self.evaluate(script))


def state_of(host: Machine) -> list[str]:
    files = "find /home /tmp /var/tmp /dev/shm -printf '%p %y %m\\n' 2>/dev/null || true"
    processes = "grep -ah -m1 -o '^[^ ]*' /proc/[0-9]*/comm 2>/dev/null | grep -vxE 'sshd.*|bash|grep|cat|sh' || true"
    return sorted(host.run(f"{files}; {processes}").stdout.splitlines())


def no_trace(laptop: Machine, hosts: Hosts) -> None:
    hosts["b"].run("mkdir -p .local/bin; mkdir -m 700 scratch; touch scratch/mine")
    before = {name: state_of(host) for name, host in hosts.items()}
    laptop.run("flockwork add --new-cluster ana@a ana@c; flockwork add ana@b -- --data-dir scratch")
    work = "mkdir -p $XDG_CACHE_HOME/locked/in; chmod 500 $XDG_CACHE_HOME/locked; echo result >result-{}"
    laptop.run(f"mkdir work; cd work; touch in; flockwork submit --sync --wait --array 1-9 -- sh -c '{work}; true'")
    laptop.run("flockwork submit --name sleeper -- sleep 1000; flockwork restart --all")

    refused = laptop.run("flockwork uninstall --purge ana@a ana@b ana@c", expect=2).stderr
    assert "sleeper" in refused and "will be deleted" in refused and "--yes" in refused, refused
    assert "no host was changed" in laptop.run("flockwork uninstall --yes ana@a ana@nowhere", expect=1).stderr
    assert live_nodes(laptop) == ["a", "b", "c"]

    for result in ("removed", "nothing_to_remove"):
        removed = json.loads(laptop.run("flockwork uninstall --purge --yes -o json ana@a ana@b ana@c").stdout)
        assert [host["result"] for host in removed["hosts"]] == [result] * 3, removed
        for name, host in hosts.items():
            after = state_of(host)
            assert after == before[name], (name, set(after) ^ set(before[name]))
    laptop.run("test ! -e .local/state/flockwork/login")


def one_of_three(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(f"{FOUND}; mkdir work; cd work; flockwork drain b; flockwork drain c")
    laptop.run("flockwork submit --name web --serve web=8080 --retries 9 -- python3 -m http.server 8080")
    wait_until("the service runs", lambda: job(laptop, "web")["state"] == "running")
    laptop.run("flockwork undrain b; flockwork undrain c")
    laptop.run("flockwork submit --own-dir --out f --array 1-30 -- sh -c 'sleep $(({} < 6 ? 2 : 6)); echo {} >f'")
    wait_until("tasks have ended", lambda: job(laptop)["tasks"]["succeeded"] >= 6)
    done = laptop.run("flockwork uninstall ana@a")
    assert "key" in done.stdout and ".local/share/flockwork/node" in done.stdout, done
    assert live_nodes(laptop) == ["b", "c"]
    # `uninstall` tells one node to forget a, and the other one learns it by gossip.
    wait_until("a is forgotten", lambda: len(laptop.run("flockwork nodes -o id").stdout.split()) == 2, seconds=30)
    hosts["a"].run("test -e .local/share/flockwork/node/node-key -a ! -e .local/bin/flockwork")
    assert "deleted" in laptop.run("flockwork uninstall --purge ana@a").stdout
    hosts["a"].run("test ! -e .local")
    hosts["a"].kill()
    found = laptop.run("flockwork wait last >&2; flockwork fetch last --to out >&2; cat out/*/f | sort -n").stdout
    assert found.split() == [str(number) for number in range(1, 31)], found
    assert job(laptop, "web")["state"] == "running"


def leftovers(laptop: Machine, hosts: Hosts) -> None:
    hosts["c"].run("mkdir -p .local/bin")
    shutil.copy(laptop.root / "local/bin/flockwork", hosts["c"].home / ".local/bin")
    hosts["c"].own_files()
    laptop.run(f"{FOUND} ana@d")

    hosts["d"].run("flockwork node --uninstall")
    assert "has not drained" in laptop.run("flockwork uninstall --purge ana@d", expect=1).stdout
    hosts["d"].run("test -e .local/share/flockwork/node/node.db")
    assert "d is not running" in laptop.run("flockwork uninstall --yes ana@a ana@b ana@c", expect=4).stderr
    laptop.run("flockwork forget d")

    laptop.run("flockwork submit --require node=c -- sleep 8")
    wait_until("the job runs", lambda: job(laptop)["state"] == "running")
    done = laptop.run("flockwork uninstall --purge ana@c")
    assert "sleep 8" in done.stderr and "drain c --now" in done.stderr and "has not installed it" in done.stdout, done
    assert job(laptop)["state"] == "succeeded"
    hosts["c"].run("flockwork --version")

    hosts["b"].kill()
    hosts["b"].boot()
    assert "removed" in laptop.run("flockwork uninstall --purge ana@b").stdout
    assert len(laptop.run("flockwork nodes -o id").stdout.split()) == 1


def repeats(laptop: Machine, hosts: Hosts) -> None:
    hosts["b"].run("mkdir -p data/usage; touch data/usage/mine")
    laptop.run("flockwork add --new-cluster ana@a ana@c; flockwork add ana@b -- --data-dir data; flockwork run -- true")
    # b and c have lost power during the removal of all three, and take a for alive.
    hosts["b"].kill()
    hosts["c"].kill()
    hosts["a"].run("flockwork node --uninstall; rm -r .local")
    hosts["b"].boot()
    hosts["c"].boot()
    laptop.run("flockwork uninstall --yes ana@a ana@b ana@c c")
    assert "only copies" in laptop.run("flockwork uninstall --purge ana@b ana@c", expect=2).stderr
    laptop.run("flockwork uninstall --purge --yes ana@b ana@c")
    hosts["b"].run("test -e data/usage/mine -a ! -e data/node.db")
    hosts["c"].run("test ! -e .local")


def only_host(laptop: Machine, hosts: Hosts) -> None:
    laptop.run("flockwork add --new-cluster ana@a; printf 'ana@b\\r\\n\\r\\n' >new; flockwork add $(cat new)")
    assert hosts["b"].address in (laptop.home / ".local/state/flockwork/login").read_text()
    laptop.run("flockwork uninstall ana@a")
    assert laptop.run("flockwork run -- hostname").stdout == "b\n"


def clones(laptop: Machine, hosts: Hosts) -> None:
    for name in "cd":
        (hosts[name].root / "etc/machine-id").write_text("0123456789abcdef0123456789abcdef\n")
    hosts["d"].kill()
    hosts["d"].home = hosts["c"].home
    hosts["d"].boot()
    laptop.run("flockwork add --new-cluster ana@a ana@c")
    assert laptop.run("flockwork uninstall ana@d").stdout == "ana@d: nothing to remove\n"
    assert "added as d" in laptop.run("flockwork add ana@d").stdout
    assert live_nodes(laptop) == ["a", "c", "d"]
    laptop.run("flockwork uninstall --purge ana@d")
    assert live_nodes(laptop) == ["a", "c"]


def second_login(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(FOUND)
    second = "export XDG_STATE_HOME=$HOME/second;"
    assert "login --ssh" in laptop.run(f"{second} {FOUND}", expect=1).stdout
    assert "no node runs there" in laptop.run(f"{second} flockwork login --ssh ana@d", expect=1).stderr
    hosts["d"].run("test ! -e .local")
    laptop.run(f"{second} flockwork login --ssh ana@b; flockwork token ls; unset XDG_STATE_HOME; flockwork token ls")

    shutil.copy(laptop.root / "local/bin/flockwork", hosts["d"].root / "local/bin")
    hosts["d"].run("setsid flockwork node --listen 10.79.0.4:7071 --http 10.79.0.4:7070 &>log &")
    wait_until("the node runs", lambda: hosts["d"].run("flockwork nodes", expect=None).returncode == 0)
    assert "another cluster" in laptop.run("flockwork login --ssh ana@d", expect=2).stderr
    laptop.run("flockwork logout; flockwork login --ssh ana@d")
    assert live_nodes(laptop) == ["d"]
    assert laptop.run("flockwork uninstall --purge --yes ana@d").stdout == "ana@d: nothing to remove\n"
    assert live_nodes(laptop) == ["d"]


def console(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(FOUND)
    laptop.run("flockwork submit --wait --array 1-5 -- sh -c 'echo {\\\"loss\\\": 0.{}25} | flockwork pod result -'")
    sweep = job(laptop)["id"]
    laptop.run("flockwork submit --require node=c -- sh -c 'for n in $(seq 900); do echo line $n; sleep 1; done'")
    counter = job(laptop)["id"]
    laptop.run("BROWSER='sh -c \"echo $0 >opened\"' flockwork console >url 2>log & echo $! >pid")
    page = wait_until("a browser starts", lambda: laptop.run("test -s url && cat opened", None).stdout.strip())
    url = laptop.run("cat url").stdout.strip()
    origin, secret, _ = url.rsplit("/", 2)
    assert secret not in page and laptop.run(f"stat -c %a {page}").stdout == "600\n"

    def status(request: str) -> str:
        return laptop.run(f"curl -so /dev/null -w '%{{http_code}}' {request}").stdout

    assert status(f"{url}v1/jobs") == "200"
    assert "referrer-policy: no-referrer" in laptop.run(f"curl -sD - -o /dev/null {url}").stdout
    foreign = ["Origin: http://example.org", "Host: example.org", "Sec-Fetch-Site: same-site"]
    for request in [f"{origin}/v1/jobs", f"{url[:-2]}/", *(f"-H '{it}' {url}v1/jobs" for it in foreign)]:
        assert status(request) == "403", request

    browser = Browser(laptop, laptop.root / page.lstrip("/"))
    with browser.process:
        browser.wait_for(f"#/jobs/{sweep}", "0.525")
        browser.wait_for(f"#/jobs/{counter}", "line 2")
        hosts["a"].kill()
        lines = len(laptop.run("flockwork logs last").stdout.splitlines())
        browser.wait_for(f"#/jobs/{counter}", f"line {lines + 15}")
        request = json.dumps({"method": "POST", "body": {"jobs": [counter]}})
        browser.evaluate(f"import('./console/api.js').then(api => api.ask('/v1/jobs/cancel', {request}))")
        browser.wait_for(f"#/jobs/{counter}", "cancelled")
    laptop.run("kill $(cat pid)")
    wait_until("the file is gone", lambda: laptop.run(f"test -e {page}", None).returncode)


def new_addresses(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(FOUND)
    for name in "abc":
        hosts[name].kill()
        hosts[name].address += "0"
    laptop.run("sed -i 's/^HostName .*/&0/' .ssh/config")
    for name in "abc":
        hosts[name].boot()
        # This is the line that cron runs at a boot.
        hosts[name].run("flockwork added-node supervise &>/dev/null &")
        wait_until("the node runs", lambda host=hosts[name]: host.run("flockwork nodes", None).returncode == 0)
    laptop.run(FOUND)
    assert live_nodes(laptop) == ["a", "b", "c"]


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    for check in (no_trace, one_of_three, leftovers, repeats, only_host, clones, second_login, console, new_addresses):
        if check is console and not shutil.which("chromium"):
            print("skipped: chromium is not installed")
        elif check.__name__ in (sys.argv[2:] or [check.__name__]):
            with lab(sys.argv[1], "abcd") as (laptop, hosts):
                check(laptop, hosts)
            print(f"{check.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
