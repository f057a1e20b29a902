"""Authorize and audit every call on a gRPC port or a worker's peer port.

The TLS handshake has verified that a trusted CA signed the caller's certificate. The interceptor checks the cluster
name, the role (authorization.py), and revocation and membership (policy.py). It tracks open streams so that it can end
them when the policy changes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.errors import DefiniteError, Forbidden, OutcomeUnknown, Unauthenticated
from coordinator.common.runtime.grpc.handlers import Context, Continuation, RpcFunction, method_name, wrap_handler
from coordinator.common.runtime.shielding import shield
from coordinator.common.tls import attribution, audit
from coordinator.common.tls.authorization import check, check_served, is_audited
from coordinator.common.tls.certificates import Identity, Role
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.policy import Peer, parse_peer

REGISTRATION_WAIT_S = 1.0
"""A starting worker can call its peers just before it registers, so an unknown one is not refused at once."""


@dataclass(eq=False, slots=True)
class _Stream:
    peer: Peer | None
    task: asyncio.Task[Any]
    opened_at_s: float
    is_ended: bool = False

    def require_open(self) -> None:
        if self.is_ended:
            # Retryable, because the caller may have a newer certificate. If not, its next call gets the reason.
            raise OutcomeUnknown("the stream's certificate is no longer accepted; reconnect") from None

    async def filter(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            self.require_open()
            yield request


class AuthorizationInterceptor(aio.ServerInterceptor):
    """Rejects unauthorized calls. Install it inside ErrorInterceptor, which converts errors and caches the handlers.

    Args:
        credentials: None in plaintext mode, where calls are only audited.
        refresh_policy: Updates `credentials.policy`, and returns False if the masters do not answer.
    """

    def __init__(self, credentials: Credentials | None, refresh_policy: Callable[[], Awaitable[bool]]) -> None:
        self._credentials = credentials
        self._refresh_policy = refresh_policy
        self._streams: set[_Stream] = set()

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        if (handler := await continuation(handler_call_details)) is None:
            return None
        method = method_name(handler_call_details)
        return wrap_handler(
            handler,
            partial(self._coroutine, method, handler.request_streaming or handler.response_streaming),
            partial(self._generator, method, handler.request_streaming),
        )

    def end_refused_streams(self, fetched_at_s: float = 0.0) -> None:
        """End the streams of callers that are no longer accepted.

        `fetched_at_s` is the monotonic time at which the policy was requested. A stream that opened later is not
        checked for membership, because its worker may have joined since.
        """
        assert self._credentials is not None
        for stream in self._streams:
            if stream.peer is None or stream.is_ended:
                continue
            has_left = stream.opened_at_s < fetched_at_s and self._is_outsider(stream.peer)
            if has_left or self._credentials.find_problem(stream.peer):
                stream.is_ended = True
                stream.task.cancel()

    def _coroutine(self, method: str, is_stream: bool, behaviour: RpcFunction) -> RpcFunction:
        async def call(request: Any, context: Context) -> Any:
            peer = peer_of(context)
            with _audited(method, peer, request, context):
                await self._authorize(method, peer)
                if not is_stream:
                    return await behaviour(request, context)
                with self._tracked(peer):
                    return await behaviour(request, context)

        return call

    def _generator(self, method: str, has_request_stream: bool, behaviour: RpcFunction) -> RpcFunction:
        # This writes the responses itself. A cancellation that arrived at a `yield` would be raised inside gRPC, which
        # would then send no status, and the caller would wait for ever.
        async def call(request: Any, context: Context) -> None:
            peer = peer_of(context)
            with _audited(method, peer, request, context):
                await self._authorize(method, peer)
                with self._tracked(peer) as stream:
                    request = stream.filter(request) if has_request_stream else request
                    async with aclosing(behaviour(request, context)) as responses:
                        write: Callable[[Any], Awaitable[None]] = partial(_write_first, context)
                        async for response in responses:
                            await write(response)
                            write = context.write

        return call

    async def _authorize(self, method: str, peer: Peer | None) -> None:
        if (credentials := self._credentials) is None:
            return
        check(peer.identity if peer else None, credentials.identity.cluster, method)
        check_served(credentials.identity, method)
        assert peer is not None
        if self._is_outsider(peer) and not credentials.find_problem(peer):
            await self._wait_for_membership(peer, credentials)
        if problem := credentials.find_problem(peer):
            raise Forbidden(problem)

    async def _wait_for_membership(self, peer: Peer, credentials: Credentials) -> None:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + REGISTRATION_WAIT_S
        while True:
            is_current = await self._refresh_policy()
            if not self._is_outsider(peer) or (not is_current and credentials.policy.may_have_joined(peer)):
                return
            if not is_current or loop.time() >= deadline_s:
                advice = "join with a new token" if peer.enrolled_key else "start it so that it registers"
                raise Forbidden(f"{peer.name} is not a member of the cluster, or was removed; {advice}")

    def _is_outsider(self, peer: Peer) -> bool:
        assert self._credentials is not None
        own = self._credentials.identity
        is_self = peer.identity == own and peer.issued_ms == self._credentials.loaded.leaf.issued_ms
        return not is_self and self._credentials.policy.is_outsider(peer, own.role)

    @contextmanager
    def _tracked(self, peer: Peer | None) -> Iterator[_Stream]:
        task = asyncio.current_task()
        assert task is not None
        self._streams.add(stream := _Stream(peer, task, time.monotonic()))
        try:
            yield stream
        except asyncio.CancelledError:
            if stream.is_ended and not task.uncancel():
                stream.require_open()
            raise
        finally:
            self._streams.discard(stream)


async def _write_first(context: Context, response: object) -> None:
    """Finish the write even if cancelled. Otherwise gRPC sends the headers again with the status, and that fails."""
    writing = asyncio.ensure_future(context.write(response))
    try:
        await shield(writing)
    except asyncio.CancelledError:
        await asyncio.gather(writing, return_exceptions=True)
        raise


@contextmanager
def _audited(method: str, peer: Peer | None, request: object, context: Context) -> Iterator[None]:
    outcome, reason = "ok", ""
    try:
        yield
    except (Forbidden, Unauthenticated) as error:
        outcome, reason = "denied", str(error)
        raise
    except BaseException as error:
        outcome = type(error).__name__  # The message may quote a secret from the request.
        raise
    finally:
        if reason or is_audited(method):
            details = reason or " ".join(audit.summarize(request))
            caller = peer.name if peer else "anonymous"
            audit_call(context, caller=caller, action=method.rpartition(".")[2], details=details, outcome=outcome)


def audit_call(context: Context, *, caller: str, action: str, details: str, outcome: str = "ok") -> None:
    """Add a call to the audit log, with its address and the token that it is attributed to."""
    token_name = dict(context.invocation_metadata() or ()).get(attribution.TOKEN_METADATA, "")
    if token_name:
        details = f"for_token={token_name[:64]!r} {details}"
    audit.record(caller, action, outcome, details, context.peer())


@contextmanager
def auditing_unknown_outcome(context: Context, *, caller: str, action: str, details: str) -> Iterator[None]:
    """Add a call to the audit log if it fails, and yet may have been applied."""
    try:
        yield
    except DefiniteError:
        raise
    except BaseException as error:
        audit_call(context, caller=caller, action=action, details=details, outcome=type(error).__name__)
        raise


def peer_of(context: Context) -> Peer | None:
    """Return the caller's certificate, or None on a plaintext port."""
    return next(map(parse_peer, context.auth_context().get("x509_pem_cert", ())), None)


def caller_of(context: Context) -> Identity | None:
    """Return the caller's identity, or None on a plaintext port or if its certificate has none."""
    return peer.identity if (peer := peer_of(context)) else None


def instance_of(context: Context) -> str:
    """Return the caller's id if it is a stateless instance, and "" for any other caller or on a plaintext port."""
    caller = caller_of(context)
    return caller.id if caller and caller.role is Role.INSTANCE else ""


def constraints_of_caller(context: Context) -> WorkerConstraints | None:
    """Return the constraints in the caller's certificate, which must not be modified, or None if it has none."""
    return peer.constraints if (peer := peer_of(context)) else None
