"""The code blocks of the documentation. .github/CONTRIBUTING.md says what each kind means."""

import re
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tools.dev.environment import ROOT
from tools.docs.site.pages import DOCS

FENCE = re.compile(
    r"^(?:<!-- (?:not run: (?P<reason>[^\n]+)|run by: (?P<runner>\S+)) -->\n)?"
    r" *```(?P<language>\w*)(?P<info>[^\n]*)\n(?P<code>.*?)^ *```$",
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
    runner: str
    """The test file that runs it, if it needs more than the `clusterctl dev` that the other samples share."""
    heading: str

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
    heading, end = "", 0
    for fence in FENCE.finditer(text):
        heading, end = [heading, *re.findall(r"(?m)^#+ (.*)", text[end : fence.start()])][-1], fence.end()
        code, file, line = dedent(fence["code"]), "", text.count("\n", 0, fence.start("code"))
        if title := re.search(r'title="([^" ]+)( \(continued\))?"', fence["info"]):
            file = title[1]
            code = files[file] = f"{files[file]}\n{code}" if title[2] else code
        if fence["language"] != "text":
            place, reason, runner = f"{page_name(page)}:{line}", fence["reason"] or "", fence["runner"] or ""
            samples.append(Sample(place, fence["language"], code, file, reason, runner, heading))
    return samples


def file_sample(page: str, name: str) -> str:
    """Return the code of a file that a page shows in one block."""
    (path,) = (each for each in PAGES if page_name(each) == page)
    (code,) = (each.code for each in read_samples(path) if each.file == name)
    return code


def blocks(page: str, heading: str) -> list[str]:
    """Return the code of a section's `run by` blocks."""
    (path,) = (each for each in PAGES if page_name(each) == page)
    return [each.code for each in read_samples(path) if each.runner and each.heading == heading]


def block(page: str, heading: str) -> str:
    """Return the code of a section's only `run by` block."""
    (code,) = blocks(page, heading)
    return code
