"""What an erasure reads from a real store, while its deletions are still in the write buffer."""

from contextlib import closing

import pytest

from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest
from coordinator.common.model import HASH_SPACE, WallMs
from coordinator.common.model.keys import GENERATION_KEY
from worker_agent.cluster.state import writes
from worker_agent.cluster.storage.buffer import BUFFER_ROWS_MAX, WriteBuffer
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.store import create_store
from worker_agent.tasks.users.rows import Cursor, erase_step


@pytest.fixture
def buffer(tmp_path):
    with closing(create_store(tmp_path / "shard-7.db", 7, 0, HASH_SPACE)) as store:
        yield WriteBuffer(store)


def write(buffer, user, rows):
    sequence = buffer.position.last + 1
    buffer.append([LogRecord(sequence, 1, WallMs(0), writes.encode_record(user, rows))])
    assert buffer.apply(sequence)


async def erase(buffer, user, cursor):
    async def send(request):
        if isinstance(request, ReadRequest):
            return writes.read(request, buffer.reader())
        if isinstance(request, ScanRequest):
            return writes.scan(request, buffer.reader())
        return write(buffer, user, {each.key: None if each.delete else each.put for each in request.mutations})

    while not await erase_step(send, user, 0, 1, cursor=cursor):
        pass
    assert buffer.reader().keys(user, 2) == [GENERATION_KEY]


async def test_ten_times_the_keys_cost_at_most_twelve_times_the_reading(buffer):
    """The measure is the number of instructions that SQLite executes."""
    costs = []
    for count in (1_000, 10_000):
        user = f"user {count}"
        write(buffer, user, {f"key {number}": b"x" for number in range(count)})
        buffer.flush()
        buffer.clear()
        ticks = []
        buffer.store.reader()._connection.set_progress_handler(lambda ticks=ticks: ticks.append(1), 100)
        await erase(buffer, user, Cursor())
        costs.append(len(ticks))
    assert costs[1] <= 12 * costs[0]


async def test_an_erasure_finds_the_keys_before_its_cursor(buffer):
    """Another erasure may have ended between two steps, and the user may have written since."""
    write(buffer, "ann", {"a": b"1", "z": b"2"})
    await erase(buffer, "ann", Cursor("m"))
    assert not buffer.reader().get("ann", ["a", "z"])


def test_many_small_rows_fill_the_buffer(buffer):
    """Their records are few and short, but every scan would pass over them."""
    write(buffer, "ann", dict.fromkeys(map(str, range(BUFFER_ROWS_MAX))))
    assert buffer.share_used == 1
    buffer.flush()
    buffer.clear()
    assert buffer.share_used == 0
