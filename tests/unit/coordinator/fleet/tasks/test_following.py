"""A subscription buffers little for a reader that is busy, and may travel with a turn's submission."""

import asyncio
from unittest.mock import Mock

import pytest

from coordinator.api.v1.task_pb2 import (
    FollowTasksResponse,
    SubmitTasksRequest,
    TaskOutput,
    TaskSubscription,
    TaskUpdate,
)
from coordinator.common.model.errors import Overloaded
from coordinator.fleet.tasks.following import UNTAKEN_S_MAX, EarlySubscription, FollowStream


def output(index: int, size_bytes: int) -> TaskUpdate:
    return TaskUpdate(output=[TaskOutput(index=index, value="a" * size_bytes)])


async def test_a_page_is_kept_only_for_a_reader_that_waits() -> None:
    """A busy reader gets the small updates as one, and then has to subscribe again for the rest."""
    stream = FollowStream(Mock(), Mock())
    subscription = stream.subscribe(TaskSubscription(), 0, credential=None, unread_bytes_max=1_000)
    reading = asyncio.create_task(subscription.next())
    await asyncio.sleep(0)
    subscription.add(output(1, 5_000))
    assert [each.index for each in (await reading).output] == [1]

    for update in (output(2, 10), output(3, 10), output(4, 5_000)):
        subscription.add(update)
    assert list(stream.request().ended) == [subscription.number]
    assert [each.index for each in (await subscription.next()).output] == [2, 3]
    with pytest.raises(Overloaded):
        await subscription.next()


def submit(stream: FollowStream, wants_output: bool | None) -> tuple[EarlySubscription, SubmitTasksRequest]:
    early = EarlySubscription(wants_output=wants_output, unread_bytes_max=1_000)
    request = SubmitTasksRequest()
    early.add_to(request, stream, 0)
    early.keep_for("task")
    return early, request


def keyed_stream() -> FollowStream:
    stream = FollowStream(Mock(), Mock())
    stream.key = b"key"
    return stream


async def test_an_owner_that_has_sent_no_key_gets_no_subscription_with_a_turn() -> None:
    """That is every owner below cluster version 3."""
    early, request = submit(FollowStream(Mock(), Mock()), True)
    assert request == SubmitTasksRequest()
    assert early.take(TaskSubscription(id="task", after=TaskOutput())) is None


@pytest.mark.parametrize(
    ("wanted", "is_taken"),
    [
        (TaskSubscription(id="task", after=TaskOutput()), True),
        (TaskSubscription(id="task", after=TaskOutput(index=1)), False),
        (TaskSubscription(id="task"), False),
        (TaskSubscription(id="other", after=TaskOutput()), False),
    ],
)
@pytest.mark.usefixtures("virtual_time")
async def test_only_the_matching_reader_takes_a_turns_subscription(wanted: TaskSubscription, is_taken: bool) -> None:
    """One that is not taken ends."""
    stream = keyed_stream()
    early, request = submit(stream, True)
    assert (early.take(wanted) is not None) == is_taken
    assert early.take(wanted) is None
    await asyncio.sleep(2 * UNTAKEN_S_MAX)
    assert list(stream.request().ended) == ([] if is_taken else [request.subscription.number])


@pytest.mark.parametrize("is_final", [False, True])
async def test_a_subscription_that_begins_after_its_caller_has_left_is_ended(is_final: bool) -> None:
    """The first cancellation overtook the submission. After a task's final record, the owner needs none."""
    stream = keyed_stream()
    early, request = submit(stream, True)
    number = request.subscription.number
    early.close()
    del stream.request().ended[:]

    update = TaskUpdate(task={"id": "task"}) if is_final else output(1, 10)
    update.number = number
    stream._on_response(FollowTasksResponse(updates=[update]))
    assert list(stream.request().ended) == ([] if is_final else [number])


async def test_a_client_expects_a_turn_to_be_read_like_the_last() -> None:
    """A caller that only waits for results is sent no output."""
    stream = keyed_stream()
    assert not submit(stream, None)[1].subscription.HasField("after")
    stream.subscribe(TaskSubscription(id="task", after=TaskOutput()), 0, credential=None, unread_bytes_max=1)
    assert submit(stream, None)[1].subscription.HasField("after")
