"""The ways into and out of a resident program: its port, its log, and the gate before its proxies."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING, Any, cast

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.common.protocol.requests import ConfirmLease, Runtime
from worker_agent.common.sandbox.client import Child, SandboxClient
from worker_agent.runtime.llm.outages import TO_RESIDENT
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.workspace.programs import Programs

if TYPE_CHECKING:
    from httpx import AsyncClient

RESPONSE_BYTES_MAX = 64 << 20
"""The handler process is shared, and most callers read a whole response into memory."""
LOG_BYTES_PER_S = 64 << 10
TAIL_BYTES = 500
CHUNK_BYTES = 1 << 16

_log = logging.getLogger("task")


class LeaseGate:
    """Returns once this instance is certain to hold the lease. Raises ConnectionError if it has lost it.

    It keeps its own deadline, because this process goes on running when only its worker is frozen.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._until_s = 0.0

    async def __call__(self) -> None:
        while (asked_s := time.monotonic()) >= self._until_s:
            try:
                self._until_s = asked_s + await self._runtime.call(ConfirmLease())
            except CoordinatorError as error:
                raise ConnectionError(str(error)) from None


@asynccontextmanager
async def http_client(programs: Programs, port: int) -> AsyncIterator[AsyncClient]:
    """Yield a client for a port of a sandbox. It connects to a Unix socket, from which this process relays."""
    import httpx

    class Client(httpx.AsyncClient):
        async def send(self, request: httpx.Request, **kwargs: Any) -> httpx.Response:
            request.extensions[TO_RESIDENT] = True
            with already_metered():  # The program may speak OpenAI's protocol, and its own calls are what costs.
                return await super().send(request, **kwargs)

    async def keep_encoded(response: httpx.Response) -> None:
        response.headers.pop("Content-Encoding", None)  # Decompression would get around RESPONSE_BYTES_MAX.

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, CoordinatorError, asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            other = re.search(rb"\r\nHost: 127\.0\.0\.1:(\d+)\r\n", head)  # A program can listen on several ports.
            sandbox = cast(SandboxClient, await programs.client())
            inner_reader, inner_writer = await sandbox.open_connection(int(other[1]) if other else port)
            inner_writer.write(head)
            await asyncio.gather(_copy(reader, inner_writer), _copy(inner_reader, writer, RESPONSE_BYTES_MAX))

    async with AsyncExitStack() as stack:
        stack.push_async_callback((relays := BackgroundTasks()).close)
        stack.callback(os.close, parent := os.open(os.path.dirname(programs.path), os.O_RDONLY))
        path = f"/proc/self/fd/{parent}/port"  # The path of a socket can have only 107 bytes.
        server = await asyncio.start_unix_server(lambda *ends: relays.add(asyncio.create_task(relay(*ends))), path)
        stack.callback(server.close)
        # Connections are local and cheap, and a program could close an idle one just as a turn uses it.
        limits = httpx.Limits(max_keepalive_connections=0)
        transport = httpx.AsyncHTTPTransport(uds=path, limits=limits, verify=False)  # Loading certificates is slow.
        client = Client(base_url=f"http://127.0.0.1:{port}", transport=transport, timeout=None, trust_env=False)
        client.headers["Accept-Encoding"] = "identity"
        client.event_hooks["response"].append(keep_encoded)
        yield await stack.enter_async_context(client)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, bytes_max: float = float("inf")) -> None:
    with closing(writer), suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and (bytes_max := bytes_max - len(data)) >= 0:
            writer.write(data)
            await writer.drain()


class ProgramLog:
    """Copies a program's output to its task's log. Beyond a rate it drops lines, so that the program never blocks."""

    def __init__(self, child: Child, tasks: BackgroundTasks) -> None:
        self._tail = b""
        self._second = self._logged_bytes = 0
        self._readers = [tasks.spawn(self._copy(stream)) for stream in (child.stdout, child.stderr)]

    async def tail(self) -> str:
        """Return the end of the output, as the end of an error message."""
        await asyncio.wait(self._readers, timeout=0.1)
        return f"; its last output: {self._tail.decode(errors='replace').strip()}" if self._tail else ""

    async def _copy(self, stream: asyncio.StreamReader) -> None:
        rest = b""
        while data := await stream.read(CHUNK_BYTES):
            self._tail = (self._tail + data)[-TAIL_BYTES:]
            lines, _, rest = (rest[-CHUNK_BYTES:] + data).rpartition(b"\n")
            self._write(lines)
        self._write(rest)

    def _write(self, lines: bytes) -> None:
        if (second := int(time.monotonic())) != self._second:
            self._second, self._logged_bytes = second, 0
        if lines and self._logged_bytes < LOG_BYTES_PER_S:
            self._logged_bytes += len(lines)
            _log.info("%s", lines.decode(errors="replace"))
