"""Measures how far the clock of a node is ahead, so that a time of the node can be compared with that of a local file.

The clock of a laptop can be minutes behind after a suspend. `src/client/http/node_clock.rs` measures in the same way.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from email.utils import parsedate_to_datetime

# The header `Date` of the latest answer, and the local time at which it came.
_latest: tuple[bytes, float] | None = None


def handle_answer(headers: Iterable[tuple[bytes, bytes]]) -> None:
    global _latest
    for name, value in headers:
        if name == b"date":
            _latest = value, time.time()


def to_local(seconds: float) -> float:
    """Returns the earliest time of this machine that a time of a node can mean. Both count from 1970."""
    if _latest is None:
        return seconds
    date, local = _latest
    lead = parsedate_to_datetime(date.decode()).timestamp() - local
    # The header has no fractions, so the node may be a second further.
    return seconds - lead - 1 if lead > 0 else seconds
