"""How a router sends turns that may wait for admission, and what it does after TooBusy."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_P1, TASK_PRIORITY_P3, Catalog
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskCredential, TaskSubmission
from coordinator.api.v1.types_pb2 import Shard
from coordinator.apps.threads.calls import ThreadCalls
from coordinator.common.model.errors import InvalidRequest, TooBusy
from coordinator.common.model.keys import HASH_SPACE, key_hash
from coordinator.common.rpc.shard_map import ShardTable
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks.model import EARLY_RETRY_HOLD_S
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.fleet.tasks.throttle import ACTIVE_S

pytestmark = pytest.mark.usefixtures("virtual_time")

PAUSE_S = 2
WAIT_S = 3
FLOOD_PER_S = 100
TABLE = ShardTable(
    [Shard(id=1, lo=0, primary="w1"), Shard(id=2, lo=HASH_SPACE // 2, primary="w2")], {"w1": "w1", "w2": "w2"}, 1
)
SCHEMA = '{"properties": {"message": {"type": "string"}}}'
CATALOG = Catalog(
    tasks={
        "chat": {"name": "chat", "arguments_schema": SCHEMA},
        "call": {"name": "call", "priority": TASK_PRIORITY_P0},
    }
)
_numbers = itertools.count()


def new_user(prefix: str, worker: str = "w1") -> str:
    names = (f"{prefix}{number}" for number in _numbers)
    return next(name for name in names if TABLE.locate(name).address == worker)


class Worker:
    """Stands for both owners. It lets turns of the thread "slow" wait.

    It refuses the users in `refused` at once, and after a wait those whose names begin with "crowd".
    """

    def __init__(self, *refused: str) -> None:
        self.refused = set(refused)
        self.stored: list[TaskSubmission] = []
        self.received: list[TaskSubmission] = []
        self.reports: list[task_pb2.ReportRefusalsRequest] = []
        self.accepts_reports = True
        self.is_user_limit = False
        self.flood_refusals: list[TooBusy] = []
        calls = Mock(call_primary=self._call, map=Mock(table=AsyncMock(return_value=TABLE)))
        self.router = TaskRouter(Mock(timeout_s=5), calls)
        self.router.catalog = Mock(current=CATALOG, get=AsyncMock(return_value=CATALOG), instance_id="")
        self.router.catalog.submit_with_definition = lambda _, submit: submit(CATALOG)

    async def _call(self, place: int, attempt: Callable[..., Awaitable[Any]], timeout_s: float, request: Any) -> Any:
        return await attempt(Mock(tasks=Mock(SubmitTasks=self._submit, ReportRefusals=self._report)), timeout_s)

    async def _submit(self, request: task_pb2.SubmitTasksRequest, **_: float) -> task_pb2.SubmitTasksResponse:
        self.received += request.tasks
        if request.tasks[0].thread == "slow":
            await asyncio.sleep(WAIT_S)
        if request.tasks[0].user.startswith("crowd"):
            await asyncio.sleep(0.7)
        response = task_pb2.SubmitTasksResponse(accepts_refusal_reports=self.accepts_reports)
        for task in request.tasks:
            if task.user in self.refused or task.user.startswith("crowd"):
                refusal = TooBusy("busy", PAUSE_S, is_user_limit=self.is_user_limit)
                response.outcomes.append(SubmitOutcome(error=encode_error(refusal)))
            else:
                self.stored.append(task)
                response.outcomes.append(SubmitOutcome(id="accepted"))
        return response

    async def _report(self, request: task_pb2.ReportRefusalsRequest, **_: float) -> None:
        self.reports.append(request)

    async def time_refusal_s(self, user: str) -> float:
        started_s = asyncio.get_running_loop().time()
        with pytest.raises(TooBusy):
            await self.router.submit(turn(user))
        return asyncio.get_running_loop().time() - started_s

    @asynccontextmanager
    async def flooded(self, *, user: str = "", router: TaskRouter | None = None) -> AsyncIterator[None]:
        """Run a block during a flood of w1, from new users or from one. Wait for its turns and reports at the end."""
        posts = BackgroundTasks()

        async def post() -> None:
            try:
                await (router or self.router).submit(turn(user or new_user("crowd")))
            except TooBusy as refusal:
                self.flood_refusals.append(refusal)

        async def flood() -> None:
            while True:
                posts.spawn(post())
                await asyncio.sleep(1 / FLOOD_PER_S)

        flooding = asyncio.create_task(flood())
        try:
            await asyncio.sleep(2)
            yield
        finally:
            flooding.cancel()
            await posts.wait()
            await asyncio.sleep(1)


def turn(user: str, name: str = "chat", **fields: Any) -> TaskSubmission:
    return TaskSubmission(name=name, user=user, is_interactive=True, **fields)


async def test_a_client_tries_again_until_its_timeout() -> None:
    """Two pauses fit into the timeout, and a third does not."""
    worker = Worker("ann", "bob")
    asyncio.get_running_loop().call_later(1.5 * PAUSE_S, worker.refused.remove, "ann")
    await worker.router.submit_with_retries(turn("ann"))
    with pytest.raises(TooBusy):
        await worker.router.submit_with_retries(turn("bob"))


async def test_few_turns_of_a_flood_reach_an_owner_and_all_others_are_reported() -> None:
    """Once the refusals have ended, every turn is forwarded again."""
    worker = Worker()
    router = worker.router.on_behalf_of(lambda: TaskCredential(token="secret"))
    async with worker.flooded(router=router):
        received_before = len(worker.received)
        await asyncio.sleep(10)
        assert 10 <= len(worker.received) - received_before <= 40
    reported = [user for each in worker.reports for user in each.users]
    assert len({*reported, *(each.user for each in worker.received)}) == len(worker.flood_refusals)
    assert len(reported) + len(worker.received) == len(worker.flood_refusals)
    assert len(worker.reports) <= 25
    for report in worker.reports:
        assert (report.name, report.credential.token) == ("chat", "secret")
        assert report.key_hash == key_hash(report.users[0])

    await asyncio.sleep(ACTIVE_S)
    await asyncio.gather(*(router.submit(turn(new_user("ann"), thread="slow")) for _ in range(50)))


async def test_nothing_is_throttled_below_cluster_version_3() -> None:
    """The owners could not count those refusals."""
    worker = Worker()
    worker.accepts_reports = False
    async with worker.flooded():
        pass
    assert len(worker.received) == len(worker.flood_refusals)
    assert not worker.reports


async def test_a_routers_refusal_is_definite_only_without_a_key() -> None:
    """Another router may have seen the key accepted. The owner knows, so its refusals are always definite."""
    worker = Worker()
    async with worker.flooded():
        for key in ("", "k"):
            with pytest.raises(TooBusy) as refusal:
                await worker.router.submit(turn(new_user("ann"), idempotency_key=key))
            assert refusal.value.DEFINITE == (not key)
            assert refusal.value.retry_after_s >= 1
        with pytest.raises(TooBusy) as refusal:
            await worker.router.unthrottled().submit(turn(new_user("crowd"), idempotency_key="k"))
        assert refusal.value.DEFINITE
    assert not worker.stored


@pytest.mark.parametrize(
    ("owner", "fields"),
    [("w2", {}), ("w1", {"name": "other"}), ("w1", {"priority": TASK_PRIORITY_P1})],
    ids=["another owner", "another task", "another class"],
)
async def test_a_flood_throttles_only_its_own_kind(owner: str, fields: dict[str, Any]) -> None:
    worker = Worker()
    async with worker.flooded():
        turns = [turn(new_user("ann", owner), thread="slow", **fields) for _ in range(20)]
        await asyncio.gather(*map(worker.router.submit, turns))
    assert len(worker.stored) == 20


async def test_a_flood_with_limited_tokens_does_not_throttle_more_urgent_turns() -> None:
    worker = Worker()
    async with worker.flooded(router=worker.router.on_behalf_of(TaskCredential, priority_max=TASK_PRIORITY_P3)):
        await asyncio.gather(*(worker.router.submit(turn(new_user("ann"), thread="slow")) for _ in range(20)))
    assert worker.reports


@pytest.mark.parametrize("fields", [{"name": "call"}, {"priority": TASK_PRIORITY_P0}], ids=["declared", "asked for"])
async def test_p0_is_never_throttled(fields: dict[str, Any]) -> None:
    """Even its own refusals change nothing. A pool that has lost its instances may send some."""
    worker = Worker()
    for _ in range(2):
        turns = [turn(new_user("crowd"), **fields) for _ in range(20)]
        await asyncio.gather(*map(worker.router.submit, turns), return_exceptions=True)
    assert len(worker.received) == 40


@pytest.mark.parametrize("text", ["stop", "/stop", "Yes please", "no", "my code is 4821-9307"])
async def test_a_typed_stop_or_answer_passes_a_flood(text: str) -> None:
    worker = Worker()
    async with worker.flooded():
        with pytest.raises(TooBusy):
            await ThreadCalls(worker.router, new_user("ann")).post("chat", "main", f"I said {text}")
        await ThreadCalls(worker.router, new_user("ann")).post("chat", "main", text)
    assert [each.message.text for each in worker.stored] == [text]


@pytest.mark.parametrize("first", ["accepted", "no turn", "abandoned"])
async def test_a_key_that_this_router_may_have_stored_passes_a_flood(first: str) -> None:
    worker = Worker()
    user = new_user("ann")
    original = turn(user, thread="slow", idempotency_key="k")
    original.is_interactive = first != "no turn"
    with suppress(TimeoutError):
        await asyncio.wait_for(worker.router.submit(original), 1 if first == "abandoned" else None)
    async with worker.flooded():
        await worker.router.submit(turn(user, thread="slow", idempotency_key="k"))
        with pytest.raises(TooBusy):
            await worker.router.submit(turn(new_user("bob"), thread="slow", idempotency_key="k"))


async def test_a_user_who_floods_is_throttled_alone() -> None:
    worker = Worker()
    worker.is_user_limit = True
    async with worker.flooded(user=new_user("crowd")):
        await asyncio.gather(*(worker.router.submit(turn(new_user("ann"), thread="slow")) for _ in range(20)))
    assert len(worker.received) < len(worker.flood_refusals) / 3


async def test_a_turn_is_refused_before_it_is_prepared_and_not_afterwards() -> None:
    """A flood begins while one turn is being uploaded."""
    worker = Worker()
    uploaded = turn(new_user("ann"))
    async with worker.router.permit_turn(uploaded) as permitted, worker.flooded():
        with pytest.raises(TooBusy):
            async with worker.router.permit_turn(turn(new_user("bob"))):
                pytest.fail("it was prepared")
        await permitted.submit(uploaded)


async def test_a_turn_that_is_never_submitted_gives_its_credit_back() -> None:
    """Invalid requests could otherwise use up what the accepted turns have earned."""
    worker = Worker()
    backlog = [asyncio.create_task(worker.router.submit(turn(new_user("ann"), thread="slow"))) for _ in range(5)]
    await worker.time_refusal_s(new_user("crowd"))
    await asyncio.gather(*backlog)
    for _ in range(20):
        with suppress(InvalidRequest):
            async with worker.router.permit_turn(turn(new_user("eve"))):
                raise InvalidRequest("no JSON")
    turns = [turn(new_user("ann"), thread="slow") for _ in range(10)]
    outcomes = await asyncio.gather(*map(worker.router.submit, turns), return_exceptions=True)
    assert sum(isinstance(each, SubmitOutcome) for each in outcomes) == len(backlog)


async def test_turns_without_a_user_stay_distinct() -> None:
    """The router needs a nonce to find their owner."""
    worker = Worker()
    submission = turn("")
    await worker.router.submit(submission)
    await worker.router.submit(submission)
    assert len({each.nonce for each in worker.stored}) == 2


async def test_an_early_retry_is_held_also_if_the_router_refuses_it() -> None:
    worker = Worker()
    user = new_user("ann")
    async with worker.flooded():
        assert await worker.time_refusal_s(user) == 0
        assert await worker.time_refusal_s(user) == pytest.approx(EARLY_RETRY_HOLD_S)


async def test_a_user_who_retries_at_once_is_refused_slowly_and_accepted_promptly() -> None:
    worker = Worker("ann", "bob")
    assert await worker.time_refusal_s("ann") < 1
    assert await worker.time_refusal_s("bob") < 1
    assert await worker.time_refusal_s("ann") == pytest.approx(EARLY_RETRY_HOLD_S, abs=0.2)
    worker.refused.clear()
    await asyncio.wait_for(worker.router.submit(turn("ann")), 1)


@pytest.mark.parametrize(
    "other",
    [turn("ann", priority=TASK_PRIORITY_P0), turn("ann", thread="other"), TaskSubmission(name="job", user="ann")],
    ids=["P0", "another thread", "a plain task"],
)
async def test_a_waiting_turn_holds_up_only_its_own_thread(other: TaskSubmission) -> None:
    worker = Worker()
    posts = []
    for key in "abc":
        posts.append(asyncio.create_task(worker.router.submit(turn("ann", thread="slow", idempotency_key=key))))
        await asyncio.sleep(0.1)
    await asyncio.wait_for(worker.router.submit(other), 0.01)
    await asyncio.gather(*posts)
    assert [each.idempotency_key for each in worker.stored] == ["", "a", "b", "c"]


async def test_a_turn_whose_caller_leaves_is_withdrawn() -> None:
    worker = Worker()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(worker.router.submit(turn("ann", thread="slow", idempotency_key="a")), 1)
    await worker.router.submit(turn("ann", thread="slow", idempotency_key="b"))
    assert [each.idempotency_key for each in worker.stored] == ["b"]
