"""Sends the commands that the Slurm executor of Nextflow sends, while a node is killed.

Nextflow loads its program from its own server at the first start. So a test that needs no such server cannot run it.
"""

import os
import pathlib
import pwd
import re
import signal
import subprocess
import sys
import time

TASK = """#!/bin/bash
#SBATCH -J nf-count_({number})
#SBATCH -o {dir}/.command.log
#SBATCH --no-requeue
#SBATCH --signal B:USR2@30
#SBATCH -c 2
#SBATCH -t 00:05:00
#SBATCH --mem 100M
#SBATCH --requeue
cd {dir}
sleep 1
echo "task {number}"
printf {number} > .exitcode
exit {number}
"""
ACTIVE = {"PD", "R", "CG"}


def start(number: int) -> tuple[str, pathlib.Path]:
    task_dir = pathlib.Path("work", f"a{number}", "0c95d1").absolute()
    task_dir.mkdir(parents=True)
    (task_dir / ".command.run").write_text(TASK.format(number=number, dir=task_dir))
    answer = subprocess.check_output(["sbatch", ".command.run"], cwd=task_dir, text=True)
    found = re.search(r"Submitted batch job (\d+)", answer)
    assert found, answer
    return found[1], task_dir


def states() -> dict[str, str]:
    command = ["squeue", "--noheader", "-o", "%i %t", "-t", "all", "-u", pwd.getpwuid(os.getuid()).pw_name]
    return dict(line.split() for line in subprocess.check_output(command, text=True).splitlines())


if __name__ == "__main__":
    tasks = dict(start(number) for number in range(12))
    assert states().keys() == tasks.keys()
    while "R" not in states().values():
        time.sleep(0.2)
    os.kill(int(sys.argv[1]), signal.SIGKILL)
    while ACTIVE & set(states().values()):
        time.sleep(0.5)
    for number, (job, task_dir) in enumerate(tasks.items()):
        assert states()[job] == ("F" if number else "CD")
        assert (task_dir / ".exitcode").read_text() == str(number)
        assert (task_dir / ".command.log").read_text().endswith(f"task {number}\n")
    waiting = [start(number)[0] for number in (20, 21)]
    subprocess.run(["scancel", *waiting], check=True)
    while ACTIVE & {states()[job] for job in waiting}:
        time.sleep(0.2)
    assert {states()[job] for job in waiting} == {"CA"}
