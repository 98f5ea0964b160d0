"""Finds lines of `.flockworkignore` that miss their path, as `src/workspace/input_files/untidy_lines.rs` does."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from .errors import FlockworkError
from .patterns import Rule, last_match, parse_rule, quoted

QUOTES = "\"'`“”‘’"


class _Pattern:
    def __init__(self, text: str) -> None:
        self.text = text
        self.has_matched = False
        self.rules: list[Rule] = []
        # Why the text is no pattern.
        self.error: str | None = None
        try:
            if rule := parse_rule(text):
                self.rules.append(rule)
        except ValueError as error:
            self.error = str(error)


class _Line(NamedTuple):
    file: Path
    number: int
    written: _Pattern
    tidied: _Pattern


class UntidyLines:
    """A line counts if it matches no entry of the project, while its tidied form matches one."""

    def __init__(self) -> None:
        self._lines: list[_Line] = []

    def add(self, file: Path, lines: Iterable[str]) -> None:
        for number, line in enumerate(lines, 1):
            if line.startswith("#"):
                continue
            written, tidied = _Pattern(line), _tidied(file.parent, line)
            if tidied != line or written.error:
                self._lines.append(_Line(file, number, written, _Pattern(tidied)))

    def handle_entry(self, path: Path, is_dir: bool) -> None:
        for file, _, *patterns in self._lines:
            if path.is_relative_to(file.parent):
                name = path.relative_to(file.parent).as_posix()
                for pattern in patterns:
                    pattern.has_matched |= last_match(pattern.rules, name, is_dir) is not None

    def check(self) -> None:
        """Call this after the last entry."""
        for file, number, written, tidied in self._lines:
            place = f"{file}, line {number}: `{written.text}`"
            if tidied.has_matched and not written.has_matched:
                hint = f"write `{tidied.text}`, and put a comment on a line of its own"
                raise FlockworkError(f"{place} matches no file\nhint: {hint}")
            if written.error:
                hint = "separate directories with `/`, and put `\\` before each `[` or `{` of a name"
                raise FlockworkError(f"{place} is no pattern: {written.error}\nhint: {hint}")


def _tidied(directory: Path, line: str) -> str:
    """Returns the line without comment, indentation and quotes, with slashes, and with a path from `directory`."""
    text = re.split(r"\s#", line)[0].strip().rstrip(",;").strip(QUOTES)
    sign = "!" if text.startswith("!") else ""
    text = text.removeprefix("!").strip().strip(QUOTES)
    # At the beginning, a backslash escapes a character such as `#`.
    if not text.startswith("\\"):
        text = text.replace("\\", "/").replace("//", "/")
    path = Path(os.path.expanduser(text) if text.startswith("~/") else text)
    real = Path(os.path.realpath(path.parent), path.name) if path.is_absolute() else path
    if directory in real.parents:
        text = f"/{real.relative_to(directory).as_posix()}"
    elif text.startswith("./"):
        text = text[1:]
    if re.search(r"[\[{}]", text) and os.path.exists(directory / text.lstrip("/")):
        text = quoted(text)
    return sign + text
