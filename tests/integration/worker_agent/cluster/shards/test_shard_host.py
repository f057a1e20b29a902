"""Hosted shards with real stores: serving notifications, disk faults, corruption and the copy rate."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, Monotonic, SystemClock
from coordinator.common.model.errors import CorruptData, OutcomeUnknown
from coordinator.common.model.keys import TIMER_PREFIX
from tests.integration.worker_agent.cluster.shards.test_scrub_repair import flip
from tests.support.drivers.commit_loop import commit_loop
from tests.support.waiting import WAIT_S
from worker_agent.cluster.replication import core, progress
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import (
    PeerConnected,
    PeerMessage,
    ReplicaRole,
    ReplicaSettings,
    ShardView,
)
from worker_agent.cluster.shards import integrity
from worker_agent.cluster.shards import shard as shard_module
from worker_agent.cluster.shards.context import ShardContext
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.opening import find_store
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.state.interface import NodeAddress
from worker_agent.cluster.storage import queue as store_queue
from worker_agent.cluster.storage.commit_log import CommitLog
from worker_agent.cluster.storage.database import SyncFailed
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.operations import ReadLog, SeeEpoch, StoreDone, StoreFailed
from worker_agent.cluster.storage.queue import StoreQueue
from worker_agent.cluster.storage.reopen import copy_wal, reopen_store
from worker_agent.cluster.storage.store import ShardStore, StoreSettings, create_store

ALONE = ShardView(1, 0, HASH_SPACE, 1, ReplicaRole.PRIMARY, "w1", ("w1",), (), is_initialized=False)


@dataclass
class RecordedShard:
    """A shard and everything it has reported or sent."""

    path: Path
    shard: LocalShard
    serving: list[bool] = field(default_factory=list)
    repairs: list[int] = field(default_factory=list)
    reports: list[session_pb2.ReplicaReport] = field(default_factory=list)
    sent: list[replication_pb2.ShardMessage] = field(default_factory=list)
    recorded: asyncio.Event = field(default_factory=asyncio.Event)
    scrub_stats: ScrubStats = field(default_factory=ScrubStats)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    async def next_change(self) -> None:
        """Wait for the shard's next change notification."""
        self.changed.clear()
        await self.changed.wait()

    def record[Item](self, items: list[Item], item: Item) -> None:
        """Append an item and wake `until`."""
        items.append(item)
        self.recorded.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the recorded items."""
        async with asyncio.timeout(WAIT_S):
            while not condition():
                self.recorded.clear()
                await self.recorded.wait()

    async def until_serving(self, wanted: bool) -> None:
        """Wait until the shard starts or stops serving."""
        async with asyncio.timeout(WAIT_S):
            while self.shard.is_serving != wanted:
                await self.next_change()

    async def put(self, key: str) -> None:
        """Write a key and flush it, so that the test can corrupt it in the database."""
        effects = replication_pb2.Effects(user="ann", effects=[replication_pb2.Effect(key=key, value=b"value")])
        await self.shard.submit(effects.SerializeToString())
        assert self.shard._queue is not None
        await self.shard._queue.call(lambda store: None)

    def overwrite_rows(self) -> None:
        """Corrupt every row by changing its value and length."""
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute("UPDATE entries SET value = x'00'")

    def flip(self) -> None:
        """Corrupt every row by changing one byte of its value."""
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute("UPDATE entries SET value = x'76616c7566'")

    async def corruption_reported(self) -> str:
        """Return the corruption that the shard reports to the leader."""
        stat = await self.shard.stats()
        assert stat is not None
        return stat.corruption

    async def scrub(self) -> None:
        """Run a full scrub round."""
        cursor = await self.shard.integrity.scrub(b"")
        while cursor:
            cursor = await self.shard.integrity.scrub(cursor)


@pytest.fixture
async def hosting(tmp_path: Path) -> AsyncIterator[RecordedShard]:
    """A shard that has one replica, which serves it."""
    async with commit_loop(tmp_path) as commits:
        context = ShardContext(
            node_id="w1",
            commits=commits,
            clock=SystemClock(),
            store_settings=StoreSettings(),
            replica_settings=ReplicaSettings(replica_lease_s=0.1, heartbeat_s=0.02),
            has_session_lease=lambda now: True,
            report=lambda report: made.record(made.reports, report),
            send=lambda node_id, message, is_response: made.record(made.sent, message),
            connected_peers=lambda: (),
            endpoint=lambda node_id: NodeAddress(node_id, ""),
            on_changed=lambda: made.changed.set(),
            changed=lambda: made.next_change(),
            on_serving=lambda shard, is_serving: made.serving.append(is_serving),
            on_repaired=lambda shard: made.record(made.repairs, shard.shard_id),
            idle=IdleShards(ReplicaSettings(), lambda shard_id: None, lambda shard_id: None, lambda *message: None),
        )
        shard = LocalShard(ALONE, tmp_path / "1.sqlite", context, Monotonic(0.0))
        made = RecordedShard(tmp_path / "1.sqlite", shard, scrub_stats=context.scrub_stats)
        await shard.open()
        shard.assign(replace(ALONE, is_initialized=True))
        await made.until_serving(True)
        yield made
        await shard.close()


async def test_serving_changes_are_reported_in_order(hosting: RecordedShard) -> None:
    """Each start and stop of serving is reported once, including the stop at close."""
    assert hosting.serving == [True]
    await hosting.put("a")
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, role=ReplicaRole.IN_SYNC, primary="w2"))
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=3))
    await hosting.until_serving(True)
    assert hosting.serving == [True, False, True]
    await hosting.shard.close()
    await hosting.shard.close()
    assert hosting.serving == [True, False, True, False]


async def test_application_does_not_own_a_restoring_shard(hosting: RecordedShard) -> None:
    """The application acquires a shard only when its backup is fully loaded."""
    hosting.shard.assign(replace(ALONE, is_initialized=True, restoring_from="backup"))
    assert hosting.serving == [True, False]
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2))
    await hosting.until_serving(True)
    assert hosting.serving == [True, False, True]


async def test_snapshot_does_not_see_later_writes(hosting: RecordedShard) -> None:
    """Writes and ordinary reads continue while an export holds its snapshot."""
    await hosting.put("a")
    reader = hosting.shard.reader
    assert reader is not None
    with reader.snapshot() as snapshot:
        await hosting.put("b")
        assert (snapshot.keys("ann", 10), reader.keys("ann", 10)) == (["a"], ["a", "b"])


async def test_a_last_copy_accepts_writes_again_after_a_failed_sync(
    hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store reopens without a restart or a new write, even if the first attempts fail."""
    faults = ["it still cannot sync", "too many open files"]

    def write_log(path: Path) -> None:
        if len(faults) == 2:
            raise OSError(faults.pop(0))
        copy_wal(path)

    def open_store(store: ShardStore, logged: Sequence[LogRecord]) -> ShardStore:
        if faults:
            store.close()
            raise OSError(faults.pop())
        return reopen_store(store, logged)

    monkeypatch.setattr(store_queue, "copy_wal", write_log)
    monkeypatch.setattr(store_queue, "reopen_store", open_store)
    monkeypatch.setattr(store_queue, "REOPEN_DELAY_S", 0.05)
    monkeypatch.setattr(core, "WRITE_PROBE_INTERVAL_S", 0.1)
    await hosting.put("a")
    assert hosting.shard._queue is not None
    store = hosting.shard._queue.store
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
    with pytest.raises(SyncFailed), store._writer.transaction(is_durable=True):
        raise error
    with pytest.raises(OutcomeUnknown, match="fsync failed"):
        await hosting.put("b")
    assert "fsync failed" in hosting.shard.problem
    async with asyncio.timeout(WAIT_S):
        while hosting.shard.problem:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.01)
    await hosting.put("c")
    assert not faults
    assert hosting.shard.reader is not None
    assert [item.key for item in hosting.shard.reader.scan("ann", "", "", 9)] == ["a", "c"]


async def test_a_failed_operation_drops_operations_queued_during_its_batch(tmp_path: Path) -> None:
    """The replica forgets both after the failure, so the store must not run the later one."""
    events: asyncio.Queue[Any] = asyncio.Queue()

    def take(event: Any) -> None:
        events.put_nowait(event)
        if event.operation == SeeEpoch(1):
            queue.put(SeeEpoch(2))
            queue.start()

    async with commit_loop(tmp_path) as commits:
        queue = StoreQueue(create_store(tmp_path / "1.sqlite", 1, 0, HASH_SPACE), commits, take)
        queue.put(SeeEpoch(1))
        queue.put(ReadLog("w2", 0))
        queue.start()
        async with asyncio.timeout(WAIT_S):
            assert [type(await events.get()) for _ in range(2)] == [StoreDone, StoreFailed]
        await queue.close()
        assert queue.store.position().epoch_seen == 1


async def test_a_corrupt_last_copy_stays_in_service(hosting: RecordedShard, caplog: pytest.LogCaptureFixture) -> None:
    """Its intact rows exist nowhere else, so the shard logs the corruption and keeps serving."""
    await hosting.put("a")
    await hosting.scrub()
    assert not caplog.records, "an intact store logs nothing"
    hosting.overwrite_rows()
    await hosting.scrub()
    assert "the last copy is corrupt and stays in service" in caplog.text
    assert hosting.shard.is_serving
    await hosting.put("b")
    assert "does not match" in await hosting.corruption_reported()
    assert (hosting.scrub_stats.found, hosting.scrub_stats.repaired) == (1, 0)


async def test_overwriting_a_corrupt_row_repairs_the_copy(
    hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The report to the leader ends without another scrub round, even if the row's log record is corrupt too."""
    monkeypatch.setattr(integrity, "RECHECK_S", 0.01)
    await hosting.put("a")
    hosting.flip()
    with closing(sqlite3.connect(hosting.path)) as connection, connection:
        assert connection.execute("UPDATE log SET crc = crc + 1").rowcount
    await hosting.scrub()
    assert await hosting.corruption_reported()
    assert hosting.scrub_stats.bytes == 0, "what is damaged does not count as checked"
    await hosting.put("a")
    await hosting.until(lambda: bool(hosting.repairs))
    assert await hosting.corruption_reported() == ""
    assert (hosting.scrub_stats.found, hosting.scrub_stats.repaired) == (1, 1)
    await hosting.put("b")


@pytest.mark.parametrize("finder", ["write", "scrub"])
async def test_a_last_copy_rebuilds_a_corrupt_index(
    hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch, finder: str
) -> None:
    """It stays in service, although SQLite refuses to change a row whose index entry it cannot find."""
    monkeypatch.setattr(integrity, "RECHECK_S", 0.01)
    key = f"{TIMER_PREFIX}1"
    await hosting.put(key)
    assert flip([hosting.path, hosting.path.with_suffix(".sqlite-wal")], f"{key}ann".encode())
    if finder == "write":
        await hosting.put(key)
    else:
        await hosting.scrub()
        await hosting.until(lambda: bool(hosting.scrub_stats.repaired))
    await hosting.put("b")
    assert hosting.shard.reader is not None
    assert [entry.user for entry in hosting.shard.reader.scan_index(TIMER_PREFIX, 9)] == ["ann"]


async def test_a_corrupt_last_copy_is_abandoned_once_another_is_in_sync(hosting: RecordedShard) -> None:
    """The replica reports LOST, and its files are not reused."""
    await hosting.put("a")
    hosting.overwrite_rows()
    await hosting.scrub()
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, in_sync=("w1", "w2")))
    assert hosting.shard.state == "lost"
    assert hosting.shard.integrity.is_abandoned
    assert hosting.reports[-1].progress == session_pb2.REPLICA_PROGRESS_LOST


async def test_a_corrupt_last_copy_sends_no_rows(hosting: RecordedShard) -> None:
    """The first chunk would make the receiver discard an older copy, so all rows are verified first."""
    for key in ("a", "b"):
        await hosting.put(key)
    hosting.overwrite_rows()
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, joining=("w2",)))
    hosting.shard.feed(PeerConnected("w2"))
    position = replication_pb2.ShardMessage(shard_id=1, epoch=2, position=replication_pb2.ReplicaPosition())
    await hosting.until(lambda: any(message.HasField("probe") for message in hosting.sent))
    hosting.shard.feed(PeerMessage("w2", position, True))
    await hosting.until(lambda: bool(hosting.reports[-1].lagging))
    assert list(hosting.reports[-1].lagging) == ["w1", "w2"]
    assert "w1 cannot read its rows: " in hosting.reports[-1].reason
    assert "w2 cannot be given a copy" in hosting.reports[-1].reason
    assert "will be rebuilt" not in hosting.reports[-1].reason, "there is no other one"
    assert not any(message.HasField("copy_chunk") for message in hosting.sent)
    assert "does not match" in await hosting.corruption_reported()
    assert hosting.shard.is_serving
    await hosting.put("b")


async def test_a_last_copy_with_a_corrupt_log_record_sends_rows_instead(
    hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A returning replica that needs the record gets a full copy, and the shard keeps serving."""
    monkeypatch.setattr(progress, "TAIL_RECORDS_MAX", 0)
    for key in ("a", "b", "c", "d"):
        await hosting.put(key)
    with closing(sqlite3.connect(hosting.path)) as connection, connection:
        connection.execute("UPDATE log SET payload = x'00' WHERE sequence = 2")
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, joining=("w2",)))
    hosting.shard.feed(PeerConnected("w2"))
    position = replication_pb2.ReplicaPosition(last_sequence=1, last_epoch=1, applied_sequence=1, is_complete=True)
    for _ in range(2):
        await hosting.until(lambda: any(message.HasField("probe") for message in hosting.sent))
        hosting.sent.clear()
        hosting.shard.feed(
            PeerMessage("w2", replication_pb2.ShardMessage(shard_id=1, epoch=2, position=position), True)
        )
    await hosting.until(lambda: any(message.HasField("copy_chunk") for message in hosting.sent))
    assert hosting.shard.is_serving
    assert "log record 2 does not match" in await hosting.corruption_reported()


async def test_a_hung_write_is_reported(hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shard reports a problem until the write returns, and keeps serving reads."""
    begun, goes_on = asyncio.Event(), threading.Event()
    loop, write = asyncio.get_running_loop(), CommitLog.write

    def hang(log: CommitLog, offset: int, frame: bytes) -> None:
        loop.call_soon_threadsafe(begun.set)
        goes_on.wait(WAIT_S)
        write(log, offset, frame)

    monkeypatch.setattr(CommitLog, "write", hang)
    writing = asyncio.create_task(hosting.put("a"))
    await begun.wait()
    assert not hosting.shard.problem, "it may only be slow"
    monkeypatch.setattr(shard_module, "HUNG_WRITE_FACTOR", 0.0)
    assert "is hung" in hosting.shard.problem
    assert hosting.shard.is_serving, "its reads go on"
    goes_on.set()
    await writing
    assert not hosting.shard.problem


async def test_a_corrupt_last_copy_is_not_sealed(hosting: RecordedShard) -> None:
    """A split of it would fail, so it keeps serving. It is sealed once it is intact."""
    await hosting.put("a")
    assert not hosting.shard.report_corruption(CorruptData("a row"))
    hosting.shard.assign(replace(ALONE, is_initialized=True, is_sealed=True))
    assert hosting.shard.is_serving
    hosting.shard.integrity.corruption = ""
    hosting.flip()
    hosting.shard.assign(replace(ALONE, is_initialized=True))
    hosting.shard.assign(replace(ALONE, is_initialized=True, is_sealed=True))
    async with asyncio.timeout(WAIT_S):
        while not hosting.shard.integrity.verification_error:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.01)
    assert hosting.shard.is_serving, "verification finds corruption that no read has found"
    hosting.shard.integrity.reset()
    await hosting.put("a")
    hosting.shard.assign(replace(ALONE, is_initialized=True))
    hosting.shard.assign(replace(ALONE, is_initialized=True, is_sealed=True))
    await hosting.until(lambda: hosting.reports[-1].progress == session_pb2.REPLICA_PROGRESS_HANDED_OFF)


async def test_concurrent_verifications_read_the_store_once(
    hosting: RecordedShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Callers share the running verification, and each is told when it ends."""
    await hosting.put("a")
    cursors: list[bytes] = []
    scrub_batch = ShardStore.scrub_batch

    def record(store: ShardStore, cursor: bytes) -> tuple[bytes, int]:
        cursors.append(cursor)
        return scrub_batch(store, cursor)

    monkeypatch.setattr(ShardStore, "scrub_batch", record)
    finished: list[str] = []
    hosting.shard.integrity.verify(lambda: hosting.record(finished, "split"))
    hosting.shard.integrity.verify(lambda: hosting.record(finished, "copy"))
    await hosting.until(lambda: len(finished) == 2)
    assert cursors.count(b"") == 1


async def test_a_reset_discards_the_running_verification(hosting: RecordedShard) -> None:
    """A verification that began before the store was replaced must not decide whether the new store is intact."""
    await hosting.put("a")
    hosting.flip()
    finished: list[str] = []
    hosting.shard.integrity.verify(lambda: hosting.record(finished, "old"))
    await asyncio.sleep(0)  # Let it queue its first read.
    hosting.shard.integrity.reset()
    await hosting.put("a")
    assert (hosting.shard.integrity.is_verified, hosting.shard.integrity.corruption) == (False, "")
    hosting.shard.integrity.verify(lambda: hosting.record(finished, "new"))
    await hosting.until(lambda: "new" in finished)
    assert (finished, hosting.shard.integrity.verification_error) == (["new"], "")


async def test_verification_continues_after_a_failed_write(hosting: RecordedShard) -> None:
    """A failed write drops the verification's queued read, which is retried."""
    await hosting.put("a")
    queue, looked = hosting.shard._queue, asyncio.Event()
    assert queue is not None
    hosting.shard.integrity.verify(looked.set)
    await asyncio.sleep(0)
    queue._drop()
    async with asyncio.timeout(WAIT_S):
        await looked.wait()
    assert (hosting.shard.integrity.is_verified, hosting.shard.integrity.verification_error) == (True, "")


async def test_a_read_that_finds_corruption_abandons_the_copy(hosting: RecordedShard) -> None:
    """With another copy, the replica is abandoned at once. A last copy stays and reports the corruption."""
    await hosting.put("a")
    assert not hosting.shard.report_corruption(CorruptData("a row"))
    assert (hosting.shard.is_serving, await hosting.corruption_reported()) == (True, "a row")
    hosting.shard.integrity.corruption = ""
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, in_sync=("w1", "w2")))
    assert hosting.shard.report_corruption(CorruptData("a row"))
    assert hosting.shard.report_corruption(CorruptData("another row"))
    assert hosting.shard.state == "lost"
    assert (hosting.scrub_stats.found, hosting.serving) == (1, [True, False])


async def test_a_scrub_that_finds_corruption_abandons_the_copy(hosting: RecordedShard) -> None:
    """With another copy, the replica stops serving, reports LOST and is not scrubbed again."""
    await hosting.put("a")
    hosting.shard.assign(replace(ALONE, is_initialized=True, epoch=2, in_sync=("w1", "w2")))
    hosting.overwrite_rows()
    await hosting.scrub()
    assert hosting.shard.state == "lost"
    assert hosting.serving == [True, False]
    assert hosting.reports[-1].progress == session_pb2.REPLICA_PROGRESS_LOST
    assert "does not match" in hosting.reports[-1].reason
    assert await hosting.shard.integrity.rows() == 0


class Peers:
    """Fake peer streams that record the messages sent."""

    def __init__(self) -> None:
        self.sent: list[replication_pb2.ShardMessage] = []
        self._answered = asyncio.Event()
        self.reported = asyncio.Event()
        """Set when a report is sent to the leader."""

    def send(self, node_id: str, message: replication_pb2.ShardMessage, *, is_response: bool) -> None:
        """Record a message."""
        self.sent.append(message)
        self._answered.set()

    def follow(self, peers: object) -> None:
        """Connect to no peers."""

    def open_peers(self) -> tuple[str, ...]:
        """Return no peers."""
        return ()

    async def answer(self, shards: Shards, probe: replication_pb2.ShardMessage) -> replication_pb2.ShardMessage:
        """Send a probe as the primary and return the response."""
        self._answered.clear()
        shards.on_message("w2", probe, False)
        async with asyncio.timeout(WAIT_S):
            await self._answered.wait()
        return self.sent[-1]


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[tuple[Shards, Peers]]:
    """A worker's shards, none yet."""
    shards, peers = (
        Shards(
            "w1", tmp_path, SystemClock(), StateSettings(), ReplicaSettings(), lambda now: True,
            lambda report: peers.reported.set(),
        ),
        Peers(),
    )  # fmt: skip
    shards.attach(peers)
    yield shards, peers
    await shards.close()


FOLLOWING = replace(ALONE, role=ReplicaRole.IN_SYNC, primary="w2", in_sync=("w1", "w2"))


async def until_open(shards: Shards) -> None:
    """Returns once every replica has its store."""
    async with asyncio.timeout(WAIT_S):
        while not all(shard.is_open for shard in shards.shards):
            await shards.changed()


async def test_a_probe_learns_that_the_store_is_opening(host: tuple[Shards, Peers]) -> None:
    """The refusal distinguishes an opening store from a missing one. An open store returns its position."""
    shards, peers = host
    shards.follow([FOLLOWING], {}, 0)
    probe = replication_pb2.ShardMessage(shard_id=1, epoch=1, probe=replication_pb2.Probe(sent_at_us=1))
    shards.on_message("w2", probe, False)
    shards.on_message("w2", replication_pb2.ShardMessage(shard_id=9, epoch=1), False)
    assert [(message.shard_id, message.refuse.is_opening) for message in peers.sent] == [(1, True), (9, False)]
    await until_open(shards)
    assert (await peers.answer(shards, probe)).WhichOneof("message") == "position"


async def test_a_direct_handoff_updates_the_shard_view(host: tuple[Shards, Peers]) -> None:
    """The successor becomes primary in the next epoch before its assignment arrives."""
    shards, peers = host
    shards.follow([replace(FOLLOWING, is_initialized=False)], {}, 0)
    await until_open(shards)
    probe = replication_pb2.ShardMessage(shard_id=1, epoch=1, probe=replication_pb2.Probe(sent_at_us=1))
    assert (await peers.answer(shards, probe)).WhichOneof("message") == "position"
    handoff = replication_pb2.Handoff(successor="w1", holders=["w1", "w2"])
    shards.on_message("w2", replication_pb2.ShardMessage(shard_id=1, epoch=1, handoff=handoff), False)
    await shards.changed()
    shard = shards.shards[0]
    assert (shard.view.epoch, shard.view.role, shard.view.primary) == (2, ReplicaRole.PRIMARY, "w1")
    shards.follow([replace(FOLLOWING, is_initialized=True)], {}, 0)
    assert shard.view.epoch == 2, "an assignment from before the cutover is late"


async def test_a_store_that_is_corrupt_at_open_is_reported_lost(host: tuple[Shards, Peers], tmp_path: Path) -> None:
    """It is never served, and is recreated when the replica is assigned as joining."""
    shards, peers = host
    shards.follow([FOLLOWING], {}, 0)
    await until_open(shards)
    shards.follow([], {}, 0)
    path = tmp_path / "1.sqlite"
    await asyncio.gather(*shards._closing.values())
    path.write_bytes(b"rubbish!" * 512 + path.read_bytes()[4_096:])
    peers.reported.clear()
    shards.follow([FOLLOWING], {}, 0)
    shard = shards.shards[0]
    async with asyncio.timeout(WAIT_S):
        await peers.reported.wait()
    assert shard.last_report is not None
    assert shard.last_report.progress == session_pb2.REPLICA_PROGRESS_LOST
    assert not shard.is_serving
    shards.follow([replace(FOLLOWING, role=ReplicaRole.JOINING, epoch=2, in_sync=("w2",), joining=("w1",))], {}, 0)
    await until_open(shards)
    assert shard.state == "copying"


async def test_an_open_store_responds_while_others_are_opening(
    host: tuple[Shards, Peers], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A starting worker opens hundreds of stores, and must not look unresponsive meanwhile."""
    shards, peers = host
    shards.follow([FOLLOWING], {}, 0)
    await until_open(shards)
    may_open = threading.Event()

    def find_late(*arguments: Any, **options: Any) -> Any:
        may_open.wait(WAIT_S)
        return find_store(*arguments, **options)

    monkeypatch.setattr("worker_agent.cluster.shards.shard.find_store", find_late)
    width = HASH_SPACE // 100
    others = [replace(FOLLOWING, shard_id=id, lo=id * width, hi=(id + 1) * width) for id in range(2, 50)]
    shards.follow([FOLLOWING, *others], {}, 0)
    await asyncio.sleep(0)  # Their openings begin.
    try:
        probe = replication_pb2.ShardMessage(shard_id=1, epoch=2, probe=replication_pb2.Probe(sent_at_us=1))
        assert (await peers.answer(shards, probe)).WhichOneof("message") == "position"
        assert not may_open.is_set()
    finally:
        may_open.set()
    await until_open(shards)
