"""Decide how much of a conversation a model gets. Pure.

A provider caches the beginning of a prompt, so these rules change that beginning as rarely as they can. They need no
memory of earlier decisions to do so.

Sizes are estimates, because every model has its own tokenizer. If one is too low, the provider's refusal corrects it.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

TOKEN_BYTES = 4
MESSAGE_TOKENS = 4
"""The estimated overhead of one message in tokens, in addition to its content."""
FILE_TOKENS = 1_000
"""The estimated tokens of any image or document. The real number has little to do with its size in bytes."""
SHARE_TOKENS_MIN = 50
"""The fewest tokens that `fair_share` gives a text. Fewer would leave little more than the truncation note."""
RECENT_TURNS = 4
"""How many of the latest turns are not summarized, as long as they fit half of the history's token limit."""
_SHORTENED = "\n[{count:,} bytes are left out here, because the whole is too long.]\n"
_SHORTENED_PATTERN = re.compile(r"\[(\d[\d,]{0,14}) bytes are left out here, because the whole is too long\.\]")
_NOTES_MAX = 50
"""A user can type such notes, and each costs its reader a search."""


class HistoryLimits(NamedTuple):
    """The sizes that apply to a thread's history, in tokens."""

    configured_tokens: int
    """The value of the setting `llm.history_tokens_max`."""
    window_tokens: int
    """The model's context window, or 0 if it is unknown."""

    @property
    def summary_tokens(self) -> int:
        """The history size, in tokens, above which the oldest turns are summarized."""
        if not self.window_tokens:
            return self.configured_tokens
        return min(self.configured_tokens, self.window_tokens // 2)

    @property
    def history_tokens(self) -> int:
        """The history size, in tokens, above which the oldest turns are left out of the prompt.

        It is larger than `summary_tokens`, which gives the summary time to arrive.
        """
        if not self.window_tokens:
            return 2 * self.configured_tokens
        return min(2 * self.configured_tokens, self.window_tokens * 3 // 4)


def text_tokens(text: str) -> int:
    """Estimate the tokens of a text."""
    return len(text.encode(errors="replace")) // TOKEN_BYTES


def shorten(text: str, tokens_max: int) -> str:
    """Return a text, shortened to about `tokens_max` tokens if necessary by replacing its middle with a note."""
    data = text.encode(errors="replace")
    if len(data) // TOKEN_BYTES <= tokens_max:
        return text
    half = max(1, (tokens_max * TOKEN_BYTES - len(_SHORTENED)) // 2)
    return without_middle(text, len(data) - 2 * half)


def without_middle(text: str, size_bytes: int) -> str:
    """Return a text with a note in place of so many bytes in its middle, or the whole if it has too few."""
    data = text.encode(errors="replace")
    half = (len(data) - size_bytes) // 2
    if half < 1:
        return text
    note = _SHORTENED.format(count=size_bytes)
    return data[:half].decode(errors="ignore") + note + data[-half:].decode(errors="ignore")


def left_out_sizes(text: str) -> list[int]:
    """Return the numbers of bytes that the last notes of `shorten` in a text stand for."""
    return [int(each.replace(",", "")) for each in _SHORTENED_PATTERN.findall(text)[-_NOTES_MAX:]]


def fair_share(sizes: Sequence[int], total: int) -> int:
    """Return the size to which the largest of some texts must be shortened, so that all of them fit `total`."""
    left = total
    for index, size in enumerate(sorted(sizes)):
        share = left // (len(sizes) - index)
        if size > share:
            return max(share, SHARE_TOKENS_MIN)
        left -= size
    return total


def first_kept(starts: Sequence[int], sizes: Sequence[int], room: int) -> int:
    """Return the index of the oldest turn to keep, so that the turns from there on fit `room`.

    Any cut that fills between half and all of the room will do. The cut is made at the position in that range with
    the most trailing zero bits, because that choice stays the same while many more turns are added.

    Args:
        starts: For each turn, a number that never changes, such as its position. They ascend.
        sizes: The size of each turn.
    """
    earliest = _first_that_fits(sizes, room)
    if earliest in (0, len(sizes)):
        return earliest
    latest = min(_first_that_fits(sizes, room // 2), len(sizes) - 1)
    # The highest bit in which the bounds differ is set in the upper one. Clear all the bits below it.
    low_bits = (starts[earliest - 1] ^ starts[latest]).bit_length() - 1
    return bisect_left(starts, starts[latest] >> low_bits << low_bits)


def count_to_summarize(sizes: Sequence[int], tokens_max: int) -> int:
    """Return how many of the oldest turns a summary should cover, if the history's limit is `tokens_max`."""
    before_last_quarter = _first_that_fits(sizes, tokens_max // 4)
    before_recent = max(len(sizes) - RECENT_TURNS, _first_that_fits(sizes, tokens_max // 2))
    return min(before_last_quarter, before_recent)


def _first_that_fits(sizes: Sequence[int], room: int) -> int:
    """Return the lowest index from which on the sizes add up to at most `room`."""
    for index in reversed(range(len(sizes))):
        room -= sizes[index]
        if room < 0:
            return index + 1
    return 0
