"""Waits for the ends of many jobs, with one request for the states of all."""

import asyncio
import random
import time

from ._flockrun.client import AsyncClient
from ._flockrun.errors import ClusterUnreachable, FlockworkError

# The pause between two requests is a tenth of the time since a job began or ended, within these seconds.
MIN_PAUSE = 0.25
MAX_PAUSE = 5
# How often a waiting job is read whole, in seconds. Only that response warns if no node can run it.
WARNING_INTERVAL = 10


class Watcher:
    def __init__(self, client: AsyncClient, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self._ends: dict[str, asyncio.Future[str]] = {}
        self._task: asyncio.Task[None] | None = None
        self._changed_at = self._warned_at = time.monotonic()

    async def wait(self, job_id: str) -> str:
        """Returns the state in which the job has ended."""
        self._ends[job_id] = asyncio.get_running_loop().create_future()
        self._changed_at = time.monotonic()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch())
        return await self._ends[job_id]

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        while self._ends:
            await asyncio.sleep(min(max((time.monotonic() - self._changed_at) / 10, MIN_PAUSE), MAX_PAUSE))
            try:
                await self._check()
            except ClusterUnreachable as error:
                self._client._notices.handle_outage(error)
            except Exception as error:
                while self._ends:
                    self._ends.popitem()[1].set_exception(error)

    async def _check(self) -> None:
        watched = list(self._ends)
        states = await self._recent_states()
        for job_id in watched:
            try:
                # The list lacks a job that has ended while this machine was asleep.
                state = states.get(job_id) or (await self._client.job(job_id)).state
            except FlockworkError as error:
                if error.status != 404:
                    raise
                self._ends.pop(job_id).set_exception(error)
                continue
            if state not in ("pending", "running"):
                self._ends.pop(job_id).set_result(state)
                self._changed_at = time.monotonic()
        pending = [job_id for job_id in watched if states.get(job_id) == "pending"]
        if pending and time.monotonic() > self._warned_at + WARNING_INTERVAL:
            self._warned_at = time.monotonic()
            route = f"/v1/jobs/{random.choice(pending)}/wait"
            self._client._notices.handle_job(await self._client._read("GET", route, params={"timeout": 0}))

    async def _recent_states(self) -> dict[str, str]:
        params = {"name": f"{self._prefix}*", "since": 3 * MAX_PAUSE, "fields": "row", "limit": 10_000}
        states: dict[str, str] = {}
        while True:
            page = await self._client._read("GET", "/v1/jobs", params=params)
            states.update((job["id"], job["state"]) for job in page["jobs"])
            if not page.get("next_cursor"):
                return states
            params["cursor"] = page["next_cursor"]
