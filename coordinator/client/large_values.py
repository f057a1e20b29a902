"""Transfer the large values of the state client's writes and reads as blobs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.common.rpc.fingerprints import write_fingerprint
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.state.types import Entries, Entry, Page
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, Reference, check_value_size, parse_reference

PAGE_BYTES = 8 << 20


async def store_values(calls: StateCalls, request: WriteRequest) -> None:
    """Replace a write's large values with references, and also those that would be mistaken for one."""
    for mutation in request.mutations:
        if (len(value := mutation.put) > ROW_INLINE_BYTES_MAX or parse_reference(value)) and request.user:
            check_value_size(len(value), f"the value of key {mutation.key!r}")
            # Each attempt uploads under another reference, so only the client can hash the values.
            request.fingerprint = request.fingerprint or write_fingerprint(request)
            mutation.put = str(await _upload(calls, request.user, value)).encode()


async def load_values[Found: (Entries, Page)](calls: StateCalls, user: str, found: Found) -> Found:
    """Return entries with the content of their references. A page ends once it has PAGE_BYTES of large values."""
    if not any(not entry.is_log and parse_reference(entry.value) for entry in found.entries):
        return found
    entries: list[Any] = []
    size_bytes = 0
    for entry in found.entries:
        if isinstance(found, Page) and size_bytes >= PAGE_BYTES:
            return replace(found, entries=tuple(entries), next_key=entry.key)
        if isinstance(entry, Entry) and (reference := parse_reference(entry.value)):
            entry = replace(entry, value=await _download(calls, user, reference))
            size_bytes += reference.size_bytes
        entries.append(entry)
    return replace(found, entries=tuple(entries))


# Few values are large, and the blob service's messages import those of tasks and threads.


async def _upload(calls: StateCalls, user: str, value: bytes) -> Reference:
    from coordinator.features.blobs.remote import RemoteBlobs
    from coordinator.features.blobs.transfer import upload

    return await upload(RemoteBlobs(calls, user), value)


async def _download(calls: StateCalls, user: str, reference: Reference) -> bytes:
    from coordinator.features.blobs.remote import RemoteBlobs
    from coordinator.features.blobs.transfer import download_value

    return await download_value(RemoteBlobs(calls, user), reference)
