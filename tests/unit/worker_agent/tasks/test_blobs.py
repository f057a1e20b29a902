"""Blob rows and their collection, on the real state core with a manual clock, and large values in `AppTester`."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from compression import zstd
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.blob_pb2 import BlobHolder, ReadBlobPartRequest, WriteBlobPartRequest
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import CorruptData, InvalidRequest, Overloaded, PayloadTooLarge, Refused
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import PART_BYTES, Reference
from tests.support.apps.large import app, digest, noise
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent import App, Context
from worker_agent.cluster.blobs.collector import BlobCollector
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.state.limits import journal_bytes, state_size
from worker_agent.cluster.storage.interface import UserSize
from worker_agent.sdk.handler import Handler
from worker_agent.tasks.blobs.service import BlobService
from worker_agent.testing import AppTester

DATA = noise(2 * PART_BYTES + 1)
SETTINGS = BlobSettings(user_bytes_max=4 * PART_BYTES)


class MemoryBucket:
    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.loses_answers = False

    def name(self, owner: str, chunk_hash: str, nonce: str) -> str:
        return f"{chunk_hash}-{nonce}"

    async def put(self, name: str, data: bytes) -> None:
        self.objects[name] = data
        if self.loses_answers:
            raise Overloaded("no answer")

    async def get(self, name: str) -> bytes:
        return self.objects.get(name, b"")

    async def delete(self, name: str) -> None:
        self.objects.pop(name, None)


class World:
    """One user's blobs, as a `BlobStore`."""

    def __init__(self, has_bucket: bool) -> None:
        self.clock, self.bucket, self.shard = ManualClock(), MemoryBucket(), FakeShard(Rows())
        self.state = LocalState(FakeHost(self.shard))
        self.rows = BlobRows(self.state.core, self.bucket if has_bucket else None, SETTINGS, self.clock)
        self.running: set[str] = set()
        self._collector = BlobCollector(lambda: [self.shard], self.rows, self._released)

    async def _released(self, holders: Sequence[BlobHolder]) -> list[int]:
        return [index for index, holder in enumerate(holders) if holder.task_id not in self.running]

    async def open(self, digest: str) -> tuple[str, bool]:
        return (blob_id := secrets.token_hex(16)), await self.rows.open("ann", blob_id, None, None)

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        for _ in range(2):  # Every call can be repeated.
            await self.rows.write_part("ann", blob_id, index, data)

    async def finish(self, reference: Reference) -> None:
        await self.rows.finish("ann", reference)

    async def read_part(self, blob_id: str, index: int) -> bytes:
        return await self.rows.read_part("ann", blob_id, index)

    async def refer(self, reference: Reference | None, key: str = "key") -> None:
        await self.rows.write("ann", [Mutation(key=key, put=str(reference).encode())])

    async def collect(self, passes: int) -> None:
        for _ in range(passes):
            self.clock.advance(SETTINGS.grace_s)
            await self._collector.collect()

    async def is_empty(self) -> bool:
        return not self.bucket.objects and {each.key for each in (await self.rows.scan("ann", "")).items} <= {"key"}


@pytest.fixture(params=["embedded", "bucket"])
async def world(request: pytest.FixtureRequest) -> World:
    return World(request.param == "bucket")


async def test_a_shared_chunk_stays_until_its_last_blob_is_replaced(world: World) -> None:
    await world.refer(first := await transfer.upload(world, DATA))
    await world.refer(second := await transfer.upload(world, [DATA, b"more"]))
    await world.collect(1)
    assert await transfer.download_value(world, first) == DATA  # A download in progress can finish.
    await world.collect(3)
    assert await transfer.download_value(world, second) == DATA + b"more"
    with pytest.raises(Refused):
        await transfer.download_value(world, first)
    await world.refer(None)
    await world.collect(2)
    assert await world.is_empty()


@pytest.mark.parametrize("passes", range(3))
async def test_a_late_reference_is_either_kept_or_refused(world: World, passes: int) -> None:
    reference = await transfer.upload(world, DATA)
    await world.collect(passes)
    if passes:
        with pytest.raises(Refused, match="upload it again"):
            await world.refer(reference)
    if passes < 2:
        world.running.add("task")
        await world.rows.open("ann", reference.id, BlobHolder(task_id="task"), reference.size_bytes)
        await world.collect(5)
        await world.refer(reference)
        world.running.clear()
        await world.collect(5)
        assert await transfer.download_value(world, reference) == DATA


async def test_an_upload_that_is_cut_off_cannot_be_used_and_is_collected(world: World) -> None:
    blob_id, _ = await world.open("")
    await world.write_part(blob_id, 1, b"second")
    for use in (world.finish, world.refer, lambda each: world.read_part(each.id, 1)):
        with pytest.raises((InvalidRequest, Refused)):
            await use(Reference(blob_id, 2 * PART_BYTES))
    world.bucket.loses_answers = True
    await asyncio.gather(world.write_part(blob_id, 0, b"first"), return_exceptions=True)
    await world.collect(2)
    assert await world.is_empty()


async def test_the_collector_leaves_a_user_alone_until_the_next_write(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another user's writes do not make it look again."""
    await world.refer(await transfer.upload(world, DATA))
    await world.collect(4)
    with monkeypatch.context() as patch:
        patch.setattr(world.rows, "pages", None)
        await world.rows.write("bob", [Mutation(key="key", put=b"1")])
        await world.collect(2)
    await world.refer(None)
    await world.collect(3)
    assert await world.is_empty()


async def test_a_new_primary_collects_what_the_last_one_left(world: World) -> None:
    """It has seen no write of that user."""
    await transfer.upload(world, DATA)
    world.rows.take_written_users()
    await world.collect(3)
    assert await world.is_empty()


async def test_a_full_user_is_refused_until_space_is_freed(world: World) -> None:
    await world.refer(await transfer.upload(world, DATA))
    with pytest.raises(PayloadTooLarge, match="user_bytes_max"):
        await transfer.upload(world, noise(len(DATA), seed=1))
    await world.refer(None)
    await world.collect(3)
    assert await world.is_empty()
    await transfer.upload(world, noise(len(DATA), seed=1))


async def test_the_bucket_keeps_its_objects_during_an_export_and_they_are_verified() -> None:
    world = World(has_bucket=True)
    reference = await transfer.upload(world, b"data")
    (name,) = world.bucket.objects
    world.bucket.objects[name] = zstd.compress(b"evil")
    with pytest.raises(CorruptData):
        await transfer.download_value(world, reference)
    with world.rows.keeping_objects():
        await world.collect(3)
        assert world.bucket.objects
    await world.collect(1)
    assert await world.is_empty()


async def test_blobs_count_neither_as_state_nor_as_journals(world: World) -> None:
    await world.refer(reference := await transfer.upload(world, DATA))
    assert state_size(world.shard.rows, "ann") == UserSize(1, len(f"key{reference}"))
    assert journal_bytes(world.shard.rows, "ann") < len(DATA) // 100


def test_a_part_cannot_expand_beyond_its_size() -> None:
    with pytest.raises(CorruptData):
        transfer.decompress(Reference("", 2 * PART_BYTES), 0, zstd.compress(bytes(PART_BYTES + 1)))


def test_a_truncated_part_is_corrupt() -> None:
    with pytest.raises(CorruptData):
        transfer.decompress(Reference("", 4), 0, zstd.compress(b"four")[:-1])


@pytest.mark.parametrize("source", ["text", ["text"], [1], 7])
async def test_only_bytes_can_be_uploaded(source: Any) -> None:
    with pytest.raises(InvalidRequest, match="pass bytes"):
        await transfer.upload(World(has_bucket=False), source)


async def test_the_tester_takes_large_values_through_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Handler, "is_cheap", lambda *_: True)  # The trial of large arguments forks.
    tester, size_bytes = AppTester(app), 2 << 20
    tester.state["ann"]["text"] = "x" * size_bytes
    with pytest.raises(RuntimeError):
        await tester.run("remember", {"size_bytes": size_bytes}, user="ann", task_id="t")
    assert await tester.run("remember", {"size_bytes": size_bytes}, user="ann", task_id="t") == [True, size_bytes]
    assert [arguments for _, arguments, _ in tester.children.values()] == [tester.state["ann"]]


async def test_the_tester_commits_blobs_with_the_task() -> None:
    tester = AppTester(app)
    tester.blobs["ann"]["a"] = DATA
    with pytest.raises(RuntimeError):
        await tester.run("copy", {"source": "a", "target": "b", "fails": True}, user="ann")
    assert await tester.run("move", {"source": "a", "target": "c"}, user="ann") == [None, digest(DATA), ["c"]]
    assert tester.blobs["ann"] == {"c": DATA}
    with pytest.raises(FileNotFoundError):
        await tester.run("move", {"source": "a", "target": "c"}, user="ann")


async def test_a_source_that_fails_leaves_the_old_blob() -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield DATA
        raise ConnectionError

    own = App()

    @own.task
    async def download(ctx: Context) -> int | None:
        with pytest.raises(ConnectionError):
            await ctx.blobs.put("a", broken())
        return await ctx.blobs.size("a")

    tester = AppTester(own)
    tester.blobs["ann"]["a"] = b"old"
    assert await tester.run("download", user="ann") == 3


async def link(world: World, *links: Reference) -> Reference:
    blob_id, _ = await world.open("")
    await world.rows.finish("ann", reference := Reference(blob_id, 0), links)
    return reference


async def test_a_blob_lasts_as_long_as_one_that_links_to_it(world: World) -> None:
    kept, dropped = await transfer.upload(world, DATA), await transfer.upload(world, b"old")
    await world.refer(await link(world, kept, dropped))
    await world.collect(5)
    assert await transfer.download_value(world, dropped) == b"old"
    await world.refer(await link(world, kept))
    await world.collect(5)
    assert await transfer.download_value(world, kept) == DATA
    with pytest.raises(Refused):
        await link(world, dropped)
    await world.refer(None)
    await world.collect(4)
    assert await world.is_empty()


@pytest.mark.parametrize("passes", range(5))
async def test_a_blob_that_can_still_be_opened_has_all_its_links(world: World, passes: int) -> None:
    root = await link(world, pack := await transfer.upload(world, DATA))
    await world.collect(passes)
    try:
        await world.rows.open("ann", root.id, None, root.size_bytes)
    except Refused:
        assert passes > 1
        return
    await world.refer(await link(world, pack))
    await world.collect(6)
    assert await transfer.download_value(world, pack) == DATA


@pytest.mark.usefixtures("virtual_time")
async def test_only_uploads_slow_down_beside_other_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large argument is written once and read twice, so slow reads would more than double its time."""
    world = World(has_bucket=False)
    monkeypatch.setattr(BlobRows, "is_worker_busy", True)
    service = BlobService(world.rows, AsyncMock(), AsyncMock())
    monkeypatch.setattr(service, "_authorize", AsyncMock())
    reference = await transfer.upload(world, DATA)
    now_s = asyncio.get_running_loop().time
    part_s = PART_BYTES / SETTINGS.bytes_per_s

    started_s = now_s()
    for _ in range(100):
        await service.ReadBlobPart(ReadBlobPartRequest(user="ann", id=reference.id), Mock())
    assert now_s() - started_s == pytest.approx(100 * part_s, rel=0.05)

    started_s = now_s()
    for _ in range(100):
        await service.WriteBlobPart(WriteBlobPartRequest(user="ann", id=reference.id, data=bytes(PART_BYTES)), Mock())
    assert now_s() - started_s == pytest.approx(4 * 100 * part_s, rel=0.05)
