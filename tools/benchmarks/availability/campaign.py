"""The process that sends the requests and causes the faults. It writes its results to standard output, as JSON lines.

    python -m tools.benchmarks.availability.campaign DIRECTORY PLAN_AS_JSON

Each fault has an interval of load. Between two, the last requests end and the host's speed is measured.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import uvloop

from coordinator.client import AsyncClusterClient
from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.availability import report
from tools.benchmarks.availability.app import RUNS_KEY, TALK_S
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.load import Load, Request
from tools.benchmarks.availability.plan import BUSY, Plan
from tools.benchmarks.availability.reply import BadAnswer
from tools.benchmarks.availability.report import Outcome
from tools.benchmarks.availability.sender import Sender
from tools.benchmarks.availability.site import Site, install_programs
from tools.benchmarks.host import capacity
from tools.benchmarks.host.slowdown import BusyMeter, measure_busy, measure_idle
from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.result import OURS, Params

MARGIN_S = 3.0
"""An interval begins this long before its fault, so that it has the requests that the fault finds under way. It also
lasts at least this long after the recovery."""
MINUTE_S = 60.0
WARM_UP_S = 10.0
WARM_UP_TIMEOUT_S = 120.0
POLL_S = 0.2


class Campaign:
    """One run."""

    def __init__(self, site: Site, sender: Sender, client: AsyncClusterClient, plan: Plan) -> None:
        self._site = site
        self._sender = sender
        self._client = client
        self._plan = plan
        self._repeats = Repeats(plan.repeats_s)
        self._numbers = itertools.count()
        self._unchecked: list[Outcome] = []
        """Whatever has been sent, also in probes and in discarded attempts, must have run once."""

    async def run(self) -> None:
        """Cause each fault under load, and report its cost."""
        await self._warm_up()
        if self._plan.faults:
            await self._run_faults()
            await self._check_counters()
        if BUSY in self._plan.scenarios:  # Last, so that the verdict stands even if the cluster does not recover.
            try:
                await self._run_busy()
            except RuntimeError as error:  # Failing the run would have all faults repeated.
                print(f"{BUSY} has no result: {error}", file=sys.stderr, flush=True)
            await self._check_counters()

    async def _warm_up(self) -> None:
        """Wait until each kind of caller has had an answer, and then let every worker and connection have its first."""
        async with asyncio.timeout(WARM_UP_TIMEOUT_S):
            for caller in self._plan.callers:
                while True:
                    with suppress(BadAnswer, aiohttp.ClientError):  # A proxy may still be starting.
                        await self._sender.ask(Request(id="warm-up", user="warm-up", caller=caller, due_s=0))
                        break
                    await asyncio.sleep(POLL_S)
        async with self._offering(Load(self._plan.callers, capacity.FIRST_RATE_PER_S)):
            await asyncio.sleep(WARM_UP_S)

    async def _choose_load(self) -> Load:
        if self._plan.rate_per_s:
            return Load(self._plan.callers, self._plan.rate_per_s)
        for _ in self._repeats.attempts(_emit, OURS, {"search": "capacity"}):
            idle_share = await measure_idle()
            load = await self._find_load(idle_share=idle_share, wanted_share=capacity.half_of_capacity(idle_share))
        return load

    async def _run_faults(self) -> None:
        load = await self._choose_load()
        _emit(OURS, "requests_per_s", load.rate_per_s, "1/s", {})
        interval_s = self._plan.interval_s(load)
        if self._plan.requests_min:
            minutes = self._plan.needed_s(load) / 60
            print(f"{self._plan.requests_min:,} requests will take {minutes:.0f} minutes", file=sys.stderr, flush=True)
        counted: list[Outcome] = []
        for number, fault in enumerate(itertools.chain(self._plan.faults, self._plan.further_faults())):
            has_had_all = number >= len(self._plan.faults)
            if has_had_all and len(report.judged(counted)) >= self._plan.requests_min:
                break
            counted += await self._run_fault(fault, load, number=number, interval_s=interval_s)
        _print_costs("all", counted, load)

    async def _run_fault(self, fault: str, load: Load, *, number: int, interval_s: float) -> list[Outcome]:
        """Return the outcomes of the attempt that counts."""
        params: Params = {"fault": fault, "number": number}
        for emit in self._repeats.attempts(_emit, OURS, params, is_repeatable=FAULTS[fault].is_repeatable):
            failure = None
            async with self._offering(load) as outcomes:
                meter = BusyMeter()
                try:
                    recovered_s = await self._cause(fault, interval_s=interval_s)
                except Exception as error:  # What a fault has cost counts all the more if the cluster stays broken.
                    failure = error
                    recovered_s = math.inf
                busy_percent = 100 * meter.share()
            _print_costs(
                f"{fault} (whole after {recovered_s:.0f} s, machine {busy_percent:.0f} % busy)", outcomes, load
            )
            emit(OURS, "machine_percent", busy_percent, "%", params)
            kind = "planned" if FAULTS[fault].is_planned else "unplanned"
            for cost in report.add_up(outcomes, load):
                callers_params: Params = {**params, "kind": kind, "caller": cost.caller.name}
                emit(OURS, "requests", cost.requests, "requests", callers_params)
                emit(OURS, "bad_requests", cost.problems.total(), "requests", callers_params)
                emit(OURS, "lost_s", cost.lost_s, "s of traffic", callers_params)
                emit(OURS, "delay_s_max", cost.delay_s_max, "s", callers_params)
            if failure:
                raise failure
        return outcomes

    async def _run_busy(self) -> None:
        for emit in self._repeats.attempts(_emit, OURS, {"fault": BUSY}):
            load = await self._find_load(idle_share=await measure_idle(), wanted_share=capacity.NEARLY_FULL_SHARE)
            busy_percent = 100 * await self._probe(load.rate_per_s)
            async with self._offering(load) as outcomes:
                recovered_s = await self._cause("kill-worker", interval_s=self._plan.interval_s_max)
            _print_costs(f"{BUSY} (whole after {recovered_s:.0f} s, {busy_percent:.0f} % busy before)", outcomes, load)
            # A slow recovery lengthens the interval, and those further requests would dilute the share.
            in_minute = [each for each in report.judged(outcomes) if each.request.due_s < MINUTE_S]
            emit(OURS, "busy_machine_percent", busy_percent, "%", {})
            emit(OURS, "busy_requests", len(in_minute), "requests", {})
            emit(OURS, "busy_bad_requests", sum(bool(each.problem) for each in report.judged(outcomes)), "requests", {})

    async def _find_load(self, *, idle_share: float, wanted_share: float) -> Load:
        print(f"without requests, the machine is {100 * idle_share:.0f} % busy", file=sys.stderr, flush=True)
        rate_per_s = await capacity.find_rate(self._probe, idle_share=idle_share, wanted_share=wanted_share)
        print(f"{rate_per_s:.1f} requests a second should make it {100 * wanted_share:.0f} % busy", file=sys.stderr)
        return Load(self._plan.callers, rate_per_s)

    async def _probe(self, rate_per_s: float) -> float:
        """Return how busy a rate keeps the machine."""
        async with self._offering(Load(self._plan.callers, rate_per_s)):
            await asyncio.sleep(TALK_S)  # From then on, as many requests end as begin.
            busy_share = await measure_busy()
        print(
            f"at {rate_per_s:.1f} requests a second, it is {100 * busy_share:.0f} % busy", file=sys.stderr, flush=True
        )
        return busy_share

    @asynccontextmanager
    async def _offering(self, load: Load) -> AsyncIterator[list[Outcome]]:
        """Send requests during the block, and wait for them. The yielded list is complete after it."""
        sent: list[asyncio.Task[Outcome]] = []
        outcomes: list[Outcome] = []

        async def send_when_due() -> None:
            start_s = time.monotonic()
            for request in load.schedule(self._numbers):
                await asyncio.sleep(start_s + request.due_s - time.monotonic())
                sent.append(group.create_task(self._sender.send(request, start_s=start_s)))

        async with asyncio.TaskGroup() as group:
            sending = group.create_task(send_when_due())
            yield outcomes
            sending.cancel()
        outcomes += [each.result() for each in sent]
        self._unchecked += outcomes

    async def _cause(self, fault: str, *, interval_s: float) -> float:
        """Spend one interval. Return the time from the fault until the cluster was whole."""
        end_s = time.monotonic() + interval_s
        await asyncio.sleep(MARGIN_S)
        fault_s = time.monotonic()
        await asyncio.to_thread(FAULTS[fault].apply, self._site)
        await asyncio.to_thread(self._site.clusterctl, "wait")
        whole_s = time.monotonic()
        await asyncio.sleep(max(MARGIN_S, end_s - whole_s))
        return whole_s - fault_s

    async def _check_counters(self) -> None:
        outcomes = self._unchecked
        self._unchecked = []
        stored = Counter[str]()
        for user in {each.request.user for each in outcomes}:
            entry = await self._client.state.get(user, RUNS_KEY)
            if entry is not None:
                stored.update(json.loads(entry.value))
        runs = {each.request.id: stored[each.request.id] for each in outcomes if each.request.id in stored}
        repeated = report.find_repeated(runs)
        forgotten = report.find_forgotten(outcomes, runs)
        print(f"ran twice: {repeated or 'none'}; answered but not stored: {forgotten or 'none'}", file=sys.stderr)
        _emit(OURS, "ran_twice", len(repeated), "requests", {})
        _emit(OURS, "answered_but_not_stored", len(forgotten), "requests", {})


def _print_costs(heading: str, outcomes: Sequence[Outcome], load: Load) -> None:
    costs = report.add_up(outcomes, load)
    print(f"{heading}: {'; '.join(map(report.describe, costs))}", file=sys.stderr, flush=True)


def _emit(system: str, metric: str, value: float, unit: str, params: Params, samples: Sequence[float] = ()) -> None:
    print(json.dumps({"system": system, "metric": metric, "value": value, "unit": unit, "params": params}), flush=True)


async def _measure(site: Site, plan: Plan) -> None:
    cluster = site.cluster
    addresses = [master.grpc_address for master in cluster.config.masters]
    async with AsyncClusterClient(addresses, credentials=cluster.credentials()) as client:
        headers = {"Authorization": f"Bearer {await client.tokens.create('availability')}"}
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers) as http:
            await Campaign(site, Sender(client, http, site.proxy_addresses), client, plan).run()


def main(arguments: Sequence[str]) -> None:
    """Run among the hosts of `with_hosts`."""
    directory, plan_text = arguments
    plan = Plan(**json.loads(plan_text))
    raise_open_file_limit()
    site = Site(Path(directory), install_programs(plan.callers))
    with site.running():
        uvloop.run(_measure(site, plan))


if __name__ == "__main__":
    main(sys.argv[1:])
