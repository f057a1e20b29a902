"""Which of Consul's entries a cluster takes for its own, when all have the same name and daemon ids."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.common.discovery.consul_entries import Entry, clusters_with_same_name, masters_to_try
from coordinator.common.discovery.interface import MasterAddress, OtherCluster

CONFIGURED = MasterAddress("m1", "configured:7101")


def master(host: str, cluster_id: str, daemon_id: str = "m1") -> Entry:
    """Build a healthy master's entry."""
    return Entry(
        service_id="unused",
        daemon_id=daemon_id,
        cluster_id=cluster_id,
        cluster_name="cluster",
        grpc_address=f"{host}:7101",
        tags=frozenset(),
        is_passing=True,
    )


def hosts_tried(*entries: Entry, cluster_id: str, uses_tls: bool) -> list[str]:
    masters = masters_to_try(
        entries, cluster_id=cluster_id, cluster_name="cluster", configured=[CONFIGURED], verifies_masters=uses_tls
    )
    return [each.grpc_address.removesuffix(":7101") for each in masters]


@pytest.mark.parametrize("uses_tls", [False, True])
def test_a_member_tries_only_masters_with_its_cluster_id(uses_tls: bool) -> None:
    """Its own master is found at a new address. Another cluster's is not tried, even if its own is absent."""
    other = master("other", "theirs")
    assert hosts_tried(other, master("moved", "ours"), cluster_id="ours", uses_tls=uses_tls) == ["moved"]
    assert hosts_tried(other, cluster_id="ours", uses_tls=uses_tls) == ["configured"]


def test_a_new_worker_tries_an_unknown_address_only_if_the_ca_can_check_it() -> None:
    """Such a master comes after the configured ones, and is never tried in plaintext."""
    unknown = replace(master("unknown", "some"), tags=frozenset({"leader"}))
    assert hosts_tried(unknown, cluster_id="", uses_tls=True) == ["configured", "unknown"]
    assert hosts_tried(unknown, cluster_id="", uses_tls=False) == ["configured"]


def test_a_configured_address_keeps_a_new_worker_of_a_restored_copy_from_the_original() -> None:
    """The CA cannot, because both clusters have it. The configured master need not be alive."""
    dead = replace(master("configured", "copy"), is_passing=False)
    entries = (master("original", "original"), dead, master("added", "copy", "m2"))
    assert hosts_tried(*entries, cluster_id="", uses_tls=True) == ["configured", "added"]


def test_only_running_clusters_with_the_same_name_are_reported() -> None:
    """What a restore has left behind does not count, and a master without a cluster id reports nothing."""
    entries = [
        master("moved", "ours"),
        replace(master("configured", "before the restore"), is_passing=False),
        replace(master("elsewhere", "third"), cluster_name="other"),
        master("b", "theirs"),
        master("a", "theirs", "m2"),
    ]
    assert clusters_with_same_name(entries, cluster_id="ours", cluster_name="cluster") == (
        OtherCluster(id="theirs", name="cluster", master_addresses=("a:7101", "b:7101")),
    )
    assert clusters_with_same_name(entries, cluster_id="", cluster_name="cluster") == ()
