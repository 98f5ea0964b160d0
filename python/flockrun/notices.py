"""Tells the user why a program waits: the warnings of the nodes about jobs, and a lost network.

These go to the logger `flockrun`, which writes to standard error by default. A filter could turn `warnings.warn` into
an exception, and so end the wait for a job that continues.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from .errors import ClusterUnreachable

_log = logging.getLogger("flockrun")


class Notices:
    """Shows each warning and each outage once for all jobs of a client."""

    def __init__(self) -> None:
        self._shown: set[str] = set()
        self._is_offline = False

    def handle_job(self, job: Mapping[str, Any]) -> None:
        if (warning := job.get("warning")) and warning not in self._shown:
            self._shown.add(warning)
            id = job["id"][:12]
            text = "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in warning)
            _log.warning("flockrun: warning: job %s: %s (more: `flockwork explain %s`)", id, text, id)

    def handle_outage(self, error: ClusterUnreachable) -> None:
        if not self._is_offline:
            self._is_offline = True
            cause = str(error).partition("\n")[0]
            _log.warning("flockrun: warning: %s; the futures wait until a node answers again", cause)

    def handle_giving_up(self) -> None:
        _log.warning(
            "flockrun: warning: no node has answered for a minute, so the executor stops waiting and cancels its "
            "unsent calls; its jobs may still run (see `flockwork ps`)"
        )

    def handle_answer(self) -> None:
        if self._is_offline:
            self._is_offline = False
            _log.warning("flockrun: a node answers again")
