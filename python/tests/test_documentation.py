"""Runs the programs of the documentation, and compares their output with the one shown."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PAGES = Path(__file__).parents[2] / "docs" / "use-from"


def sections(page: str) -> dict[str, str]:
    """Returns the text below each heading."""
    parts = re.split(r"^## ", (PAGES / page).read_text().removeprefix("# "), flags=re.MULTILINE)
    return {part.partition("\n")[0]: part for part in parts}


def blocks(page: str, heading: str) -> list[tuple[str, str]]:
    """Returns the language and the text of each code block below a heading."""
    return re.findall(r"^```(\w+)\n(.*?)^```$", sections(page)[heading], re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("heading", [heading for heading, text in sections("python.md").items() if "```python" in text])
def test_programs_print_what_the_page_shows(client: object, heading: str, tmp_path: Path) -> None:
    shown = blocks("python.md", heading)
    programs = [(text, shown[at + 1][1]) for at, (language, text) in enumerate(shown) if language == "python"]
    assert programs
    for program, output in programs:
        ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert ran.stdout == output, ran.stderr


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_make_runs_its_commands_as_jobs(client: object, tmp_path: Path) -> None:
    text = dict(blocks("workflow-tools.md", "make"))
    (tmp_path / "Makefile").write_text(text["make"])
    for name in "abc":
        (tmp_path / f"{name}.txt").write_text(name)
    subprocess.run(text["text"], shell=True, cwd=tmp_path, check=True, timeout=60)
    assert (tmp_path / "c.txt.gz").exists()
