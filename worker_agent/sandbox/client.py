"""The handler's side of a sandbox: start programs through the launcher, and serve their pipes and their proxy."""

from __future__ import annotations

import asyncio
import itertools
import marshal
import os
import posixpath
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.shielding import shield
from worker_agent.sandbox.bubblewrap import PROXY_PORT, WORKSPACE
from worker_agent.sandbox.host import CONTROL_NAME
from worker_agent.sandbox.network import Network
from worker_agent.sandbox.proxy import Proxy

LINE_BYTES_MAX = 16 << 20
PIPE_BYTES_MAX = 1 << 20
"""The most that a pipe can hold, so one read empties it."""
OUTPUT_BYTES_PER_S = 32 << 20
"""Each pipe is read no faster, because other users' tasks share the event loop."""


class SandboxEnded(CoordinatorError):
    """The sandbox has ended while it was in use."""

    def __init__(self) -> None:
        super().__init__("the sandbox has ended, because its programs exceeded a limit or their task was stopped")


@dataclass
class Child:
    """A running program. Its output ends when it exits, even if a process that it has started writes more."""

    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader
    stderr: asyncio.StreamReader
    wait: Callable[[], Awaitable[int]]
    """Returns the exit status, or the negative number of a signal."""
    kill: Callable[[], None]
    """Kills its process group."""


class SandboxClient:
    """Call `connect`, and then `close` even if that has failed."""

    def __init__(self, network: Network) -> None:
        self.proxy = Proxy(network)
        self._loop = asyncio.get_running_loop()
        self._control: socket.socket | None = None
        self._numbers = itertools.count()
        self._unsent: deque[tuple[bytes, list[int]]] = deque()
        self._replies: dict[int, asyncio.Future[int]] = {}
        self._outputs: dict[int, list[_Output]] = {}
        self._open: set[_Output] = set()
        self._inputs: dict[int, asyncio.WriteTransport] = {}

    async def connect(self, workspace: str, start: Callable[[], Awaitable[dict[str, str]]]) -> None:
        """Call `start`, which has the worker start the sandbox and returns the programs' environment."""
        if not hasattr(os, "O_PATH"):
            await start()  # It explains that this needs Linux.
        with ExitStack() as stack:
            stack.callback(os.close, parent := os.open(os.path.dirname(workspace), os.O_PATH))
            listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            listener.bind(address := f"/proc/self/fd/{parent}/{CONTROL_NAME}")
            stack.callback(os.unlink, address)
            listener.listen()
            self._environment = await start()
            self._control = listener.accept()[0]  # The worker has connected.
        self._control.setblocking(False)
        self._loop.add_reader(self._control, self._receive)
        await self.proxy.start(await self.listen(PROXY_PORT))

    async def listen(self, port: int) -> socket.socket:
        """Return a socket that is bound to a loopback port of the sandbox. If that is taken, it gets another."""
        listener = socket.socket(fileno=await self._request(next(self._numbers), "socket"))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind(("127.0.0.1", port))
        except OSError:
            listener.bind(("127.0.0.1", 0))
        listener.listen()
        return listener

    async def open_connection(self, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to a loopback port of the sandbox. Raises OSError or SandboxEnded."""
        with ExitStack() as on_error:
            inner = on_error.enter_context(socket.socket(fileno=await self._request(next(self._numbers), "socket")))
            inner.setblocking(False)
            await self._loop.sock_connect(inner, ("127.0.0.1", port))
            on_error.pop_all()
        return await asyncio.open_connection(sock=inner)

    async def start(self, command: Sequence[str], environment: Mapping[str, str], directory: str) -> Child:
        """Start a program. Raises SandboxEnded, or InvalidRequest if the command is too long."""
        number, (theirs, ours), out, errors = next(self._numbers), os.pipe(), os.pipe(), os.pipe()
        outputs = self._outputs[number] = [_Output(pipe[0], self._open) for pipe in (out, errors)]
        with ExitStack() as on_error:
            pipes = [theirs, out[1], errors[1]]
            for pipe in pipes:
                on_error.callback(os.close, pipe)
            protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
            transport, _ = await self._loop.connect_write_pipe(lambda: protocol, open(ours, "wb", 0))  # noqa: ASYNC230
            self._inputs[number] = transport
            arguments = list(command), {**self._environment, **environment}, posixpath.join(WORKSPACE, directory)
            exited = self._request(number, "start", *arguments, pipes=pipes)
            on_error.pop_all()

        def kill() -> None:
            if not exited.done():
                self._send(marshal.dumps(("kill", number)), [])

        stdin = asyncio.StreamWriter(transport, protocol, None, self._loop)
        return Child(stdin, outputs[0].reader, outputs[1].reader, lambda: shield(exited), kill)

    async def close(self) -> None:
        """Disconnect, which makes the launcher exit."""
        self._disconnect()
        await self.proxy.close()

    def _request(self, number: int, kind: str, *arguments: Any, pipes: Sequence[int] = ()) -> asyncio.Future[int]:
        from worker_agent.sandbox.launcher import REQUEST_BYTES_MAX  # It needs Linux.

        if len(data := marshal.dumps((kind, number, *arguments))) > REQUEST_BYTES_MAX:
            raise InvalidRequest(f"the command and its environment have {len(data)} bytes; pass a file or `stdin`")
        if not self._control:
            raise SandboxEnded
        self._replies[number] = reply = self._loop.create_future()
        self._send(data, list(pipes))
        return reply

    def _send(self, data: bytes, pipes: list[int]) -> None:
        assert self._control
        self._unsent.append((data, pipes))
        self._loop.add_writer(self._control, self._flush)

    def _flush(self) -> None:
        assert self._control
        try:
            while self._unsent:
                socket.send_fds(self._control, [self._unsent[0][0]], self._unsent[0][1])
                for pipe in self._unsent.popleft()[1]:
                    os.close(pipe)
            self._loop.remove_writer(self._control)
        except BlockingIOError:  # The sandbox is frozen.
            return
        except OSError:
            self._disconnect()

    def _receive(self) -> None:
        assert self._control
        try:
            data, received, *_ = socket.recv_fds(self._control, 64, 1)
            number, value = map(int, data.split())
        except BlockingIOError:
            return
        except (OSError, ValueError):
            self._disconnect()
            return
        for descriptor in received:
            os.set_inheritable(value := descriptor, False)
        self._end(number)
        if not (reply := self._replies.pop(number)).cancelled():
            reply.set_result(value)
        elif received:
            os.close(value)

    def _end(self, number: int) -> None:
        for output in self._outputs.pop(number, ()):
            output.end()
        if (transport := self._inputs.pop(number, None)) and (
            transport.get_write_buffer_size() or not transport.is_closing()
        ):
            transport.abort()

    def _disconnect(self) -> None:
        if control := self._control:
            self._control = None
            self._loop.remove_reader(control)
            self._loop.remove_writer(control)
            control.close()
        while self._unsent:
            for pipe in self._unsent.pop()[1]:
                os.close(pipe)
        for number in list(self._outputs):
            self._end(number)
        for output in list(self._open):
            output.close()
        while self._replies:
            if not (reply := self._replies.popitem()[1]).done():
                reply.set_exception(SandboxEnded())
                reply.exception()  # Nobody need wait for a program that the end of the block kills.


class _Output(asyncio.ReadTransport):
    """Feeds a pipe to a stream. After `end` it discards the rest, so that a background process can go on writing."""

    def __init__(self, pipe: int, still_open: set[_Output]) -> None:
        super().__init__()
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._loop = asyncio.get_running_loop()
        self._still_open = still_open
        self._is_full = self._has_ended = False
        self._pause: asyncio.TimerHandle | None = None
        self.reader = asyncio.StreamReader(LINE_BYTES_MAX)
        self.reader.set_transport(self)
        still_open.add(self)
        self._update()

    def pause_reading(self) -> None:
        self._is_full = True
        self._update()

    def resume_reading(self) -> None:
        self._is_full = False
        self._update()

    def end(self) -> None:
        """Take what the pipe holds now, and end the stream."""
        if self in self._still_open:
            self._read()
        self._has_ended = True
        self.reader.feed_eof()
        self._update()

    def close(self) -> None:
        self._still_open.remove(self)
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)
        self.reader.feed_eof()

    def _read(self) -> None:
        with suppress(BlockingIOError):
            if not (data := os.read(self._pipe, PIPE_BYTES_MAX)):
                self.close()
                return
            if not self._has_ended:
                self.reader.feed_data(data)
            # The shortest pause also limits the cost of many small writes.
            self._pause = self._loop.call_later(max(0.001, len(data) / OUTPUT_BYTES_PER_S), self._resume)
            self._update()

    def _resume(self) -> None:
        self._pause = None
        self._update()

    def _update(self) -> None:
        if self not in self._still_open:
            return
        if self._pause or (self._is_full and not self._has_ended):
            self._loop.remove_reader(self._pipe)
        else:
            self._loop.add_reader(self._pipe, self._read)
