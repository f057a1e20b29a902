"""Raise the load of an autoscaled pool in one step, with random arrivals, and record what happens."""

from __future__ import annotations

import asyncio
import random
import sys
import time
from typing import NamedTuple

import uvloop

from coordinator.client import AsyncClusterClient
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.host.slowdown import cpu_share
from tools.benchmarks.scaling import limited_pool
from tools.benchmarks.scaling.limited_pool import POOL, PoolGroup
from tools.benchmarks.scaling.loads import LOADS, USERS, Outcome, Send
from tools.benchmarks.stream.systems import PROVIDER
from tools.dev.models import api_server

FIRST_REQUESTS = 8
FIRST_CPU_S = 0.3
"""The instance has this much CPU time for each of the first requests, so that the pool does not grow yet."""
QUIET_REQUESTS = 30
QUIET_SHARE = 0.6
"""How full the one instance is while a request's cost is measured. On an emptier one, a turn costs more than later."""
INSTANCE_CORES_MIN = 0.15
"""With half of that, an instance had not started after about a minute."""
SAMPLE_S = 1.0
REQUEST_TIMEOUT_S = 120.0


class Rise(NamedTuple):
    """A step in the load."""

    load: str
    """One of LOADS."""
    need: float
    """The step is meant to need so many instances at the target utilization, whatever the speed of the machine."""
    instance_cores: float = 0.3

    def within(self, share: float) -> Rise:
        """Fit the pool into a share of the machine: by smaller instances if possible, and otherwise by fewer."""
        instance_cores = max(INSTANCE_CORES_MIN, share * self.instance_cores)
        need = self.need * share * self.instance_cores / instance_cores
        return Rise(self.load, need=need, instance_cores=instance_cores)


RISES = {
    "chat-4": Rise("chat", need=4),
    "chat": Rise("chat", need=4.5),
    # Ten instances of 0.3 cores at 70 % would use more than the two cores of the machine.
    "chat-10": Rise("chat", need=10, instance_cores=0.15),
    "compute": Rise("compute", need=4.5),
}


class Request(NamedTuple):
    """One request. Its times are since the rise."""

    due_s: float
    ended_s: float
    outcome: Outcome


class Sample(NamedTuple):
    """The pool at one moment since the rise."""

    at_s: float
    instances: int
    """Including those that are starting."""
    serving: int
    """Those that have been seen to run a task."""
    cpu_s: float
    """Of all instances so far."""
    alerts_firing: int


class Recording(NamedTuple):
    """What was observed from the rise on."""

    duration_s: float
    instance_cores: float
    quiet_cpu_s_each: float
    """The CPU time of a request before the rise."""
    requests_per_s: float
    requests: list[Request]
    samples: list[Sample]
    planned_instances: int
    """What the capacity plan advises for this load, apart from the worker with the shards."""


def measure(rise: Rise, *, duration_s: float) -> Recording:
    """Start a cluster, and offer it the risen load for `duration_s`."""
    rise = rise.within(cpu_share())
    with (
        api_server(PROVIDER) as provider_url,
        limited_pool.running(provider_url, instance_cores=rise.instance_cores) as (cluster, group),
    ):
        return uvloop.run(_measure(cluster, group, rise=rise, duration_s=duration_s))


async def _measure(cluster: LocalCluster, group: PoolGroup, *, rise: Rise, duration_s: float) -> Recording:
    addresses = [master.grpc_address for master in cluster.config.masters]
    async with (
        AsyncClusterClient(addresses, credentials=cluster.credentials()) as client,
        LOADS[rise.load](cluster, client) as send,
    ):
        await send()  # The first request imports libraries.
        cpu_s_each = await _run_quietly(send, group, rise.instance_cores)
        cores = rise.need * rise.instance_cores * POOL.target_percent / 100
        requests_per_s = cores / cpu_s_each
        print(f"{1_000 * cpu_s_each:.0f} ms of CPU time a request, {requests_per_s:.1f} a second", file=sys.stderr)

        generator = random.Random(0)
        dues_s = [generator.uniform(0, duration_s) for _ in range(round(requests_per_s * duration_s))]
        risen_s = time.monotonic()
        requests, samples = await asyncio.gather(
            _offer(send, sorted(dues_s), risen_s=risen_s),
            _watch(client, group, risen_s=risen_s, duration_s=duration_s),
        )
        plan = await client.metrics.plan(USERS, peak_factor=1)
        for pool in (await client.scaling.history(POOL.name)).pools:
            for decision in pool.decisions:
                print(f"{decision.before} to {decision.after}, {decision.rule}: {decision.reason}", file=sys.stderr)
        print(f"{plan.answer} {plan.basis}", file=sys.stderr)
    return Recording(
        duration_s=duration_s,
        instance_cores=rise.instance_cores,
        quiet_cpu_s_each=cpu_s_each,
        requests_per_s=requests_per_s,
        requests=requests,
        samples=samples,
        planned_instances=plan.workers - plan.shard_workers,
    )


async def _run_quietly(send: Send, group: PoolGroup, instance_cores: float) -> float:
    """Offer a load that one instance carries, and return the CPU time of a request."""
    rough_cpu_s = await _run_evenly(send, group, count=FIRST_REQUESTS, interval_s=FIRST_CPU_S / instance_cores)
    interval_s = rough_cpu_s / (QUIET_SHARE * instance_cores)
    return await _run_evenly(send, group, count=QUIET_REQUESTS, interval_s=interval_s)


async def _run_evenly(send: Send, group: PoolGroup, *, count: int, interval_s: float) -> float:
    """Send requests at equal intervals, and return the CPU time of each."""
    before_s = group.read_cpu_s()
    dues_s = [number * interval_s for number in range(count)]
    await _offer(send, dues_s, risen_s=time.monotonic())
    return (group.read_cpu_s() - before_s) / count


async def _offer(send: Send, dues_s: list[float], *, risen_s: float) -> list[Request]:
    """Send each request when it is due, whatever has become of the earlier ones."""
    requests = []

    async def run(due_s: float) -> None:
        try:
            outcome = await asyncio.wait_for(send(), REQUEST_TIMEOUT_S)
        except TimeoutError:
            outcome = Outcome.FAILED
        requests.append(Request(due_s, time.monotonic() - risen_s, outcome))

    async with asyncio.TaskGroup() as running:
        for due_s in dues_s:
            await asyncio.sleep(risen_s + due_s - time.monotonic())
            running.create_task(run(due_s))
    return requests


async def _watch(client: AsyncClusterClient, group: PoolGroup, *, risen_s: float, duration_s: float) -> list[Sample]:
    samples = []
    serving: set[str] = set()
    while time.monotonic() < risen_s + duration_s:
        [pool] = [each for each in await client.pools.list() if each.name == POOL.name]
        serving = {each.id for each in pool.instances if each.running or each.id in serving}
        alerts = (await client.alerts.list()).alerts
        firing = [each.alert.rule for each in alerts if each.state == "firing"]
        sample = Sample(
            at_s=time.monotonic() - risen_s,
            instances=group.count_instances(),
            serving=len(serving),
            cpu_s=group.read_cpu_s(),
            alerts_firing=len(firing),
        )
        samples.append(sample)

        [status] = (await client.scaling.status()).pools
        size = f"{sample.serving} of {sample.instances} instances serve"
        print(f"{sample.at_s:3.0f} s  {size}; {status.decision.reason}", *firing, file=sys.stderr)
        await asyncio.sleep(SAMPLE_S)
    return samples
