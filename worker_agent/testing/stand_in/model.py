"""The stand-in model's public class, which runs the server in a thread."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Self

from coordinator.apps.dev.stand_in import stand_in_environment
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_extra
from worker_agent.testing.stand_in.answer import unscripted
from worker_agent.testing.stand_in.request import ModelRequest
from worker_agent.testing.stand_in.script import HttpError, ModelReply, ScriptEntry, resolve

if TYPE_CHECKING:
    from worker_agent.testing.stand_in.server import Server


class StandInModel:
    """A local model provider that follows a script, and refuses the requests that real providers refuse.

    It serves OpenAI's Responses, Chat Completions, Completions and embeddings, Anthropic's Messages, Gemini's
    generateContent and Bedrock's Converse, to any client. The model's name in a request decides which rules apply. It
    has a context window and a prompt cache, and cuts a reply at the request's token limit. A token is four characters.

    Pass it to `AppTester`, or run it with `with` and point clients at its `environment`. It has its own thread, so
    blocking and async tests can both use it. For `clusterctl serve`, which has no `--stand-in`, keep a `with` block
    running and pass on its `environment`. The stand-in does not check that a model exists.

    Args:
        script: One entry for each request, in order: a text, a `ToolCall`, a `ModelReply`, an `HttpError`, or a
            function that takes the `ModelRequest` and returns one of those. A refused request uses no entry.
        default: The entry for requests after the end of the script. By default, the reply says that it comes from a
            stand-in, or is a valid instance if the request demands a schema or a tool call.
        context_tokens: The longest prompt.
        api_key: The only key that it accepts. By default it accepts any, but not none.
        word_delay_s: The time before each word of a stream, in seconds.

    Examples:
        ```python
        model = StandInModel([ToolCall("weather", {"city": "Oslo"}), "It is raining."])
        async with AppTester(app, model=model) as tester:
            assert await tester.run(chat, {"message": "Do I need a coat?"}, user="ann") == "It is raining."
        assert model.requests[0].prompt == "Do I need a coat?"
        ```
    """

    def __init__(
        self,
        script: Iterable[ScriptEntry] = (),
        *,
        default: ScriptEntry = unscripted,
        context_tokens: int = 200_000,
        api_key: str = "",
        word_delay_s: float = 0.0,
    ) -> None:
        if isinstance(script, str):
            raise InvalidRequest(f"a script is a list of replies; pass [{script!r}]")
        # Importing aiohttp takes a moment, which tests without a model should not pay.
        with requires_extra("worker", "StandInModel"):
            from worker_agent.testing.stand_in.server import Server

        self.script: deque[ScriptEntry] = deque(script)
        """The entries that are left. A test may add more."""
        self.requests: list[ModelRequest] = []
        """The requests that it has accepted, in order."""
        self._default = default
        self._api_key = api_key
        self._server = Server(
            self._next_reply, context_tokens=context_tokens, api_key=api_key, word_delay_s=word_delay_s
        )
        self._thread: ServerThread | None = None
        self._entered = 0

    @property
    def refusals(self) -> list[str]:
        """The error messages of the requests that it has refused, in order."""
        return self._server.refusals

    @property
    def url(self) -> str:
        """Its address while it runs, such as "http://127.0.0.1:40123". OpenAI's clients need "/v1" after it."""
        if self._thread is None:
            raise InvalidRequest("the stand-in model is not running; use it in a `with` block, or pass it to AppTester")
        return self._thread.url

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point the providers' clients at it, with their keys."""
        return stand_in_environment(self.url, self._api_key)

    def __enter__(self) -> Self:
        # Blocks may nest, so that testers can share a model that a fixture runs.
        if self._thread is None:
            self._thread = ServerThread(self._server)
        self._entered += 1
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._entered -= 1
        if self._entered == 0 and self._thread is not None:
            self._thread.stop()
            self._thread = None

    def _next_reply(self, request: ModelRequest) -> ModelReply | HttpError:
        self.requests.append(request)
        return resolve(self.script.popleft() if self.script else self._default, request)


class ServerThread:
    """Runs a server on a free loopback port until it is stopped."""

    def __init__(self, server: Server) -> None:
        # Connections queue at the listener until the thread accepts them.
        listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, args=(server, listener), name="stand-in model", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the open requests, and wait for the thread."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()

    def _run(self, server: Server, listener: socket.socket) -> None:
        async def serve() -> None:
            async with server.listening(listener):
                await self._stopping.wait()

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(serve())
