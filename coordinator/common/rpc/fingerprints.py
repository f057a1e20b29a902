"""Fingerprints tell a retry from another request with the same request id. No I/O.

Invariant: a fingerprint covers only what the caller asks for, so all attempts of a request have the same one. It never
covers credentials, routing, or what a server derives from its clock or state. Fingerprints are stored, so their
computation must not change.
"""

from __future__ import annotations

from copy import copy

from google.protobuf.message import Message
from xxhash import xxh3_64, xxh3_64_digest

from coordinator.api.v1.state_pb2 import WriteRequest

FINGERPRINT_BYTES = 8


def request_fingerprint(request: Message, *, without: str = "") -> bytes:
    """Hash a request and its type. `without` names the field with its credential, which a retry may have renewed."""
    if without:
        request = copy(request)
        request.ClearField(without)
    return xxh3_64_digest(request.DESCRIPTOR.name.encode() + b"\0" + request.SerializeToString(deterministic=True))


def write_fingerprint(request: WriteRequest) -> bytes:
    """Hash a write's mutations, whose order has no meaning."""
    # The result outlives an erasure. Shards do not store the id itself, so it hinders guessing the values.
    digest = xxh3_64(request.request_id.encode())
    for mutation in sorted(request.mutations, key=lambda each: each.key):
        digest.update(mutation.SerializeToString())
    return digest.digest()
