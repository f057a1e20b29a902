"""Encode and decode snapshots. Equal states encode to equal bytes on every master.

A round trip preserves both the state and its encoding. Another format version raises `CorruptData`,
because guessing could lose data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from google.protobuf.message import DecodeError

from coordinator.api.v1 import snapshot_pb2
from coordinator.common.model import AdmittedMaster, WallMs
from coordinator.common.model.codec import (
    event_from_proto,
    event_to_proto,
    member_from_proto,
    member_to_proto,
    move_from_proto,
    move_to_proto,
    node_from_proto,
    node_to_proto,
    settings_from_proto,
    settings_to_proto,
    shard_from_proto,
    shard_to_proto,
)
from coordinator.common.model.errors import CorruptData
from coordinator.core.machine.feature import machine_parts
from coordinator.core.machine.machine import require_supported
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.shard_index import build_index
from coordinator.core.machine.state import CachedResult, State

FORMAT_VERSION = 1
PIECE_ITEMS = 100
"""Items encoded at a time: about a millisecond of work."""
PIECE_BYTES = 1 << 16
"""Bytes decoded at a time: about a millisecond of work."""
_VARINT, _LENGTH_DELIMITED = 0, 2
"""The protobuf wire types used by Snapshot's fields."""


def encode_snapshot(state: State, pause: Callable[[], None] | None = None) -> bytes:
    """Serialize the state as a `Snapshot` message.

    The message is encoded in pieces, and `pause` is called after each to release the GIL. Encoding a full result cache
    in one call blocked the event loop for up to 0.6 s, longer than an election timeout.
    """
    encoded: list[bytes] = []
    for piece in _pieces(state):
        encoded.append(piece.SerializeToString(deterministic=True))
        if pause is not None:
            pause()
    return b"".join(encoded)


def _pieces(state: State) -> Iterator[snapshot_pb2.Snapshot]:
    yield snapshot_pb2.Snapshot(
        format_version=FORMAT_VERSION,
        cluster_id=state.cluster_id,
        cluster_version=state.cluster_version,
        index=state.index,
        time_unix_ms=state.time_ms,
        settings=settings_to_proto(state.settings),
        next_shard_id=state.next_shard_id,
        next_move_id=state.next_move_id,
        lossy_recoveries=state.lossy_recoveries,
        next_event_sequence=state.next_event_sequence,
        members=map(member_to_proto, state.members),
        masters=[
            snapshot_pb2.AdmittedMaster(id=master.id, disk_id=master.disk_id, admitted_unix_ms=master.admitted_ms)
            for master in state.masters.values()
        ],
    )
    for nodes in _batched(state.nodes.values()):
        yield snapshot_pb2.Snapshot(nodes=[node_to_proto(node) for node in nodes])
    for shards in _batched(state.shards.values()):
        yield snapshot_pb2.Snapshot(shards=[shard_to_proto(shard) for shard in shards])
    for moves in _batched(state.moves.values()):
        yield snapshot_pb2.Snapshot(moves=[move_to_proto(move) for move in moves])
    for moves in _batched(state.ended_moves.values()):
        yield snapshot_pb2.Snapshot(ended_moves=[move_to_proto(move) for move in moves])
    for part in machine_parts():
        for table in part.tables:
            for rows in _batched(table.sorted_rows(state)):
                piece = snapshot_pb2.Snapshot()
                getattr(piece, table.name).extend(map(table.to_proto, rows))
                yield piece
    for events in _batched(state.events.values()):
        yield snapshot_pb2.Snapshot(events=[event_to_proto(event) for event in events])
    end = state.next_result_position
    for positions in _batched(range(end - len(state.result_order), end)):
        kept = [state.results[state.result_order[position]] for position in positions]
        yield snapshot_pb2.Snapshot(
            results=[
                snapshot_pb2.CachedResult(
                    request_id=one.request_id,
                    index=one.index,
                    at_unix_ms=one.at_ms,
                    result=one.result,
                    fingerprint=one.fingerprint,
                )
                for one in kept
            ]
        )


def _batched[Item](items: Iterable[Item]) -> Iterator[Sequence[Item]]:
    """Yield lists of at most PIECE_ITEMS items."""
    remaining = iter(items)
    while batch := list(islice(remaining, PIECE_ITEMS)):
        yield batch


def decode_snapshot(data: bytes) -> State:
    """Decode a `Snapshot` message.

    Raises CorruptData for invalid bytes or an unknown format, and UpgradeRequired for an unsupported cluster version.
    """
    try:
        message = _read(data)
    except (DecodeError, IndexError) as error:
        raise CorruptData(f"the snapshot cannot be decoded: {error}") from None
    if message.format_version != FORMAT_VERSION:
        raise CorruptData(
            f"the snapshot has format version {message.format_version}, this software reads {FORMAT_VERSION}; "
            f"run the version that wrote it, or a newer one"
        )
    require_supported(message.cluster_version)
    try:
        return _load_tables(_build(message), message)
    except ValueError as error:
        raise CorruptData(f"the snapshot holds a value that this software does not know: {error}") from None


def _read(data: bytes) -> snapshot_pb2.Snapshot:
    """Parse the message in pieces that end at field boundaries.

    Parsing 10 MB in one call would hold the GIL for 0.15 s and make the follower unresponsive.
    """
    message = snapshot_pb2.Snapshot()
    start = position = 0
    while position < len(data):
        key, position = _read_varint(data, position)
        value, position = _read_varint(data, position)
        if key & 7 == _LENGTH_DELIMITED:
            position += value
        elif key & 7 != _VARINT:
            raise DecodeError(f"unexpected wire type {key & 7}")
        if position >= min(start + PIECE_BYTES, len(data)):
            message.MergeFromString(data[start:position])
            start = position
    return message


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Return a varint and the position after it. Raises IndexError if the data is truncated."""
    number = shift = 0
    while (byte := data[position]) > 0x7F:
        number |= (byte & 0x7F) << shift
        shift += 7
        position += 1
    return number | byte << shift, position + 1


def _build(message: snapshot_pb2.Snapshot) -> State:
    moves = [move_from_proto(move) for move in message.moves]
    kept = [
        CachedResult(result.request_id, result.index, WallMs(result.at_unix_ms), result.result, result.fingerprint)
        for result in message.results
    ]
    masters = [AdmittedMaster(master.id, master.disk_id, WallMs(master.admitted_unix_ms)) for master in message.masters]
    shards = Map((shard.id, shard_from_proto(shard)) for shard in message.shards)
    return State(
        cluster_id=message.cluster_id,
        cluster_version=message.cluster_version,
        index=message.index,
        time_ms=WallMs(message.time_unix_ms),
        settings=settings_from_proto(message.settings),
        nodes=Map((node.id, node_from_proto(node)) for node in message.nodes),
        shards=shards,
        shard_index=build_index(shards.values()),
        moves=Map((move.id, move) for move in moves),
        ended_moves=Map((move.id, move_from_proto(move)) for move in message.ended_moves),
        events=Map((event.sequence, event_from_proto(event)) for event in message.events),
        results=Map((result.request_id, result) for result in kept),
        result_order=Map((number, result.request_id) for number, result in enumerate(kept, start=1)),
        next_result_position=len(kept) + 1,
        next_shard_id=message.next_shard_id,
        next_move_id=message.next_move_id,
        lossy_recoveries=message.lossy_recoveries,
        next_event_sequence=message.next_event_sequence,
        members=tuple(map(member_from_proto, message.members)),
        masters=Map((master.id, master) for master in masters),
        move_of_shard=Map((shard_id, move.id) for move in moves for shard_id in move.shard_ids),
    )


def _load_tables(state: State, message: snapshot_pb2.Snapshot) -> State:
    """Add the feature tables to the state and rebuild their indexes."""
    for part in machine_parts():
        for table in part.tables:
            rows = map(table.from_proto, getattr(message, table.name))
            state = table.with_rows(state, Map((table.key(row), row) for row in rows))
        for index in part.indexes:
            state = index.with_rows(state, Map(index.build(state)))
    return state
