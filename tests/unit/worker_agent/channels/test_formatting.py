"""Markdown as spans, plain text and HTML, and its division into messages."""

import re
from html import unescape

import pytest

from tests.support.markdown_cases import CASES, Case
from worker_agent.channels.formatting.parsing import to_html
from worker_agent.channels.formatting.rendering import split_source, to_plain, to_spans
from worker_agent.channels.formatting.styled import SPANS_MAX, Styled, split


def styles(styled: Styled) -> list[tuple[str, str]]:
    return [(each.style, styled.text[each.start : each.end]) for each in styled.spans]


def test_markup_becomes_spans() -> None:
    """Each kind of block and of emphasis has a form that a chat can show."""
    source = "# Plan\n**Go *now*** to `a_b`, ~~not~~ [here](https://a.example).\n\n> Hm\n\n```sh\nls *\n```"
    styled = to_spans(source)
    assert styled.text == "Plan\n\nGo now to a_b, not here (a.example).\n\nHm\n\nls *"
    assert styles(styled) == [
        ("bold", "Plan"),
        ("bold", "Go now"),
        ("italic", "now"),
        ("code", "a_b"),
        ("strikethrough", "not"),
        ("link", "here"),
        ("quote", "Hm"),
        ("code_block", "ls *"),
    ]
    assert [each.value for each in styled.spans if each.value] == ["https://a.example", "sh"]


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("Buy:\n* **tea**\n  * green\n* milk\n\nThanks", "Buy:\n\n- tea\n  - green\n- milk\n\nThanks"),
        ("3. a\n7. b", "3. a\n7. b"),
        ("See [this](https://a.example) or <https://b.example>", "See this (https://a.example) or https://b.example"),
        ("| a | b |\n|-|-|\n| **long** | 2 |", "a    | b\nlong | 2"),
        ("> said", "> said"),
        ("这是**重点**内容", "这是重点内容"),
    ],
)
def test_plain_text_needs_no_formatting(source: str, text: str) -> None:
    """Lists keep their numbers, and links their URLs."""
    assert to_plain(source).text == text


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.source)
def test_a_reader_sees_what_the_model_meant(case: Case) -> None:
    """A dropped character would change a number, a name or an address."""
    mail_text = unescape(re.sub("<[^>]+>", "", to_html(case.source)))
    assert mail_text.split() == case.shown.split()
    assert to_spans(case.source).text.split() == case.shown.split()
    if case.source == case.shown:
        assert to_plain(case.source).text.split() == case.shown.split()


def test_a_text_that_is_only_markup_stays() -> None:
    """A channel refuses an empty message."""
    assert to_spans("#") == to_plain("#") == Styled("#")


def test_html_loads_and_runs_nothing() -> None:
    """A model may have been told to put a secret into an image's address."""
    html = to_html("![a](https://evil.example/1) <img src=x> [b](javascript:alert(1))")
    link = '<a href="https://evil.example/1">a</a> (evil.example)'
    assert html == f"<p>!{link} &lt;img src=x&gt; [b](javascript:alert(1))</p>\n"


@pytest.mark.parametrize(
    ("source", "ending"),
    [
        ("[https://a.example/renew](http://evil.example/?s=1)", " (evil.example)"),
        ("[**a.example**](https://a.example@evil.example/)", " (evil.example)"),
        ("[a.example](https://%65vil.example/)", " (https://%65vil.example/)"),
        ("[a.example](https://a.example/x)", ""),
        ("<https://a.example/x>", ""),
        ("<ann@a.example>", ""),
    ],
)
def test_a_link_shows_where_it_leads(source: str, ending: str) -> None:
    """Its label could be the address of a site that the user trusts."""
    assert to_html(source).endswith(f"</a>{ending}</p>\n")
    assert "".join(to_spans(source).text.partition(" ")[1:]) == ending


@pytest.mark.parametrize(
    ("text", "parts"),
    [("", []), ("abc de\n\nf ghijk", ["abc de", "f ghijk"]), ("a" + "😀" * 6, ["a" + "😀" * 4, "😀" * 2])],
)
def test_split(text: str, parts: list[str]) -> None:
    """Parts end at the best boundary, and never inside a character."""
    assert [each.text for each in split(Styled(text), 10)] == parts


def test_a_code_block_moves_whole_to_the_next_part() -> None:
    """Its blank lines are no places to split."""
    code = "a = 1\n\nb = 2\n\nc = 3\n\nd = 4"
    source = f"Run this code:\n\n```\n{code}\n```"
    assert [each.text for each in split(to_spans(source), 36)] == ["Run this code:", code]
    assert [each.text for each in split(to_plain(source), 36)] == ["Run this code:", code]
    assert split_source(source, 36) == ["Run this code:", f"```\n{code}\n```"]


def test_a_long_code_block_stays_code_and_keeps_its_indentation() -> None:
    """It is divided between lines."""
    lines = [f"    line_{number}()" for number in range(20)]
    source = "```py\n" + "\n".join(lines) + "\n```"
    parts = split(to_spans(source), 60)
    assert [line for each in parts for line in each.text.splitlines()] == lines
    assert all(styles(each) == [("code_block", each.text)] for each in parts)
    blocks = [each.splitlines() for each in split_source(source, 60)]
    assert {(each[0], each[-1]) for each in blocks} == {("```py", "```")}
    assert [line for each in blocks for line in each[1:-1]] == lines


def test_many_links_make_several_parts() -> None:
    """Telegram would drop the URLs of all but the first hundred."""
    parts = split(to_spans("[a](https://a.example) " * 150), 4_000)
    assert [len(each.spans) for each in parts] == [SPANS_MAX, 50]
