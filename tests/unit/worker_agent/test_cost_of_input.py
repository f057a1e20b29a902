"""Every place where a caller's bytes are parsed or transformed, and why it cannot hold up other users.

A *caller* is anybody but the operator: a user, the author of a mail or a web page, an MCP server, and a model, which
writes what they tell it to. When you add such a place, add a row to one of the two tables.

Lines of Python are counted. No counter sees into a regular expression or the copying of a string, so CPU time is
compared too, but only with that of another input, and with a wide margin. Each place is held to two rules:

1. Its cost grows linearly.
2. With every argument at its largest permitted size, a hostile input costs little more than an ordinary one.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from ag_ui.core import RunAgentInput
from pydantic import TypeAdapter, ValidationError

from coordinator.api import records
from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.api.v1.task_pb2 import TaskOutput
from coordinator.api.v1.thread_pb2 import Attachment, Thread, ThreadEvent, ToolCall
from coordinator.apps.threads.codes import find_code
from coordinator.apps.threads.controls import find_control
from coordinator.apps.threads.model import MESSAGE_BYTES_MAX
from coordinator.apps.threads.search import QUERY_CHARS_MAX, TextSearch, words_of
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.escaping import escape
from coordinator.common.model.hosts import Destination
from coordinator.common.model.invisible import EXACT_MARKS_MAX, reveal, reveal_in_json
from coordinator.common.model.keys import check_user_id
from coordinator.common.runtime.http.connection import HEAD_BYTES_MAX
from coordinator.common.schedule.parser import schedule_error
from coordinator.features.blobs.reference import split_reference
from coordinator.fleet.tasks.waits import SIGNAL_BYTES_MAX, parse_value
from worker_agent.channels import mail_signature, mail_text, model
from worker_agent.channels.formatting.parsing import BRACKETS_MAX, MARKDOWN_CHARS_MAX, MARKS_MAX
from worker_agent.channels.mail_signature import claimed_sender
from worker_agent.channels.mail_text import claimed_link_code, divide_text
from worker_agent.channels.mailbox import Mail
from worker_agent.channels.outbound import _text_parts
from worker_agent.channels.tariff import count_segments
from worker_agent.channels.telegram.updates import parse_update
from worker_agent.common.conversation.quoting import data_line, typed_text
from worker_agent.common.protocol import webhooks
from worker_agent.errors import UserFacingError
from worker_agent.integrations.common.browsing.outline import Outline
from worker_agent.runtime.attachments import workspace_path
from worker_agent.runtime.browser.sites import TEXT_CHARS_MAX, named_sites, site_of, with_scheme
from worker_agent.runtime.llm.dialect import CHAT
from worker_agent.runtime.llm.messages import trim_history
from worker_agent.sdk.caller_history import read_caller_history
from worker_agent.sdk.threads import SHOWN_CHARS_MAX
from worker_agent.tasks.gateway.bodies import VALUES_MAX, count_values, first_error
from worker_agent.tasks.gateway.calls import sockets
from worker_agent.tasks.gateway.calls.dialogue import Dialogue
from worker_agent.tasks.gateway.calls.speech import Utterance, count_heard
from worker_agent.tasks.gateway.chat.questions import find_reaction
from worker_agent.tasks.gateway.chat.request import make_turn, parse_request
from worker_agent.tasks.gateway.chat.text import ReplyText
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk, pages
from worker_agent.tasks.gateway.preview import preview_conversation
from worker_agent.tasks.gateway.threads import BODY_BYTES_MAX
from worker_agent.webhooks import WebhookRequest

GROWTH = 16
TIME_MARGIN = 5
NOISE_S = 0.02
MARKS = "\u0301\u0316"
HOSTILE_FACTOR_MAX = 10
TRIES = 3
PROSE = "We met at the caf\u00e9 near the station, and talked about the trip that she plans for next summer.\n"
MESSAGES_MAX = VALUES_MAX // 5
"""About as many as a request can have."""
PAGE_ELEMENTS = 2_000
"""A web page has no limit. This is a large one."""

CONFINED = {
    # In a process with limits, where users take turns.
    "a mail's MIME, charsets and HTML": "integration/worker_agent/channels/test_parsers.py",
    "a mail's DKIM signature": "integration/worker_agent/channels/test_email.py",
    "a Word file, an Excel file or a saved mail": "integration/worker_agent/sdk/llm/test_attachments.py",
    "an image, or the encoding of a text": "integration/worker_agent/sdk/llm/test_attachments.py",
    "a PDF": "integration/worker_agent/sdk/llm/test_long_threads.py",
    "a task's arguments, against their schema and for their digest": "integration/trust/test_hostile_load.py",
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
    """One kind of hostile input for some code."""

    prepare: Callable[[int], Callable[[], object]]
    """Returns a function that processes the hostile input of a size."""
    size: int
    """The size up to which its growth is checked."""
    size_max: int
    """The largest size that the limits permit."""
    prepare_ordinary: Callable[[], Callable[[], object]]
    """Returns a function that processes the largest ordinary input."""


def fill(unit: str, size_bytes: int) -> str:
    return unit * (size_bytes // len(unit.encode()))


def texts(
    function: Callable[[str], object],
    *units: str,
    start: str = "",
    chars: int = 32_000,
    bytes_max: int = MESSAGE_BYTES_MAX,
    ordinary: Callable[[str], object] | None = None,
) -> list[Place]:
    """Return a place for each unit: a long run of it, and then a character that makes a pattern backtrack.

    Args:
        ordinary: Processes prose in place of `function`, if that has further hostile arguments.
    """

    def prepare(unit: str, size: int) -> Callable[[], object]:
        return partial(function, f"{start}{unit * size}\u00df")

    def prepare_ordinary() -> Callable[[], object]:
        return partial(ordinary or function, start + fill(PROSE, room_bytes))

    room_bytes = bytes_max - 100  # For what surrounds the run.
    return [
        Place(
            partial(prepare, unit),
            size=chars // len(unit),
            size_max=room_bytes // len(unit.encode()),
            prepare_ordinary=prepare_ordinary,
        )
        for unit in units
    ]


def shape(run: Callable[[int], object], size: int, *, size_max: int, ordinary: Callable[[], object]) -> list[Place]:
    """Return the place for a function that builds a hostile input of a size and processes it."""
    return [Place(lambda count: partial(run, count), size=size, size_max=size_max, prepare_ordinary=lambda: ordinary)]


def conversation(run: Callable[[int], object], size: int) -> list[Place]:
    """Return the place for a number of messages or parts. Any request of that size must at least be decoded."""
    return shape(run, size, size_max=MESSAGES_MAX, ordinary=decode_largest_request)


def decode_largest_request() -> None:
    json.loads(json.dumps(messages(MESSAGES_MAX)))


def messages(count: int) -> list[dict[str, Any]]:
    return [{"id": str(number), "role": "user", "content": "a" * 500} for number in range(count)]


def search(query: str, text: str) -> None:
    found = TextSearch(text, words_of(query[:QUERY_CHARS_MAX]))
    list(found.steps())
    found.excerpt()


def searches(query: str, *units: str) -> list[Place]:
    absent_words = PROSE[::-1] + PROSE.replace("e", "o")
    return texts(partial(search, query), *units, ordinary=partial(search, absent_words))


def interruption(text: str) -> None:
    count_heard([Utterance(1, text=text * 2)], reported=f"{text[1:]}b")


def streamed_result(text: str) -> None:
    reply = ReplyText("a")
    reply.advance([TaskOutput(value=json.dumps(text))])
    reply.finish(f"b{text}")


def chat_completion(count: int) -> None:
    make_turn(parse_request(json.dumps({"model": "a", "messages": messages(count)}).encode()), TaskDefinition())


def preview(count: int) -> None:
    last = {"role": "user", "content": [{"type": "text", "text": "a"}] * count}
    assert preview_conversation(json.dumps({"messages": [*messages(count), last]}).encode())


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
    for word in ("yes", "stop"):
        find_control(word + text, turn_ids=[], approvals=[])


def chat_answer(text: str) -> None:
    find_reaction(text, previous_reply=text)


def telegram(text: str) -> None:
    parse_update({"message": {"message_id": 1, "from": {"id": 1}, "chat": {"id": 1}, "text": text}}, "bot")


def markdown(text: str) -> None:
    parts = _text_parts(records.ThreadEvent(type="assistant", text=text), "spans", 1_500)
    assert sum(len(each.text) for each in parts) < 30 * len(text)


def ordinary_markdown() -> None:
    markdown(fill(f"- **Monday:** {PROSE}", MARKDOWN_CHARS_MAX))


def markdowns(build: Callable[[int], str], size: int, *, size_max: int) -> list[Place]:
    """Return the place for a text whose `size_max` is the largest that is still parsed as Markdown."""
    return shape(lambda count: markdown(build(count)), size, size_max=size_max, ordinary=ordinary_markdown)


def marks(*units: str) -> list[Place]:
    """Return places with as many of each unit as are still parsed, and with words up to the greatest length."""

    def build(unit: str, count_max: int, count: int) -> str:
        chars = MARKDOWN_CHARS_MAX * count // count_max
        return (unit * count).ljust(chars, "a")

    places = []
    for unit in units:
        count_max = BRACKETS_MAX if "[" in unit else MARKS_MAX // len(unit.replace("a", "").replace(" ", ""))
        places += markdowns(partial(build, unit, count_max), 320, size_max=count_max)
    return places


def ordinary_page() -> None:
    links = [{"role": "link", "ref": "e", "name": PROSE, "url": f"/{number}"} for number in range(PAGE_ELEMENTS)]
    Outline("https://a.test/", links).parts()


def links_on_a_long_url(count: int) -> None:
    Outline("https://a.test/" + "a/" * 250 * count, [{"role": "link", "ref": "e", "url": "b"}] * count).parts()


def international_hosts(count: int) -> list[str]:
    """Return different names of the greatest length. Encoding a label takes one pass for each distinct letter."""
    label = "".join(map(chr, range(0x430, 0x450)))
    return [f"{number}.{f'{label}.' * 7}de" for number in range(count)]


def international_links(count: int) -> None:
    links = [{"role": "link", "ref": "e", "url": f"//{host}"} for host in international_hosts(count)]
    Outline("https://a.test/", links).parts()


def nested_twins(depth: int) -> None:
    node: dict[str, Any] = {"role": "button", "ref": "e", "name": "Delete"}
    for _ in range(depth):
        node = {"role": "generic", "children": [node, "text"]}
    Outline("https://a.test/", [node, node])


LINEAR: dict[str, list[Place]] = {
    # In a shard worker or its gateway.
    "a user's id": texts(check_user_id, "\u200d"),
    "a JSON body": texts(lambda text: count_values(text.encode()), '"', "\\", "[", bytes_max=BODY_BYTES_MAX),
    "a request of Chat Completions": conversation(chat_completion, 1_600),
    "an answer in Chat Completions": texts(chat_answer, " ", bytes_max=BODY_BYTES_MAX // 2)
    + texts(chat_answer, " ", start="yes", bytes_max=BODY_BYTES_MAX // 2),
    "a result against the streamed text": texts(streamed_result, " ", "a"),
    "the preview of a request": conversation(preview, 1_600),
    "a request of AG-UI": conversation(ag_ui_run, 800),
    "the texts of an AI SDK reply": conversation(
        lambda n: continued_reply([{"type": "text", "text": "a" * 700}] * n), 4_000
    ),
    "the calls of an AI SDK reply": conversation(continued_calls, 400),
    "the result of a page's tool": texts(
        pages.tool_result, "\U0001f600", "\0", chars=4_000_000, bytes_max=BODY_BYTES_MAX
    ),
    "a signal's value": texts(parse_value, "[", "9", "1,", start="[", bytes_max=SIGNAL_BYTES_MAX),
    "a reference to a blob": texts(split_reference, "a", "\\", start='{"', bytes_max=BODY_BYTES_MAX),
    "a schedule": texts(schedule_error, "1,", "a", " "),
    "a code in a message": texts(find_code, " ", "\n", bytes_max=BODY_BYTES_MAX)
    + texts(find_code, " .", start="1234 5678", bytes_max=BODY_BYTES_MAX),
    "a search for one long word": searches(
        "i" * 199 + "\u00df", "i", MARKS, "\ufdfa", "\u3316", "\u33af", "\u3200", "\ufb2c"
    ),
    "a search for words that nearly match": searches(f"{'a' * 96}baa {'a' * 96}caa", "a"),
    "a search for many words": searches(
        " ".join(f"{chr(0x430 + n)}a" for n in range(67)), "a" * 99 + "\u044f", "\u33af"
    ),
    "a search for phrases in one character": searches("\ufdfa" * 199 + "b", "\ufdfa"),
    "a caller's speech": texts(speech, "m", "mhm ", "okay, ", " ", chars=16_000, bytes_max=sockets.MESSAGE_BYTES_MAX),
    "what a caller has heard of a reply": texts(interruption, "a", chars=4_000, bytes_max=sockets.MESSAGE_BYTES_MAX),
    "text in a log": texts(escape, "\x1b", chars=4_000, bytes_max=HEAD_BYTES_MAX),
    "a host that a sandbox asks for": texts(
        lambda text: Destination.parse(text, 80), "a.", "1", "1.", bytes_max=64 << 10
    ),
    # In a shared handler process.
    "a webhook's form": texts(
        lambda text: WebhookRequest("/", "", {}, text.encode()).form,
        "a=1&",
        "%",
        chars=8_000,
        bytes_max=webhooks.BODY_BYTES_MAX,
        ordinary=lambda _: WebhookRequest("/", "", {}, fill("%D1%8F", webhooks.BODY_BYTES_MAX).encode()).form,
    ),
    "an update from Telegram": texts(telegram, "a", "@", start="/", bytes_max=webhooks.BODY_BYTES_MAX),
    "an approval's prompt": texts(
        reveal, " ", " \t", " \xa0", "\r", "a\u200b", "\U0001f600\u200d", chars=8_000, bytes_max=2 * SHOWN_CHARS_MAX
    ),
    "an approval's arguments": texts(
        reveal_in_json, '"', '\\"', "\\", "[", start='"', chars=8_000, bytes_max=SHOWN_CHARS_MAX
    ),
    "an approval that is full of marks": texts(reveal, "a\0", "\t\n", "\t\n\0", chars=8_000, bytes_max=SHOWN_CHARS_MAX),
    "an approval's many values": shape(
        lambda n: reveal_in_json(json.dumps([f"{number}\0" for number in range(n)])),
        1_600,
        size_max=SHOWN_CHARS_MAX // 14,
        ordinary=lambda: reveal_in_json(json.dumps(list(range(SHOWN_CHARS_MAX // 7)))),
    ),
    "a command or an answer": texts(commands, " ", "\n", ", please", "!", bytes_max=webhooks.BODY_BYTES_MAX),
    "quoted data": texts(lambda text: typed_text(data_line("a", text) + text), "[\n", "\u2028"),
    "a mail's sender": texts(
        lambda text: claimed_sender(f"From: {text}\r\n\r\n".encode()),
        "a",
        '"',
        "(",
        "\r\n ",
        bytes_max=mail_signature.HEAD_BYTES_MAX,
    ),
    "a mail's link code": texts(
        lambda text: claimed_link_code(text.encode()),
        "\r\n",
        "=",
        "link-",
        start="\r\n\r\n",
        bytes_max=mail_signature.HEAD_BYTES_MAX,
    ),
    "a mail's quotations": texts(
        lambda text: divide_text(Mail(text=text, subject=text)),
        "@",
        "On @:\n",
        ">",
        "_",
        "From: \n",
        ": ",
        "Re: a@b 2027 1:00\n",
        bytes_max=mail_text.TEXT_CHARS_MAX,
    ),
    "Markdown for a channel": marks("[", "*a ", "[a](", "`a` ", "> ", "- a\n", "&#", "<", "*_"),
    "backslashes": marks("\\*", "a\\a_", "\\a "),
    "a row with surplus cells": markdowns(lambda n: "a|b\n-|-\n" + "\\($a `|" * n, 320, size_max=MARKS_MAX // 4 - 10),
    "formulas that never end": marks("\\(", "\\[\n", "$a_ ", "$$a\n"),
    "a reply that is too long for Markdown": texts(
        lambda text: markdown("a" * MARKDOWN_CHARS_MAX + text), " ", "a\n", "\U0001f600", MARKS
    ),
    "links to many sites": markdowns(
        lambda n: " ".join(f"[a.de](http://{host})" for host in international_hosts(n)), 16, size_max=390
    ),
    "open brackets": markdowns(lambda n: "[" * n + "%a" * 10 * n, 96, size_max=BRACKETS_MAX),
    "a table with one wide cell": markdowns(
        lambda n: f"a|b\n-|-\n{'a' * 16 * n}|b\n" + "a|b\n" * n, 320, size_max=MARKS_MAX // 2 - 10
    ),
    "a table with missing cells": markdowns(
        lambda n: f"{'a|' * n}\n{'-|' * n}\n" + "a\n" * n, 96, size_max=MARKS_MAX // 5
    ),
    "blanks between spans": markdowns(
        lambda n: "`a` " * n + " " * (2_000 + 15 * n) + "a", 320, size_max=MARKS_MAX // 2
    ),
    "a chat client's history": conversation(
        lambda n: read_caller_history(json.dumps({"messages": messages(n)})), 1_600
    ),
    "fitting a conversation": conversation(lambda n: CHAT.within_budget(messages(n), 60 * n), 800),
    "trimming a conversation": conversation(lambda n: trim_history(messages(n), 60 * n), 800),
    "joining the messages of one role": conversation(lambda n: CHAT.alternating(messages(n)), 6_400),
    "the segments of an SMS": texts(count_segments, "a", "{"),
    "a file's name": texts(lambda text: workspace_path(Attachment(filename=text)), "/", "."),
    "the sites in a message": texts(
        named_sites, "a", "a.", "a@", "a:1", "a ", "\u00e9.de ", "\u00e9.", MARKS, bytes_max=TEXT_CHARS_MAX
    ),
    "many different sites": shape(
        lambda n: named_sites(" ".join(international_hosts(n))),
        16,
        size_max=2_000,
        ordinary=lambda: named_sites(fill(PROSE, MESSAGE_BYTES_MAX)),
    ),
    "a URL": texts(lambda text: site_of(with_scheme(text)), "a", "a.", "@", "[", MARKS),
    "a page's links": shape(links_on_a_long_url, 32, size_max=PAGE_ELEMENTS, ordinary=ordinary_page),
    "a page's hosts": shape(international_links, 32, size_max=PAGE_ELEMENTS, ordinary=ordinary_page),
    "a page's nesting": shape(nested_twins, 160, size_max=200, ordinary=ordinary_page),
}
"""The places that share a process with other users' work."""


def process(run: Callable[[], object]) -> None:
    with suppress(CoordinatorError, UserFacingError, ValueError):  # A refusal is as good as a result.
        run()


def count_lines(run: Callable[[], object]) -> int:
    count = 0

    def trace(*_: object) -> Any:
        nonlocal count
        count += 1
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        process(run)
    finally:
        sys.settrace(earlier)
    return count


def measure_cpu_s(run: Callable[[], object]) -> float:
    gc.disable()  # A collection's cost depends on what other tests have left.
    try:
        started_s = time.thread_time()
        process(run)
        return time.thread_time() - started_s
    finally:
        gc.enable()


@cache
def measure_ordinary_s(prepare: Callable[[], Callable[[], object]]) -> float:
    return measure_cpu_s(prepare())


def measure_negligible_s() -> float:
    """Return a time that holds up nobody, such as 70 ms. It is measured, so that it grows on a slow machine."""
    return 30 * measure_cpu_s(lambda: sum(number for number in range(50_000)))


every_place = pytest.mark.parametrize(
    "place",
    [pytest.param(each, id=f"{name} {index}") for name, places in LINEAR.items() for index, each in enumerate(places)],
)


@every_place
def test_the_cost_grows_linearly(place: Place) -> None:
    """With 16 times the input, a quadratic cost would be 256 times as high."""
    small = place.prepare(place.size // GROWTH)
    large = place.prepare(place.size)
    for warm_up in (small, large):  # Imports and compiled patterns do not count, and some are only for large input.
        process(warm_up)
    assert count_lines(large) <= 2 * GROWTH * count_lines(small)
    assert measure_cpu_s(large) <= TIME_MARGIN * GROWTH * measure_cpu_s(small) + NOISE_S


@every_place
def test_the_largest_hostile_input_costs_little_more_than_an_ordinary_one(place: Place) -> None:
    """A linear cost can still have a large factor, such as the length of another argument."""
    process(place.prepare(place.size // GROWTH))
    hostile = place.prepare(place.size_max)
    for _ in range(TRIES):  # Load can lengthen one measurement, but a real cost shows in all of them.
        ordinary_s = measure_ordinary_s(place.prepare_ordinary)
        hostile_s = measure_cpu_s(hostile)
        if hostile_s <= HOSTILE_FACTOR_MAX * ordinary_s + measure_negligible_s():
            return
        measure_ordinary_s.cache_clear()
    pytest.fail(f"the hostile input takes {hostile_s:.3f} s, and the ordinary one {ordinary_s:.3f} s")


@pytest.mark.parametrize(
    "unit",
    [
        PROSE,
        "\u4eca\u5929\u5f88\u597d\u3002",
        "\u0645\u06cc\u200c\u0631\u0648\u0645 ",
        "\u179f\u17bb\u1781\u200b\u179f\u17b6\u1793",
        "\u0915\u094d\u200d\u0937 ",
        "\U0001f468\u200d\U0001f469\u200d\U0001f467 \u2764\ufe0f",
        "        total += 1\r\n",
    ],
    ids=["Latin", "Chinese", "Persian", "Khmer", "Hindi", "emoji", "code"],
)
def test_ordinary_writing_in_an_approval_is_cheap(unit: str) -> None:
    """The rules above compare with prose, so they would not notice that prose itself is slow."""
    text = unit * (SHOWN_CHARS_MAX // len(unit))
    assert reveal(text) == text
    assert count_lines(partial(reveal, text)) < len(text) // 100
    assert any(measure_cpu_s(partial(reveal, text)) <= measure_negligible_s() for _ in range(TRIES))


@pytest.mark.parametrize("unit", ["a\u200b", "\t\n"])
def test_the_marks_of_an_approval_take_a_bounded_number_of_steps(unit: str) -> None:
    text = unit * (SHOWN_CHARS_MAX // len(unit))
    reveal(text)  # Compiles the patterns.
    assert count_lines(partial(reveal, text)) < 2 * count_lines(partial(reveal, unit * EXACT_MARKS_MAX))


def test_each_confined_place_names_its_tests() -> None:
    """The table follows a file that moves."""
    tests = Path(__file__).parents[2]
    assert [path for path in CONFINED.values() if not (tests / path).exists()] == []


def test_very_many_invalid_values_are_only_counted() -> None:
    """Pydantic would describe all of them to return the first."""
    with pytest.raises(ValidationError) as raised:
        TypeAdapter(list[str]).validate_python([1] * 5_000)
    assert first_error(raised.value, depth=2) == ("", "5000 values are invalid")
