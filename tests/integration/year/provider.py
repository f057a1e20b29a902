"""The model's side. It calls the tool that a message names, and records what each prompt still knew.

Every message starts with a tag such as `<ann-3f9a#12>`: the mark of its author, and its number in their conversation.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from dataclasses import dataclass
from typing import Any

from worker_agent.testing import ModelRequest, ToolCall

_TAG = re.compile(r"<([\w-]+)#(\d+)>")
_SUMMARY = re.compile(r"The conversation of ([\w-]+) up to message (\d+)\.")
_TOOL = re.compile(r"^Use (\w+) with (.*)$", re.MULTILINE)
LONG_REQUEST = "Answer at length."
LONG_ANSWER = " " + "and so on, " * 300 + "and that is all."


@dataclass(frozen=True)
class Prompt:
    """What the model was shown for one message."""

    marks: set[str]
    """Whose messages it had."""
    known_count: int
    """How many messages it had from the first on, without a gap, in full or in a summary."""
    notes: list[str]
    """The lines of MEMORY.md, and some around them."""
    tokens: int
    tool_result: str


def tag_of(mark: str, number: int) -> str:
    """Return the start of a message."""
    return f"<{mark}#{number}>"


def tool_request(tool: str, **arguments: Any) -> str:
    """Return the line of a message that makes the model call a tool."""
    return f"Use {tool} with {json.dumps(arguments)}"


def answer_to(mark: str, number: int, *, is_long: bool) -> str:
    """Return what the model finally says to a message."""
    return f"Answer {number} for {mark}." + (LONG_ANSWER if is_long else "")


def _count_known(text: str) -> int:
    count = max((int(number) for _, number in _SUMMARY.findall(text)), default=0)
    numbers = {int(number) for _, number in _TAG.findall(text)}
    while count + 1 in numbers:
        count += 1
    return count


def _read_notes(texts: list[str]) -> list[str]:
    """Return the latest notes. Pydantic AI sends them whole, or as a diff if that is shorter."""
    notes: list[str] = []
    for text in texts:
        lines = text.splitlines()
        if "+++ after" in lines:
            notes = [line for line in notes if f"-{line}" not in lines]
            notes += [line.removeprefix("+") for line in lines if line.startswith("+")]
        elif "MEMORY.md:" in lines:
            notes = lines
    return notes


class Provider:
    """The script of the stand-in model."""

    def __init__(self) -> None:
        self.prompts: dict[str, Prompt] = {}
        """By the tag of the message that was answered."""
        self.summaries = Counter[str]()
        """By mark."""
        self.loop_calls = 0

    def answer(self, request: ModelRequest) -> str | ToolCall:
        """Answer a turn, a request for a summary, or one of the assistant's loops."""
        if len(request.tools) > 1:  # A loop has one.
            return self._answer_turn(request)
        if request.prompt.startswith("<notes>"):
            mark = _TAG.findall(request.prompt)[0][0]
            self.summaries[mark] += 1
            return f"The conversation of {mark} up to message {_count_known(request.prompt)}."
        self.loop_calls += 1
        if request.prompt.startswith("Summarize this day"):
            return ToolCall("save", {"text": "An ordinary day."})
        return "Nothing."

    def _answer_turn(self, request: ModelRequest) -> str | ToolCall:
        texts = [part for part in request.parts if part.kind == "text"]
        message = [part for part in texts if part.role == "user" and _TAG.search(part.text)][-1]
        results = [part for part in request.parts if part.kind == "tool_result" and part.position > message.position]
        tool = _TOOL.search(message.text)
        if tool and not results:
            return ToolCall(tool[1], json.loads(tool[2]))

        mark, number = _TAG.findall(message.text)[-1]
        whole_text = "\n".join(part.text for part in texts)
        self.prompts[tag_of(mark, int(number))] = Prompt(
            marks={each for each, _ in _TAG.findall(whole_text)},
            known_count=_count_known(whole_text),
            notes=_read_notes([part.text for part in texts if part.role != "system"]),
            tokens=request.input_tokens,
            tool_result=results[-1].text if results else "",
        )
        return answer_to(mark, int(number), is_long=LONG_REQUEST in message.text)
