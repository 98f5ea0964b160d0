"""Records the files that the code of a Snakefile reads or lists, because each node runs that code again."""

import os
import sys
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

# The rule and the wildcards for which an input function has run, or `None` for the parsing.
Scope = tuple[str, frozenset[tuple[str, str]]] | None


class Access(NamedTuple):
    path: Path
    was_relative: bool
    is_listing: bool


def scope_of(rule: str, wildcards: Mapping[str, object] | None) -> Scope:
    return rule, frozenset((name, str(value)) for name, value in (wildcards or {}).items())


class Recorder:
    """An audit hook of Python. It misses the reads of subprocesses and C libraries."""

    def __init__(self) -> None:
        self._accesses: defaultdict[tuple[int, Scope], set[Access]] = defaultdict(set)
        # The Python code into which Snakemake has translated each Snakefile.
        self.snakefiles: set[bytes] = set()

    def start(self) -> None:
        # Python calls a hook for each `id()`, and a plain function costs less than a method.
        def hook(event: str, args: tuple[Any, ...]) -> None:
            if event in {"open", "os.scandir", "os.listdir"} and not isinstance(args[0], int):
                self._record(args[0] or ".", is_listing=event != "open")
            elif event == "compile" and (caller := sys._getframe().f_back):
                if caller.f_code.co_name == "include" and "checkpoints" in caller.f_globals:
                    self.snakefiles.add(args[0])

        sys.addaudithook(hook)

    def accesses(self, workflow: object, scope: Scope) -> list[Access]:
        return list(self._accesses.get((id(workflow), scope), ()))

    def readers(self, workflow: object, path: Path) -> set[Scope]:
        """Returns the scopes that have read the file, or something within the directory."""
        return {
            scope
            for (owner, scope), accesses in list(self._accesses.items())
            if owner == id(workflow) and any(access.path.is_relative_to(path) for access in list(accesses))
        }

    def _record(self, name: str | bytes, is_listing: bool) -> None:
        frame: FrameType | None = sys._getframe()
        workflow = None
        scope = None
        while frame is not None:
            function = frame.f_code.co_name
            # These are the body of a local rule, and the search for a module.
            if function.startswith("__rule_") or function == "_fill_cache":
                return
            if "checkpoints" in frame.f_globals and "workflow" in frame.f_globals:
                workflow = frame.f_globals["workflow"]
            elif function == "apply_input_function" and frame.f_globals.get("__name__") == "snakemake.rules":
                scope = scope_of(frame.f_locals["self"].name, frame.f_locals["wildcards"])
            frame = frame.f_back
        if workflow is not None:
            path = Path(os.path.abspath(os.fsdecode(name)))
            self._accesses[id(workflow), scope].add(Access(path, not os.path.isabs(name), is_listing))


RECORDER = Recorder()
