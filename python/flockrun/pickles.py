"""Pickles calls so that their large arguments can be stored once, and reads such calls in a worker.

- A small call is one pickle of `(function, args, kwargs)`.
- A large call is a series of pickles with one memo: the function, and then each argument. So equal arguments give equal
  bytes, wherever they stand. The series is cut into segments, and each large segment is a `Part`, which travels as a
  stored file.
- The pickler passes the content of a large string, `bytes` or array as one write. So these become parts also inside of
  lists.
"""

from __future__ import annotations

import io
import os
import pickle
import threading
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import cloudpickle

if TYPE_CHECKING:
    from typing import TypeAlias  # a worker with an older Python must start, to report its version

# A smaller segment travels with its call. Storing it would take longer than sending it several times.
MIN_PART_BYTES = 256 << 10
# A call with more parts becomes one part. A worker gets each part of a job as an open file.
MAX_PARTS_OF_CALL = 32
# The number of bytes by which an equal part is looked up.
SAMPLE_BYTES = 256

Invocation: TypeAlias = "tuple[Callable[..., Any], Sequence[Any], Mapping[str, Any]]"


class Part:
    """A large segment. Calls that exist at the same time share one `Part` for equal bytes."""

    def __init__(self, content: bytes) -> None:
        self.content = content


Pickled: TypeAlias = "bytes | list[bytes | Part]"
# In a job, the name of its file stands for a part.
SentCall: TypeAlias = "bytes | list[bytes | str]"

_parts: weakref.WeakValueDictionary[tuple[int, bytes], Part] = weakref.WeakValueDictionary()
_parts_lock = threading.Lock()


def dump(invocation: Invocation, pickler_type: Any = cloudpickle.Pickler) -> Pickled:
    """Pickles a call. Later changes of its arguments have no effect on the result."""
    small = _SmallOutput()
    try:
        pickler_type(small).dump(invocation)
        return b"".join(small.chunks)
    except _TooLarge:
        pass
    function, args, kwargs = invocation
    output = _SegmentOutput()
    pickler = pickler_type(output)
    for value in [function, (len(args), list(kwargs)), *args, *kwargs.values()]:
        pickler.dump(value)
        output.cut()
    segments = output.segments
    if sum(len(segment) >= MIN_PART_BYTES for segment in segments) > MAX_PARTS_OF_CALL:
        segments = [b"".join(segments)]
    return [_part_with(segment) if len(segment) >= MIN_PART_BYTES else bytes(segment) for segment in segments]


def parts_of(pickled: Pickled) -> list[Part]:
    return [] if isinstance(pickled, bytes) else [segment for segment in pickled if isinstance(segment, Part)]


def inline_bytes(pickled: Pickled) -> int:
    """The size without the parts."""
    if isinstance(pickled, bytes):
        return len(pickled)
    return sum(len(segment) for segment in pickled if isinstance(segment, bytes))


def with_names(pickled: Pickled, names: Mapping[Part, str]) -> SentCall:
    if isinstance(pickled, bytes):
        return pickled
    return [names[segment] if isinstance(segment, Part) else segment for segment in pickled]


def load(call: SentCall, files: Mapping[str, int], replacements: Mapping[Any, Any] | None = None) -> Invocation:
    """Reads a call. `files` has the descriptors of the parts. Each call gets objects of its own."""
    if isinstance(call, bytes):
        invocation: Invocation = Unpickler(io.BytesIO(call), replacements).load()
        return invocation
    read = Unpickler(io.BufferedReader(_SegmentInput(call, files)), replacements).load
    function, (count, names) = read(), read()
    return function, [read() for _ in range(count)], {name: read() for name in names}


class Unpickler(pickle.Unpickler):
    """Also reads the paths of another operating system. `replacements` are for functions of cloudpickle."""

    def __init__(self, file: Any, replacements: Mapping[Any, Any] | None = None) -> None:
        super().__init__(file)
        self._replacements = replacements or {}

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module in ("pathlib", "pathlib._local") and name == ("PosixPath" if os.name == "nt" else "WindowsPath"):
            from pathlib import Path, PureWindowsPath

            return lambda *parts: Path(PureWindowsPath(*parts).as_posix())
        return self._replacements.get(found, found) if module.startswith("cloudpickle") else found


def _part_with(content: bytes | memoryview) -> Part:
    key = len(content), bytes(content[:: len(content) // SAMPLE_BYTES])
    with _parts_lock:
        part = _parts.get(key)
        # `startswith` compares a view much faster than `==`.
        if part is None or not (part.content is content or part.content.startswith(content)):
            part = _parts[key] = Part(bytes(content))
        return part


def view(chunk: bytes | bytearray | pickle.PickleBuffer) -> bytes | memoryview:
    return chunk if isinstance(chunk, bytes) else pickle.PickleBuffer(chunk).raw()


class _TooLarge(Exception):
    """Ends the pickling of a call that is not small."""


class _SmallOutput:
    def __init__(self) -> None:
        self.chunks: list[bytes | memoryview] = []
        self._size = 0

    def write(self, chunk: bytes) -> None:
        self.chunks.append(view(chunk))
        self._size += len(self.chunks[-1])
        if self._size >= MIN_PART_BYTES:
            raise _TooLarge


class _SegmentOutput:
    def __init__(self) -> None:
        self.segments: list[bytes | memoryview] = []
        self._chunks: list[bytes | memoryview] = []

    def write(self, chunk: bytes) -> None:
        content = view(chunk)
        if len(content) >= MIN_PART_BYTES:
            self.cut()
            self.segments.append(content)
        else:
            self._chunks.append(content)

    def cut(self) -> None:
        if self._chunks:
            self.segments.append(b"".join(self._chunks))
            self._chunks.clear()


class _SegmentInput(io.RawIOBase):
    """Reads segments as one file. The content of a part goes straight into the object that the unpickler creates."""

    def __init__(self, segments: Sequence[bytes | str], files: Mapping[str, int]) -> None:
        self._segments = deque(segments)
        self._files = files
        self._current: io.BytesIO | io.FileIO = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (length := self._current.readinto(buffer)) and self._segments:
            segment = self._segments.popleft()
            if isinstance(segment, str):
                os.lseek(self._files[segment], 0, os.SEEK_SET)
                self._current = io.FileIO(self._files[segment], closefd=False)
            else:
                self._current = io.BytesIO(segment)
        return length or 0
