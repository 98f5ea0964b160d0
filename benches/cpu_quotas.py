"""Gives each host a share of one CPU, with cgroups of version 1 or 2."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hosts import wait_until

ROOT = Path("/sys/fs/cgroup")
# The kernel refuses a smaller quota.
MIN_QUOTA_US = 1_000
# With a short period, a host is slow instead of paused.
MIN_PERIOD_US = 10_000


def set_quota(group: Path, share: float) -> None:
    period = max(MIN_PERIOD_US, round(MIN_QUOTA_US / share))
    quota = max(MIN_QUOTA_US, round(period * share))
    if (group / "cpu.max").exists():
        (group / "cpu.max").write_text(f"{quota} {period}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(period))
        (group / "cpu.cfs_quota_us").write_text(str(quota))


def exhausted_seconds(group: Path) -> float:
    """Returns the total length of the periods in which the group has used up its quota."""
    counters = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    period_file = group / "cpu.max" if (group / "cpu.max").exists() else group / "cpu.cfs_period_us"
    return int(counters["nr_throttled"]) * int(period_file.read_text().split()[-1]) / 1e6


@contextmanager
def new_group() -> Iterator[Path]:
    """The caller must kill the processes of the group."""
    parent = ROOT if (ROOT / "cgroup.controllers").exists() else ROOT / "cpu"
    group = Path(tempfile.mkdtemp(prefix="flockwork-load-", dir=parent))

    def remove() -> bool:
        with suppress(OSError):
            group.rmdir()
        return not group.exists()

    try:
        # A node reads its limits.
        group.chmod(0o755)
        yield group
    finally:
        wait_until(f"{group} is empty", remove)


def obstacle() -> str | None:
    """Says why this machine allows no quotas."""
    try:
        with new_group() as group:
            if not any((group / file).exists() for file in ("cpu.max", "cpu.cfs_quota_us")):
                return f"the cgroups in {group.parent} lack the controller `cpu`"
            set_quota(group, 0.25)
    except OSError as error:
        return f"cgroups cannot limit the CPU here: {error}"
    return None
