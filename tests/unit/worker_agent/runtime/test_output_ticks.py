"""Streams send together, text waits for one tick at most, and nothing is lost or reordered."""

import asyncio
import json
import zlib
from collections.abc import AsyncIterator, Sequence
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import httpx2
import pytest

from worker_agent.common.protocol.channel import resolved
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.metered_http.stream import MeteredStream
from worker_agent.runtime.llm.providers import KeyOwner
from worker_agent.runtime.output_ticks import STEADY_TICK_S, TICK_GROWTH_S, TICK_S, TICK_S_MAX, Ticker, start_pacing
from worker_agent.runtime.replay.calls import Replay

pytestmark = pytest.mark.usefixtures("virtual_time")

TOKENS = list("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWX")
TOKEN_S = 0.021
TEXT = [{"content": each} for each in TOKENS]
URL = "http://model/v1/chat/completions"


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Attempt:
    """One attempt, and when it has sent each token."""

    def __init__(self, task_class: str = "P1") -> None:
        start_pacing()
        self.begun_s = now_s()
        self.updates = 0
        self.sent_s: dict[str, float] = {}
        self.replay = Replay(self, Mock(patience_s=1, was_paused=False, task_class=task_class), lambda error: None)

    def call(self, request: Any) -> asyncio.Future[Any]:
        self.updates += 1
        for entry in request.entries:
            self.sent_s |= dict.fromkeys(json.loads(entry.value), now_s())
        return resolved(None)

    @property
    def delays_s(self) -> list[float]:
        assert list(self.sent_s) == TOKENS
        return [round(self.sent_s[each] - self.begun_s - index * TOKEN_S, 4) for index, each in enumerate(TOKENS)]


async def speak(*, ending: str = "stall", task_class: str = "P1", after_s: float = 0) -> Attempt:
    await asyncio.sleep(after_s)
    attempt = Attempt(task_class)
    with attempt.replay.attempt():
        await attempt.replay.emit(json.dumps(TOKENS[0]))
        for token in TOKENS[1:]:
            await asyncio.sleep(TOKEN_S)
            await attempt.replay.emit(json.dumps(token))
        if ending == "stall":
            await asyncio.sleep(TICK_S_MAX)
        elif ending == "write":
            await attempt.replay.writer.flush()
        else:
            attempt.replay.close()
        assert list(attempt.sent_s) == TOKENS
    return attempt


@pytest.mark.parametrize("ending", ["stall", "write", "failure"])
async def test_a_stream_begins_at_once_and_then_sends_at_each_tick(ending: str) -> None:
    attempt = await speak(ending=ending)
    assert attempt.delays_s[0] == 0
    assert attempt.delays_s[1] <= TICK_S
    assert max(attempt.delays_s) <= STEADY_TICK_S
    assert attempt.updates <= 12


async def test_streams_share_their_ticks() -> None:
    attempts = await asyncio.gather(*(speak(after_s=0.013 * number) for number in range(5)))
    assert len({each.sent_s[token] for each in attempts for token in TOKENS[1:]}) <= 12


@pytest.mark.parametrize("streams", [1, 5, 50])
async def test_a_reply_has_as_few_updates_on_an_idle_instance_as_on_a_busy_one(streams: int) -> None:
    attempts = await asyncio.gather(*(speak() for _ in range(streams)))
    assert {each.updates for each in attempts} == {8}


async def test_p0_waits_for_no_tick() -> None:
    urgent, *_ = await asyncio.gather(speak(task_class="P0"), *(speak() for _ in range(150)))
    assert max(urgent.delays_s) == 0


@pytest.mark.parametrize(("sending_s", "interval_s"), [(0.001, TICK_S + TICK_GROWTH_S), (0.06, 0.3), (1, TICK_S_MAX)])
async def test_the_tick_lengthens_until_sending_takes_a_fifth_of_the_time(sending_s: float, interval_s: float) -> None:
    loop = asyncio.get_running_loop()
    idle_time = loop.time
    computed_s: list[float] = []
    ticker = Ticker()
    with patch.object(loop, "time", lambda: idle_time() + sum(computed_s)):
        ticker.send_at_tick(lambda: computed_s.append(sending_s))
        await asyncio.sleep(2)
    assert ticker.interval_s == pytest.approx(interval_s)


async def test_a_value_after_a_silence_does_not_wait() -> None:
    attempt = Attempt()
    with attempt.replay.attempt():
        await attempt.replay.emit('"a"')
        await asyncio.sleep(1)
        await attempt.replay.emit('"b"')
        assert attempt.updates == 2


class BrokenReply(httpx2.AsyncByteStream):
    """Sends a delta every `TOKEN_S`, stalls for `stall_s`, and then loses its connection."""

    http_version = b"HTTP/1.1"

    def __init__(self, deltas: Sequence[object], *, stall_s: float = 60, is_compressed: bool = False) -> None:
        self._stall_s = stall_s
        self._chunks = [f"data: {json.dumps({'choices': [{'delta': each}]})}\n\n".encode() for each in deltas]
        self._headers = {"content-encoding": "deflate"} if is_compressed else {}
        if is_compressed:
            packer = zlib.compressobj()
            self._chunks = [packer.compress(each) + packer.flush(zlib.Z_SYNC_FLUSH) for each in self._chunks]
        request = describe("chat/completions", URL, {"model": "any", "messages": []}, 100)
        self.receiver = Receiver(request, KeyOwner(frozenset()))
        self.receiver.begin("text/event-stream")
        self.read_s: list[float] = []
        """When the caller has got each event."""

    async def __aiter__(self) -> AsyncIterator[bytes]:
        begun_s = now_s()
        for index, chunk in enumerate(self._chunks):
            delay_s = begun_s + index * TOKEN_S - now_s()
            if delay_s > 0:
                await asyncio.sleep(delay_s)
            if self.http_version == b"HTTP/2":
                for _ in range(5):  # As for the locks of a shared connection.
                    await asyncio.sleep(0)
            yield chunk
        await asyncio.sleep(self._stall_s)
        raise ConnectionResetError

    async def relay(self, *, task_class: str = "P1", emits: bool = True) -> Attempt:
        """Read the reply in a new attempt, as any client would."""
        attempt = Attempt(task_class)
        extensions = {"network_stream": Mock(), "http_version": self.http_version}
        response = httpx2.Response(200, headers=self._headers, stream=self, extensions=extensions)
        charge = Mock(
            is_sent_first=True, is_read_to_end=False, is_detached=False, is_over=False, settlement=AsyncMock()
        )
        MeteredStream(httpx2.Request("POST", URL), response, self.receiver, charge).start(attempt.replay.writer.pace)

        async def read() -> None:
            async for line in response.aiter_lines():
                if not line:
                    continue
                self.read_s.append(now_s())
                text = json.loads(line.removeprefix("data:"))["choices"][0]["delta"].get("content")
                if text and emits:
                    await attempt.replay.emit(json.dumps(text))

        with attempt.replay.attempt(), pytest.raises(ConnectionResetError):
            await read()
        return attempt


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize("stall_s", [0, 60])
async def test_the_text_of_a_model_is_merged_and_waits_only_once(stall_s: float, is_compressed: bool) -> None:
    reply = BrokenReply(TEXT, stall_s=stall_s, is_compressed=is_compressed)
    attempt = await reply.relay()
    assert attempt.delays_s[0] == 0
    assert max(attempt.delays_s) <= STEADY_TICK_S
    assert len(reply.read_s) == attempt.updates <= 12
    assert reply.receiver.reading.pieces == len(TOKENS)


async def test_a_transport_that_suspends_for_each_chunk_does_not_fall_behind() -> None:
    reply = BrokenReply(TEXT)
    reply.http_version = b"HTTP/2"
    attempt = await reply.relay()
    assert max(attempt.delays_s) <= STEADY_TICK_S
    assert attempt.updates <= 12


async def test_the_reply_to_p0_is_not_paced() -> None:
    attempt = await BrokenReply(TEXT).relay(task_class="P0")
    assert max(attempt.delays_s) == 0


async def test_a_reply_that_is_not_emitted_passes_unchanged() -> None:
    reply = BrokenReply(TEXT)
    await reply.relay(emits=False)
    assert len(reply.read_s) == len(TOKENS)


async def test_the_end_of_a_tool_call_does_not_wait() -> None:
    fragment = {"tool_calls": [{"index": 0, "function": {"arguments": "1"}}]}
    deltas: list[object] = [*TEXT, *[fragment] * 16]
    reply = BrokenReply(deltas)
    attempt = await reply.relay()
    assert reply.read_s[-1] - attempt.begun_s == pytest.approx((len(deltas) - 1) * TOKEN_S)
