#!/usr/bin/env python3
"""Runs the guides that need SSH or other programs, from a laptop: `tests/end_to_end/laptop/guides.py BINARY`.

- Each line of a `text` block that begins with `$ ` must succeed, and print the lines that the page shows below it.
- A line with `source` counts for the later ones of its page.
- A `toml` block is appended to `pyproject.toml`.
- Only the laptop has uv, and index.py stands in for PyPI.
- Needs root, sshd, and Node.js 26 in /usr/local/bin or /usr/bin.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from index import Index
from lab import Machine, lab, obstacle

SKIPPED = 77
GUIDE = Path(__file__).resolve().parents[3] / "docs/guide"
# uv locks a project for all platforms, so it also wants the last two.
PACKAGES = ["pytest==9.2.0", "pytest-cov==7.1.0", "pytest-split==0.11.0", "colorama", "tomli"]
PYPROJECT = """
[project]
name = "calc"
version = "1"
requires-python = "=={python}.*"
dependencies = ["pytest", "pytest-cov", "pytest-split"]

[tool.pytest.ini_options]
pythonpath = ["."]
"""
FUNCTIONS = {"add": "+", "subtract": "-", "multiply": "*"}

# Values that differ between runs or machines: ids, versions, durations, and the columns from SLOTS to LABELS.
VARIABLE = re.compile(r"\b([0-9a-f]{12}|[0-9a-f]{8}|\d+\.\d+\.\d+\)?$|[\d.]+m?s\b|0/\d+ .* arch=\S+)")


def masked(line: str) -> list[str]:
    return VARIABLE.sub("VALUE", line).split()


def follow(laptop: Machine, page: str) -> None:
    """Does what a page says, in the directory `work`."""
    count = 0
    prepare = "cd work"
    for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", (GUIDE / page).read_text(), re.MULTILINE | re.DOTALL):
        if language == "toml":
            with (laptop.home / "work/pyproject.toml").open("a") as settings:
                settings.write(block)
        for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, *shown = step.splitlines()
            output = laptop.run(f"{prepare}; {command} 2>&1").stdout
            if command.startswith("source "):
                prepare += f"; {command}"
            printed = [masked(line) for line in output.splitlines()]
            for line in shown:
                assert masked(line) in printed, f"{page}: `{command}` has not printed\n{line}\nbut\n{output}"
            count += 1
    assert count, f"{page} has no commands"
    print(f"ok: {count} commands of {page}", flush=True)


def download(index: Index, tools: Path) -> None:
    index.add_wheels(*PACKAGES)
    index.download_uv(tools)
    subprocess.run(["npm", "install", "--silent", "--ignore-scripts", "--prefix", tools, "mocha@12.0.3"], check=True)


def create_project(laptop: Machine, tools: Path) -> None:
    """Writes a project with three tests for pytest and one for mocha. Each Python test covers another function."""
    python = laptop.run("python3 -c 'import sys; print(*sys.version_info[:2], sep=\".\")'").stdout.strip()
    files = {
        "pyproject.toml": PYPROJECT.format(python=python),
        "calc/__init__.py": "".join(f"def {name}(a, b):\n    return a {sign} b\n" for name, sign in FUNCTIONS.items()),
        "package.json": json.dumps({"scripts": {"test": "mocha"}}),
        "test/add.js": 'it("adds", () => require("assert").equal(1 + 1, 2));\n',
    }
    for name in FUNCTIONS:
        files[f"tests/test_{name}.py"] = f"import calc\ndef test_{name}():\n    assert calc.{name}(0, 0) == 0\n"
    work = laptop.home / "work"
    for name, text in files.items():
        (work / name).parent.mkdir(exist_ok=True)
        (work / name).write_text(text)
    shutil.copytree(tools / "node_modules", work / "node_modules", symlinks=True)
    laptop.own_files()
    laptop.run("cd work; uv sync")


def check_failed_shard(laptop: Machine) -> None:
    """A failed test fails the command, and its report still comes back."""
    page = (GUIDE / "test-suites.md").read_text()
    [command] = re.findall(r"^\$ (.*--junitxml.*)", page, re.MULTILINE)
    laptop.run("sed -i 's/== 0/== 1/' work/tests/test_add.py")
    laptop.run(f"cd work; source .venv/bin/activate; {command}", expect=1)
    reports = (laptop.home / "work/reports").glob("junit-*.xml")
    assert sorted(report.read_text().count("<failure") for report in reports) == [0, 0, 1]


def main() -> None:
    reason = obstacle() or (None if shutil.which("npm", path="/usr/local/bin:/usr/bin") else "npm is missing")
    if reason:
        print(f"skipped: the guides from a laptop, because {reason}")
        sys.exit(SKIPPED)
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="flockwork-tools-") as directory:
        tools = Path(directory)
        index = Index(tools / "index")
        download(index, tools)
        with lab(sys.argv[1], "abcd") as (laptop, hosts), index.serving(laptop, *hosts.values()):
            shutil.copy(tools / "uv", laptop.root / "local/bin")
            laptop.run("mkdir work; printf 'pear\\napple\\n' >work/words.txt")
            follow(laptop, "from-a-laptop.md")
            create_project(laptop, tools)
            follow(laptop, "environments.md")
            follow(laptop, "test-suites.md")
            check_failed_shard(laptop)


if __name__ == "__main__":
    main()
