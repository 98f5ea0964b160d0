"""Gives each host a small memory of its own, with cgroups of version 1 or 2."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hosts import wait_until

ROOT = Path("/sys/fs/cgroup")


def parent_group() -> Path:
    """In version 1 this is our own group, whose limit then covers the hosts too. Version 2 allows no such nesting."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        if "memory" in controllers.split(","):
            own = ROOT / "memory" / group.lstrip("/")
            # A container sees its own group at the top.
            return own if own.is_dir() else ROOT / "memory"
    return ROOT


def set_limit(group: Path, limit_bytes: int) -> None:
    """Also forbids swapping, so that the kernel kills a process at the limit."""
    if (group / "memory.max").exists():
        (group / "memory.max").write_text(str(limit_bytes))
        if (group / "memory.swap.max").exists():
            (group / "memory.swap.max").write_text("0")
    else:
        (group / "memory.limit_in_bytes").write_text(str(limit_bytes))
        (group / "memory.swappiness").write_text("0")


@contextmanager
def new_group(limit_bytes: int) -> Iterator[Path]:
    """The caller must kill the processes of the group."""
    group = Path(tempfile.mkdtemp(prefix="flockwork-memory-", dir=parent_group()))

    def remove() -> bool:
        with suppress(OSError):
            group.rmdir()
        return not group.exists()

    try:
        # A node reads its limits.
        group.chmod(0o755)
        set_limit(group, limit_bytes)
        yield group
    finally:
        wait_until(f"{group} is empty", remove)


def obstacle() -> str | None:
    """Says why this machine allows no limits."""
    if not (parent_group() / "cgroup.procs").exists():
        return f"{parent_group()} is no cgroup"
    try:
        with new_group(1 << 30):
            return None
    except OSError as error:
        return f"cgroups cannot limit the memory here: {error}"
