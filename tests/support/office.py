"""Write small Word and Excel files from fragments of their XML."""

from __future__ import annotations

import io
from zipfile import ZIP_DEFLATED, ZipFile

_SCHEMAS = "http://schemas.openxmlformats.org"
_RELATIONSHIPS = f"{_SCHEMAS}/officeDocument/2006/relationships"
_WORD = (
    f'xmlns:w="{_SCHEMAS}/wordprocessingml/2006/main" xmlns:m="{_SCHEMAS}/officeDocument/2006/math" '
    f'xmlns:mc="{_SCHEMAS}/markup-compatibility/2006" '
    'xmlns:wps="http://schemas.microsoft.com/office/word/2010/wordprocessingShape"'
)
_EXCEL = f'xmlns="{_SCHEMAS}/spreadsheetml/2006/main" xmlns:r="{_RELATIONSHIPS}"'
PERCENT, DATE, MONEY = 1, 2, 3
"""The styles of `excel_file`."""


def archive(parts: dict[str, str]) -> bytes:
    content = io.BytesIO()
    with ZipFile(content, "w", ZIP_DEFLATED) as file:
        for name, text in parts.items():
            file.writestr(name, text)
    return content.getvalue()


def run(text: str, properties: str = "") -> str:
    return f'<w:r><w:rPr>{properties}</w:rPr><w:t xml:space="preserve">{text}</w:t></w:r>'


def paragraph(content: str, properties: str = "") -> str:
    """`content` is XML, or a plain text."""
    return f"<w:p><w:pPr>{properties}</w:pPr>{content if content.startswith('<') else run(content)}</w:p>"


def word_file(body: str, **others: str) -> bytes:
    """`others` has the contents of parts such as `styles`, `numbering` and `footnotes`."""
    parts = {"document": f"<w:body>{body}</w:body>", **others}
    return archive({f"word/{name}.xml": f"<w:{name} {_WORD}>{xml}</w:{name}>" for name, xml in parts.items()})


def cell(value: str | float, style: int = 0) -> str:
    if isinstance(value, str):
        return f'<c t="inlineStr"><is><t>{value}</t></is></c>'
    return f'<c s="{style}"><v>{value}</v></c>'


def row(*cells: str) -> str:
    return f"<row>{''.join(cells)}</row>"


def excel_file(sheets: dict[str, str], *, settings: str = "", strings: str = "") -> bytes:
    """`sheets` has the rows of each sheet, and `settings` further elements of the workbook."""
    entries = "".join(f'<sheet name="{name}" sheetId="{n}" r:id="s{n}"/>' for n, name in enumerate(sheets, 1))
    links = "".join(
        f'<Relationship Id="s{n}" Type="{_RELATIONSHIPS}/worksheet" Target="worksheets/sheet{n}.xml"/>'
        for n, _ in enumerate(sheets, 1)
    )
    formats = "".join(f'<xf numFmtId="{each}"/>' for each in (0, 10, 14, 4))
    parts = {
        "xl/workbook.xml": f"<workbook {_EXCEL}><sheets>{entries}</sheets>{settings}</workbook>",
        "xl/_rels/workbook.xml.rels": (
            f'<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">{links}</Relationships>'
        ),
        "xl/styles.xml": f"<styleSheet {_EXCEL}><cellXfs>{formats}</cellXfs></styleSheet>",
        "xl/sharedStrings.xml": f"<sst {_EXCEL}>{strings}</sst>",
    }
    for number, rows in enumerate(sheets.values(), 1):
        parts[f"xl/worksheets/sheet{number}.xml"] = f"<worksheet {_EXCEL}><sheetData>{rows}</sheetData></worksheet>"
    return archive(parts)
