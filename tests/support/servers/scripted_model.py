"""The stand-in model, with its script in the prompt, so that many tasks can share it and be retried.

    prompt = script("job", [call("work", place="job/1")], [call("work", place="job/2")], "all done")

The model answers this prompt with one tool call, then another, then the text. It answers any other prompt with
"N: PROMPT", where N counts the user messages of the request.

The server counts visits to *places*. The model's replies above visit "job/model/0" to "job/model/2", and a tool calls
`visit`. `hold` stops the next visitor of a place, so that a test can kill it there. A streamed reply stops half-way.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from uuid import uuid4

from aiohttp import web

from tests.support.waiting import wait_until
from worker_agent.testing import Hold, HttpError, ModelReply, ModelRequest, ToolCall
from worker_agent.testing.stand_in.answer import Answer
from worker_agent.testing.stand_in.apis.base import Api
from worker_agent.testing.stand_in.model import ServerThread
from worker_agent.testing.stand_in.script import Fault
from worker_agent.testing.stand_in.server import Server

INPUT_TOKENS = 30
OUTPUT_TOKENS = 12
TOKENS = INPUT_TOKENS + OUTPUT_TOKENS

_ENDINGS: dict[str, Fault] = {"[length]": "token_limit", "[content_filter]": "content_filter"}
"""A text that ends in one of these is sent whole, but with that finish reason."""

Json = dict[str, Any]
Reply = str | list[Json]


def call(tool: str, /, **arguments: Any) -> Json:
    """Describe a tool call for `script`."""
    return {"name": tool, "arguments": json.dumps(arguments)}


def say(text: str, *, is_reasoning: bool = False) -> Json:
    """Describe text or reasoning, to list with tool calls."""
    return {"reasoning" if is_reasoning else "text": text}


def script(name: str, *replies: Reply) -> str:
    """Return a prompt that gets these replies in turn. Each is a text, or a list of parallel tool calls."""
    return json.dumps({"script": name, "replies": replies})


class _Pause(Hold):
    """A hold that asks the model whether its place is held."""

    def __init__(self, pause: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self._pause = pause

    async def stall(self) -> None:
        await self._pause()


class ScriptedModel(Server):
    """The server, and its record of what it was asked."""

    def __init__(self) -> None:
        super().__init__(self._next, context_tokens=10_000_000)
        self.headers["x-should-retry"] = "false"
        self.environment: dict[str, str] = {}
        self.requests: list[Json] = []
        self.choose: Callable[[ModelRequest], tuple[str, Reply]] = _choose
        """Maps a request to a place and a reply. Replace it for a program that rewrites its prompts."""
        self._visits: Counter[str] = Counter()
        self._holds: set[str] = set()
        self._held: set[str] = set()
        self._disconnected: set[str] = set()
        self._statuses: dict[str, int] = {}

    def visits(self, name: str) -> dict[str, int]:
        """Return how often each place under `name`/ was visited, without that prefix."""
        prefix = f"{name}/"
        return {place.removeprefix(prefix): n for place, n in self._visits.copy().items() if place.startswith(prefix)}

    def hold(self, place: str) -> None:
        """Make the next visitor of a place wait until it disconnects or is released. Later ones pass."""
        self._holds.add(place)

    def wait_held(self, place: str) -> None:
        """Wait until a visitor is held at a place."""
        wait_until(lambda: place in self._held, f"a visitor is held at {place}")

    def release(self, place: str) -> None:
        """Let the held visitor continue."""
        self._held.discard(place)

    def disconnect(self, place: str) -> None:
        """Break off the streamed reply that is held at a place, or that is about to be."""
        self._disconnected.add(place)
        self._holds.discard(place)
        self.release(place)

    def fail(self, place: str, status: int) -> None:
        """Answer the next visitor of a place with an error, which its client is told not to retry."""
        self._statuses[place] = status

    async def _pause(self, place: str) -> None:
        if place in self._holds:
            self._holds.discard(place)
            self._held.add(place)
            while place in self._held and place not in self._disconnected:  # noqa: ASYNC110 (set by another thread)
                await asyncio.sleep(0.02)

    async def _pause_reply(self, place: str) -> None:
        await self._pause(place)
        if place in self._disconnected:
            self._disconnected.remove(place)
            raise ConnectionResetError

    async def respond(self, http: web.BaseRequest, content: bytes) -> web.StreamResponse:
        body = json.loads(content)
        if http.path == "/v1/visit":
            self._visits[body["place"]] += 1
            await self._pause(body["place"])
            return web.Response(status=self._statuses.pop(body["place"], 200))
        self.requests.append(body)
        return await super().respond(http, content)

    def generate(self, api: Api, request: ModelRequest, reply: ModelReply) -> Answer:
        """Pause after the first word beyond the middle."""
        answer = super().generate(api, request, replace(reply, hold=None))
        words = [piece for output in answer.outputs for piece in output.pieces]
        return replace(answer, break_chars=len("".join(words[: len(words) // 2 + 1])))

    def _next(self, request: ModelRequest) -> ModelReply | HttpError:
        place, reply = self.choose(request)
        self._visits[place] += 1
        if place in self._statuses:
            return HttpError(self._statuses.pop(place), "scripted")
        parts = [say(reply)] if isinstance(reply, str) else reply
        text = "".join(part.get("text", "") for part in parts)
        fault = next((fault for ending, fault in _ENDINGS.items() if text.endswith(ending)), None)
        return ModelReply(
            text,
            reasoning="".join(part.get("reasoning", "") for part in parts),
            tool_calls=[ToolCall(part["name"], part["arguments"], part["id"]) for part in parts if "name" in part],
            fault=fault,
            after=text if fault else "",
            hold=_Pause(partial(self._pause_reply, place)),
            input_tokens=INPUT_TOKENS,
            output_tokens=OUTPUT_TOKENS,
        )


def _choose(request: ModelRequest) -> tuple[str, Reply]:
    """Return the place and the reply that come next in a conversation."""
    asked = sorted({part.position for part in request.parts if part.role == "user"})
    if not request.prompt.startswith('{"script"'):
        return "model", f"{len(asked)}: {request.prompt}"
    plan = json.loads(request.prompt)
    ids = " ".join(part.call_id for part in request.parts if part.position > asked[-1])
    turn = max(map(int, re.findall(r"call_(\d+)_", ids)), default=-1) + 1
    reply = plan["replies"][turn]
    if not isinstance(reply, str):
        reply = [{**each, "id": f"call_{turn}_{uuid4().hex[:12]}"} for each in reply]
    return f"{plan['script']}/model/{turn}", reply


@contextmanager
def scripted_model() -> Iterator[ScriptedModel]:
    """Run the server in a thread. Point clients at it with its `environment`."""
    model = ScriptedModel()
    thread = ServerThread(model)
    model.environment = {"OPENAI_BASE_URL": f"{thread.url}/v1", "OPENAI_API_KEY": "test"}
    try:
        yield model
    finally:
        thread.stop()
