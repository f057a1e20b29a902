"""A subscription buffers little for a reader that is busy."""

import asyncio
from unittest.mock import Mock

import pytest

from coordinator.api.v1.task_pb2 import TaskOutput, TaskSubscription, TaskUpdate
from coordinator.common.model.errors import Overloaded
from coordinator.fleet.tasks.following import FollowStream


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
