"""The parts of the user state benchmarks that need no server: values, the ledger, load loops and Redis parsing."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import pytest

from coordinator.api import records
from coordinator.client import AsyncClusterClient
from coordinator.client.state import AsyncStateClient
from coordinator.common.config.loader import load
from coordinator.common.config.settings import ClusterConfig
from tools.benchmarks.failover import fast
from tools.benchmarks.migration.pauses import PauseWatch
from tools.benchmarks.state import redis_cluster
from tools.benchmarks.state.load import (
    VALUE_BYTES,
    Ledger,
    Timetable,
    closed_loop,
    counter_of,
    fill,
    read_all,
    value_of,
)
from tools.benchmarks.state.systems import KEYS_PER_USER, NotAcknowledged, key_of, user_of
from tools.dev.environment import ROOT
from tools.dev.option_reference import OPTION_REFERENCE

NODES = """\
a1 127.0.0.1:7000@17000,host myself,master - 0 0 1 connected 0-5460 9000 [93->-b2]
b2 127.0.0.1:7001@17001,host master - 0 0 2 connected 5461-8999
c3 127.0.0.1:7002@17002,host slave,fail? a1 0 0 1 connected
"""


class FakeStore:
    """An in-memory store that can be made to lose or refuse writes."""

    def __init__(self) -> None:
        self.values: dict[int, bytes] = {}
        self.is_forgetful = False
        self.is_down = False
        self.delay_s = 0.0
        self.at_once = 0
        """The peak number of concurrent writes to one number."""
        self._running: list[int] = []
        self._ended = asyncio.Semaphore(0)

    async def written(self, count: int) -> None:
        """Wait until `count` writes have finished."""
        for _ in range(count):
            await self._ended.acquire()

    async def put(self, number: int, value: bytes) -> None:
        self._running.append(number)
        self.at_once = max(self.at_once, self._running.count(number))
        await asyncio.sleep(self.delay_s)
        self._running.remove(number)
        self._ended.release()
        if self.is_down:
            raise NotAcknowledged("it is down")
        if not self.is_forgetful:
            self.values[number] = value

    async def get(self, number: int) -> bytes | None:
        return self.values.get(number)

    async def put_many(self, values: Sequence[tuple[int, bytes]]) -> None:
        for number, value in values:
            await self.put(number, value)

    async def get_many(self, numbers: Sequence[int]) -> list[bytes | None]:
        return [self.values.get(number) for number in numbers]

    async def close(self) -> None:
        self.values.clear()


def test_values_have_their_size_and_their_counter() -> None:
    """A value has the configured size and identifies the write that produced it."""
    for counter in (0, 1, 123_456_789):
        assert len(value_of(counter)) == VALUE_BYTES
        assert counter_of(value_of(counter)) == counter


def test_numbers_map_to_distinct_keys() -> None:
    """Two numbers never share a key, in our system or in Redis."""
    places = {(user_of(number), key_of(number)) for number in range(1_000)}
    assert len(places) == 1_000
    assert len({user for user, _ in places}) == 1_000 // KEYS_PER_USER
    assert len({redis_cluster.redis_key(number) for number in range(1_000)}) == 1_000


async def test_ledger_detects_lost_writes() -> None:
    """Older and missing values count as lost. Later values from writes with an unknown outcome do not."""
    store, ledger = FakeStore(), Ledger()
    await fill(store, ledger, 1_200)
    assert ledger.lost(await read_all(store, 1_200)) == 0
    store.values[3] = value_of(ledger.next())
    assert ledger.lost(await read_all(store, 1_200)) == 0
    del store.values[4]
    ledger.acknowledged[5] = ledger.next()
    assert ledger.lost(await read_all(store, 1_200)) == 2


async def test_open_loop_load_continues_while_writes_hang() -> None:
    """Slow writes delay no others, writes to one number never overlap, and exit waits for all of them."""
    store, ledger = FakeStore(), Ledger()
    store.delay_s = 0.2
    begin_s = time.perf_counter()
    async with Timetable(store, ledger, 5, 200.0) as timetable:
        await store.written(10)
    assert store.at_once == 1
    assert len(ledger.acknowledged) == 5
    assert all(outcome.latency_ms >= 199 for outcome in timetable.outcomes)
    assert timetable.between(begin_s, time.perf_counter()) == timetable.outcomes
    assert ledger.lost(await read_all(store, 5)) == 0


@pytest.mark.parametrize("fault", ["forgetful", "down"])
async def test_open_loop_load_distinguishes_failed_from_lost_writes(fault: str) -> None:
    """A refused write is not counted as lost, but an acknowledged write that disappears is."""
    store, ledger = FakeStore(), Ledger()
    await fill(store, ledger, 10)
    store.is_forgetful, store.is_down = fault == "forgetful", fault == "down"
    async with Timetable(store, ledger, 10, 500.0) as timetable:
        await store.written(10 + 10)
    failed = sum(bool(outcome.problem) for outcome in timetable.outcomes)
    lost = ledger.lost(await read_all(store, 10))
    assert (failed > 0, lost > 0) == ((False, True) if fault == "forgetful" else (True, False))


async def test_closed_loop_excludes_the_warm_up() -> None:
    """The rate and the latencies exclude the warm-up."""
    rng = random.Random(3)

    async def work() -> int:
        await asyncio.sleep(0.005 + rng.random() / 1_000)
        return 2

    rate, taken_ms = await closed_loop(work, 4, 0.2, 0.05)
    assert rate == pytest.approx(len(taken_ms) * 2 / 0.2)
    assert 0 < len(taken_ms) <= 4 * 0.2 / 0.005
    assert min(taken_ms) >= 5


async def test_a_closed_loop_waits_for_a_call_that_takes_longer() -> None:
    """There is a result even if a call takes longer than the measurement window."""

    async def work() -> int:
        await asyncio.sleep(0.1)
        return 1

    rate, taken_ms = await closed_loop(work, 1, 0.04, 0.0)
    assert taken_ms
    assert 0 < rate <= 10


class FakeCluster:
    """A fake leader with one move, and fake user state. The test sets the move's phase and the read latency."""

    def __init__(self) -> None:
        self.shards = SimpleNamespace(list=self.list_shards)
        self.moves = SimpleNamespace(list=self.list_moves)
        self.phase: records.MovePhase = "copying"
        self.read_s = 0.0

    async def list_shards(self) -> records.ListShardsResponse:
        return records.ListShardsResponse(shards=[records.Shard(id=1, primary="a")])

    async def list_moves(self, *, include_ended: bool = False, move_id: int = 0) -> records.ListMovesResponse:
        move = records.Move(id=7, shard_id=1, source="a", target="b", phase=self.phase)
        has_ended = self.phase in ("done", "aborted")
        return records.ListMovesResponse(moves=[move] if include_ended or not has_ended else [])

    async def get(self, user: str, key: str) -> None:
        await asyncio.sleep(self.read_s)


@pytest.mark.parametrize("end", ["done", "aborted"])
async def test_pause_counts_only_reads_delayed_by_the_cutover(end: records.MovePhase) -> None:
    """Slow reads during the copy do not count as a pause, and a rolled-back move has no pause."""
    cluster = FakeCluster()
    watch = PauseWatch(cast("AsyncClusterClient", cluster), cast("AsyncStateClient", cluster), {1: "ann"})
    async with watch:
        for phase, read_s, lasts_s in (
            ("copying", 1.0, 0.1),
            ("copying", 0.0, 1.2),
            ("handoff", 0.15, 0.1),
            (end, 0.0, 0.2),
        ):
            cluster.phase, cluster.read_s = cast("records.MovePhase", phase), read_s
            await asyncio.sleep(lasts_s)
    assert watch.problems == []
    assert [150 <= pause_ms < 1_000 for pause_ms in watch.pauses_ms] == [True] * (end == "done")


def test_redis_cluster_nodes_output_is_parsed() -> None:
    """Ports, roles and slots are parsed from CLUSTER NODES, ignoring slot migration markers."""
    first, second, third = redis_cluster.parse_nodes(NODES)
    assert (first.id, first.port, first.slots) == ("a1", 7000, [range(5461), range(9000, 9001)])
    assert "master" in first.flags
    assert (second.port, second.slots) == (7001, [range(5461, 9000)])
    assert (third.slots, "fail?" in third.flags) == ([], True)


def test_ports_leave_room_for_the_cluster_bus() -> None:
    """The ports are distinct, and each one's cluster bus port is valid."""
    ports = redis_cluster.bus_ports(6)
    assert len(set(ports)) == 6
    assert all(0 < port and port + redis_cluster.BUS_PORT_OFFSET <= 65_535 for port in ports)


def test_the_fast_setting_is_the_documented_one() -> None:
    """The fast settings match those in the option reference and leave the other sections unchanged."""
    text = (ROOT / OPTION_REFERENCE).read_text(encoding="utf-8")
    documented = re.findall(r"\w+\.\w+ = \d+\.\d+", text)
    default = load(ROOT / "cluster.toml")
    changed = fast(default)
    for part, names_of in (("session", ("heartbeat_s", "suspect_s")), ("state", ("replica_lease_s", "lag_timeout_s"))):
        for name in names_of:
            assert f"{part}.{name} = {getattr(getattr(changed, part), name):g}" in documented
    assert isinstance(changed, ClusterConfig)
    assert replace(changed, session=default.session, state=default.state) == default
