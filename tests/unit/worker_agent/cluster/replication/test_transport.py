"""Which replication streams a worker opens, keeps and accepts. The links below them are replaced."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from coordinator.api.v1.replication_pb2 import ShardMessage
from coordinator.common.model.errors import Forbidden, InvalidRequest, Unreachable
from worker_agent.cluster.replication import transport
from worker_agent.cluster.replication.transport import IDLE_TIMEOUT_S, QUEUE_BYTES_MAX, QUEUE_STALL_S, Replication

pytestmark = pytest.mark.usefixtures("virtual_time")


class Call:
    """A stream that is open until one end closes it."""

    def __init__(self, failure: Exception | None = None) -> None:
        self._failure = failure
        self.ended = asyncio.Event()
        self.cancel = self.finish = self.ended.set
        self.send = Mock()
        self.link = Mock(loop=asyncio.get_running_loop())
        self.unacked_bytes = 0

    def __await__(self) -> Any:
        if self._failure:
            raise self._failure
        return asyncio.sleep(0).__await__()

    async def deliver(self, on_message: object) -> None:
        await self.ended.wait()


@pytest.fixture
def links() -> Mock:
    return Mock(call=Mock(side_effect=lambda *_, **__: Call()))


@pytest.fixture
async def streams(links: Mock) -> AsyncIterator[Replication]:
    streams = Replication("w1", "test", links, on_connected=Mock(), on_lost=Mock(), on_message=Mock())
    yield streams
    await streams.close()


def context_of(*, cluster: str = "test") -> Mock:
    return Mock(invocation_metadata=lambda: (("cluster", cluster), ("from", "w2"), ("to", "w1")))


async def test_a_stream_is_dialled_again_after_any_failure(streams: Replication, links: Mock) -> None:
    links.call.side_effect = [Call(Unreachable("refused")), Call(TimeoutError()), Call(KeyError("a bug")), Call()]
    streams.follow({"w2": "there"})
    streams.send("w2", ShardMessage(), is_response=False)  # It is dropped.
    await asyncio.sleep(10)
    assert streams.open_peers() == ("w2",)


async def test_a_stream_follows_its_peer_to_a_new_address(streams: Replication, links: Mock) -> None:
    for address in ("old", "new"):
        streams.follow({"w2": address})
        await asyncio.sleep(1)
    assert [call.args[0] for call in links.call.call_args_list] == ["old", "new"]
    assert streams.open_peers() == ("w2",)


async def test_an_unused_stream_is_kept_for_a_while(streams: Replication, links: Mock) -> None:
    for peers in ({"w2": "there"}, {}, {}, {"w2": "there"}, {}):
        streams.follow(peers)
        await asyncio.sleep(0.4 * IDLE_TIMEOUT_S)
    assert (streams.open_peers(), links.call.call_count) == (("w2",), 1)
    await asyncio.sleep(IDLE_TIMEOUT_S)
    assert streams.open_peers() == ()


async def test_a_peers_new_stream_replaces_its_old_one(streams: Replication, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "caller_of", lambda _: None)
    old, new = Call(), Call()
    serving = [asyncio.create_task(streams.Open(call, context_of())) for call in (old, new)]
    await serving[0]
    assert not new.ended.is_set()
    streams.follow({"w3": "there"})
    streams.follow({})
    await streams.close()
    await serving[1]


async def test_a_stream_must_name_this_cluster_and_its_own_worker(
    streams: Replication, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "caller_of", lambda _: Mock(id="w3"))
    with pytest.raises(InvalidRequest, match="not w1 of other"):
        await streams.Open(Call(), context_of(cluster="other"))
    with pytest.raises(Forbidden, match="identifies as worker 'w2'"):
        await streams.Open(Call(), context_of())


async def test_a_repeated_failure_is_logged_once(
    streams: Replication, links: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer that stays down does not fill the log."""
    links.call.side_effect = lambda *_, **__: Call(Unreachable("refused"))
    with caplog.at_level(logging.INFO):
        streams.follow({"w2": "there"})
        await asyncio.sleep(10)
    assert links.call.call_count > 1
    assert caplog.text.count("cannot replicate to worker w2") == 1


async def test_a_stream_is_closed_only_if_its_full_queue_stalls(
    streams: Replication, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A burst may overfill the send queue, but a peer that reads nothing cannot hold that memory for long."""
    monkeypatch.setattr(transport, "caller_of", lambda _: None)
    call = Call()
    serving = asyncio.create_task(streams.Open(call, context_of()))
    await asyncio.sleep(1)
    call.send.reset_mock()
    streams.send("w2", ShardMessage(), is_response=True)
    call.unacked_bytes = QUEUE_BYTES_MAX + 1
    streams.send("w2", ShardMessage(), is_response=True)
    assert (call.send.call_count, call.ended.is_set()) == (2, False)
    await asyncio.sleep(QUEUE_STALL_S + 1)
    streams.send("w2", ShardMessage(), is_response=True)
    assert call.ended.is_set()
    await serving
