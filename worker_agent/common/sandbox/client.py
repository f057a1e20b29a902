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
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, NamedTuple

from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.processes import give_to_loop
from coordinator.common.runtime.shielding import shield
from worker_agent.common.sandbox.bubblewrap import PROXY_PORT, WORKSPACE
from worker_agent.common.sandbox.host import CONTROL_NAME
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.output import OutputPipe
from worker_agent.common.sandbox.proxy import Proxy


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


class _Message(NamedTuple):
    data: bytes
    pipes: list[int]
    """File descriptors of the program's stdin, stdout and stderr. This process closes them once they are sent."""


class SandboxClient:
    """A handler's connection to a sandbox, through which it starts programs and opens sockets there.

    Call `connect`, and then `close` even if connecting has failed.
    """

    def __init__(self, network: Network) -> None:
        self.proxy = Proxy(network)
        self._loop = asyncio.get_running_loop()
        self._control: socket.socket | None = None
        self._numbers = itertools.count()
        self._unsent: deque[_Message] = deque()
        self._replies: dict[int, asyncio.Future[int]] = {}
        self._outputs: dict[int, list[OutputPipe]] = {}
        self._open: set[OutputPipe] = set()
        """All open output pipes, including those of exited programs that a background process still holds."""
        self._inputs: dict[int, asyncio.WriteTransport] = {}

    async def connect(self, workspace: str, start: Callable[[], Awaitable[dict[str, str]]]) -> None:
        """Start the sandbox, accept its control connection and start its network proxy.

        `start` must ask the worker to start the sandbox, and return the programs' environment variables.
        """
        if not hasattr(os, "O_PATH"):
            await start()  # It explains that this needs Linux.
        with ExitStack() as stack:
            parent = os.open(os.path.dirname(workspace), os.O_PATH)
            stack.callback(os.close, parent)
            listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            address = f"/proc/self/fd/{parent}/{CONTROL_NAME}"  # The path of a socket can have only 107 bytes.
            listener.bind(address)
            stack.callback(os.unlink, address)
            listener.listen()
            self._environment = await start()
            self._control, _ = listener.accept()  # The worker has connected, so this does not block.
        self._control.setblocking(False)
        self._loop.add_reader(self._control, self._receive)
        await self.proxy.start(await self.listen(PROXY_PORT))

    async def listen(self, port: int) -> socket.socket:
        """Return a socket that is bound to a loopback port of the sandbox. If that is taken, it gets another."""
        listener = await self._new_socket()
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
            inner = on_error.enter_context(await self._new_socket())
            inner.setblocking(False)
            await self._loop.sock_connect(inner, ("127.0.0.1", port))
            on_error.pop_all()
        return await asyncio.open_connection(sock=inner)

    async def start(self, command: Sequence[str], environment: Mapping[str, str], directory: str) -> Child:
        """Start a program. Raises SandboxEnded, or InvalidRequest if the command is too long."""
        number = next(self._numbers)
        stdin_read, stdin_write = os.pipe()
        stdout_read, stdout_write = os.pipe()
        stderr_read, stderr_write = os.pipe()
        stdout = OutputPipe(stdout_read, self._open)
        stderr = OutputPipe(stderr_read, self._open)
        self._outputs[number] = [stdout, stderr]
        with ExitStack() as on_error:
            pipes = [stdin_read, stdout_write, stderr_write]
            for pipe in pipes:
                on_error.callback(os.close, pipe)
            protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
            stdin_file = open(stdin_write, "wb", buffering=0)  # noqa: ASYNC230
            transport, _ = await self._loop.connect_write_pipe(lambda: protocol, give_to_loop(stdin_file))
            self._inputs[number] = transport
            variables = {**self._environment, **environment}
            working_directory = posixpath.join(WORKSPACE, directory)
            exited = self._request(number, "start", list(command), variables, working_directory, pipes=pipes)
            on_error.pop_all()

        def kill() -> None:
            if not exited.done():
                self._send(marshal.dumps(("kill", number)), [])

        stdin = asyncio.StreamWriter(transport, protocol, None, self._loop)
        return Child(stdin, stdout.reader, stderr.reader, wait=lambda: shield(exited), kill=kill)

    async def close(self) -> None:
        """Disconnect, which makes the launcher exit."""
        self._disconnect()
        await self.proxy.close()

    async def _new_socket(self) -> socket.socket:
        """Return a TCP socket of the sandbox's network."""
        descriptor = await self._request(next(self._numbers), "socket")
        return socket.socket(fileno=descriptor)

    def _request(self, number: int, kind: str, *arguments: Any, pipes: Sequence[int] = ()) -> asyncio.Future[int]:
        from worker_agent.common.sandbox.launcher import REQUEST_BYTES_MAX  # It needs Linux.

        data = marshal.dumps((kind, number, *arguments))
        if len(data) > REQUEST_BYTES_MAX:
            raise InvalidRequest(f"the command and its environment have {len(data)} bytes; pass a file or `stdin`")
        if not self._control:
            raise SandboxEnded
        reply: asyncio.Future[int] = self._loop.create_future()
        self._replies[number] = reply
        self._send(data, list(pipes))
        return reply

    def _send(self, data: bytes, pipes: list[int]) -> None:
        assert self._control
        self._unsent.append(_Message(data, pipes))
        self._loop.add_writer(self._control, self._flush)

    def _flush(self) -> None:
        assert self._control
        try:
            while self._unsent:
                message = self._unsent[0]  # It stays in the queue if sending fails.
                socket.send_fds(self._control, [message.data], message.pipes)
                self._unsent.popleft()
                for pipe in message.pipes:
                    os.close(pipe)
            self._loop.remove_writer(self._control)
        except BlockingIOError:  # The sandbox is frozen.
            return
        except OSError:
            self._disconnect()

    def _receive(self) -> None:
        assert self._control
        try:
            data, received, *_ = socket.recv_fds(self._control, bufsize=64, maxfds=1)
            number, value = map(int, data.split())
        except BlockingIOError:
            return
        except OSError, ValueError:
            self._disconnect()
            return
        for descriptor in received:  # The answer is a socket, not an exit status.
            os.set_inheritable(descriptor, False)
            value = descriptor
        self._end_streams(number)
        reply = self._replies.pop(number)
        if not reply.cancelled():
            reply.set_result(value)
        elif received:
            os.close(value)

    def _end_streams(self, number: int) -> None:
        for output in self._outputs.pop(number, ()):
            output.end()
        transport = self._inputs.pop(number, None)
        # A transport that is closing would still wait to write its buffer, which nobody will read.
        if transport and (transport.get_write_buffer_size() or not transport.is_closing()):
            transport.abort()

    def _disconnect(self) -> None:
        control = self._control
        if control:
            self._control = None
            self._loop.remove_reader(control)
            self._loop.remove_writer(control)
            control.close()
        while self._unsent:
            for pipe in self._unsent.pop().pipes:
                os.close(pipe)
        for number in list(self._outputs):
            self._end_streams(number)
        for output in list(self._open):
            output.close()
        while self._replies:
            _, reply = self._replies.popitem()
            if not reply.done():
                reply.set_exception(SandboxEnded())
                reply.exception()  # Nobody need wait for a program that the end of the block kills.
