#!/usr/bin/env python3
"""Checks that this checkout breaks no program and no stored data of a release: `tests/releases/check.py [PART...]`.

The parts are `interfaces`, `rust`, `examples` and `data`. A removal, or a new field or variant of a released Rust type,
fails with its name, unless `VERSION/removed.txt` lists it. docs/internals/versions.md explains the files.
"""

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import builds
import interfaces
import rust_items
import stored_data
from builds import HERE, Build
from cumulative import INTERFACES, RUST_ITEMS
from interfaces import removed

import examples

# Some fields appear only in some states of a cluster. So a line counts as removed if this many runs all lack it.
RUNS = 3


def check_interfaces(build: Build) -> Iterator[str]:
    missing = {version: lines - removed(version) for version, lines in INTERFACES.read_all(builds.versions()).items()}
    for run in range(RUNS):
        if lacking := set().union(*missing.values()):
            if run > 0:
                print(f"note: run {run} lacks {len(lacking)} lines, such as {sorted(lacking)[:5]}", file=sys.stderr)
            found = interfaces.describe(build)
            missing = {version: lines - found for version, lines in missing.items()}
    for version, lines in missing.items():
        yield from (f"{version} had: {line}" for line in sorted(lines))


def check_rust(build: Build) -> Iterator[str]:
    command = [sys.executable, "-m", "unittest", "test_rust_items", "test_cumulative"]
    proof = subprocess.run(command, cwd=HERE, capture_output=True, text=True, check=False)
    if proof.returncode != 0:
        yield f"the tests of rust_items.py or cumulative.py fail:\n{proof.stderr}"
    # Each release is compiled alone, because a short name can mean another type in another release.
    results: dict[str, dict[str, str]] = {}
    for version, lines in RUST_ITEMS.read_all(builds.versions()).items():
        left_out = removed(version)
        text = "\n".join(line for line in sorted(lines) if rust_items.item_of(line) not in left_out)
        if text not in results:
            results[text] = rust_items.broken(text, builds.compiled(build).options)
        broken = results[text]
        for name in sorted(broken):
            yield f"{version} had: {name}\n    {broken[name]}"


def check_examples(build: Build) -> Iterator[str]:
    sources = {version: builds.release(version, "--source").source for version in builds.versions()}
    for (version, name), error in examples.broken(sources, build, builds.compiled(build).options).items():
        yield f"{version} had: {name}\n    {error}"


def check_data(build: Build) -> Iterator[str]:
    for version in builds.versions():
        if stored_data.has_fixture(version):
            lost = set(stored_data.check(build.program, stored_data.fixture(version)))
            yield from (f"{version} stored: {difference}" for difference in sorted(lost))


PARTS = {"interfaces": check_interfaces, "rust": check_rust, "examples": check_examples, "data": check_data}


def main(names: list[str]) -> int:
    """Runs the parts, and returns the exit code."""
    if not PARTS.keys() >= set(names):
        print(f"error: unknown part in {' '.join(names)}: allowed are {', '.join(PARTS)}", file=sys.stderr)
        return 2
    build = builds.checkout()
    # The interfaces mostly wait for nodes, so a second thread does the other parts meanwhile.
    with ThreadPoolExecutor(2) as threads:
        results = list(threads.map(lambda name: (name, list(PARTS[name](build))), names or PARTS))
    for name, breaks in results:
        for text in breaks:
            print(text)
        print(f"{name}: {f'{len(breaks)} BROKEN' if breaks else 'ok'}")
    return int(any(breaks for _, breaks in results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
