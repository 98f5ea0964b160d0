"""Gives the inputs of jobs a short lease, so that `flockwork rm` or a refused submit deletes them soon.

The end of a lease deletes nothing by itself. But from then on, the removal of any job with equal bytes may free the
file. So a `Leased` file knows how to store itself again, and a submit that misses it does so.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar, cast

from .errors import FlockworkError
from .types import StoredFile

if TYPE_CHECKING:
    from .client import AsyncClient

T = TypeVar("T")
Store = Callable[["AsyncClient"], Awaitable[StoredFile]]

# In seconds, as in `src/workspace/input_files/leases.rs`.
SHORT_LEASE = 25
RENEWAL_TIMEOUT = 600
RELEASE_TIMEOUT = 2
# `store` keeps bytes up to this size in memory for a second upload. More bytes get the lease of a day instead.
MAX_KEPT_BYTES = 1 << 20

_HEADER = {"Flockwork-Lease": str(SHORT_LEASE)}
_has_short_lease = ContextVar("has_short_lease", default=False)


class Leased(dict[str, Any]):
    """A `StoredFile` with a short lease."""

    store_again: Store

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def lease_header() -> dict[str, str]:
    return _HEADER if _has_short_lease.get() else {}


async def store_leased(client: AsyncClient, store: Store) -> StoredFile:
    await client._connect(None)
    begun_at, token = time.time(), _has_short_lease.set(True)
    try:
        stored = await store(client)
    finally:
        _has_short_lease.reset(token)
    is_whole = time.time() < begun_at + SHORT_LEASE / 2 or await _renew(client, stored["id"])
    # With the lease of a day, the second upload cannot lose a part.
    leased = Leased(stored if is_whole else await store(client))
    leased.store_again = store
    return cast(StoredFile, leased)


async def _renew(client: AsyncClient, id: str) -> bool:
    """Returns whether the cluster has all parts of the file."""
    try:
        await client._request("POST", f"/v1/files/{id}/lease", headers=_HEADER, timeout=RENEWAL_TIMEOUT)
    except FlockworkError as error:
        if error.status == 404:
            return False
        raise
    return True


async def submit_with(client: AsyncClient, inputs: Iterable[object], submit: Callable[[], Awaitable[T]]) -> T:
    """Submits a job. Stores its inputs again if they were freed, and releases them if the job is refused."""
    leased = [file for file in inputs if isinstance(file, Leased)]
    try:
        try:
            return await submit()
        except FlockworkError as error:
            if error._cause != "no_stored_file" or not leased:
                raise
        for file in [file for file in leased if not await _renew(client, file["id"])]:
            # A local file may have changed or gone. If the cluster lacks its old content, the submit says so.
            with contextlib.suppress(FlockworkError):
                if (stored := await store_leased(client, file.store_again))["id"] != file["id"]:
                    await _release(client, [stored["id"]])
        return await submit()
    except FlockworkError as error:
        if error.status is not None:
            await _release(client, [file["id"] for file in leased])
        raise


async def _release(client: AsyncClient, ids: Iterable[str]) -> None:
    """Asks the nodes to delete the files unless a job names them. A file that this misses expires after a day."""
    requests = [client._request("DELETE", f"/v1/files/{id}/lease") for id in ids]
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.gather(*requests, return_exceptions=True), RELEASE_TIMEOUT)
