"""Reports from a running job to its node. Outside of a job, these functions do nothing, so that functions work in both.

This module imports no other package, because each job imports it at its start.
"""

from __future__ import annotations

import json
import os
import pickle
from typing import Any, TypeVar

T = TypeVar("T")

# The number of the current call in a job that makes several. Each call has a checkpoint of its own.
current_call = 0


def progress(fraction: float, message: str = "") -> None:
    """Reports which part of the work is done, from 0 to 1. `flockwork ps` and the web console show it."""
    _report("progress", json.dumps({"fraction": fraction, "message": message}).encode())


def save_checkpoint(value: object) -> None:
    """Saves a value on several nodes. If the job must start again, `load_checkpoint` returns it."""
    try:
        content = pickle.dumps((current_call, value))
    except (pickle.PicklingError, AttributeError):  # a class or a function that no module has
        import cloudpickle

        content = cloudpickle.dumps((current_call, value))
    _report("checkpoint", content)


def load_checkpoint(default: T) -> T:
    """Returns the value that this call saved in an earlier attempt, else `default`."""
    path = os.environ.get("FLOCKWORK_CHECKPOINT_FILE", "")
    if not os.path.exists(path):
        return default
    with open(path, "rb") as file:
        call, value = pickle.load(file)
    return value if call == current_call else default


def _report(kind: str, content: bytes) -> None:
    url = os.environ.get("FLOCKWORK_POD_URL")
    if not url:
        return
    import urllib.error
    import urllib.request

    headers = {"Authorization": f"Bearer {os.environ['FLOCKWORK_POD_TOKEN']}"}
    # The address is on this machine, so no proxy is used.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        opener.open(urllib.request.Request(f"{url}?kind={kind}", content, headers), timeout=120).close()
    except urllib.error.HTTPError as error:
        answer: Any = json.loads(error.read())
        raise RuntimeError(f"the node refused the {kind}: {answer['error']['message']}") from None
