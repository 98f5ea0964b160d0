#!/usr/bin/env python3
"""Tests tiers.py, needed_steps.py and the table of needs.py, mostly on a small crate with a Git history of its own."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from needs import CALLERS, LONG_NEEDS, RUN_NEEDS, UPPER_TESTS

CI = Path(__file__).resolve().parent
TESTS = """
#[test] fn plain() {}
#[test] #[ignore = ".ci/run"] fn quick() {}
#[test] #[ignore = ".ci/long"] fn quick_only_by_name() { panic!() }
#[test] #[ignore = ".ci/long versions"] fn old() {}
mod a { #[test] fn plain() {} #[test] #[ignore = ".ci/run"] fn quick() {} }
mod ab { #[test] fn plain() {} }
"""
COMMIT = "git add . && git -c user.name=a -c user.email=a@example.com -c commit.gpgsign=false commit -qm change"


def results(output: str) -> list[tuple[str, str]]:
    return sorted(re.findall(r"test ([\w:]+) \.\.\. (\w+)", output))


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
        self.assertEqual(results(output), [("a::quick", "ok"), ("quick", "ok")])
        self.write("log", output + "tests/test_a.py::test_one[3] PASSED")
        summary = self.shell("tiers.py left-out log ignored")
        self.assertIn("2 Rust tests: 1 of `.ci/long`, 1 of `.ci/long versions`", summary)
        self.assertIn("1 of 2 test functions of Python", summary)
        self.shell("tiers.py run .ci/long", code=101)
        self.assertIn("no test has the tier", self.shell("tiers.py run '.ci/run faults'", code=1))

    def test_modules_narrow_a_tier(self) -> None:
        self.assertEqual(results(self.shell("tiers.py run 'cargo test' --in small::a")), [("a::plain", "ok")])
        self.assertEqual(results(self.shell("tiers.py run .ci/run --not-in small::a")), [("quick", "ok")])
        self.assertEqual(results(self.shell("tiers.py run .ci/run --in small::ab")), [])
        self.assertIn("no test is in the module 'small::b'", self.shell("tiers.py run .ci/run --in small::b", code=1))

    def test_unknown_tier_fails(self) -> None:
        for attribute in ("#[ignore]", '#[ignore = "slow"]'):
            self.write("tests/new.rs", f"#[test] {attribute} fn lost() {{}}")
            self.assertIn("tests/new.rs:1", self.shell("tiers.py check", code=1))
            self.assertRegex(self.shell("tiers.py run .ci/run", code=1), "lost: .* is no tier")

    def test_changes_count_from_the_upstream_or_else_from_the_release(self) -> None:
        self.write("python/new.py", "")
        self.shell(f"{COMMIT} && git clone -q . target/full && git clone -q --depth 1 file://$PWD target/shallow")
        since_release = "release 0.10.0 also need: bash .ci/long history python versions\n"
        self.assertIn(since_release, self.shell("needed_steps.py"))
        self.assertIn(since_release, self.shell("cd target/full && needed_steps.py"))
        self.assertIn("all steps", self.shell("cd target/shallow && needed_steps.py"))
        self.write("target/full/README.md", "")
        self.assertIn("upstream branch need no step", self.shell("cd target/full && needed_steps.py"))
        self.write("target/full/tests/small.rs", TESTS + "\n")
        self.assertIn("long layers versions\n", self.shell("cd target/full && needed_steps.py"))

    def needed_after(self, *paths: str) -> list[set[str]]:
        """Changes the files, and returns the steps, modules and pages that `.ci/run --changed` would run."""
        for path in paths:
            self.write(path, f"#[test] fn changed() {{}} // {os.urandom(8).hex()}")
        lines = self.shell("needed_steps.py --run HEAD 2>/dev/null").splitlines()
        self.shell(COMMIT)
        return [set(line.split()) for line in lines]

    def test_changes_select_their_steps_and_modules(self) -> None:
        manual = [{"build", "fmt", "site", "test", "features"}, {"documentation"}, {"docs/guide/new.md"}]
        self.assertEqual(self.needed_after("docs/guide/new.md"), manual)
        self.assertEqual(len(self.needed_after("docs/guide/new.md", "src/cli/help.rs")), 2, "all pages must run")
        self.assertEqual(self.needed_after("benches/new.py"), [{"fmt", "lint", "tiers"}, set()])
        steps, modules = self.needed_after("src/executor/new.rs", "python/flockrun/new.py")
        self.assertLessEqual({"clippy", "faults", "types", "python"}, steps)
        self.assertNotIn("simulator", steps)
        self.assertLessEqual({"flockwork_executor", "executor", "cluster"}, modules)

    def test_path_without_a_row_selects_everything(self) -> None:
        for path in ("new/file", "src/new/lib.rs", "src/model/job.rs", "src/cli/Cargo.toml", "tests/common/skip.rs"):
            self.assertEqual(self.needed_after("README.md", path), [], path)
        self.assertIn("'nowhere' is no commit", self.shell("needed_steps.py --run nowhere", code=1))

    def test_command_or_helper_selects_the_tests_that_use_it(self) -> None:
        self.write("tests/cluster/jobs/calls.rs", '#[test]\nfn a() { run("f trigger x") }\n\n#[test]\nfn b() {}')
        self.write("tests/cluster/jobs/other.rs", "#[test] fn triggers() { crate::faults::disks::fill() }")
        self.write("tests/cluster/files/helper.rs", 'fn b() { run(&["trigger"]) }')
        self.write("tests/cluster/jobs/keys.rs", '#[test] fn d() { job["trigger"] == json!({"trigger": 1}) }')
        self.write("tests/cluster/files/trees.rs", "#[test] fn c() {}")
        self.write("python/tests/test_b.py", 'run("trigger")')
        self.shell(COMMIT)
        steps, modules = self.needed_after("src/cli/jobs/trigger.rs")
        self.assertEqual({name for name in modules if "::" in name}, {"cluster::jobs::calls::a", "cluster::files"})
        self.assertEqual(steps & CALLERS.keys(), {"python"})
        self.assertIn("cluster", self.needed_after("src/cli/jobs/new_command.rs")[1])
        steps, modules = self.needed_after("tests/cluster/faults/disks.rs")
        self.assertEqual(modules, {"architecture", "cluster::faults", "cluster::jobs::other"})
        self.assertIn("faults", steps)
        self.write("tests/cluster/harness/new.rs", "fn start() {}")
        self.assertIn("cluster", self.needed_after()[1])

    def test_long_tests_of_a_folder_have_their_own_step(self) -> None:
        self.write("tests/cluster/files/a.rs", TESTS)
        self.write("tests/cluster/jobs/deep/b.rs", TESTS)
        self.assertIn("long cluster-files cluster-jobs versions\n", self.shell("needed_steps.py HEAD"))
        self.shell(COMMIT)
        self.write("src/new.rs", "")
        self.assertIn("long cluster-files cluster-jobs docs layers\n", self.shell("needed_steps.py HEAD"))


class Table(unittest.TestCase):
    def steps_of(self, script: str) -> set[str]:
        return set(re.findall(r"^ *(?:beside )?step ([\w-]+) ", (CI / script).read_text(), re.M))

    def test_it_has_each_step(self) -> None:
        self.assertEqual(set(" ".join(LONG_NEEDS).split()), {"cluster-FOLDER", *self.steps_of("long")})
        # needed_steps.py adds the first ones by rule, and `laws` runs with everything.
        named = {"build", "test", "features", "fmt", "clippy", "tiers", "lint", "laws"}
        named.update(*(needs.steps.split() for needs in RUN_NEEDS.values()))
        self.assertEqual(named, self.steps_of("run"))

    def test_its_paths_exist(self) -> None:
        for beginning in " ".join([*LONG_NEEDS.values(), *RUN_NEEDS, *CALLERS.values()]).split():
            self.assertTrue(any(CI.parent.glob(f"{beginning}*")), beginning)

    def test_it_has_each_test_program_and_only_existing_modules(self) -> None:
        metadata = subprocess.check_output("cargo metadata --no-deps --format-version 1".split(), cwd=CI)
        lowest = ("flockwork-model", "flockwork-protocol", "flockwork-simulation")
        packages = [package for package in json.loads(metadata)["packages"] if package["name"] not in lowest]
        programs = {target["name"] for package in packages for target in package["targets"] if target["test"]}
        self.assertEqual(set(UPPER_TESTS.split()), programs)
        for module in " ".join(needs.tests for needs in RUN_NEEDS.values()).split():
            path = CI.parent / "tests" / module.replace("::", "/")
            self.assertTrue(module in programs or path.is_dir() or path.with_suffix(".rs").exists(), module)


if __name__ == "__main__":
    unittest.main()
