"""Submissions of names that move between pools. Each pool has a worker of its own, whose catalog may be stale."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from copy import deepcopy
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from worker_agent.tasks.dispatcher.driver import Dispatcher

from coordinator.api.v1.catalog_pb2 import Catalog, FormerPools, GetCatalogResponse, TaskDefinition
from coordinator.api.v1.task_pb2 import TASK_STATE_CANCELLED, SubmitOutcome, Task, TaskSubmission
from coordinator.common.model import key_hash
from coordinator.common.model.clock import SystemClock
from coordinator.common.model.errors import CoordinatorError, Overloaded, QueueFull, TaskNotFound, UserErased
from coordinator.features.tasks import catalog_cache
from coordinator.features.tasks.model import partition_key
from coordinator.features.tasks.router import TaskRouter
from tests.support.drivers.dispatcher import LocalPool
from tests.support.fakes.grants import make_grants
from tests.support.waiting import WAIT_S
from worker_agent.state.embedded import EmbeddedStore
from worker_agent.tasks.rpc import intake, queries, service
from worker_agent.tasks.rpc.callers import Caller

POOLS = ("a", "b", "c")


class Worker:
    """The shipped router, service and dispatcher of one pool. Its catalog changes only when it has to ask."""

    def __init__(self, fleet: Fleet, pool: str) -> None:
        self.has_masters = True
        self.may_commit, self.may_receive = asyncio.Event(), asyncio.Event()
        self.may_commit.set()
        self.may_receive.set()
        self._fleet, self.partition = fleet, f"{pool}.0"
        calls: Any = SimpleNamespace(call_primary=fleet.call_primary)
        self.router: Any = TaskRouter(Mock(timeout_s=WAIT_S), calls)
        vars(self.router.catalog).update(is_due=lambda: False, _request=self._get_catalog)
        clock, shard = SystemClock(), fleet.shard
        store: Any = EmbeddedStore(shard.host, partition_key(self.partition))
        commit, grants = store.commit, make_grants(clock)

        async def commit_when_allowed(rows: Any) -> None:
            await self.may_commit.wait()
            await commit(rows)

        store.commit = commit_when_allowed
        self.dispatcher = Dispatcher(self.partition, 1, shard.config, store, shard, shard.journals, clock, grants)
        host: Any = Mock(router=self.router, journals=shard.journals, grants=grants)
        host.get, host.task_id_key = AsyncMock(return_value=self.dispatcher), lambda: grants.keys().task_id_key
        host.arguments.screen = AsyncMock(side_effect=lambda tasks, *_: [None] * len(tasks))
        callers, quotas = AsyncMock(), AsyncMock()
        callers.identify_each.side_effect = lambda _, sent, *__: [Caller("shard worker", "test")] * len(sent)
        quotas.policy_cache.get.return_value = SimpleNamespace(is_limited=lambda *_: False)
        self._service = service.TaskService(host, callers, intake.Intake(host, callers, quotas, shard.config.tasks))

    def __getattr__(self, method: str) -> Any:
        async def call(request: Any, timeout: float) -> Any:  # noqa: ASYNC109
            if method == "SubmitTasks":
                await self.may_receive.wait()
            return await getattr(self._service, method)(deepcopy(request), Mock())

        return call

    async def _get_catalog(self, *_: object) -> GetCatalogResponse:
        if not self.has_masters:
            raise Overloaded("no masters")
        return GetCatalogResponse(version=self._fleet.version, catalog=self._fleet.catalog)

    async def submit(self, name: str = "work", key: str = "k", user: str = "ann", **fields: Any) -> SubmitOutcome:
        """Submit as a client that takes this pool for the name's."""
        task = TaskSubmission(name=name, user=user, idempotency_key=key, **fields)
        (outcome,) = await self.router._send_batch(self.partition, [task])
        if isinstance(outcome, CoordinatorError):
            raise outcome
        return SubmitOutcome(id=outcome.id, is_duplicate=outcome.is_duplicate)

    async def erase(self, after_ms: int = 1) -> None:
        start = max(each.dispatcher.machine.generations.start for each in self._fleet.workers)
        await self.dispatcher.erase_user("ann", start + after_ms, WAIT_S)


class Fleet:
    """`work` and the serial `chat` start in pool a."""

    def __init__(self) -> None:
        self.shard, self.version = LocalPool(), 0
        self._used: set[str] = set()
        self.move("a")
        self.workers = self.a, self.b, self.c = [Worker(self, pool) for pool in POOLS]

    def move(self, pool: str) -> None:
        self._used.add(pool)
        self.version += 1
        self.catalog = Catalog(partitions=dict.fromkeys(POOLS, 1))
        for name in ("work", "chat"):
            self.catalog.tasks[name].CopyFrom(TaskDefinition(name=name, pool=pool, serial=name == "chat"))
            if former := sorted(self._used - {pool}):
                self.catalog.former_pools[name].CopyFrom(FormerPools(pools=former))

    async def call_primary(self, hashed: int, attempt: Callable[..., Any], timeout_s: float) -> Any:
        (worker,) = (each for each in self.workers if key_hash(partition_key(each.partition)) == hashed)
        return await attempt(SimpleNamespace(tasks=worker, dispatch=worker, address=""), timeout_s)

    def task_ids(self) -> list[str]:
        return [task_id for each in self.workers for task_id in each.dispatcher.machine.table.entries]


@pytest.fixture
async def fleet(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(service, "caller_of", lambda _: None)
    monkeypatch.setattr(service, "terms_of_caller", lambda _: None)
    monkeypatch.setattr(catalog_cache, "FETCH_PAUSE_S", 0)
    fleet = Fleet()
    async with AsyncExitStack() as stack:
        for worker in fleet.workers:
            stack.push_async_callback(worker.router.close)
            stack.push_async_callback(worker.dispatcher.close)
            await worker.dispatcher.ready()
            await worker.router.catalog.refresh()
        yield fleet


async def begin(call: Any) -> asyncio.Task[Any]:
    """Start a call, and let it get as far as it can."""
    task = asyncio.create_task(call)
    for _ in range(200):  # Nothing here uses a timer or a thread.
        await asyncio.sleep(0)
    return task


async def test_a_repeated_submission_finds_its_record_or_journal_and_any_other_moves(fleet: Fleet) -> None:
    first, lost = await fleet.a.submit(), await fleet.a.submit(key="lost", is_check=True)
    await fleet.shard.journals.seal(Task(id=lost.id, user="ann", closing_state=TASK_STATE_CANCELLED))
    fleet.move("b")
    for worker in (fleet.b, fleet.a):
        assert await worker.submit() == SubmitOutcome(id=first.id, is_duplicate=True)
        assert (await worker.submit(key="lost")).id == lost.id
        assert (await worker.submit(key="new")).id.startswith("b.")
        assert (await worker.submit(key="")).id.startswith("b.")
    assert len(fleet.task_ids()) == 5


async def test_a_submission_that_waits_for_the_old_dispatchers_turn_is_found(fleet: Fleet) -> None:
    fleet.a.may_commit.clear()
    other, first = await begin(fleet.a.submit(user="bob")), await begin(fleet.a.submit())
    fleet.move("b")
    second = await begin(fleet.b.submit())
    fleet.a.may_commit.set()
    assert (await first).id == (await second).id
    assert fleet.task_ids() == [(await other).id, (await first).id]


async def test_an_old_pool_that_cannot_learn_of_the_move_does_not_give_way(fleet: Fleet) -> None:
    fleet.move("b")
    fleet.a.has_masters = False
    with pytest.raises(Overloaded, match="try again"):
        await fleet.b.submit()
    assert [(await fleet.a.submit()).id] == fleet.task_ids()


async def test_a_second_move_reaches_a_pool_that_knows_of_the_first(fleet: Fleet) -> None:
    fleet.move("b")
    await fleet.b.submit(key="earlier")
    fleet.move("c")
    assert (await fleet.c.submit()).id == (await fleet.b.submit()).id


@pytest.mark.parametrize("arrival", ["a", "b"])
async def test_a_move_overtakes_a_submission_that_has_been_checked(fleet: Fleet, arrival: str) -> None:
    """It is on its way to the pool that was current, or that pool still waits for the journal's shard."""
    fleet.move("b")
    await fleet.b.submit(key="earlier")
    released, head = asyncio.Event(), fleet.shard.journals.head

    async def slow_head(address: Any) -> Any:
        await released.wait()
        return await head(address)

    with pytest.MonkeyPatch.context() as patch:
        if arrival == "a":
            fleet.b.may_receive.clear()
        else:
            patch.setattr(fleet.shard.journals, "head", slow_head)
        first = await begin(getattr(fleet, arrival).submit())
    fleet.move("c")
    second = await fleet.c.submit()
    fleet.b.may_receive.set()
    released.set()
    outcome = (await asyncio.gather(first, return_exceptions=True))[0]
    assert isinstance(outcome, Overloaded) or outcome == SubmitOutcome(id=second.id, is_duplicate=True)
    assert len(fleet.task_ids()) == 2


async def test_a_serial_task_does_not_overtake_its_users_line_in_the_old_pool(fleet: Fleet) -> None:
    """Repeats, other users, other names and children are not held up."""
    first = await fleet.a.submit("chat")
    fleet.move("b")
    for worker in (fleet.b, fleet.a):
        with pytest.raises(QueueFull, match="earlier chat tasks in pool a"):
            await worker.submit("chat", key="")
    assert (await fleet.b.submit("chat")).id == first.id
    await fleet.b.submit("chat", user="bob")
    await fleet.b.submit("work")
    await fleet.b.submit("chat", parent_id=first.id, caller_id=first.id)
    await fleet.a.dispatcher.cancel(first.id)
    assert (await fleet.b.submit("chat", key="")).id.startswith("b.")


async def test_a_key_gives_a_new_id_after_each_erasure(fleet: Fleet) -> None:
    """The new task is found across a move, although the new pool has not heard of the erasures."""
    ids = [(await fleet.a.submit()).id]
    for after_ms in (1, 2):
        await fleet.a.erase(after_ms)
        ids.append((await fleet.a.submit()).id)
    for task_id in ids[:2]:
        with pytest.raises(TaskNotFound, match="erased"):
            await queries.get_task(fleet.a.dispatcher, task_id)
    fleet.move("b")
    fleet.b.dispatcher.machine.generations.start += 60_000  # It has started since.
    assert await fleet.b.submit() == SubmitOutcome(id=ids[2], is_duplicate=True)


async def test_a_submission_that_an_erasure_overtakes_does_not_get_the_old_id(fleet: Fleet) -> None:
    fleet.a.may_commit.clear()
    calls = [await begin(each) for each in (fleet.a.submit(user="bob"), fleet.a.erase(), fleet.a.submit())]
    fleet.a.may_commit.set()
    assert isinstance((await asyncio.gather(*calls, return_exceptions=True))[2], UserErased)
