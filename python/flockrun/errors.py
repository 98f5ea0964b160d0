"""The exceptions of this package."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import JobInfo


class FlockworkError(Exception):
    """A node refused a request, or the program `flockwork` failed. The text says why, and what to do."""

    # The HTTP status with which a node has refused the request.
    status: int | None = None
    # The fields `cause` and `field` of that answer.
    _cause: str | None = None
    _field: str | None = None


class ClusterUnreachable(FlockworkError, ConnectionError):
    """No node answers."""


class JobFailed(FlockworkError):
    """A job failed, was cancelled, or has an incomplete result. The text ends with its last line on standard error."""

    def __init__(self, job: JobInfo, stderr: str = "") -> None:
        last_line = stderr.strip().rpartition("\n")[2]
        outcome = "has an incomplete result" if job.incomplete else job.state
        super().__init__(f"job {job.id[:12]} {outcome}: {job.reason}" + (f"\n{last_line}" if last_line else ""))
        self.job = job
        self.reason = job.reason
        self.stderr = stderr


class VersionMismatch(FlockworkError):
    """The node has another version of Python, or too old a version of this package, to read the function."""
