#!/usr/bin/env python3
"""Runs examples/local_data on three hosts that each have their own files: `tests/end_to_end/local_data.py PROGRAM`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "benches"))

from hosts import isolate, new_hosts

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "local_data"
SKIPPED = 77


def reads(*lengths):
    return "".join(f"@read\n{'A' * length}\n+\n{'I' * length}\n" for length in lengths)


def own_folder(node):
    """Gives a node an empty /srv that no other host sees."""
    subprocess.run(["nsenter", f"-t{node.pid}", "-m", "mount", "-t", "tmpfs", "data", "/srv"], check=True)
    return Path(f"/proc/{node.pid}/root/srv")


def expect(hosts, case, total, reused):
    output = hosts.run("./run.sh /srv 2>&1 || echo failed")
    assert output.endswith(f"\n{total}\n") and f"reused: {reused}\n" in output, f"{case}:\n{output}"
    print(f"ok: {case}", flush=True)


def main():
    if os.getuid() != 0 or not shutil.which("seqtk"):
        print("skipped: the example with local data needs root and seqtk")
        sys.exit(SKIPPED)
    isolate()
    with new_hosts(3) as hosts:
        hosts.start_nodes(Path(sys.argv[1]), slots=2)
        for name in ("run.sh", "flow.toml"):
            shutil.copy(EXAMPLE / name, hosts.work_folder)
        folders = [own_folder(node) for node in hosts.daemons]
        for number, folder in enumerate(folders, 1):
            (folder / "same name.fq").write_text(reads(30, 60, 90) * number)
            (folder / f"own-{number}.fq").write_text(reads(90))

        expect(hosts, "the first run", 15, "0 of 3 steps, 0 of 12 tasks")
        expect(hosts, "no change", 15, "3 of 3 steps, 12 of 12 tasks")
        hosts.run("sed -i 's/-L 50/-L 80/' flow.toml")
        expect(hosts, "a change of the first step", 9, "0 of 3 steps, 0 of 12 tasks")
        hosts.run("sed -i 's/-L 80/-L 50/' flow.toml")
        expect(hosts, "that change is undone", 15, "3 of 3 steps, 12 of 12 tasks")
        (folders[0] / "own-1.fq").touch()
        expect(hosts, "a touched file after that", 15, "0 of 3 steps, 5 of 12 tasks")
        hosts.run("sed -i 's/print sum/print 2 * sum/' flow.toml")
        expect(hosts, "a change of the last step", 30, "2 of 3 steps, 12 of 12 tasks")
        (folders[2] / "own-3.fq").write_text(reads(90, 90))
        expect(hosts, "a changed file", 32, "0 of 3 steps, 5 of 12 tasks")
        for file in list(folders[1].glob("*.clean.*")):
            file.unlink()
        hosts.run("flockwork retry --wait reads/filter")
        expect(hosts, "a retry has replaced deleted files", 32, "1 of 3 steps, 6 of 12 tasks")
        hosts.daemons[2].terminate()
        hosts.daemons[2].wait(timeout=60)
        output = hosts.run("./run.sh /srv 2>&1 || echo failed")
        assert "the command did not run on" in output and output.endswith("\nfailed\n"), output
        print("ok: a host is off")


if __name__ == "__main__":
    main()
