"""The Consul backend against a real Consul agent."""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.config.settings import ConsulSettings
from coordinator.common.discovery.consul import ConsulDiscovery
from coordinator.common.discovery.interface import LayerCheck, MasterAddress
from coordinator.local.consul_agent import ConsulAgent
from coordinator.local.ports import free_ports
from tests.support.servers.consul import (
    MASTERS,
    asked,
    discovery_at,
    health_process,
    health_server,
    master,
    set_maintenance,
    worker,
)
from tests.support.waiting import WAIT_S, eventually


@pytest.fixture(scope="module")
def shared_agent(tmp_path_factory: pytest.TempPathFactory, consul_binary: Path) -> Iterator[ConsulAgent]:
    with ConsulAgent(tmp_path_factory.mktemp("consul"), binary=consul_binary) as running:
        yield running


@pytest.fixture
async def agent(shared_agent: ConsulAgent) -> ConsulAgent:
    """Return the agent once the services of the previous test have left its catalog."""

    async def is_empty() -> bool:
        return set(await asked(shared_agent, "/v1/catalog/services")) <= {"consul"}

    await eventually("the catalog is empty", is_empty)
    return shared_agent


@pytest.mark.full
async def test_registration_shows_with_metadata_and_check(agent: ConsulAgent) -> None:
    """A worker is in the catalog with its address, tags, metadata and a passing check of its /health."""
    async with health_server() as http_address, discovery_at(agent) as discovery:
        await discovery.register(worker(http_address))
        await eventually("healthy", lambda: "w1" in discovery.healthy("worker-agent").ids)
        (entry,) = await asked(agent, "/v1/catalog/service/worker-agent")
        assert (entry["ServiceID"], entry["ServiceAddress"], entry["ServicePort"]) == ("w1-c1", "127.0.0.1", 7301)
        assert entry["ServiceTags"] == ["zone-a"]
        assert entry["ServiceMeta"] == {
            "cluster": "test",
            "cluster_id": "c1",
            "grpc_address": "127.0.0.1:7301",
            "http_address": http_address,
            "id": "w1",
            "version": "1.2.3",
            "weight": "2.0",
            "zone": "a",
        }
        (check,) = await asked(agent, "/v1/health/checks/worker-agent")
        assert (check["Status"], check["Type"]) == ("passing", "http")
        assert f"GET http://{http_address}/health: 200" in check["Output"]


@pytest.mark.full
@pytest.mark.parametrize("service_id", ["w1-c1", ""], ids=["service", "node"])
async def test_only_the_operator_ends_maintenance_mode(agent: ConsulAgent, service_id: str) -> None:
    """The mode outlasts a restart with another registration, whereas the daemon's own unused checks are removed."""

    async def has_only_current_checks() -> bool:
        checks = await asked(agent, "/v1/agent/checks")
        return sorted(check["Type"] for check in checks.values()) == ["http", "maintenance"]

    async with health_server() as http_address:
        async with discovery_at(agent) as discovery:
            await discovery.register(dataclasses.replace(worker(http_address), layers=(LayerCheck("tcp", ""),)))
            await eventually("healthy", lambda: "w1" in discovery.healthy("worker-agent").ids)
            await asyncio.to_thread(set_maintenance, agent, is_on=True, service_id=service_id)
        async with discovery_at(agent) as discovery:
            await discovery.register(dataclasses.replace(worker(http_address), tags=("zone-b",)))
            await eventually("the checks are updated", has_only_current_checks)
            assert discovery.is_in_maintenance
            await asyncio.to_thread(set_maintenance, agent, is_on=False, service_id=service_id)
            await eventually("the mode has ended", lambda: not discovery.is_in_maintenance)


@pytest.mark.full
async def test_clean_stop_deregisters_the_service(agent: ConsulAgent) -> None:
    """`stop` removes the service from the catalog, and another watcher sees the removal."""
    async with health_server() as http_address, discovery_at(agent) as watcher:
        async with discovery_at(agent) as discovery:
            await discovery.register(worker(http_address))
            await eventually("healthy", lambda: "w1" in watcher.healthy("worker-agent").ids)
        assert await asked(agent, "/v1/agent/services") == {}
        await eventually("gone", lambda: watcher.healthy("worker-agent").ids == frozenset())
        assert watcher.healthy("worker-agent").known


@pytest.mark.full
async def test_killed_daemon_becomes_critical(agent: ConsulAgent) -> None:
    """A killed daemon stays registered, becomes critical, and leaves the healthy set."""
    async with discovery_at(agent) as discovery, health_process() as (process, http_address):
        await discovery.register(worker(http_address))
        await eventually("healthy", lambda: "w1" in discovery.healthy("worker-agent").ids)
        process.kill()
        await process.wait()
        await eventually("critical", lambda: discovery.healthy("worker-agent").ids == frozenset())
        assert discovery.healthy("worker-agent").known
        (check,) = await asked(agent, "/v1/health/state/critical")
        assert check["ServiceID"] == "w1-c1"


@pytest.mark.full
async def test_masters_are_found_with_the_leader_first(agent: ConsulAgent) -> None:
    """Master addresses come from Consul, leader first. Unregistered masters fall back to the configuration."""
    async with (
        health_server() as http_address,
        discovery_at(agent) as first,
        discovery_at(agent) as second,
        discovery_at(agent) as worker_side,
    ):
        assert [one.grpc_address for one in await worker_side.masters()] == [one.grpc_address for one in MASTERS]
        await first.register(master("m1", http_address, "follower"))
        await second.register(master("m2", http_address, "leader"))
        expected = (
            MasterAddress("m2", "127.0.0.1:8102", is_leader=True),
            MasterAddress("m1", "127.0.0.1:8101"),
            MasterAddress("m3", "127.0.0.1:7103"),
        )

        async def sees(masters: tuple[MasterAddress, ...]) -> bool:
            return await worker_side.masters() == masters

        await eventually("m2 leads", lambda: sees(expected))
        # The leader changes: both daemons register again with another tag.
        await second.register(master("m2", http_address, "follower"))
        await first.register(master("m1", http_address, "leader"))
        expected = (
            MasterAddress("m1", "127.0.0.1:8101", is_leader=True),
            MasterAddress("m2", "127.0.0.1:8102"),
            MasterAddress("m3", "127.0.0.1:7103"),
        )
        await eventually("m1 leads", lambda: sees(expected))
        (entry,) = await asked(agent, "/v1/health/service/coordinator?tag=leader")
        assert entry["Service"]["Meta"]["id"] == "m1"


@pytest.mark.full
async def test_change_of_tags_keeps_the_check_passing(agent: ConsulAgent) -> None:
    """Changing only the tags never makes a daemon critical."""
    async with health_server() as http_address, discovery_at(agent) as discovery:
        await discovery.register(master("m1", http_address, "follower"))
        await eventually("healthy", lambda: "m1" in discovery.healthy("coordinator").ids)
        for role in ("leader", "follower", "leader"):
            await discovery.register(master("m1", http_address, role))

            async def shows(role: str = role) -> bool:
                (entry,) = await asked(agent, "/v1/health/service/coordinator")
                assert [check["Status"] for check in entry["Checks"]] == ["passing", "passing"]
                return bool(entry["Service"]["Tags"] == [role])

            await eventually(f"tag {role}", shows)


@pytest.mark.full
async def test_services_of_other_clusters_are_ignored(agent: ConsulAgent) -> None:
    """Two clusters with one name share an agent, and neither counts the other's workers as healthy."""
    async with (
        health_server() as http_address,
        discovery_at(agent, "one") as one,
        discovery_at(agent, "two") as two,
    ):
        await one.register(worker(http_address, "w1"))
        await two.register(worker(http_address, "w2"))
        await eventually("one", lambda: one.healthy("worker-agent").ids == {"w1"})
        await eventually("two", lambda: two.healthy("worker-agent").ids == {"w2"})


@pytest.mark.full
async def test_a_daemon_registers_once_it_knows_its_cluster(agent: ConsulAgent) -> None:
    """Until then it publishes nothing, although it is connected."""
    async with health_server() as http_address, discovery_at(agent, cluster_id="") as discovery:
        await discovery.register(worker(http_address))
        await eventually("connected", lambda: discovery.healthy("worker-agent").known)
        assert await asked(agent, "/v1/agent/services") == {}
        discovery.set_cluster_id("c1")
        await eventually("healthy", lambda: discovery.healthy("worker-agent").ids == {"w1"})


@pytest.mark.full
async def test_lost_registration_is_restored(agent: ConsulAgent) -> None:
    """A registration that is removed externally is restored within seconds."""
    async with health_server() as http_address, discovery_at(agent) as discovery:
        await discovery.register(worker(http_address))
        await eventually("healthy", lambda: "w1" in discovery.healthy("worker-agent").ids)
        request = urllib.request.Request(
            f"http://{agent.address}/v1/agent/service/deregister/w1-c1", method="PUT", data=b""
        )
        await asyncio.to_thread(lambda: urllib.request.urlopen(request).close())
        await eventually("gone", lambda: discovery.healthy("worker-agent").ids == frozenset())
        await eventually("back", lambda: "w1" in discovery.healthy("worker-agent").ids)


@pytest.mark.full
@pytest.mark.parametrize("loses_data", [False, True])
async def test_discovery_recovers_after_a_consul_restart(agent: ConsulAgent, loses_data: bool) -> None:
    """While Consul is down, health is unknown and the masters stay cached. Everything recovers when Consul returns.

    The backend never reports the worker as unhealthy, whether or not Consul kept its data.
    """
    async with (
        health_server() as http_address,
        discovery_at(agent) as master_side,
        discovery_at(agent) as worker_side,
    ):
        await master_side.register(master("m1", http_address, "leader"))
        await worker_side.register(worker(http_address))
        await eventually("healthy", lambda: "w1" in master_side.healthy("worker-agent").ids)
        leader = MasterAddress("m1", "127.0.0.1:8101", is_leader=True)
        await eventually("leader", lambda: first_is(worker_side, leader))
        claims: set[bool] = set()

        async def keep_asking() -> None:
            while True:
                seen = master_side.healthy("worker-agent")
                claims.add(not seen.known or "w1" in seen.ids)
                await asyncio.sleep(0.01)

        asking = asyncio.create_task(keep_asking())
        await asyncio.to_thread(agent.stop)
        await eventually("no opinion", lambda: not master_side.healthy("worker-agent").known)
        assert await first_is(worker_side, leader)
        if loses_data:
            shutil.rmtree(agent.directory / "data")
        await asyncio.to_thread(agent.start)
        await eventually("opinion", lambda: master_side.healthy("worker-agent").known)
        assert master_side.healthy("worker-agent").ids == {"w1"}
        await eventually("leader again", lambda: first_is(worker_side, leader))
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
        assert claims == {True}


async def first_is(discovery: ConsulDiscovery, expected: MasterAddress) -> bool:
    """Return whether `expected` is the first master to try."""
    return (await discovery.masters())[0] == expected


async def test_start_and_stop_without_consul() -> None:
    """Without Consul, discovery starts, returns the configured masters, and stops."""
    (port,) = free_ports(1)
    discovery = ConsulDiscovery(ConsulSettings(address=f"127.0.0.1:{port}"), MASTERS, "test")
    await discovery.start()
    await discovery.register(worker("127.0.0.1:7401"))
    assert [one.id for one in await discovery.masters()] == ["m1", "m2", "m3"]
    assert not discovery.healthy("worker-agent").known
    await asyncio.sleep(0)
    await discovery.stop()


async def test_stop_is_bounded_when_consul_hangs() -> None:
    """If Consul accepts connections but never responds, health is unknown and `stop` does not hang."""
    ended: list[asyncio.Event] = []

    async def swallow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ended.append(asyncio.Event())
        own = ended[-1]
        await reader.read()
        writer.close()
        await writer.wait_closed()
        own.set()

    async with await asyncio.start_server(swallow, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        discovery = ConsulDiscovery(ConsulSettings(address=f"127.0.0.1:{port}"), MASTERS, "test")
        await discovery.start()
        await discovery.register(worker("127.0.0.1:7401"))
        await eventually("asked", lambda: bool(ended))
        assert not discovery.healthy("worker-agent").known
        await asyncio.wait_for(discovery.stop(), WAIT_S)
        await asyncio.gather(*(event.wait() for event in ended))


@pytest.mark.full
async def test_daemon_that_starts_before_consul_is_registered_later(tmp_path: Path, consul_binary: Path) -> None:
    """A daemon that starts before Consul is registered once Consul is up."""
    late = ConsulAgent(tmp_path / "consul", binary=consul_binary)
    async with health_server() as http_address, discovery_at(late) as discovery:
        await discovery.register(worker(http_address))
        await eventually("noticed", lambda: bool(discovery._failing))
        await asyncio.to_thread(late.start)
        try:
            await eventually("healthy", lambda: discovery.healthy("worker-agent").ids == {"w1"})
        finally:
            await discovery.stop()
            late.stop()


@pytest.mark.full
async def test_refused_registration_is_logged_once(agent: ConsulAgent, caplog: pytest.LogCaptureFixture) -> None:
    """A rejected registration is logged once and does not invalidate Consul's view of other daemons."""
    too_many = tuple((f"name-{number:03}", "x") for number in range(100))
    async with health_server() as http_address, discovery_at(agent) as discovery, discovery_at(agent) as other:
        await other.register(worker(http_address, "w2"))
        await discovery.register(dataclasses.replace(worker(http_address), meta=too_many))
        await eventually("refused", lambda: "rejected a request" in caplog.text)
        await eventually("view", lambda: discovery.healthy("worker-agent").ids == {"w2"})
        assert caplog.text.count("rejected a request") == 1


@pytest.mark.full
async def test_consul_agent_serves_its_ui(agent: ConsulAgent) -> None:
    """The agent serves the Consul UI."""

    def status() -> int:
        with urllib.request.urlopen(agent.ui_url) as response:
            return int(response.status)

    assert await asyncio.to_thread(status) == 200
