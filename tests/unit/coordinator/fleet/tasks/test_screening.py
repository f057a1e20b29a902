"""How a router sends turns that may wait for admission, and what it does after TooBusy."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskSubmission
from coordinator.common.model.errors import TooBusy, Unreachable
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.fleet.tasks.screening import EARLY_RETRY_HOLD_S, SCREENING_S

pytestmark = pytest.mark.usefixtures("virtual_time")

PAUSE_S = 2
WAIT_S = 3


class Worker:
    """The owner of every user. It refuses the users in `refused`, and lets turns of the thread "slow" wait."""

    def __init__(self, *refused: str) -> None:
        self.refused = set(refused)
        self.stored: list[TaskSubmission] = []
        self.calls: list[str] = []
        self.can_screen = True
        calls = Mock(call_primary=self._call, map=Mock(table=AsyncMock(return_value=MagicMock())))
        self.router = TaskRouter(Mock(timeout_s=5), calls)

    async def _call(self, place: int, attempt: Callable[..., Awaitable[Any]], timeout_s: float, request: Any) -> Any:
        return await attempt(Mock(tasks=Mock(SubmitTasks=self._submit, ScreenTurns=self._screen)), timeout_s)

    async def _submit(self, request: task_pb2.SubmitTasksRequest, **_: float) -> task_pb2.SubmitTasksResponse:
        self.calls.append("submit")
        if request.tasks[0].thread == "slow":
            await asyncio.sleep(WAIT_S)
        response = task_pb2.SubmitTasksResponse()
        for task in request.tasks:
            if task.user in self.refused:
                response.outcomes.append(SubmitOutcome(error=encode_error(TooBusy("busy", PAUSE_S))))
            else:
                self.stored.append(task)
                response.outcomes.append(SubmitOutcome(id="accepted"))
        return response

    async def _screen(self, request: task_pb2.ScreenTurnsRequest, **_: float) -> task_pb2.ScreenTurnsResponse:
        self.calls.append("screen")
        if not self.can_screen:
            raise Unreachable("the worker is down")
        pauses_s = [PAUSE_S if each.user in self.refused else 0 for each in request.turns]
        return task_pb2.ScreenTurnsResponse(retry_after_s=pauses_s)

    async def time_refusal_s(self, user: str) -> float:
        started_s = asyncio.get_running_loop().time()
        with pytest.raises(TooBusy):
            await self.router.submit(turn(user))
        return asyncio.get_running_loop().time() - started_s


def turn(user: str, **fields: Any) -> TaskSubmission:
    return TaskSubmission(name="chat", user=user, is_interactive=True, **fields)


async def test_a_client_tries_again_until_its_timeout() -> None:
    """Two pauses fit into the timeout, and a third does not."""
    worker = Worker("ann", "bob")
    asyncio.get_running_loop().call_later(1.5 * PAUSE_S, worker.refused.remove, "ann")
    await worker.router.submit_with_retries(turn("ann"))
    with pytest.raises(TooBusy):
        await worker.router.submit_with_retries(turn("bob"))


async def test_after_a_refusal_one_call_refuses_many_turns() -> None:
    """Only the turn that has a chance is submitted. Once the refusals have ended, nothing is screened."""
    crowd = [f"user{number}" for number in range(50)]
    worker = Worker("first", *crowd)
    await worker.time_refusal_s("first")
    await asyncio.gather(worker.router.submit(turn("ann")), *map(worker.time_refusal_s, crowd))
    await asyncio.sleep(SCREENING_S + 1)
    await worker.router.submit(turn("ann"))
    assert worker.calls == ["submit", "screen", "submit", "submit"]


async def test_a_router_refuses_nothing_by_itself() -> None:
    """It cannot know whether a turn is a repeat."""
    worker = Worker("first")
    await worker.time_refusal_s("first")
    worker.can_screen = False
    await worker.router.submit(turn("ann"))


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
