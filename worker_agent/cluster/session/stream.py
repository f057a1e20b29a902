"""The gRPC transport of a session.

Each stream has its own channel and connection. A shared connection would bring gRPC's reconnect backoff with it, and
backoff is the state machine's decision. HTTP/2 keepalive is off: heartbeats already detect a dead peer, and extra pings
could exceed the server's limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc
from coordinator.common.rpc.channels import FIXED_WINDOW, is_connected
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.common.tls.diagnosis import tls_problem
from worker_agent.cluster.session.outbox import Outbox

MESSAGE_BYTES_MAX = 64 << 20
"""Maximum size of a session message. An assignment of 65,536 shards is about 8 MiB; gRPC's default limit is 4 MiB."""
CHANNEL_OPTIONS = (
    *FIXED_WINDOW,
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)


class MasterStream:
    """A stream to one master. Calls `on_ended` once when it ends, unless `close` ended it."""

    def __init__(
        self,
        address: str,
        credentials: Credentials | None,
        *,
        on_opened: Callable[[], None],
        on_response: Callable[[session_pb2.OpenResponse], None],
        on_ended: Callable[[str, str], None],
    ) -> None:
        self._address = address
        self._credentials = credentials
        self._on_opened = on_opened
        self._on_response = on_response
        self._on_ended = on_ended
        self._outbox = Outbox()
        self._has_outgoing = asyncio.Event()
        self._task: asyncio.Task[None] | None = asyncio.create_task(self._run(), name=f"session stream to {address}")

    def send(self, request: session_pb2.OpenRequest) -> None:
        """Queue a message. A stalled stream cannot grow the queue for long: unanswered heartbeats close it."""
        self._outbox.put(request)
        self._has_outgoing.set()

    async def close(self) -> None:
        """Close the stream and its connection without calling `on_ended`."""
        # gRPC keeps the connection open until the call object is freed. The cancelled task's traceback refers to the
        # call and to this object, so keeping the task would form a cycle that lasts until the next garbage collection.
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self) -> None:
        channel = open_channel(self._address, CHANNEL_OPTIONS, self._credentials)
        try:
            code, reason = await self._exchange(channel)
        except aio.AioRpcError as error:
            code, reason = error.code().name, error.details() or ""
        finally:
            await channel.close()
        self._on_ended(code, reason)

    async def _exchange(self, channel: aio.Channel) -> tuple[str, str]:
        """Connect and exchange messages until the stream ends. Return the gRPC status name and details."""
        if not await is_connected(channel):
            problem = await in_thread(tls_problem, self._address, self._credentials)
            return "UNAVAILABLE", f"no connection to {self._address}{f': {problem}' if problem else ''}"
        self._on_opened()
        call = session_pb2_grpc.SessionServiceStub(channel).Open()
        writer = asyncio.create_task(self._write(call))
        try:
            async for response in call:
                if response.launch_reports_read:
                    self._outbox.on_batch_read()
                    self._has_outgoing.set()
                else:
                    self._on_response(response)
            code = await call.code()
            return code.name, await call.details() or ""
        finally:
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)
            call.cancel()

    async def _write(self, call: aio.StreamStreamCall[session_pb2.OpenRequest, session_pb2.OpenResponse]) -> None:
        # A write error ends the call, and the reader reports it.
        while True:
            await self._has_outgoing.wait()
            while (request := self._outbox.take()) is not None:
                await call.write(request)
            self._has_outgoing.clear()
