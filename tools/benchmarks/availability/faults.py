"""The faults and planned changes. Each blocks until it has been undone, and the planned ones follow the guides."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from coordinator.local.local_cluster import wait_until
from tools.benchmarks.availability.site import GUEST, HOSTS, MASTERS, WORKERS, Site
from tools.dev import hosts

OUTAGE_S = 20.0
"""Twice the limit for an answer, so that it is not the victim's return that saves a request."""

JOIN_TIMEOUT_S = 120.0

Failure = Callable[[Site, Sequence[str]], None]


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that happens to the site."""

    apply: Callable[[Site], None]
    is_planned: bool = False
    is_repeatable: bool = True


def kill(site: Site, victims: Sequence[str]) -> None:
    """Kill daemons. Their kernels close their connections."""
    for victim in victims:
        site.cluster.kill(victim)
    time.sleep(OUTAGE_S)
    site.cluster.start(victims)


def freeze(site: Site, victims: Sequence[str]) -> None:
    """Stop all processes of some hosts. Their kernels still accept connections and acknowledge packets."""
    for victim in victims:
        hosts.signal_all(HOSTS[victim], signal.SIGSTOP)
    time.sleep(OUTAGE_S)
    for victim in victims:
        hosts.signal_all(HOSTS[victim], signal.SIGCONT)


def cut_power(site: Site, victims: Sequence[str]) -> None:
    """Make hosts vanish. Their disks keep even what was not synced."""
    for victim in victims:
        hosts.cut_power(HOSTS[victim])
    time.sleep(OUTAGE_S)
    for victim in victims:
        hosts.set_link(HOSTS[victim], "up")
    site.cluster.start(victims)


def _of_worker(failure: Failure, worker_id: str, site: Site) -> None:
    failure(site, [worker_id])


def _of_leader(failure: Failure, site: Site) -> None:
    failure(site, [site.cluster.wait_leader()])


def _of_both(failure: Failure, worker_id: str, site: Site) -> None:
    failure(site, [worker_id, site.cluster.wait_leader()])


def stop_consul(site: Site) -> None:
    """Kill the only Consul server."""
    site.consul.kill()
    time.sleep(OUTAGE_S)
    site.consul.start()


def restart_all(site: Site) -> None:
    """Restart the masters and then the workers, one at a time."""
    for daemon_id in (*MASTERS, *WORKERS):
        site.cluster.restart(daemon_id)
        site.clusterctl("wait")


def deploy(site: Site) -> None:
    """Deploy an edit of the app."""
    site.edit_app()
    site.clusterctl("deploy")


def join(site: Site) -> None:
    """Add a fourth worker, and wait until it has its share."""
    site.cluster.add_worker(GUEST)
    with site.cluster.client() as client:

        def has_a_shard() -> bool:
            return any(GUEST in shard.in_sync for shard in client.shards.list().shards)

        wait_until(has_a_shard, JOIN_TIMEOUT_S, f"{GUEST} has its first shard")
    site.clusterctl("rebalance", "wait")


def leave(site: Site) -> None:
    """Drain, stop and remove the fourth worker. In a run without `join`, it joins first."""
    if GUEST not in site.cluster.worker_ids:
        join(site)
    site.clusterctl("nodes", "drain", GUEST, "--wait")
    site.cluster.stop([GUEST])
    site.clusterctl("nodes", "remove", GUEST)


FAULTS = {
    "kill-worker": Fault(partial(_of_worker, kill, "w1")),
    "kill-leader": Fault(partial(_of_leader, kill)),
    "kill-both": Fault(partial(_of_both, kill, "w2")),
    "freeze-worker": Fault(partial(_of_worker, freeze, "w3")),
    "freeze-leader": Fault(partial(_of_leader, freeze)),
    "freeze-both": Fault(partial(_of_both, freeze, "w1")),
    "power-worker": Fault(partial(_of_worker, cut_power, "w2")),
    "power-leader": Fault(partial(_of_leader, cut_power)),
    "power-both": Fault(partial(_of_both, cut_power, "w3")),
    "consul": Fault(stop_consul),
    "restart": Fault(restart_all, is_planned=True),
    "deploy": Fault(deploy, is_planned=True),
    "join": Fault(join, is_planned=True, is_repeatable=False),
    "leave": Fault(leave, is_planned=True, is_repeatable=False),
}
