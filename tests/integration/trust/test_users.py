"""User tokens, service tokens, handlers' tasks and sign-in links. The gateway and the handlers are on an instance."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
import requests
from click.testing import CliRunner

from coordinator.api.v1 import task_pb2, task_pb2_grpc
from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.apps.dev.quickstart import with_cross_user_instances
from coordinator.apps.tokens.sign_in import sign_in_link
from coordinator.cli.main import cli
from coordinator.client import ClusterClient, QuotaExceeded, TaskFailed, mint_user_token
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import daemon_credentials, open_channel
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.dashboard import Visitor
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.full

ORIGIN = "https://app.example.com"
MISSING = f"{0:016}-{0:024}"
WAIT = "wait_s=45"


class Gateway:
    def __init__(self, cluster: LocalCluster) -> None:
        self._url = f"http://{gateway_address(cluster, 'w2')}/v1/"

    def send(self, token: str, request: str, body: Any = None, **headers: str) -> requests.Response:
        method, path = request.split()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers |= {"Authorization": f"Bearer {token}", "Connection": "close"}
        return requests.request(method, self._url + path, json=body, headers=headers, timeout=WAIT_S)

    def __call__(self, token: str, request: str, status: int = 200, body: Any = None, **headers: str) -> Any:
        response = self.send(token, request, body, **headers)
        assert response.status_code == status, (request, response.text)
        return response.json()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = replace(first, app=""), replace(second, stateless=True, gateway_origins=(ORIGIN,))
        placement, config = replace(config.placement, replicas=1), with_cross_user_instances(config, ["default"])
        return replace(config, placement=placement, worker=replace(config.worker, app=""), workers=workers)

    with app_cluster(tmp_path_factory.mktemp("users"), "tests.support.apps.users:app", change=change) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture(scope="module")
def call(cluster: LocalCluster) -> Gateway:
    return Gateway(cluster)


@pytest.fixture(scope="module")
def service(client: ClusterClient) -> str:
    return client.tokens.create("website")


@pytest.mark.behaviour
def test_a_user_token_cannot_learn_of_another_users_task(call: Gateway, client: ClusterClient, service: str) -> None:
    """Every route answers as it does for an unknown id, whether the task is waiting or finished."""
    ann, bob = mint_user_token(service, "ann"), mint_user_token(service, "bob", allow_schedules=True)
    finished = call(bob, f"POST tasks/relay?{WAIT}", Idempotency_Key="k")
    waiting = call(bob, "POST tasks/whoami?delay_s=600", 202)
    assert finished["result"] == "bob"
    for route in ("GET @", f"GET @?{WAIT}", "POST @/cancel", "GET @/events", "GET @/steps", "GET @/logs"):
        unknown = json.dumps(call(ann, route.replace("@", f"tasks/{MISSING}"), 404))
        for task_id in (finished["id"], waiting["id"]):
            hidden = json.dumps(call(ann, route.replace("@", f"tasks/{task_id}"), 404))
            assert hidden == unknown.replace(MISSING, task_id)
    assert call(ann, "GET tasks?limit=1") == {"tasks": [], "is_truncated": False}
    call(ann, "GET tasks?user=bob", 403)
    assert not call(ann, "POST tasks/relay", 202, Idempotency_Key="k")["is_duplicate"]
    assert call(bob, f"POST tasks/{waiting['id']}/cancel")["state"] == "cancelled"
    assert '"bob"' in call.send(bob, f"GET tasks/{finished['id']}/events").text
    call(bob, f"GET tasks/{finished['id']}/logs", 403)


@pytest.mark.behaviour
def test_a_user_token_cannot_exceed_its_scope(call: Gateway, service: str) -> None:
    """It cannot choose another user, a higher class, longer limits or a cross-user task, or create tokens."""
    ann = call(service, "POST tokens?user=ann")["token"]
    for query in ("user=bob", "priority=P0", "timeout_s=9999", "attempts_max=1000"):
        call(ann, f"POST tasks/whoami?{query}", 403)
    call(ann, "POST tasks/broadcast", 403, {"user": "bob"})
    call(ann, "POST tokens?user=ann", 403)
    listed = mint_user_token(service, "ann", tasks=["broadcast"])
    assert call(listed, f"POST tasks/broadcast?{WAIT}", body={"user": "bob"})["result"] == "bob"


@pytest.mark.behaviour
def test_a_users_stored_token_cannot_sign_a_wider_one(call: Gateway, client: ClusterClient) -> None:
    """Neither the gateway nor their own signature gives a user a higher class or a cross-user task."""
    link = client.tokens.create("link", user="bob", tasks=["whoami"])
    call(link, "POST tokens?user=bob&priority_max=P0", 403)
    call(mint_user_token(link, "bob", priority_max="P0"), "POST tasks/whoami?priority=P0", 403)
    phone = client.tokens.create("phone", user="bob")
    call(mint_user_token(phone, "bob", tasks=["broadcast"]), "POST tasks/broadcast", 403, {"user": "ann"})
    assert call(link, f"POST tasks/whoami?{WAIT}")["result"] == "bob"


@pytest.mark.behaviour
def test_a_service_token_cannot_exceed_its_tasks_and_class(
    cluster: LocalCluster, call: Gateway, client: ClusterClient
) -> None:
    """The highest class also holds for default classes, pipeline stages, children and its user tokens."""

    def run(command: str, **options: Any) -> str:
        return CliRunner().invoke(cli, command.split(), **options).stdout.strip()

    limits = "--task relay --task delegate --task gone --priority-max P3"
    token = run(f"--config {cluster.config_path} tokens create limited {limits}")
    assert "delegate, gone, relay; up to P3" in run(f"--config {cluster.config_path} tokens list")
    minted = run("tokens mint ann --task relay --task delegate --task whoami --priority-max P0", input=token)
    for each in (token, minted):
        call(each, "POST tasks/whoami?user=ann", 403)
        call(each, "POST tasks/relay?user=ann&priority=P2", 403)
        assert call(each, f"POST tasks/relay?user=ann&{WAIT}")["priority"] == "P3"
        child, _ = call(each, f"POST tasks/delegate?user=ann&{WAIT}", body={"name": "urgent"})["result"]
        assert client.tasks.handle(child).get().priority == "P3"
        call(each, f"GET tasks/{child}", 404)
        refused = call(each, f"POST tasks/delegate?user=ann&{WAIT}", body={"priority": "P0"})
        assert "above the limit" in client.tasks.handle(refused["id"]).get().error
    assert "broadcast" not in json.dumps([call(token, "GET openapi.json"), call(token, "POST tasks/gone?user=a", 404)])
    for query in ("tasks=whoami", "priority_max=P0"):
        call(token, f"POST tokens?user=ann&{query}", 403)


@pytest.mark.behaviour
def test_a_service_token_cannot_escape_quotas(call: Gateway, client: ClusterClient, service: str) -> None:
    """It must name a user, whose submission quota covers HTTP and gRPC together."""
    assert "--allow-no-user" in call(service, "POST tasks/whoami", 403)["message"]
    call(client.tokens.create("batch", allow_no_user=True), "POST tasks/whoami", 202)
    client.quotas.set("user", "eve", limits={"submissions_per_min": 0.1, "submissions_burst": 2})
    call(service, "POST tasks/whoami?user=eve", 202)
    client.tasks.submit("whoami", user="eve")
    assert int(call.send(service, "POST tasks/whoami?user=eve").headers["Retry-After"]) > 60
    with pytest.raises(QuotaExceeded):
        client.tasks.submit("whoami", user="eve")


@pytest.mark.behaviour
def test_revocation_ends_the_streams_of_user_tokens(call: Gateway, client: ClusterClient) -> None:
    """Revoking a service token revokes the tokens that it has signed."""
    ann = mint_user_token(client.tokens.create(name := unique_name("short")), "ann", allow_schedules=True)
    task_id, headers = call(ann, "POST tasks/whoami?delay_s=600", 202)["id"], {"Authorization": f"Bearer {ann}"}
    with requests.get(f"{call._url}tasks/{task_id}/events", headers=headers, stream=True, timeout=WAIT_S) as stream:
        client.tokens.revoke(name)
        assert "Unauthenticated" in stream.text
    call(ann, f"GET tasks/{task_id}", 401)


@pytest.mark.behaviour
def test_callers_that_share_a_batch_keep_their_own_authority(call: Gateway, service: str) -> None:
    """Concurrent waits for one task, and concurrent submissions, are decided one by one."""
    ann, bob = mint_user_token(service, "ann", allow_schedules=True), mint_user_token(service, "bob")
    task_id = call(ann, "POST tasks/whoami?delay_s=0.3", 202)["id"]
    cases = [(ann, f"GET tasks/{task_id}?{WAIT}", 200), (bob, f"GET tasks/{task_id}?{WAIT}", 404)]
    cases += [(ann, "POST tasks/whoami", 202), (bob, "POST tasks/whoami?priority=P0", 403)]
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(lambda case: call(*case), cases * 5))


@pytest.mark.behaviour
def test_only_listed_origins_may_call_from_a_browser(call: Gateway, service: str) -> None:
    """Preflights, errors and event streams carry the CORS headers."""
    preflight = call.send("", "OPTIONS tasks/whoami", Origin=ORIGIN, Access_Control_Request_Method="POST")
    assert (preflight.status_code, "Authorization" in preflight.headers["Access-Control-Allow-Headers"]) == (204, True)
    stream = call.send(service, "POST tasks/whoami?user=ann", Origin=ORIGIN, Accept="text/event-stream")
    for response in (preflight, stream, call.send("", "GET tasks", Origin=ORIGIN)):
        assert response.headers["Access-Control-Allow-Origin"] == ORIGIN
    other = call.send("", "OPTIONS tasks/whoami", Origin=f"{ORIGIN}.evil.test")
    assert (other.status_code, other.headers.get("Access-Control-Allow-Origin")) == (403, None)


@pytest.mark.behaviour
def test_a_handler_cannot_reach_another_users_tasks(client: ClusterClient) -> None:
    """Having no user is no exception, on either side. Only `cross_user=True` is."""
    for user, other in (("ann", "bob"), ("ann", ""), ("", "bob")):
        target = client.tasks.submit("whoami", user=other, delay_s=600 if user else 0)
        with pytest.raises(TaskFailed, match="TaskNotFound"):
            client.tasks.submit("read", {"task_id": target.id}, user=user, attempts_max=1).result(WAIT_S)
        task = client.tasks.submit("delegate", {"user": other}, user=user).wait(WAIT_S)
        assert ("cross_user=True" in task.error, len(task.attempts)) == (True, 1)
    own = client.tasks.submit("whoami", user="ann")
    assert client.tasks.submit("read", {"task_id": own.id}, user="ann").result(WAIT_S) == "ann"
    assert client.tasks.submit("broadcast", {"user": "bob"}, user="ann").result(WAIT_S) == "bob"


async def test_a_gateway_has_no_authority_of_its_own(cluster: LocalCluster, service: str) -> None:
    """With an instance's certificate, a call needs a token, and the owner enforces its scope."""
    security = replace(cluster.config.security, directory=str(cluster.certificates))
    credentials = daemon_credentials(replace(cluster.config, security=security), Role.WORKER, "w2")
    address = next(each.node.grpc_address for each in cluster.client().nodes.list().nodes if each.node.id == "w1")
    task_id = cluster.client().tasks.submit("whoami", user="bob").id
    ann = task_pb2.TaskCredential(token=mint_user_token(service, "ann"))
    async with open_channel(address, [], credentials, Role.WORKER) as channel:
        tasks: Any = task_pb2_grpc.TaskServiceStub(channel)
        calls: dict[str, Any] = {
            name: {"id": task_id} for name in ("GetTask", "CancelTask", "SignalTask", "ReadJournal")
        }
        for method, fields in (
            calls | {"ResolveDeadLetters": {"ids": [task_id]}, "ListTasks": {}, "ListQuestions": {}, "GetPoolStats": {}}
        ).items():
            for is_routed in (False, True):
                with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"):
                    await getattr(tasks, method)(getattr(task_pb2, f"{method}Request")(is_routed=is_routed, **fields))
        for rpc in (
            tasks.SubmitTasks(task_pb2.SubmitTasksRequest(tasks=[task_pb2.TaskSubmission(name="whoami")])),
            tasks.StreamTask(task_pb2.StreamTaskRequest(id=task_id)).read(),
            tasks.WaitTasks(task_pb2.WaitTasksRequest(ids=[task_id])).read(),
        ):
            with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"):
                await rpc
        following = tasks.FollowTasks()
        for credential, code in ((None, "Forbidden"), (ann, "TaskNotFound")):
            subscription = task_pb2.TaskSubscription(id=task_id, credential=credential)
            await following.write(task_pb2.FollowTasksRequest(subscriptions=[subscription]))
            assert [each.error.code for each in (await following.read()).updates] == [code]
        following.cancel()
        forged: list[dict[str, Any]] = [{"credential": {}}, {"credential": {"grant": b"x" * 40}}, {"user": "bob"}]
        forged += [{"id": MISSING}, {"parent_id": task_id}, {"caller_id": task_id}, {"pipeline": {}}]
        valid: dict[str, Any] = {"name": "whoami", "user": "ann", "credential": ann}
        items = [task_pb2.TaskSubmission(**valid | fields) for fields in [*forged, {}]]
        response = await tasks.SubmitTasks(task_pb2.SubmitTasksRequest(tasks=items, is_routed=True))
        assert [each.error.code for each in response.outcomes] == ["Forbidden"] * len(forged) + [""]


@pytest.mark.behaviour
def test_a_sign_in_link_works_once_and_only_on_the_dashboard(
    cluster: LocalCluster, call: Gateway, client: ClusterClient, service: str
) -> None:
    """Of concurrent uses, one wins. Tokens with limits get no session."""
    with running_dashboard(cluster) as address:

        def sign_in(secret: str) -> int:
            return Visitor(f"http://{address}").post("/login", token=secret).status_code

        code = sign_in_link(client.tokens, address).partition("#")[2]
        call(code, "GET tasks", 403)
        call(mint_user_token(code, "ann"), "GET tasks", 403)
        with ThreadPoolExecutor(4) as threads:
            assert sorted(threads.map(sign_in, [code] * 4)) == [200, 401, 401, 401]
        assert sign_in(mint_user_token(service, "ann")) == sign_in(client.tokens.create("one", tasks=["read"])) == 403


def test_a_stored_user_with_an_invisible_character_is_exported_and_erased(
    client: ClusterClient, tmp_path: Path
) -> None:
    """Only an import can create one."""
    original = unique_name("ann")
    user = f"{original}\u200b"
    client.state.put(original, "name", b"Ann")
    client.users.export(original, tmp_path / "original")
    client.users.import_(user, tmp_path / "original")
    with pytest.raises(InvalidRequest, match="invisible"):
        client.state.put(user, "name", b"Eve")
    assert client.users.show(user).keys == 1
    client.users.suspend(user)
    client.users.export(user, tmp_path / "odd")
    client.users.erase(user)
    assert client.users.show(user).keys == 0
    client.users.import_(f"{original}.renamed", tmp_path / "odd")
    assert client.users.show(f"{original}.renamed").keys == 1
