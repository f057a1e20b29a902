"""A model reads in a Word or an Excel file what a person sees in it."""

from __future__ import annotations

import pytest

from tests.support.office import DATE, MONEY, PERCENT, cell, excel_file, paragraph, row, run, word_file
from worker_agent.runtime.parsing import excel_program
from worker_agent.runtime.parsing.excel_program import HIDDEN_LEFT_OUT, ROWS_LEFT_OUT, excel_text
from worker_agent.runtime.parsing.word_program import word_text

RAISED = '<w:vertAlign w:val="superscript"/>'
LOWERED = '<w:vertAlign w:val="subscript"/>'
STYLES = (
    f'<w:style w:type="character" w:styleId="Raised"><w:rPr>{RAISED}</w:rPr></w:style>'
    '<w:style w:type="paragraph" w:styleId="Step"><w:pPr><w:numPr><w:numId w:val="1"/></w:numPr></w:pPr></w:style>'
)
NUMBERING = (
    '<w:abstractNum w:abstractNumId="0">'
    '<w:lvl w:ilvl="0"><w:start w:val="1"/><w:numFmt w:val="decimal"/><w:lvlText w:val="%1."/></w:lvl>'
    '<w:lvl w:ilvl="1"><w:start w:val="1"/><w:numFmt w:val="lowerLetter"/><w:lvlText w:val="%1(%2)"/></w:lvl>'
    "</w:abstractNum>"
    '<w:num w:numId="1"><w:abstractNumId w:val="0"/></w:num>'
    '<w:num w:numId="2"><w:abstractNumId w:val="0"/>'
    '<w:lvlOverride w:ilvl="0"><w:startOverride w:val="7"/></w:lvlOverride></w:num>'
)


def word_lines(*blocks: str, **parts: str) -> list[str]:
    text = word_text(word_file("".join(blocks), styles=STYLES, numbering=NUMBERING, **parts), 1_000)
    return [line.strip() for line in text.splitlines() if line]


def item(content: str, *, list_id: int = 1, level: int = 0, properties: str = "") -> str:
    return paragraph(content, f'<w:numPr><w:ilvl w:val="{level}"/><w:numId w:val="{list_id}"/></w:numPr>{properties}')


def table_row(*texts: str, properties: str = "") -> str:
    cells = "".join(f"<w:tc>{paragraph(each)}</w:tc>" for each in texts)
    return f"<w:tr><w:trPr>{properties}</w:trPr>{cells}</w:tr>"


@pytest.mark.parametrize(
    ("runs", "text"),
    [
        (run("10") + run("6", RAISED), "10^6"),
        (run("10") + run("-", RAISED) + run("12 ", RAISED) + run("m"), "10^{-12} m"),
        (run("5 m") + run("2", '<w:rStyle w:val="Raised"/>'), "5 m^2"),
        (run("CO") + run("2", LOWERED), "CO_2"),
        ("<w:r><w:t>10</w:t><w:noBreakHyphen/><w:t>20</w:t></w:r>", "10-20"),
        ('<w:r><w:sym w:font="Symbol" w:char="F06D"/><w:t>g</w:t></w:r>', "(character F06D of the font Symbol)g"),
        ("<m:oMath><m:r><m:t>x</m:t></m:r></m:oMath>", "$x$"),
    ],
    ids=range(7),
)
def test_a_number_keeps_its_meaning(runs: str, text: str) -> None:
    """Superscripts, subscripts, special characters and equations are not flattened or dropped."""
    assert word_lines(paragraph(runs)) == [text]


def test_a_list_has_the_numbers_that_word_shows() -> None:
    """It goes on after a paragraph, and after a restart that only its first item has."""
    by_style = paragraph("Eight", '<w:pStyle w:val="Step"/>')
    blocks = [item("One"), item("Sub", level=1), paragraph("Note"), item("Two"), item("Seven", list_id=2), by_style]
    assert word_lines(*blocks) == ["1. One", "- 1(a) Sub", "Note", "2. Two", "7. Seven", "8. Eight"]


def test_tracked_changes_are_accepted() -> None:
    """A removed item gives up its number, and a removed row its place."""
    removed = "<w:del><w:r><w:delText>800</w:delText></w:r></w:del>"
    no_end = "<w:rPr><w:del/></w:rPr>"
    rows = table_row("Item", "Cost") + table_row("Tea", "3", properties="<w:del/>") + table_row("", "4")
    lines = word_lines(
        item(f"{run('Rent: ')}{removed}<w:ins>{run('900')}</w:ins><w:moveFrom>{run('Moved')}</w:moveFrom>"),
        item(removed, properties=no_end),
        item("No ", properties=no_end),
        item("pets"),
        f"<w:tbl>{rows}</w:tbl>",
    )
    assert lines[:2] == ["1. Rent: 900", "2. No pets"]
    assert [line for line in lines[2:] if line.strip("| -")] == ["| Item | Cost |", "|  | 4 |"]


def test_a_footnote_is_tied_to_its_place() -> None:
    """Its mark is no exponent, and its own text may have one."""
    reference = f'<w:r><w:rPr>{RAISED}</w:rPr><w:footnoteReference w:id="5"/></w:r>'
    note = f'<w:footnote w:id="5">{paragraph(run("per m") + run("2", RAISED))}</w:footnote>'
    assert word_lines(paragraph(run("10") + reference), footnotes=note) == ["10[^1]", "[^1]: per m^2"]


def test_a_text_box_is_read() -> None:
    """Some programs write no copy of its text for older readers."""
    box = f"<w:drawing><wps:txbx><w:txbxContent>{paragraph('Urgent')}</w:txbxContent></wps:txbx></w:drawing>"
    choice = f'<mc:AlternateContent><mc:Choice Requires="wps">{box}</mc:Choice></mc:AlternateContent>'
    assert word_lines(paragraph(f"<w:r>{choice}</w:r>")) == ["Urgent"]


def test_only_the_start_of_a_book_is_converted() -> None:
    """It is still longer than the limit, so that the model is told of the rest."""
    assert 1_000 < len(word_text(word_file(paragraph("Once upon a time.") * 1_000), 1_000)) < 3_000


def test_cells_read_as_excel_shows_them() -> None:
    """Dates, percentages and results of formulas are not raw numbers, and an empty cell keeps its column."""
    values = row(cell(46_096, DATE), cell(0.075, PERCENT), "<c/>", cell(1234.5, MONEY), "<c><f>2+3</f><v>5</v></c>")
    area = '<si><r><t>m</t></r><r><rPr><vertAlign val="superscript"/></rPr><t>2</t></r></si>'
    text = excel_text(excel_file({"Sales": values, "Units": row('<c t="s"><v>0</v></c>')}, strings=area), 1_000)
    sales, units = text.split("## Units")
    assert sales.startswith("## Sales")
    assert "| 2026-03-15 | 7.50% |  | 1,234.50 | 5 |" in sales
    assert "| m^2 |" in units


def test_a_line_break_in_a_cell_shows_no_escape() -> None:
    """Excel stores a carriage return as an escape, and escapes a text that looks like one."""
    strings = "<si><t>one_x000D_\ntwo._x000D_\n_x005F_x000D_</t></si>"
    text = excel_text(excel_file({"Notes": row('<c t="s"><v>0</v></c>')}, strings=strings), 1_000)
    assert "| one two. _x000D_ |" in text.replace("\\", "")


@pytest.mark.parametrize(
    ("formula", "settings", "shown"),
    [
        ("<c><f>SUM(A1:A2)</f><v/></c>", "", "=SUM(A1:A2)"),
        ("<c><f>SUM(A1:A2)</f><v>0</v></c>", '<calcPr fullCalcOnLoad="1"/>', "=SUM(A1:A2)"),
        ("<c><f>SUM(A1:A2)</f><v>0</v></c>", "", "0"),
        ('<c t="str"><f>""</f><v></v></c>', "", ""),
    ],
)
def test_a_formula_without_a_result_is_shown(formula: str, settings: str, shown: str) -> None:
    """A file that a program has written has no results, or has 0 for each."""
    content = excel_file({"A": row(cell(1), formula, cell(2))}, settings=settings)
    assert f"| 1 | {shown} | 2 |" in excel_text(content, 1_000)


def test_the_model_is_told_of_hidden_rows() -> None:
    """Otherwise it would take a filtered table for the whole."""
    text = excel_text(excel_file({"A": row(cell("shown")) + f'<row hidden="1">{cell("other")}</row>'}), 1_000)
    assert text.startswith(HIDDEN_LEFT_OUT)
    assert "other" not in text


@pytest.mark.parametrize(("values_max", "chars_max"), [(100, 100_000), (100_000, 3_000)])
def test_a_long_sheet_leaves_room_for_the_next(
    values_max: int, chars_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is cut after a whole row, with a note."""
    monkeypatch.setattr(excel_program, "VALUES_MAX", values_max)
    text = excel_text(excel_file({"Data": row(cell(123_456)) * 2_000, "Total": row(cell(42))}), chars_max)
    data, total = text.split("## Total")
    *_, last_row, note = data.strip().splitlines()
    assert last_row == "| 123456 |"
    assert ROWS_LEFT_OUT in note
    assert "| 42 |" in total
    assert len(text) <= chars_max
