"""Types of the values that a node takes and returns, as /openapi.json describes them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, TypedDict

State = Literal["pending", "running", "succeeded", "failed", "cancelled"]
Stream = Literal["stdout", "stderr"]

Duration = str | float
"""Text such as `"1m30s"`, or a number of seconds."""


class SpecArgs(TypedDict, total=False):
    """The fields of a spec. `docs/reference/commands.md` explains them: they are the options of `flockwork submit`."""

    name: str
    env: Mapping[str, str]
    cwd: str
    user: str
    umask: str
    limits: Mapping[str, int]
    stdin: str | bytes
    nodes: int
    launcher: bool
    cpus: float
    memory: str | int
    slots: int
    gpus: float
    gpu_memory: str | int
    resources: Mapping[str, int]
    require: Mapping[str, str]
    timeout: Duration
    heartbeat_timeout: Duration
    queue_timeout: Duration
    total_timeout: Duration
    restart: bool
    retries: int
    backoff: Mapping[str, Duration]
    no_retry_on: Sequence[int]
    lost_limit: int
    lost_after: Duration
    key: str
    delay: Duration
    ttl: Duration
    priority: int
    hold: bool
    preemptible: bool
    stop_grace: Duration
    terminal: bool
    on_failure: str
    on_end: str
    durability: Literal["one", "majority", "all"]
    on_partition: Literal["run", "pause"]
    driver: Literal["process", "container", "handler"]
    image: str
    pull: Literal["missing", "always", "never"]
    handler: str
    payload: Any
    after: Sequence[str]
    api: Literal["read", "submit"]
    array: Mapping[str, Any]
    cache: bool
    cwd_optional: bool
    data: Sequence[str]
    files_in: Mapping[str, Mapping[str, Any]]
    files_from: Mapping[str, str]
    sync: bool
    checkpoint: str
    files_out: Sequence[str]
    halt: str
    keep_output: str
    parallel: int
    queue: Mapping[str, Any]
    schedule: Mapping[str, Any]
    secrets: Sequence[str]
    serve: Sequence[Mapping[str, Any]]
    software: Mapping[str, Any]
    submitter_env: Mapping[str, str]


def check_keywords(function: str, given: Iterable[str], known: Collection[str]) -> None:
    """Refuses the other names in `**spec`, as Python does for a function without it."""
    for name in given:
        if name not in known:
            import difflib

            guess = "".join(f". Did you mean {close!r}?" for close in difflib.get_close_matches(name, known, 1))
            raise TypeError(f"{function}() got an unexpected keyword argument {name!r}{guess}")


class RetryArgs(TypedDict, total=False):
    """What a retry changes. `project` and `files_in` take stored files."""

    resume: bool
    cpus: float
    memory: str | int
    gpus: float
    timeout: str | float
    total_timeout: str | float
    project: Mapping[str, Any]
    files_in: Mapping[str, Mapping[str, Any]]


class Attempt(TypedDict):
    """One execution of a job."""

    number: int
    node: str
    node_name: str
    phase: Literal["claimed", "running", "lost", "returned", "failed", "stopped", "succeeded"]
    counts: bool
    claimed_at: str
    started_at: str | None
    ended_at: str | None
    exit_code: int | None
    signal: int | None
    timed_out: bool
    reason: str


class StoredFile(TypedDict):
    """A file or directory in the cluster, as a value of `files_in`."""

    id: str
    size: int


class Slots(TypedDict):
    """How many jobs a node can run at once."""

    total: int
    used: int
    free: int


class Node(TypedDict):
    """A member of the cluster."""

    id: str
    name: str
    state: Literal["alive", "suspect", "down", "left", "draining"]
    addresses: Mapping[str, str]
    slots: Slots
    labels: Mapping[str, str]
    version: str
