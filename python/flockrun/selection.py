"""`Selection` holds `since` and `user` of a list of jobs, and applies them for nodes up to 0.5.0, which refuse them."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from .errors import FlockworkError

Period = str | float | timedelta

NO_TOKEN = ("(no token)", "-")
SECONDS_OF_UNITS = {"": 1, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400, "day": 86400, "days": 86400}


class Selection:
    def __init__(self, since: Period | None, user: str | None) -> None:
        given = {"since": since.total_seconds() if isinstance(since, timedelta) else since, "user": user}
        self.params = {name: str(value) for name, value in given.items() if value is not None}
        for name, value in self.params.items():
            if not value:
                raise ValueError(f"{name} must not be empty; None selects all jobs")
        self._now = time.time()

    def is_unknown_to_node(self, error: FlockworkError) -> bool:
        return any(f"parameter `{name}` does not exist" in str(error) for name in self.params)

    def accepts(self, job: Mapping[str, Any]) -> bool:
        """The rule of `src/views/selection.rs`."""
        names = (user,) if (user := job["spec"].get("submitted_by")) else NO_TOKEN
        if self.params.get("user") not in (None, *names):
            return False
        if "since" not in self.params or job["state"] in ("pending", "running"):
            return True
        end = datetime.fromisoformat((job.get("ended_at") or job["submitted_at"]).replace("Z", "+00:00"))
        return end.timestamp() >= self._now - _seconds_in(self.params["since"])


def _seconds_in(text: str) -> float:
    parts = re.fullmatch(r"(\d+(?:\.\d+)?) ?([a-z]*)", text)
    if parts is None or parts[2] not in SECONDS_OF_UNITS:
        raise FlockworkError(f'since={text!r}: for a node before 0.6.0, give "12h", "3days", seconds or a timedelta')
    return float(parts[1]) * SECONDS_OF_UNITS[parts[2]]
