"""Reads the tokens that `flockwork token create` prints, as `src/model/cluster/invite.rs` does."""

from __future__ import annotations

import base64
import re
import zlib
from dataclasses import dataclass, field

from .errors import FlockworkError

PREFIX = "fwt_"


@dataclass(frozen=True)
class Token:
    """A secret, the id of the cluster that may get it, and addresses of nodes. `repr` does not show the secret."""

    cluster: bytes
    # The text for the header of a request.
    secret: str = field(repr=False)
    addresses: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Token:
        secret, _, addresses = text.strip().partition("@")
        if not secret.startswith(PREFIX):
            raise FlockworkError(f"a token begins with {PREFIX}; `flockwork token create` prints one")
        encoded = secret.removeprefix(PREFIX)
        # 16 bytes of the cluster, 16 of the secret, and 4 of a checksum. The last two bits are zero.
        if re.fullmatch("[a-z2-7]{57}[aeimquy4]", encoded):
            content = base64.b32decode(encoded.upper() + "======")
            if zlib.crc32(content[:32]).to_bytes(4, "big") == content[32:]:
                return cls(content[:16], secret, tuple(filter(None, addresses.split(","))))
        raise FlockworkError("the token is damaged: copy the whole text again")

    def text(self) -> str:
        """Returns the text that `parse` reads."""
        return f"{self.secret}@{','.join(self.addresses)}" if self.addresses else self.secret
