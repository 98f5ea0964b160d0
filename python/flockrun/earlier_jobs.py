"""`EarlierJobs` lets `cache` and `key` find the jobs that another version of this package has submitted.

A spec has parts that the user did not choose: the worker, its start script, and default variables. If an earlier job
has the same calls and inputs, the new spec takes these parts from it. The node still decides whether the two are equal.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from .errors import FlockworkError
from .types import SpecArgs

if TYPE_CHECKING:
    from .client import AsyncClient, AsyncJob

RUNTIME_FILE = ".flockrun.zip"
# The search for cached results reads so many pages of the newest jobs with one name.
MAX_PAGES = 20
JOBS_PER_PAGE = 1_000
MAX_REQUESTS = 16
# The key decides so many digits of an id, of which a queue replaces the first ones. See `ObjectId::from_key`.
KEY_DIGITS = 20
QUEUE_DIGITS = 4

Spec = Mapping[str, Any]


class EarlierJobs:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        # The names in `env` that this package has added.
        self.default_variables = {"FLOCKWORK_KEEP_WARM", "FLOCKRUN_EXECUTOR"}
        self._searches: dict[str, asyncio.Task[dict[bytes, Spec]]] = {}

    async def submit(self, command: list[str], spec: SpecArgs, cached: Spec | None) -> AsyncJob:
        """Submits a job, with the parts of `cached` or of the job that has its key."""
        try:
            if cached is not None:
                with contextlib.suppress(FlockworkError):  # the files of that job may be gone
                    return await self._submit_with_parts_of(cached, command, spec)
            return await self._client.submit(command, **spec)
        except FlockworkError as error:
            if error.status == 409 and spec.get("key"):
                earlier = await self._spec_of(_id_prefix_of_key(spec))
                if earlier is not None and self._digest(spec) == self._digest(earlier):
                    return await self._submit_with_parts_of(earlier, command, spec)
            raise

    async def cached(self, spec: SpecArgs) -> Spec | None:
        """Returns the parts of an equal cached job. The first call for a name searches the cluster."""
        # Without a project, the modules of an earlier job are unknown.
        if not spec.get("cache") or RUNTIME_FILE not in spec.get("files_in", {}):
            return None
        if spec["name"] not in self._searches:
            self._searches[spec["name"]] = asyncio.create_task(self._search(spec))
        return (await asyncio.shield(self._searches[spec["name"]])).get(self._digest(spec))

    async def _search(self, spec: SpecArgs) -> dict[bytes, Spec]:
        """Returns the parts of the cached jobs of other versions, by their digests."""
        ids = await self._candidates(spec)
        found: dict[bytes, Spec] = {}
        # The list of jobs lacks their standard input.
        for at in range(0, len(ids), MAX_REQUESTS):
            for earlier in await asyncio.gather(*map(self._spec_of, ids[at : at + MAX_REQUESTS])):
                if earlier is not None:
                    parts = {name: earlier[name] for name in ["env", "files_in"] if name in earlier}
                    found.setdefault(self._digest(earlier), parts)
        return found

    async def _candidates(self, spec: SpecArgs) -> list[str]:
        """Lists the user's cached jobs with this name and project, but another worker. Each result appears once."""
        own = _file_ids(spec)
        ids: dict[str, str] = {}
        params = {"name": spec["name"] or "*", "state": "succeeded", "mine": "true", "limit": JOBS_PER_PAGE}
        with contextlib.suppress(FlockworkError):  # as on the nodes, a job without an answer runs
            for _ in range(MAX_PAGES):
                page = await self._client._read("GET", "/v1/jobs", params=params)
                for job in page["jobs"]:
                    files = _file_ids(job["spec"])
                    has_other_worker = files.get(RUNTIME_FILE) not in (None, own[RUNTIME_FILE])
                    if job["spec"].get("cache") and files.get("./") == own.get("./") and has_other_worker:
                        ids.setdefault(job.get("reused_from", job["id"]), job["id"])
                if not page["next_cursor"]:
                    break
                params["cursor"] = page["next_cursor"]
        return list(ids.values())

    async def _spec_of(self, id: str) -> Spec | None:
        try:
            spec: Spec = (await self._client.job(id))._answer["spec"]
        except FlockworkError:
            return None  # the job may have expired
        return spec

    def _digest(self, spec: Spec) -> bytes:
        """Hashes the calls, and the files and variables of the user."""
        stdin = spec.get("stdin")
        if isinstance(stdin, bytes):
            stdin = {"base64": base64.b64encode(stdin).decode()}
        # The order of the paths and their spelling are left to the node.
        files = sorted(id if path != RUNTIME_FILE else path for path, id in _file_ids(spec).items())
        env = {name: value for name, value in spec.get("env", {}).items() if name not in self.default_variables}
        return hashlib.sha256(json.dumps([stdin, files, env], sort_keys=True).encode()).digest()

    async def _submit_with_parts_of(self, earlier: Spec, command: list[str], spec: SpecArgs) -> AsyncJob:
        spec = spec.copy()
        spec["env"] = earlier.get("env", {})
        if RUNTIME_FILE in spec.get("files_in", {}):
            spec["files_in"] = {**spec["files_in"], RUNTIME_FILE: earlier["files_in"][RUNTIME_FILE]}
        if _has_default_python({"command": command, **spec}) and _has_default_python(earlier):
            command = earlier["command"][:-2] + command[-2:]  # the version of Python still counts
        return await self._client.submit(command, **spec)


def _has_default_python(spec: Spec) -> bool:
    return "software" in spec or spec.get("command", [])[:2] == ["sh", "-c"]


def _id_prefix_of_key(spec: Spec) -> str:
    """Returns how the id of any job begins that has the key and the queue of this spec."""
    from blake3 import blake3  # workers import this module too, and may lack the library

    digits = blake3(spec["key"].encode()).hexdigest()[:KEY_DIGITS]
    if queue := spec.get("queue"):
        return blake3(queue["name"].encode()).hexdigest()[:QUEUE_DIGITS] + digits[QUEUE_DIGITS:]
    return digits


def _file_ids(spec: Spec) -> dict[str, str]:
    return {path: file["id"] for path, file in spec.get("files_in", {}).items()}
