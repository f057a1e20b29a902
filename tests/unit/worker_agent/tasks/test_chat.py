"""How the OpenAI-compatible endpoint reads a request and builds a reply's text."""

import json
from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import TaskOutput
from worker_agent import App
from worker_agent.tasks.gateway.chat.request import InvalidParameter, TurnInput, make_turn, parse_request
from worker_agent.tasks.gateway.chat.text import OutputRetracted, Reasoning, ReplyText

HI = {"role": "user", "content": "hi"}


def turn(**fields: Any) -> TurnInput:
    app = App()
    app.task(lambda message, stop=None, user="": message, name="chat", chat=True)
    request = parse_request(json.dumps({"model": "chat", "messages": [HI], **fields}).encode())
    return make_turn(request, app.handlers["chat"].definition)


def test_a_parameter_is_passed_or_named_as_ignored() -> None:
    """Even a task that has a parameter `user` does not get it from the body."""
    tools = [{"type": "function", "function": {"name": "f"}}]
    made = turn(stop=["."], user="eve", seed=1, tools=tools, n=1)
    assert json.loads(made.arguments) == {"message": "hi", "stop": ["."], "$messages": [HI]}
    assert made.ignored == ["seed", "tools", "user"]


@pytest.mark.parametrize(
    "fields",
    [
        {"n": 2},
        {"tool_choice": "required"},
        {"response_format": {"type": "json_object"}},
        {"message": "other"},
        {"stop": float("nan")},
        {"stream": "yes"},
        {"messages": []},
        {"messages": [{"role": "assistant", "content": "hi"}]},
        {"messages": [{"role": "user", "content": "\ud800"}]},
    ],
)
def test_what_cannot_be_served_is_refused(fields: dict[str, Any]) -> None:
    """Nothing that changes the form of the reply is dropped."""
    with pytest.raises(InvalidParameter):
        turn(**fields)


def test_a_file_in_the_providers_storage_is_refused() -> None:
    """The task would pass it on with the key that all users share."""
    app = App()
    app.task(lambda messages: None, name="chat", chat=True)
    message = {"role": "user", "content": [{"type": "file", "file": {"file_id": "file-1"}}]}
    request = parse_request(json.dumps({"model": "chat", "messages": [message]}).encode())
    with pytest.raises(InvalidParameter, match="file_id"):
        make_turn(request, app.handlers["chat"].definition)


def test_a_chat_task_needs_a_message() -> None:
    """The mistake shows at import."""
    with pytest.raises(TypeError, match="`message: str`"):
        App().task(lambda text: text, name="chat", chat=True)


def test_a_retry_repeats_no_reasoning_and_may_think_otherwise() -> None:
    """Other reasoning is no reason to end the stream."""
    reasoning, retraction = Reasoning("id"), TaskOutput(retracted=[1, 2])
    first, same, other = (TaskOutput(index=n, value=f'{{"reasoning":"{text}"}}') for n, text in enumerate("aab", 1))
    batches = [[first, TaskOutput(index=9, value='"text"')], [retraction, same], [retraction, other]]
    assert [reasoning.advance(each) for each in batches] == ["a", "", "\n\nb"]


def stream(outputs: list[object], result: str | None) -> str:
    """Return the streamed text. A set stands for the retraction of those indexes."""
    text, sent = ReplyText("id"), ""
    for index, each in enumerate(outputs, 1):
        output = (
            TaskOutput(retracted=each) if isinstance(each, set) else TaskOutput(index=index, value=json.dumps(each))
        )
        sent += text.advance([output])
    return sent + text.finish(result)


@pytest.mark.parametrize(
    ("outputs", "result", "expected"),
    [
        ([], "whole", "whole"),
        (['{"a": 1}'], '{"a":1}', '{"a": 1}'),
        (["a", {"progress": 1}, "b"], "abc", "abc"),
        ([" a", "b\n"], "ab", " ab\n"),
        (["Looking."], "Found.", "Looking.\n\nFound."),
        (["a", "b", {1, 2}, "a", "bc", "d"], None, "abcd"),
        (["a", {1}], "ab", "ab"),
    ],
)
def test_a_stream_ends_with_the_result(outputs: list[object], result: str | None, expected: str) -> None:
    """Nothing is sent twice, also after a retry."""
    assert stream(outputs, result) == expected


@pytest.mark.parametrize(
    ("outputs", "result"), [(["a", {1}, "b"], "b"), (["ab", {1}, "a"], "a"), (["a", {1}], None), (["a", "b", {1}], "b")]
)
def test_text_that_no_longer_stands_is_an_error(outputs: list[object], result: str | None) -> None:
    """The caller has text that is not part of the reply."""
    with pytest.raises(OutputRetracted):
        stream(outputs, result)
