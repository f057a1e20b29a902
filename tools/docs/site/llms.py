"""Write the site for language models, as https://llmstxt.org proposes: each page as Markdown, and a list of them."""

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import Files
from mkdocs.structure.pages import Page
from mkdocs.utils import write_file


def write(config: MkDocsConfig, files: Files) -> None:
    """Write llms.txt and the Markdown files into the site's directory. The pages must have been read."""
    site = Path(config.site_dir)
    pages = [file.page for file in files.documentation_pages() if file.page]
    for page in pages:
        write_file((page.markdown or "").encode(), str(site / page.file.src_uri))

    lines = [f"# {config.site_name}", "", f"> {config.site_description}"]
    for section, members in groupby(_in_navigation_order(pages), _section_title):
        lines += ["", f"## {section}", ""]
        lines += [f"- [{page.title}]({config.site_url or ''}{_best_uri(page)})" for page in members]
    write_file("\n".join([*lines, ""]).encode(), str(site / "llms.txt"))


def _in_navigation_order(pages: list[Page]) -> Iterator[Page]:
    page: Page | None = next(each for each in pages if each.file.src_uri == "index.md")
    while page:
        yield page
        page = page.next_page


def _section_title(page: Page) -> str:
    return page.parent.title if page.parent else "Pages"


def _best_uri(page: Page) -> str:
    # mkdocstrings turns a ":::" line straight into HTML, so the Markdown of such a page lacks the docstrings.
    has_docstrings = "\n::: " in (page.markdown or "")
    return page.file.dest_uri if has_docstrings else page.file.src_uri
