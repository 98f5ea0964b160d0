#!/usr/bin/env python3
"""Uses `--sync` from a laptop, at a user's size: `tests/end_to_end/laptop/sync.py BINARY [make|many]`.

- `make` builds bzip2 from its unchanged Makefile, also while a host is killed. Cargo downloads its sources.
- `many` sends 100,000 files twice, and traces what the second command reads.
"""

import os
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
    assert ".index>" in reads and "/part" not in reads
    assert int((laptop.home / "many/count").read_text()) > 100_000


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    with lab(sys.argv[1]) as (laptop, hosts):
        laptop.run("flockwork add --new-cluster ana@a ana@b ana@c")
        for check in (many, make):
            if check.__name__ in (sys.argv[2:] or [check.__name__]):
                check(laptop, hosts)
                print(f"{check.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
