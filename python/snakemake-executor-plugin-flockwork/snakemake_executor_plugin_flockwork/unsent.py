"""Finds local files that a job names but does not get. Each word that is an existing path counts."""

import contextlib
import glob
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from .plan import Plan, has_flag
from .sources import Sources, absolute

WORD = re.compile(r"""[^\s\0'"`‘’=:,;|&<>()]+""")
QUOTED = re.compile(r"""(?<=['"‘])[^\n'"’]+(?=['"’])""")
MKDIR = re.compile(r"\bmkdir\s[^\n;&|]*")
LOG_TAIL_BYTES = 8 << 10
# The limit for the results of earlier steps that a rule gets because it names their directory.
MAX_SCANNED_BYTES = 1 << 30
# A rule with wildcards mostly names a directory to write there, and each of its many jobs gets a copy.
MAX_SCANNED_BYTES_WITH_WILDCARDS = 32 << 20


class UnsentFiles:
    def __init__(self, plan: Plan, sources: Sources) -> None:
        self._sources = sources
        self._logs = plan.logs
        self._on_node = plan.inputs | sources.undeclared | set(plan.products)

    def sendable_named_by(self, job: Any) -> set[Path]:
        """Returns the single files that a rule names and may get. Without one, `test -f FILE` would just skip it."""
        files = (absolute(word) for word, _ in self._files_by_word(job) if os.path.isfile(word))
        return self._sources.sendable.intersection(files)

    def earlier_results_named_by(self, job: Any) -> Iterator[Path]:
        """Returns the files of earlier steps that a rule such as MultiQC would find by a scan, the smallest first."""
        named = {absolute(name) for word, _ in self._files_by_word(job) for name in _names_for(word)}
        if not named:
            return
        earlier = _lasting_products_before(job)
        in_both = (os.path.relpath(path) for path in _within(earlier, named) | _within(named, earlier))
        files = (absolute(file) for name in in_both for file in self._files_at(name))
        sizes = {path: path.stat().st_size for path in files if path.is_file()}
        room = MAX_SCANNED_BYTES_WITH_WILDCARDS if job.wildcards_dict else MAX_SCANNED_BYTES
        for path in sorted(sizes, key=sizes.__getitem__):
            if (room := room - sizes[path]) >= 0:
                yield path

    def named_by_rule(self, job: Any) -> list[str]:
        """Describes the files, directories and patterns in `shell:` and `params:` that do not travel whole."""
        found = []
        for word, files in self._files_by_word(job):
            if file := next(files, None):
                found.append(word if file == word else f"{word} (such as {os.path.normpath(file)})")
        return found

    def paths_named_by(self, job: Any) -> Iterator[Path]:
        """Returns the unsent files in the directories and patterns that a rule names. A scan would not miss them."""
        return (absolute(file) for word, files in self._files_by_word(job) for file in files if file != word)

    def _files_by_word(self, job: Any) -> Iterator[tuple[str, Iterator[str]]]:
        for word in {word for text in _texts_of([job.shellcmd, job.params]) for word in _words_of(text)}:
            if self._is_unsent(word):
                yield word, (file for name in _names_for(word) for file in self._files_at(name))

    def named_by_failure(self, output: str) -> list[str]:
        """Searches the output of the job, and the ends of its `log:` files."""
        text = "\n".join([output, *map(_tail_of, self._logs)])
        words = {word.rstrip(".") for word in WORD.findall(text) + QUOTED.findall(text)}
        return [word for word in words if self._is_unsent(word) and os.path.isfile(word)]

    def _is_unsent(self, name: str) -> bool:
        path = absolute(name)
        could_travel = "\0" not in name and ".snakemake" not in path.parts and bool(self._sources.travelling([name]))
        return could_travel and self._on_node.isdisjoint([path, *path.parents])

    def _files_at(self, name: str) -> Iterator[str]:
        if not self._is_unsent(name):
            return
        if os.path.isfile(name):
            yield name
        for parent, directories, files in os.walk(name):
            directories[:] = [entry for entry in directories if self._is_missed(parent, entry)]
            yield from (os.path.join(parent, entry) for entry in files if self._is_missed(parent, entry))

    def _is_missed(self, parent: str, entry: str) -> bool:
        return not entry.startswith((".", "__pycache__")) and absolute(Path(parent, entry)) not in self._on_node


def _within(paths: set[Path], others: set[Path]) -> set[Path]:
    return {path for path in paths if not others.isdisjoint([path, *path.parents])}


def _names_for(word: str) -> Iterable[str]:
    # A lone `*` is more often a multiplication, and `.*` a regular expression.
    is_pattern = re.search(r"\w", word) and not os.path.exists(word)
    return glob.iglob(word) if is_pattern else [word]


def _lasting_products_before(job: Any) -> set[Path]:
    """Returns the outputs and logs that exist at the start of a job in each local run too."""
    earlier: set[Any] = set()
    unvisited = [job]
    while unvisited:
        new = set(job.dag.job_dependencies(unvisited.pop())) - earlier
        earlier |= new
        unvisited += new
    products = (file for step in earlier for file in step.products())
    return {absolute(file) for file in products if not has_flag(file, "temp", "pipe", "service")}


def _texts_of(values: Iterable[object]) -> Iterator[str]:
    for value in values:
        if isinstance(value, str | Path):
            yield str(value)
        elif isinstance(value, Mapping):
            yield from _texts_of(value.values())
        elif isinstance(value, list | tuple | set):
            yield from _texts_of(value)


def _words_of(text: str) -> Iterator[str]:
    text = MKDIR.sub("", text)
    if os.path.exists(text):
        yield text
        return
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    with contextlib.suppress(ValueError):  # an open quote
        yield from (argument.rpartition("=")[2] for argument in lexer)
    # An argument can be code or prose. Within it, only a word that looks like a path counts.
    yield from (word for word in WORD.findall(text) if re.search(r"\w/|\.\w", word))


def _tail_of(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
            return file.read().decode(errors="replace")
    except OSError:
        return ""
