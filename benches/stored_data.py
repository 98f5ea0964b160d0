#!/usr/bin/env python3
"""Checks that stored data stay out of the way of daily work: `benches/stored_data.py PROGRAM [CASE...]`.

A cluster stores much more than its links carry in a minute. Each link has 40 Mbit/s, so 1 GB stands for 25 GB on a
gigabit. The exit code is 1 if a case misses its aim. hosts.py describes the hosts, and what they need.
"""

import argparse
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from hosts import MB, USER_HOST, Failed, Hosts, isolate, new_hosts

MBIT = 40
MIB = 1 << 20
UPLOAD = "flockwork submit --data data --delay 1h -- true"
SMALL_JOB = (
    "touch in; flockwork submit --require node=n1 --in in --out out --wait -- sh -c 'head -c 16M /dev/urandom > out'"
)


class Verdict(NamedTuple):
    meets_aim: bool
    text: str


def upload(hosts: Hosts, mebibytes: int) -> None:
    hosts.run(f"head -c {mebibytes}M /dev/urandom > data; {UPLOAD}")
    hosts.wait_for_quiet_links()


def upload_sends_once(hosts: Hosts) -> Verdict:
    hosts.limit_links(MBIT)
    before = hosts.sent_bytes(USER_HOST)
    upload(hosts, 100)
    ratio = (hosts.sent_bytes(USER_HOST) - before) / (100 * MIB)
    return Verdict(ratio <= 1.15, f"the user's node sent {ratio:.2f} times the payload (aim: 1.15)")


def same_data_again(hosts: Hosts) -> Verdict:
    upload(hosts, 200)
    hosts.limit_links(MBIT)
    before = hosts.sent_bytes()
    seconds = hosts.seconds_of(f"{UPLOAD} again")
    moved = (hosts.sent_bytes() - before) / MB
    text = f"a second submit of 200 MiB took {seconds:.1f} s and moved {moved:.1f} MB (aim: 10 MB)"
    return Verdict(moved < 10 and seconds < 90, text)


def save_while_a_machine_is_off(hosts: Hosts) -> Verdict:
    upload(hosts, 1000)
    hosts.limit_links(MBIT)
    usual = hosts.seconds_of(SMALL_JOB)
    hosts.unplug(4)
    time.sleep(66)  # Repair begins after an absence of a minute.
    seconds = hosts.seconds_of(SMALL_JOB)
    text = f"a job with 16 MiB of output took {seconds:.1f} s, and {usual:.1f} s before (aim: twice that)"
    return Verdict(seconds < 2 * usual < 60, text)


def save_after_a_machine_returns(hosts: Hosts) -> Verdict:
    hosts.unplug(3)
    time.sleep(10)
    upload(hosts, 500)
    hosts.limit_links(MBIT)
    usual = hosts.seconds_of(SMALL_JOB)
    hosts.plug_in(3)
    time.sleep(10)
    seconds = max(hosts.seconds_of(SMALL_JOB), hosts.seconds_of("flockwork run --require node=n3 -- true"))
    text = f"the slower of two small jobs took {seconds:.1f} s, and {usual:.1f} s before (aim: three times that)"
    return Verdict(seconds < 3 * usual < 90, text)


# Each case has its number of hosts.
CASES: dict[str, tuple[int, Callable[[Hosts], Verdict]]] = {
    "upload-with-3-hosts": (3, upload_sends_once),
    "upload-with-8-hosts": (8, upload_sends_once),
    "same-data-again": (8, same_data_again),
    "save-while-a-machine-is-off": (4, save_while_a_machine_is_off),
    "save-after-a-machine-returns": (3, save_after_a_machine_returns),
}


def judge(program: Path, name: str) -> Verdict:
    count, case = CASES[name]
    try:
        with new_hosts(count) as hosts:
            hosts.start_nodes(program)
            return case(hosts)
    except Failed as failure:
        return Verdict(False, str(failure))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE", help=", ".join(CASES))
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}; choose from {', '.join(CASES)}")
    isolate()
    passed = 0
    for name in arguments.cases:
        print(f"{name}: ", end="", flush=True)
        verdict = judge(arguments.program, name)
        print("ok:" if verdict.meets_aim else "MISSED:", verdict.text, flush=True)
        passed += verdict.meets_aim
    print(f"{passed} of {len(arguments.cases)} cases meet their aim")
    sys.exit(passed < len(arguments.cases))


if __name__ == "__main__":
    main()
