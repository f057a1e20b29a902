r"""A rule for markdown-it-py that keeps paths and regular expressions as they were written.

"\*" is an escape in "5\*3", and two characters in "C:\data\*.txt". The word around it decides. A writer who has
left one backslash of a word unescaped has escaped none, so such a word is literal.
The pages have the same rule in coordinator/apps/common/web/static/backslashes.js.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from weakref import WeakKeyDictionary

from markdown_it.rules_inline import StateInline

CODE_SPAN = re.compile(r"(?<![`\\])(`{1,3})(?!`).*?(?<!`)\1(?!`)")
"""Longer fences are not recognized, which keeps the time linear."""

_PATH_START = re.compile(
    r"""
      (?<![A-Za-z0-9]) [A-Za-z] : \\   # C:\a
    | ^ [("'*]* (?:\.\.?|~|\\) \\      # .\a ..\a ~\a \\server
    | (?:%\w+%|\$env:\w+) \\           # %TEMP%\a $env:TEMP\a
    """,
    re.VERBOSE | re.ASCII,
)
_PATH_CONTINUATION = re.compile(r"[^\\]*(?:[^\W_]|\))\\")
r"""The rest of a folder's name that has a space, as in "C:\My Files\_old"."""
_CLAUSE_ENDS = "\n.,;:!?"
_UNESCAPED_BACKSLASH = re.compile(
    r"""
      \\ [^*_`~$\[\]<>&!#.)+|-]                # What follows is no markup, so nobody means to escape it.
    | (?<![0-9]) \\ [.)] | \\ [.)] [^*_]       # These are markup only at the end of a list's number.
    | [^+|-] \\ [+|-] | \\ [+-] [?*]           # These start a list or a table, but not in a word or before ? and *.
    | [A-Za-z0-9] \\ \* \. (?:\w|\*$)          # src\*.js
    | ^ \^                                     # An anchored regular expression.
    | ^ \\ $                                   # A command that continues on the next line.
    """,
    re.VERBOSE | re.ASCII,
)
_MARKUP = re.compile(
    r"""
      \\ \*\* (?=[\\/]|\.\w)                   # src\**\*.js
    | \\ (?=\*\*|$)                            # The stars may end bold text, as in **C:\data\**.
    | \\ _+                                    # src\__init__.py
    | \\ [!-/:-@\[-`{-~]                       # Before any ASCII punctuation.
    | (?<=[^("'\[*_]) [*_] (?![*_]|[.,;:!?)"'\]]*$)  # Emphasis can surround the word, but not start or end in it.
    """,
    re.VERBOSE | re.ASCII,
)
"""The parts of a literal word that the parser would otherwise drop."""

_literals_by_state: WeakKeyDictionary[StateInline, dict[int, str]] = WeakKeyDictionary()


def literal_markup(state: StateInline, is_silent: bool) -> bool:
    """Take a backslash or a marker in a literal word as text."""
    if state.src[state.pos] not in "\\*_":
        return False
    if state not in _literals_by_state:
        _literals_by_state[state] = _find_literals(state.src)
    text = _literals_by_state[state].get(state.pos)
    if text is None or state.pos + len(text) > state.posMax:
        return False
    if not is_silent:
        state.push("text_special", "", 0).content = text
    state.pos += len(text)
    return True


def _find_literals(source: str) -> dict[int, str]:
    """Return the markup in the literal words of a block, by its offset."""
    if "\\" not in source:
        return {}
    prose = CODE_SPAN.sub(lambda code: " " * len(code[0]), source)
    return {
        word.start() + markup.start(): markup[0]
        for word in _literal_words(prose)
        for markup in _MARKUP.finditer(word[0])
    }


def _literal_words(prose: str) -> Iterator[re.Match[str]]:
    is_in_path = False
    for match in re.finditer(r"\S+|\n", prose):
        word = match[0]
        if "\\" in word:
            continues_path = is_in_path and _PATH_CONTINUATION.match(word)
            is_in_path = bool(continues_path or _PATH_START.search(word))
            if is_in_path or _UNESCAPED_BACKSLASH.search(word):
                yield match
        if word[-1] in _CLAUSE_ENDS:
            is_in_path = False
