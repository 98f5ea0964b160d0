"""Tests what a client tells the nodes about earlier answers.

`tests/stress/broken_requests` tests it with a node that lags.
"""

import pytest

from flockrun import seen
from flockrun.seen import SEEN_HEADER, Seen


def test_stage_falls_only_when_a_key_creates_a_new_job() -> None:
    memory = Seen()
    for state in ["succeeded", "running"]:
        memory.handle_answer("/v1/jobs/ab/wait", {"id": "ab", "state": state})
    assert memory.header_for("/v1/jobs/ab.7/files", None) == {SEEN_HEADER: "succeeded=ab"}
    memory.handle_answer("/v1/jobs", {"id": "ab", "state": "pending", "existed": False})
    assert memory.header_for("/v1/jobs/retry", {"jobs": ["ab"]}) == {SEEN_HEADER: "stored=ab"}


def test_full_memory_drops_the_job_that_is_not_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seen, "MAX_REMEMBERED_JOBS", 2)
    memory = Seen()
    for job in "abc":
        memory.handle_answer("/v1/jobs", {"jobs": [{"id": job, "state": "failed"}]})
        memory.header_for("/v1/jobs/a", None)
    assert [job for job in "abc" if memory.header_for(f"/v1/jobs/{job}", None)] == ["a", "c"]
