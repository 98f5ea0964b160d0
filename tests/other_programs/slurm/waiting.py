"""Helpers for the programs in this directory. run.sh ends a program that waits for too long."""

import subprocess
import time
from collections.abc import Callable


def until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.2)


def output(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


def until_state(job: object, state: str) -> None:
    until(lambda: output("squeue", "-h", "-t", "all", "-j", str(job), "-o", "%T") == state)
