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

from coordinator.common.model.normalization import MARKS_MAX, join_url, normalize, split_url
from coordinator.features.connections.model import is_secure_url
from coordinator.features.threads.search import Query
from worker_agent.runtime.browser.sites import named_sites, site_of

HOSTILE = "a" + "\u0301" * 2_000 + "\u0316" * 2_000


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
        pytest.param(lambda text: Query("word").matches(text), id="search"),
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
    assert Query("caf\u00e9 vi\u1ec7t \u30ac").matches(f"CAFE\u0301 {HOSTILE} Vie\u0302\u0323t \uff76\uff9e")


def test_only_the_authority_of_a_url_is_limited() -> None:
    """A path is not normalized, so it may be long."""
    url = f"https://b\u00fccher.test/{HOSTILE}"
    assert split_url(url) == urlsplit(url)
