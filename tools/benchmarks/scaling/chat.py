"""Streaming chat rises tenfold, stays through a deployment, and falls. Scaling has its default settings."""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import uvloop

from coordinator.client import ClusterClient
from coordinator.common.config.scaling import PoolScalingSettings
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scaling import limited_pool
from tools.benchmarks.stream import load
from tools.benchmarks.stream.benchmark import report
from tools.benchmarks.stream.reader import Conversation, Turn
from tools.benchmarks.stream.systems import PROVIDER, System
from tools.dev.models import api_server

POOL = "default"
POOLS = {
    OURS: PoolScalingSettings(POOL, instances_max=4),
    "smallest": PoolScalingSettings(POOL, instances_max=1),
    "largest": PoolScalingSettings(POOL, instances_min=4, instances_max=4),
}
PEAK_USERS = 160
"""With more, two cores cannot give every instance its quota beside the shard worker, the provider and the readers."""
QUIET_USERS = PEAK_USERS // 10
PERIOD_S = 20.0
"""From one of a user's turns to the next."""
SAMPLE_S = 2.0


class Phase(NamedTuple):
    """A time of constant load, which is reported by itself."""

    name: str
    users: int
    duration_s: float


class Sample(NamedTuple):
    """The pool at one moment."""

    at_s: float
    desired: int
    serving: int
    """The instances that are running a turn."""
    utilization_percent: float | None
    alerts: dict[str, str]
    """The state of each rule that is pending or firing."""


PHASES = (
    Phase("before", QUIET_USERS, 15),
    Phase("rise", PEAK_USERS, 60),
    Phase("steady", PEAK_USERS, 30),
    Phase("deployment", PEAK_USERS, 35),
    Phase("after", QUIET_USERS, 10),
)


def measure(emit: Emit, name: str) -> None:
    """Run the scenario on one of POOLS."""
    with api_server(PROVIDER) as provider_url, limited_pool.running(provider_url, POOLS[name]) as cluster:
        uvloop.run(_Run(emit, name, cluster).measure())


class _Run:
    def __init__(self, emit: Emit, name: str, cluster: LocalCluster) -> None:
        self._emit = emit
        self._name = name
        self._cluster = cluster
        self._client = cluster.client()
        self._starts_s: dict[str, float] = {}
        self._samples: list[Sample] = []

    async def measure(self) -> None:
        system = await asyncio.to_thread(self._describe_system)
        async with system.connect() as http:
            users = await system.sign_in(http, "user", PEAK_USERS)
            await asyncio.gather(*(load.short_turn(http, each) for each in users[:8]))
            turns = {}
            begun_s = time.monotonic() + 1
            for phase in PHASES:
                self._starts_s[phase.name] = begun_s
                turns[phase] = _plan(users[: phase.users], begun_s=begun_s, duration_s=phase.duration_s)
                begun_s += phase.duration_s
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch(until_s=begun_s))
                group.create_task(self._deploy())
                ended_s = await load.send(http, [turn for each in turns.values() for turn in each])
        for phase in PHASES:
            report(self._emit, self._name, turns[phase], params={"phase": phase.name}, ended_s=ended_s)
            self._report_pool(phase)
        if self._name == OURS:
            await asyncio.to_thread(self._report_scaling)

    def _describe_system(self) -> System:
        address = self._client.tasks.catalog().instances["w1"].gateway_address
        return replace(System.of_cluster(self._cluster), urls=[f"https://{address}/v1"])

    async def _watch(self, *, until_s: float) -> None:
        while time.monotonic() < until_s:
            self._samples.append(await asyncio.to_thread(_sample, self._client))
            await asyncio.sleep(SAMPLE_S)

    async def _deploy(self) -> None:
        module = self._cluster.directory / limited_pool.APP_FILE
        begun_s = self._starts_s["deployment"]
        await asyncio.sleep(begun_s - time.monotonic())
        module.write_text(limited_pool.APP_SOURCE + "VERSION = 2\n")
        arguments = [str(program("clusterctl")), "--config", str(self._cluster.config_path), "deploy"]
        command = await asyncio.create_subprocess_exec(*arguments, cwd=module.parent, stdout=sys.stderr)
        outcome = "FAILED" if await command.wait() else "succeeded"
        self._emit(self._name, "deployment_s", time.monotonic() - begun_s, "s", {"outcome": outcome})

    def _report_pool(self, phase: Phase) -> None:
        begun_s = self._starts_s[phase.name]
        samples = [each for each in self._samples if begun_s <= each.at_s < begun_s + phase.duration_s]
        params = {"phase": phase.name}
        percent = fmean(each.utilization_percent for each in samples if each.utilization_percent is not None)
        self._emit(self._name, "utilization_percent", percent, "%", params)
        self._emit(self._name, "instances_at_end", samples[-1].desired, "instances", params)
        # Most rules wait for five minutes, so in a shorter run only "pending" shows what would fire.
        for state in ("pending", "firing"):
            rules = sorted({rule for each in samples for rule in each.alerts if each.alerts[rule] == state})
            self._emit(self._name, f"alerts_{state}", len(rules), "rules", {**params, "rules": " ".join(rules)})
        if phase.name == "steady" and self._name == OURS:
            needed = fmean(each.serving for each in samples) * percent / POOLS[OURS].target_percent
            self._emit(OURS, "instances_for_peak", needed, "instances", {"by": "utilization"})

    def _report_scaling(self) -> None:
        served_s = next((each.at_s for each in self._samples if each.serving > 1), float("inf"))
        self._emit(OURS, "new_capacity_s", served_s - self._starts_s["rise"], "s", {})
        plan = self._client.metrics.plan(PEAK_USERS, peak_factor=1)
        print(f"{plan.answer} {plan.basis}", file=sys.stderr)
        self._emit(OURS, "instances_for_peak", plan.workers, "instances", {"by": "capacity plan"})


def _plan(users: Sequence[Conversation], *, begun_s: float, duration_s: float) -> list[Turn]:
    generator = random.Random(0)
    turns_per_s = len(users) / PERIOD_S
    turns = []
    for number in range(round(duration_s * turns_per_s)):
        due_s = begun_s + (number + generator.random()) / turns_per_s
        is_timed = number % load.TIMED_TURN_INTERVAL == 0
        turns.append(Turn(users[number % len(users)], due_s, times_every_token=is_timed))
    return turns


def _sample(client: ClusterClient) -> Sample:
    [status] = client.scaling.status().pools
    instances = [each for pool in client.pools.list() if pool.name == POOL for each in pool.instances]
    sample = Sample(
        at_s=time.monotonic(),
        desired=status.desired,
        serving=sum(each.running > 0 for each in instances),
        utilization_percent=client.metrics.current("pool").get(POOL, {}).get("utilization"),
        alerts={each.alert.rule: each.state for each in client.alerts.list().alerts},
    )
    load_text = f"{sample.serving} of {sample.desired} instances serve, at {sample.utilization_percent or 0:.0f} %"
    print(f"{time.strftime('%X')}  {load_text}; {status.decision.reason}", file=sys.stderr)
    return sample
