"""Ask a chat client's user a question, and read their answer. Pure.

The protocol cannot ask during a reply. So the reply ends with the question while its task waits, and the next request
answers it. A number ties the answer to its question. The user can leave that out if the client sends the history.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass

from coordinator.api.v1.task_pb2 import TaskQuestion
from worker_agent.common.answers import NEEDS_FORM, fitting_words

_ANSWER = re.compile(r"\s*(yes|no)(?: +([0-9]{8}))?[.!]?\s*", re.IGNORECASE)
_ANSWER_CHARS_MAX = 1_000
_HINT = re.compile(r"(Reply|reply) YES ([0-9]{8}) or NO \2\.\Z")
_HINT_CHARS_MAX = 100


@dataclass(frozen=True)
class Reaction:
    """A user's response to the question with `number`: yes, no, or a message that does not answer it."""

    number: str
    is_yes: bool | None
    """None if the message is not an answer."""


def number_of(question: TaskQuestion, signal: str) -> str:
    """Return the 8-digit number that a user types after YES or NO to answer one of a question's signals.

    It need not be secret, because the request has a token.
    """
    hashed = hashlib.sha256(f"{question.id} {signal} {question.prompt}".encode()).digest()
    return f"{int.from_bytes(hashed) % 10**8:08d}"


def ask(question: TaskQuestion) -> str:
    """Return a question as the end of a reply."""
    if question.takes_code:
        return question.prompt
    prompt = question.prompt or f"Allow {question.signals[0]}?"
    # Clients show Markdown, which could hide a part of what is approved. The prompt cannot close this fence.
    fence = "```" + max(re.findall("`+", prompt), default="")
    paragraphs = [f"{fence}\n{prompt}\n{fence}"]
    if question.expects.refuses_yes:
        paragraphs.append(NEEDS_FORM)
    for signal in question.signals:
        opening = "Reply" if len(question.signals) == 1 else f"For `{signal}`, reply"
        number = number_of(question, signal)
        replies = " or ".join(f"{word.upper()} {number}" for word in fitting_words(question.expects))
        if replies:
            paragraphs.append(f"{opening} {replies}.")
    return "\n\n".join(paragraphs)


def find_reaction(text: str, previous_reply: str) -> Reaction | None:
    """Parse a message as a response to the question whose number it gives, or that ends `previous_reply`.

    Return None if there is no such question.
    """
    answer = _ANSWER.fullmatch(text) if len(text) <= _ANSWER_CHARS_MAX else None
    is_yes = answer[1].lower() == "yes" if answer else None
    if answer and answer[2]:
        return Reaction(answer[2], is_yes)
    hint = _HINT.search(previous_reply.rstrip()[-_HINT_CHARS_MAX:])
    if hint is None:
        return None
    has_one_signal = hint[1] == "Reply"
    return Reaction(hint[2], is_yes if has_one_signal else None)
