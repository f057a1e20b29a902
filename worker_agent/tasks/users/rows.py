"""Erase the rows of a user, one bounded write at a time.

The first write raises the generation and marks it as erasing, which stops all other writes and makes the owner of
the user's tasks forget them. The last one raises it
again, so that no task that could read the old rows is in the new generation. Each is conditional on the generation
row, so any number of erasures can run at once, and any of them can finish an interrupted one.

A chunk in the bucket leaves a trash row, like one that is collected. These rows stay until their objects are deleted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coordinator.api.v1.blob_pb2 import BlobChunk
from coordinator.api.v1.state_pb2 import Item, Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.blob_layout import CHUNK, TRASH, USAGE
from coordinator.common.model.errors import VersionConflict
from coordinator.common.model.keys import ACCESS_PREFIXES, GENERATION_KEY

STEP_ROWS = 250
Send = Callable[[Any], Awaitable[Any]]
"""Makes a state request."""


@dataclass
class Cursor:
    """The key at which an erasure's next step starts to look, so that it does not pass over the deleted rows again.

    It is only a hint. The erasure ends once a scan from the first key has found nothing.
    """

    from_key: str = ""


async def erase_step(
    send: Send, user: str, above: int, now_ms: int, *, keeps_access: bool = False, cursor: Cursor | None = None
) -> int:
    """Take one step towards an erasure with a generation over `above`. Return that generation, or 0 to be called again.

    Raises the errors of the state client.
    """
    item = next(iter((await send(ReadRequest(user=user, keys=[GENERATION_KEY], include_hidden=True))).items), Item())
    old = UserGeneration.FromString(item.value)
    if old.number > above and not old.is_erasing:
        return old.number
    keeps_access &= old.keeps_access or not old.is_erasing
    kept = (GENERATION_KEY, TRASH, *ACCESS_PREFIXES) if keeps_access else (GENERATION_KEY, TRASH)
    deletions = await _deletions(send, user, kept, cursor or Cursor()) if old.is_erasing else []
    number = old.number if deletions else max(old.number + 1, above + 1, now_ms)
    new = UserGeneration(number=number, is_erasing=bool(deletions) or not old.is_erasing)
    new.keeps_access = keeps_access and new.is_erasing
    row = Mutation(key=GENERATION_KEY, put=new.SerializeToString(), expected_version=item.version)
    with suppress(VersionConflict):
        await send(WriteRequest(user=user, mutations=[row, *deletions], include_hidden=True))
    return 0


async def _deletions(send: Send, user: str, kept: tuple[str, ...], cursor: Cursor) -> list[Mutation]:
    """Return the next write's mutations; none if only rows with the `kept` prefixes are left."""
    mutations = []
    chunks = await send(ScanRequest(user=user, prefix=CHUNK, limit=STEP_ROWS, include_hidden=True))
    for item in chunks.items:
        mutations.append(Mutation(key=item.key, delete=True))
        object_name = BlobChunk.FromString(item.value).object
        if object_name:
            mutations.append(Mutation(key=TRASH + object_name, put=b"0"))
    if mutations:
        return mutations

    keys = await _next_keys(send, user, kept, cursor.from_key)
    if not keys and cursor.from_key:
        keys = await _next_keys(send, user, kept, "")
    cursor.from_key = keys[-1] if keys else ""
    return [Mutation(key=key, delete=True) for key in keys]


async def _next_keys(send: Send, user: str, kept: tuple[str, ...], from_key: str) -> list[str]:
    """Return up to a page of the keys from `from_key` on that lack the `kept` prefixes."""
    request = ScanRequest(user=user, from_key=from_key, limit=STEP_ROWS, keys_only=True, include_hidden=True)
    while True:
        page = await send(request)
        keys = [item.key for item in page.items if not item.key.startswith(kept)]
        if keys or not page.next_key:
            return keys
        # The trash can have many pages, and USAGE is the first key after it.
        request.from_key = USAGE if page.next_key.startswith(TRASH) else page.next_key
