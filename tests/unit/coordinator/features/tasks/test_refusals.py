"""What a router does after TooBusy."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import SubmitOutcome, SubmitTasksResponse, TaskSubmission
from coordinator.common.model.errors import TooBusy
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks.refusals import RETRIES_MAX, RetryPauses
from coordinator.features.tasks.router import TaskRouter

pytestmark = pytest.mark.usefixtures("virtual_time")

PAUSE_S = 2
REFUSED = SubmitOutcome(error=encode_error(TooBusy("busy", retry_after_s=PAUSE_S)))
ACCEPTED = SubmitOutcome(id="accepted")


def router_that_gets(*outcomes: SubmitOutcome) -> TaskRouter:
    calls = AsyncMock()
    calls.call_primary.side_effect = [SubmitTasksResponse(outcomes=[each]) for each in outcomes]
    return TaskRouter(Mock(timeout_s=5), calls)


def turn(user: str) -> TaskSubmission:
    return TaskSubmission(name="chat", user=user, is_interactive=True)


async def test_a_client_tries_again_until_its_timeout() -> None:
    """Two pauses fit into the timeout, and a third does not."""
    assert await router_that_gets(REFUSED, REFUSED, ACCEPTED).submit_with_retries(turn("ann")) == ACCEPTED
    with pytest.raises(TooBusy):
        await router_that_gets(REFUSED, REFUSED, REFUSED).submit_with_retries(turn("ann"))


async def test_a_gateway_holds_back_a_retry_that_comes_at_once() -> None:
    """The refusal itself is prompt, and other users do not wait."""
    router = router_that_gets(REFUSED, ACCEPTED, ACCEPTED)
    loop = asyncio.get_running_loop()
    pause_end_s = loop.time() + PAUSE_S
    with pytest.raises(TooBusy):
        await router.submit(turn("ann"))
    await router.submit(turn("bob"))
    assert loop.time() < pause_end_s
    await router.submit(turn("ann"))
    assert loop.time() >= pause_end_s


async def test_a_flood_during_a_pause_does_not_reach_the_owner() -> None:
    """Only the first few of a hundred turns are sent."""
    calls = AsyncMock()
    answers = [[REFUSED], [ACCEPTED] * RETRIES_MAX]
    calls.call_primary.side_effect = [SubmitTasksResponse(outcomes=each) for each in answers]
    router = TaskRouter(Mock(timeout_s=5), calls)
    with pytest.raises(TooBusy):
        await router.submit(turn("eve"))
    flood = asyncio.gather(*(router.submit(turn("eve")) for _ in range(100)), return_exceptions=True)
    outcomes = await asyncio.wait_for(flood, timeout=2 * PAUSE_S)
    assert outcomes[:RETRIES_MAX] == [ACCEPTED] * RETRIES_MAX
    assert all(isinstance(each, TooBusy) for each in outcomes[RETRIES_MAX:])


@pytest.mark.parametrize(
    ("refused", "following"),
    [
        pytest.param(turn("ann"), TaskSubmission(name="search", user="ann"), id="another task"),
        pytest.param(turn("ann"), TaskSubmission(name="chat", user="ann", priority=TASK_PRIORITY_P0), id="P0"),
        pytest.param(turn(""), turn(""), id="no user"),
    ],
)
async def test_a_pause_delays_nothing_but_a_retry(refused: TaskSubmission, following: TaskSubmission) -> None:
    """A retry has the same user, task and class."""
    pauses = RetryPauses()
    pauses.begin(refused, TooBusy("busy", retry_after_s=PAUSE_S))
    await asyncio.wait_for(pauses.wait(following), timeout=PAUSE_S / 2)


async def test_a_second_refusal_does_not_strand_a_waiting_retry() -> None:
    """The pause ends when the first refusal said."""
    pauses = RetryPauses()
    pauses.begin(turn("ann"), TooBusy("busy", retry_after_s=PAUSE_S))
    retry = asyncio.create_task(pauses.wait(turn("ann")))
    await asyncio.sleep(PAUSE_S / 2)
    pauses.begin(turn("ann"), TooBusy("busy", retry_after_s=10 * PAUSE_S))
    await asyncio.wait_for(retry, timeout=PAUSE_S)
