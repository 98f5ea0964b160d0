"""Runs the programs of the documentation, and compares their output with the one shown."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PAGES = Path(__file__).parents[2] / "docs" / "use-from"


def blocks(page: str) -> list[tuple[str, str]]:
    """Returns the language and the text of each code block."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", (PAGES / page).read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", [*sorted(page.name for page in PAGES.glob("python*.md")), "scikit-learn.md"])
def test_programs_print_what_the_page_shows(client: object, page: str, tmp_path: Path) -> None:
    shown = blocks(page)
    programs = [(text, shown[at + 1][1]) for at, (language, text) in enumerate(shown) if language == "python"]
    assert programs
    for program, output in programs:
        ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert ran.stdout == output, ran.stderr


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_make_runs_its_commands_as_jobs(client: object, tmp_path: Path) -> None:
    text = dict(blocks("workflow-tools.md")[:2])
    (tmp_path / "Makefile").write_text(text["make"])
    for name in "abc":
        (tmp_path / f"{name}.txt").write_text(name)
    subprocess.run(text["text"], shell=True, cwd=tmp_path, check=True, timeout=60)
    assert (tmp_path / "c.txt.gz").exists()
