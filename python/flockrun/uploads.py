"""Stores files in the cluster, and sends only those pieces that the cluster lacks.

1. All files are read once, for the ids of their pieces.
2. A node says which of these pieces are missing.
3. Each missing piece is sent once, and the pieces of a large file are joined.

A file is sent as a whole if it changes meanwhile.
A warning names each file that has changed during the read whose bytes are stored.
"""

from __future__ import annotations

import asyncio
import sys
import time
import warnings
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from blake3 import blake3

from .background import in_thread
from .errors import FlockworkError
from .transport import Content
from .types import StoredFile

T = TypeVar("T")
Source = memoryview | Path

PIECE_BYTES = 4 << 20
MAX_FILE_BYTES = 64 << 30
# The limits of one question about pieces. The node reads all of them.
MAX_ASKED_PIECES = 10_000
MAX_ASKED_BYTES = 64 << 20
# How many pieces are sent at once, and how many of them may be large. Small ones mostly wait for the disks of nodes.
MAX_UPLOADS = 32
MAX_LARGE_UPLOADS = 8
LARGE_BYTES = 256 << 10
# How long a node may be silent, in seconds. All uploads share one line, which may be slow.
TIMEOUT = 120


class Piece(NamedTuple):
    """A part of a file. Its id is a hash of its content."""

    id: str
    size: int


class Uploader:
    """The uploads of one client in one event loop. `read` sends a request, and returns the JSON of its answer."""

    def __init__(self, read: Callable[..., Awaitable[Any]]) -> None:
        self._read = read
        self._large_uploads = asyncio.Semaphore(MAX_LARGE_UPLOADS)
        self._turns: weakref.WeakValueDictionary[tuple[Piece, ...], asyncio.Lock] = weakref.WeakValueDictionary()

    async def store(self, sources: Sequence[Source]) -> list[StoredFile]:
        """Stores the files, and returns them in the same order."""
        hashed = await in_thread(lambda: [(_stamp_of(it), _pieces_of(it), _stamp_of(it)) for it in sources])
        lists = [pieces for _, pieces, _ in hashed]
        places: dict[Piece, tuple[Source, int]] = {}
        for source, pieces in zip(sources, lists, strict=True):
            for number, piece in enumerate(pieces):
                places.setdefault(piece, (source, number * PIECE_BYTES))
        stored: dict[int, StoredFile] = {}

        async def complete(at: int) -> None:
            joined = await self._join(lists[at]) if unstored.isdisjoint(lists[at]) else None
            before, _, after = hashed[at]
            if joined is None:
                before = _stamp_of(sources[at])
                joined = await self._send(sources[at], 0, MAX_FILE_BYTES)
                after = _stamp_of(sources[at])
            if before != after:
                message = f"{sources[at]} changed during the upload, so the job may get a mix of versions"
                warnings.warn(message, stacklevel=1)
            stored[at] = joined

        # Equal uploads take turns, so the later ones find their pieces in the cluster.
        async with self._turns.setdefault(tuple(places), asyncio.Lock()):
            missing = await self._missing(list(places))
            unstored = await self._send_pieces({it: places[it] for it in missing})
            await _for_each(range(len(sources)), complete)
        return [stored[at] for at in range(len(sources))]

    async def _missing(self, pieces: list[Piece]) -> list[Piece]:
        """Returns the pieces that the cluster lacks."""
        missing: set[str] = set()
        for ids in _questions(pieces):
            missing.update((await self._ask("/v1/pieces/missing", ids))["missing"])
        return [piece for piece in pieces if piece.id in missing]

    async def _send_pieces(self, places: dict[Piece, tuple[Source, int]]) -> set[Piece]:
        """Sends pieces. Returns those that are not stored, because their files have changed meanwhile."""
        changed, progress = set(), _Progress(sum(piece.size for piece in places))

        async def send(piece: Piece) -> None:
            if (await self._send(*places[piece], piece.size))["id"] != piece.id:
                changed.add(piece)
            progress.add(piece.size)

        try:
            await _for_each(places, send)
        finally:
            progress.clear()
        return changed

    async def _send(self, source: Source, offset: int, size: int) -> StoredFile:
        async def post(content: Content) -> StoredFile:
            headers = {"Content-Type": "application/octet-stream"}
            file: StoredFile = await self._read("POST", "/v1/files", content=content, headers=headers, timeout=TIMEOUT)
            return file

        if size < LARGE_BYTES:
            return await post(_part_of(source, offset, size))
        async with self._large_uploads:
            return await post(await in_thread(_part_of, source, offset, size))

    async def _join(self, pieces: list[Piece]) -> StoredFile | None:
        """Returns the file that consists of these stored pieces, or `None` if the node lacks one of them."""
        if len(pieces) == 1:
            return {"id": pieces[0].id, "size": pieces[0].size}
        try:
            joined: StoredFile = await self._ask("/v1/pieces/join", [piece.id for piece in pieces])
        except FlockworkError as error:
            if error.status == 404:
                return None
            raise
        return joined

    async def _ask(self, path: str, ids: list[str]) -> Any:
        return await self._read("POST", path, json={"pieces": ids}, timeout=TIMEOUT)


def _questions(pieces: Iterable[Piece]) -> Iterator[list[str]]:
    ids: list[str] = []
    size = 0
    for piece in pieces:
        ids.append(piece.id)
        size += piece.size
        if len(ids) == MAX_ASKED_PIECES or size >= MAX_ASKED_BYTES:
            yield ids
            ids, size = [], 0
    if ids:
        yield ids


async def _for_each(items: Iterable[T], handle: Callable[[T], Awaitable[None]], limit: int = MAX_UPLOADS) -> None:
    """Handles several items at once. The first error ends the work on all others."""
    waiting = list(items)[::-1]

    async def work() -> None:
        while waiting:
            await handle(waiting.pop())

    workers = [asyncio.create_task(work()) for _ in range(min(limit, len(waiting)))]
    try:
        await asyncio.gather(*workers)
    finally:
        waiting.clear()
        for worker in workers:
            worker.cancel()


def _pieces_of(source: Source) -> list[Piece]:
    """Reads a file, and returns its pieces. An empty file has one empty piece."""
    pieces: list[Piece] = []
    for offset in range(0, max(1, _size_of(source)), PIECE_BYTES):
        content = _part_of(source, offset, PIECE_BYTES)
        if content or not pieces:
            pieces.append(Piece(blake3(content).hexdigest()[:32], len(content)))
        if len(content) < PIECE_BYTES:
            break
    return pieces


def _stamp_of(source: Source) -> tuple[int, int] | None:
    """Returns the size of a file, and the time of its last write."""
    if isinstance(source, memoryview):
        return None
    try:
        found = source.stat()
    except OSError:
        return None
    return found.st_size, found.st_mtime_ns


def _size_of(source: Source) -> int:
    if isinstance(source, memoryview):
        size = len(source)
    elif source.is_file():
        size = source.stat().st_size
    else:
        raise FlockworkError(f"cannot store {source}: it {'is no file' if source.exists() else 'does not exist'}")
    if size > MAX_FILE_BYTES:
        name = source if isinstance(source, Path) else "the content"
        raise FlockworkError(f"{name} has {size} bytes: a file may have {MAX_FILE_BYTES >> 30} GiB")
    return size


def _part_of(source: Source, offset: int, size: int) -> Content:
    """Returns at most `size` bytes."""
    if isinstance(source, memoryview):
        return source[offset : offset + size]
    try:
        with open(source, "rb") as file:
            left = max(0, file.seek(0, 2) - offset)
            file.seek(offset)
            return file.read(min(size, left))
    except OSError as error:
        raise FlockworkError(f"cannot read {source}: {error.strerror}") from None


class _Progress:
    """A line on the terminal that shows how much was transferred, if that takes more than a second."""

    def __init__(self, total: int, verb: str = "sent") -> None:
        self._verb = verb
        self._total, self._sent = total, 0
        self._next_at = time.monotonic() + 1
        self._line = ""

    def add(self, size: int) -> None:
        self._sent += size
        if time.monotonic() >= self._next_at and sys.stderr is not None and sys.stderr.isatty():
            self._next_at = time.monotonic() + 0.2
            self._line = f"flockrun: {self._verb} {self._sent / 2**20:.1f} of {self._total / 2**20:.1f} MiB"
            print(f"\r{self._line}", end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._line:
            print(f"\r{' ' * len(self._line)}\r", end="", file=sys.stderr, flush=True)
