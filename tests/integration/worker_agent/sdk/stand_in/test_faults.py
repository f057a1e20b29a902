"""What the stand-in model's faults, limits and keys look like over HTTP, in each API."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

import aiohttp
import pytest

from worker_agent.testing import Hold, ModelReply, StandInModel, ToolCall

REFUND = ToolCall("refund", {"cents": 125000})


@dataclass
class Wire:
    """How to call an API, and what its responses contain."""

    name: str
    final_event: str
    cut_off: str
    too_long: str

    def request(self, text: str, *, stream: bool, limit: int) -> tuple[str, dict[str, Any]]:
        messages = [{"role": "user", "content": text}]
        if self.name == "gemini":
            method = "streamGenerateContent?alt=sse" if stream else "generateContent"
            body = {"contents": [{"parts": [{"text": text}]}], "generationConfig": {"maxOutputTokens": limit}}
            return f"/v1beta/models/gemini-3.8-flash:{method}", body
        if self.name == "responses":
            return "/v1/responses", {"model": "gpt-5.2", "input": text, "stream": stream, "max_output_tokens": limit}
        return f"/v1/{self.name}", {"model": "any", "messages": messages, "stream": stream, "max_tokens": limit}


WIRES = [
    Wire("chat/completions", "[DONE]", '"length"', "context_length_exceeded"),
    Wire("responses", "response.completed", '"reason": "max_output_tokens"', "context_length_exceeded"),
    Wire("messages", "message_stop", '"max_tokens"', "prompt is too long"),
    Wire("gemini", "finishReason", "MAX_TOKENS", "exceeds the maximum number of tokens"),
]


@dataclass
class Client:
    session: aiohttp.ClientSession
    wire: Wire

    async def ask(
        self, text: str = "hi", *, stream: bool = True, limit: int = 99, key: str = "right"
    ) -> tuple[int, str]:
        path, body = self.wire.request(text, stream=stream, limit=limit)
        headers = {"Authorization": f"Bearer {key}", "x-goog-api-key": key, "anthropic-version": "2023-06-01"}
        async with self.session.post(path, json=body, headers=headers) as response:
            return response.status, await response.text()


@pytest.fixture
def model() -> Iterator[StandInModel]:
    with StandInModel(context_tokens=100, api_key="right") as running:
        yield running


@pytest.fixture(params=WIRES, ids=lambda wire: wire.name)
async def client(request: pytest.FixtureRequest, model: StandInModel) -> AsyncIterator[Client]:
    async with aiohttp.ClientSession(model.url) as session:
        yield Client(session, request.param)


async def test_a_stream_can_end_cleanly_in_a_text_or_in_arguments(model: StandInModel, client: Client) -> None:
    model.script.append(ModelReply("You get 125000", fault="early_end", after="12"))
    model.script.append(ModelReply(tool_calls=[REFUND], fault="early_end", after="12"))

    status, text = await client.ask()
    assert status == 200
    assert '"12"' in text
    assert client.wire.final_event not in text

    _, arguments = await client.ask()
    if client.wire.name == "gemini":  # It sends a call whole or not at all.
        assert "refund" not in arguments
    else:
        assert '"12"' in arguments
    assert "5000}" not in arguments
    assert client.wire.final_event not in arguments


async def test_a_stream_can_fail_or_be_dropped(model: StandInModel, client: Client) -> None:
    model.script.append(ModelReply("one two", fault="error_event"))
    model.script.extend([ModelReply("one two", fault="disconnect")] * 2)

    status, text = await client.ask()
    assert status == 200
    assert "error" in json.loads(text.rpartition("data: ")[2])
    with pytest.raises(aiohttp.ClientPayloadError):
        await client.ask()
    with pytest.raises(aiohttp.ServerDisconnectedError):
        await client.ask(stream=False)


@pytest.mark.parametrize("stream", [False, True])
async def test_the_token_limit_cuts_a_reply(model: StandInModel, client: Client, stream: bool) -> None:
    model.script.extend(["word " * 20 + "finale", ModelReply(tool_calls=[REFUND], fault="token_limit", after="12")])
    for missing in ("finale", "125000}"):
        _, text = await client.ask(stream=stream, limit=16)
        assert client.wire.cut_off in text
        assert missing not in text


@pytest.mark.parametrize("stream", [False, True])
async def test_a_held_reply_continues_when_it_is_released(model: StandInModel, client: Client, stream: bool) -> None:
    hold = Hold()
    model.script.extend([ModelReply("first finale", hold=hold, after="first "), "other"])
    held = asyncio.create_task(client.ask(stream=stream))
    await hold.wait()
    assert "other" in (await client.ask())[1]
    assert not held.done()
    hold.release()
    assert "finale" in (await held)[1]


async def test_a_refused_request_uses_nothing_of_the_script(model: StandInModel, client: Client) -> None:
    model.script.append("kept")
    status, text = await client.ask("x" * 400)
    assert status == 400
    assert client.wire.too_long in text
    statuses = [(await client.ask(key=key))[0] for key in ("", "wrong")]
    assert statuses == ([403, 400] if client.wire.name == "gemini" else [401, 401])
    assert len(model.refusals) == 3
    assert model.requests == []
    assert list(model.script) == ["kept"]


async def test_a_mistake_in_a_script_is_not_mistaken_for_an_outage(model: StandInModel, client: Client) -> None:
    model.script.append(ModelReply("one", fault="early_end", after="two"))
    status, text = await client.ask()
    assert status == 400
    assert "does not contain after='two'" in text


async def test_batches_of_completions_and_embeddings_have_a_result_for_each_input(model: StandInModel) -> None:
    model.script.extend(["one", "two"])
    async with aiohttp.ClientSession(model.url, headers={"Authorization": "Bearer right"}) as session:
        completed = await session.post("/v1/completions", json={"model": "any", "prompt": ["a", "b"]})
        assert {each["index"]: each["text"] for each in (await completed.json())["choices"]} == {0: "one", 1: "two"}
        embedded = await session.post("/v1/embeddings", json={"model": "any", "input": ["a cat", "A cat!", "dogs"]})
        cat, same, other = (each["embedding"] for each in (await embedded.json())["data"])
    assert cat == same != other


async def test_a_legacy_completion_is_streamed(model: StandInModel) -> None:
    model.script.append("Take a coat.")
    async with aiohttp.ClientSession(model.url, headers={"Authorization": "Bearer right"}) as session:
        response = await session.post("/v1/completions", json={"model": "any", "prompt": "Rain?", "stream": True})
        *events, last = (await response.text()).strip().split("\n\n")
    choices = [json.loads(each.removeprefix("data: "))["choices"][0] for each in events]
    assert "".join(each["text"] for each in choices) == "Take a coat."
    assert choices[-1]["finish_reason"] == "stop"
    assert last == "data: [DONE]"
