"""A slow disk, a slow link and a flapping machine on network hosts, while users chat. `-s` shows the delays.

Worker w4 and one master share the slow disk and the outages, as they would on one machine of three.
"""

from __future__ import annotations

import statistics
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.faults.delay import delayed
from tests.support.faults.hosts import (
    MASTERS,
    WORKERS,
    Load,
    cut,
    loaded_cluster,
    measure_traffic_kbit_per_s,
    narrow,
    run_on_hosts,
)
from tests.support.faults.overload import busy_cores, limit_cores
from tests.support.faults.slow_sync import build_library, slow_syncs
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.hosts import OPERATOR

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(8 * WAIT_S)]

WATCH_S = 20.0
"""Longer than the first backoff, so a worker that returned without a probe would be seen."""
OVERLOAD_S = 12.0
"""Twice the time that it takes to find a slow worker, and shorter than the first backoff."""
PERIOD_S = 3
OUTAGES_S = (2.5, 4.0, 7.0)
"""Each is longer than a timeout that has doubled after every earlier one."""


def leading_host(load: Load) -> int:
    return int(load.client.status().leader_id.removeprefix("m"))


def is_out(load: Load) -> bool:
    return all(set(each.in_sync) == {"w5", "w6"} for each in load.client.shards.list().shards)


def print_delays(load: Load, name: str, since_s: float) -> None:
    """Print the median and the slowest of the turns that began in each period since a fault."""
    periods: dict[int, list[float]] = {}
    for started_s, latency_s in sorted(load.timeline):
        if started_s >= since_s - PERIOD_S:
            periods.setdefault(int((started_s - since_s) // PERIOD_S) * PERIOD_S, []).append(latency_s)
    cells = [f"{at_s} s: {statistics.median(each):.2f}/{max(each):.2f}" for at_s, each in periods.items()]
    print(f"{name}, median/slowest turn from {', '.join(cells)}", flush=True)  # noqa: T201


def watch_while_out(load: Load, name: str, since_s: float) -> None:
    try:
        wait_until(lambda: is_out(load), "w4 leaves the in-sync sets")
        print(f"{name}: w4 is out after {time.monotonic() - since_s:.1f} s", flush=True)  # noqa: T201
        time.sleep(WATCH_S)
    finally:
        print_delays(load, name, since_s)
        print(*load.client.status().problems, sep="\n", flush=True)  # noqa: T201
        for view in load.client.nodes.list().nodes:
            print(view.node.id, view.metrics.round_trips_ms, view.metrics.probe_lateness_ms, flush=True)  # noqa: T201
    assert is_out(load)


def slow_disk(directory: Path, library: Path) -> None:
    with loaded_cluster(directory, slow_sync_library=library) as load:
        leader, since_s = leading_host(load), time.monotonic()
        with load.fault("a slow disk", slow_syncs(library, 4, leader)):
            watch_while_out(load, "a slow disk", since_s)
            assert load.has_problem("its disk takes 5")
            assert load.has_problem(f"the disk of master m{leader} takes 5")
            assert leading_host(load) != leader


def test_a_machine_with_a_slow_disk_is_taken_out_and_returns(tmp_path: Path) -> None:
    """It gives up its replicas and the leadership, the status names its disk, and no request fails."""
    run_on_hosts(slow_disk, tmp_path / "cluster", build_library(tmp_path))


def long_link(directory: Path) -> None:
    with loaded_cluster(directory) as load:
        since_s = time.monotonic()
        with load.fault("a long link", delayed(4, 0.25)):
            watch_while_out(load, "a long link", since_s)
            assert load.has_problem("its link to w")


def test_a_machine_with_a_long_link_is_taken_out_and_returns(tmp_path: Path) -> None:
    """The status names its link, and no request fails."""
    run_on_hosts(long_link, tmp_path / "cluster")


def narrow_link(directory: Path) -> None:
    limit_cores()
    with loaded_cluster(directory) as load, ExitStack() as overload:
        overload.enter_context(busy_cores())
        # Users who wait for a slow machine send less. A link of a fixed rate might carry all of it and delay nobody.
        needed_kbit_per_s = measure_traffic_kbit_per_s(4, OVERLOAD_S)
        assert not load.has_problem("taken out of replication")

        rate = f"{needed_kbit_per_s / 2:.0f}kbit"
        name = f"a link of {rate}"
        since_s = time.monotonic()
        with load.fault(name, narrow(4, rate)):
            watch_while_out(load, name, since_s)
            assert load.has_problem("its link to w")
            overload.close()  # The status has to be free of warnings after the repair.


def test_a_narrow_link_is_found_among_overloaded_machines(tmp_path: Path) -> None:
    """Overload alone takes nobody out. A link with half the needed bandwidth does, until it is repaired."""
    run_on_hosts(narrow_link, tmp_path / "cluster")


def flap_and_die(directory: Path) -> None:
    with loaded_cluster(directory) as load:
        machine = (4, leading_host(load))
        others = [host for host in (*MASTERS, *WORKERS, OPERATOR) if host not in machine]
        links = [(host, other) for host in machine for other in others]
        for outage_s in OUTAGES_S:
            with cut(*links):
                time.sleep(outage_s)
            wait_until(load.is_whole, "the machine is back")
        since_s = time.monotonic()
        with cut(*links):
            load.wait_for_all()
            print_delays(load, "a flapping machine dies", since_s)
            assert not any(each.quarantine for each in load.client.shards.list().shards)


def test_users_are_served_when_a_flapping_machine_dies(tmp_path: Path) -> None:
    """No request fails, and no shard is blamed."""
    run_on_hosts(flap_and_die, tmp_path / "cluster")
