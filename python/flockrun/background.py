"""Runs coroutines in a background thread, for the parts of this package that work without asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, TypeVar

T = TypeVar("T")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


def event_loop() -> asyncio.AbstractEventLoop:
    """Returns the event loop of the background thread, which all clients of the process share."""
    global _loop
    with _lock:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="flockrun", daemon=True).start()
        return _loop


def _forget_loop() -> None:
    global _lock, _loop
    _lock, _loop = threading.Lock(), None


# A child process has no copy of the thread.
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_forget_loop)


async def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Calls a function that blocks. During the exit of Python no thread can start, so the loop then waits for it."""
    try:
        result = asyncio.get_running_loop().run_in_executor(None, function, *args)
    except RuntimeError:
        return function(*args)
    return await result


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine in the background, and returns its result."""
    loop = event_loop()
    if asyncio._get_running_loop() is loop:
        coroutine.close()
        raise RuntimeError("a callback of a future cannot wait for the cluster: start a thread for this")
    future = asyncio.run_coroutine_threadsafe(coroutine, loop)
    try:
        while sys.platform == "win32" and not future.done():
            concurrent.futures.wait([future], 0.1)  # Ctrl-C does not end a wait on Windows
        return future.result()
    except BaseException:
        future.cancel()  # after Ctrl-C
        raise


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    """Returns the items of an asynchronous iterator."""

    async def next_item() -> T | None:
        return await anext(items, None)

    while (item := run(next_item())) is not None:
        yield item
