"""Lists the ways in which sound machines are busy or slow."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Load:
    hosts: int = 4
    # The part of one CPU that a node and its jobs have together.
    cpu_share: float | None = None
    # Each node runs a job with so many busy threads.
    threads: int = 0
    # The shortest and the longest time of a sync.
    sync_seconds: tuple[float, float] | None = None
    # The links have this speed, and tasks with large outputs fill them.
    link_mbit: int | None = None
    # So many jobs come in one submit.
    burst: int = 0
    # An aim runs only if it is named.
    is_aim: bool = False


LOADS = {
    "quiet": Load(cpu_share=0.25),
    "jobs-with-16-threads": Load(cpu_share=0.25, threads=16),
    "jobs-with-64-threads": Load(cpu_share=0.25, threads=64),
    "hard-disks": Load(sync_seconds=(0.02, 0.06)),
    "busy-disks": Load(sync_seconds=(0.1, 3)),
    "very-busy-disks": Load(sync_seconds=(1, 9)),
    "outputs-fill-the-links": Load(link_mbit=20),
    "burst-on-small-machines": Load(hosts=12, cpu_share=0.05, burst=3_000),
    "starved-machines": Load(hosts=20, cpu_share=0.015, burst=1_000, is_aim=True),
}
