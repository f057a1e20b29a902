"""Real gRPC servers with scripted responses, for testing the client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
from grpc import aio

from coordinator.api.v1 import cluster_pb2
from coordinator.common.rpc.channels import server_options
from coordinator.common.runtime.grpc.errors import ErrorInterceptor

Answer = Any
Script = Callable[[Any], Answer]
"""Maps a request to a response, a list of responses for a stream, an exception to raise, or None to hang."""


class ScriptedMaster(grpc.GenericRpcHandler):
    """A master that records requests and responds from a script."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.requests: list[Any] = []
        self.address = ""
        self.unimplemented: set[str] = set()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method = str(handler_call_details.method).rpartition("/")[2]
        request_type = getattr(cluster_pb2, f"{method}Request", None)
        if request_type is None or method in self.unimplemented:
            return None
        if method in ("StreamEvents", "WatchShards"):
            return grpc.unary_stream_rpc_method_handler(
                self._stream,
                request_deserializer=request_type.FromString,
                response_serializer=lambda message: message.SerializeToString(),
            )
        return grpc.unary_unary_rpc_method_handler(
            self._single,
            request_deserializer=request_type.FromString,
            response_serializer=lambda message: message.SerializeToString(),
        )

    async def _single(self, request: Any, context: Any) -> Any:
        if isinstance(request, cluster_pb2.GetMasterRequest):
            return cluster_pb2.GetMasterResponse()
        self.requests.append(request)
        answer = self.script(request)
        if answer is None:
            await asyncio.Event().wait()
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def _stream(self, request: Any, context: Any) -> AsyncIterator[Any]:
        self.requests.append(request)
        for answer in self.script(request):
            if answer is None:
                await asyncio.Event().wait()
            if isinstance(answer, Exception):
                raise answer
            yield answer


@asynccontextmanager
async def masters(*scripts: Script) -> AsyncIterator[list[ScriptedMaster]]:
    """Run one server per script."""
    running: list[tuple[ScriptedMaster, aio.Server]] = []
    try:
        for script in scripts:
            master = ScriptedMaster(script)
            server = aio.server(interceptors=(ErrorInterceptor(),), options=server_options())
            server.add_generic_rpc_handlers((master,))
            master.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            running.append((master, server))
        yield [master for master, _ in running]
    finally:
        for _, server in running:
            await server.stop(None)


def always(answer: Answer) -> Script:
    """Build a script that always gives the same response."""
    return lambda request: answer


def in_turn(*answers: Answer) -> Script:
    """Build a script that gives the responses in order and then repeats the last."""
    left = list(answers)
    return lambda request: left.pop(0) if len(left) > 1 else left[0]
