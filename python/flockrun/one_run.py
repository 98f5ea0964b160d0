"""`OneRun` gives a reader the standard output of one attempt, as `src/run/logs/one_run.rs` does for a pipe."""

from __future__ import annotations

import hashlib


class OneRun:
    """Skips the bytes that the reader has from earlier attempts, and notices if the new attempt prints other ones."""

    def __init__(self) -> None:
        self.attempt = 0
        self.length = 0
        self.senders: set[tuple[int, str]] = set()  # the number and the node of each attempt with output
        self._given = hashlib.sha256()
        self._repeated = hashlib.sha256()
        self._bytes_to_skip = 0
        self._differs = False

    def restart(self) -> None:
        """Begins the output of an attempt that has started from the beginning."""
        self._repeated = hashlib.sha256()
        self._bytes_to_skip = self.length
        self._differs = False

    def new_part_of(self, content: bytes) -> bytes:
        repeated, new = content[: self._bytes_to_skip], content[self._bytes_to_skip :]
        if repeated:
            self._repeated.update(repeated)
            self._bytes_to_skip -= len(repeated)
            self._differs = self._bytes_to_skip == 0 and self._repeated.digest() != self._given.digest()
        self._given.update(new)
        self.length += len(new)
        return new

    def end_on(self, node: str) -> None:
        """Takes the node of the attempt that counts. In a network partition, another one may share its number."""
        self._differs |= any(number == self.attempt and sender != node for number, sender in self.senders)

    @property
    def is_mixed(self) -> bool:
        """Whether the reader has other bytes than the newest attempt has printed."""
        return self._differs or self._bytes_to_skip > 0
