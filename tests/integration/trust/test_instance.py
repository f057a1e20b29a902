"""What a stateless instance, and a worker that is not a member, may not do."""

from __future__ import annotations

import os
import queue
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from worker_agent.tasks.timers.layout import turn_mutations

from coordinator.api import records
from coordinator.api.v1 import (
    catalog_pb2,
    dispatch_pb2,
    quota_pb2,
    schedule_pb2,
    session_pb2,
    state_pb2,
    task_pb2,
    types_pb2,
)
from coordinator.api.v1.dispatch_pb2_grpc import DispatchServiceStub
from coordinator.api.v1.quota_pb2_grpc import QuotaServiceStub
from coordinator.api.v1.schedule_pb2_grpc import ScheduleServiceStub
from coordinator.api.v1.session_pb2_grpc import SessionServiceStub
from coordinator.api.v1.state_pb2_grpc import StateServiceStub
from coordinator.api.v1.task_pb2_grpc import TaskServiceStub
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import key_hash
from coordinator.common.model.errors import Forbidden, Refused, UnknownTask
from coordinator.common.tls import tls
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.credentials import Credentials, load
from coordinator.dev.local_cluster import LocalCluster
from coordinator.dev.quickstart import with_cross_user_instances
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.features.tasks.model import partition_key
from tests.support.access import address_of, certify, clusterctl, error_of
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

APP = "tests.support.apps.two_pools:app"


@dataclass
class Joined:
    """A worker that has used a join token."""

    cluster: LocalCluster
    id: str

    def join(self, **terms: Any) -> Joined:
        token, address = self.cluster.client().join_tokens.create(node_id=self.id, **terms)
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
    def running(self, *flags: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        arguments = ["--id", self.id, "--join", self.cluster.config.masters[0].http_address, "--app", APP, *flags]
        command = [sys.executable, "-m", "worker_agent.main", "--dir", str(self.directory), *arguments]
        with (self.directory / "log").open("wb") as log:
            process = subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stderr=log)
        try:
            yield process
        finally:
            process.kill()
            process.wait()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return with_cross_user_instances(config, ["trusted"])

    with Cluster(tmp_path_factory.mktemp("instances"), masters=1, workers=3, change=change) as cluster:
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
    hello = session_pb2.Hello(node=node, cluster_name=joined.cluster.config.name, protocol_version=2)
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


def dispatcher_of(cluster: LocalCluster, partition: str) -> tuple[str, Role]:
    with cluster.client() as client:
        shards = [each for each in client.shards.list().shards if each.lo <= key_hash(partition_key(partition))]
    return address_of(cluster, shards[-1].primary)


@contextmanager
def attached(cluster: LocalCluster, caller: Credentials, pool: str, name: str, outbox: Any = None) -> Iterator[Any]:
    """Attach to a pool's dispatcher as an executor, and yield its frames. `outbox` is a queue of further ones."""
    hello = dispatch_pb2.ExecutorHello(partition=f"{pool}.0", instance_id=caller.identity.id, task_names=[name])
    status = dispatch_pb2.InstanceStatus(slots=1, health="healthy")
    outbox = outbox or queue.SimpleQueue()
    outbox.put(dispatch_pb2.ExecutorFrame(hello=hello, status=status))
    with connect(dispatcher_of(cluster, hello.partition), caller) as channel:
        try:
            yield DispatchServiceStub(channel).Attach(iter(outbox.get, None), timeout=WAIT_S)
        finally:
            outbox.put(None)


def test_an_instance_gets_its_terms_and_runs_tasks(cluster: LocalCluster, instance: Joined) -> None:
    """State, journals, the cache and quotas work with grants, and the instance holds no cluster key."""
    assert (instance.node().is_stateless, instance.node().weight) == (True, 2)
    with cluster.client() as client:
        assert dict(client.tasks.catalog().instances["a1"].slots).keys() == {"a"}
        results = [client.tasks.submit("turn", user=user).result(WAIT_S) for user in ("ann", "ann", "")]
    assert results == [1, 2, 0]
    assert not list(instance.directory.rglob("cluster-keys.bin"))
    assert "instance/a1" in clusterctl(cluster, "certs status")


@pytest.mark.parametrize(
    ("flags", "variables"), [((), {"CLUSTER__WORKER__WEIGHT": "1000"}), (("--pool", "b"), {})], ids=["weight", "pool"]
)
def test_a_restart_with_other_settings_fails(cluster: LocalCluster, flags: Any, variables: Any) -> None:
    """The worker says which setting contradicts its token."""
    joined = Joined(cluster, f"restarted{len(flags)}").join(pools=["a"])
    with joined.running(*flags, **variables) as process:
        assert process.wait(WAIT_S) == 1
    assert "but was admitted" in (joined.directory / "log").read_text()


def test_an_instance_may_not_choose_its_role_labels_or_weight(cluster: LocalCluster) -> None:
    """The leader refuses a modified worker too, also after it has renewed its certificate."""
    joined = Joined(cluster, "liar").join()
    with client_as(cluster, joined.credentials) as client:
        joined.credentials.files.certificate.write_bytes(client.access.renew().certificate)
    lies: list[Any] = [{"is_stateless": False}, {"labels": {"secrets": "yes"}}, {"weight": 1000}, {"zone": "z"}]
    for lie in lies:
        node = types_pb2.Node(id="liar", incarnation="1", **{"is_stateless": True, "weight": 1, **lie})
        hello = session_pb2.Hello(node=node, cluster_name=cluster.config.name, protocol_version=2)
        with connect(address_of(cluster, "m1"), joined.credentials) as channel:
            [answer] = SessionServiceStub(channel).Open(iter([session_pb2.OpenRequest(hello=hello)]), timeout=WAIT_S)
        assert "but was admitted with" in answer.farewell.reason
    assert "instance/liar" in clusterctl(cluster, "audit --kind refusals")


def test_new_terms_replace_the_old_certificate(cluster: LocalCluster) -> None:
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
    for method in ("ReplicationService/Open", "StateService/ListUsers", "QuotaService/GetQuotaUsage"):
        assert "its role is instance" in error_of(worker, caller, method)
    operator, address = cluster.credentials(), instance.node().grpc_address
    assert operator is not None
    assert "failed to connect" in error_of((address, Role.WORKER), operator, "DaemonAccessService/GetAccessStatus")
    assert "does not serve" in error_of((address, Role.INSTANCE), operator, "StateService/Read")


def test_an_instance_may_not_serve_or_register_other_pools(cluster: LocalCluster, instance: Joined) -> None:
    """It cannot attach to pool b, or change, move or shadow its task."""
    with (
        attached(cluster, instance.credentials, "b", "other") as frames,
        pytest.raises(grpc.RpcError, match="admitted"),
    ):
        next(frames)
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
def test_a_cross_user_grant_needs_the_pools_option(cluster: LocalCluster, pool: str) -> None:
    """An instance gains nothing by taking a cross_user task that a shard worker has registered."""
    joined = Joined(cluster, pool).join(pools=[pool])
    task = catalog_pb2.TaskDefinition(name=pool, pool=pool, cross_user=True)
    if pool == "trusted":
        with in_session(joined):
            register(joined, tasks=[task])
    else:
        node = Joined(cluster, "w1").node()
        own = catalog_pb2.AppInstance(id=node.id, incarnation=node.incarnation)
        with client_as(cluster, load(leaf_files(cluster.certificates, Role.WORKER, "w1"))) as client:
            client.internal.register_app(catalog_pb2.RegisterAppRequest(instance=own, tasks=[task]))
    with cluster.client() as client:
        client.tasks.submit(pool, user="eve")
        with attached(cluster, joined.credentials, pool, pool) as frames:
            held = next(each for frame in frames for each in frame.assignments)
        child = task_pb2.TaskSubmission(name=pool, user="bob", parent_id=held.task_id, caller_id=held.task_id)
        child.nonce, child.credential.grant = "1", held.grant
        with connect(dispatcher_of(cluster, f"{pool}.0"), joined.credentials) as channel:
            request = task_pb2.SubmitTasksRequest(partition=f"{pool}.0", tasks=[child])
            [outcome] = TaskServiceStub(channel).SubmitTasks(request, timeout=WAIT_S).outcomes
        client.tasks.undefine(pool)
    assert outcome.HasField("error") == ("cross_user_instances" in outcome.error.message) == (pool == "untrusted")


@pytest.mark.parametrize("pool", ["trusted", "untrusted"])
def test_an_instance_may_not_submit_a_cross_user_task(cluster: LocalCluster, pool: str) -> None:
    """Not as a child, a delayed child, a schedule or a pipeline's stage, unless its pool has the option."""
    joined, user = Joined(cluster, f"{pool}-parent").join(pools=[pool]), f"eve-{pool}"
    plain, admin, chain, own_chain = (f"{pool}-{name}" for name in ("plain", "admin", "chain", "own"))
    stages: Any = [{"task": plain}, {"task": admin}]
    definitions: Any = {
        "tasks": [{"name": plain, "pool": pool}, {"name": admin, "pool": "admin", "cross_user": True}],
        "pipelines": [{"name": chain, "stages": stages}],
    }
    own = catalog_pb2.AppInstance(id="w1", incarnation=Joined(cluster, "w1").node().incarnation)
    with client_as(cluster, load(leaf_files(cluster.certificates, Role.WORKER, "w1"))) as client:
        client.internal.register_app(catalog_pb2.RegisterAppRequest(instance=own, **definitions))
    errors = {}
    with cluster.client() as client:
        item, outbox = client.tasks.submit(chain, user=user), queue.SimpleQueue[Any]()
        with attached(cluster, joined.credentials, pool, plain, outbox) as frames:
            held = next(each for frame in frames for each in frame.assignments)
            result = dispatch_pb2.AttemptResult(task_id=held.task_id, attempt=held.attempt, result="{}")
            result.outcome = task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
            outbox.put(dispatch_pb2.ExecutorFrame(results=[result]))
            wait_until(lambda: (task := item.get()).error or task.name == admin, "the next stage")
        errors["result"] = item.get().error
        for path, name, home in (("child", admin, "admin"), ("delayed", admin, "admin"), ("pipeline", chain, pool)):
            child = task_pb2.TaskSubmission(name=name, user=user, parent_id=held.task_id, caller_id=held.task_id)
            child.idempotency_key, child.is_check, child.credential.grant = path, path == "delayed", held.grant
            with connect(dispatcher_of(cluster, f"{home}.0"), joined.credentials) as channel:
                request = task_pb2.SubmitTasksRequest(partition=f"{home}.0", tasks=[child])
                errors[path] = TaskServiceStub(channel).SubmitTasks(request, timeout=WAIT_S).outcomes[0].error.message

        schedule = schedule_pb2.ScheduleDefinition(
            task=admin, arguments="{}", timing=schedule_pb2.ScheduleTiming(every_ms=1000)
        )
        write = state_pb2.WriteRequest(user=user, grant=held.grant, request_id=pool, include_hidden=True)
        write.mutations.extend(turn_mutations(held, {"s": schedule}, [], 1))
        shard = [each for each in client.shards.list().shards if each.lo <= key_hash(user)][-1]
        assert error_of(address_of(cluster, shard.in_sync[-1]), joined.credentials, "StateService/Write", write) == ""

        def status() -> schedule_pb2.ScheduleStatus:
            operator = cluster.credentials()
            assert operator is not None
            with connect(address_of(cluster, shard.primary), operator) as channel:
                listed = ScheduleServiceStub(channel).ListSchedules(schedule_pb2.ListSchedulesRequest(user=user))
            return listed.schedules[0].status

        wait_until(lambda: (found := status()).last_run.is_queued or found.last_error, "the schedule's first run")
        errors["schedule"] = status().last_error
        with in_session(joined):
            try:
                register(joined, pipelines=[{"name": own_chain, "stages": stages}])
                client.tasks.undefine(own_chain)
            except Forbidden as error:
                errors["definition"] = str(error)
        clusterctl(cluster, f"tasks undefine {chain} {plain} {admin}")
    refused = [path for path, error in errors.items() if f"tasks.pools.{pool}.cross_user_instances" in error]
    paths = ["result", "child", "delayed", "pipeline", "schedule", "definition"]
    assert refused == ([] if pool == "trusted" else paths), errors
    assert pool == "untrusted" or not any(errors.values())


def test_an_instance_may_not_list_a_gateway(cluster: LocalCluster, instance: Joined) -> None:
    """Only a token with `gateway` puts it behind the proxy, and it cannot keep its place under new terms."""
    rendered = clusterctl(cluster, "lb render nginx")
    assert ("# a1" in rendered, "# b1" in rendered) == (False, True)
    joined = Joined(cluster, "rogue").join(gateway=True)
    with in_session(joined):
        register(joined, "127.0.0.1:9")
    with in_session(joined.join()) as answer:
        assert "still lists a gateway" in answer.farewell.reason
    with pytest.raises(Forbidden, match="with --gateway"):
        register(joined, "127.0.0.1:9")


def test_an_instance_reaches_only_the_users_whose_tasks_it_holds(cluster: LocalCluster, instance: Joined) -> None:
    """Single, batched, pipelined and forwarded requests all need the right grant, and so do quota charges."""
    thief = Joined(cluster, "thief").join(pools=["a"]).credentials
    with cluster.client() as client, attached(cluster, thief, "a", "turn") as frames:
        next(frames)
        clusterctl(cluster, "nodes drain a1")
        wait_until(lambda: "draining" in clusterctl(cluster, "pools show a"), "a1 takes no tasks")
        client.tasks.submit("turn", user="eve")
        grant = next(each for frame in frames for each in frame.assignments).grant
        client.nodes.undrain("a1")
        shard = [each for each in client.shards.list().shards if each.lo <= key_hash("eve")][-1]
    for worker_id in shard.in_sync:  # The backup forwards.
        worker = address_of(cluster, worker_id)
        own, foreign = (state_pb2.ReadRequest(user=user, keys=["k"], grant=grant) for user in ("eve", "bob"))
        assert error_of(worker, thief, "StateService/Read", own) == ""
        assert "does not cover" in error_of(worker, thief, "StateService/Read", foreign)
        assert "issued to thief" in error_of(worker, instance.credentials, "StateService/Read", own)
        for method, request in (("Scan", state_pb2.ScanRequest), ("Write", state_pb2.WriteRequest)):
            assert "no valid grant" in error_of(worker, thief, f"StateService/{method}", request(user="bob"))
        operations = [state_pb2.Operation(read=own), state_pb2.Operation(read=foreign)]
        numbered = [state_pb2.NumberedOperation(number=n, operation=each) for n, each in enumerate(operations, 1)]
        charges = [
            quota_pb2.QuotaOperation(
                reservation_id=name,
                reserve=quota_pb2.ReserveQuota(user=user, instance="thief", grant=grant, task_id=task_id),
            )
            for name, user, task_id in (
                ("thief/1", "eve", ""),
                ("thief/2", "bob", ""),
                ("a1/3", "eve", ""),
                ("thief/4", "eve", "bobs-task"),
            )
        ]
        with connect(worker, thief) as channel:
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
        with pytest.raises(UnknownTask):
            client.tasks.submit("other", {"value": 1})


def test_revoked_daemons_may_not_act(cluster: LocalCluster, instance: Joined, tmp_path: Path) -> None:
    """Masters and shards refuse a revoked instance, shard worker or master."""
    master, worker = address_of(cluster, "m1"), address_of(cluster, "w1")
    daemons = (instance.credentials, load(leaf_files(cluster.certificates, Role.WORKER, "w3")))
    for caller in (*daemons, certify(cluster, tmp_path, Role.MASTER, "m9")):
        cluster.client().access.revoke(caller.identity.role.value, caller.identity.id)
        for server, method in ((master, "ClusterService/GetStatus"), (worker, "TaskService/GetTask")):
            wait_until(lambda: "was revoked" in error_of(server, caller, method), "a refusal")  # noqa: B023
