"""Runs a program with the previous package and then with this one, to see which results `cache` and `key` find."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from test_workers import started_node

import flockrun

pytest.importorskip("joblib")

ROOT = Path(__file__).parents[2]
PROGRAM = """
import json, os, sys, joblib, flockrun, flockrun.joblib
def prepare(): pass
def draw(padding): return os.urandom(8).hex()
def result(case):
    words = case.split()
    options = {"key": case} if "key" in words else {"cache": True}
    options["env"] = {"PYTHONPATH": os.environ["PYTHONPATH"], "CASE": case}
    if "project" in words: options["project"] = "edited" if "edited" in words else "project"
    if "initializer" in words: options |= {"initializer": prepare, "max_tasks_per_child": 1}
    if "queue" in words: options["queue"] = {"name": "db"}
    if "other-umask" in words: options["umask"] = {"old": "022", "new": "077"}[sys.argv[1]]
    argument = sys.argv[1] if "other-argument" in words else "x" * 2000
    try:
        if "joblib" in words:
            with joblib.parallel_config("flockwork", **options):
                return joblib.Parallel(2)([joblib.delayed(draw)(argument)])[0]
        with flockrun.Executor(**options) as executor: return executor.submit(draw, argument).result()
    except flockrun.FlockworkError as error:
        if error.status != 409: raise
print(json.dumps({case: result(case) for case in sys.argv[2:]}))
"""


def test_keys_and_caches_of_the_previous_release_stay_valid(tmp_path: Path) -> None:
    uses = ["", " project", " initializer", " joblib", " project initializer", " project joblib", " project queue"]
    expected = {option + use: "found" for option in ["key", "cache"] for use in uses}
    for change in ["edited", "other-argument", "other-umask"]:
        expected |= {f"key project {change}": "refused", f"cache project {change}": "ran"}
    package = tmp_path / "packages/flockrun"
    for directory in [package, tmp_path / "project", tmp_path / "edited"]:
        directory.mkdir(parents=True)
    (tmp_path / "main.py").write_text(PROGRAM)
    commit = (ROOT / "tests/releases/0.9.0/commit").read_text().strip()
    archive = subprocess.check_output(["git", "archive", f"{commit}:python/flockrun"], cwd=ROOT)
    subprocess.run(["tar", "x"], input=archive, cwd=package, check=True)

    with started_node(tmp_path / "state") as node:

        def results(age: str) -> dict[str, str | None]:
            (tmp_path / "edited/model.py").write_text(f"age = {age!r}")
            env = os.environ | {"FLOCKWORK_ADDR": node.address, "PYTHONPATH": str(package.parent)}
            env["FLOCKWORK_NODE_SOFTWARE"] = "1"  # an environment that travels is a further part of a cache key
            command = [sys.executable, "main.py", age, *expected]
            return json.loads(subprocess.check_output(command, cwd=tmp_path, env=env))

        old = results("old")
        shutil.rmtree(package)
        shutil.copytree(Path(flockrun.__file__).parent, package)
        new = results("new")
    assert {case: {old[case]: "found", None: "refused"}.get(new[case], "ran") for case in expected} == expected
