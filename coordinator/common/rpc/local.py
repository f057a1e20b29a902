"""Call a process's own gRPC services without gRPC, which costs about a millisecond of CPU time per call.

`LocalChannel` stands in for a channel under the generated stubs. Its calls pass through the server's authorization
interceptor with the process's own certificate. Messages are copied, because either side may modify what it holds.
There is no flow control, so use it only for methods whose callers bound what they send and read promptly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from copy import copy
from typing import Any, NamedTuple, cast

import grpc
from grpc import aio

from coordinator.common.model.errors import CoordinatorError, OutcomeUnknown, TimedOut
from coordinator.common.runtime.grpc.errors import log_internal_error

Metadata = Sequence[tuple[str, str]]


class _Details(NamedTuple):
    method: str
    invocation_metadata: Metadata = ()


class LocalServer:
    """The methods of a server that its own process may call directly.

    Args:
        certificate: Returns the process's current certificate as PEM, or b"" without TLS.
    """

    def __init__(self, certificate: Callable[[], bytes]) -> None:
        self.certificate = certificate
        self.functions: dict[str, Any] = {}
        """By full method name."""
        self.calls: set[asyncio.Task[None]] = set()
        self.is_stopped = False

    async def add(
        self, methods: Collection[str], services: Sequence[grpc.GenericRpcHandler], interceptor: aio.ServerInterceptor
    ) -> None:
        """Serve the methods with these full names."""

        async def find(details: Any) -> Any:
            return next(filter(None, (each.service(details) for each in services)))

        for method in methods:
            handler: Any = await interceptor.intercept_service(find, cast(Any, _Details(method)))
            self.functions[method] = handler.unary_unary or handler.unary_stream or handler.stream_stream

    async def stop(self) -> None:
        """End the calls in progress, and fail later ones."""
        self.is_stopped = True
        for call in self.calls:
            call.cancel()
        await asyncio.gather(*self.calls, return_exceptions=True)


class LocalChannel:
    """A channel that calls the methods of `server` directly, and sends all others through `remote`."""

    def __init__(self, server: LocalServer, remote: aio.Channel) -> None:
        self._server = server
        self._remote = remote

    def __getattr__(self, kind: str) -> Any:
        """Return the factory for one kind of method, such as `unary_stream`."""

        def factory(method: str, **options: Any) -> Any:
            if method not in self._server.functions:
                return getattr(self._remote, kind)(method, **options)
            return lambda request=None, **call_options: _Call(self._server, method, request, **call_options)

        return factory


class _Call:
    """The client's side of a call: await it, iterate over it, or write to it. It raises CoordinatorError."""

    def __init__(
        self, server: LocalServer, method: str, request: Any, timeout: float | None = None, metadata: Metadata = ()
    ) -> None:
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        """Ends with None or an error."""
        deadline_s = timeout and asyncio.get_running_loop().time() + timeout
        context = _Context(server.certificate(), metadata, self._responses, deadline_s)
        request = self._read_requests() if request is None else copy(request)
        self._task = asyncio.create_task(_serve(server.functions[method], request, context, timeout), name=method)
        self._task.add_done_callback(self._end)
        self._task.add_done_callback(server.calls.discard)
        server.calls.add(self._task)
        if server.is_stopped:
            self.cancel()

    async def _read_requests(self) -> AsyncIterator[Any]:
        while True:
            yield await self._requests.get()

    def _end(self, task: asyncio.Task[None]) -> None:
        error = OutcomeUnknown("the call was cancelled before the answer") if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, CoordinatorError):
            error = log_internal_error(error, task.get_name())
        self._responses.put_nowait(error and copy(error))

    def cancel(self) -> None:
        self._task.cancel()

    async def write(self, request: Any) -> None:
        self._requests.put_nowait(copy(request))

    def __aiter__(self) -> _Call:
        return self

    async def __anext__(self) -> Any:
        try:
            response = await self._responses.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if response is None:
            raise StopAsyncIteration
        if isinstance(response, CoordinatorError):
            raise response
        return response

    def __await__(self) -> Any:
        return self.__anext__().__await__()


class _Context(NamedTuple):
    """The part of `ServicerContext` that interceptors and the local methods use."""

    certificate: bytes
    metadata: Metadata
    responses: asyncio.Queue[Any]
    deadline_s: float | None

    def time_remaining(self) -> float | None:
        return self.deadline_s and self.deadline_s - asyncio.get_running_loop().time()

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"x509_pem_cert": [self.certificate]} if self.certificate else {}

    def invocation_metadata(self) -> Metadata:
        return self.metadata

    def peer(self) -> str:
        return "local"

    async def write(self, response: Any) -> None:
        self.responses.put_nowait(copy(response))


async def _serve(function: Any, request: Any, context: _Context, timeout_s: float | None) -> None:
    try:
        async with asyncio.timeout(timeout_s) as limit:
            # The authorization interceptor turns every method into a coroutine that returns or writes its responses.
            if (response := await function(request, context)) is not None:
                await context.write(response)
    except TimeoutError:
        if not limit.expired():
            raise
        raise TimedOut("this worker did not answer its own call within the deadline") from None
