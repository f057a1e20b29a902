"""The rules of a search: its limits, what matches, and the excerpt that shows it. Pure."""

from __future__ import annotations

import re

from coordinator.api.v1.thread_pb2 import ThreadSearch
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.normalization import normalize
from coordinator.features.threads.model import check_thread_id

QUERY_CHARS_MAX = 200
MATCHES_DEFAULT = 20
MATCHES_MAX = 100
EXCERPT_CHARS = 300
_CHARS_BEFORE_WORD = 80


def new_search(query: str, *, thread: str, start: str, limit: int) -> ThreadSearch:
    """Return the request for a page of a search. Raises InvalidRequest."""
    try:
        search = ThreadSearch(query=query, thread=thread, start=start, limit=limit)
    except (TypeError, ValueError):
        raise InvalidRequest(
            f"cannot search for {query!r:.100} with limit {limit!r:.30}; use text and a count"
        ) from None
    check_search(search)
    return search


def check_search(search: ThreadSearch) -> None:
    """Raise InvalidRequest unless a search is within the limits."""
    if not search.query.strip() or len(search.query) > QUERY_CHARS_MAX:
        raise InvalidRequest(f"invalid query {search.query[:100]!r}; use 1 to {QUERY_CHARS_MAX} characters")
    if search.limit > MATCHES_MAX:
        raise InvalidRequest(f"limit {search.limit} is too large; use at most {MATCHES_MAX}")
    if search.thread:
        check_thread_id(search.thread)


class Query:
    """Words that a text must all contain. They may be parts of longer words, because some scripts have no spaces."""

    def __init__(self, text: str) -> None:
        self._words = _fold(text).split()
        self._first_word = re.compile(re.escape(text.split()[0]), re.IGNORECASE)

    def matches(self, text: str) -> bool:
        """Return whether a text has all the words."""
        folded = _fold(text)
        for word in self._words:  # A generator would double the time of a search.
            if word not in folded:
                return False
        return True

    def excerpt(self, text: str) -> str:
        """Return the part of a matching text around the first word, or else its beginning."""
        found = self._first_word.search(text)  # Folding can change a text's length, so its positions are of no use.
        start = max(0, found.start() - _CHARS_BEFORE_WORD) if found else 0
        start = min(start, max(0, len(text) - EXCERPT_CHARS))
        return text[start : start + EXCERPT_CHARS]


def _fold(text: str) -> str:
    """Remove the differences of case, and between the encodings of one letter."""
    return normalize(text).casefold()
