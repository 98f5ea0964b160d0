"""Runs commands and Python functions on a flockwork cluster.

    import flockrun

    with flockrun.up() as client, flockrun.Executor(client) as executor:
        print(list(executor.map(pow, range(10), range(10))))
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from .inside import load_checkpoint, progress, save_checkpoint

if TYPE_CHECKING:
    from .client import AsyncClient, AsyncJob, Client, CompletedJob, Job, login, logout
    from .errors import ClusterUnreachable, FlockworkError, JobFailed, VersionMismatch
    from .executor import Executor, RemoteFunction, job
    from .program import up
    from .types import Attempt, Node, SpecArgs, State, StoredFile

__all__ = [
    "AsyncClient", "AsyncJob", "Attempt", "Client", "ClusterUnreachable", "CompletedJob", "Executor", "FlockworkError",
    "Job", "JobFailed", "Node", "RemoteFunction", "SpecArgs", "State", "StoredFile", "VersionMismatch", "job",
    "load_checkpoint", "login", "logout", "progress", "save_checkpoint", "up",
]  # fmt: skip


def __getattr__(name: str) -> object:
    """Imports the other modules when they are used first. So jobs, which use only `inside`, start sooner."""
    if name in __all__:
        for module in ["errors", "executor", "client", "program", "types"]:
            members = vars(importlib.import_module(f".{module}", __name__))
            if name in members:
                return members[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
