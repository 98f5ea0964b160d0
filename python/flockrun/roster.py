"""Decides whether a certificate belongs to a node of the token's cluster.

- No authority signs the certificate of a node. It contains signed statements that lead from the founder of the cluster
  to the key of the node, and the token contains the id of the founder. Names and dates do not matter.
- The TLS handshake proves that the server has the private key of the certificate.
- The rules are those of `src/model/cluster/roster.rs` and `src/io/security/https.rs`. `tests/test_certificates.py`
  gives the same certificates to both clients.
- All input here comes from a server that is not trusted yet. A part that cannot be read admits no key.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgpack
from blake3 import blake3
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

# The statements follow these bytes. They have signatures of their own, so their place in the certificate is no matter.
PROOF_MARKER = b"flockwork proof\0"
SIGNATURE_CONTEXT = b"flockwork statement 1\0"


class Statement(NamedTuple):
    """A statement about a key, whose signature is valid. `id`, `signer` and `key` are ids of 16 bytes."""

    id: bytes
    signer: bytes
    # `Node`, `Invite` or `Revoke`.
    kind: str
    key: bytes
    # For `Revoke`: the statements of the revoked key that stay valid.
    keep: frozenset[bytes]


@functools.lru_cache(maxsize=256)
def is_member(cluster: bytes, certificate: bytes) -> bool:
    """Whether the statements in a certificate (DER) admit its own key to `cluster` as that of a node."""
    key = _key_of(certificate)
    statements = [statement for raw in _proof_in(certificate) if (statement := _verified(cluster, raw))]
    introduced = _reach(cluster, statements)
    revocations = [it for it in statements if it.kind == "Revoke" and it.signer in introduced]
    if key is None or any(revocation.key == key for revocation in revocations):
        return False
    valid = [it for it in statements if all(it.id in other.keep for other in revocations if other.key == it.signer)]
    accepted = _reach(cluster, valid)
    return any(it.kind == "Node" and it.key == key and it.signer in accepted for it in valid)


def _reach(founder: bytes, statements: Iterable[Statement]) -> set[bytes]:
    """Returns the keys that the founder has introduced, directly or through others."""
    introductions = defaultdict(list)
    for statement in statements:
        if statement.kind in ("Node", "Invite"):
            introductions[statement.signer].append(statement.key)
    reached, unvisited = {founder}, [founder]
    while unvisited:
        keys = introductions.pop(unvisited.pop(), [])
        reached.update(keys)
        unvisited += keys
    return reached


def _key_of(certificate: bytes) -> bytes | None:
    """Returns the id of the key in a certificate."""
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm):
        return None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        return None
    return _id_of(key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo))


def _proof_in(certificate: bytes) -> list[Any]:
    proof = _first_value(certificate.partition(PROOF_MARKER)[2])
    return proof if isinstance(proof, list) else []


def _verified(cluster: bytes, raw: Any) -> Statement | None:
    """Reads a statement. Returns `None` if it is damaged, is not signed for `cluster`, or says nothing about nodes."""
    match raw:
        case {"signer": bytes(signer), "content": bytes(content), "signature": bytes(signature)}:
            signed = len(signer).to_bytes(8, "big") + signer + content
            if not _is_signed(signer, SIGNATURE_CONTEXT + cluster + signed, signature):
                return None
        case _:
            return None
    ids = _id_of(signed), _id_of(signer)
    match _first_value(content):
        case {"Node": {"key": bytes(key), "node": int()}, **rest} if not rest:
            return Statement(*ids, "Node", key, frozenset())
        case {"Invite": {"key": bytes(key), "ends_at": _}, **rest} if not rest:
            return Statement(*ids, "Invite", key, frozenset())
        case {"Revoke": {"key": bytes(key), "keep": list(keep)}}:
            return Statement(*ids, "Revoke", key, frozenset(id for id in keep if isinstance(id, bytes)))
    return None


def _is_signed(signer: bytes, message: bytes, signature: bytes) -> bool:
    """Checks a signature of ECDSA with P-256 and SHA-256, which consists of two numbers of 32 bytes."""
    try:
        key = serialization.load_der_public_key(signer)
        if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
            return False
        numbers = int.from_bytes(signature[:32], "big"), int.from_bytes(signature[32:], "big")
        key.verify(utils.encode_dss_signature(*numbers), message, ec.ECDSA(hashes.SHA256()))
    except (ValueError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return len(signature) == 64


def _first_value(encoded: bytes) -> Any:
    """Returns the value of MessagePack with which the bytes begin, or `None`."""
    # The size of the buffer also limits the memory that a wrong length can claim.
    unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(encoded)))
    try:
        unpacker.feed(encoded)
        return unpacker.unpack()
    except (ValueError, TypeError, OverflowError, msgpack.UnpackException):
        return None


def _id_of(content: bytes) -> bytes:
    return blake3(content).digest()[:16]
