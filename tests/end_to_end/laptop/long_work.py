#!/usr/bin/env python3
"""Runs work of days on separate hosts: `tests/end_to_end/laptop/long_work.py BINARY [CHECK...]`.

- `pytorch` and `gromacs` run real programs with `--checkpoint`, whose hosts lose power twice. Their logs, frames and
  models must be those of a local run.
- `service`, `traces` and `autoscaler` use these features as the manual shows.
- `operations` runs the other commands of the manual's pages on operations, on a member and on the laptop.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from lab import Machine, lab, obstacle

T = TypeVar("T")
Hosts = dict[str, Machine]

# The validation loss falls for a while, and then rises. The arguments are epochs after which the best model is written
# slowly, and the program waits for a power cut.
TRAIN = """
import io, os, sys, time, torch

torch.manual_seed(0)
inputs, model = torch.randn(256, 8), torch.nn.Linear(8, 1)
targets = inputs.sum(1, keepdim=True)
optimizer, first, best = torch.optim.Adam(model.parameters(), lr=0.02), 0, float("inf")
if os.path.exists("last.pt"):
    state = torch.load("last.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    first, best = int(state["epoch"].split()[1]), state["best"]
print("starts at", first, flush=True)
log = open("log.csv", "a", buffering=1)
for epoch in range(first + 1, 61):
    is_cut = str(epoch) in sys.argv[1:]
    optimizer.zero_grad()
    (model(inputs) - targets).square().mean().backward()
    optimizer.step()
    loss = (model(inputs) - targets / 2).square().mean().item()
    print(epoch, loss, sep=",", file=log)
    is_best, best = loss < best, min(loss, best)
    torch.save(model.state_dict(), weights := io.BytesIO())
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": f"epoch {epoch} ", "best": best}
    torch.save(state, "last.pt")
    if is_best:
        with open("best.pt", "wb", buffering=0) as file:
            file.write(weights.getvalue()[:500])
            time.sleep(8 * is_cut)
            file.write(weights.getvalue()[500:])
    time.sleep(900 * is_cut)
model.load_state_dict(torch.load("best.pt"))
open("weights", "w").write(str(model.weight.tolist()))
"""

WATER = """
printf '#include "oplsaa.ff/forcefield.itp"\\n#include "oplsaa.ff/spc.itp"\\n' >topol.top
printf '[ system ]\\nwater\\n[ molecules ]\\n' >>topol.top
printf 'rcoulomb = 0.8\\nrvdw = 0.8\\ncoulombtype = reaction-field\\n' | tee relax.mdp >grompp.mdp
printf 'integrator = steep\\nnsteps = 300\\n' >>relax.mdp
printf 'integrator = sd\\nnsteps = 30000\\ndt = 0.002\\ntc-grps = system\\ntau-t = 1\\nref-t = 300\\n' >>grompp.mdp
printf 'nstxout-compressed = 100\\n' >>grompp.mdp
gmx -quiet solvate -box 2.3 2.3 2.3 -o conf.gro -p topol.top
gmx -quiet grompp -maxwarn 5 -f relax.mdp -o relax && gmx -quiet mdrun -nt 1 -deffnm relax
gmx -quiet grompp -maxwarn 5 -c relax.gro
"""
MDRUN = "gmx -quiet mdrun -nt 1 -reprod -cpi state.cpt -cpt 0.02"

SERVER = """
import http.server, os, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/crash":
            os._exit(1)
        if self.path == "/hang":
            time.sleep(900)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(os.environ["FLOCKWORK_ATTEMPT"].encode())

    def do_POST(self):
        open("/home/ana/spans", "ab").write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("", 8080), Handler).serve_forever()
"""


def wait_until(what: str, find: Callable[[], T], seconds: float = 180) -> T:
    deadline = time.monotonic() + seconds
    while not (found := find()):
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.3)
    return found


def job(machine: Machine, name: str = "last") -> dict:
    return json.loads(machine.run(f"flockwork job {name} -o json").stdout)


def live_nodes(machine: Machine) -> list[str]:
    return sorted(re.findall(r"^(\S+) .*alive.*serving", machine.run("flockwork nodes").stdout, re.MULTILINE))


def cut_power(laptop: Machine, host: Machine, until: Callable[[], object]) -> None:
    host.kill()
    wait_until("the cluster goes on", until)
    host.boot()
    laptop.run(f"flockwork add ana@{host.name}")


def interrupt(laptop: Machine, hosts: Hosts, number: int) -> None:
    """Cuts the power under the attempt with this number, as soon as it has saved."""
    wait_until("a checkpoint", lambda: (job(laptop)["checkpoint"] or {}).get("attempt") == number)
    attempt = job(laptop)["attempts"][-1]
    assert attempt["phase"] == "running", attempt
    cut_power(laptop, hosts[attempt["node_name"]], lambda: len(job(laptop)["attempts"]) > number)


def pytorch(laptop: Machine, hosts: Hosts) -> None:
    laptop.run("mkdir torch local")
    (laptop.home / "torch/train.py").write_text(TRAIN)
    laptop.run("cd local; python3 ../torch/train.py")
    rows = [row.split(",") for row in (laptop.home / "local/log.csv").read_text().split()]
    best = int(min(rows, key=lambda row: float(row[1]))[0])
    assert 5 < best < len(rows), rows

    def has_saved(epoch: int) -> bool:
        find = f"cd $(mktemp -d); flockwork fetch torch --checkpoint; grep -r 'epoch {epoch} ' checkpoint"
        return laptop.run(find, expect=None).returncode == 0

    laptop.run(f"cd torch; flockwork submit --name torch --sync --checkpoint last.pt -- python3 train.py 5 {best}")
    for number, epoch in enumerate((5, best), 1):
        wait_until(f"epoch {epoch} is saved", lambda wanted=epoch: has_saved(wanted))
        interrupt(laptop, hosts, number)
    laptop.run("cd torch; flockwork fetch --follow last; test -s last.pt")
    laptop.run("diff local/log.csv torch/log.csv; cmp local/weights torch/weights")
    assert laptop.run("flockwork logs last").stdout == f"starts at 0\nstarts at 5\nstarts at {best}\n"


def gromacs(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(f"mkdir water; cd water; {WATER}\ncp -a . ../reference")
    laptop.run(f"cd water; flockwork submit --sync --checkpoint state.cpt -- {MDRUN}")
    for number in (1, 2):
        interrupt(laptop, hosts, number)
    laptop.run(f"cd reference; {MDRUN}; cd ../water; flockwork fetch --follow last", timeout=900)
    laptop.run("for file in confout.gro traj_comp.xtc; do cmp reference/$file water/$file; done")
    laptop.run("diff <(ls reference) <(ls water)")
    assert (laptop.home / "water/md.log").read_text().count("Restarting from checkpoint") == 2


def service(laptop: Machine, _: Hosts) -> None:
    (laptop.home / "server.py").write_text(SERVER)
    options = "--serve web=8080 --check http:/ --restart --heartbeat-timeout 15s"
    laptop.run(f"flockwork submit --name web --in server.py {options} -- python3 server.py")
    address = wait_until("the service runs", lambda: laptop.run("flockwork services web -o id").stdout.strip())
    laptop.run("flockwork submit --name queue --array 1-200 -- sleep 3600")
    wait_until("the queue is full", lambda: laptop.run("flockwork autoscale").stdout.count("jobs wait"))

    def ask(path: str) -> str:
        return laptop.run(f"curl -sm 1 {address}{path}", expect=None).stdout

    for path, next_attempt in [("/crash", "2"), ("/hang", "3")]:
        ask(path)
        begun = time.monotonic()
        wait_until(f"the service answers after {path}", lambda wanted=next_attempt: ask("/") == wanted)
        print(f"the service has answered {time.monotonic() - begun:.1f} s after {path}")
    laptop.run("flockwork cancel queue web")


def traces(laptop: Machine, hosts: Hosts) -> None:
    (laptop.home / "server.py").write_text(SERVER)
    (laptop.home / "flow.toml").write_text(
        "[steps.first]\nrun = 'echo $TRACEPARENT'\narray = {range = '1-2'}\n"
        "[steps.last]\nrun = 'true'\nafter = ['first']"
    )
    (laptop.home / "spans").touch()
    laptop.own_files()

    def spans() -> list[dict]:
        requests = map(json.loads, (laptop.home / "spans").read_text().split("\n")[:-1])
        return [span for request in requests for span in request["resourceSpans"][0]["scopeSpans"][0]["spans"]]

    def tasks() -> set[str]:
        return {span["spanId"] for span in spans() if span["name"].startswith("sleep 1")}

    with subprocess.Popen(laptop.command("exec timeout 600 python3 server.py"), stderr=subprocess.DEVNULL):
        command = f"flockwork traces http://{laptop.address}:8080"
        laptop.run(f"flockwork submit --name traces --restart -- {command}")
        laptop.run("flockwork submit --array 1-60 -- sleep 1")
        wait_until("the first traces", tasks)
        node = job(laptop, "traces")["attempts"][-1]["node_name"]
        cut_power(laptop, hosts[node], lambda: len(tasks()) == 61)

        first, _ = laptop.run("flockwork submit -f flow.toml --wait").stdout.split()
        flow = job(laptop)["flow"]
        of_flow = wait_until("the flow's trace", lambda: [s for s in spans() if s["traceId"] == flow][10:] and spans())
        ids = {span["spanId"] for span in of_flow if span["traceId"] == flow}
        for line in laptop.run(f"flockwork logs {first}").stdout.split():
            assert line.split("-")[1] == flow and line.split("-")[2] in ids, line
        laptop.run("flockwork cancel traces; kill $(grep -l server.p[y] /proc/[0-9]*/cmdline | cut -d/ -f3)", None)


def autoscaler(laptop: Machine, hosts: Hosts) -> None:
    rented = {name: host for name, host in hosts.items() if name not in "abc"}
    invite = laptop.run("flockwork invite -o id").stdout.strip()
    for name in "abc":
        hosts[name].run("printf '#!/bin/sh\\necho $@ >>/home/ana/calls\\n' >scale.sh; chmod +x scale.sh; touch calls")

    def called() -> list[str]:
        return [line for name in "abc" for line in (hosts[name].home / "calls").read_text().splitlines()]

    command = "flockwork autoscale --min 3 --max 5 --idle 3s --hook /home/ana/scale.sh"
    as_job = f"flockwork submit --name scaler --own-dir --on-partition pause --restart -- {command}"
    for start, stop in [(f"{command} &>log & echo $! >pid", "kill $(cat pid)"), (as_job, "flockwork cancel scaler")]:
        hosts["a"].run(start)
        laptop.run("flockwork submit --name burst --array 1-100 -- sleep 3600")
        wait_until("the hook is asked for machines", lambda: "5" in called())
        for name, host in rented.items():
            shutil.copy(laptop.root / "local/bin/flockwork", host.root / "local/bin")
            node = f"flockwork node --part-time --name {name} --data-dir $(mktemp -d)"
            host.run(f"FLOCKWORK_JOIN={invite} setsid {node} &>log &")
        wait_until("the cluster has grown", lambda: len(live_nodes(laptop)) == 5)
        laptop.run("flockwork cancel burst")
        running = set(rented)
        while running:
            name = wait_until("a removal", lambda left=running: left & {call[2:] for call in called()}).pop()
            rented[name].kill()
            running.remove(name)
        assert live_nodes(laptop) == ["a", "b", "c"]
        wait_until("both are forgotten", lambda: len(laptop.run("flockwork nodes -o id").stdout.split()) == 3)
        hosts["a"].run(stop)
        for host in rented.values():
            host.boot()
        for name in "abc":
            hosts[name].run(": >calls")


OPERATIONS = """
flockwork run --own-dir --out f -- touch f
flockwork status; flockwork nodes -o wide; flockwork df; flockwork usage; flockwork merges; flockwork version
flockwork debug last; flockwork explain last; flockwork ps --all; flockwork autoscale
timeout 2 flockwork events || (($? == 124))
flockwork export jobs.backup; flockwork import jobs.backup; rm jobs.backup; flockwork rm last
flockwork queue set db --limit 5; flockwork invite
flockwork token create "for-$HOSTNAME" --role submit; flockwork token ls; flockwork token revoke "for-$HOSTNAME"
flockwork impact c; flockwork drain c --deadline 2m; flockwork undrain c; flockwork restart c; flockwork restart --all
flockwork upgrade
"""


def operations(laptop: Machine, hosts: Hosts) -> None:
    for machine in (hosts["a"], laptop):
        machine.run(f"set -x; {OPERATIONS.strip()}")


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    lacking = {"pytorch": not Path("/usr/lib/python3/dist-packages/torch").exists(), "gromacs": not shutil.which("gmx")}
    checks = (operations, service, traces, autoscaler, pytorch, gromacs)
    with lab(sys.argv[1], "abcde") as (laptop, hosts):
        laptop.run("flockwork add --new-cluster ana@a ana@b ana@c")
        for check in checks:
            if lacking.get(check.__name__):
                print(f"skipped: {check.__name__} is not installed")
            elif check.__name__ in (sys.argv[2:] or [check.__name__]):
                check(laptop, hosts)
                print(f"{check.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
