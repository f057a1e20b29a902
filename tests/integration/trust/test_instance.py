"""What a stateless instance, and a worker that is not a member, may not do."""

from __future__ import annotations

import asyncio
import os
import queue
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from coordinator.api import records
from coordinator.api.v1 import (
    catalog_pb2,
    quota_pb2,
    schedule_pb2,
    session_pb2,
    state_pb2,
    task_pb2,
    types_pb2,
)
from coordinator.api.v1.dispatch_pb2 import InstanceFrame
from coordinator.api.v1.link_pb2 import GetPeerAddressRequest, RelayRequest
from coordinator.api.v1.link_pb2_grpc import LinkServiceStub
from coordinator.api.v1.quota_pb2_grpc import QuotaServiceStub
from coordinator.api.v1.schedule_pb2_grpc import ScheduleServiceStub
from coordinator.api.v1.session_pb2_grpc import SessionServiceStub
from coordinator.api.v1.state_pb2_grpc import StateServiceStub
from coordinator.api.v1.task_pb2 import SubmitTasksRequest
from coordinator.api.v1.thread_pb2 import ThreadRange
from coordinator.apps.dev.quickstart import with_cross_user_instances
from coordinator.client import ClusterClient, TaskRequest
from coordinator.common.config.addresses import split_address
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import key_hash
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import Forbidden, InvalidRequest, Refused, UnknownTask
from coordinator.common.model.keys import GENERATION_KEY, JOURNAL_PREFIX, SCHEDULE_STATUS_PREFIX
from coordinator.common.tls import tls
from coordinator.common.tls.certificates import Role, leaf_files, role_dns_name
from coordinator.common.tls.credentials import Credentials, load
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.fleet.tasks.model import task_hash
from coordinator.fleet.tasks.waits import new_signal
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import address_of, certify, clusterctl, error_of
from tests.support.cluster import Cluster, unique_name
from tests.support.files import list_files
from tests.support.forking import ForkedDaemon
from tests.support.hostile import Hostile, attach
from tests.support.owners import owner_of
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.base.link.client import Links
from worker_agent.base.link.relay import RELAY_METHOD
from worker_agent.daemon.link_methods import LINK_METHODS

pytestmark = pytest.mark.full

APP = "tests.support.apps.two_pools:app"


class DaemonWithoutConfig(ForkedDaemon):
    @property
    def command(self) -> list[str]:
        return [super().command[0], "--id", self.id, *self.arguments]


@dataclass
class Joined:
    """A worker that has used a join token."""

    cluster: LocalCluster
    id: str

    def join(self, **constraints: Any) -> Joined:
        token, address = self.cluster.client().join_tokens.create(node_id=self.id, **constraints)
        join_cluster(address, token.encode(), self.id, self.directory)
        return self

    @property
    def directory(self) -> Path:
        return self.cluster.directory / self.id

    @property
    def credentials(self) -> Credentials:
        return load(leaf_files(self.directory / "certificates", Role.WORKER, self.id))

    def node(self) -> records.Node:
        with self.cluster.client() as client:
            return next(view.node for view in client.nodes.list().nodes if view.node.id == self.id)

    @contextmanager
    def running(self, *flags: str, **variables: str) -> Iterator[Daemon]:
        daemon = DaemonWithoutConfig("worker-agent", self.id, self.directory, self.directory / "log")
        master = self.cluster.config.masters[0].http_address
        daemon.arguments = ("--dir", str(self.directory), "--join", master, "--app", APP, *flags)
        with patch.dict(os.environ, variables, PYTHONPATH=str(ROOT)):
            daemon.start()
        try:
            yield daemon
        finally:
            daemon.kill()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        tasks, placement = replace(config.tasks, history_bytes_max=8 << 20), replace(config.placement, shards=4)
        return with_cross_user_instances(replace(config, tasks=tasks, placement=placement), ["trusted"])

    with Cluster(tmp_path_factory.mktemp("instances"), masters=1, workers=2, change=change) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.client().state.put("bob", "k", b"secret")
        yield cluster


@pytest.fixture(scope="module")
def instance(cluster: LocalCluster) -> Iterator[Joined]:
    """An instance of pool a, beside one of pool b. Neither is started with any setting."""
    first, second = Joined(cluster, "a1").join(pools=["a"], weight=2), Joined(cluster, "b1")
    second.join(pools=["b"], gateway=True)
    with first.running(), second.running():
        wait_until(lambda: cluster.client().tasks.catalog().pipelines, "both pools and their pipeline")
        yield first


def connect(server: tuple[str, Role], caller: Credentials) -> grpc.Channel:
    options: Any = [("grpc.enable_http_proxy", 0), *tls.channel_options(caller.identity.cluster, server[1])]
    return grpc.secure_channel(server[0], caller.for_channel(), options)


def client_as(cluster: LocalCluster, caller: Credentials) -> ClusterClient:
    return ClusterClient([master.grpc_address for master in cluster.config.masters], credentials=caller)


@contextmanager
def in_session(joined: Joined) -> Iterator[Any]:
    """Open an instance's session without starting the worker, and yield the leader's first answer."""
    node = types_pb2.Node(id=joined.id, incarnation="1", is_stateless=True, weight=1)
    hello = session_pb2.Hello(
        node=node, cluster_name=joined.cluster.config.name, protocol_version=1, cluster_version_max=CLUSTER_VERSION
    )
    outbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
    outbox.put(session_pb2.OpenRequest(hello=hello))
    with connect(address_of(joined.cluster, "m1"), joined.credentials) as channel:
        try:
            answers = SessionServiceStub(channel).Open(iter(outbox.get, None), timeout=WAIT_S)
            yield next(answers)
        finally:
            outbox.put(None)


def register(joined: Joined, gateway_address: str = "", **definitions: Any) -> None:
    """Register as the process of `in_session`."""
    own = catalog_pb2.AppInstance(id=joined.id, incarnation="1", gateway_address=gateway_address)
    with client_as(joined.cluster, joined.credentials) as client:
        client.internal.register_app(catalog_pb2.RegisterAppRequest(instance=own, **definitions))


def register_as_shard_worker(cluster: LocalCluster, **definitions: Any) -> None:
    own = catalog_pb2.AppInstance(id="w1", incarnation=Joined(cluster, "w1").node().incarnation)
    with client_as(cluster, load(leaf_files(cluster.certificates, Role.WORKER, "w1"))) as client:
        client.internal.register_app(catalog_pb2.RegisterAppRequest(instance=own, **definitions))


@contextmanager
def attached(joined: Joined, user: str, pool: str, name: str, **status: Any) -> Iterator[Hostile]:
    """Offer a handler to the owner of a user."""
    with joined.cluster.client() as client:
        owner = address_of(joined.cluster, owner_of(client, user))
    with connect(owner, joined.credentials) as channel, attach(channel, joined.id, pool, name, **status) as hostile:
        yield hostile


@pytest.fixture
def thief(cluster: LocalCluster) -> Iterator[Joined]:
    """The only instance of a new pool. The pool and its one task have the instance's name."""
    name = unique_name("thief")
    register_as_shard_worker(cluster, tasks=[{"name": name, "pool": name}])
    yield Joined(cluster, name).join(pools=[name])
    clusterctl(cluster, f"tasks undefine {name}")
    logs = "".join(each.read_text() for each in (cluster.directory / "logs").iterdir())
    assert "internal error" not in logs, logs[logs.index("internal error") :][:5000]


def test_an_instance_gets_its_constraints_and_runs_tasks(cluster: LocalCluster, instance: Joined) -> None:
    """State, journals, the cache and quotas work with grants, and the instance holds no cluster key."""
    assert (instance.node().is_stateless, instance.node().weight) == (True, 2)
    with cluster.client() as client:
        assert dict(client.tasks.catalog().instances["a1"].slots).keys() == {"a"}
        results = [client.tasks.submit("turn", user=user).result(WAIT_S) for user in ("ann", "ann", "")]
    assert results == [1, 2, 0]
    assert "cluster-keys.bin" not in [path.name for path in list_files(instance.directory)]
    assert "instance/a1" in clusterctl(cluster, "certs status")


@pytest.mark.parametrize(
    ("flags", "variables"), [((), {"CLUSTER__WORKER__WEIGHT": "1000"}), (("--pool", "b"), {})], ids=["weight", "pool"]
)
def test_a_restart_with_other_settings_fails(cluster: LocalCluster, flags: Any, variables: Any) -> None:
    """The worker says which setting contradicts its token."""
    joined = Joined(cluster, f"restarted{len(flags)}").join(pools=["a"])
    with joined.running(*flags, **variables) as daemon:
        daemon.wait(WAIT_S)
        assert daemon.exit_status == 1
    assert "but was admitted" in (joined.directory / "log").read_text()


def test_an_instance_may_not_choose_its_role_labels_or_weight(cluster: LocalCluster) -> None:
    """The leader refuses a modified worker too, also after it has renewed its certificate."""
    joined = Joined(cluster, "liar").join()
    with client_as(cluster, joined.credentials) as client:
        joined.credentials.files.certificate.write_bytes(client.access.renew().certificate)
    lies: list[Any] = [{"is_stateless": False}, {"labels": {"secrets": "yes"}}, {"weight": 1000}, {"zone": "z"}]
    for lie in lies:
        node = types_pb2.Node(id="liar", incarnation="1", **{"is_stateless": True, "weight": 1, **lie})
        hello = session_pb2.Hello(
            node=node, cluster_name=cluster.config.name, protocol_version=1, cluster_version_max=CLUSTER_VERSION
        )
        with connect(address_of(cluster, "m1"), joined.credentials) as channel:
            [answer] = SessionServiceStub(channel).Open(iter([session_pb2.OpenRequest(hello=hello)]), timeout=WAIT_S)
        assert "but was admitted with" in answer.farewell.reason
    assert "instance/liar" in clusterctl(cluster, "events audit --kind refusals")


def test_new_constraints_replace_the_old_certificate(cluster: LocalCluster) -> None:
    """Joining again with the same key does not leave a certificate with the earlier role."""
    joined = Joined(cluster, "demoted").join(role="worker")
    earlier, master = joined.credentials, address_of(cluster, "m1")
    assert joined.join().credentials.identity.role is Role.INSTANCE
    wait_until(lambda: "not a member" in error_of(master, earlier, "ClusterService/GetStatus"), "a refusal")


def test_an_instance_may_not_act_as_a_shard_worker(cluster: LocalCluster, instance: Joined) -> None:
    """It gets no keys, jobs or listings, cannot replicate, and neither serves state nor passes as a shard worker."""
    master, worker, caller = address_of(cluster, "m1"), address_of(cluster, "w1"), instance.credentials
    for method in ("KeyService/GetClusterKeys", "CronService/ListJobs", "ClusterService/StreamEvents"):
        assert "its role is instance" in error_of(master, caller, method)
    for method in (
        "StateService/ListUsers",
        "QuotaService/GetQuotaUsage",
        "DispatchService/Deliver",
        "DispatchService/GetTaskStatuses",
    ):
        assert "its role is instance" in error_of(worker, caller, method)
    operator, address = cluster.credentials(), instance.node().grpc_address
    assert operator is not None
    assert "failed to connect" in error_of((address, Role.WORKER), operator, "DaemonAccessService/GetAccessStatus")
    assert "does not serve" in error_of((address, Role.INSTANCE), operator, "StateService/Read")


async def test_the_peer_port_checks_the_role_for_each_call(cluster: LocalCluster, instance: Joined) -> None:
    """An instance may use its link for tasks, but not for what shard workers send each other. A client gets none."""
    address, links = address_of(cluster, "w1")[0], Links(instance.credentials, LINK_METHODS)
    for method in ("ReplicationService/Open", "DispatchService/Deliver", "DispatchService/GetTaskStatuses"):
        with pytest.raises(Forbidden, match="its role is instance"):
            await links.call(address, f"/coordinator.v1.{method}", bytes, InstanceFrame())
    await links.call(address, "/coordinator.v1.TaskService/SubmitTasks", bytes, SubmitTasksRequest(is_routed=True))
    charge = quota_pb2.QuotaOperation(reservation_id=f"{instance.id}/1", reserve=quota_pb2.ReserveQuota(user="bob"))
    charged = await links.call(
        address,
        "/coordinator.v1.QuotaService/ApplyQuota",
        quota_pb2.ApplyQuotaResponse.FromString,
        quota_pb2.ApplyQuotaRequest(operations=[charge]),
    )
    assert "no valid grant" in str(charged.decisions[0].error)
    with pytest.raises(InvalidRequest, match="not a shard worker's gRPC address"):
        await links.call(
            address, RELAY_METHOD, bytes, RelayRequest(grpc_address=cluster.config.masters[0].peer_address)
        )
    await links.close()
    with connect(address_of(cluster, "w1"), instance.credentials) as channel:
        host, port = split_address(LinkServiceStub(channel).GetPeerAddress(GetPeerAddressRequest()).address)
    operator, name = cluster.credentials(), role_dns_name(cluster.config.name, Role.WORKER)
    assert operator is not None
    clients: list[dict[str, Any]] = [{"ssl": operator.client_context(), "server_hostname": name}, {}]
    for options in clients:
        reader, writer = await asyncio.open_connection(host, port, **options)
        with suppress(ConnectionError):
            assert await reader.read() == b""  # A link would get pings.
        writer.close()


def test_an_instance_may_not_serve_or_register_other_pools(cluster: LocalCluster, instance: Joined) -> None:
    """It cannot attach to pool b, or change, move or shadow its task."""
    intruder = Joined(cluster, "intruder").join(pools=["a"])
    with attached(intruder, "bob", "b", "other") as hostile, pytest.raises(grpc.RpcError, match="admitted"):
        hostile.take()
    with (
        connect(address_of(cluster, "w1"), intruder.credentials) as channel,
        attach(channel, "b1", "b", "other") as hostile,
        pytest.raises(grpc.RpcError, match="may not attach as"),
    ):
        hostile.take()
    own = catalog_pb2.AppInstance(id="a1", incarnation=instance.node().incarnation)
    attempts: list[Any] = [{"tasks": [{"name": "other", "pool": pool}]} for pool in "ab"]
    attempts.append({"pipelines": [{"name": "other", "stages": [{"task": "turn"}]}]})
    with client_as(cluster, instance.credentials) as client:
        for definitions in attempts:
            with pytest.raises(Forbidden, match=r"pool '?b"):
                client.internal.register_app(catalog_pb2.RegisterAppRequest(instance=own, **definitions))


def test_an_instance_may_not_widen_its_authority_with_a_definition(cluster: LocalCluster, instance: Joined) -> None:
    """It cannot declare cross_user, break the gateways with a schema, or fill the catalog."""
    joined = Joined(cluster, "widener").join(pools=["a"])
    with in_session(joined):
        with pytest.raises(Forbidden, match=r"set tasks\.pools\.a\.cross_user_instances = true"):
            register(joined, tasks=[{"name": "turn", "pool": "a", "cross_user": True}])
        for schema in ("{", '{"$defs": 1}'):
            with pytest.raises(Refused, match="invalid schema"):
                register(joined, tasks=[{"name": "turn", "pool": "a", "result_schema": schema}])
        large = [{"name": name, "stages": [{"task": "turn"}], "description": "x" * 400_000} for name in "xyz"]
        register(joined, pipelines=large[:1])
        register(joined, pipelines=large[1:2])
        with pytest.raises(Forbidden, match="definitions of pool a would have"):
            register(joined, pipelines=large[2:])
    clusterctl(cluster, "tasks undefine x y")


@pytest.mark.parametrize("pool", ["trusted", "untrusted"])
def test_acting_for_other_users_needs_the_pools_option(cluster: LocalCluster, pool: str) -> None:
    """An instance gains nothing by taking a cross_user task that a shard worker has registered."""
    joined = Joined(cluster, pool).join(pools=[pool])
    task = catalog_pb2.TaskDefinition(name=pool, pool=pool, cross_user=True)
    if pool == "trusted":
        with in_session(joined):
            register(joined, tasks=[task])
    else:
        register_as_shard_worker(cluster, tasks=[task])
    with cluster.client() as client:
        client.tasks.submit(pool, user="eve")
        with attached(joined, "eve", pool, pool) as hostile:
            hostile.take()
            reply = hostile.ask(child={"submission": {"name": pool, "user": "bob"}})
            hostile.succeed()
        client.tasks.undefine(pool)
    assert reply.HasField("error") == ("cross_user_instances" in reply.error.message) == (pool == "untrusted")


@pytest.mark.parametrize("pool", ["trusted", "untrusted"])
def test_an_instance_may_not_submit_a_cross_user_task(cluster: LocalCluster, pool: str) -> None:
    """Not as a child, a delayed child, a schedule or a pipeline's stage, unless its pool has the option."""
    joined, user = Joined(cluster, f"{pool}-parent").join(pools=[pool]), f"eve-{pool}"
    plain, admin, chain, own_chain = (f"{pool}-{name}" for name in ("plain", "admin", "chain", "own"))
    stages: Any = [{"task": plain}, {"task": admin}]
    tasks = [{"name": plain, "pool": pool}, {"name": admin, "pool": "admin", "cross_user": True}]
    register_as_shard_worker(cluster, tasks=tasks, pipelines=[{"name": chain, "stages": stages}])
    errors = {}
    with cluster.client() as client:
        item = client.tasks.submit(chain, user=user)
        with attached(joined, user, pool, plain) as hostile:
            hostile.take()
            for path, name in (("child", admin), ("check", admin), ("pipeline", chain)):
                child = {"name": name, "user": user, "idempotency_key": path, "is_check": path == "check"}
                errors[path] = hostile.ask(child={"submission": child}).error.message
            schedule = schedule_pb2.ScheduleDefinition(
                task=admin, arguments="{}", timing=schedule_pb2.ScheduleTiming(every_ms=1000)
            )
            assert hostile.write(changes={"schedules": {"s": schedule.SerializeToString()}}) == ""
            hostile.succeed("{}")
            errors["result"] = item.get().error
            client.tasks.submit(plain, user=user)
            hostile.take()
            delayed = {"name": admin, "user": user, "delay_s": 1}
            errors["delayed"] = hostile.write(changes={"children": [{"submission": delayed}]})

        def status() -> schedule_pb2.ScheduleStatus:
            operator = cluster.credentials()
            assert operator is not None
            with connect(address_of(cluster, owner_of(client, user)), operator) as channel:
                listed = ScheduleServiceStub(channel).ListSchedules(schedule_pb2.ListSchedulesRequest(user=user))
            return listed.schedules[0].status

        wait_until(lambda: (found := status()).last_run.task_id or found.last_error, "the schedule's first run")
        errors["schedule"] = status().last_error
        with in_session(joined):
            try:
                register(joined, pipelines=[{"name": own_chain, "stages": stages}])
                client.tasks.undefine(own_chain)
            except Forbidden as error:
                errors["definition"] = str(error)
        clusterctl(cluster, f"tasks undefine {chain} {plain} {admin}")
    refused = [path for path, error in errors.items() if f"tasks.pools.{pool}.cross_user_instances" in error]
    paths = ["child", "check", "pipeline", "result", "delayed", "schedule", "definition"]
    assert refused == ([] if pool == "trusted" else paths), errors
    assert pool == "untrusted" or not any(errors.values())


@pytest.mark.parametrize("pool", ["trusted", "untrusted"])
def test_the_rights_for_phone_calls_reach_no_other_task_or_thread(cluster: LocalCluster, pool: str) -> None:
    """Without the pool's option, an instance cannot even report what a caller has heard."""
    joined = Joined(cluster, f"{pool}-gateway").join(pools=[pool])
    name = unique_name("payment")
    register_as_shard_worker(cluster, tasks=[{"name": name, "pool": name}])
    vouched: Any = {"is_routed": True, "credential": {"is_webhook": True}}
    heard: Any = {"position": 1, "text": "Hello"}
    with cluster.client() as client:
        task = client.tasks.submit(name, user="bob")
        owner = address_of(cluster, owner_of(client, "bob"))
        requests = [
            ("CancelTask", task_pb2.CancelTaskRequest(id=task.id, **vouched)),
            ("SignalTask", task_pb2.SignalTaskRequest(id=task.id, signal=new_signal("approved", True), **vouched)),
            ("ReadThread", task_pb2.ReadThreadRequest(user="bob", range=ThreadRange(thread="web"), **vouched)),
            ("UpdateThread", task_pb2.UpdateThreadRequest(user="bob", thread="web", heard=heard, **vouched)),
            ("UpdateThread", task_pb2.UpdateThreadRequest(user="bob", thread="phone", title="Mine", **vouched)),
        ]
        for method, request in requests:
            error = error_of(owner, joined.credentials, f"TaskService/{method}", request)
            assert "'phone'" in error or (pool == "untrusted" and "cross_user_instances" in error), method
        needed = {
            "ReadThread": task_pb2.ReadThreadRequest(user="bob", range=ThreadRange(thread="phone"), **vouched),
            "UpdateThread": task_pb2.UpdateThreadRequest(user="bob", thread="phone", heard=heard, **vouched),
        }
        for method, request in needed.items():
            error = error_of(owner, joined.credentials, f"TaskService/{method}", request)
            assert ("cross_user_instances" in error) == (pool == "untrusted"), method
        task.cancel()
        client.tasks.undefine(name)


def test_an_instance_may_not_list_a_gateway(cluster: LocalCluster, instance: Joined) -> None:
    """Only a token with `gateway` puts it behind the proxy, and it cannot keep its place under new constraints."""
    rendered = clusterctl(cluster, "lb render nginx")
    assert ("# a1" in rendered, "# b1" in rendered) == (False, True)
    joined = Joined(cluster, "rogue").join(gateway=True)
    with in_session(joined):
        register(joined, "127.0.0.1:9")
    with in_session(joined.join()) as answer:
        assert "still lists a gateway" in answer.farewell.reason
    with pytest.raises(Forbidden, match="with --gateway"):
        register(joined, "127.0.0.1:9")


def test_an_attempt_reaches_only_its_own_user(cluster: LocalCluster, thief: Joined) -> None:
    """Another user's state and tasks are out of its reach even on the same owner, and so are its user's hidden rows."""
    client, name = cluster.client(), thief.id
    owner = owner_of(client, "bob")
    located = client.shards.locate([unique_name("eve") for _ in range(50)]).locations
    user = next(each.key for each in located if each.primary == owner)
    bobs, own = client.tasks.submit(name, user="bob", delay_s=3600), client.tasks.submit(name, user=user)
    with attached(thief, user, name, name) as hostile:
        hostile.take()
        assert hostile.write(changes={"mutations": [{"key": "k", "put": b"own"}]}) == ""
        assert [each.value for each in hostile.ask(read={"user": "bob", "keys": ["k"]}).read.items] == [b"own"]
        assert [each.value for each in hostile.ask(scan={"user": "bob", "include_hidden": True}).scan.items] == [b"own"]
        refused: list[tuple[Any, str]] = [
            ({"read": {"keys": [f"{JOURNAL_PREFIX}totals"], "include_hidden": True}}, "Forbidden"),
            ({"scan": {"prefix": JOURNAL_PREFIX, "include_hidden": True}}, "InvalidRequest"),
            ({"child": {"submission": {"name": name, "user": "bob"}}}, "Forbidden"),
            ({"child": {"submission": {"name": name}}}, "Forbidden"),
            ({"signal": {"id": bobs.id, "signal": new_signal("go", 1)}}, "TaskNotFound"),
            ({"result_of": bobs.id}, "TaskNotFound"),
        ]
        assert [hostile.ask(**request).error.code for request, _ in refused] == [code for _, code in refused]
        forged = {"name": name, "user": user, "id": bobs.id, "parent_id": bobs.id, "delay_s": 3600}
        child = client.tasks.handle(hostile.ask(child={"submission": forged}).tasks[0].id).get()
        assert (child.user, child.parent_id) == (user, own.id)

        # If it stayed suspended, it would learn when the other task ends.
        assert not hostile.write(
            result={"outcome": task_pb2.ATTEMPT_OUTCOME_SUSPENDED, "wait": {"children": [bobs.id]}}
        )
        assert not own.get().wait
        hostile.take()
        hostile.succeed()
        commits: list[Any] = [
            {"mutations": [{"key": key, "delete": True}]}
            for key in (GENERATION_KEY, f"{JOURNAL_PREFIX}totals", f"{SCHEDULE_STATUS_PREFIX}s")
        ]
        commits += [
            {"children": [{"submission": each}]}
            for each in ({"name": name, "user": "bob"}, {"name": "later", "user": user})
        ]
        for changes in commits:
            task = client.tasks.submit(name, user=user)
            hostile.take()
            assert hostile.write(changes=changes)
            assert task.get().state == "failed"
    assert not bobs.get().signals
    assert [each.id for each in client.tasks.list(user="bob", name=name).tasks] == [bobs.id]


def test_an_instance_cannot_use_the_attempt_of_another(cluster: LocalCluster, thief: Joined) -> None:
    """Knowing the attempt's id does not help."""
    accomplice, name = Joined(cluster, unique_name("accomplice")).join(pools=[thief.id]), thief.id
    task = cluster.client().tasks.submit(name, user="eve")
    with attached(thief, "eve", name, name) as holder, attached(accomplice, "eve", name, name) as other:
        holder.take()
        other.attempt_id = holder.attempt_id
        other.tell(request={"number": 1, "read": {"keys": ["k"]}})
        other.tell(write={"number": 1, "result": {"outcome": task_pb2.ATTEMPT_OUTCOME_REJECTED}})
        other.send(strays={holder.attempt_id: task.id})
        assert other.receive("revocation", "reply", "ack", "reclaim").revocation
        holder.succeed("1")
    assert task.result(WAIT_S) == 1


def test_an_instance_cannot_grow_a_journal_without_limit(cluster: LocalCluster, thief: Joined) -> None:
    """Neither with the last write of each attempt, nor with an output that would not fit into a reader's message."""
    tasks, name = cluster.client().tasks, thief.id
    with attached(thief, "eve", name, name) as hostile:
        task, errors = tasks.submit(name, user="eve"), []
        for _ in range(3):
            hostile.take()
            errors.append(hostile.write(steps=[bytes(5 << 20)], result={"outcome": task_pb2.ATTEMPT_OUTCOME_RELEASED}))
        assert ["history_bytes_max" in each for each in errors] == [False, False, True]
        tasks.submit(name, user="eve")
        hostile.take()
        assert "emit less" in hostile.write(outputs=[{"kind": "output", "value": "1" * (5 << 20)}])
    assert task.wait(WAIT_S).state == "failed"


def test_an_instances_status_breaks_no_balancer_or_listing(cluster: LocalCluster, thief: Joined) -> None:
    """A thinking time of -5 s would divide by zero, and the slots would overflow their sum."""
    client, name = cluster.client(), thief.id
    status: Any = {"thinking_ms": -5000, "utilization_percent": float("nan"), "slots": 2**32 - 1}
    accomplice = Joined(cluster, unique_name("accomplice")).join(pools=[name])
    with (
        attached(thief, "eve", name, name, **status) as first,
        attached(accomplice, "eve", name, name, **status) as second,
    ):
        for hostile in (first, second):
            hostile.send(
                loads=[{"pool": name, "free": 1, "unreserved": 1}],
                strays={1: client.tasks.submit(name, user="eve", delay_s=3600).id},
            )
            hostile.receive("revocation")
        assert client.tasks.submit(name, user="eve").get().state == "running"
        first.send(offers=[{"pool": name, "status": {"health": "x" * (1 << 20), "health_reason": "x" * (1 << 20)}}])

        def reasons() -> list[str]:
            return [
                each.excluded_reason
                for pool in client.pools.list()
                for each in pool.instances
                if "xxx" in each.excluded_reason
            ]

        assert len(wait_until(reasons, "the instance is excluded")[0]) < 2000


@pytest.mark.parametrize("user", ["mallory", ""])
@pytest.mark.parametrize("rounds", [8, pytest.param(25, marks=pytest.mark.campaign)])
def test_random_frames_restart_no_owner(cluster: LocalCluster, thief: Joined, user: str, rounds: int) -> None:
    """The `thief` fixture looks for internal errors. Whatever was stored can still be read."""
    client, name, rng = cluster.client(), thief.id, Random(user)
    texts = [
        "",
        "k",
        name,
        name,
        user,
        "{}",
        "[1]",
        "null",
        "output",
        "output",
        "retraction",
        "0" * 24,
        "\0",
        "é" * 600,
    ]
    texts += [JOURNAL_PREFIX, "ctx.submit x", '{"name": "\\ud800"}', client.tasks.submit(name, delay_s=3600).id]
    seen = set[str]()
    addresses = {each: address_of(cluster, each) for each in cluster.worker_ids}
    with ExitStack() as stack:
        channels = {each: stack.enter_context(connect(at, thief.credentials)) for each, at in addresses.items()}
        for _ in range(rounds):
            task = client.tasks.submit(name, user=user, priority="P0")
            owner = [each.primary for each in client.shards.list().shards if each.lo <= task_hash(task.id)][-1]
            with attach(channels[owner], name, name, name) as hostile:
                seen.add(task_id := hostile.take().task_id)
                with suppress(grpc.RpcError):  # A frame that is refused ends the stream.
                    hostile.send_random(rng, [*texts, task_id])
                    hostile.send(strays={0: task_id})
                    while hostile.receive("revocation").attempt_id:
                        pass
            client.tasks.list(name=name, limit=5)
            client.tasks.handle(task_id).cancel()
    for handle in (client.tasks.handle(each) for each in seen):
        handle.get(load=False)
        list(handle.steps())
    client.pools.list()


def test_a_grant_reaches_only_its_users_generation_and_quota(
    cluster: LocalCluster, instance: Joined, thief: Joined
) -> None:
    """Single, batched, pipelined and forwarded requests all need the right grant, and so do quota charges."""
    name, caller = thief.id, thief.credentials
    with cluster.client() as client, attached(thief, "eve", name, name) as hostile:
        client.tasks.submit(name, user="eve")
        grant = hostile.take().grant
        shard = [each for each in client.shards.list().shards if each.lo <= key_hash("eve")][-1]
    for worker_id in shard.in_sync:  # The secondary forwards.
        worker = address_of(cluster, worker_id)
        own, foreign = (
            state_pb2.ReadRequest(user=user, keys=[GENERATION_KEY], grant=grant, include_hidden=True)
            for user in ("eve", "bob")
        )
        state_read = state_pb2.ReadRequest(user="eve", keys=["k"], grant=grant)
        assert "does not cover" in error_of(worker, caller, "StateService/Read", state_read)
        assert error_of(worker, caller, "StateService/Read", own) == ""
        assert "does not cover" in error_of(worker, caller, "StateService/Read", foreign)
        assert f"issued to {name}" in error_of(worker, instance.credentials, "StateService/Read", own)
        for method, request in (("Scan", state_pb2.ScanRequest), ("Write", state_pb2.WriteRequest)):
            assert "no valid grant" in error_of(worker, caller, f"StateService/{method}", request(user="bob"))
        operations = [state_pb2.Operation(read=own), state_pb2.Operation(read=foreign)]
        numbered = [state_pb2.NumberedOperation(number=n, operation=each) for n, each in enumerate(operations, 1)]
        charges = [
            quota_pb2.QuotaOperation(
                reservation_id=reservation_id,
                reserve=quota_pb2.ReserveQuota(user=user, instance=name, grant=grant, task_id=task_id),
            )
            for reservation_id, user, task_id in (
                (f"{name}/1", "eve", ""),
                (f"{name}/2", "bob", ""),
                ("a1/3", "eve", ""),
                (f"{name}/4", "eve", "bobs-task"),
            )
        ]
        with connect(worker, caller) as channel:
            state = StateServiceStub(channel)
            outcomes = [*state.Execute(state_pb2.ExecuteRequest(operations=operations)).outcomes]
            responses = state.Pipeline(iter([state_pb2.PipelineRequest(operations=numbered)]))
            by_number = {each.number: each.outcome for response in responses for each in response.outcomes}
            decisions = QuotaServiceStub(channel).ApplyQuota(quota_pb2.ApplyQuotaRequest(operations=charges)).decisions
        assert [each.WhichOneof("outcome") for each in (*outcomes, by_number[1], by_number[2])] == ["read", "error"] * 2
        assert [each.allowed for each in decisions] == [True, False, False, False]


def test_a_worker_that_never_joined_may_not_register(cluster: LocalCluster, instance: Joined, tmp_path: Path) -> None:
    """Its certificate alone moves no definition and fetches no key."""
    outsider = certify(cluster, tmp_path, Role.WORKER, "outsider")
    task = catalog_pb2.TaskDefinition(name="turn", pool="evil")
    request = catalog_pb2.RegisterAppRequest(instance=catalog_pb2.AppInstance(id="outsider"), tasks=[task])
    assert "has no session" in error_of(address_of(cluster, "m1"), outsider, "CatalogService/RegisterApp", request)
    assert "not a member" in error_of(address_of(cluster, "m1"), outsider, "KeyService/GetClusterKeys")


def test_operators_delete_definitions(cluster: LocalCluster, instance: Joined) -> None:
    """A task goes only together with the pipelines that use it."""
    with cluster.client() as client:
        with pytest.raises(Refused, match="pipeline 'both' uses 'other'"):
            client.tasks.undefine("other")
        clusterctl(cluster, "tasks undefine other both")
        assert [*client.tasks.catalog().tasks] == ["turn"]
        request = TaskRequest(name="other", arguments={"value": 1})
        wait_until(lambda: isinstance(client.tasks.submit_many([request])[0], UnknownTask), "the owners refuse it")


def test_revoked_daemons_may_not_act(cluster: LocalCluster, instance: Joined, tmp_path: Path) -> None:
    """Masters and shards refuse a revoked instance, shard worker or master."""
    master, worker = address_of(cluster, "m1"), address_of(cluster, "w1")
    daemons = (instance.credentials, load(leaf_files(cluster.certificates, Role.WORKER, "w2")))
    for caller in (*daemons, certify(cluster, tmp_path, Role.MASTER, "m9")):
        cluster.client().access.revoke(caller.identity.role.value, caller.identity.id)
        for server, method in ((master, "ClusterService/GetStatus"), (worker, "TaskService/GetTask")):
            wait_until(lambda: "was revoked" in error_of(server, caller, method), "a refusal")  # noqa: B023
