#!/usr/bin/env python3
"""Records the commit and a data directory of a release: `tests/releases/record.py VERSION COMMIT`.

The release is built from the commit. What is recorded already stays as it is, because a release never changes.
"""

import re
import subprocess
import sys

import builds
import stored_data
from builds import HERE, ROOT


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
    if stored_data.has_fixture(version) and not stored_data.fixture(version).exists():
        stored_data.record(build.program, stored_data.fixture(version))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: tests/releases/record.py VERSION COMMIT")
    main(*sys.argv[1:])
