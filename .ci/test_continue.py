"""Tests which steps `--continue` skips, with the real steps.sh and a small script in place of .ci/long."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent
# Each step writes its name down, and then runs the variable of that name.
SCRIPT = """
set -uo pipefail
TIME_LIMIT_SECONDS=600 PASSED_STEPS=target/passed-steps
source .ci/steps.sh
work='echo "$0" >>target/ran; eval "${!0:-}"'
build_step build all bash -c "$work" build
beside step first bash -c "$work" first "$logs/copy"
wait
build_step release last bash -c "$work" release
step last bash -c "$work" last "${argument:-}"
finish
"""
BUILD = ["build"]
LAST = ["build", "release", "last"]
ALL = ["build", "first", "release", "last"]


class Continue(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        shutil.copytree(CI, self.root / ".ci")
        (self.root / ".gitignore").write_text("target\n__pycache__")
        (self.root / "source").write_text("one")
        self.shell("git init -q && git add source")

    def shell(self, script: str, *arguments: str, **variables: str) -> int:
        # In a hook of Git, its variables name the real repository.
        env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")} | variables
        command = ["bash", "-c", script, "bash", *arguments]
        return subprocess.run(command, cwd=self.root, env=env, capture_output=True).returncode

    def ran(self, *steps: str, code: int = 0, **variables: str) -> list[str]:
        (self.root / "target/ran").unlink(missing_ok=True)
        self.assertEqual(self.shell(SCRIPT, *steps, **{"CONTINUES": "yes", **variables}), code)
        return (self.root / "target/ran").read_text().split()

    def test_passed_steps_are_skipped_only_when_asked(self) -> None:
        self.assertEqual(self.ran("first"), ["build", "first"])
        self.assertEqual(self.ran("first"), BUILD)
        self.assertEqual(self.ran(), LAST)
        self.assertEqual(self.ran(), ["build", "release"])
        self.assertEqual(self.ran(CONTINUES=""), ALL)

    def test_other_sources_or_another_command_end_a_pass(self) -> None:
        self.ran()
        for change in ("echo two >source", "touch untracked", "chmod +x source", "mv source moved"):
            self.shell(change)
            self.assertEqual(self.ran(), ALL, change)
        self.shell("git add --all")
        self.assertEqual(self.ran(argument="other"), LAST)

    def test_only_a_whole_step_passes(self) -> None:
        self.ran()
        for end, code in (("exit 1", 1), ("exit 77", 0), ("echo 'skipped: a part'", 0), ("kill -KILL $$", 1)):
            self.ran("last", code=code, CONTINUES="", last=end)
            self.assertEqual(self.ran("last"), LAST, end)

    def test_step_with_a_program_of_other_sources_does_not_pass(self) -> None:
        self.ran(code=1, build="exit 1")
        self.assertEqual(self.ran(code=1, release="exit 1"), ALL)
        self.assertEqual(self.ran(last="echo two >source"), LAST)
        (self.root / "source").write_text("one")
        self.assertEqual(self.ran(), LAST)
