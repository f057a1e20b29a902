"""For every method in proto/, an error is indefinite exactly when a change may have taken effect."""

from __future__ import annotations

import asyncio
import importlib
import pkgutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message_factory import GetMessageClass
from grpc import aio

from coordinator.api import v1
from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.model import errors
from coordinator.common.model.errors import CoordinatorError, IndefiniteError, OutcomeUnknown
from coordinator.common.model.methods import is_read_method, is_read_request
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.runtime.grpc.errors import ErrorInterceptor
from coordinator.common.tls.authorization import allowed_roles
from coordinator.common.tls.certificates import Role
from coordinator.server.rpc.forward import Forwarder, MasterChannels
from tests.support.fakes.masters import always, masters
from tests.support.waiting import WAIT_S

FILES = [
    importlib.import_module(f"{v1.__name__}.{module.name}").DESCRIPTOR
    for module in pkgutil.iter_modules(v1.__path__)
    if module.name.endswith("_pb2")
]
METHODS = [method for file in FILES for service in file.services_by_name.values() for method in service.methods]
UNARY = [method for method in METHODS if not method.client_streaming and not method.server_streaming]
FORWARDABLE = [method for method in UNARY if method.containing_service.name == "ClusterService"]

HANG = "never answer"
CUT = "end the call as a broken connection does"
REFUSED = errors.Refused(errors.RefusalReason.NOT_FOUND, "there is no such thing")
SHORT_TIMEOUT_S = 2.0

Answer = CoordinatorError | str
Send = Callable[[MethodDescriptor, str, float], Awaitable[object]]
"""Calls a method on the server at an address, with a timeout."""


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def request_of(method: MethodDescriptor) -> Any:
    return GetMessageClass(method.input_type)()


def only_reads(method: MethodDescriptor) -> bool:
    return method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS


def rpc_of(channel: aio.Channel, method: MethodDescriptor) -> Any:
    return channel.unary_unary(path_of(method), request_serializer=lambda request: request.SerializeToString())


class FailingServer(grpc.GenericRpcHandler):
    """Gives each method's attempts the answers in turn, and then repeats the last."""

    def __init__(self, answers: Sequence[Answer]) -> None:
        self._answers = answers
        self.server = aio.server(interceptors=(ErrorInterceptor(),))
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.attempts = Counter[str]()
        self.has_attempt = asyncio.Event()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        path = str(handler_call_details.method)

        async def fail(request: object, context: Any) -> None:
            answer = self._answers[min(self.attempts[path], len(self._answers) - 1)]
            self.attempts[path] += 1
            self.has_attempt.set()
            if isinstance(answer, CoordinatorError):
                raise answer.with_traceback(None)
            if answer == CUT:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
            await asyncio.Event().wait()

        return grpc.unary_unary_rpc_method_handler(fail, request_deserializer=cluster_pb2.GetMasterRequest.FromString)


@asynccontextmanager
async def failing_server(*answers: Answer) -> AsyncIterator[FailingServer]:
    failing = FailingServer(answers)
    failing.server.add_generic_rpc_handlers((failing,))
    await failing.server.start()
    try:
        yield failing
    finally:
        await failing.server.stop(None)


async def to_masters(method: MethodDescriptor, address: str, timeout_s: float) -> object:
    connections = Masters([address], timeout_s=timeout_s)
    try:
        return await connections.call(lambda link: rpc_of(link.channel, method), request_of(method))
    finally:
        await connections.close()


async def to_primary(method: MethodDescriptor, address: str, timeout_s: float) -> object:
    shard = types_pb2.Shard(id=1, primary="w1", in_sync=["w1"], epoch=1)
    shard_map = cluster_pb2.ListShardsResponse(shards=[shard], addresses={"w1": address}, generation=1)
    request = request_of(method)
    async with masters(always(shard_map)) as (master,), AsyncClusterClient([master.address]) as client:
        calls = client.state._calls
        await calls.map.table(WAIT_S)
        return await calls.call_primary(
            0,
            lambda link, attempt_s: rpc_of(link.channel, method)(request, timeout=attempt_s),
            timeout_s,
            request=request,
        )


async def through_follower(method: MethodDescriptor, address: str, timeout_s: float) -> object:
    config: Any = SimpleNamespace(masters=[SimpleNamespace(id="m1", grpc_address=address)])
    follower: Any = SimpleNamespace(
        self_id="m2", leader_id="m1", raft=None, wait_for_leader=lambda _: asyncio.sleep(0, "m1")
    )
    call: Any = SimpleNamespace(invocation_metadata=tuple, time_remaining=lambda: timeout_s)
    channels = MasterChannels(lambda: config, None)
    request = request_of(method)
    try:
        with single_attempt("m2", request):  # The follower's caller.
            return await Forwarder(follower, channels).answer(call, asyncio.Future, method.name, request)
    finally:
        await channels.close()


ROUTES = pytest.mark.parametrize(
    ("send", "methods"),
    [(to_masters, UNARY), (to_primary, UNARY), (through_follower, FORWARDABLE)],
    ids=["masters", "primary", "forwarded"],
)


async def errors_by_method(
    send: Send, methods: Sequence[MethodDescriptor], address: str, timeout_s: float
) -> dict[MethodDescriptor, CoordinatorError]:
    async def error_of(method: MethodDescriptor) -> CoordinatorError:
        with pytest.raises(CoordinatorError) as caught:
            await send(method, address, timeout_s)
        return caught.value

    return dict(zip(methods, await asyncio.gather(*map(error_of, methods)), strict=True))


def breaches(raised: dict[MethodDescriptor, CoordinatorError], server: FailingServer) -> dict[str, CoordinatorError]:
    """Return the errors of reads that are not definite, and those of received changes that are not indefinite."""
    wrong = {}
    for method, error in raised.items():
        if only_reads(method):
            is_right = error.DEFINITE
        else:
            is_right = isinstance(error, IndefiniteError) or not server.attempts[path_of(method)]
        if not is_right:
            wrong[method.name] = error
    return wrong


@ROUTES
@pytest.mark.parametrize(
    "answers",
    [
        (OutcomeUnknown("the leader changed"), REFUSED),
        (CUT, errors.InvalidRequest("the id is taken")),
        (CUT, errors.NoLeader("no leader"), errors.Forbidden("the certificate was revoked")),
    ],
    ids=["refused", "invalid", "forbidden"],
)
async def test_a_refused_retry_does_not_undo_a_lost_answer(
    send: Send, methods: list[MethodDescriptor], answers: tuple[Answer, ...]
) -> None:
    """A read reports the refusal. A change stays in doubt, and its message quotes the refusal."""
    async with failing_server(*answers) as server:
        raised = await errors_by_method(send, methods, server.address, WAIT_S)
    assert breaches(raised, server) == {}
    assert all(str(answers[-1]) in str(error) for error in raised.values())


@pytest.mark.full
@ROUTES
@pytest.mark.parametrize(
    "answers", [(HANG,), (CUT,), (CUT, errors.NoLeader("no leader"))], ids=["frozen", "cut", "no leader"]
)
async def test_only_a_change_is_in_doubt_when_time_runs_out(
    send: Send, methods: list[MethodDescriptor], answers: tuple[Answer, ...]
) -> None:
    """However the attempts end, an unanswered read is definite, and an unanswered change is not."""
    async with failing_server(*answers) as server:
        raised = await errors_by_method(send, methods, server.address, SHORT_TIMEOUT_S)
    assert breaches(raised, server) == {}


@pytest.mark.full
@ROUTES
async def test_a_server_that_dies_leaves_its_changes_in_doubt(send: Send, methods: list[MethodDescriptor]) -> None:
    """That the retries cannot connect says nothing about the attempt that was received."""
    async with failing_server(HANG) as server:
        calling = asyncio.create_task(errors_by_method(send, methods, server.address, 2 * SHORT_TIMEOUT_S))
        while len(server.attempts) < len(methods) and not calling.done():
            server.has_attempt.clear()
            await asyncio.wait_for(server.has_attempt.wait(), WAIT_S)
    assert breaches(await calling, server) == {}


@ROUTES
async def test_a_call_that_every_attempt_refused_is_definite(send: Send, methods: list[MethodDescriptor]) -> None:
    """A retry alone raises no doubt."""
    async with failing_server(errors.NoLeader("no leader"), REFUSED) as server:
        raised = await errors_by_method(send, methods, server.address, WAIT_S)
    assert {type(error) for error in raised.values()} == {errors.Refused}


@ROUTES
async def test_a_server_bug_leaves_only_a_change_in_doubt(send: Send, methods: list[MethodDescriptor]) -> None:
    """The handler may have failed after it made the change."""
    async with failing_server(CoordinatorError("internal error 1a2b")) as server:
        raised = await errors_by_method(send, methods, server.address, WAIT_S)
    in_doubt = {method.name for method, error in raised.items() if isinstance(error, IndefiniteError)}
    assert in_doubt == {method.name for method in methods if not only_reads(method)}


def test_clients_and_servers_find_every_declaration() -> None:
    """Clients look a method up by its request's type, so a read must not share that with another method."""
    for method in METHODS:
        assert is_read_request(method.input_type) == only_reads(method), method.name
        assert is_read_method(path_of(method)) == only_reads(method), method.name


def test_no_read_lacks_its_declaration() -> None:
    """A method that the role `reader` may call, or that is named like a read, is declared as one."""
    expected = {
        method.name
        for method in METHODS
        if Role.READER in allowed_roles().get(path_of(method), ()) or method.name.startswith(("Get", "List", "Read"))
    }
    undeclared = expected - {method.name for method in METHODS if only_reads(method)}
    # Two of these carry other calls, and one issues a certificate.
    assert undeclared == {"CallBatch", "Relay", "RenewCertificate"}
