"""Chat grows until the pool no longer helps, the ring grows, and the load drops. Each worker has a host and a quota.

The autoscaler's times are a tenth of their defaults. With RING_TIME_SHARE=1, it takes about half an hour.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
import uvloop

from coordinator.api.records import GetScalingStatusResponse
from coordinator.fleet.scaling.autoscaling.model import Limit
from tests.integration.coordinator.fleet.scaling.shard_workers.ring import (
    HUB,
    INSTANCE_HOSTS,
    MACHINES,
    MODEL_PORT,
    SPARE,
    Ring,
    say,
)
from tests.support.faults.hosts import run_on_hosts
from tools.benchmarks.growth.quotas import cpu_groups
from tools.benchmarks.overload.benchmark import MODEL
from tools.benchmarks.overload.clients import Endpoint, HttpClient
from tools.benchmarks.overload.cores import spin_ms, usable_cores
from tools.benchmarks.overload.load import run_turn, sleep_until
from tools.benchmarks.overload.servers import sign_in
from tools.benchmarks.overload.turn import Turn, User, arrival_times
from tools.benchmarks.scaling.limited_pool import can_limit_cpu

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3_600)]

TIME_SHARE = float(os.environ.get("RING_TIME_SHARE") or 0.1)
WORKER_CORES = 0.2
INSTANCE_CORES = 0.4
USERS = 600
STEP_S = 10
MEASURED_STEPS = 4
QUIET_PER_S = 0.5
FIRST_RATE_PER_S = 4.5
GROWTH = 1.15
OVERLOAD_SHARE = 0.1
"""The load grows while a smaller share of the turns is refused."""
TURN_TIMEOUT_S = 120
POOL_TABLE = f"""
[scaling.pools.default]
instances_max = {len(MACHINES) + len(INSTANCE_HOSTS)}
window_s = {60 * TIME_SHARE}
scale_out_cooldown_s = {60 * TIME_SHARE}
scale_in_cooldown_s = {300 * TIME_SHARE}
"""
SHARDS_TABLE = f"[scaling.shards]\nworkers_max = 4\nfor_s = {300 * TIME_SHARE}"


def test_the_ring_grows_when_the_pool_no_longer_helps(tmp_path: Path, consul_binary: Path) -> None:
    """Nothing that was accepted fails. The refusals follow the machine's speed, so they are printed with it (-s)."""
    if not can_limit_cpu():
        pytest.skip("needs root and cgroups")
    with cpu_groups(max(INSTANCE_HOSTS)) as groups:
        for host, group in enumerate(groups, start=1):
            group.limit(INSTANCE_CORES if host in INSTANCE_HOSTS else WORKER_CORES)
        run_on_hosts(run_scenario, tmp_path / "ring", consul_binary, *(group.members for group in groups))


def run_scenario(directory: Path, consul: Path, *members: Path) -> None:
    limits = {host: ["sh", "-c", f'echo $$ > {path}; exec "$@"', "sh"] for host, path in enumerate(members, start=1)}
    subprocess.Popen([*MODEL, "--port", str(MODEL_PORT), HUB])
    ring = Ring(directory, consul, limits, timeout_s=600)
    ring.apply(POOL_TABLE + SHARDS_TABLE)
    # The machine is slow to boot, so the others are overloaded when it arrives.
    ring.on_start(f"until [ -e booted ]; do sleep 1; done; {ring.worker_script(SPARE)} &")
    try:
        uvloop.run(grow_and_shrink(ring))
    finally:
        say(ring.cli("scale", "history"))


async def grow_and_shrink(ring: Ring) -> None:
    async with asyncio.TaskGroup() as group:
        chat = Chat(ring, group)
        await chat.sign_in()
        await chat.step(QUIET_PER_S)

        rate_per_s = FIRST_RATE_PER_S
        while not ring.started():
            if refused_share(await chat.step(rate_per_s)) < OVERLOAD_SHARE:
                rate_per_s *= GROWTH
        # One step may have refusals only because an instance was still starting.
        while (before := await chat.measure(rate_per_s)) < OVERLOAD_SHARE:
            rate_per_s *= GROWTH
        assert chat.scaling.pools[0].ready > len(MACHINES)
        assert Limit.SHARD_WORKER in chat.pool_limits

        (ring.directory / "booted").touch()
        while chat.scaling.shard_workers.starting_worker:
            assert not chat.scaling.shard_workers.start_error
            await chat.step(rate_per_s)
        after = await chat.measure(rate_per_s)

        while chat.scaling.pools[0].ready > len(MACHINES) or not chat.scaling.shard_workers.drain_candidate:
            await chat.step(QUIET_PER_S)

    failures = [turn.failure for turn in chat.turns if turn.failure]
    say(f"of {rate_per_s:.1f} turns a second, {before:.0%} were refused, and then {after:.0%}")
    say(f"{len(failures)} of {len(chat.turns)} turns failed")
    [worker_id] = ring.started()
    assert not failures, failures
    assert worker_id in str(ring.consul.get("/v1/health/service/worker-agent?passing"))
    assert sum(each.primary == worker_id for each in ring.client.shards.list().shards) >= 12
    assert f"clusterctl nodes drain {worker_id}" in ring.cli("scale", "status")


def refused_share(turns: Sequence[Turn]) -> float:
    return sum(turn.is_refused for turn in turns) / len(turns)


class Chat:
    """Users behind a load balancer that knows only the first three machines. A refused turn is not sent again."""

    scaling: GetScalingStatusResponse

    def __init__(self, ring: Ring, group: asyncio.TaskGroup) -> None:
        self._ring = ring
        self._group = group
        ca = ring.bundle(1) / "worker" / "authority.crt"
        self._gateways = itertools.cycle([HttpClient(Endpoint(f"10.9.0.{host}", 7501, ca)) for host in MACHINES])
        self._users: list[User] = []
        self.turns: list[Turn] = []
        self.pool_limits: set[str] = set()

    async def sign_in(self) -> None:
        token = await asyncio.to_thread(self._ring.client.tokens.create, "chat")
        self._users = [await sign_in(next(self._gateways), f"user-{number}", token) for number in range(USERS)]

    async def step(self, rate_per_s: float) -> list[Turn]:
        """Send turns for one step, without waiting for their replies."""
        first = len(self.turns)
        for due_s in arrival_times(rate_per_s, begun_s=time.monotonic(), duration_s=STEP_S):
            await sleep_until(due_s)
            turn = Turn(self._users[len(self.turns) % USERS], due_s)
            self.turns.append(turn)
            self._group.create_task(run_turn(next(self._gateways).run, turn, until_s=due_s + TURN_TIMEOUT_S))
        self.scaling = await asyncio.to_thread(self._ring.client.scaling.status)
        [pool] = self.scaling.pools
        self.pool_limits.add(pool.decision.limit)
        shards = self.scaling.shard_workers
        nodes = await asyncio.to_thread(self._ring.client.metrics.current, "node")
        uses = [f"{name[:7]} {values.get('cpu_percent', 0):.0f}%" for name, values in sorted(nodes.items())]
        say(
            f"{rate_per_s:.1f}/s, {refused_share(self.turns[first:]):.0%} refused; "
            f"{pool.ready} of {pool.desired} instances ({pool.decision.limit}); "
            f"{shards.workers} shard workers at {shards.cpu_percent}% ({shards.hold}); "
            f"{', '.join(uses)}; spin {spin_ms(usable_cores()):.1f} ms"
        )
        return self.turns[first:]

    async def measure(self, rate_per_s: float) -> float:
        """Return the share of the turns that is refused."""
        return refused_share([turn for _ in range(MEASURED_STEPS) for turn in await self.step(rate_per_s)])
