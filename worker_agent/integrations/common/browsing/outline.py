"""Turn Playwright's ARIA snapshot of a page into text for a model, with a reference for each control. Pure.

Playwright numbers the elements of one loaded page, so on another worker "e7" could be another button. A reference is
therefore a digest of what the model has read, in two parts:

- The *identity* covers the page's URL, and the control's role, name and target. If that leaves doubt, as with the
  "Delete" of each row, it also covers the text of the row or card. It ignores what is typed or ticked.
- The *surroundings* cover the nearest other text, such as a price. They count only after the page was loaded anew,
  because on a live page that text may be a countdown.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from coordinator.apps.common.normalization import join_url, split_url

PART_CHARS_MAX = 12_000
URL_CHARS_MAX = 300
"""The longest link URL that the outline includes. A link with a longer one can still be clicked."""
BASE_CHARS_MAX = 1_000
"""How many characters of a page's base URL are used to resolve its links.

A page can give itself a URL of megabytes, which would be parsed again for each link.
"""
IDENTITY_CHARS = 6
SURROUNDINGS_CHARS = 3

_FIELD_ROLES = frozenset({"textbox", "searchbox", "combobox", "spinbutton", "slider"})
_CONTROL_ROLES = _FIELD_ROLES | {
    *("button", "link", "checkbox", "radio", "switch", "tab", "listbox", "option", "treeitem"),
    *("menuitem", "menuitemcheckbox", "menuitemradio"),
}
_ITEM_ROLES = frozenset({"row", "listitem", "alertdialog"})
_PLAIN_ROLES = frozenset({"generic", "text", "paragraph", "rowgroup", "list", "listitem", "cell", "strong", "emphasis"})
"""The ARIA roles whose names the outline omits, because they say too little to be worth their tokens."""
_STATES = ("checked", "selected", "pressed", "expanded", "disabled", "required", "invalid")


@dataclass(eq=False)
class Element:
    """A node of the snapshot."""

    role: str
    name: str = ""
    text: str = ""
    """The element's text, if that is its only content. For an input field, it is the value."""
    url: str = ""
    states: Sequence[str] = ()
    locator: str = ""
    """Playwright's reference, which is valid until the next snapshot."""
    is_control: bool = False
    reference: str = ""
    parent: Element | None = None
    children: list[Element] = field(default_factory=list)

    @property
    def kind(self) -> tuple[str, str, str]:
        """The control's role, its name or else its text, and its URL. Controls of the same kind are *twins*."""
        return self.role, self.name or self.wording, self.url

    @property
    def has_value(self) -> bool:
        """Whether a field has text, or a list has options."""
        return bool(self.text or self.children)

    @cached_property
    def wording(self) -> str:
        """The text of the element and its descendants, without the values of input fields."""
        if self.role in _FIELD_ROLES:
            return self.name
        content = [self.text, *(child.wording for child in self.children)]
        # A row or a cell is named after its content, including the values of its fields.
        name = "" if any(content) and not self.is_control else self.name
        return " ".join(filter(None, [name, *content]))

    @cached_property
    def wording_digest(self) -> str:
        """The hash of `wording`. It is cached, because thousands of links can share one paragraph."""
        return _digest(self.wording)

    def walk(self) -> Iterator[Element]:
        """Yield the element and its descendants, in document order."""
        pending = [self]
        while pending:
            element = pending.pop()
            yield element
            pending += reversed(element.children)

    def ancestors(self) -> Iterator[Element]:
        """Yield the elements around it, innermost first."""
        element = self.parent
        while element:
            yield element
            element = element.parent


class Outline:
    """A page's parsed ARIA snapshot, with a stable reference for each control."""

    def __init__(self, url: str, snapshot: list[Any]) -> None:
        self._root = _parse({"role": "generic", "children": snapshot}, base_url=url, parent=None)
        self.controls = [each for each in self._root.walk() if each.is_control]
        twins = _nearest_twins(self.controls)
        url_digest = _digest(url)
        occurrences: Counter[str] = Counter()
        for control in self.controls:
            description = json.dumps([url_digest, control.kind, _subject(control, twins[control]).wording_digest])
            occurrences[description] += 1
            identity = _digest(f"{description} {occurrences[description]}")[:IDENTITY_CHARS]
            control.reference = identity + _surroundings(control).wording_digest[:SURROUNDINGS_CHARS]

    @property
    def wording(self) -> str:
        """The page's text, apart from the values of fields."""
        return self._root.wording

    def fields_with_values(self) -> list[Element]:
        """Return the fields that are not empty."""
        return [each for each in self._root.walk() if each.role in _FIELD_ROLES and each.text]

    def find(self, reference: str, *, is_reloaded: bool = False) -> Element | None:
        """Return the control that a reference from an earlier outline stands for, if it is still there."""
        length = IDENTITY_CHARS + SURROUNDINGS_CHARS if is_reloaded else IDENTITY_CHARS
        found = [each for each in self.controls if each.reference[:length] == reference[:length]]
        return found[0] if len(found) == 1 else None

    def parts(self) -> list[str]:
        """Return the text in at least one part, each of up to PART_CHARS_MAX."""
        parts = [""]
        for line in _lines(self._root, depth=0):
            for start in range(0, len(line), PART_CHARS_MAX - 1):
                piece = line[start : start + PART_CHARS_MAX - 1] + "\n"
                if len(parts[-1]) + len(piece) > PART_CHARS_MAX:
                    parts.append("")
                parts[-1] += piece
        return parts


def _parse(node: dict[str, Any] | str, *, base_url: str, parent: Element | None) -> Element:
    if isinstance(node, str):
        return Element("text", text=_one_line(node), parent=parent)
    element = Element(
        role=node["role"],
        name=_one_line(node.get("name") or node.get("placeholder", "")),
        text=_one_line(node.get("text", "")),
        url=_target(node.get("url", ""), base_url),
        states=[state for state in _STATES if node.get(state)],
        locator=node.get("ref", ""),
        is_control="ref" in node and (node["role"] in _CONTROL_ROLES or "cursor" in node),
        parent=parent,
    )
    base_url = node.get("baseURI", base_url)
    element.children = [_parse(each, base_url=base_url, parent=element) for each in node.get("children", ())]
    return element


def _one_line(text: str) -> str:
    """Collapse whitespace to single spaces, and replace lone surrogates, which cannot be stored."""
    return " ".join(text.split()).encode(errors="replace").decode()


def _target(href: str, base_url: str) -> str:
    """Return the web page that a link leads to, or "" if it only runs a script."""
    if not href or href == "#":
        return ""
    try:
        url = join_url(base_url[:BASE_CHARS_MAX], _one_line(href))
        parts = split_url(url)
    except ValueError:
        return ""
    # Not `site_of`, which takes milliseconds for an international name. A site is checked when it is opened.
    return url if parts.scheme in ("http", "https") and parts.hostname else ""


def _nearest_twins(controls: list[Element]) -> dict[Element, list[Element]]:
    """Return for each control the previous and the next control of the same `kind`, where they exist.

    Those two are enough: an ancestor that contains any other control of that kind contains one of them.
    """
    twins: dict[Element, list[Element]] = {each: [] for each in controls}
    latest: dict[tuple[str, str, str], Element] = {}
    for control in controls:
        previous = latest.get(control.kind)
        if previous:
            twins[previous].append(control)
            twins[control].append(previous)
        latest[control.kind] = control
    return twins


def _subject(control: Element, twins: list[Element]) -> Element:
    """Return the row or card that says what a control applies to, or the control if it needs none."""
    if control.url:
        return control
    if not twins:
        items = (each for each in control.ancestors() if each.role in _ITEM_ROLES)
        return next(items, control)
    shared = {each for twin in twins for each in (twin, *twin.ancestors())}
    card = control
    for ancestor in control.ancestors():
        if ancestor in shared:
            break
        card = ancestor
    # Twins that stand side by side have no card. They are told apart by their order, while nothing there changes.
    return _surroundings(control) if card.wording == control.wording else card


def _surroundings(control: Element) -> Element:
    """Return the smallest element around a control that says more than the control."""
    return next((each for each in control.ancestors() if each.wording != control.wording), control)


def _digest(text: str) -> str:
    return base64.b32encode(hashlib.sha256(text.encode()).digest()).decode().lower()


def _lines(element: Element, *, depth: int) -> Iterator[str]:
    is_plain = element.role in _PLAIN_ROLES and not element.is_control
    if is_plain:
        line = element.text or ("" if element.children else element.name)
    else:
        line = _describe(element)
    if line:
        yield " " * depth + line
    for child in element.children:
        yield from _lines(child, depth=depth if is_plain else depth + 1)


def _describe(element: Element) -> str:
    words = [f"[{element.reference}]"] if element.is_control else []
    words.append(element.role)
    if element.name and not (element.role == "row" and element.children):
        words.append(json.dumps(element.name, ensure_ascii=False))
    words += [f"({state})" for state in element.states]
    if 0 < len(element.url) <= URL_CHARS_MAX:
        words.append(f"<{element.url}>")
    line = " ".join(words)
    return f"{line}: {element.text}" if element.text else line
