"""Mark the characters that a reader cannot see, in a text that they are asked to approve. Pure.

Invariant: an invisible character stays only where it is part of the spelling of a visible one beside it. Few can
stand in any such place, so they hide no more than a choice between similar words would.

The ranges are written out, so that the result does not depend on Python's version of Unicode. The patterns are compiled
when they are first needed, so that no command starts more slowly.

This runs on an event loop that users share. Each pattern starts with a set of characters, so that `re` skips all others
without trying a rule. It then steps back over that character to try the rules. Python code runs only for a flag, and
for a limited number of marks.
"""

from __future__ import annotations

import json
import re
from itertools import islice

EXACT_MARKS_MAX = 1_000
"""How many runs get a mark that names a character. 100,000 such marks would take a third of a second."""
SHORT_MARK = "[U+...]"

IGNORABLE = (
    r"\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200a-\u200f\u2060-\u206f\u2800\u3164\ufe00-\ufe0f\ufeff"
    r"\uffa0\ufff0-\ufffb\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)
"""Unicode's default ignorable code points except the overrides of direction, and a few other blanks."""
_CONTROLS = r"\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e"
_RARE_BLANKS = r"\u1680\u2000-\u2008\u205f\u2d7f\ufffc\U0001107f\U00013430-\U00013442\U00016fe4\U0001d159"
_WITHOUT_GLYPH = r"\ud800-\uf8ff\ufdd0-\ufdef\ufffe\uffff\U0001fffe\U0001ffff\U0002fffe\U0002ffff\U0003fffe-\U0010ffff"
"""Surrogates, private use, noncharacters and the empty planes."""
_INVISIBLE = f"[{IGNORABLE}{_CONTROLS}{_RARE_BLANKS}{_WITHOUT_GLYPH}]"
_SPACE = r"[ \t\xa0\u2009\u202f\u3000]"
"""The blanks of ordinary text. They are seen as a gap, except at the end of a line."""

_EMOJI = (
    r"[\xa9\xae\u203c\u2049\u2122\u2139\u2194-\u21aa\u231a-\u23fa\u24c2\u25aa-\u27bf\u2934\u2935\u2b05-\u2b55"
    r"\u3030\u303d\u3297\u3299\U0001f000-\U0001faff]"
)
_ARABIC = r"[\u0620-\u06ff\u0750-\u077f\u08a0-\u08ff]"
_RIGHT_TO_LEFT = rf"(?:[\u05b0-\u05f4]|{_ARABIC})"
_INDIC = r"[\u0900-\u0dff]"
_VIRAMA = r"[\u094d\u09cd\u0a4d\u0acd\u0b4d\u0bcd\u0c4d\u0ccd\u0d4d\u0dca\u1039\u103a\u17d2]"
_UNSPACED = r"[\u0e00-\u109f\u1780-\u17b3\u17b6-\u17ff]"
"""Thai, Lao, Tibetan, Burmese and Khmer."""


def _flag(region: str) -> str:
    tags = "".join(chr(0xE0000 + ord(letter)) for letter in region)
    return f"\N{WAVING BLACK FLAG}{tags}\N{CANCEL TAG}"


TAGGED_FLAGS = (_flag("gbeng"), _flag("gbsct"), _flag("gbwls"))
"""The only emoji with tag characters. With other tags, the black flag would hide any text."""

_SPELLING = rf"""
      \r\n
    | (?<={_EMOJI}) [\ufe0e\ufe0f]  # Drawn as text, or in colour.
    | (?: (?<={_EMOJI}) | (?<={_EMOJI}\ufe0f) ) \u200d (?={_EMOJI})  # A family, or a profession.
    | (?<=[0-9*\#]) \ufe0f (?=\u20e3)  # A keycap.
    | (?<={_ARABIC}) \u200c  # The half-space of Persian.
    | (?<=[A-Za-z0-9)»"]) \u200c (?={_ARABIC})  # The same before the suffix of a foreign word or a quotation.
    | (?<={_RIGHT_TO_LEFT}) [\u200e\u200f] (?!{_RIGHT_TO_LEFT})  # A mark of direction, at either end of a word.
    | (?<={_RIGHT_TO_LEFT}[.,:!?)]) \u200f
    | (?:^|(?<=[ ])) \u200f (?={_RIGHT_TO_LEFT})
    | (?<={_ARABIC}) \u200d (?!{_ARABIC})  # The joined form of a last letter, as in abbreviations.
    | (?<={_VIRAMA}) [\u200c\u200d]  # The forms of Indic conjuncts.
    | (?<={_INDIC}) [\u200c\u200d] (?={_VIRAMA})
    | (?<={_UNSPACED}) \u200b (?={_UNSPACED})  # The boundary of a word.
    | (?<=[\u1820-\u18aa]) [\u180b-\u180f]  # The forms of Mongolian letters.
    | (?<=[\u3400-\u9fff]) [\U000e0100\U000e0101]  # Japanese names. All 240 selectors would hide a byte each.
"""
_FLAG_ENDINGS = "|".join(f"(?<={flag[:2]}){flag[2:]}" for flag in TAGGED_FLAGS)
"""What follows the first tag of a flag."""
_REST_OF_RUN = rf"{_INVISIBLE}*(?<!\r(?=\n))"
"""It leaves a line break whole."""
_INVISIBLE_RUN = rf"""(?mx)
    {_INVISIBLE} (?<! (?={_SPELLING}) . )
    (?: (?P<flag> {_FLAG_ENDINGS} ) | {_REST_OF_RUN} )
"""
_ANY_INVISIBLE_RUN = _INVISIBLE + _REST_OF_RUN
"""Also matches spelling, and so needs no time for its rules."""

_CODE_IN_GAP = rf"""
      [ ]*+ {_SPACE}++ \r?$  # Blanks at the end of a line, unless all are plain spaces.
    | (?=[ \t\u3000]*+[\xa0\u2009\u202f]) {_SPACE}{{3}}  # A mix of widths in one gap is a code.
    | \t*+ [ ]++ \t++ [ ]++ \t  # So are spaces and tabs that alternate.
"""
_CODED_GAP = rf"""(?mx)
    {_SPACE} (?={_SPACE}|\r|$)  # This rules out the gap between two words at once.
    (?<= (?<!{_SPACE}) (?={_CODE_IN_GAP}) . ) {_SPACE}*+
"""

_JSON_PIECE = r'(?s)("(?:[^"\\]++|\\.)*"?|[^" \t\r\n]+)'
"""A string, or anything else but the white space between values."""
_VALID_STRING = r'"(?:[^"\\\x00-\x1f]++|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*"'


def reveal(text: str) -> str:
    """Replace each run of invisible characters with a mark, such as "[U+202E]"."""
    text = _mark_runs(text, _CODED_GAP, past_limit=_CODED_GAP)
    return _mark_runs(text, _INVISIBLE_RUN, past_limit=_ANY_INVISIBLE_RUN)


def reveal_in_json(text: str) -> str:
    """Apply `reveal` to the keys and strings of JSON, including their escapes. The text need not be valid."""
    parts = re.split(_JSON_PIECE, text)
    pieces = dict.fromkeys(parts[1::2])  # In order, so that the same pieces get the exact marks each time.
    strings = list(filter(re.compile(_VALID_STRING).fullmatch, pieces))
    valid = set(strings)
    others = [piece for piece in pieces if piece not in valid]

    replacements = dict(zip(others, _reveal_each(others), strict=True))
    values = json.loads(f"[{','.join(strings)}]")
    encode = json.JSONEncoder(ensure_ascii=False).encode
    for string, value, shown in zip(strings, values, _reveal_each(values), strict=True):
        if shown != value:
            replacements[string] = encode(shown)
    return "".join([replacements.get(part, part) for part in parts])


def _reveal_each(texts: list[str]) -> list[str]:
    """Apply `reveal` to many texts in one call, which is several times faster if they are short."""
    # With a plain "\n" between them, a text's final "\r" would pass for a part of that line break.
    joined = "".join([f"{text}\r\n" for text in texts])
    shown = reveal(joined)
    if shown == joined:
        return texts
    lines = iter(shown.split("\n"))  # A mark neither adds nor removes a line.
    return ["\n".join(islice(lines, text.count("\n") + 1)).removesuffix("\r") for text in texts]


def _mark_runs(text: str, pattern: str, *, past_limit: str) -> str:
    """Mark the matches of `pattern`. If they are too many, give those of `past_limit` in the rest a short mark."""
    runs = (match for match in re.finditer(pattern, text) if match.lastgroup != "flag")
    shown = []
    position = 0
    for run in islice(runs, EXACT_MARKS_MAX):
        shown += [text[position : run.start()], _mark(run[0])]
        position = run.end()
    rest = text[position:]
    if next(runs, None):
        rest = re.sub(past_limit, SHORT_MARK, rest)
    return "".join(shown) + rest


def _mark(run: str) -> str:
    first = f"U+{ord(run[0]):04X}"
    # A mark for each character would bury the visible text, and be read aloud or paid for as SMS.
    return f"[{first}]" if len(run) == 1 else f"[{len(run)} invisible characters: {first}...]"
