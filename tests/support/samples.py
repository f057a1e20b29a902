"""The code blocks of the documentation. .github/CONTRIBUTING.md says what each kind means."""

import re
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tools.dev.environment import ROOT
from tools.docs.site.pages import DOCS

FENCE = re.compile(
    r"^(?:<!-- not run: (?P<reason>[^\n]+) -->\n)? *```(?P<language>\w*)(?P<info>[^\n]*)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)
PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
RUNNABLE = ("sh", "console", "python")


class Sample(NamedTuple):
    """One block. The code of a file that is continued includes its earlier parts."""

    place: str
    language: str
    code: str
    file: str
    reason: str
    """Why it cannot run in the tests, if so."""

    def commands(self) -> list[tuple[str, str | None]]:
        """Return each shell script, with its output if the page shows that."""
        if self.language == "console":
            return re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", self.code)
        return [(self.code, None)] if self.language == "sh" else []


def page_name(page: Path) -> str:
    """Return a page's name in test ids."""
    return page.relative_to(ROOT).as_posix().removeprefix("tools/docs/")


def read_samples(page: Path) -> list[Sample]:
    """Return a page's blocks, except for plain text."""
    text, samples, files = page.read_text(encoding="utf-8"), [], dict[str, str]()
    for block in FENCE.finditer(text):
        code, file, line = dedent(block["code"]), "", text.count("\n", 0, block.start("code"))
        if title := re.search(r'title="([^" ]+)( \(continued\))?"', block["info"]):
            file = title[1]
            code = files[file] = f"{files[file]}\n{code}" if title[2] else code
        if block["language"] != "text":
            samples.append(Sample(f"{page_name(page)}:{line}", block["language"], code, file, block["reason"] or ""))
    return samples
