#!/usr/bin/env python3
"""Tests tiers.py and needed_steps.py on a small crate with a Git history of its own."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from needed_steps import NEEDS

CI = Path(__file__).resolve().parent
TESTS = """
#[test] fn plain() {}
#[test] #[ignore = ".ci/run"] fn quick() {}
#[test] #[ignore = ".ci/long"] fn quick_only_by_name() { panic!() }
#[test] #[ignore = ".ci/long versions"] fn old() {}
"""
COMMIT = "git add . && git -c user.name=a -c user.email=a@example.com -c commit.gpgsign=false commit -qm change"


class Selection(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        self.write("Cargo.toml", '[package]\nname = "small"\nedition = "2024"')
        self.write(".gitignore", "target")
        self.write("tests/small.rs", TESTS)
        self.write("python/tests/test_a.py", "def test_one(): ...\ndef test_two(): ...")
        self.shell(f"cargo generate-lockfile --offline && git init -q && {COMMIT}")
        self.write("tests/releases/0.10.0/commit", self.shell("git rev-parse HEAD"))
        self.write("tests/releases/0.9.0/commit", "older")
        self.shell(COMMIT)

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def shell(self, command: str, code: int = 0) -> str:
        # In a hook of Git, its variables name the real repository.
        env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
        env |= {"PATH": f"{env['PATH']}:{CI}", "IGNORED_TESTS_FILE": "ignored", "CARGO_TARGET_DIR": "target"}
        done = subprocess.run(command, shell=True, cwd=self.root, env=env, capture_output=True, text=True)
        self.assertEqual(done.returncode, code, done)
        return done.stdout + done.stderr

    def test_tier_runs_only_its_tests_and_the_others_are_counted(self) -> None:
        output = self.shell("tiers.py check && tiers.py run .ci/run")
        self.assertEqual(re.findall(r"test (\w+) \.\.\. (\w+)", output), [("quick", "ok")])
        self.write("log", output + "tests/test_a.py::test_one[3] PASSED")
        summary = self.shell("tiers.py left-out log ignored")
        self.assertIn("2 Rust tests: 1 of `.ci/long`, 1 of `.ci/long versions`", summary)
        self.assertIn("1 of 2 test functions of Python", summary)
        self.shell("tiers.py run .ci/long", code=101)
        self.assertIn("no test has the tier", self.shell("tiers.py run '.ci/run faults'", code=1))

    def test_unknown_tier_fails(self) -> None:
        for attribute in ("#[ignore]", '#[ignore = "slow"]'):
            self.write("tests/new.rs", f"#[test] {attribute} fn lost() {{}}")
            self.assertIn("tests/new.rs:1", self.shell("tiers.py check", code=1))
            self.assertRegex(self.shell("tiers.py run .ci/run", code=1), "lost: .* is no tier")

    def test_changes_count_from_the_upstream_or_else_from_the_release(self) -> None:
        self.write("python/new.py", "")
        self.shell(f"{COMMIT} && git clone -q . target/full && git clone -q --depth 1 file://$PWD target/shallow")
        since_release = "release 0.10.0 also need: bash .ci/long build from-0.10.0 history python versions\n"
        self.assertIn(since_release, self.shell("needed_steps.py"))
        self.assertIn(since_release, self.shell("cd target/full && needed_steps.py"))
        self.assertIn("all steps", self.shell("cd target/shallow && needed_steps.py"))
        self.write("target/full/README.md", "")
        self.assertIn("upstream branch need no step", self.shell("cd target/full && needed_steps.py"))
        self.write("target/full/tests/small.rs", TESTS + "\n")
        self.assertIn("long build slowest versions\n", self.shell("cd target/full && needed_steps.py"))

    def test_table_has_each_step_and_only_existing_paths(self) -> None:
        steps = re.findall(r"^ *step ([\w-]+) ", (CI / "long").read_text(), re.M)
        self.assertEqual({"build", *" ".join(NEEDS).split()}, {"from-PREVIOUS", *steps})
        for beginning in " ".join(NEEDS.values()).split():
            self.assertTrue(any(CI.parent.glob(f"{beginning}*")), beginning)


if __name__ == "__main__":
    unittest.main()
