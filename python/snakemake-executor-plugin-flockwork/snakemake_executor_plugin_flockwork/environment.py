"""Asks the program flockwork to send the environment of Snakemake, which each node then builds."""

import asyncio
import os
import sys
from typing import Any

from ._flockrun.client import AsyncClient
from ._flockrun.program import installed_program, json_of
from ._flockrun.types import SpecArgs
from .transfers import upload_period

# Why no environment travels, by the program's `reason`. A user who has set `node_software` needs no warning.
OBSTACLES = {
    "no_program": "the program flockwork is not installed here",
    "no_environment": "Snakemake is not in a virtual environment or one of conda",
}


class Environment:
    def __init__(self, client: AsyncClient, logger: Any) -> None:
        self._client = client
        self._logger = logger
        self._lock = asyncio.Lock()
        self._fields: dict[tuple[int, bool], SpecArgs] = {}
        self._logged = {""}

    async def fields(self, has_gpus: bool) -> SpecArgs:
        """Returns what a spec needs for the environment. With GPUs, the program refuses a PyTorch without CUDA."""
        async with self._lock:
            key = upload_period(), has_gpus
            if key not in self._fields:
                self._fields[key] = await self._send(has_gpus)
            return self._fields[key]

    async def _send(self, has_gpus: bool) -> SpecArgs:
        answer: dict[str, Any] = {"software": None, "reason": "no_program"}
        if installed_program():
            options = ["--python", sys.executable, "--no-project", *(["--gpus"] if has_gpus else [])]
            done = await self._client._run_program(None, "client-software", *options)
            answer = json_of(done)
            self._log_once(done.stderr.strip())
        if answer["software"]:
            return {"software": answer["software"], "secrets": answer["secrets"], "submitter_env": _head_of_path()}
        if obstacle := OBSTACLES.get(answer["reason"]):
            self._log_once(f"flockwork: {obstacle}, so the rules use the Python packages of the nodes")
        return {}

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            self._logger.info(text)


def _head_of_path() -> dict[str, str]:
    """Returns PATH up to the environment, which so keeps its position. The node appends its own PATH."""
    directories = os.get_exec_path()
    own = os.path.dirname(sys.executable)
    if own not in directories:
        return {}
    return {"PATH": os.pathsep.join(directories[: directories.index(own) + 1])}
