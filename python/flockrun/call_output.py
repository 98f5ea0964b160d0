"""`CallOutput` copies what the calls of one job print to the standard output and error of this program."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import sys
from typing import TYPE_CHECKING

from .errors import FlockworkError
from .progress_bar import erase_bar
from .worker import LOG_ONLY

if TYPE_CHECKING:
    from .client import AsyncJob

# Each follower holds a connection. The output of further jobs appears when a follower has ended, or with their results.
MAX_FOLLOWERS = 64
# How long the results of an ended job wait for a node that sends no further output, in seconds.
SILENCE_TIMEOUT = 10

_log = logging.getLogger("flockrun")
_copies: set[asyncio.Task[None]] = set()


class CallOutput:
    def __init__(self, job: AsyncJob, context: contextvars.Context) -> None:
        """`context` is that of the submit. A notebook finds the cell of the output by it."""
        self._job = job
        self._context = context
        self._copy: asyncio.Task[None] | None = None
        self._parts = 0

    def follow(self) -> None:
        if self._copy is None and len(_copies) < MAX_FOLLOWERS:
            self._copy = asyncio.create_task(self._copy_lines(follow=True))
            _copies.add(self._copy)
            self._copy.add_done_callback(_copies.discard)

    async def finish(self) -> None:
        """Prints the rest after the end of the job. A silent job costs no request."""
        attempts = self._job._answer.get("attempts", [])
        if any(attempt.get("stdout_bytes") or attempt.get("stderr_bytes") for attempt in attempts):
            self._copy = self._copy or asyncio.create_task(self._copy_lines(follow=False))
            seen = None
            while not self._copy.done() and seen != self._parts:
                seen = self._parts
                await asyncio.wait([self._copy], timeout=SILENCE_TIMEOUT)
            if not self._copy.done():
                _log.warning("flockrun: warning: some output of job %s has not arrived", self._job.id[:12])

    def close(self) -> None:
        if self._copy is not None:
            self._copy.cancel()

    async def _copy_lines(self, follow: bool) -> None:
        """Writes whole lines, so that those of different jobs do not mix."""
        partial = {"stdout": "", "stderr": ""}
        try:
            async for stream, text in self._job._client._output(self._job.id, follow):
                self._parts += 1
                *lines, partial[stream] = (partial[stream] + text).split("\n")
                shown = (line.partition(LOG_ONLY)[0] if LOG_ONLY in line else f"{line}\n" for line in lines)
                self._context.run(write, stream, "".join(shown))
        except FlockworkError as error:
            _log.warning("flockrun: warning: %s", str(error).partition("\n")[0])
        for name, rest in partial.items():
            self._context.run(write, name, rest)


def write(stream: str, text: str) -> None:
    """No call fails because the stream is closed, or lacks a character."""
    file = getattr(sys, stream)
    if text and file is not None:
        with contextlib.suppress(OSError, ValueError):
            erase_bar()
            encoding = getattr(file, "encoding", None) or "utf-8"
            file.write(text.encode(encoding, "replace").decode(encoding))
            file.flush()
