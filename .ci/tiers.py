#!/usr/bin/env python3
"""Selects the ignored Rust tests by their tier, which is the reason in `#[ignore = "..."]`.

    .ci/tiers.py check                              fails if an ignored test has no known tier
    .ci/tiers.py run TIER... [-- TEST OPTION...]    runs the tests of these tiers
    .ci/tiers.py left-out LOG...                    counts the tests that did not run, also those of Python

After the tiers, `--in MODULE...` runs only the tests of these modules, and `--not-in MODULE...` all others. A module
begins with its test program, as in `flockwork_cli` or `cluster::files`. The tier `cargo test` is the tests that are not
ignored.

libtest cannot select by reason, but it prints the reason of each test that it ignores.
"""

import argparse
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

NOT_IGNORED = "cargo test"
HELPER = "child process"
TIERS = (
    ".ci/run",  # its step `features`
    ".ci/run faults",
    ".ci/long",  # its steps `cluster-FOLDER` and `layers`, or `stories` for the simulator
    ".ci/long versions",  # needs the binary of an earlier release
    ".ci/long training",
    ".ci/long old-kernel",
    HELPER,  # no test: another test starts it
)
# The simulator has a build of its own, whose ignored tests all run in one step.
STORY_TIERS = (".ci/long",)
CARGO_TEST = ["cargo", "test", "--locked", "--no-fail-fast", "--color=never", "--tests", "--"]

TEST_LINE = r"^test (\S+)(?: - should panic)? \.\.\. "
IGNORED = re.compile(TEST_LINE + r"ignored(?:, (.*))?$", re.M)
STARTED = re.compile(TEST_LINE + r"(?!ignored)", re.M)


def output_of(command: list[str]) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        sys.exit(f"{done.stdout}error: `{' '.join(command[:2])}` has failed")
    return done.stdout


def check_tier(place: str, tier: str, allowed: tuple[str, ...] = TIERS) -> None:
    if tier not in allowed:
        sys.exit(f"error: {place}: {tier!r} is no tier here. Use one of: {', '.join(map(repr, allowed))}")


def check_sources() -> None:
    """Needs no build, and so also covers the tests behind a feature."""
    for line in output_of(["git", "grep", "--untracked", "-nF", "#[ignore", "--", "*.rs"]).splitlines():
        path, number, code = line.split(":", 2)
        if found := re.search(r'#\[ignore(?: = "(.*?)")?', code.partition("//")[0]):
            allowed = STORY_TIERS if path.startswith("tests/simulation/") else TIERS
            check_tier(f"{path}:{number}", found[1] or "", allowed)


def ignored_tests() -> dict[str, str]:
    """Returns the tier of each ignored test, as the test binaries report it."""
    names = re.findall(r"^(\S+): test$", output_of([*CARGO_TEST, "--list", "--ignored"]), re.M)
    tiers: dict[str, str] = {}
    if names:
        for name, tier in IGNORED.findall(output_of([*CARGO_TEST, "--format=pretty", "--exact", *names])):
            check_tier(name, tier)
            if tiers.setdefault(name, tier) != tier:
                sys.exit(f"error: two tests of different tiers have the name {name}: rename one")
    if unknown := set(names) - tiers.keys():
        sys.exit(f"error: cannot read the tier of {min(unknown)}")
    return tiers


def all_tests() -> list[tuple[str, str]]:
    """Returns the program and the name of each test."""
    tests = []
    _, *parts = re.split(r"^ +Running .*/(\w+)-[0-9a-f]+\)$", output_of([*CARGO_TEST, "--list"]), flags=re.M)
    for program, listing in zip(parts[::2], parts[1::2], strict=True):
        tests += [(program, name) for name in re.findall(r"^(\S+): test$", listing, re.M)]
    return tests


def is_in(test: tuple[str, str], modules: list[str]) -> bool:
    program, name = test
    return any(f"{program}::{name}::".startswith(f"{module}::") for module in modules)


def run(arguments: list[str]) -> None:
    end = arguments.index("--") if "--" in arguments else len(arguments)
    parser = argparse.ArgumentParser(prog=".ci/tiers.py run")
    parser.add_argument("tiers", nargs="+")
    parser.add_argument("--in", dest="only", nargs="*", default=[])
    parser.add_argument("--not-in", nargs="*", default=[])
    wanted = parser.parse_args(arguments[:end])

    tiers = ignored_tests()
    tests = all_tests()
    for tier in wanted.tiers:
        if tier != NOT_IGNORED and tier not in tiers.values():
            sys.exit(f"error: no test has the tier {tier!r}")
    for module in wanted.only + wanted.not_in:
        if not any(is_in(test, [module]) for test in tests):
            sys.exit(f"error: no test is in the module {module!r}")
    if log := os.environ.get("IGNORED_TESTS_FILE"):
        Path(log).write_text("".join(f"test {name} ... ignored, {tier}\n" for name, tier in tiers.items()))

    if not tests:
        sys.exit("error: cannot read the list of tests")
    if wanted.only:
        tests = [test for test in tests if is_in(test, wanted.only)]
    tests = [test for test in tests if not is_in(test, wanted.not_in)]
    names = [name for _, name in tests if tiers.get(name, NOT_IGNORED) in wanted.tiers]
    # Without any name, libtest would run all tests.
    if not names:
        print("these modules have no test of this tier")
        return
    os.execvp("cargo", [*CARGO_TEST, "--include-ignored", "--exact", *arguments[end + 1 :], *names])


def print_left_out(logs: list[str]) -> None:
    output = "\n".join(Path(log).read_text(errors="replace") for log in logs if os.path.isfile(log))
    ignored = dict(IGNORED.findall(output))
    started = set(STARTED.findall(output))
    counts = Counter(tier for name, tier in ignored.items() if name not in started and tier != HELPER)
    if counts:
        parts = ", ".join(f"{count} of `{tier}`" for tier, count in sorted(counts.items()))
        print(f"left out: {counts.total()} Rust tests: {parts}")

    functions = {
        f"{file.name}::{name}"
        for file in Path("python/tests").glob("test_*.py")
        for name in re.findall(r"^def (test_\w+)", file.read_text(), re.M)
    }
    # pytest prints these names with --verbose.
    if rest := functions - set(re.findall(r"^tests/(\w+\.py::\w+)", output, re.M)):
        print(f"left out: {len(rest)} of {len(functions)} test functions of Python; `.ci/long python` runs all")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["check"]:
            check_sources()
        case ["run", *arguments]:
            run(arguments)
        case ["left-out", *logs]:
            print_left_out(logs)
        case _:
            sys.exit(__doc__)
