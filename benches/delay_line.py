"""Joins two bridges with a delay. It does the work of netem, which the kernels of many virtual machines lack."""

import fcntl
import multiprocessing
import os
import select
import struct
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from networks import ip

# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
MAX_FRAME_BYTES = 2048


def open_tap(bridge: str) -> int:
    name = f"tap-{bridge}"
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    ip(f"link set {name} master {bridge} up")
    return tap


def forward(taps: list[int], delay_seconds: float) -> None:
    # The time of its arrival, the target and the bytes of each frame.
    travelling: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0, travelling[0][0] - time.monotonic()) if travelling else None
        for source in select.select(taps, [], [], timeout)[0]:
            target = taps[1 - taps.index(source)]
            with suppress(BlockingIOError):
                while frame := os.read(source, MAX_FRAME_BYTES):
                    travelling.append((time.monotonic() + delay_seconds, target, frame))
        while travelling and travelling[0][0] <= time.monotonic():
            _, target, frame = travelling.popleft()
            os.write(target, frame)


@contextmanager
def delay_line(host: int, round_trip_ms: int) -> Iterator[None]:
    """Moves a host of hosts.py away from the others."""
    ip("link add bridge1 up type bridge")
    ip(f"link set v{host} master bridge1")
    taps = [open_tap("bridge0"), open_tap("bridge1")]
    line = multiprocessing.get_context("fork").Process(target=forward, args=(taps, round_trip_ms / 2000))
    line.start()
    try:
        # Busy nodes must not lengthen the line.
        os.setpriority(os.PRIO_PROCESS, line.pid, -15)
        yield
    finally:
        line.kill()
        line.join()
        for tap in taps:
            os.close(tap)
        ip("link delete bridge1")
