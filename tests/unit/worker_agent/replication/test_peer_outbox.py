"""What waits to go to a peer (replication/outbox.py): small messages pass the rows of copies, and all keep their
order."""

from __future__ import annotations

from coordinator.api.v1.replication_pb2 import Append, CopyChunk, Handoff, Record, ShardMessage
from worker_agent.replication.outbox import PeerOutbox


def chunk(shard_id: int, cursor: bytes) -> ShardMessage:
    """Rows of a copy."""
    return ShardMessage(shard_id=shard_id, copy_chunk=CopyChunk(cursor=cursor, rows=bytes(1_000)))


async def test_small_messages_overtake_chunks_of_other_shards() -> None:
    """Each part has everything small that waits, and one chunk; a chunk that waits longest goes first."""
    outbox = PeerOutbox()
    rows = [chunk(1, b"a"), chunk(1, b"b"), chunk(2, b"")]
    for message in rows:
        outbox.put(message)
    word = ShardMessage(shard_id=3, handoff=Handoff(last_sequence=7))
    outbox.put(word)
    assert await outbox.take() == [word, rows[0]]
    late = ShardMessage(shard_id=4, append=Append())
    outbox.put(late)
    assert await outbox.take() == [late, rows[1]]
    assert await outbox.take() == [rows[2]]
    assert outbox.is_empty
    assert outbox.bytes == 0


async def test_messages_of_one_shard_keep_their_order() -> None:
    """What streams beside a copy was said after its chunk, and arrives after it."""
    outbox = PeerOutbox()
    before, after = (ShardMessage(shard_id=1, append=Append(last_sequence=last)) for last in (1, 2))
    sent = [before, chunk(1, b"a"), after, chunk(1, b"b"), after]
    for message in sent:
        outbox.put(message)
    assert await outbox.take() == sent[:3]
    assert await outbox.take() == sent[3:]
    outbox.put(before)
    assert await outbox.take() == [before]
    outbox.put(sent[1])
    outbox.end()
    outbox.put(sent[1])
    assert await outbox.take() is None
    assert outbox.rest() == [sent[1]]


async def test_part_never_exceeds_the_message_limit() -> None:
    """However much was said beside the copies: 4 MiB of small messages, as much behind rows, and one message more."""
    outbox = PeerOutbox()
    sent = [ShardMessage(shard_id=1, copy_chunk=CopyChunk(rows=bytes(1 << 19)))]
    sent += [ShardMessage(shard_id=1, append=Append(records=[Record(payload=bytes(1 << 20))]))] * 12
    others = [ShardMessage(shard_id=2, append=Append(records=[Record(payload=bytes(1 << 20))]))] * 6
    for message in (*others, *sent):
        outbox.put(message)
    arrived: list[ShardMessage] = []
    while not outbox.is_empty:
        part = await outbox.take()
        assert part is not None
        assert sum(message.ByteSize() for message in part) < 10 << 20
        arrived += part
    assert [message for message in arrived if message.shard_id == 1] == sent
    assert [message for message in arrived if message.shard_id == 2] == others


async def test_largest_writes_during_a_copy_fit_the_message_limit() -> None:
    """8 MiB of one shard, and a chunk with 8 MiB behind it of another, go in parts that gRPC takes."""
    outbox = PeerOutbox()
    append = Append(records=[Record(payload=bytes(8 << 20))])
    for message in (ShardMessage(shard_id=1, append=append), chunk(2, b"a"), ShardMessage(shard_id=2, append=append)):
        outbox.put(message)
    sizes = []
    while not outbox.is_empty:
        sizes.append(sum(message.ByteSize() for message in await outbox.take() or ()))
    assert max(sizes) < 16 << 20
    assert len(sizes) == 2


async def test_chunks_wait_for_earlier_messages_of_their_shard() -> None:
    """Small messages that are too many for one part keep their place before the rows of their shard."""
    outbox = PeerOutbox()
    before = [ShardMessage(shard_id=1, append=Append(records=[Record(payload=bytes(1 << 20))]))] * 6
    sent = [*before, chunk(1, b"a"), ShardMessage(shard_id=1, append=Append())]
    for message in sent:
        outbox.put(message)
    parts = [await outbox.take(), await outbox.take()]
    assert [message for part in parts for message in part or ()] == sent
