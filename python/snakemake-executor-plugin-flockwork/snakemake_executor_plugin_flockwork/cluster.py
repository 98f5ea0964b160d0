"""Takes each planned job through upload, submit, wait and fetch, in the event loop of flockrun's background thread."""

import asyncio
import contextlib
import json
import uuid
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from . import runner
from ._flockrun.background import in_thread
from ._flockrun.client import AsyncClient, AsyncJob
from ._flockrun.errors import FlockworkError
from ._flockrun.project import File
from ._flockrun.types import StoredFile
from .environment import Environment
from .plan import Plan
from .sources import Sources
from .transfers import Bundle, Transfers, upload_period
from .watcher import Watcher

# How many jobs upload at once, and how many download.
MAX_TRANSFERS = 8
MAX_NAME_BYTES = 256
MAX_CANCELLED_JOBS = 10_000
ERROR_TAIL_BYTES = 8 << 10
CANCEL_SECONDS = 20


@dataclass
class Outcome:
    job_id: str | None = None
    errors: list[str] = field(default_factory=list)
    # Describes the undeclared files that are not at their own paths.
    misplaced: list[str] = field(default_factory=list)


class Cluster:
    """The jobs of one call of Snakemake. Their names begin with `prefix`."""

    def __init__(self, client: AsyncClient, sources: Sources, command: list[str], environment: Environment) -> None:
        self.prefix = f"smk-{uuid.uuid4().hex[:8]}-"
        self.sources = sources
        self._client = client
        self._command = command
        self._environment = environment
        self._transfers = Transfers(client)
        self._watcher = Watcher(client, self.prefix)
        self._uploads = asyncio.Semaphore(MAX_TRANSFERS)
        self._downloads = asyncio.Semaphore(MAX_TRANSFERS)
        self._common_lock = asyncio.Lock()
        self._common: dict[int, dict[str, StoredFile]] = {}
        # The local versions of these files.
        self._common_versions: dict[str, File] = {}
        self._runs: set[asyncio.Task[Any]] = set()
        # The submits of the jobs that have not ended.
        self._submits: set[asyncio.Task[AsyncJob]] = set()
        # The jobs with a `log:` that has not arrived, by their ids.
        self.awaited_logs: dict[str, Plan] = {}

    async def run(self, plan: Plan) -> Outcome:
        self._client._outlast_outages()
        outcome = Outcome()
        task = asyncio.create_task(self._run(plan, outcome))
        self._runs.add(task)
        try:
            plan.create_markers()
            await task
        except (FlockworkError, OSError) as error:
            outcome.errors.append(str(error))
        finally:
            plan.remove_markers()
            self._runs.remove(task)
        if outcome.job_id:
            self.awaited_logs.pop(outcome.job_id, None)
        return outcome

    async def close(self) -> None:
        """Ends the transfers, and cancels the unfinished jobs. Raises `TimeoutError` if no node answers."""
        for task in self._runs:
            task.cancel()
        self._watcher.close()
        async with asyncio.timeout(CANCEL_SECONDS):
            ended = await asyncio.gather(*self._runs, *self._submits, return_exceptions=True)
            ids = [job.id for job in ended if isinstance(job, AsyncJob)]
            for at in range(0, len(ids), MAX_CANCELLED_JOBS):
                body = {"jobs": ids[at : at + MAX_CANCELLED_JOBS], "reason": "Snakemake has stopped"}
                if (await self._client._request("POST", "/v1/jobs/cancel", json=body)).status != 200:
                    raise FlockworkError("the node has cancelled only some jobs")

    async def fetch_logs(self) -> None:
        """Fetches the logs of the jobs that `close` has cancelled. The missing ones stay in `awaited_logs`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_SECONDS):
                await asyncio.gather(*(self._fetch_logs_of(*awaited) for awaited in self.awaited_logs.items()))

    async def _fetch_logs_of(self, job_id: str, plan: Plan) -> None:
        with contextlib.suppress(FlockworkError, OSError):
            async with self._downloads:
                job = await (await self._client.job(job_id)).wait()
                if not job.attempts or await self._transfers.receive_logs(job, plan.products, plan.logs):
                    del self.awaited_logs[job_id]

    async def _run(self, plan: Plan, outcome: Outcome) -> None:
        spec = plan.spec.copy()
        spec["name"] = (self.prefix + plan.name).encode()[:MAX_NAME_BYTES].decode(errors="ignore")
        spec["files_out"] = [runner.OUTPUTS]
        async with self._uploads:
            spec.update(await self._environment.fields(has_gpus=bool(spec.get("gpus"))))
            common = await self._common_files()
            inputs = await in_thread(Bundle, plan.inputs)
            sent = self._common_versions | inputs.files
            spec["files_in"] = common | await self._own_files(plan, inputs)
            submit = asyncio.create_task(self._client.submit(self._command, **spec))
            self._submits.add(submit)
            # After Ctrl-C, `close` needs the id.
            job = await asyncio.shield(submit)
        outcome.job_id = job.id
        if plan.logs:
            self.awaited_logs[job.id] = plan
        state = await self._watcher.wait(job.id)
        self._submits.remove(submit)
        async with self._downloads:
            if state != "succeeded":
                outcome.errors.append(await self._failure_of(job.id))
            if state == "succeeded" or await job.files():
                outcome.misplaced = await self._transfers.receive(job, plan.products, sent)

    async def _common_files(self) -> dict[str, StoredFile]:
        async with self._common_lock:
            period = upload_period()
            if period not in self._common:
                sizes = await in_thread(_sizes_of, self.sources.placeholders)
                files = {runner.COMMON_PLACEHOLDERS: await self._client.store(json.dumps(sizes).encode())}
                for name in "start.sh", "runner.py":
                    files[f"plugin/{name}"] = await self._client.store(Path(__file__).with_name(name))
                bundle = await in_thread(Bundle, self.sources.undeclared)
                if bundle.files:
                    files[f"{runner.ROOT}/"] = await self._transfers.send(bundle)
                self._common[period] = files
                self._common_versions = bundle.files
            return self._common[period]

    async def _own_files(self, plan: Plan, bundle: Bundle) -> dict[str, StoredFile]:
        manifest = plan.manifest.copy()
        manifest["placeholders"] = await in_thread(_sizes_of, plan.placeholders) | dict.fromkeys(bundle.directories)
        files = {runner.MANIFEST: await self._client.store(json.dumps(manifest).encode())}
        if bundle.files:
            files[f"{runner.INPUTS}/"] = await self._transfers.send(bundle)
        return files

    async def _failure_of(self, job_id: str) -> str:
        job = await self._client.job(job_id)
        if not job.attempts:
            return f"job {job_id[:12]} {job.state}: {job.reason}"
        attempt = job._counted
        params = {"attempt": attempt["number"], "last_bytes": ERROR_TAIL_BYTES}
        try:
            response = await self._client._request("GET", f"/v1/jobs/{job_id}/logs", params=params)
            output = response.content.decode(errors="replace")
        except FlockworkError as error:
            output = str(error)
        lines = [f"job {job_id[:12]} {job.state} on {attempt['node_name']}: {job.reason}", *output.splitlines()]
        return "\n  | ".join(lines)


def _sizes_of(paths: Iterable[Path]) -> runner.Placeholders:
    sizes: runner.Placeholders = {}
    for path in sorted(paths):
        with contextlib.suppress(OSError):
            sizes[str(path)] = None if path.is_dir() else path.stat().st_size
    return sizes
