#!/usr/bin/env python3
"""Records the interfaces and a data directory of a release: `tests/releases/record.py VERSION COMMIT`.

The release is built from the commit. What is recorded already stays as it is, because a release never changes.
"""

import re
import subprocess
import sys

import builds
import interfaces
import rust_items
import stored_data
from builds import HERE, ROOT, Build
from cumulative import INTERFACES, RUST_ITEMS

# Only lines that appear in each of this many runs are recorded. The others depend on the moment.
RUNS = 3
# The clock of an ended job has entries only until the job is final, so a slower machine sees none.
CLOCK_ENTRY = ".clock.*"
# Only a slow machine shows these: a listed job is final already, a member was suspected, or a copy came late.
SLOW_ONLY = {
    "json of `ps` $[].kept_until: string",
    "json of `status` $.member_changes[].was: string",
    "exit code of `submit -a, of a long list` = 6",
    # So a slow machine could fail this line.
    "exit code of `submit -a, of a long list` = 0",
}


def describe_interfaces(build: Build) -> str:
    """Returns the description. A line that gives a type makes the line without the type unnecessary."""
    lines = set.intersection(*(interfaces.describe(build) for _ in range(RUNS)))
    implied = {line.rpartition(": ")[0] for line in lines}
    return "".join(f"{line}\n" for line in sorted(lines - implied - SLOW_ONLY) if CLOCK_ENTRY not in line)


def describe_rust(build: Build) -> str:
    """Returns the uses of all public items, which must compile with the release itself."""
    compiled = builds.compiled(build)
    earlier: set[str] = set()
    for version, lines in RUST_ITEMS.read().items():
        earlier |= {*map(rust_items.item_of, lines)} - interfaces.removed(version)
    text = rust_items.write(compiled, earlier)
    if broken := rust_items.broken(text, compiled.options):
        listed = "".join(f"\n{name}: {message}" for name, message in broken.items())
        raise SystemExit(f"error: rust_items.py writes wrong code for these items:{listed}")
    return text


def main(version: str, revision: str) -> None:
    """Records the missing parts of a release."""
    commit = subprocess.check_output(["git", "rev-parse", "--verify", f"{revision}^{{commit}}"], cwd=ROOT, text=True)
    manifest = subprocess.check_output(["git", "show", f"{commit.strip()}:Cargo.toml"], cwd=ROOT, text=True)
    if (found := re.findall(r'^version = "(.*)"', manifest, re.MULTILINE)[0]) != version:
        raise SystemExit(f"error: {revision} has version {found} in Cargo.toml, and not {version}")
    dir = HERE / version
    dir.mkdir(exist_ok=True)
    if (dir / "commit").exists() and (dir / "commit").read_text() != commit:
        raise SystemExit(f"error: {version} is recorded with another commit: undo that recording with Git first")
    (dir / "commit").write_text(commit)
    build = builds.release(version)
    for recorded, describe in [(RUST_ITEMS, describe_rust), (INTERFACES, describe_interfaces)]:
        if version not in recorded.read():
            recorded.add(version, set(describe(build).splitlines()))
    if stored_data.has_fixture(version) and not stored_data.fixture(version).exists():
        stored_data.record(build.program, stored_data.fixture(version))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: tests/releases/record.py VERSION COMMIT")
    main(*sys.argv[1:])
