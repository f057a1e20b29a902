"""Compare a turn at 10 messages with one at 100,000.

Each short history is used once, so it really has 10 messages. All users are in one shard, and the two kinds of turn
alternate, so that both see the same workers, disk and noise.
"""

from __future__ import annotations

import itertools
import json
import secrets
import time
from pathlib import Path
from statistics import median

from coordinator.common.model import HASH_SPACE, key_hash
from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.benchmarks.tasks.systems import Testbed
from tools.benchmarks.turn.systems import SHARDS, START_TIMEOUT_S, TurnError, launch_cluster
from tools.benchmarks.turn.work import TAIL_MESSAGES

LONG_MESSAGES = 100_000
MESSAGE_BYTES = 1_000
BATCH_MESSAGES = 200
WARM_UP_TURNS = 20


async def measure(emit: Emit, directory: Path, turns: int) -> None:
    """Emit `history_turn_ms` at both lengths, and `history_ratio`. Raises TurnError."""
    async with Testbed(directory) as testbed:
        client = launch_cluster(testbed).client()
        names = (name for name in map("user{}".format, itertools.count()) if key_hash(name) < HASH_SPACE // SHARDS)
        long_user, *short_users = itertools.islice(names, 1 + WARM_UP_TURNS + turns)
        for _ in range(LONG_MESSAGES // BATCH_MESSAGES):
            client.state.append(long_user, "history", *_messages(BATCH_MESSAGES))
        for user in short_users:
            for message in _messages(TAIL_MESSAGES):  # One at a time, as turns add them.
                client.state.append(user, "history", message)

        def time_ms(user: str, messages: int) -> float:
            begun_s = time.perf_counter()
            if (counted := client.tasks.submit("chat", user=user).result(START_TIMEOUT_S)) != messages:
                raise TurnError(f"{user} has {counted} messages instead of {messages}")
            return (time.perf_counter() - begun_s) * 1_000

        pairs = [
            (time_ms(user, TAIL_MESSAGES), time_ms(long_user, LONG_MESSAGES + number))
            for number, user in enumerate(short_users)
        ]
    short_ms, long_ms = map(list, zip(*pairs[WARM_UP_TURNS:], strict=True))
    emit_quantiles(emit, OURS, "history_turn_ms", "ms", {"messages": TAIL_MESSAGES}, short_ms)
    emit_quantiles(emit, OURS, "history_turn_ms", "ms", {"messages": LONG_MESSAGES}, long_ms)
    emit(OURS, "history_ratio", median(long_ms) / median(short_ms), "times", {"messages": LONG_MESSAGES})


def _messages(count: int) -> list[bytes]:
    return [json.dumps(secrets.token_hex(MESSAGE_BYTES // 2)).encode() for _ in range(count)]
