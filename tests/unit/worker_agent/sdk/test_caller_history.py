"""No route lets a caller hand a model's library so many messages that other users would wait."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.apps.threads.model import CALLER_PARTS_MAX
from worker_agent.errors import UserFacingError
from worker_agent.sdk.caller_history import read_caller_history, without_authority
from worker_agent.tasks.gateway.chat.request import ChatRequest, InvalidParameter, make_turn

Messages = list[dict[str, Any]]


def many_messages(count: int) -> Messages:
    return [{"role": "user", "content": "a"}] * count


def many_parts(count: int) -> Messages:
    return [{"role": "user", "content": [{"type": "text", "text": "a"}] * count}]


def as_history(messages: Messages) -> None:
    read_caller_history(json.dumps({"messages": messages}))


def as_chat_completion(messages: Messages) -> None:
    make_turn(ChatRequest.model_validate({"model": "chat", "messages": messages}), TaskDefinition())


@pytest.mark.parametrize("build", [many_messages, many_parts])
@pytest.mark.parametrize("send", [as_history, as_chat_completion, without_authority])
def test_a_conversation_is_limited(send: Callable[[Messages], object], build: Callable[[int], Messages]) -> None:
    send(build(CALLER_PARTS_MAX))
    with pytest.raises((UserFacingError, InvalidParameter), match="start a new one"):
        send(build(CALLER_PARTS_MAX + 1))
