#!/usr/bin/env python3
"""Uses `--sync` from a laptop, at a user's size: `tests/end_to_end/laptop/sync.py BINARY [make|many|sweep]`.

- `make` builds bzip2 from its unchanged Makefile, also while a host is killed. Cargo downloads its sources.
- `many` sends 100,000 files twice, and traces what the second command reads.
- `sweep` runs the script and the commands of the guide on sweeps, and checks each row of the results.
"""

import csv
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from lab import Machine, lab, obstacle

# Without `-g`, the objects do not name the directory of their build.
MAKE = "make -j 8 CFLAGS=-O1 bzip2 bzip2recover"
REMOTE = "SHELL=flockwork .SHELLFLAGS='run --sync -- sh -c'"


def bzip2_sources() -> Path:
    subprocess.run(["cargo", "info", "--quiet", "bzip2-sys@0.1.13"], cwd="/", check=True, stdout=subprocess.DEVNULL)
    cargo = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    return next(cargo.glob("registry/src/*/bzip2-sys-0.1.13*/bzip2-1.0.8"))


def build_both(laptop: Machine, edit: str, victim: Machine | None = None) -> int:
    """Builds here and on the cluster, compares the steps and the files, and returns the number of compiled sources."""
    local = laptop.run(f"cd local; {edit}; {MAKE}").stdout
    command = laptop.command(f"cd remote; {edit}; timeout 600 {MAKE} {REMOTE}")
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as make:
        if victim:
            victim.run("until grep -sqx cc1 /proc/[0-9]*/comm; do sleep 0.05; done", timeout=120)
            victim.kill()
        remote = make.communicate()[0]
    assert make.returncode == 0, remote
    steps = [sorted(line for line in text.splitlines() if line.startswith(("gcc", "ar"))) for text in (local, remote)]
    assert steps[0] == steps[1], steps
    laptop.run("diff -r -x .flockwork-trash local remote")
    laptop.run("diff <(cd local; stat -c '%a %n' *) <(cd remote; stat -c '%a %n' *)")
    assert laptop.run(f"cd remote; {MAKE} {REMOTE}").stdout.count("is up to date") == 2
    return remote.count(" -c ")


def make(laptop: Machine, hosts: dict[str, Machine]) -> None:
    for name in ("local", "remote"):
        shutil.copytree(bzip2_sources(), laptop.home / name)
    laptop.own_files()
    assert build_both(laptop, "true") == 9
    assert build_both(laptop, "echo 'int edited = 1;' >>huffman.c") == 1
    assert build_both(laptop, "sed -i '$a static int again __attribute__((used));' *.c", hosts["a"]) == 9
    laptop.run(f"cd remote; make test {REMOTE}")


def many(laptop: Machine, _: dict[str, Machine]) -> None:
    laptop.run("for n in $(seq 100); do mkdir -p many/$n; seq -f $n.%g 1000 | split -l 1 -a 3 - many/$n/part; done")
    # The index distrusts a file that is as young as the command.
    laptop.run("cd many; flockwork run --sync --dry-run -- true; flockwork run --sync -- true", timeout=900)
    trace = "strace -fy --seccomp-bpf -e read,pread64,mmap -o ../reads"
    laptop.run(f"cd many; {trace} flockwork run --sync -- sh -c 'ls -R | wc -l >count'", timeout=900)
    reads = (laptop.home / "reads").read_text()
    # strace puts the path of a descriptor into angle brackets. The bytes that it shows of the index name a file too.
    assert ".index>" in reads and not re.search(r"/part[a-z]+>", reads)
    assert int((laptop.home / "many/count").read_text()) > 100_000


def sweep(laptop: Machine, _: dict[str, Machine]) -> None:
    page = (Path(__file__).resolve().parents[3] / "docs/guide/sweeps.md").read_text()
    script = re.findall(r"^```sh\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[0]
    work = laptop.home / "sweep"
    work.mkdir()
    (work / "fit.sh").write_text(script)
    laptop.own_files()
    tables = []
    for command, shown in re.findall(r"^\$ (.*)\n(?=(.*))", page, re.MULTILINE):
        laptop.run(f"cd sweep; {command}", expect=int(" failed" in shown))
        if "--wait" in command:
            tables.append(list(csv.DictReader(laptop.run("flockwork results sweep").stdout.splitlines())))
    first, repaired, cached, grown = tables

    assert [row["state"] for row in first] == ["failed"] * 10 + ["succeeded"] * 30
    assert [row["state"] for row in repaired] == ["succeeded"] * 40
    new, old = repaired[0]["code"], repaired[-1]["code"]
    assert new != old and [row["code"] for row in repaired] == [new] * 10 + [old] * 30
    assert (laptop.home / "first/fit.sh").read_text() == script
    laptop.run(f"flockwork fetch {new} --inputs --to second; cmp second/fit.sh sweep/fit.sh")

    assert [row["reused"] for row in cached] == ["false"] * 40
    assert [row["reused"] for row in grown] == ["true"] * 40 + ["false"] * 5
    assert "code" not in grown[0]
    laptop.run("mkdir here; cd here; sed 1d ../sweep/params.csv | tr , ' ' | xargs -L 1 sh ../sweep/fit.sh")
    laptop.run("diff -r here/runs sweep/runs")


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    with lab(sys.argv[1]) as (laptop, hosts):
        laptop.run("flockwork add --new-cluster ana@a ana@b ana@c")
        for check in (sweep, many, make):
            if check.__name__ in (sys.argv[2:] or [check.__name__]):
                check(laptop, hosts)
                print(f"{check.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
