"""A fake master for worker tests: a real gRPC server whose responses the test controls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from grpc import aio

from coordinator.api.v1 import session_pb2, session_pb2_grpc
from tests.support.waiting import WAIT_S


class FakeSession:
    """One worker's session as the leader sees it."""

    def __init__(self, hello: session_pb2.Hello, context: Any) -> None:
        self.hello = hello
        self.grants = True
        """Set to False to simulate a leader that has gone silent."""
        self.answers_goodbye = True
        self.ended = asyncio.Event()
        self._context = context
        self._messages: asyncio.Queue[session_pb2.OpenRequest] = asyncio.Queue()
        self._finish = asyncio.Event()
        self._writing = asyncio.Lock()

    async def say(self, **message: Any) -> None:
        """Send one message to the worker."""
        # A stream allows one write at a time, and both the test and the lease grants write to it.
        async with self._writing:
            await self._context.write(session_pb2.OpenResponse(**message))

    async def next(self, kind: str) -> Any:
        """Return the worker's next message of this kind, discarding any others before it."""
        async with asyncio.timeout(WAIT_S):
            while True:
                message = await self._messages.get()
                if message.WhichOneof("message") == kind:
                    return getattr(message, kind)

    def finish(self) -> None:
        """End the stream from the leader's side."""
        self._finish.set()

    async def run(self, requests: AsyncIterator[session_pb2.OpenRequest]) -> None:
        """Read messages until the worker or the test ends the stream."""
        reader = asyncio.create_task(self._read(requests))
        finish = asyncio.create_task(self._finish.wait())
        try:
            await asyncio.wait({reader, finish}, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                # Raise errors in the fake itself, so that they do not look like a leader disconnecting.
                reader.result()
        finally:
            self.ended.set()
            for task in (reader, finish):
                task.cancel()
            await asyncio.gather(reader, finish, return_exceptions=True)

    async def _read(self, requests: AsyncIterator[session_pb2.OpenRequest]) -> None:
        async for request in requests:
            if request.WhichOneof("message") == "heartbeat" and self.grants:
                await self.say(lease_grant=session_pb2.LeaseGrant(heartbeat_sequence=request.heartbeat.sequence))
            self._messages.put_nowait(request)
            if request.WhichOneof("message") == "launch_reports":
                for report in request.launch_reports.reports:
                    self._messages.put_nowait(session_pb2.OpenRequest(launch_report=report))
                await self.say(launch_reports_read=True)
            if request.WhichOneof("message") == "goodbye" and self.answers_goodbye:
                await self.say(farewell=session_pb2.Farewell(reason="bye"))
                self.finish()


class FakeMaster(session_pb2_grpc.SessionServiceServicer):
    """A fake master on a free port. It acts as the leader unless `redirect_to` is set."""

    def __init__(self, master_id: str = "m1") -> None:
        self.master_id = master_id
        self.address = ""
        self.redirect_to: str | None = None
        """The leader's host:port, "" if there is no leader, or None if this master leads."""
        self.refusal = ""
        """If set, every Hello is answered with a final Farewell that gives this reason."""
        self.cluster_id = "c-1"
        self.lease_s = 10.0
        self.heartbeat_s = 0.1
        self._sessions: asyncio.Queue[FakeSession] = asyncio.Queue()
        self._server: aio.Server | None = None

    async def start(self, address: str = "127.0.0.1:0") -> str:
        """Start listening and return the address."""
        server = aio.server(options=(("grpc.so_reuseport", 0),))
        session_pb2_grpc.add_SessionServiceServicer_to_server(self, server)
        port = server.add_insecure_port(address)
        await server.start()
        self._server = server
        self.address = f"127.0.0.1:{port}"
        return self.address

    async def stop(self) -> None:
        """Abort all streams, as if the process were killed."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)

    async def session(self) -> FakeSession:
        """Wait for the next session that has been sent its Welcome."""
        async with asyncio.timeout(WAIT_S):
            return await self._sessions.get()

    async def Open(  # type: ignore[override]  # A coroutine that writes, which the generated types do not know.
        self,
        request_iterator: AsyncIterator[session_pb2.OpenRequest],
        context: aio.ServicerContext[session_pb2.OpenRequest, session_pb2.OpenResponse],
    ) -> None:
        if self.redirect_to is not None:
            redirect = session_pb2.Redirect(leader_address=self.redirect_to, reason=f"{self.master_id} follows")
            await context.write(session_pb2.OpenResponse(redirect=redirect))
            return
        hello = (await anext(request_iterator)).hello
        session = FakeSession(hello, context)
        if self.refusal:
            await session.say(farewell=session_pb2.Farewell(reason=self.refusal, final=True))
            return
        await session.say(
            welcome=session_pb2.Welcome(
                leader_id=self.master_id,
                term=1,
                heartbeat_s=self.heartbeat_s,
                session_lease_s=self.lease_s,
                cluster_id=self.cluster_id,
            )
        )
        self._sessions.put_nowait(session)
        await session.run(request_iterator)
