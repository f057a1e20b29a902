"""The state client against fake workers and masters: routing, redirects, retries and definite outcomes."""

from __future__ import annotations

import ast
import asyncio
import doctest
import inspect
import random
import socket
from typing import Any

import pytest

import coordinator.client
from coordinator.api.v1 import state_pb2, types_pb2
from coordinator.client import (
    AsyncClusterClient,
    AsyncStateClient,
    ClusterClient,
    Delete,
    Put,
    Read,
    Scan,
    StateClient,
    Write,
    Written,
)
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, errors, key_hash
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    IndefiniteError,
    InvalidRequest,
    OutcomeUnknown,
    Refused,
    VersionConflict,
)
from coordinator.common.rpc import table_cache
from coordinator.common.rpc.retry import RetryBudget
from coordinator.common.rpc.shard_map import ShardTable
from coordinator.common.rpc.state import calls as state_calls
from coordinator.common.rpc.state.calls import Attempts, Deadline
from coordinator.common.rpc.state.types import Entries, Page
from tests.support.fakes.cluster import cluster, one_shard, promote, two_replicas
from tests.support.fakes.state import FakeHost, FakeShard, Rows
from tests.support.waiting import eventually
from worker_agent.cluster.state.interface import Elsewhere

ANN = "ann"
HALF = HASH_SPACE // 2
LOW = next(name for name in map(str, range(99)) if key_hash(name) < HALF)
HIGH = next(name for name in map(str, range(99)) if key_hash(name) >= HALF)


@pytest.fixture
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a call that is slow on a busy machine from fetching the map."""
    monkeypatch.setattr(state_calls, "WATCH_S", 3_600.0)


@pytest.mark.usefixtures("no_polling")
async def test_basic_operations_share_one_shard_map_fetch() -> None:
    """Put, get, batch, delete, scan and describe do what they say, and the map is fetched once for all of them."""
    async with cluster(one_shard()) as c:
        assert await c.client.put(ANN, "a", b"1") == Written(1, False)
        batch = await c.client.write(ANN, [Put("b", b"2"), Put("c", b"\xff"), Delete("a", expected_version=1)])
        assert batch.version == 2
        assert await c.client.get(ANN, "a") is None
        found = await c.client.get_many(ANN, ["c", "a", "b"])
        assert list(found) == ["c", "b"]
        assert [(entry.value, entry.version) for entry in found.values()] == [(b"\xff", 2), (b"2", 2)]
        assert [entry.key async for entry in c.client.scan(ANN, page_size=1)] == ["b", "c"]
        about = await c.client.describe_user(ANN)
        assert (about.keys, about.bytes, about.shard_id, about.key_hash) == (2, 4, 1, key_hash(ANN))
        assert [type(request).__name__ for request in c.master.requests].count("ListShardsRequest") == 1


@pytest.mark.parametrize("timeout_s", [1e9, float("inf")])
async def test_very_large_timeout_is_accepted(timeout_s: float) -> None:
    """A timeout too large to encode affects neither the operation nor concurrent ones."""
    async with cluster(one_shard()) as c:
        patient = c.client.put(ANN, "a", b"1", timeout_s=timeout_s)
        written = await asyncio.gather(patient, c.client.put("bob", "a", b"2", timeout_s=2.0))
        assert sorted(one.version for one in written) == [1, 2]


async def test_rejections_keep_their_details_and_are_not_retried() -> None:
    """A conflict names the version found, a limit what is allowed; neither is retried."""
    async with cluster(one_shard(), settings=StateSettings(user_keys_max=1)) as c:
        await c.client.put(ANN, "a", b"1", expected_version=0)
        with pytest.raises(VersionConflict) as caught:
            await c.client.put(ANN, "a", b"2", expected_version=0)
        assert (caught.value.key, caught.value.found_version) == ("a", 1)
        with pytest.raises(Refused, match="would have 2 keys, above the limit of 1"):
            await c.client.put(ANN, "b", b"1")
        with pytest.raises(InvalidRequest):
            await c.client.put("", "a", b"1")
        assert c.workers[0].asked == ["write"] * 3


async def test_a_redirect_is_followed_at_once() -> None:
    """A worker that names the primary sends the client there, before the masters know."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        promote(c, to=1, told=False)
        c.workers[0].host.shards.clear()  # So that it does not pass the request on by itself.
        c.workers[0].host.elsewhere = Elsewhere(1, 2, c.workers[1].place)
        c.workers[0].service.router._links.connect = _no_way  # type: ignore[method-assign, assignment]
        assert (await c.client.put(ANN, "a", b"2")).version == 2
        assert c.workers[1].asked == ["write"]


async def _no_way(address: str, timeout_s: float) -> None:
    raise errors.NotPrimary("w1 does not answer for shard 1; ask w2", "w2", address, 1)


@pytest.mark.usefixtures("no_polling")
@pytest.mark.parametrize("is_batch", [False, True])
async def test_client_remembers_the_primary_after_a_forwarded_call(is_batch: bool) -> None:
    """A former primary forwards a call and names the new one, which the client then uses without asking a master."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        promote(c, to=1, told=False)
        await (c.client.execute([Write(ANN, [Put("a", b"2")])]) if is_batch else c.client.put(ANN, "a", b"2"))
        await asyncio.gather(*c.client._calls._following.values())
        assert (await c.client.put(ANN, "a", b"3")).version == 3
        assert (c.workers[0].asked, c.workers[1].asked) == (["write", "write"], ["write", "write"])
        assert c.workers[0].service.router.forwarded == 1
        assert c.client._calls.map.fetches == 1
        promote(c, to=0, told=False)
        await c.client.get(ANN, "a")
        assert c.workers[1].service.router.forwarded == 1
        await eventually("a second move makes the client fetch the map", lambda: c.client._calls.map.fetches == 2)


async def test_call_to_a_newer_primary_is_not_abandoned_for_the_old_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow call to a primary that the masters do not know yet is not abandoned for the old primary."""
    monkeypatch.setattr(state_calls, "WATCH_S", 0.05)
    async with cluster(*two_replicas()) as c:
        promote(c, to=1, told=False)
        await c.client.put(ANN, "a", b"1")
        calls = c.client._calls
        await asyncio.gather(*calls._following.values())
        slow = c.shards[1]
        slow.has_lease = False
        slow.barrier_gate.clear()
        reading = asyncio.create_task(c.client.get(ANN, "a"))
        await slow.has_barriers(1)
        fetches = calls.map.fetches
        while calls.map.fetches < fetches + 3:
            await calls.map.refresh(1.0)
        assert not reading.done()
        assert slow.barriers == 1
        # Once the masters have caught up, the old primary is treated like any other.
        c.world.move("w2")
        while calls.map.fetches < fetches + 9:
            await calls.map.refresh(1.0)
        promote(c, to=0)
        assert await reading is not None


async def test_client_fails_over_from_a_killed_primary() -> None:
    """When the primary is gone, a client's calls share map fetches until a new primary appears."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        await c.workers[0].stop()
        c.world.asked.clear()
        writing = [asyncio.create_task(c.client.put(ANN, f"k{number}", b"2")) for number in range(20)]
        await c.world.asked.wait()
        promote(c, to=1)
        versions = sorted(written.version for written in await asyncio.gather(*writing))
        assert versions == list(range(2, 22))
        assert c.client._calls.map.fetches < 20


async def test_a_write_whose_answer_was_lost_is_applied_once() -> None:
    """The connection breaks after the write was taken: the retry has the same request id and finds it done."""
    async with cluster(*two_replicas()) as c:
        primary = c.shards[0]
        primary.is_held = True
        primary.has_submitted.clear()
        writing = asyncio.create_task(c.client.put(ANN, "a", b"1"))
        await primary.has_submitted.wait()
        primary.apply_next = lambda: None  # type: ignore[method-assign]
        payload, _ = primary.submitted[0]
        primary.rows.apply(payload)
        await c.workers[0].stop()
        promote(c, to=1)
        assert await writing == Written(1, True)
        assert primary.rows.sequence == 1


async def test_a_frozen_primary_costs_no_more_than_a_killed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unanswered attempt is abandoned as soon as the masters name another primary, long before its timeout."""
    monkeypatch.setattr(state_calls, "WATCH_S", 0.02)
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        frozen = c.shards[0]
        frozen.has_lease = False
        frozen.barrier_gate.clear()
        async with asyncio.timeout(2.0):
            reading = asyncio.create_task(c.client.get(ANN, "a"))
            batch = asyncio.create_task(c.client.execute([Read(ANN, ["a"])]))
            await frozen.has_barriers(2)
            c.shards[1].is_primary = c.shards[1].is_serving = True
            c.world.move("w2")
            entry = await reading
            assert entry is not None
            assert entry.value == b"1"
            assert isinstance((await batch)[0], Entries)


async def test_redirects_from_a_stopping_worker_use_no_retry_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """All operations go to the successor at once, because the first retry after NotPrimary needs no budget."""
    monkeypatch.setattr(state_calls, "RETRY_BURST", 0.0)
    monkeypatch.setattr(state_calls, "RETRIES_PER_S", 1e-9)
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        promote(c, to=1)
        c.workers[0].host.shards.clear()
        await c.workers[0].service.close()
        written = await asyncio.gather(*(c.client.put(f"u{number}", "a", b"2") for number in range(300)))
        assert sorted(one.version for one in written) == list(range(2, 302))


async def test_call_waiting_for_the_shard_map_fails_on_close() -> None:
    """The caller gets an error, not a cancellation that it did not request."""
    async with cluster(one_shard()) as c:
        is_asked = asyncio.Event()

        async def never() -> None:
            is_asked.set()
            await asyncio.get_running_loop().create_future()

        c.client._calls.map._fetch = never  # type: ignore[method-assign]
        reading = asyncio.create_task(c.client.get(ANN, "a"))
        await is_asked.wait()
        await c.connection.close()
        with pytest.raises(CoordinatorError, match="closed"):
            await reading


async def test_stale_reads_go_to_any_replica() -> None:
    """With `stale`, reads are spread over all in-sync replicas, and each reports the maximum age of its data."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        c.shards[1].age_s = 0.25
        ages = {(await c.client.read(ANN, ["a"], stale=True)).age_s for _ in range(20)}
        assert ages == {0.0, 0.25}


async def test_unencodable_value_is_an_invalid_request() -> None:
    """A lone surrogate or a number beyond 64 bits is an invalid request, and fails only its own batch operation."""
    async with cluster(one_shard()) as c:
        with pytest.raises(InvalidRequest, match="is not valid Unicode"):
            await c.client.get("caf\udce9", "a")
        with pytest.raises(InvalidRequest, match="is out of range"):
            await c.client.put(ANN, "a", b"1", expected_version=1 << 70)
        outcomes = await c.client.execute([Read(ANN, ["\udcff"]), Write(ANN, [Put("a", b"1")])])
        assert [type(outcome) for outcome in outcomes] == [InvalidRequest, Written]


async def test_indefinite_write_stays_indefinite_if_the_map_fetch_fails() -> None:
    """A write whose reply was lost stays indefinite, even if the map fetch is then forbidden."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"0")
        primary = c.shards[0]
        primary.is_held = True
        primary.has_submitted.clear()
        writing = asyncio.create_task(c.client.put(ANN, "a", b"1", timeout_s=1.0))
        await primary.has_submitted.wait()
        c.world.error = Forbidden("this certificate was taken back")
        await c.workers[0].stop()
        with pytest.raises(IndefiniteError):
            await writing


async def test_a_batch_is_split_by_worker_and_keeps_its_order() -> None:
    """Operations of many users go to their workers side by side; outcomes come in the order of the operations."""
    low, high = FakeShard(Rows(), 1, hi=HALF), FakeShard(Rows(), 2, lo=HALF, node_id="w2")
    async with cluster(FakeHost(low), FakeHost(high)) as c:
        outcomes = await c.client.execute(
            [
                Write(HIGH, [Put("a", b"1")]),
                Write(LOW, [Put("a", b"2")]),
                Write(HIGH, [Put("a", b"3", expected_version=9)]),
                Write("", [Put("a", b"4")]),
            ]
        )
        assert outcomes[:2] == [Written(1, False), Written(1, False)]
        assert [type(outcome) for outcome in outcomes[2:]] == [VersionConflict, InvalidRequest]
        found = await c.client.execute([Read(LOW, ["a"]), Read(HIGH, ["a"]), Scan(HIGH)])
        values = [one.entries[0].value for one in found if isinstance(one, Entries | Page)]
        assert values == [b"2", b"1", b"1"]
        assert [worker.calls for worker in c.workers] == [[("Execute", "OK")] * 2] * 2
        assert await c.client.execute([]) == []


async def test_batch_survives_a_worker_failure() -> None:
    """Operations whose worker is gone wait for its successor; the others are done at once, and none is done twice."""
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        await c.workers[0].stop()
        c.world.asked.clear()
        running = asyncio.create_task(c.client.execute([Write(ANN, [Put(f"k{n}", b"x")]) for n in range(10)]))
        await c.world.asked.wait()
        promote(c, to=1)
        outcomes = await running
        assert sorted(one.version for one in outcomes if isinstance(one, Written)) == list(range(2, 12))


async def test_cached_shard_map_works_without_masters() -> None:
    """Once the map is known, calls need no master; and a fetch that fails does not take the map away."""
    async with cluster(one_shard()) as c:
        await c.client.put(ANN, "a", b"1")
        c.world.error = errors.NoLeader("nobody leads")
        assert await c.client.get(ANN, "a")
        shard = c.shards[0]
        shard.is_serving = False
        with pytest.raises(CoordinatorError):
            await c.client.get(ANN, "a", timeout_s=0.3)
        shard.is_serving = True
        assert await c.client.get(ANN, "a")


@pytest.mark.parametrize("error", [errors.Expired("too late"), errors.Overloaded("busy"), errors.NoLeader("none")])
async def test_the_first_call_outlasts_busy_masters(error: CoordinatorError, monkeypatch: pytest.MonkeyPatch) -> None:
    """The short timeouts of a map fetch do not fail a call that has time left."""
    monkeypatch.setattr(table_cache, "LEADER_TIMEOUT_S", 0.02)
    monkeypatch.setattr(table_cache, "STALE_TIMEOUT_S", 0.02)
    async with cluster(one_shard()) as c:
        c.world.error = error
        asyncio.get_running_loop().call_later(0.2, setattr, c.world, "error", None)
        assert await c.client.get(ANN, "a") is None


async def test_first_call_fails_if_no_master_is_reachable() -> None:
    """Without a first map nothing is sent, so the error is definite."""
    async with AsyncClusterClient(["127.0.0.1:9"], timeout_s=0.5) as connection:
        with pytest.raises(errors.Unreachable, match="no master is reachable"):
            await connection.state.put(ANN, "a", b"1")


async def test_unresponsive_master_does_not_block_a_new_client() -> None:
    """A new client works even if its first master accepts connections but never answers."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with cluster(one_shard()) as c:
            addresses = [f"127.0.0.1:{silent.getsockname()[1]}", c.master.address]
            async with AsyncClusterClient(addresses, timeout_s=5.0) as connection:
                client = connection.state
                assert await client.get(ANN, "a") is None


async def test_the_budget_delays_retries_and_fails_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """When more calls fail than may be retried at once, they wait for their turn instead of giving up."""
    monkeypatch.setattr(state_calls, "RETRY_BURST", 2.0)
    async with cluster(*two_replicas()) as c:
        await c.client.put(ANN, "a", b"1")
        await c.workers[0].stop()
        promote(c, to=1)
        assert all(await asyncio.gather(*(c.client.get(ANN, "a") for _ in range(10))))


async def test_only_a_redirect_is_followed_just_before_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retry after a backoff would time out, which would leave a write's outcome unknown."""
    loop = asyncio.get_running_loop()
    deadline, real_time = Deadline(60.0, random.Random(1)), loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + 59.75)
    assert await deadline.pause(RetryBudget(), at_once=True)
    assert not await deadline.pause(RetryBudget(), at_once=False)


def test_an_older_table_never_replaces_a_newer_one() -> None:
    """Generations only go forward, whichever master answers."""

    async def check() -> None:
        async with cluster(one_shard()) as c:
            await c.client.put(ANN, "a", b"1")
            shards = c.client._calls.map
            c.world.generation = 0
            c.world.shards = []
            assert len(await shards.refresh(1.0)) == 1

    asyncio.run(check())


def test_a_table_locates_every_hash() -> None:
    """A user lives in the shard whose range has its hash; without a primary, or its address, that is left empty."""
    shards = [
        types_pb2.Shard(id=2, lo=HALF, hi=0, primary="w9", in_sync=["w9"], epoch=4),
        types_pb2.Shard(id=1, lo=0, hi=HALF, primary="w1", in_sync=["w1", "w9"], epoch=3),
    ]
    table = ShardTable(shards, {"w1": "here:1"}, 7)
    low, high = table.locate(LOW), table.locate(HIGH)
    assert (low.shard_id, low.epoch, low.primary_address, low.addresses) == (1, 3, "here:1", ("here:1",))
    assert (high.shard_id, high.primary, high.primary_address, high.addresses) == (2, "w9", "", ())
    with pytest.raises(errors.NotPrimary, match="no shards yet"):
        ShardTable([], {}, 0).locate(LOW)


def doubtful(request: Any, *failures: CoordinatorError) -> CoordinatorError:
    attempts = Attempts(request)
    for failure in failures:
        attempts.failed(failure)
    return attempts.final()


@pytest.mark.parametrize(
    ("expected_version", "last", "expected"),
    [
        (None, errors.NotPrimary("elsewhere"), OutcomeUnknown),
        (None, Refused(errors.RefusalReason.PRECONDITION, "full"), OutcomeUnknown),
        (None, InvalidRequest("faulty"), OutcomeUnknown),
        (4, VersionConflict("other"), VersionConflict),
        (0, VersionConflict("other"), OutcomeUnknown),
        (None, errors.TimedOut("late"), OutcomeUnknown),
    ],
)
def test_unknown_outcome_persists_until_it_is_resolved(
    expected_version: int | None, last: CoordinatorError, expected: type[CoordinatorError]
) -> None:
    """After an unknown outcome, an error is reported as definite only if it also applies to that attempt."""
    mutation = state_pb2.Mutation(key="a", put=b"1", expected_version=expected_version)
    write = state_pb2.WriteRequest(user=ANN, mutations=[mutation], request_id="r")
    assert type(doubtful(write, OutcomeUnknown("cut off"), last)) is expected
    assert type(doubtful(write, last)) is type(last)
    if last.DEFINITE:  # Reads are never in doubt.
        assert type(doubtful(state_pb2.ReadRequest(user=ANN), OutcomeUnknown("cut off"), last)) is type(last)


# The examples of the documentation

ASYNC_ORDER = ("put", "get", "get_many", "read", "scan", "describe_user", "delete", "write", "execute")
NAMES = {name: getattr(coordinator.client, name) for name in coordinator.client.__all__}


async def test_delete_prefix_takes_few_writes_and_spares_the_neighbours() -> None:
    """600 values and a log go in three writes. Keys on either side of the prefix, and other users' keys, remain."""
    async with cluster(one_shard()) as c:
        await c.client.write(ANN, [Put(f"notes/{number}", b"1") for number in range(600)])
        await c.client.append(ANN, "notes/\U0010ffff", b"1")
        await c.client.put("bob", "notes/1", b"1")
        before = await c.client.write(ANN, [Put(key, b"1") for key in ("notes", "notes.", "notes0")])
        assert await c.client.delete_prefix(ANN, "notes/") == 601
        assert await c.client.delete_prefix(ANN, "notes/") == 0
        assert [entry.key async for entry in c.client.scan(ANN)] == ["notes", "notes.", "notes0"]
        assert await c.client.get("bob", "notes/1") is not None
        assert (await c.client.put(ANN, "after", b"1")).version == before.version + 4


async def test_a_partial_delete_prefix_is_no_definite_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refusal of the second write says how many keys are gone, and another call deletes the rest."""
    async with cluster(one_shard()) as c:
        await c.client.write(ANN, [Put(f"notes/{number}", b"1") for number in range(300)])
        write = c.client.write

        async def refuse(*arguments: Any, **options: Any) -> Written:
            raise Forbidden("the certificate was revoked")

        async def write_once(*arguments: Any, **options: Any) -> Written:
            monkeypatch.setattr(c.client, "write", refuse)
            return await write(*arguments, **options)

        monkeypatch.setattr(c.client, "write", write_once)
        with pytest.raises(OutcomeUnknown, match="after deleting 250 keys with prefix 'notes/': the certificate was"):
            await c.client.delete_prefix(ANN, "notes/")
        with pytest.raises(Forbidden):
            await c.client.delete_prefix(ANN, "notes/")
        monkeypatch.setattr(c.client, "write", write)
        assert await c.client.delete_prefix(ANN, "notes/") == 50


def examples(kind: type, order: tuple[str, ...]) -> list[doctest.Example]:
    """Return the doctest examples of a class's methods, in an order in which they build on each other."""
    methods = inspect.getmembers(kind, inspect.isfunction)
    documented = {name for name, method in methods if ">>>" in (method.__doc__ or "")}
    assert documented == set(order)
    parser = doctest.DocTestParser()
    return [example for name in order for example in parser.get_examples(inspect.getdoc(getattr(kind, name)) or "")]


def run_example(example: doctest.Example, names: dict[str, Any]) -> Any:
    """Run an example and return its value, which is a coroutine if the example awaits."""
    single = example.source.count("\n") == 1 and not example.source.startswith(("try", "for"))
    mode = "eval" if single and example.want else "exec"
    code = compile(example.source, "<example>", mode, flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return eval(code, names)


async def test_async_client_docstring_examples_pass(capsys: pytest.CaptureFixture[str]) -> None:
    """Every docstring example produces its documented output."""
    async with cluster(one_shard()) as c:
        names: dict[str, Any] = {**NAMES, "state": c.client, "VersionConflict": VersionConflict}
        for example in examples(AsyncStateClient, ASYNC_ORDER):
            value = run_example(example, names)
            value = await value if inspect.isawaitable(value) else value
            got = capsys.readouterr().out + ("" if value is None else f"{value!r}\n")
            assert got == example.want, example.source


async def test_blocking_client_matches_the_examples(capsys: pytest.CaptureFixture[str]) -> None:
    """The same examples hold for the blocking client once `await` is removed."""
    async with cluster(one_shard()) as c:

        def use() -> None:
            with ClusterClient([c.master.address]) as connection:
                state = connection.state
                names: dict[str, Any] = {**NAMES, "state": state, "VersionConflict": VersionConflict}
                for example in examples(StateClient, ASYNC_ORDER):
                    example.source = example.source.replace("await ", "").replace("async ", "")
                    value = run_example(example, names)
                    assert capsys.readouterr().out + ("" if value is None else f"{value!r}\n") == example.want, (
                        example.source
                    )
                assert state.scan_page(Scan("nobody")).entries == ()

        await asyncio.to_thread(use)
