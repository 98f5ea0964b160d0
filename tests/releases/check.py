#!/usr/bin/env python3
"""Checks this checkout against the earlier releases: `tests/releases/check.py [PART...]`.

The parts are `data`, `examples` and `manual`. docs/internals/versions.md says what each of them compares.
"""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import builds
import manual
import stored_data
from builds import Build

import examples


def check_examples(build: Build) -> Iterator[str]:
    version = builds.versions()[-1]
    source = builds.release(version, "--source").source
    for name, error in examples.broken(source, build, builds.rustc_options()).items():
        yield f"{version} had: {name}\n    {error}"


def check_manual(build: Build) -> Iterator[str]:
    version = builds.versions()[-1]
    source = builds.release(version, "--source").source
    yield from (f"{version} had: {name}" for name in sorted(manual.missing(source, build.program)))


def check_data(build: Build) -> Iterator[str]:
    for version in builds.versions():
        if stored_data.has_fixture(version):
            archive = stored_data.fixture(version)
            lost = {*stored_data.check(build.program, archive), *stored_data.check_export(build.program, archive)}
            yield from (f"{version} stored: {difference}" for difference in sorted(lost))


PARTS = {"data": check_data, "examples": check_examples, "manual": check_manual}


def main(names: list[str]) -> int:
    """Runs the parts, and returns the exit code."""
    if not PARTS.keys() >= set(names):
        print(f"error: unknown part in {' '.join(names)}: allowed are {', '.join(PARTS)}", file=sys.stderr)
        return 2
    build = builds.checkout()
    # The parts mostly wait for nodes, so two run at once.
    with ThreadPoolExecutor(2) as threads:
        results = list(threads.map(lambda name: (name, list(PARTS[name](build))), names or PARTS))
    for name, breaks in results:
        for text in breaks:
            print(text)
        print(f"{name}: {f'{len(breaks)} BROKEN' if breaks else 'ok'}")
    return int(any(breaks for _, breaks in results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
