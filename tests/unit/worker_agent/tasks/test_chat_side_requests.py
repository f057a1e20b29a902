"""Open WebUI's own requests are told from its user's messages."""

import json
from typing import Any

import pytest

from tests.support.open_webui import TITLE_PROMPT, TITLE_REQUEST
from worker_agent.tasks.gateway.chat.request import InvalidParameter, parse_request
from worker_agent.tasks.gateway.chat.side_requests import check_not_side_request


def is_refused(*messages: Any, stream: bool = False) -> bool:
    listed = [{"role": "user", "content": each} if isinstance(each, str) else each for each in messages]
    request = parse_request(json.dumps({"model": "chat", "messages": listed, "stream": stream}).encode())
    try:
        check_not_side_request(request)
    except InvalidParameter:
        return True
    return False


@pytest.mark.parametrize(
    "prompt",
    [
        TITLE_PROMPT,
        f"{TITLE_PROMPT}\n",
        "### Task:\nYou are an autocompletion system. Go on.\n<text>Hel</text>  \n#### Output:\n",
        "Your task is to reflect the speaker's likely mood.\n\nMessage: ```Hello```",
    ],
)
def test_a_default_prompt_is_refused(prompt: str) -> None:
    """A system prompt from the model's settings makes no difference."""
    assert is_refused(prompt)
    assert is_refused({"role": "system", "content": "Be kind."}, prompt)


def test_a_users_message_is_not_refused() -> None:
    """Even the same text passes when a user sends it, because that request is streamed or has a history."""
    assert not is_refused(TITLE_REQUEST, stream=True)
    assert not is_refused("hi", {"role": "assistant", "content": "Hello"}, TITLE_REQUEST)
    assert not is_refused(f"Improve this prompt: {TITLE_PROMPT}")
    assert not is_refused(f"{TITLE_PROMPT}\nWhat does that mean?")
    assert not is_refused("### Task:\nGenerate a concise title for my essay.")
    assert not is_refused("### Task:\nAnswer from this file.\n### Guidelines:\n### Output:\n<context>a</context>")
