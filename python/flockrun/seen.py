"""Remembers how far the jobs in earlier answers had come, and writes the header that keeps later answers as new."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

# The name of the header, and the `field` in the error of a node that knows less than the client.
SEEN_HEADER = "Flockwork-Seen"
# Beyond this number, the job that no answer or request has named for the longest time is dropped.
MAX_REMEMBERED_JOBS = 100_000

_STAGES = "stored", "ended", "succeeded"
_STAGE_OF_STATE = {"failed": "ended", "cancelled": "ended", "succeeded": "succeeded"}


class Seen:
    def __init__(self) -> None:
        self._stages: OrderedDict[str, str] = OrderedDict()

    def handle_answer(self, path: str, answer: Any) -> None:
        if not path.startswith("/v1/jobs") or not isinstance(answer, dict):
            return
        for job in answer.get("jobs", [answer]):
            if "id" not in job or "state" not in job:
                continue
            stage = _STAGE_OF_STATE.get(job["state"], "stored")
            known = self._stages.pop(job["id"], stage)
            # The key of an expired job gives its id to a new job.
            is_new = job.get("existed") is False
            self._stages[job["id"]] = stage if is_new else max(stage, known, key=_STAGES.index)
            if len(self._stages) > MAX_REMEMBERED_JOBS:
                self._stages.popitem(last=False)

    def header_for(self, path: str, body: Any) -> dict[str, str]:
        """A request about the task `ID.7` names its array."""
        in_body = body.get("jobs") if isinstance(body, dict) else None
        name = in_body[0] if in_body else path.removeprefix("/v1/jobs/").partition("/")[0]
        job = name.partition(".")[0]
        if job not in self._stages:
            return {}
        self._stages.move_to_end(job)
        return {SEEN_HEADER: f"{self._stages[job]}={job}"}
