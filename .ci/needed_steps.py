#!/usr/bin/env python3
"""Names the steps that the changed paths need, from the table in needs.py.

    .ci/needed_steps.py [COMMIT]          prints the command for .ci/long
    .ci/needed_steps.py --run [COMMIT]    prints the steps of .ci/run, in a second line their modules of tests, and in
                                          a third the changed pages if nothing else has changed.
                                          It prints nothing if the changes need everything

Uncommitted changes count. Without COMMIT, the changes are those that the upstream branch lacks. If there are none, as
in a fresh clone, or if there is no upstream, they are those since the last release, before which all steps have run.
"""

import re
import subprocess
import sys
from pathlib import Path

from needs import CALLERS, LONG_NEEDS, RUN_NEEDS, Needs

CLUSTER = Path("tests/cluster")


def git(*words: str) -> str:
    """Returns no text if the command fails."""
    done = subprocess.run(["git", *words], capture_output=True, text=True, errors="replace")
    return done.stdout.strip() if done.returncode == 0 else ""


def changed_paths(commit: str) -> list[str] | None:
    """Returns None if the history lacks the commit."""
    base = git("merge-base", commit, "HEAD")
    if not base:
        return None
    changed = git("diff", "-z", "--name-only", "--no-renames", base)
    untracked = git("ls-files", "-z", "--others", "--exclude-standard")
    return (changed + untracked).split("\0")[:-1]


def last_release() -> Path:
    releases = (file.parent for file in Path("tests/releases").glob("*/commit"))
    return max(releases, key=lambda release: [int(number) for number in release.name.split(".")])


def changes(commit: str | None) -> tuple[str, list[str] | None]:
    """Returns what the changes are compared with, and their paths."""
    paths = changed_paths(commit or "@{upstream}")
    if paths or commit:
        return commit or "the upstream branch", paths
    release = last_release()
    return f"release {release.name}", changed_paths((release / "commit").read_text().strip())


def files_with(pattern: str, folder: str | Path) -> list[Path]:
    return [Path(file) for file in git("grep", "--untracked", "-IlE", pattern, "--", str(folder)).splitlines()]


def cluster_module(file: Path) -> str:
    """Returns the module with the tests of a file in tests/cluster. For a helper or data, it is the one around it."""
    for place in (file, *file.parents):
        if place == CLUSTER:
            break
        if place.name != "mod.rs" and files_with(r"^ *#\[(tokio::)?test", place):
            return "::".join(place.with_suffix("").parts[1:])
    return "cluster"


def tests_of_cluster_file(file: Path) -> set[str]:
    """Returns the file's folder, and the modules of other folders that use a helper in that file."""
    folder = CLUSTER / file.relative_to(CLUSTER).parts[0]
    path = "::".join(file.relative_to(CLUSTER).with_suffix("").parts).removesuffix("::mod")
    users = files_with(rf"crate::{re.escape(path)}\b", CLUSTER)
    return {cluster_module(place) for place in (folder, *users)}


def call_of(command: str) -> str:
    """Returns the pattern of a call, for `git grep -E` and for Python."""
    # Scripts name the program, its usual alias `f` or a variable, and then perhaps global options.
    after_program = r"""(flockwork|\bf|\$[{A-Za-z0-9_}]+"?) (-[^ ]+ [^ ]+ )*"""
    # A string is an argument, unless it is a key of JSON: `node["status"]` or `"status": 1`.
    in_string = r"""(^|[^[]|[^])A-Za-z0-9_]\[)["]"""
    return rf"""({after_program}|{in_string}){command}([ ;)|'`]|"([^:]|$)|$)"""


def tests_with(pattern: str, file: Path) -> set[str]:
    """Returns the tests of a file in tests/cluster that contain the pattern, or all of them if a helper contains it."""
    code = re.sub(r"^ *//.*\n", "", file.read_text(), flags=re.M)
    module = "::".join(file.with_suffix("").parts[1:]).removesuffix("::mod")
    tests = set()
    for item in re.split(r"\n\n(?=\S)", code):
        if re.search(pattern, item, re.M):
            test = re.match(r"#\[(?:tokio::)?test.*\n(?:#.*\n)*(?:async )?fn (\w+)", item)
            tests.add(f"{module}::{test[1]}" if test else cluster_module(file))
    return tests


def needs_of(path: str) -> Needs | None:
    rows = {beginning: needs for beginnings, needs in RUN_NEEDS.items() for beginning in beginnings.split()}
    fitting = [beginning for beginning in rows if path.startswith(beginning)]
    # A manifest can change the features of the libraries that all crates share.
    if not fitting or path.endswith("Cargo.toml"):
        return None
    return rows[max(fitting, key=len)]


def run_steps_for(path: str, needs: Needs) -> tuple[set[str], set[str]]:
    """Returns the steps of .ci/run, and the modules of tests."""
    steps = set(needs.steps.split())
    tests = set(needs.tests.split())
    if path.endswith(".rs"):
        steps |= {"fmt", "clippy", "tiers"}
    elif not path.endswith(".md"):
        steps |= {"lint", "tiers"}
    if Path(path).is_relative_to(CLUSTER):
        tests |= tests_of_cluster_file(Path(path))
    for name in needs.commands.split():
        call = call_of(name)
        # Docker has commands of the same names.
        for file in set(files_with(call, CLUSTER)) - {CLUSTER / "harness/docker.rs"}:
            tests |= tests_with(call, file)
        steps.update(step for step, folder in CALLERS.items() if files_with(call, folder))
    if tests & {"cluster", "cluster::faults", "cluster::faults::lasting"}:
        steps.add("faults")
    if tests:
        steps |= {"test", "features"}
    if steps - {"fmt", "clippy", "tiers", "lint", "types", "site", "simulator"}:
        steps.add("build")
    return steps, tests


def print_run_steps(commit: str | None) -> None:
    since, paths = changes(commit)
    if paths is None and commit:
        sys.exit(f"error: {commit!r} is no commit of this history. For uncommitted changes, name HEAD")
    if paths is None:
        print(f"the Git history lacks {since}, so all steps run", file=sys.stderr)
        return
    # Without any name, .ci/run would run all steps.
    steps = {"fmt"}
    tests: set[str] = set()
    for path in paths:
        needs = needs_of(path)
        if needs is None:
            print(f"{path} has changed since {since}, so all steps run", file=sys.stderr)
            return
        steps_of_path, tests_of_path = run_steps_for(path, needs)
        steps |= steps_of_path
        tests |= tests_of_path
    print(*sorted(steps))
    print(*sorted(module for module in tests if not module.startswith(tuple(f"{outer}::" for outer in tests))))
    if all(re.fullmatch(r"\S+\.md", path) for path in paths):
        print(*paths)


def long_step_of(file: Path) -> str:
    """Returns the step that runs the tests of the tier `.ci/long` in a file."""
    return f"cluster-{file.parts[2]}" if file.parent.is_relative_to(CLUSTER) and file.parent != CLUSTER else "layers"


def long_steps_for(path: str) -> set[str]:
    needed = set()
    for steps, beginnings in LONG_NEEDS.items():
        if path.startswith(tuple(beginnings.split())):
            needed.update(steps.split())
    # A file with tests needs the steps that their tiers name.
    if path.endswith(".rs") and not path.startswith("tests/simulation/") and Path(path).is_file():
        for step in re.findall(r'#\[ignore = "\.ci/long ?(.*?)"', Path(path).read_text()):
            needed.add(step or long_step_of(Path(path)))
    return needed


def advice(commit: str | None) -> str:
    since, paths = changes(commit)
    if paths is None:
        return f"the Git history lacks {since}, so the changes may need all steps: bash .ci/long"
    steps = {step for path in paths for step in long_steps_for(path)}
    if "cluster-FOLDER" in steps:
        steps.remove("cluster-FOLDER")
        steps.update(map(long_step_of, files_with(r'#\[ignore = "\.ci/long"', CLUSTER)))
    if not steps:
        return f"the changes since {since} need no step of .ci/long"
    return f"the changes since {since} also need: bash .ci/long {' '.join(sorted(steps))}"


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--run"]:
            print_run_steps(None)
        case ["--run", commit]:
            print_run_steps(commit)
        case []:
            print(advice(None))
        case [commit] if not commit.startswith("-"):
            print(advice(commit))
        case _:
            sys.exit("error: name at most one commit, and no steps")
