"""Lets a worker stay after its job, and take further jobs from its node.

`src/executor/drivers/workers/channel.rs` describes the messages. A worker stays only if its job has left nothing
running.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
import threading
import time

PR_SET_CHILD_SUBREAPER = 36
MAX_DESCRIPTORS = 253
LENGTH = struct.Struct("<I")


class Channel:
    """The socket to the node."""

    def __init__(self, descriptor: int) -> None:
        import ctypes

        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)
        self._socket.settimeout(None)
        self._libc = ctypes.CDLL(None)
        # Daemons of a call then become children of this process, so that it notices them.
        if self._libc.prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))) != 0:
            raise OSError("this process cannot become a subreaper")
        self._streams = sys.stdout, sys.stderr
        self._outputs = _identities([1, 2])

    @staticmethod
    def open() -> Channel | None:
        """Returns `None` if the node offers no socket, or if this process cannot use it."""
        descriptor = os.environ.pop("FLOCKWORK_WORKER_FD", None)
        # A script around this process would keep the outputs of the first job open.
        if sys.platform != "linux" or descriptor is None or os.getpid() != os.getpgrp():
            return None
        try:
            return Channel(int(descriptor))
        except (ImportError, OSError):
            return None

    def end_job(self, code: int) -> bool:
        """Ends the job without an exit. Returns false if the process must exit instead."""
        try:
            if self._has_leftovers():
                return False
            for stream in {sys.stdout, sys.stderr, *self._streams}:
                stream.flush()
            self._libc.fflush(None)
            sys.stdout, sys.stderr = self._streams
            self._socket.sendall(bytes([code]))
            null = os.open(os.devnull, os.O_RDWR)
        except Exception:
            return False  # a call has closed or replaced a file
        _use_as_standard_streams([null] * 3)
        return True

    def _has_leftovers(self) -> bool:
        """Whether a call has left a process, a thread that is no daemon, or a further descriptor of an output."""
        if sys.platform == "linux":
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                return True
        if sum(not thread.daemon for thread in threading.enumerate()) > 1:
            return True
        others = [number for number in map(int, os.listdir("/proc/self/fd")) if number > 2]
        return not self._outputs.isdisjoint(_identities(others))

    def next_job(self) -> list[int] | None:
        """Waits for a job, and takes its variables and streams. Returns its inputs, or `None` for an exit."""
        if sys.platform != "linux":
            return None
        try:
            message, files, flags, _ = socket.recv_fds(self._socket, LENGTH.size, MAX_DESCRIPTORS)
            if len(message) < LENGTH.size or flags & socket.MSG_CTRUNC:
                return None
            variables = self._socket.recv(LENGTH.unpack(message)[0], socket.MSG_WAITALL)
        except OSError:
            return None
        for variable in variables.split(b"\0")[:-1]:
            name, _, value = variable.partition(b"=")
            os.environb[name] = value
        _use_as_standard_streams(files[:3])
        self._outputs = _identities([1, 2])
        for file in files[3:]:
            os.set_inheritable(file, False)
        return files[3:]

    def accept_job(self) -> bool:
        """Returns false if the node has given the job to another process."""
        try:
            self._socket.sendall(b"\0")
        except OSError:
            return False
        return True


def _use_as_standard_streams(files: list[int]) -> None:
    for number, file in enumerate(files):
        os.dup2(file, number)
    for file in set(files) - {0, 1, 2}:
        os.close(file)


def _identities(files: list[int]) -> set[tuple[int, int]]:
    identities = set()
    for file in files:
        with contextlib.suppress(OSError):
            found = os.fstat(file)
            identities.add((found.st_dev, found.st_ino))
    return identities


class LoadedModules:
    """Notices that the file of an imported module has changed, for example after an edit or `pip install`."""

    def __init__(self, own_directory: str) -> None:
        # The files of a project are new for each worker, and another version gets another worker.
        self._ignored = os.path.join(own_directory, "")
        self._names: set[str] = set()
        self._versions: dict[str, tuple[int, ...] | None] = {}
        self._noted_at = time.time_ns()

    def begin_job(self) -> None:
        self._noted_at = time.time_ns()

    def end_job(self) -> None:
        """Notes the modules that the job has imported."""
        if len(sys.modules) == len(self._names):
            return
        modules = sys.modules.copy()
        for name in modules.keys() - self._names:
            # `getattr` would load lazy modules.
            with contextlib.suppress(AttributeError, KeyError, OSError, TypeError):
                path = object.__getattribute__(modules[name], "__dict__")["__file__"]
                if not path.startswith(self._ignored):
                    version = _version(path)
                    # A file that was written during the job may be newer than its module.
                    self._versions.setdefault(path, version if version[0] < self._noted_at else None)
        self._names = set(modules)

    def have_changed(self) -> bool:
        try:
            return any(_version(path) != version for path, version in self._versions.items())
        except OSError:
            return True


def _version(path: str) -> tuple[int, ...]:
    found = os.stat(path)
    return found.st_mtime_ns, found.st_size, found.st_ino
