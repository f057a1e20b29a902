"""The host of a worker's shards: questions that come before a store is open, and where to ask once a shard has gone."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.v1 import replication_pb2, session_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, SystemClock, WallMs
from tests.support.waiting import WAIT_S
from worker_agent.cluster.replication.interface import ReplicaRole, ReplicaSettings, ShardView
from worker_agent.cluster.shards import opening
from worker_agent.cluster.shards import shard as shard_module
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.opening import find_store
from worker_agent.cluster.state.interface import Elsewhere, NodeAddress
from worker_agent.cluster.storage.files import prepare_set_aside_directory
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.store import create_store, open_store

JOINING = ShardView(1, 0, HASH_SPACE, 2, ReplicaRole.JOINING, "w1", ("w1",), ("w2",))
IN_SYNC = ShardView(1, 0, HASH_SPACE, 3, ReplicaRole.IN_SYNC, "w1", ("w1", "w2"), ())


class Peers:
    """The streams to other workers: what was said over them."""

    def __init__(self) -> None:
        self.said: asyncio.Queue[replication_pb2.ShardMessage] = asyncio.Queue()

    def follow(self, peers: object) -> None:
        """Nothing to do: nobody is there."""

    def open_peers(self) -> tuple[str, ...]:
        return ()

    def send(self, node_id: str, message: replication_pb2.ShardMessage, *, is_response: bool) -> None:
        if is_response:
            self.said.put_nowait(message)


def make(path: Path, restored_cluster_id: str = "", **settings: Any) -> tuple[Shards, Peers]:
    """A host without peers."""
    shards = Shards(
        "w2",
        path,
        SystemClock(),
        StateSettings(scrub_interval_s=0, **settings),
        ReplicaSettings(),
        lambda now: True,
        lambda report: None,
        restored_cluster_id=restored_cluster_id,
    )
    peers = Peers()
    shards.attach(peers)
    return shards, peers


async def test_early_probe_is_answered_once_the_store_opens(tmp_path: Path) -> None:
    """A primary that hears of a new replica first is told that there is no store, and where it stands once there is."""
    shards, peers = make(tmp_path)
    try:
        probe = replication_pb2.ShardMessage(shard_id=1, epoch=2, probe=replication_pb2.Probe(sent_at_us=5))
        shards.on_message("w1", probe, False)
        assert (await peers.said.get()).WhichOneof("message") == "refuse"
        shards.follow([JOINING], {"w1": "here:1"}, 0)
        async with asyncio.timeout(WAIT_S):
            answer = await peers.said.get()
        assert answer.position.sent_at_us == 5
    finally:
        await shards.close()


async def test_both_halves_of_a_split_are_created_together(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """They are made of the same files, one right after the other: neither finds them in use and waits to try again."""
    shards, _ = make(tmp_path)
    whole = ShardView(1, 0, HASH_SPACE, 1, ReplicaRole.PRIMARY, "w2", ("w2",), (), is_initialized=False)
    middle = HASH_SPACE // 2
    halves = [
        ShardView(shard_id, lo, hi, 3, ReplicaRole.PRIMARY, "w2", ("w2",), (), parents=(1,))
        for shard_id, lo, hi in ((2, 0, middle), (3, middle, HASH_SPACE))
    ]

    async def are_open(count: int) -> None:
        async with asyncio.timeout(WAIT_S):
            while [shard.is_open for shard in shards.shards] != [True] * count:
                await shards.changed()

    try:
        shards.follow([whole], {}, 0)
        await are_open(1)
        shards.follow(halves, {}, 0)
        await are_open(2)
        assert not caplog.records, caplog.text
        async with asyncio.timeout(WAIT_S):
            while (tmp_path / "1.sqlite").exists():  # noqa: ASYNC110 - there is no event for this
                await asyncio.sleep(0.01)
    finally:
        await shards.close()


async def test_released_store_is_not_checkpointed(tmp_path: Path) -> None:
    """Its database stays as it is, and whoever comes back to the shard finds the rest in the write-ahead log."""
    path = tmp_path / "1.sqlite"
    store = create_store(path, 1, 0, HASH_SPACE)
    empty = path.read_bytes()
    store.append([LogRecord(1, 1, WallMs(0), replication_pb2.Effects(user="ann").SerializeToString())])
    store.close(checkpoints=False)
    shards, _ = make(tmp_path)
    try:
        shards.follow([JOINING], {}, 0)
        async with asyncio.timeout(WAIT_S):
            while not shards.shards[0].is_open:
                await shards.changed()
        shards.follow([], {}, 0)
    finally:
        await shards.close()
    assert path.read_bytes() == empty
    with closing(open_store(path, 1, 0, HASH_SPACE)) as kept:
        assert kept.position().last == 1


async def test_new_owner_of_a_released_shard_is_known_without_shared_shards(tmp_path: Path) -> None:
    """The assignment that takes the last shard away names no peers; requests are passed on all the same."""
    shards, _ = make(tmp_path)
    try:
        shards.follow([IN_SYNC], {"w1": "here:1"}, 0)
        shards.follow([], {}, 0)
        found = shards.locate(7)
        assert isinstance(found, Elsewhere)
        assert found.primary == NodeAddress("w1", "here:1")
    finally:
        await shards.close()


async def test_moved_half_of_a_split_redirects_to_its_new_owner(tmp_path: Path) -> None:
    """A worker that gave a half up names who has it, and not itself, which had the whole before."""
    shards, _ = make(tmp_path)
    whole = ShardView(1, 0, HASH_SPACE, 1, ReplicaRole.PRIMARY, "w2", ("w2",), (), is_initialized=False)
    middle = HASH_SPACE // 2
    first, second = (
        ShardView(shard_id, lo, hi, 3, ReplicaRole.PRIMARY, "w2", ("w2",), (), parents=(1,))
        for shard_id, lo, hi in ((2, 0, middle), (3, middle, HASH_SPACE))
    )
    try:
        shards.follow([whole], {}, 0)
        shards.follow([first, second], {}, 0)
        shards.follow([replace(first, epoch=5, role=ReplicaRole.IN_SYNC, primary="w3"), second], {"w3": "there:3"}, 0)
        shards.follow([second], {}, 0)
        assert shards.locate(7) == Elsewhere(2, 5, NodeAddress("w3", "there:3"))
        assert not isinstance(shards.locate(middle), Elsewhere)
    finally:
        await shards.close()


async def test_split_parent_is_kept_until_its_child_is_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that is full for long costs no data: nobody hears of a loss, and the half is made once there is room."""
    shards, _ = make(tmp_path)
    whole = ShardView(1, 0, HASH_SPACE, 1, ReplicaRole.PRIMARY, "w2", ("w2",), (), is_initialized=False)
    half = ShardView(2, 0, HASH_SPACE // 2, 3, ReplicaRole.PRIMARY, "w2", ("w2",), (), parents=(1,))
    has_room, tried = asyncio.Event(), asyncio.Event()
    loop, attempts = asyncio.get_running_loop(), itertools.count(1)

    def find_room(path: Path, view: ShardView, *rest: Any, replace_existing: bool) -> Any:
        if view.shard_id == 2 and not has_room.is_set():
            if next(attempts) == 10:
                loop.call_soon_threadsafe(tried.set)
            raise OSError("no space left on device")
        return find_store(path, view, *rest, replace_existing=replace_existing)

    monkeypatch.setattr(shard_module, "find_store", find_room)
    monkeypatch.setattr(opening, "OPEN_RETRY_S_MAX", 0.01)
    try:
        async with asyncio.timeout(WAIT_S):
            shards.follow([whole], {}, 0)
            while not shards.shards[0].is_open:
                await shards.changed()
            shards.follow([half], {}, 0)
            await tried.wait()
            assert not (await shards.stats()).copies
            assert (tmp_path / "1.sqlite").exists()
            assert "no space left" in shards.shards[0].problem
            assert not shards.reports()
            has_room.set()
            while not shards.shards[0].is_open:
                await shards.changed()
            # Only one half was made here, so the parent stays until the leader allows its deletion.
            [parent] = [copy for copy in (await shards.stats()).copies if not copy.is_open]
            shards.apply_copy_decisions(session_pb2.CopyDecisions(delete=[parent]))
            while (tmp_path / "1.sqlite").exists():  # noqa: ASYNC110 - nobody tells of it
                await asyncio.sleep(0.01)
    finally:
        await shards.close()


async def test_failed_initial_store_does_not_block_initialization(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a shard has no data the replica is given up: the others begin without it."""

    def fail(*arguments: Any, replace_existing: bool) -> Any:
        raise OSError("no space left on device")

    monkeypatch.setattr(shard_module, "find_store", fail)
    monkeypatch.setattr(opening, "OPEN_RETRY_S_MAX", 0.01)
    shards, _ = make(tmp_path)
    try:
        shards.follow([replace(IN_SYNC, is_initialized=False)], {"w1": "here:1"}, 0)
        async with asyncio.timeout(WAIT_S):
            while not (reports := shards.reports()):  # noqa: ASYNC110 - nobody tells of it
                await asyncio.sleep(0.01)
        assert [report.progress for report in reports] == [session_pb2.REPLICA_PROGRESS_LOST]
        assert "no space left" in reports[0].reason
    finally:
        await shards.close()


async def test_removal_interrupted_by_a_crash_is_completed(tmp_path: Path) -> None:
    """The next process removes what is left, with a database or without; a log that stands alone may be somebody's."""
    left = [tmp_path / f"7.sqlite{ending}" for ending in ("-old", "-wal", "-mark")] + [tmp_path / "8.sqlite-new"]
    alone = tmp_path / "9.sqlite-wal"
    for path in (*left, alone):
        path.write_bytes(b"")
    shards, _ = make(tmp_path, delete_delay_s=0.0)
    shards.follow([], {}, 0)
    async with asyncio.timeout(WAIT_S):
        while any(path.exists() for path in left):  # noqa: ASYNC110 - nobody tells of it
            await asyncio.sleep(0.01)
    await shards.close()
    assert alone.exists()


async def test_stores_unknown_to_a_restored_cluster_are_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Its masters know nothing of a cut after their backup; the files stay, also after a restart, and are whole."""
    path = tmp_path / "300.sqlite"
    store = create_store(path, 300, 0, HASH_SPACE)
    store.append([LogRecord(1, 1, WallMs(0), replication_pb2.Effects(user="ann").SerializeToString())])
    store.close()
    aside = tmp_path / "before-new"
    for restored_cluster_id in ("new", ""):
        shards, _ = make(tmp_path, restored_cluster_id, delete_delay_s=0.0)
        shards.follow([], {}, 0)
        async with asyncio.timeout(WAIT_S):
            while path.exists() or shards._closing:  # noqa: ASYNC110 - nobody tells of it
                await asyncio.sleep(0.01)
        await shards.close()
    assert f"300.sqlite is not assigned to this worker in the restored cluster; kept in {aside}" in caplog.text
    with closing(open_store(aside / path.name, 300, 0, HASH_SPACE)) as kept:
        assert kept.position().last == 1


async def test_a_crash_while_stores_are_set_aside_deletes_none(tmp_path: Path) -> None:
    """The next process, which is told of no restore, goes on with it: also between the two files of one store."""
    aside = prepare_set_aside_directory(tmp_path, "new")
    assert aside is not None
    create_store(tmp_path / "300.sqlite", 300, 0, HASH_SPACE).close()
    (aside / "301.sqlite").write_bytes(b"")
    (tmp_path / "301.sqlite-wal").write_bytes(b"")
    shards, _ = make(tmp_path, delete_delay_s=0.0)
    shards.follow([], {}, 0)
    async with asyncio.timeout(WAIT_S):
        while (aside / "unfinished").exists():  # noqa: ASYNC110 - nobody tells of it
            await asyncio.sleep(0.01)
    await shards.close()
    assert {path.name for path in aside.iterdir()} >= {"300.sqlite", "301.sqlite", "301.sqlite-wal"}
    assert prepare_set_aside_directory(tmp_path, "") is None


async def test_an_aborted_repair_leaves_no_store_that_could_serve(tmp_path: Path) -> None:
    """Restored masters may believe that the worker is in sync; its empty store must then count as lost."""
    shards, _ = make(tmp_path)
    try:
        async with asyncio.timeout(WAIT_S):
            for view in (JOINING, IN_SYNC):
                shards.follow([view], {"w1": "here:1"}, 0)
                while [report.epoch for report in shards.reports()] != [view.epoch]:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.01)
        assert shards.reports()[0].progress == session_pb2.REPLICA_PROGRESS_LOST
    finally:
        await shards.close()
