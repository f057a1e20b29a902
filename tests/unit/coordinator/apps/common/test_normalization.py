"""No caller's text makes Python sort a long run of combining marks, which takes quadratic time."""

from __future__ import annotations

import sys
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from itertools import groupby
from typing import Literal
from urllib.parse import urlsplit

import pytest

from coordinator.apps.common.normalization import MARKS_MAX, join_url, normalize, split_url
from coordinator.apps.connections.model import is_secure_url
from coordinator.apps.threads.search import PIECE_CHARS, TextSearch, words_of
from worker_agent.runtime.browser.sites import named_sites, site_of

HOSTILE = "a" + "\u0301" * 2_000 + "\u0316" * 2_000


def matches(query: str, text: str) -> bool:
    search = TextSearch(text, words_of(query))
    list(search.steps())
    return search.is_match


@pytest.fixture(scope="module")
def marks() -> set[str]:
    """The characters whose decomposition starts with a combining mark."""
    characters = map(chr, range(sys.maxunicode + 1))
    return {each for each in characters if unicodedata.combining(unicodedata.normalize("NFKD", each)[0])}


@pytest.fixture
def run_lengths(marks: set[str], monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The length of each run of marks that is normalized during the test."""
    lengths: list[int] = []
    original = unicodedata.normalize

    def measure(form: Literal["NFKC"], text: str) -> str:
        for is_mark, run in groupby(text, marks.__contains__):
            if is_mark:
                lengths.append(len(list(run)))
        return original(form, text)

    monkeypatch.setattr(unicodedata, "normalize", measure)
    return lengths


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda text: matches("word", text), id="search"),
        pytest.param(lambda text: site_of(f"https://{text}.test/site"), id="site"),
        pytest.param(lambda text: site_of(f"https:/\t/{text}@a.test/"), id="user name"),
        pytest.param(lambda text: named_sites(f"Open {text}.com"), id="message"),
        pytest.param(lambda text: is_secure_url(f"https://{text}.test/token"), id="OAuth metadata"),
        pytest.param(lambda text: join_url("https://a.test/", f"//{text}.test/"), id="link"),
    ],
)
def test_a_long_run_of_marks_is_never_sorted(use: Callable[[str], object], run_lengths: list[int]) -> None:
    """The text is normalized in pieces, or refused."""
    with suppress(ValueError):
        use(HOSTILE)
    assert max(run_lengths, default=0) <= MARKS_MAX


def test_every_combining_mark_is_known(marks: set[str], run_lengths: list[int]) -> None:
    """That includes the characters that only decompose into one."""
    for mark in marks:
        normalize(mark * (MARKS_MAX + 1))
    assert max(run_lengths) == MARKS_MAX


def test_a_search_still_ignores_the_encoding_of_a_letter() -> None:
    """Words are found on both sides of a long run."""
    assert matches("caf\u00e9 vi\u1ec7t \u30ac", f"CAFE\u0301 {HOSTILE} Vie\u0302\u0323t \uff76\uff9e")


@pytest.mark.parametrize("word", ["passport", "vi\u1ec7t", "\ud55c\uad6d\uc5b4", "\u30ac\u30b9"])
def test_a_search_finds_a_word_wherever_a_piece_ends(word: str) -> None:
    """Its letters are decomposed, so a piece could also end inside one."""
    decomposed = unicodedata.normalize("NFD", word)
    for chars_before in range(PIECE_CHARS - len(decomposed), PIECE_CHARS + 1):
        assert matches(word, " " * chars_before + decomposed)


def test_no_character_grows_much_in_a_search() -> None:
    """One that stands for a whole phrase is not spelled out, and is still found."""
    for character in filter(unicodedata.decomposition, map(chr, range(sys.maxunicode + 1))):
        assert len(" ".join(words_of(character))) <= 6
        assert character.isspace() or matches(character, f"a {character} b")


def test_only_the_authority_of_a_url_is_limited() -> None:
    """A path is not normalized, so it may be long."""
    url = f"https://b\u00fccher.test/{HOSTILE}"
    assert split_url(url) == urlsplit(url)
