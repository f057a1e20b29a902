"""Flood a channel's webhook, beside a light load of chat. Each message must be stored, and answered in the end."""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from uuid import uuid4

from coordinator.fleet.tasks.client import AsyncTaskHandle
from tools.benchmarks.overload.clients import HttpClient
from tools.benchmarks.overload.load import Load, Trial, offer, sleep_until
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.turn import MARK, arrival_times, prompt
from tools.benchmarks.stream.tokens import REPLY_TOKENS
from tools.benchmarks.turn.systems import TurnError

CHAT = Load(0.3)
FLOOD_MULTIPLE = 5
FLOOD_TIME_SHARE = 0.25
"""The chat goes on after the flood, while the server works through the messages."""
SENDERS_PER_CAPACITY = 10
"""A sender's turns take 4 s each, one after another, so these could be answered at 2.5 times the capacity."""
SILENCE_S = 60.0
"""After so long without any reply, the missing ones count as lost."""


async def flood(trial: Trial) -> Report:
    """Link the senders, send their messages, and wait for all replies. Raises TurnError if linking fails."""
    with closing(HttpClient(trial.server.endpoint)) as http:
        service = _Service(trial, http)
        async with await asyncio.start_server(service.receive, "127.0.0.1", 0, backlog=4_096) as listener:
            service.port = listener.sockets[0].getsockname()[1]
            await service.link_senders()
            await trial.server.wait_until_idle()
            return await offer(CHAT, trial, beside=service.flood)


class _Service:
    """The messaging service at the other end of the app's channel."""

    def __init__(self, trial: Trial, http: HttpClient) -> None:
        self.port = 0
        self._trial = trial
        self._http = http
        self._senders = [uuid4().hex for _ in range(math.ceil(SENDERS_PER_CAPACITY * trial.capacity_per_s))]
        self._seen: set[tuple[str, str]] = set()
        self._replies: asyncio.Queue[str] = asyncio.Queue()
        self._last_reply_s = 0.0

    async def receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            reply = json.loads(await reader.read())
        key = (reply["address"], reply["id"])
        if key not in self._seen:  # A channel sends at least once.
            self._seen.add(key)
            self._replies.put_nowait(reply["text"])
            self._last_reply_s = time.monotonic()

    async def link_senders(self) -> None:
        tasks = self._trial.server.cluster.tasks

        async def link(sender: str) -> None:
            handle: AsyncTaskHandle[dict[str, str]] = await tasks.submit("channels.loopback.link", user=sender)
            invitation = await handle.result(SILENCE_S)
            await self._post(sender, invitation["code"])

        await asyncio.gather(*map(link, self._senders))
        confirmations = await self._take_replies(len(self._senders))
        if len(confirmations) < len(self._senders):
            raise TurnError(f"only {len(confirmations)} of {len(self._senders)} senders were linked")

    async def flood(self, report: Report) -> None:
        capacity_per_s = self._trial.capacity_per_s
        acks_s: list[float] = []

        async def send(sender: str, due_s: float) -> None:
            await sleep_until(due_s)
            try:
                await self._post(sender, prompt(REPLY_TOKENS))
            except (TurnError, OSError) as error:
                report.own_failures.append(repr(error))
            else:
                acks_s.append(time.monotonic() - due_s)

        flood_s = FLOOD_TIME_SHARE * report.duration_s
        rate_per_s = self._trial.rate_per_s(FLOOD_MULTIPLE, report)
        times_s = arrival_times(rate_per_s, begun_s=report.begun_s, duration_s=flood_s)
        await asyncio.gather(*map(send, itertools.cycle(self._senders), times_s))
        replies = await self._take_replies(len(acks_s))

        wrong = [text for text in replies if text.count(MARK) != REPLY_TOKENS]
        report.own_failures += [f"a message got the reply {text!r}" for text in wrong]
        report.own_failures += ["a message got no reply"] * (len(acks_s) - len(replies))
        answered = len(replies) - len(wrong)
        replies_per_s = answered / (self._last_reply_s - report.begun_s)
        report.own_values["messages"] = Quantity(len(times_s), "messages")
        report.own_values["replies"] = Quantity(answered, "messages")
        report.own_values["reply_rate"] = Quantity(replies_per_s / capacity_per_s, "C")
        report.own_delays_s["ack"] = acks_s

    async def _post(self, sender: str, text: str) -> None:
        message = {"id": uuid4().hex, "address": sender, "text": text, "details": {"port": str(self.port)}}
        async with asyncio.timeout(SILENCE_S):
            response = await self._http.post("/channels/loopback", body=json.dumps(message))
        if response.status != HTTPStatus.NO_CONTENT:
            raise TurnError(f"the webhook answered with status {response.status}: {response.body!r}")

    async def _take_replies(self, count: int) -> Sequence[str]:
        replies: list[str] = []
        with suppress(TimeoutError):
            while len(replies) < count:
                replies.append(await asyncio.wait_for(self._replies.get(), SILENCE_S))
        return replies
