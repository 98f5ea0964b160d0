"""Finds the calls whose outcome is wrong, because their node lacks the directory of the caller.

The worker reports the paths that calls have looked for (`Watcher`). The executor fails a call if one of them exists on
its own machine (`first_missed`). So no list of files travels, and a cached result is judged by today's files.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, Literal

from . import current_dir
from .local_modules import is_local

# A path as the caller would write it, a path below an entry of `sys.path`, or the words of a command.
Lookup = tuple[Literal["path", "module", "command"], tuple[str, ...]]

# A worker with more lookups takes no further job, because each job reports them all.
MAX_LOOKUPS = 1_000
# The audit events whose first argument is a path.
LISTING_EVENTS = {"os.listdir", "os.scandir"}
PATH_EVENTS = {*LISTING_EVENTS, "open", "os.chdir", "os.remove", "os.rename", "shutil.rmtree", "sqlite3.connect"}
EVENTS = {*PATH_EVENTS, "os.system", "subprocess.Popen"}
SHELLS = {("sh", "-c"), ("/bin/sh", "-c")}
# These search for code or programs, or give the same result without the file.
HARMLESS_MODULES = ("importlib._bootstrap", "importlib.metadata", "importlib_metadata", "pkg_resources", "zipimport")
HARMLESS_FUNCTIONS = {"posixpath.realpath", "pathlib.resolve", "os.makedirs", "shutil.which", "inspect.getmodule"}
HARMLESS_FUNCTIONS |= {"inspect.getsourcefile", "linecache.checkcache", "linecache.updatecache"}
# Their paths are relative to a descriptor, which the audit event of `os.open` leaves out.
HARMLESS_FUNCTIONS |= {"shutil._rmtree_safe_fd", "shutil._rmtree_safe_fd_step"}
# Libraries probe these to learn about the machine on which they run.
SYSTEM = tuple(f"/{name}/" for name in "bin dev etc lib lib64 opt proc run sbin snap sys usr var/lib var/run".split())


class Watcher:
    """Collects the lookups of this process. They count for all later calls too, which may use a remembered answer."""

    def __init__(self, own_directory: str, modules_file: str, directory_of_caller: str, has_inputs: bool) -> None:
        self._own, self._modules = own_directory, modules_file
        self._callers = (f"{directory_of_caller}/",) if directory_of_caller.strip("/") else ()
        self._software = tuple(os.path.join(path, "") for path in [sys.prefix, sys.base_prefix])
        self._has_inputs = has_inputs
        self._stat = os.stat
        self._known: set[Lookup] = set()
        self.lookups: list[Lookup] = []
        self.is_active = False

        def hook(event: str, arguments: tuple[Any, ...]) -> None:  # a method would be three times as slow
            if event in EVENTS:
                self._note(event, arguments)

        sys.addaudithook(hook)
        for name in ["stat", "lstat", "access"]:  # these have no audit event
            _wrap(name, self._note)

    def _note(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self.is_active:
            with contextlib.suppress(OSError, TypeError, ValueError):  # a descriptor, or a fault that the call will see
                lookups = [lookup for lookup in self._lookups_of(event, arguments) if lookup not in self._known]
                if lookups and not _is_harmless(sys._getframe()):
                    self._known.update(lookups)
                    self.lookups += lookups

    def _lookups_of(self, event: str, arguments: tuple[Any, ...]) -> Iterator[Lookup]:
        if event in ("os.system", "subprocess.Popen"):
            words, cwd = (["sh", "-c", arguments[0]], None) if event == "os.system" else arguments[1:3]
            if not self._has_inputs and os.path.abspath(cwd or ".") == self._own:
                yield "command", tuple(map(os.fsdecode, words))
            return
        path = os.fsdecode("." if arguments[0] is None else arguments[0])
        whole = os.path.join(os.getcwd(), path)
        if whole == self._modules or whole.startswith(f"{self._modules}/"):
            yield "module", (whole[len(self._modules) + 1 :],)
            return
        is_own = f"{os.path.normpath(whole)}/".startswith(f"{self._own}/")
        is_written = event == "open" and arguments[2] & (os.O_WRONLY | os.O_TRUNC)
        if is_written:
            if is_own:
                return  # `written_files` finds it
            whole = os.path.dirname(whole)
        if f"{whole}/".startswith(f"{self._own}/"):
            name = os.path.relpath(whole, self._own)
            is_listed = event in LISTING_EVENTS and name == "." and not self._has_inputs
            if is_listed or not is_own or not self._exists(whole):
                yield "path", (name,)
                if os.path.isabs(path) and name != ".":  # as in `Path(__file__).parent.parent / "data"`
                    yield "module", (f"../{name}",)
        elif not whole.startswith(self._software):
            # The node may have another directory at the path of the caller's.
            if f"{whole}/".startswith(self._callers) or not (f"{whole}/".startswith(SYSTEM) or self._exists(whole)):
                yield "path", (whole,)

    def _exists(self, path: str) -> bool:
        try:
            self._stat(path)
        except OSError:
            return False
        return True


def _wrap(name: str, note: Callable[[str, tuple[Any, ...]], None]) -> None:
    original = getattr(os, name)

    @functools.wraps(original)
    def wrapper(path: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None:
            note(name, (path,))
        return original(path, *args, **kwargs)

    for owner in [os, sys.modules[original.__module__]]:  # pickles name the second one
        setattr(owner, name, wrapper)
    for functions in [os.supports_dir_fd, os.supports_effective_ids, os.supports_fd, os.supports_follow_symlinks]:
        if original in functions:
            functions.add(wrapper)
    # Python 3.10 and 3.13 have copied the function at an import.
    for module, holder in [("pathlib", "_NormalAccessor"), ("glob", "_StringGlobber")]:
        if getattr(copier := getattr(sys.modules.get(module), holder, None), name, None) is original:
            setattr(copier, name, staticmethod(wrapper))


def _is_harmless(frame: FrameType | None) -> bool:
    """The code of a module counts as that of a call, although an import runs it."""
    while frame is not None and frame.f_code.co_name != "<module>":
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(HARMLESS_MODULES) or f"{module}.{frame.f_code.co_name}" in HARMLESS_FUNCTIONS:
            return True
        frame = frame.f_back
    return False


def first_missed(lookups: Iterable[tuple[int, Lookup]], directory: str) -> tuple[int, str] | None:
    """Returns the first of these calls that has looked for a file of the user, and that file."""
    roots = [root for root in map(os.path.abspath, sys.path) if os.path.isdir(root) and is_local(root + os.sep)]
    # Libraries look for their settings and caches in the hidden files of the home directory.
    software = os.path.join(os.path.expanduser("~"), "."), sys.prefix + os.sep, sys.base_prefix + os.sep
    for call, (kind, words) in lookups:
        if kind == "command":
            script = words[2].split("|")[0].split() if words[:2] in SHELLS and words[2:] else []  # as in `ls | wc`
            if word := current_dir.path_in_command(words) or current_dir.path_in_command(script):
                return call, word
            continue
        for base in roots if kind == "module" else [directory]:
            path = os.path.normpath(os.path.join(base, words[0]))
            is_software = any(path.startswith(place) and not base.startswith(place) for place in software)
            if not is_software and os.path.exists(path):
                return call, path
    return None
