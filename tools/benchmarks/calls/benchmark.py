"""Measure how long a caller waits for a reply, alone and while 50 other users stream as in `stream`.

- `first_token_delay_ms`: from when Twilio sends the caller's last word until it has the reply's first token. The turn
  reads its history and calls a provider that answers at once, and that call is included.
- `failed`: the other users' turns that did not succeed.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
import time

from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.benchmarks.stream.load import PERIOD_S, plan, send, warm_up
from tools.benchmarks.stream.systems import PROVIDER, System, running
from tools.dev.models import api_server
from tools.dev.telephone import Caller, Exchange, Network

APP = "tools.benchmarks.calls.app:app"
CALLERS = 6
STREAMING_USERS = 50
PIN = "481516"
PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 1.5
"""Between a reply's last token and the caller's next last word. People take longer, but this gives more samples."""


def run(emit: Emit) -> None:
    """Measure about 200 utterances under load, with one worker and with three."""
    run_turns(emit, streamed_turns=12)


def run_quick(emit: Emit) -> None:
    """Measure about 40."""
    run_turns(emit, streamed_turns=3)


def run_turns(emit: Emit, streamed_turns: int) -> None:
    """Measure for as long as each streaming user takes for so many turns."""
    with api_server(PROVIDER) as provider_url, Exchange() as exchange:
        os.environ["TWILIO_API"] = exchange.url
        for workers in (1, 3):
            with running(provider_url, workers, APP) as cluster:
                asyncio.run(measure(emit, cluster, exchange, streamed_turns=streamed_turns))


async def measure(emit: Emit, cluster: LocalCluster, exchange: Exchange, *, streamed_turns: int) -> None:
    """Connect the callers, and emit the results of both cases."""
    client = cluster.client()
    addresses = [each.gateway_address for each in client.tasks.catalog().instances.values()]
    workers = len(cluster.worker_ids)
    system = System.of_cluster(cluster)
    async with system.connect() as http:
        users = await system.sign_in(http, "user", STREAMING_USERS)
        await warm_up(http, users)
        callers = []
        links = []
        for number, address in zip(range(CALLERS), itertools.cycle(addresses)):
            network = Network(http, address, scheme="https")
            callers.append(Caller(exchange, f"+1555100{number:04}", network.post, network))
            code = client.tasks.submit("channels.phone.link", user=f"caller{number}").result()["code"]
            links.append(callers[-1].link(code, PIN))
        await asyncio.gather(*links)
        for caller in callers:
            await caller.hear()
            await ask(caller)

        alone_ms = await converse(callers, start_s=0, duration_s=2 * PERIOD_S)
        emit_quantiles(emit, OURS, "first_token_delay_ms", "ms", {"workers": workers, "users": 0}, alone_ms)
        # The streaming users begin spread over one period, and end likewise.
        talking = converse(callers, start_s=PERIOD_S, duration_s=(streamed_turns - 1) * PERIOD_S)
        turns = plan(users, begun_s=time.monotonic(), duration_s=streamed_turns * PERIOD_S)
        delays_ms, ended_s = await asyncio.gather(talking, send(http, turns))
        params = {"workers": workers, "users": STREAMING_USERS}
        emit_quantiles(emit, OURS, "first_token_delay_ms", "ms", params, delays_ms)
        emit(OURS, "failed", sum(bool(turn.parse(ended_s).failure) for turn in turns), "turns", params)
        for caller in callers:
            await caller.hang_up()


async def converse(callers: list[Caller], *, start_s: float, duration_s: float) -> list[float]:
    """Have all callers talk for a time, and return the delays in milliseconds."""
    await asyncio.sleep(start_s)
    end_s = time.monotonic() + duration_s
    generator = random.Random(0)
    delays_ms = []

    async def talk(caller: Caller) -> None:
        while time.monotonic() < end_s:
            await asyncio.sleep(generator.uniform(PAUSE_S_MIN, PAUSE_S_MAX))
            delays_ms.append(await ask(caller))

    await asyncio.gather(*map(talk, callers))
    return delays_ms


async def ask(caller: Caller) -> float:
    """Say something, hear the reply, and return the delay of its first token. "One moment" does not count."""
    first_token_s = math.inf

    def on_token(token: str) -> None:
        nonlocal first_token_s
        if "@" in token:
            first_token_s = min(first_token_s, time.monotonic())

    caller.on_token = on_token
    said_s = time.monotonic()
    await caller.say("What is next on my list?")
    while "@" not in await caller.hear():
        pass
    return 1_000 * (first_token_s - said_s)
