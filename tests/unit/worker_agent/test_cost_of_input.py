"""Every place where a caller's bytes are parsed or transformed, and why it cannot hold up other users.

A *caller* is anybody but the operator: a user, the author of a mail or a web page, an MCP server, and a model, which
writes what they tell it to. When you add such a place, add a row to one of the two tables.

Lines of Python are counted. No counter sees into a regular expression or the copying of a string, so CPU time is
compared too, but only with that of a smaller input, and with a wide margin.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from ag_ui.core import RunAgentInput

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.api.v1.thread_pb2 import Attachment, Thread, ThreadEvent, ToolCall
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.escaping import escape
from coordinator.common.model.hosts import Destination
from coordinator.common.model.invisible import reveal, reveal_in_json
from coordinator.common.model.keys import check_user_id
from coordinator.features.blobs.reference import split_reference
from coordinator.features.cron.schedule.parser import schedule_error
from coordinator.features.tasks.waits import parse_value
from coordinator.features.threads.codes import find_code
from coordinator.features.threads.quoting import data_line, typed_text
from coordinator.features.threads.search import Query
from worker_agent.channels import model
from worker_agent.channels.mail_signature import claimed_sender
from worker_agent.channels.mail_text import claimed_link_code, divide_text
from worker_agent.channels.mailbox import Mail
from worker_agent.channels.outbound import _text_parts
from worker_agent.channels.tariff import count_segments
from worker_agent.channels.telegram.updates import parse_update
from worker_agent.integrations.common.browsing.outline import Outline
from worker_agent.runtime.attachments import workspace_path
from worker_agent.runtime.browser.sites import named_sites, site_of, with_scheme
from worker_agent.runtime.llm.dialect import CHAT
from worker_agent.runtime.llm.messages import trim_history
from worker_agent.runtime.metering.pdf_size import measure_pdf
from worker_agent.sdk.caller_history import read_caller_history
from worker_agent.tasks.gateway.bodies import check_values
from worker_agent.tasks.gateway.calls.dialogue import Dialogue
from worker_agent.tasks.gateway.chat.questions import find_reaction
from worker_agent.tasks.gateway.chat.request import make_turn, parse_request
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk, pages
from worker_agent.webhooks import WebhookRequest

GROWTH = 16
TIME_MARGIN = 5
NOISE_S = 0.02
MARKS = "\u0301\u0316"

CONFINED = {
    # In a process with limits, where users take turns.
    "a mail's MIME, charsets and HTML": "integration/worker_agent/channels/test_parsers.py",
    "a mail's DKIM signature": "integration/worker_agent/channels/test_email.py",
    "a PDF or a Word file": "integration/worker_agent/sdk/llm/test_long_threads.py",
    "a task's arguments, against their schema": "integration/trust/test_hostile_load.py",
    "the estimate that sends arguments to that process": "property/test_argument_cost.py",
    # In another process, which has only one user's work.
    "large values that a handler decodes": "unit/worker_agent/sdk/test_costly_values.py",
    "a web page or a feed": "integration/trust/test_web_page.py",
    "the files of a workspace, in a user's programs": "integration/trust/test_sandbox.py",
    # Limited in size, and never decompressed.
    "HTTP, TLS and gRPC at a worker": "integration/trust/test_hostile_load.py",
    "the ports of a master": "integration/coordinator/server/test_hostile_ports.py",
    "an MCP server's metadata": "unit/worker_agent/connections/test_discovery.py",
}
"""The places whose cost may grow faster than their input, with the tests that cover them."""


class Place(NamedTuple):
    """A function that builds a hostile input of a size and processes it, and the largest size to try."""

    run: Callable[[int], object]
    size: int


def texts(function: Callable[[str], object], *units: str, start: str = "", chars: int = 32_000) -> list[Place]:
    """Return a place for each unit: a long run of it, and then a character that makes a pattern backtrack."""

    def place(unit: str) -> Place:
        return Place(lambda size: function(f"{start}{unit * size}\u00df"), chars // len(unit))

    return [place(unit) for unit in units]


def messages(count: int) -> list[dict[str, Any]]:
    return [{"id": str(number), "role": "user", "content": "a" * 500} for number in range(count)]


def chat_completion(count: int) -> None:
    make_turn(parse_request(json.dumps({"model": "a", "messages": messages(count)}).encode()), TaskDefinition())


def ag_ui_run(count: int) -> None:
    body = RunAgentInput.model_validate({"threadId": "a", "runId": "a", "messages": messages(count)})
    ag_ui.read_copy(body, Thread())
    ag_ui.page(body)
    ag_ui.Renderer(body).snapshot([ThreadEvent(type="user", id=f"m{number}") for number in range(count)])


def continued_reply(parts: list[dict[str, str]]) -> ai_sdk.ReplyRenderer:
    body = ai_sdk.ChatBody.model_validate({"id": "a", "messages": [{"id": "a", "role": "assistant", "parts": parts}]})
    return ai_sdk.ReplyRenderer("turn", body.subject().parts)


def continued_calls(count: int) -> None:
    reply = continued_reply([{"type": "tool-a", "toolCallId": str(number)} for number in reversed(range(count))])
    calls = [ToolCall(id=str(number), name="a") for number in range(count)]
    reply.render([ThreadEvent(type="assistant", id="a", turn="turn", tool_calls=calls)])


def speech(text: str) -> None:
    dialogue = Dialogue("a")
    dialogue.on_connect(text)
    dialogue.on_interrupt(0, text)
    dialogue.on_advance(60)
    dialogue.on_prompt(0, text)


def commands(text: str) -> None:
    for find in (model.find_link_code, model.find_answer, model.find_command, model.find_unlink_code):
        find(text)
    model.is_answer_without_code(f"yes{text}")
    find_reaction(f"yes{text}", text)


def telegram(text: str) -> None:
    parse_update({"message": {"message_id": 1, "from": {"id": 1}, "chat": {"id": 1}, "text": text}}, "bot")


def markdown(text: str) -> None:
    parts = _text_parts(records.ThreadEvent(type="assistant", text=text), "spans", 1_500)
    assert sum(len(each.text) for each in parts) < 30 * len(text)


def links_on_a_long_url(count: int) -> None:
    Outline("https://a.test/" + "a/" * 250 * count, [{"role": "link", "ref": "e", "url": "b"}] * count).parts()


def nested_twins(depth: int) -> None:
    node: dict[str, Any] = {"role": "button", "ref": "e", "name": "Delete"}
    for _ in range(depth):
        node = {"role": "generic", "children": [node, "text"]}
    Outline("https://a.test/", [node, node])


LINEAR: dict[str, list[Place]] = {
    # In a shard worker or its gateway.
    "a user's id": texts(check_user_id, "\u200d"),
    "a JSON body": texts(lambda text: check_values(text.encode() + b" " * 200_000), '"', "\\", "["),
    "a request of Chat Completions": [Place(chat_completion, 1_600)],
    "a request of AG-UI": [Place(ag_ui_run, 800)],
    "the texts of an AI SDK reply": [
        Place(lambda n: continued_reply([{"type": "text", "text": "a" * 999}] * n), 4_000)
    ],
    "the calls of an AI SDK reply": [Place(continued_calls, 400)],
    "the result of a page's tool": texts(pages.tool_result, "\U0001f600", "\0", chars=4_000_000),
    "a signal's value": texts(parse_value, "[", "9", "1,", start="["),
    "a reference to a blob": texts(split_reference, "a", "\\", start='{"'),
    "a schedule": texts(schedule_error, "1,", "a", " "),
    "a code in a message": texts(find_code, " ", "\n") + texts(find_code, " .", start="1234 5678"),
    "a search": texts(Query("a" * 199 + "b").matches, "a", MARKS) + texts(Query("a" * 20 + "b").excerpt, "a"),
    "a caller's speech": texts(speech, "m", "mhm ", "okay, ", " ", chars=16_000),
    "text in a log": texts(escape, "\x1b", chars=4_000),
    "a host that a sandbox asks for": texts(lambda text: Destination.parse(text, 80), "a.", "1", "1."),
    # In a shared handler process.
    "a webhook's form": texts(lambda text: WebhookRequest("/", "", {}, text.encode()).form, "a=1&", "%", chars=8_000),
    "an update from Telegram": texts(telegram, "a", "@", start="/"),
    "an approval's prompt": texts(reveal, " ", " \t", "\r", "a\u200b", "\U0001f600\u200d", chars=8_000),
    "an approval's arguments": texts(reveal_in_json, '"', '\\"', "\\", "[", start='"', chars=8_000),
    "a command or an answer": texts(commands, " ", "\n", ", please", "!"),
    "quoted data": texts(lambda text: typed_text(data_line("a", text) + text), "[\n", "\u2028"),
    "a mail's sender": texts(lambda text: claimed_sender(f"From: {text}\r\n\r\n".encode()), "a", '"', "(", "\r\n "),
    "a mail's link code": texts(lambda text: claimed_link_code(text.encode()), "\r\n", "=", "link-", start="\r\n\r\n"),
    "a mail's quotations": texts(lambda text: divide_text(Mail(text=text)), "@", "On @:\n", ">", "_", "From: \n", ": "),
    "Markdown for a channel": texts(markdown, "[", "*a ", "[a](", "`a` ", "> ", "- a\n", "&#", "<", "*_", chars=1_600),
    "open brackets": [Place(lambda n: markdown("[" * n + "%a" * 5 * n), 96)],
    "a table with one wide cell": [Place(lambda n: markdown(f"a|b\n-|-\n{'a' * 8 * n}|b\n" + "a|b\n" * n), 320)],
    "a table with missing cells": [Place(lambda n: markdown(f"{'a|' * n}\n{'-|' * n}\n" + "a\n" * n), 96)],
    "blanks between spans": [Place(lambda n: markdown("`a` " * n + " " * (2_000 + 20 * n) + "a"), 320)],
    "a chat client's history": [Place(lambda n: read_caller_history(json.dumps({"messages": messages(n)})), 1_600)],
    "fitting a conversation": [Place(lambda n: CHAT.within_budget(messages(n), 2_000), 800)],
    "trimming a conversation": [Place(lambda n: trim_history(messages(n), 2_000), 800)],
    "joining the messages of one role": [Place(lambda n: CHAT.alternating(messages(n)), 6_400)],
    "the pages of a PDF": texts(
        lambda text: measure_pdf(text.encode()), "stream\n", "stream\nxendstream", "/Kids[", "#41"
    ),
    "the segments of an SMS": texts(count_segments, "a", "{"),
    "a file's name": texts(lambda text: workspace_path(Attachment(filename=text)), "/", "."),
    "the sites in a message": texts(named_sites, "a", "a.", "a@", "a:1", "\u00e9.", MARKS),
    "a URL": texts(lambda text: site_of(with_scheme(text)), "a", "a.", "@", "[", MARKS),
    "a page's links": [Place(links_on_a_long_url, 32)],
    "a page's nesting": [Place(nested_twins, 160)],
}
"""The places that share a process with other users' work."""


def process(place: Place, size: int) -> None:
    with suppress(CoordinatorError, ValueError):  # A refusal is as good as a result.
        place.run(size)


def count_lines(place: Place, size: int) -> int:
    count = 0

    def trace(*_: object) -> Any:
        nonlocal count
        count += 1
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        process(place, size)
    finally:
        sys.settrace(earlier)
    return count


def measure_cpu_s(place: Place, size: int) -> float:
    gc.disable()  # A collection's cost depends on what other tests have left.
    try:
        started_s = time.thread_time()
        process(place, size)
        return time.thread_time() - started_s
    finally:
        gc.enable()


@pytest.mark.parametrize(
    "place",
    [pytest.param(each, id=f"{name} {index}") for name, places in LINEAR.items() for index, each in enumerate(places)],
)
def test_the_cost_grows_linearly(place: Place) -> None:
    """With 16 times the input, a quadratic cost would be 256 times as high."""
    small = place.size // GROWTH
    process(place, small)  # Imports and compiled patterns do not count.
    assert count_lines(place, place.size) <= 2 * GROWTH * count_lines(place, small)
    assert measure_cpu_s(place, place.size) <= TIME_MARGIN * GROWTH * measure_cpu_s(place, small) + NOISE_S


def test_each_confined_place_names_its_tests() -> None:
    """The table follows a file that moves."""
    tests = Path(__file__).parents[2]
    assert [path for path in CONFINED.values() if not (tests / path).exists()] == []
