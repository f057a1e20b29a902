"""Send a turn as a chat client does, and check its reply.

While the load runs, a reader only notes what arrives and when. It parses that afterwards, when CPU time is free.
Most readers also leave the middle of a reply in their buffers until its end is due.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from http import HTTPStatus
from uuid import uuid4

import aiohttp

from tools.benchmarks.stream.tokens import REPLY_TOKENS, TOKEN_INTERVAL_S

UNFINISHED = "not finished within the time limit"
MESSAGES = [{"role": "user", "content": "What is next on my list?"}]
_REFUSALS = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)


@dataclass(frozen=True, slots=True)
class Conversation:
    """One thread of a user."""

    url: str
    """The server's /v1."""
    secret: str
    thread: str

    def new_headers(self) -> dict[str, str]:
        """Return the headers for a new message."""
        return {"Authorization": f"Bearer {self.secret}", "X-Thread-Id": self.thread, "Idempotency-Key": uuid4().hex}


@dataclass(slots=True)
class Reply:
    """What a turn's stream has carried."""

    failure: str | None = UNFINISHED
    first_token_s: float | None = None
    """When the first token arrived, or the reader gave up on it. None if an error came instead."""
    delays_ms: list[float] = field(default_factory=list)
    """For each token, from when the provider was due to send it."""


@dataclass(slots=True)
class Turn:
    """One turn, and what its reader has seen. Times are on the monotonic clock."""

    conversation: Conversation
    due_s: float
    """When the user wants to send it."""
    task: str = "ask"
    tokens: int = REPLY_TOKENS
    times_every_token: bool = True
    """Otherwise only the first token's delay is meaningful."""
    retry_until_s: float = 0.0
    """Until then, a refused request is sent again at once."""
    is_refused: bool = False
    """Whether its last request was refused."""
    pieces: list[tuple[float, bytes]] = field(default_factory=list)
    """The parts of the body, each with the time of its arrival."""
    ending: str = UNFINISHED
    """What has gone wrong, if the pieces are not a whole reply."""

    async def run(self, http: aiohttp.ClientSession) -> None:
        """Send the turn and read its stream."""
        headers = self.conversation.new_headers()
        try:
            await self._request(http, headers)
            while self.is_refused and time.monotonic() < self.retry_until_s:
                self.is_refused = False
                await self._request(http, headers)
        except aiohttp.ClientError as error:
            self.ending = repr(error)

    async def _request(self, http: aiohttp.ClientSession, headers: dict[str, str]) -> None:
        body = {"model": self.task, "stream": True, "max_tokens": self.tokens, "messages": MESSAGES}
        async with http.post(f"{self.conversation.url}/chat/completions", json=body, headers=headers) as response:
            if not response.ok:
                text = await response.text()
                if response.status in _REFUSALS and "Retry-After" in response.headers:
                    self.is_refused = True
                else:
                    self.ending = f"status {response.status}: {text.strip()}"
                return
            async for data in response.content.iter_any():
                self.pieces.append((time.monotonic(), data))
                if b"0@" in data and not self.times_every_token:
                    await _pause_reading(response, (self.tokens - 1) * TOKEN_INTERVAL_S)
            self.ending = "the stream ended early"

    def parse(self, ended_s: float) -> Reply:
        """Return the reply, given when the readers stopped. It fails unless it has every token once and in order."""
        reply = Reply(failure=self.ending)
        begun_s = ended_s
        for arrived_s, data in self._events():
            if data == "[DONE]":
                count = len(reply.delays_ms)
                reply.failure = None if count == self.tokens else f"wrong tokens: got {count} of {self.tokens}"
                return reply
            event = json.loads(data)
            if "choices" not in event:
                reply.failure = f"error event: {data}"
                return reply
            for token in event["choices"][0]["delta"].get("content", "").split():
                index = len(reply.delays_ms)
                number, _, stamp = token.partition("@")
                if number != str(index):
                    reply.failure = f"wrong tokens: got number {number} instead of {index}"
                    return reply
                if index == 0:
                    begun_s = float(stamp)
                    reply.first_token_s = arrived_s
                reply.delays_ms.append(1_000 * (arrived_s - begun_s - index * TOKEN_INTERVAL_S))

        if reply.failure == UNFINISHED:  # Leaving out what it still owes would hide a stall.
            reply.first_token_s = reply.first_token_s or ended_s
            dues_s = [begun_s + index * TOKEN_INTERVAL_S for index in range(len(reply.delays_ms), self.tokens)]
            reply.delays_ms += [1_000 * (ended_s - due_s) for due_s in dues_s if due_s < ended_s]
        return reply

    def _events(self) -> Iterator[tuple[float, str]]:
        """Yield the time and the data of each server-sent event."""
        rest = b""
        for arrived_s, piece in self.pieces:
            *events, rest = (rest + piece).split(b"\n\n")
            for event in events:
                if event.startswith(b"data: "):
                    yield arrived_s, event.removeprefix(b"data: ").decode()


async def _pause_reading(response: aiohttp.ClientResponse, duration_s: float) -> None:
    """Let the body gather. A whole reply has under 40 kB, so the server never has to wait for that."""
    transport = response.connection.transport if response.connection else None
    if transport is None or transport.is_closing():
        return
    transport.pause_reading()
    await asyncio.sleep(duration_s)
    if not transport.is_closing():
        transport.resume_reading()
