"""The process that sends the requests and causes the faults. It writes its results to standard output, as JSON lines.

    python -m tools.benchmarks.availability.campaign DIRECTORY INTERVAL_S FAULT...

Requests never pause. Each belongs to the fault in whose interval it was due.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import aiohttp
import psutil
import uvloop

from coordinator.client import AsyncClusterClient
from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.availability import report
from tools.benchmarks.availability.app import RUNS_KEY
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.load import CALLERS, Request, schedule
from tools.benchmarks.availability.reply import BadAnswer
from tools.benchmarks.availability.report import Outcome
from tools.benchmarks.availability.sender import Sender
from tools.benchmarks.availability.site import Site, install_programs
from tools.benchmarks.result import Params

MARGIN_S = 3.0
"""An interval begins this long before its fault, so that it has the requests that the fault finds under way. It also
lasts at least this long after the recovery."""
WARM_UP_TIMEOUT_S = 120.0
POLL_S = 0.2


class Campaign:
    """One run."""

    def __init__(self, site: Site, sender: Sender) -> None:
        self.outcomes: list[Outcome] = []
        self._site = site
        self._sender = sender
        self._sent: list[asyncio.Task[Outcome]] = []
        """The requests of the current interval."""

    async def run(self, faults: Sequence[str], *, interval_s: float) -> None:
        """Cause each fault under load, and report its cost."""
        async with asyncio.TaskGroup() as group:
            load = group.create_task(self._send_requests())
            for fault in faults:
                psutil.cpu_percent()  # Begin its period.
                recovered_s = await self._cause(fault, interval_s=interval_s)
                heading = f"{fault} (whole after {recovered_s:.0f} s, machine {psutil.cpu_percent():.0f} % busy)"
                group.create_task(self._report(fault, self._sent, heading=heading))
                self._sent = []
            load.cancel()

    async def _send_requests(self) -> None:
        start_s = time.monotonic()
        for request in schedule(CALLERS):
            await asyncio.sleep(start_s + request.due_s - time.monotonic())
            self._sent.append(asyncio.create_task(self._sender.send(request, start_s=start_s)))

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

    async def _report(self, fault: str, sent: Sequence[asyncio.Task[Outcome]], *, heading: str) -> None:
        outcomes = await asyncio.gather(*sent)
        self.outcomes += outcomes
        costs = report.add_up(outcomes)
        print(f"{heading}: {'; '.join(map(report.describe, costs))}", file=sys.stderr, flush=True)
        kind = "planned" if FAULTS[fault].is_planned else "unplanned"
        for cost in costs:
            params = {"fault": fault, "kind": kind, "caller": cost.caller.name}
            _emit("requests", cost.requests, "requests", params)
            _emit("bad_requests", cost.problems.total(), "requests", params)
            _emit("lost_s", cost.lost_s, "s of traffic", params)
            _emit("delay_s_max", cost.delay_s_max, "s", params)


async def measure(site: Site, faults: Sequence[str], *, interval_s: float) -> None:
    """Warm up, run the campaign, and check the users' counters."""
    cluster = site.cluster
    addresses = [master.grpc_address for master in cluster.config.masters]
    async with AsyncClusterClient(addresses, credentials=cluster.credentials()) as client:
        headers = {"Authorization": f"Bearer {await client.tokens.create('availability')}"}
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers) as http:
            sender = Sender(client, http, site.proxy_addresses)
            await _warm_up(sender)
            campaign = Campaign(site, sender)
            await campaign.run(faults, interval_s=interval_s)
        totals = report.add_up(campaign.outcomes)
        print(f"all: {'; '.join(map(report.describe, totals))}", file=sys.stderr, flush=True)
        await _check_counters(client, campaign.outcomes)


async def _warm_up(sender: Sender) -> None:
    """Wait until each kind of caller has had an answer."""
    async with asyncio.timeout(WARM_UP_TIMEOUT_S):
        for caller in CALLERS:
            while True:
                with suppress(BadAnswer, aiohttp.ClientError):  # A proxy may still be starting.
                    await sender.ask(Request(id="warm-up", user="warm-up", caller=caller, due_s=0))
                    break
                await asyncio.sleep(POLL_S)


async def _check_counters(client: AsyncClusterClient, outcomes: Sequence[Outcome]) -> None:
    runs = Counter[str]()
    for user in {each.request.user for each in outcomes}:
        entry = await client.state.get(user, RUNS_KEY)
        if entry is not None:
            runs.update(json.loads(entry.value))
    repeated = report.find_repeated(runs)
    forgotten = report.find_forgotten(outcomes, runs)
    print(f"ran twice: {repeated or 'none'}; answered but not stored: {forgotten or 'none'}", file=sys.stderr)
    _emit("ran_twice", len(repeated), "requests", {})
    _emit("answered_but_not_stored", len(forgotten), "requests", {})


def _emit(metric: str, value: float, unit: str, params: Params) -> None:
    print(json.dumps({"metric": metric, "value": value, "unit": unit, "params": params}), flush=True)


def main(arguments: Sequence[str]) -> None:
    """Run among the hosts of `with_hosts`."""
    directory, interval_s, *faults = arguments
    raise_open_file_limit()
    site = Site(Path(directory), install_programs())
    with site.running():
        uvloop.run(measure(site, faults, interval_s=float(interval_s)))


if __name__ == "__main__":
    main(sys.argv[1:])
