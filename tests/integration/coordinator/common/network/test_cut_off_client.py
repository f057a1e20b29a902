"""Cut a client off from one of three workers, on separate network hosts. Run with `-s` to see the delays."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, connect
from coordinator.local.daemons import program
from tests.support.faults.hosts import cut, loaded_cluster, run_on_hosts
from tests.support.waiting import WAIT_S
from tools.dev.hosts import OPERATOR

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(4 * WAIT_S)]


def use_every_worker(client: ClusterClient, situation: str) -> None:
    """Write, read and chat as twenty users, and list their tasks. No call is repeated."""
    slowest_s = 0.0
    for number in range(20):
        user = f"caller-{number}"
        started_s = time.monotonic()
        client.state.put(user, "key", situation.encode())
        entry = client.state.get(user, "key")
        assert entry is not None
        assert entry.value == situation.encode()
        assert client.tasks.submit("chat", {"message": "hi"}, user=user).wait().state == "succeeded"
        slowest_s = max(slowest_s, time.monotonic() - started_s)
    print(f"{situation}: the slowest user took {slowest_s:.1f} s", flush=True)  # noqa: T201


@contextmanager
def no_route(host: int) -> Iterator[None]:
    """Make this process's connections to a host fail at once, as behind a firewall that rejects them."""
    subprocess.run(["ip", "route", "add", "prohibit", f"10.9.0.{host}"], check=True)
    yield
    subprocess.run(["ip", "route", "delete", "prohibit", f"10.9.0.{host}"], check=True)


def use_new_clients(config: Path, situation: str) -> None:
    with connect(config=config) as client:
        use_every_worker(client, situation)
    listing = subprocess.run([program("clusterctl"), "--config", config, "tasks", "list"], capture_output=True)
    assert listing.returncode == 0, listing
    assert b"did not answer" not in listing.stdout + listing.stderr, listing


def cut_off_client(directory: Path) -> None:
    config = directory / "cluster.toml"
    with loaded_cluster(directory) as load:
        use_every_worker(load.client, "no fault")
        with cut((4, OPERATOR)):
            use_every_worker(load.client, "an open connection goes silent")
            use_new_clients(config, "new connections get no answer")
        use_every_worker(load.client, "repaired")
        with no_route(4):
            use_new_clients(config, "new connections are rejected")
        assert not load.failures, load.failures


def test_a_client_goes_through_another_worker(tmp_path: Path) -> None:
    """Every call of the Python client and of the CLI succeeds."""
    run_on_hosts(cut_off_client, tmp_path / "cluster")
