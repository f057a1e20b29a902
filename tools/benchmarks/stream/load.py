"""Plan turns, and send each when it is due, whatever has become of the earlier ones."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from contextlib import suppress

import aiohttp

from tools.benchmarks.stream.reader import MESSAGES, Conversation, Turn
from tools.benchmarks.stream.tokens import HISTORY_TURNS, REPLY_TOKENS
from tools.benchmarks.turn.systems import START_TIMEOUT_S, TurnError, when_ready

PERIOD_S = 5.0
"""From one of a conversation's turns to the next. A reply takes 4 s."""
DRAIN_S = 20.0
"""How long the readers go on after the last turn was due."""
FILLED_AT_ONCE = 10
TIMED_TURN_INTERVAL = 11
"""One turn in so many has every token timed. It is a prime, so that it is not always the same users' turn."""


def plan(
    conversations: Sequence[Conversation],
    *,
    begun_s: float,
    duration_s: float,
    task: str = "ask",
    tokens: int = REPLY_TOKENS,
) -> list[Turn]:
    """Return a turn for each conversation and period. Each falls at random within its own share of the period."""
    generator = random.Random(0)
    turns_per_s = len(conversations) / PERIOD_S
    turns = []
    for number in range(round(duration_s * turns_per_s)):
        due_s = begun_s + (number + generator.random()) / turns_per_s
        conversation = conversations[number % len(conversations)]
        is_timed = number % TIMED_TURN_INTERVAL == 0
        turns.append(Turn(conversation, due_s, task=task, tokens=tokens, times_every_token=is_timed))
    return turns


async def send(http: aiohttp.ClientSession, turns: Sequence[Turn], drain_s: float = DRAIN_S) -> float:
    """Run the turns, and return the time at which the readers stopped."""
    ordered = sorted(turns, key=lambda turn: turn.due_s)
    limit_s = ordered[-1].due_s + drain_s - time.monotonic()
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s), asyncio.TaskGroup() as group:
            for turn in ordered:
                wait_s = turn.due_s - time.monotonic()
                if wait_s > 0:  # Even a sleep of 0 would start only one turn in each round of a busy loop.
                    await asyncio.sleep(wait_s)
                group.create_task(turn.run(http))
    return time.monotonic()


async def short_turn(http: aiohttp.ClientSession, conversation: Conversation, task: str = "ask") -> float:
    """Run a turn of two tokens, and return when the first arrived. Raises TurnError."""
    now_s = time.monotonic()
    turn = Turn(conversation, now_s, task=task, tokens=2, retry_until_s=now_s + START_TIMEOUT_S)
    reply = turn.parse(await send(http, [turn], START_TIMEOUT_S))
    if reply.failure or reply.first_token_s is None:
        raise TurnError(f"a turn of {task} failed without any load: {reply.failure}")
    return reply.first_token_s


async def warm_up(http: aiohttp.ClientSession, conversations: Sequence[Conversation]) -> None:
    """Have the handler processes load what their first model call needs. Raises TurnError."""
    for task in ("ask", "urgent"):
        await asyncio.gather(*(short_turn(http, each, task) for each in conversations))


async def fill_histories(http: aiohttp.ClientSession, conversations: Sequence[Conversation]) -> None:
    """Give each conversation a long history, which the server has read once. Raises TurnError."""
    body = {"model": "recite", "messages": MESSAGES}
    permits = asyncio.Semaphore(FILLED_AT_ONCE)

    async def fill(conversation: Conversation) -> None:
        url = f"{conversation.url}/chat/completions"
        async with permits:
            for _ in range(HISTORY_TURNS):
                await when_ready(http.post, url, json=body, headers=conversation.new_headers())
            await short_turn(http, conversation)

    await asyncio.gather(*map(fill, conversations))
