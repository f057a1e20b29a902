"""No client's view of an approval has a character that its user cannot see, and real writing is left alone."""

import json
import sys
import unicodedata

import pytest
from google.protobuf.json_format import Parse
from hypothesis import given
from hypothesis import strategies as st

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.task_pb2 import TaskQuestion
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads.formatting import describe
from coordinator.common.model.escaping import escape
from coordinator.common.model.invisible import EXACT_MARKS_MAX, SHORT_MARK, reveal, reveal_in_json
from worker_agent.channels.model import text_of
from worker_agent.integrations.common.approvals import as_shown
from worker_agent.sdk.threads import HAS_INVISIBLE, ToolCall, UserApprovals, message_entry
from worker_agent.tasks.gateway.calls import dialogue
from worker_agent.tasks.gateway.chat import questions
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk
from worker_agent.tasks.gateway.mcp.messages import elicitation


def tags(text: str) -> str:
    return "".join(chr(0xE0000 + ord(each)) for each in text)


def is_invisible(char: str) -> bool:
    """Decide from Unicode's database, which the code under test does not use."""
    name = unicodedata.name(char, "")
    if char in "\n\t" or name.endswith(("NUMBER SIGN", "NUMBER SIGN ABOVE", "SYRIAC ABBREVIATION MARK")):
        return False
    if unicodedata.category(char) in ("Cc", "Cf", "Zl", "Zp"):
        return unicodedata.bidirectional(char) != "AN"  # Those are drawn around Arabic numbers.
    return "VARIATION SELECTOR" in name or ("HANGUL" in name and "FILLER" in name)


INVISIBLE = [each for each in map(chr, [*range(0x20000), *range(0xE0000, 0xE1000)]) if is_invisible(each)]
SCOTLAND = f"🏴{tags('gbsct')}\N{CANCEL TAG}"
WRITING = [
    *("PDF\u200c\u0647\u0627", "«کتاب»\u200c\u0647\u0627", "שלום\u200f!", "\u200fمن", "Yes.\xa0 No.", "שלום!\u200f"),
    *("👨\u200d👩\u200d👧", "🏳\ufe0f\u200d🌈", "🤸🏽\u200d♀\ufe0f", "🐈\u200d⬛", "1\ufe0f\u20e3", "🇳🇴", SCOTLAND),
    *("می\u200cروم", "\u0647\u200d.ش", "\u06dd٢", "שלום", "क्\u200dष", "र्\u200cय", "র\u200d্য", "ශ්\u200dරී", "അവന്\u200d"),
    *("សុខ\u200bសាន", "葛\U000e0100城", "Oui\u202f!", "a\tb  \r\nc", 'C:\\u202e "x"'),
]
writing = st.lists(st.sampled_from(WRITING), min_size=1, max_size=5).map(" ".join)
hidden = st.sampled_from(INVISIBLE) | st.sampled_from("\u200b\u200c\u200d\ufe0f")


def strings_in(value: object) -> str:
    if isinstance(value, dict):
        return strings_in([*value, *value.values()])
    return " ".join(map(strings_in, value)) if isinstance(value, list) else str(value)


def views(prompt: str, calls: list[ToolCall]) -> dict[str, str]:
    """Return what each client gets to show."""
    entries = [message_entry(calls), *UserApprovals({"go": prompt}, calls).opened(1, 2)]
    reply, asked, approval = [Parse(each.value, ThreadEvent(id="e", turn="t")) for each in entries]
    question = TaskQuestion(signals=["go"], prompt=asked.text)
    record = from_proto(records.ThreadEvent, approval)
    renderer = ai_sdk.ReplyRenderer("t")
    inputs = [chunk["input"] for chunk in renderer.render([reply, approval]) if "input" in chunk]
    shown = {
        "HTTP and the pages": [approval.text, *(json.loads(each.arguments) for each in approval.tool_calls)],
        "the task's output": as_shown([prompt, *(json.loads(each.arguments) for each in calls)]),
        "Chat Completions": questions.ask(question),
        "MCP": elicitation(question),
        "AG-UI": ag_ui._interrupt(approval),
        "AI SDK": inputs[-1],
        "AI SDK, reloaded": renderer.message,
        "the command line": describe(record),
        "channels": text_of(record),
        "the phone": dialogue._question(approval),
    }
    return {client: strings_in(value) for client, value in shown.items()}


@given(st.lists(hidden, min_size=1, max_size=9), st.sampled_from(["prompt", "key", "value"]), st.booleans())
def test_every_client_shows_a_mark_in_place_of_hidden_text(secret: list[str], place: str, is_escaped: bool) -> None:
    text = f"No,{''.join(secret)} thank you."
    arguments = json.dumps({text: 1} if place == "key" else {"a": [text]}, ensure_ascii=is_escaped, indent="\t")
    shown = views(text, []) if place == "prompt" else views("", [ToolCall("c", "send", arguments)])
    for client, view in shown.items():
        assert not any(map(is_invisible, view)), client
        assert f"U+{ord(secret[0]):04X}" in view, client
    assert (HAS_INVISIBLE in shown["AG-UI"]) == (place != "prompt")


def test_every_invisible_character_is_marked() -> None:
    for char in [*INVISIBLE, "\u2800", "\u034f", "\u2003", "\ud800", "\ue000", chr(sys.maxunicode)]:
        assert reveal(f"1{char}b") == f"1[U+{ord(char):04X}]b"


@given(writing, st.lists(hidden, min_size=3, max_size=9), st.integers(0, 20))
def test_no_script_or_emoji_gives_cover(cover: str, secret: list[str], at: int) -> None:
    assert "U+" in reveal(cover[:at] + "".join(secret) + cover[at:])


@pytest.mark.parametrize(
    "text",
    [
        f"🏴{tags('4815')}\N{CANCEL TAG}",
        "😀\ufe04",
        "好\U000e0134",
        "س\u200dل",
        "क\u200dम",
        "No. \t \nBye",
        "rm\rls",
        "No \t\t  \t \t.",
        "No,\xa0 \u2009\u202f\u2009thanks",
    ],
)
def test_what_only_resembles_spelling_is_marked(text: str) -> None:
    assert "U+" in reveal(text)


@given(writing)
def test_real_writing_is_unchanged(text: str) -> None:
    for client, view in views(text, []).items():
        assert text in view, client
    assert reveal_in_json(json.dumps([text])) == json.dumps([text])


def test_a_terminal_gets_a_whole_flag() -> None:
    assert escape(SCOTLAND + tags("1")) == SCOTLAND + r"\U000e0031"


def test_arguments_that_are_not_json_are_marked_too() -> None:
    assert reveal_in_json('\u202e{"a\x1b') == '[U+202E]{"a[U+001B]'


@pytest.mark.parametrize("text", [r'"\u12"', r'"\x"', '"a\\', '"a\tb"'])
def test_an_invalid_string_does_not_cover_a_valid_one(text: str) -> None:
    assert reveal_in_json(rf'["\u202e", {text}') == f'["[U+202E]", {text}'


@given(st.lists(st.lists(hidden | writing | st.sampled_from("\r\n")).map("".join)))
def test_the_strings_of_json_do_not_affect_each_other(texts: list[str]) -> None:
    assert json.loads(reveal_in_json(json.dumps(texts))) == [reveal(each) for each in texts]


@pytest.mark.parametrize("run", ["\u200b", "\r\0", "\xa0\xa0\xa0"])
def test_past_the_limit_of_exact_marks_every_run_and_visible_character_is_still_shown(run: str) -> None:
    line = f"a{run}b\r\n"
    shown = reveal(line * (EXACT_MARKS_MAX + 2))
    assert shown == reveal(line) * EXACT_MARKS_MAX + f"a{SHORT_MARK}b\r\n" * 2


def test_spelling_does_not_count_towards_that_limit() -> None:
    text = " ".join(WRITING * 2 * EXACT_MARKS_MAX)
    assert reveal(f"{text}\0") == f"{text}[U+0000]"


def test_a_call_that_the_page_runs_stays_exact() -> None:
    call = ToolCall("c", "insert", '{"text": "a\u200bb"}')
    _, approval = UserApprovals({"go": ""}, [call], is_front_end_call=True).opened(1, 2)
    assert json.loads(approval.value)["tool_calls"] == [call._asdict()]
