"""The rules of a search: its limits, what matches, and the excerpt that shows it. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator

from coordinator.api.v1.thread_pb2 import ThreadSearch
from coordinator.apps.common.normalization import normalize, split_between_letters
from coordinator.apps.threads.model import check_thread_id
from coordinator.common.model.errors import InvalidRequest

QUERY_CHARS_MAX = 200
MATCHES_DEFAULT = 20
MATCHES_MAX = 100
EXCERPT_CHARS = 300
PIECE_CHARS = 4_096
"""How much of a text is examined in one step."""
_CHARS_BEFORE_WORD = 80
_POSITION_STEP_CHARS = 16
_WORD_WORK_MAX = 100
"""Python finds a longer word in a whole piece in linear time."""
_NORMALIZING_WORK = 200
"""Normalizing a character takes about as long as this many comparisons."""

_WORD_SIGNS = [*range(0x3300, 0x3358), 0x321D, 0x321E, 0xFDFA, 0xFDFB]
"""Each stands for a Japanese, Korean or Arabic word or phrase, which NFKC would spell out in up to 18 letters."""
_ANY_WORD_SIGN = re.compile(f"[{''.join(map(chr, _WORD_SIGNS))}]")
_PLACEHOLDERS = {sign: 0xD800 + index for index, sign in enumerate(_WORD_SIGNS)}
"""Surrogates, which NFKC leaves alone and no stored text has. So such a sign matches only itself."""


def new_search(query: str, *, thread: str, start: str, limit: int) -> ThreadSearch:
    """Return the request for a page of a search. Raises InvalidRequest."""
    try:
        search = ThreadSearch(query=query, thread=thread, start=start, limit=limit)
    except TypeError, ValueError:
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


def words_of(query: str) -> list[str]:
    """Return what a text must all contain. They may be parts of longer words, because some scripts have no spaces."""
    return list(dict.fromkeys(_fold(query).split()))


class TextSearch:
    """The search of one text, in short steps. Its cost is up to the text's length times the query's."""

    def __init__(self, text: str, words: list[str]) -> None:
        self._text = text
        self._first_word = words[0]
        self._missing = words
        self._piece_start = 0
        """Where the piece starts in which the first word ends."""
        self._folded_offset = 0
        """Where that word starts in the folded piece. It is negative if the word starts in the piece before."""

    @property
    def is_match(self) -> bool:
        """Whether `steps` has found all the words."""
        return not self._missing

    def steps(self) -> Iterator[int]:
        """Examine the text. After each piece, yield its work: an estimate of the comparisons in the worst case."""
        piece_start = 0
        overlap = ""
        for piece in split_between_letters(self._text, PIECE_CHARS):
            folded = overlap + _fold(piece)
            wanted = self._missing
            self._missing = [word for word in wanted if word not in folded]
            if self._first_word in wanted and self._first_word not in self._missing:
                self._piece_start = piece_start
                self._folded_offset = folded.find(self._first_word) - len(overlap)

            work_per_char = sum(min(len(word), _WORD_WORK_MAX) for word in wanted)
            if not piece.isascii():
                work_per_char += _NORMALIZING_WORK
            yield len(folded) * work_per_char
            if not self._missing:
                return
            piece_start += len(piece)
            overlap = folded[-max(map(len, wanted)) :]  # A word may continue in the next piece.

    def excerpt(self) -> str:
        """Return the part of a matching text around the first word."""
        start = min(self._locate_first_word() - _CHARS_BEFORE_WORD, len(self._text) - EXCERPT_CHARS)
        start = max(0, start)
        return self._text[start : start + EXCERPT_CHARS]

    def _locate_first_word(self) -> int:
        """Return about where it is in the text. Folding changes lengths, so fold the piece again up to that word."""
        position = self._piece_start
        remaining = self._folded_offset
        for part in split_between_letters(self._text[position : position + PIECE_CHARS], _POSITION_STEP_CHARS):
            folded_chars = len(_fold(part))
            if folded_chars > remaining:
                break
            position += len(part)
            remaining -= folded_chars
        return position + remaining


def _fold(text: str) -> str:
    """Remove the differences of case, and between the encodings of one letter."""
    if not text.isascii() and _ANY_WORD_SIGN.search(text):
        text = text.translate(_PLACEHOLDERS)
    return normalize(text).casefold()
