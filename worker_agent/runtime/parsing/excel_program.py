"""Print the .xlsx file on standard input as Markdown: `python excel_program.py CHARS_MAX`. See office.py.

Each visible sheet is a table. Cells read as Excel shows them, except that dates are in ISO 8601.
"""

from __future__ import annotations

import io
import re
import sys
from typing import IO
from xml.etree.ElementTree import Element, SubElement
from zipfile import ZipFile

from worker_agent.common.conversation.budget import fair_share
from worker_agent.runtime.parsing.office import descendant, elements_of, mark_scripts, qualified, read_part, to_markdown
from worker_agent.runtime.parsing.printing import print_text

VALUES_MAX = 60_000
"""How many values are read of all sheets together. A value takes at least four characters, so no more would fit."""
ROWS_LEFT_OUT = "(The rest of this sheet is left out, because it is too long.)"
HIDDEN_LEFT_OUT = "[Rows, columns or sheets that are hidden or filtered out in this file are left out.]"

_SHEET_PART = re.compile(r"xl/worksheets/[^/]+\.xml")
_STRINGS_PART = "xl/sharedStrings.xml"
_SHEET_START = re.compile(r"^(?=## )", re.MULTILINE)
_ESCAPE = re.compile(r"\\?_x(00[01][0-9A-F]|005F)\\?_")
"""How Excel stores a control character, or an underscore that would begin such an escape. Markdown may add "\\"."""
_TRUE = ("1", "true")


def excel_text(content: bytes, chars_max: int) -> str:
    """Convert a file. Raises an exception of any type if it is damaged or encrypted."""
    archive = ZipFile(io.BytesIO(content))
    workbook = read_part(archive, "xl/workbook.xml")
    calculation = descendant(workbook, "calcPr")
    is_uncalculated = calculation is not None and calculation.get("fullCalcOnLoad") in _TRUE

    # The small sheets come first, so that the large ones get what those leave.
    sheets = [each for each in archive.infolist() if _SHEET_PART.fullmatch(each.filename)]
    sheets.sort(key=lambda each: each.file_size)
    parts = {}
    values_left = VALUES_MAX
    for index, sheet in enumerate(sheets):
        root, value_count = _read_sheet(archive.open(sheet), values_left // (len(sheets) - index))
        values_left -= value_count
        _show_formulas(root, is_uncalculated=is_uncalculated)
        parts[sheet.filename] = root
    has_hidden = any(_has_hidden(each) for each in (workbook, *parts.values()))

    # The strings can be most of a file, and seldom have a superscript.
    if _STRINGS_PART in archive.namelist() and b"vertAlign" in archive.read(_STRINGS_PART):
        parts[_STRINGS_PART] = read_part(archive, _STRINGS_PART)
    for root in parts.values():
        mark_scripts(root, styles={})

    note = f"{HIDDEN_LEFT_OUT}\n\n" if has_hidden else ""
    text = _ESCAPE.sub(lambda escape: "_" if escape[1] == "005F" else "", to_markdown(archive, parts, "xlsx"))
    return note + _shorten_sheets(text, chars_max - len(note))


def _read_sheet(part: IO[bytes], values_max: int) -> tuple[Element, int]:
    """Return a sheet with only its first rows that have values, and the number of those values."""
    elements = elements_of(part)
    root = next(elements)
    row_tag = qualified("row", like=root)
    value_tags = {qualified(name, like=root) for name in ("v", "is", "f")}
    rows: list[Element] = []
    row = root
    value_count = 0
    for element in elements:
        if element.tag == row_tag:
            row = element
        elif element.tag in value_tags:
            starts_row = not rows or rows[-1] is not row
            if starts_row and value_count >= values_max:
                rows.append(_row_with_text(ROWS_LEFT_OUT, like=root))
                break
            if starts_row:
                rows.append(row)
            value_count += 1
    data = descendant(root, "sheetData")
    if data is not None:
        data[:] = rows
    return root, value_count


def _row_with_text(text: str, *, like: Element) -> Element:
    row = Element(qualified("row", like=like))
    cell = SubElement(row, qualified("c", like=like), t="str")
    SubElement(cell, qualified("v", like=like)).text = text
    return row


def _show_formulas(sheet: Element, *, is_uncalculated: bool) -> None:
    """Put each formula whose result was not saved in the place of that result. Programs save none, or 0."""
    value_tag = qualified("v", like=sheet)
    formula_tag = qualified("f", like=sheet)
    for cell in sheet.iter(qualified("c", like=sheet)):
        formula = cell.find(formula_tag)
        if formula is None:
            continue
        result = cell.findtext(value_tag)
        is_empty_string = result == "" and cell.get("t") == "str"
        is_placeholder = result == "0" and is_uncalculated
        if is_empty_string or (result and not is_placeholder):
            continue
        value = Element(value_tag)
        # Only the first of the cells that share a formula has its text.
        value.text = f"={formula.text or '(a copy of an earlier formula)'}"
        cell[:] = [value]
        cell.set("t", "str")


def _has_hidden(root: Element) -> bool:
    sheets = root.iter(qualified("sheet", like=root))
    lines = [*root.iter(qualified("row", like=root)), *root.iter(qualified("col", like=root))]
    has_hidden_sheet = any(each.get("state", "visible") != "visible" for each in sheets)
    return has_hidden_sheet or any(each.get("hidden") in _TRUE for each in lines)


def _shorten_sheets(text: str, chars_max: int) -> str:
    """Cut the longest sheets after a row, so that a summary behind them is still read."""
    sheets = _SHEET_START.split(text)
    share = fair_share([len(each) for each in sheets], chars_max)
    ending = f"\n{ROWS_LEFT_OUT}\n\n"
    shortened = []
    for sheet in sheets:
        if len(sheet) <= share:
            shortened.append(sheet)
        else:
            whole_rows, _, _ = sheet[: share - len(ending)].rpartition("\n")
            shortened.append(whole_rows + ending)
    return "".join(shortened)


def main(chars_max: int) -> int:
    """Return the exit status."""
    return print_text(excel_text(sys.stdin.buffer.read(), chars_max), chars_max)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
