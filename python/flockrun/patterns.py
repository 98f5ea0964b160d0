"""Matches paths with the patterns of `.gitignore`, in the way in which the program `flockwork` does.

That program also reads `{a,b}` as a choice, which Git and the Python libraries for these files do not. A difference
could send a secret that `--project` leaves out. `tests/test_project.py` compares both on random patterns.
"""

from __future__ import annotations

import re
import string
from typing import NamedTuple

_NAMED_SETS = {
    "alnum": string.ascii_letters + string.digits,
    "alpha": string.ascii_letters,
    "blank": " \t",
    "cntrl": "".join(map(chr, [*range(32), 127])),
    "digit": string.digits,
    "graph": "".join(map(chr, range(33, 127))),
    "lower": string.ascii_lowercase,
    "print": "".join(map(chr, range(32, 127))),
    "punct": string.punctuation,
    "space": string.whitespace,
    "upper": string.ascii_uppercase,
    "xdigit": string.hexdigits,
}
# The expressions for `**` at the beginning, in the middle and at the end of a pattern.
_ANY_START, _ANY_MIDDLE, _ANY_END = "(?:.*/)?", "/(?:.*/)?", "/.*"


class Rule(NamedTuple):
    """A line of a file such as `.gitignore`."""

    expression: re.Pattern[str]
    ignores: bool
    is_for_directories: bool


def parse_rule(line: str) -> Rule | None:
    """Returns `None` for a line without a pattern. Raises `ValueError` if the pattern is invalid."""
    if line.startswith("#"):
        return None
    trimmed = line.rstrip(" ")
    is_escaped = (len(trimmed) - len(trimmed.rstrip("\\"))) % 2 == 1
    line = line[: len(trimmed) + is_escaped]
    ignores = not line.startswith("!")
    line = line.removeprefix("!")
    is_anchored = line.startswith("/")
    line = line.removeprefix("/")
    if not line:
        return None
    is_for_directories = line.endswith("/")
    if is_for_directories:
        line = line[:-1].removesuffix("\\")
    if not is_anchored and "/" not in line and line != "**":
        line = f"**/{line}"
    # `dir/**` names what is in the directory, and not the directory itself.
    return Rule(compile_pattern(f"{line}/*" if line.endswith("/**") else line), ignores, is_for_directories)


def last_match(rules: list[Rule], path: str, is_dir: bool) -> bool | None:
    """Whether the last matching rule ignores the path. `None` if no rule matches."""
    text = as_bytes(path)
    applicable = (rule for rule in reversed(rules) if is_dir or not rule.is_for_directories)
    return next((rule.ignores for rule in applicable if rule.expression.fullmatch(text)), None)


def quoted(name: str) -> str:
    """Returns a pattern that matches only this name."""
    return re.sub(r"[\\*?\[\]{},]", r"\\\g<0>", name)


def as_bytes(text: str) -> str:
    """Returns one character for each byte of UTF-8, because `?` stands for one byte."""
    return text if text.isascii() else text.encode(errors="surrogatepass").decode("latin-1")


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Returns an expression for paths that `as_bytes` has converted. Raises `ValueError` if the pattern is invalid."""
    # For each open brace, its choices so far. The outermost level has one.
    levels: list[list[list[str]]] = [[[]]]
    at, has_sets = 0, True
    while at < len(pattern):
        character, parts, in_braces = pattern[at], levels[-1][-1], len(levels) > 1
        at += 1
        if character == "*" and pattern[at : at + 1] == "*":
            at = _add_stars(parts, pattern, at + 1, in_braces)
        elif character in "*?":
            parts.append("[^/]*" if character == "*" else "[^/]")
        elif character == "[" and has_sets and (found := _read_set(pattern, at)):
            parts.append(found[0])
            at = found[1]
        elif character == "{":
            levels.append([[]])
        elif character == "," and in_braces:
            levels[-1].append([])
        elif character == "}":
            if not in_braces:
                raise ValueError("`}` has no `{`")
            choices = "|".join(filter(None, map("".join, levels.pop())))
            levels[-1][-1].append(choices and f"(?:{choices})")
        elif character == "\\":
            if at == len(pattern):
                raise ValueError("it ends with `\\`")
            parts.append(re.escape(as_bytes(pattern[at])))
            at += 1
        else:
            has_sets = has_sets and character != "["
            parts.append(re.escape(as_bytes(character)))
    if len(levels) > 1:
        raise ValueError("`{` has no `}`")
    parts = levels[0][0]
    return re.compile(".*" if parts == [_ANY_START] else "".join(parts), re.DOTALL)


def _add_stars(parts: list[str], pattern: str, after: int, in_braces: bool) -> int:
    """Adds the `**` that ends before `after`, and returns where the pattern continues."""
    before, following = pattern[after - 3 : after - 2], pattern[after : after + 1]
    is_last = not following or in_braces and following in ",}"
    if not parts and following in ("", "/"):
        parts.append(_ANY_START)
    elif parts and (before == "/" or in_braces and before in ",{") and (is_last or following == "/"):
        if parts[-1] not in (_ANY_START, _ANY_END):
            parts[-1] = _ANY_END if is_last else _ANY_MIDDLE
    else:
        parts.append("[^/]*")
        return after
    return after + (following == "/")


def _read_set(pattern: str, at: int) -> tuple[str, int] | None:
    """Reads what follows a `[`. Returns an expression and the place after the `]`, or `None` if there is no `]`."""
    is_negated = pattern[at : at + 1] in ("!", "^")
    at += is_negated
    ranges: list[tuple[str, str]] = []
    in_range = False
    while at < len(pattern):
        character = pattern[at]
        named = None if in_range else re.match(r"\[:([a-z]{0,8}):\]", pattern[at:])
        at += len(named[0]) if named else 1
        if named:
            ranges += [(member, member) for member in _NAMED_SETS.get(named[1], "[")]
        elif character == "]" and ranges:
            ranges += [("-", "-")] if in_range else []
            members = "".join("-".join(re.escape(as_bytes(end)) for end in dict.fromkeys(ends)) for ends in ranges)
            return f"(?!/)[{'^' if is_negated else ''}{members}]", at
        elif in_range:
            if character < ranges[-1][0]:
                raise ValueError(f"the range {ranges[-1][0]}-{character} runs backwards")
            ranges[-1], in_range = (ranges[-1][0], character), False
        elif character == "-" and ranges:
            in_range = True
        else:
            ranges.append((character, character))
    return None
