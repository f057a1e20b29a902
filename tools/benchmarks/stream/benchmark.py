"""Measure streamed turns over HTTP: two steps of 200-500 ms, and then 200 tokens at 50 a second.

The cluster has the settings of `clusterctl serve`, with one worker or three, and the app sets none.

- `cpu_ms_per_token`: the CPU time of all of the cluster's processes, divided by the tokens that the readers got.
- `token_delay_ms`: from when a token was due until its reader has it.
- `first_token_delay_ms`: from when a turn was due until its first token, less the steps' own time.
- `failed`: turns that did not succeed with every token once and in order. The reasons go to standard error.
- `unfinished`: those of the failed turns that only ran into the case's time limit.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
import ssl
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import get_args
from uuid import uuid4

import aiohttp
import psutil

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import ca_files
from coordinator.dev.local_cluster import LocalCluster, wait_until
from coordinator.dev.machine import new_cluster
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.stream.reader import UNFINISHED, ObservedTurn, Source
from tools.benchmarks.stream.tokens import TOKEN_INTERVAL_S
from tools.benchmarks.turn.benchmark import scratch
from tools.benchmarks.turn.systems import START_TIMEOUT_S, TurnError, call, when_ready
from tools.dev.environment import ROOT
from tools.dev.models import api_server

SOURCES: tuple[Source, ...] = get_args(Source)
PROVIDER = (sys.executable, "-m", "tools.benchmarks.stream.provider")
APP = "tools.benchmarks.stream.app:app"
STEPS, STEP_S_MIN, STEP_S_MAX = 2, 0.2, 0.5
SET_UP_S = 25
"""What starting and warming up a cluster takes on a busy machine."""


@dataclass(frozen=True, slots=True)
class Size:
    """How much to measure in one case."""

    users: int
    turns: int
    """For each user."""
    limit_s: float
    """When the readers give up. A cluster that keeps up needs `(turns + 1) * period_s`."""
    tokens: int = 200
    workers: int = 1
    """`clusterctl serve` runs one on each machine. With three, every shard has three replicas."""
    sources: tuple[Source, ...] = SOURCES

    @property
    def period_s(self) -> float:
        """The time from one of a user's turns to the next, which is that of the longest turn."""
        return STEPS * STEP_S_MAX + self.tokens * TOKEN_INTERVAL_S


WARM_UP = Size(users=24, turns=1, limit_s=START_TIMEOUT_S, tokens=2)
"""Enough users to reach every handler process, whose first model call imports the provider's library."""


def run(emit: Emit) -> None:
    """Measure each case for a minute, and give an overloaded cluster three more to finish."""
    cases = itertools.product((1, 3), (30, 100, 250, 500))
    run_sizes(emit, [Size(users, turns=12, limit_s=240, workers=workers) for workers, users in cases])


def run_default(emit: Emit) -> None:
    """Measure the cases that fit in five minutes. Only those with 500 users come near their limits."""
    sizes = [
        Size(30, turns=2, limit_s=20, sources=("llm",)),
        Size(100, turns=3, limit_s=25),
        Size(250, turns=2, limit_s=35, sources=("llm",)),
        Size(500, turns=2, limit_s=50, sources=("emit", "llm")),
        Size(100, turns=3, limit_s=25, workers=3, sources=("llm",)),
        Size(500, turns=2, limit_s=50, workers=3, sources=("emit",)),
    ]
    run_sizes(emit, sizes, budget_s=330)


def run_quick(emit: Emit) -> None:
    """Measure 12,000 tokens from each source."""
    run_sizes(emit, [Size(30, turns=2, limit_s=18)])


def run_sizes(emit: Emit, sizes: Sequence[Size], budget_s: float = math.inf) -> None:
    """Measure the sources of each size, but start no case that could outlast `budget_s`."""
    deadline_s = time.monotonic() + budget_s
    cases = [(size, source) for size in sizes for source in size.sources]
    with api_server(PROVIDER) as provider_url, ExitStack() as stack:
        cluster = None
        for size, source in cases:
            if time.monotonic() + SET_UP_S + size.limit_s > deadline_s:
                print(f"skipping {source} with {size.users} users: out of time; use --full", file=sys.stderr)
                continue
            if cluster is None or len(cluster.worker_ids) != size.workers:
                stack.close()
                cluster = stack.enter_context(running(provider_url, size.workers))
            if asyncio.run(measure(emit, cluster, source, size)):  # Failed turns may still run, and slow the next case.
                cluster = None


@contextmanager
def running(provider_url: str, workers: int, app: str = APP) -> Iterator[LocalCluster]:
    """Start a cluster as `clusterctl serve` would. It is killed at the end, so that no backlog delays the stop."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        served = new_cluster()
        return replace(
            served,
            masters=config.masters,
            llm=replace(served.llm, base_url=provider_url),
            workers=tuple(replace(each, app=app, gateway_tls=True) for each in config.workers),
        )

    os.environ["PYTHONPATH"] = str(ROOT)
    with scratch() as directory, LocalCluster(directory, masters=1, workers=workers, change=configure) as cluster:
        cluster.start()
        cluster.wait_ready(START_TIMEOUT_S)
        pools = cluster.client().pools

        def count_ready() -> int:
            instances = [each for pool in pools.list() if pool.name == "default" for each in pool.instances]
            return sum(bool(each.slots) for each in instances)

        wait_until(lambda: count_ready() == workers, START_TIMEOUT_S, "every worker takes tasks")
        yield cluster


async def measure(emit: Emit, cluster: LocalCluster, source: Source, size: Size) -> int:
    """Emit the results of one case, and return how many turns failed. Raises TurnError if the warm-up fails."""
    trust = ssl.create_default_context(cafile=ca_files(cluster.certificates)[0])
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, ssl=trust)) as http:
        users = await sign_in(cluster.client(), http, max(size.users, WARM_UP.users))
        for turn in await load(http, users, source, WARM_UP):
            if turn.failure:
                raise TurnError(f"a turn of the warm-up failed: {turn.failure}")
        before_s = cpu_s(cluster)
        turns = await load(http, users, source, size)
        ended_s, used_s = time.monotonic(), cpu_s(cluster) - before_s
    params: Params = {"source": source, "users": size.users, "workers": len(cluster.worker_ids)}
    return report(emit, params, turns, ended_s, used_s)


async def sign_in(client: ClusterClient, http: aiohttp.ClientSession, count: int) -> list[tuple[str, str]]:
    """Divide `count` users among the gateways, and return each one's URL and token."""
    headers = {"Authorization": f"Bearer {client.tokens.create(f'bench-{uuid4().hex}')}"}
    instances = client.tasks.catalog().instances.values()
    urls = [f"{'https' if each.gateway_tls else 'http'}://{each.gateway_address}/v1" for each in instances]
    for url in urls:
        await when_ready(http.get, f"{url}/models", headers=headers)
    return [
        (url, (await call(http.post, f"{url}/tokens?user=user{number}", headers=headers))["token"])
        for number, url in zip(range(count), itertools.cycle(urls))
    ]


async def load(
    http: aiohttp.ClientSession, users: list[tuple[str, str]], source: Source, size: Size
) -> list[ObservedTurn]:
    """Run the same schedule of turns every time, given each user's gateway and token. Return all turns that were due.

    The users begin evenly spread over one period. A user whose reply is late sends the next turn once it ends.
    """
    begun_s, generator, turns = time.monotonic(), random.Random(0), []

    async def converse(url: str, secret: str, own: list[ObservedTurn]) -> None:
        for turn in own:
            await asyncio.sleep(turn.due_s - time.monotonic())
            await turn.run(http, url, secret)

    with suppress(TimeoutError):
        async with asyncio.timeout(size.limit_s), asyncio.TaskGroup() as group:
            for number, (url, secret) in enumerate(users[: size.users]):
                thread, messages = uuid4().hex, list[dict[str, str]]()
                for index in range(size.turns):
                    steps_s = [generator.uniform(STEP_S_MIN, STEP_S_MAX) for _ in range(STEPS)]
                    due_s = begun_s + (index + number / size.users) * size.period_s
                    turns.append(ObservedTurn(source, due_s, steps_s, size.tokens, thread, messages))
                group.create_task(converse(url, secret, turns[-size.turns :]))
    return turns


def cpu_s(cluster: LocalCluster) -> float:
    """Return the CPU time of the daemons and all their descendants, including those that have exited."""
    total_s = 0.0
    for daemon_id in (*cluster.master_ids, *cluster.worker_ids):
        if (process_id := cluster.process(daemon_id).process_id) is None:
            raise TurnError("; ".join(cluster.exited()))
        for process in (root := psutil.Process(process_id), *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total_s += sum(process.cpu_times()[:4])
    return total_s


def report(emit: Emit, params: Params, turns: list[ObservedTurn], ended_s: float, used_s: float) -> int:
    """Emit the results of turns whose readers stopped at `ended_s`, and return how many failed."""
    if tokens := sum(len(turn.delays_ms) for turn in turns):
        emit(OURS, "cpu_ms_per_token", 1_000 * used_s / tokens, "ms", params)
    delays_ms = {
        "token_delay_ms": [each for turn in turns for each in turn.delays_ms + turn.overdue_ms(ended_s)],
        "first_token_delay_ms": [each for turn in turns for each in turn.first_token_delays_ms(ended_s)],
    }
    for metric, samples in delays_ms.items():
        if samples:
            emit_quantiles(emit, OURS, metric, "ms", params, samples)
            emit(OURS, metric, max(samples), "ms", {**params, "of": "max"}, samples)
    failures = Counter(turn.failure for turn in turns if turn.failure)
    for reason, count in failures.most_common(5):
        print(f"FAILED: {count} of {len(turns)} turns with {dict(params)}: {reason[:300]}", file=sys.stderr)
    emit(OURS, "failed", failures.total(), "turns", {**params, "of": "count"})
    emit(OURS, "failed", 100 * failures.total() / len(turns), "%", {**params, "of": "share"})
    emit(OURS, "unfinished", failures[UNFINISHED], "turns", params)
    return failures.total()
