"""Checks the tables that sweep.sh has collected: `check.py CORPUS_HASH FIRST.csv SECOND.csv THIRD.csv`."""

import csv
import sys


def read(path):
    with open(path, newline="", encoding="utf-8-sig") as file:
        return list(csv.DictReader(file))


corpus = sys.argv[1]
first, second, third = map(read, sys.argv[2:])
assert [len(first), len(second), len(third)] == [6, 8, 8], (first, second, third)
for row in first + second + third:
    assert (row["state"], row["corpus"], row["has_secret"]) == ("succeeded", corpus, "false"), row
    assert float(row["loss"]) == float(row["lr"]) + int(row["seed"]), row
assert any(int(row["attempt"]) > 1 for row in first), f"no task of the killed node ran again: {first}"

# Each execution of train.py has a random `run`.
first, second, third = ([row["run"] for row in table] for table in (first, second, third))
assert second[:6] == first, f"finished tasks ran again: {first}, {second}"
assert len(set(second)) == 8, second
assert third == second, f"tasks ran again after a fetch: {second}, {third}"
print("ok: 6 tasks while a node was killed, then 2 new ones, then none")
