"""Keeps `Job.fetch` from overwriting local edits, by the rule of `src/workspace/fetch/plan.rs`.

A file is an edit if it is newer than the submit, and its content came from no fetch. Both clients note what they
write in one ledger, whose format `src/workspace/input_files/ledger.rs` defines.
"""

from __future__ import annotations

import json
import os
import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import msgpack
from blake3 import blake3

from . import system
from .errors import FlockworkError
from .project import _notes
from .uploads import _pieces_of

# A record has the hash of a fact, and then its time.
HASH_BYTES = 16
RECORD_BYTES = 32
# A longer ledger forgets its older half.
MAX_FACTS = 200_000
MAX_NAME_BYTES = 255


def content_id(path: Path) -> str | None:
    """Returns the id that `FileContent::id` gives to a local file, or `None` if it cannot be read."""
    try:
        pieces = _pieces_of(path)
    except (FlockworkError, OSError):
        return None
    if len(pieces) == 1:
        return pieces[0].id
    encoded = msgpack.packb({"pieces": [{"id": bytes.fromhex(piece.id), "size": piece.size} for piece in pieces]})
    return blake3(encoded, derive_key_context="flockwork 2026 list of files").hexdigest()[:32]


class Edits:
    """The edits below `top` since `submitted_at`, which is in seconds since 1970."""

    def __init__(self, top: Path, job: Mapping[str, Any], submitted_at: float) -> None:
        self._top = top.resolve()
        self._inputs = job["spec"].get("files_in", {})
        self._short_id = f"{job['array'][:12]}.{job['number']}" if job.get("array") else job["id"][:12]
        # The time of the submit has only milliseconds.
        self._submitted_at = submitted_at + 0.001
        self._ledger = _notes(Path("/"), ".ledger")
        self._known = self._read_ledger()
        # For each edit that a file of the job has met, the path of the job's version.
        self.conflicts: dict[str, str] = {}

    def note_fetched(self, contents: Mapping[str, str]) -> None:
        """Takes the id for each path. Without a state directory, a later fetch only finds more conflicts."""
        new = {self._fact(name, content) for name, content in contents.items()} - self._known
        now = time.time_ns().to_bytes(RECORD_BYTES - HASH_BYTES, "little")
        if self._ledger and new:
            with suppress(OSError):
                self._ledger.parents[1].mkdir(mode=0o700, parents=True, exist_ok=True)
                self._ledger.parent.mkdir(mode=0o700, exist_ok=True)
                with open(self._ledger, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                    file.write(b"".join(fact + now for fact in new))

    def place_of(self, name: str, content: str | None) -> str:
        """Returns the path for the job's file with the id `content`, or for its link, and notes a conflict."""
        if not self._is_edit(name, content):
            return name
        above, slash, last = name.rpartition("/")
        for number in count(1):
            suffix = f".flockwork-{self._short_id}" + (f"-{number}" if number > 1 else "")
            beside = above + slash + last.encode()[: MAX_NAME_BYTES - len(suffix)].decode(errors="ignore") + suffix
            # The user may have edited the copy from an earlier fetch.
            path = self._top / beside
            if not os.path.lexists(path) or (content and path.is_file() and content_id(path) == content):
                break
        self.conflicts[name] = beside
        return beside

    def _is_edit(self, name: str, content: str | None) -> bool:
        try:
            found = os.lstat(self._top / name)
        except OSError:
            return False
        if not stat.S_ISREG(found.st_mode) or found.st_mtime <= self._submitted_at:
            return False
        local = content_id(self._top / name)
        if local is None:
            return True
        # An input that was written just before the submit seems newer if the node's clock is behind.
        is_input = self._inputs.get(name, {}).get("id") == local
        return local != content and not is_input and self._fact(name, local) not in self._known

    def _fact(self, name: str, content: str) -> bytes:
        text = json.dumps({"Fetched": [str(self._top / name), content]}, ensure_ascii=False, separators=(",", ":"))
        return blake3(text.encode(errors="replace")).digest()[:HASH_BYTES]

    def _read_ledger(self) -> set[bytes]:
        records = b""
        if self._ledger:
            with suppress(OSError):
                records = self._ledger.read_bytes()
                whole = len(records) // RECORD_BYTES
                if whole > MAX_FACTS or len(records) % RECORD_BYTES:
                    first = max(0, whole - MAX_FACTS // 2)
                    system.write_private(self._ledger, records[first * RECORD_BYTES : whole * RECORD_BYTES])
        return {records[at : at + HASH_BYTES] for at in range(0, len(records), RECORD_BYTES)}
