"""The journal is the result of a job of `Executor`: a worker adds the outcome of each call as soon as it is known.

The node keeps the file also if the worker is killed. So the executor learns which calls had ended, and which one was
running. A record is a kind, the seconds since the start of the job, a length, and so many bytes.
"""

from __future__ import annotations

import enum
import io
import pickle
import struct
import time
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from .lookups import Lookup

MAGIC = b"flockrun"
HEADER = struct.Struct("<BdQ")


class Kind(enum.IntEnum):
    BEGUN = 0  # the first call begins; repeated with the pickled `lookups` of the next outcome, if it has new ones
    RETURNED = 1  # with the pickled value
    RAISED = 2  # with the pickled exception and its traceback
    INITIALIZER_RAISED = 3  # the same
    ENDED = 4  # with the pickled fields of `Summary`, and perhaps pickles of the further attributes of `Journal`


class Summary(NamedTuple):
    """The report of a worker after its last call."""

    import_seconds: float
    call_seconds: float
    # Some of the files that calls have written in the directory of their worker. A worker reports this once.
    written_files: list[str]


class Writer:
    def __init__(self, path: str) -> None:
        self._started = time.monotonic()
        self._file = open(path, "wb")
        self._file.write(MAGIC)
        self.size = 0

    def add(self, kind: Kind, content: bytes = b"") -> None:
        self._file.write(HEADER.pack(kind, time.monotonic() - self._started, len(content)))
        self._file.write(content)
        self._file.flush()
        self.size += len(content)

    def close(self) -> None:
        self._file.close()


class Journal:
    """The records of a job. A record that was cut off counts as missing."""

    def __init__(self, content: bytes = b"") -> None:
        self.has_begun = False
        self.outcomes: list[tuple[bool, bytes | memoryview]] = []
        self.initializer_error: memoryview | None = None
        self.summary: Summary | None = None
        # The globals whose new values the worker has dropped in favour of those of the initializer.
        self.ignored_globals: list[str] = []
        # Some of the results that calls have written in an empty directory, in place of the caller's.
        self.stranded_files: list[str] = []
        # See `local_modules`.
        self.module_hashes: dict[str, str] | None = None
        # Each with the index of the first call that it concerns.
        self.lookups: list[tuple[int, Lookup]] = []
        # When the last record was written, in seconds since the start of the job.
        self.seconds = 0.0
        rest = memoryview(content)[len(MAGIC) :]
        while len(rest) >= HEADER.size:
            kind, seconds, length = HEADER.unpack_from(rest)
            record, rest = rest[HEADER.size : HEADER.size + length], rest[HEADER.size + length :]
            if len(record) < length:
                break
            self.seconds = seconds
            if kind == Kind.BEGUN:
                self.has_begun = True
                self.lookups += [(len(self.outcomes), lookup) for lookup in (pickle.loads(record) if record else [])]
            elif kind == Kind.INITIALIZER_RAISED:
                self.initializer_error = record
            elif kind == Kind.ENDED:
                file = io.BytesIO(record)
                self.summary = Summary(*pickle.load(file))
                if file.tell() < length:
                    self.ignored_globals = pickle.load(file)
                if file.tell() < length:
                    self.stranded_files, self.module_hashes = pickle.load(file)
            else:
                self.outcomes.append((kind == Kind.RETURNED, record))
