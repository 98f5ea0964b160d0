"""Shows the progress of calls in a notebook or on a terminal."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any

BAR_WIDTH = 20
ERASE_LINE = "\r\x1b[K"

# Whether the last line of the terminal is an unfinished bar.
_is_shown = threading.Event()


def in_notebook() -> bool:
    """Whether this is a kernel of Jupyter. It has then imported `IPython`."""
    ipython: Any = sys.modules.get("IPython")
    shell = ipython and ipython.get_ipython()
    return shell is not None and "IPKernelApp" in shell.config


def erase_bar() -> None:
    """Frees the line for other output. The bar returns with its next change."""
    if _is_shown.is_set():
        _is_shown.clear()
        print(ERASE_LINE, end="", file=sys.stderr, flush=True)


class ProgressBar:
    """A bar that changes once a second while calls end."""

    def __init__(self, futures: Iterable[Future[Any]]) -> None:
        futures = list(futures)
        self._total, self._ended, self._failed = len(futures), 0, 0
        self._shown_at = time.monotonic()
        self._lock = threading.Lock()  # the callback runs in this thread for calls that have already ended
        self._is_complete = threading.Event()
        self._display: Any = None
        if in_notebook():
            self._display = sys.modules["IPython.display"].display(self, display_id=True)
        else:
            self._draw()
        if not futures:
            self._is_complete.set()
        for future in futures:
            future.add_done_callback(self._count)

    def _count(self, future: Future[Any]) -> None:
        with self._lock:
            self._ended += 1
            self._failed += future.cancelled() or future.exception() is not None
            is_complete = self._ended == self._total
        try:
            if is_complete or time.monotonic() > self._shown_at + 1:
                self._shown_at = time.monotonic()
                self._draw()
        finally:
            if is_complete:
                self._is_complete.set()

    def _draw(self) -> None:
        if self._display is not None:
            self._display.update(self)
        elif self._total and sys.stderr is not None and sys.stderr.isatty():
            bar = "#" * (BAR_WIDTH * self._ended // self._total)
            is_last = self._ended == self._total
            print(f"{ERASE_LINE}[{bar:{BAR_WIDTH}}] {self}", end="\n" * is_last, file=sys.stderr, flush=True)
            (_is_shown.clear if is_last else _is_shown.set)()

    def wait(self) -> None:
        """Waits until the bar shows the end of all calls, which is shortly after the last call has ended."""
        self._is_complete.wait()

    def __repr__(self) -> str:
        failed = f", {self._failed} failed" if self._failed else ""
        return f"{self._ended} of {self._total} calls have ended{failed}"

    def _repr_html_(self) -> str:
        return f'<progress value="{self._ended}" max="{self._total}"></progress> {self}'
