"""The model's side: the year's script, with slow replies that name the release, and the provider's own bill."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import replace
from typing import NamedTuple

from tests.integration.year.provider import Provider
from worker_agent.testing import ModelReply, ModelRequest, ToolCall

WORD_DELAY_S = 0.5
"""A reply takes about ten seconds, so that a few people fill the slots with little CPU time."""
ENDING = "and so on, " * 3 + "and that is all."
ANSWER = re.compile(rf"Answer (?P<number>\d+) for (?P<mark>[\w-]+)\. This is (?P<release>\w+), {re.escape(ENDING)}")
OUTPUT_TOKENS = 40

_USER = re.compile(r"<(\w+)-\w+#\d+>")
_RELEASE = re.compile(r"You are (\w+), a personal assistant")


class Call(NamedTuple):
    """A request that the provider bills, whether or not anybody reads the reply."""

    model: str
    input_tokens: int
    output_tokens: int


class Model(Provider):
    """A conversation's mark is its user and its channel, as in `<ann-phone#3>`."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: dict[str, list[Call]] = defaultdict(list)
        """By user."""

    def reply(self, request: ModelRequest) -> ModelReply:
        """Answer a request, and bill it."""
        texts = "\n".join(part.text for part in request.parts if part.kind == "text")
        call = Call(request.model, input_tokens=request.input_tokens, output_tokens=OUTPUT_TOKENS)
        self.calls[_USER.findall(texts)[0]].append(call)

        answer = self.answer(request)
        if isinstance(answer, ToolCall):
            reply = ModelReply(tool_calls=[answer])
        else:
            reply = ModelReply(f"{answer} This is {_RELEASE.findall(texts)[-1]}, {ENDING}")
        return replace(reply, input_tokens=call.input_tokens, output_tokens=call.output_tokens)
