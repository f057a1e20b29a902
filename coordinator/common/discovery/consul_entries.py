"""Decide which of Consul's entries belong to a cluster. Several clusters may share one Consul, and even a name.

An entry carries its cluster's id, in the service id and in the metadata. The name never shows that an entry is ours.

A new worker has no cluster id yet. It takes a master for its own only at the address that its configuration gives.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coordinator.common.discovery.interface import MasterAddress, OtherCluster

LEADER_TAG = "leader"
LAYER_CHECK_PREFIX = "layer:"


def service_id(cluster_id: str, daemon_id: str) -> str:
    """Return the id of a daemon's entry, which no daemon of another cluster has."""
    return f"{daemon_id}-{cluster_id}"


@dataclass(frozen=True, slots=True)
class Entry:
    """One instance of a service, as reported by Consul. A field is empty if the metadata lacks it."""

    service_id: str
    daemon_id: str
    cluster_id: str
    cluster_name: str
    grpc_address: str
    tags: frozenset[str]
    node: str = ""
    """The Consul node; empty if the entry was read from an agent."""
    is_passing: bool = False
    """Whether its checks pass, apart from those of the application; False if it was read from an agent."""

    @property
    def is_leader(self) -> bool:
        """Whether this is a healthy master with the leader's tag. A killed leader keeps the tag."""
        return self.is_passing and LEADER_TAG in self.tags


def parse_service(service: Mapping[str, Any], *, node: str = "", is_passing: bool = False) -> Entry:
    """Parse one of an agent's services."""
    meta = service.get("Meta") or {}
    return Entry(
        service_id=service["ID"],
        daemon_id=meta.get("id", ""),
        cluster_id=meta.get("cluster_id", ""),
        cluster_name=meta.get("cluster", ""),
        grpc_address=meta.get("grpc_address", ""),
        tags=frozenset(service.get("Tags") or ()),
        node=node,
        is_passing=is_passing,
    )


def parse_health(results: Iterable[Mapping[str, Any]]) -> tuple[Entry, ...]:
    """Parse the result of a health query. Leave out other programs that use the same service name."""
    entries = []
    for result in results:
        # A worker whose application is failing can still hold shards and run cron jobs.
        checks = [each for each in result["Checks"] if not each.get("CheckID", "").startswith(LAYER_CHECK_PREFIX)]
        is_passing = all(check["Status"] == "passing" for check in checks)
        entry = parse_service(result["Service"], node=result["Node"]["Node"], is_passing=is_passing)
        if entry.daemon_id and entry.cluster_id and entry.grpc_address:
            entries.append(entry)
    return tuple(entries)


def masters_to_try(
    entries: Iterable[Entry],
    *,
    cluster_id: str,
    cluster_name: str,
    configured: Sequence[MasterAddress],
    verifies_masters: bool,
) -> tuple[MasterAddress, ...]:
    """Return a cluster's leader, its healthy masters, its unhealthy ones, and those known only from the configuration.

    Args:
        entries: The masters of all clusters.
        cluster_id: Empty for a worker that has never had a session.
        verifies_masters: Whether the worker connects only to masters that its CA has signed.
    """
    ranked = sorted(entries, key=lambda entry: (not entry.is_passing, not entry.is_leader, entry.daemon_id))
    if cluster_id:
        own = [entry for entry in ranked if entry.cluster_id == cluster_id]
    else:
        addresses = {master.id: master.grpc_address for master in configured}
        own = [entry for entry in ranked if addresses.get(entry.daemon_id) == entry.grpc_address]
    found: dict[str, MasterAddress] = {}
    for entry in own:
        found.setdefault(entry.daemon_id, MasterAddress(entry.daemon_id, entry.grpc_address, is_leader=entry.is_leader))
    for master in configured:
        found.setdefault(master.id, master)
    if cluster_id or not verifies_masters:
        return tuple(found.values())

    # Every master may have moved since the configuration was written. So a new worker tries the other entries last,
    # and lets the TLS handshake decide. The name only saves attempts that would fail.
    undecided = [entry for entry in ranked if entry not in own]
    if own:
        # A restored copy of a cluster has the same CA, so prefer what the configured addresses have shown.
        own_cluster_ids = {entry.cluster_id for entry in own}
        undecided = [entry for entry in undecided if entry.cluster_id in own_cluster_ids]
    last_resort = [
        MasterAddress(entry.daemon_id, entry.grpc_address) for entry in undecided if entry.cluster_name == cluster_name
    ]
    return (*found.values(), *last_resort)


def clusters_with_same_name(
    entries: Iterable[Entry], *, cluster_id: str, cluster_name: str
) -> tuple[OtherCluster, ...]:
    """Return the other clusters that have this name and a healthy master among `entries`."""
    if not cluster_id:  # A master that has not learned the id would report its own cluster.
        return ()
    addresses_by_cluster: dict[str, set[str]] = {}
    for entry in entries:
        # A cluster that was restored or created anew leaves failing entries with its earlier id, until they expire.
        if entry.is_passing and entry.cluster_name == cluster_name and entry.cluster_id != cluster_id:
            addresses_by_cluster.setdefault(entry.cluster_id, set()).add(entry.grpc_address)
    return tuple(
        OtherCluster(id=other_id, name=cluster_name, master_addresses=tuple(sorted(addresses)))
        for other_id, addresses in sorted(addresses_by_cluster.items())
    )
