"""Measures for how long all requests of a client have failed, so that a program can end without its cluster."""

from __future__ import annotations

import math
import time


class Outage:
    """Becomes overdue when requests have failed for `limit` seconds, without an answer between them."""

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._began_at = math.inf
        self._overdue_at = -math.inf

    def handle_failure(self) -> None:
        now = time.monotonic()
        self._began_at = min(self._began_at, now)
        if now - self._began_at >= self._limit:
            self._overdue_at = now

    def handle_answer(self) -> None:
        self._began_at = math.inf
        self._overdue_at = -math.inf

    def is_overdue(self, since: float) -> bool:
        """Only a failure after `since` proves it, because the network may be back, and busy with a long transfer."""
        return self._overdue_at >= since
