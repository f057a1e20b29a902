"""MkDocs hooks that fill in the references, and bring linked files of the repository into the site.

Pages use relative links, so they also work on GitHub. A target outside tools/docs becomes a page under repository/.
For language models, the site also has each page's Markdown, and a list of the pages in llms.txt.
"""

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from tools.dev.environment import ROOT
from tools.docs.site import llms
from tools.docs.site.pages import DOCS, LINK
from tools.docs.site.references import REFERENCES

_UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"
_IMAGES = (".png", ".svg")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Point each link at its target's place in the site, and add the targets that are not there yet."""
    pending = [(DOCS / file.src_uri, file) for file in files.documentation_pages()]

    def relink(source: Path, text: str) -> str:
        def replace(link: re.Match[str]) -> str:
            if not link["path"] or not (target := (source.parent / link["path"]).resolve()).is_file():
                return link[0]  # MkDocs reports a missing one.
            if (uri := _uri(target)) not in files.src_uris:
                files.append(file := File.generated(config, uri, content=_content(target)))
                if target.suffix == ".md":
                    pending.append((target, file))
            return Path(os.path.relpath(uri, Path(_uri(source)).parent)).as_posix() + link["anchor"]

        return LINK.sub(replace, text)

    for source, file in pending:
        file.content_string = relink(source, file.content_string)
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replace each placeholder with its reference."""
    return re.sub(r"(?m)^\*`python3 tools/docs` generates the (.+) here\.\*$", _generate, markdown)


def on_env(env: object, config: MkDocsConfig, files: Files) -> object:
    """Write the files for language models. By now, every page has its title and its references."""
    llms.write(config, files)
    return env


def _generate(placeholder: re.Match[str]) -> str:
    return "\n\n".join(REFERENCES[placeholder[1]]())


def _uri(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    name = path.relative_to(ROOT).as_posix().lstrip(".")  # MkDocs leaves out hidden directories.
    return f"repository/{name}" + ("" if path.suffix in (".md", *_IMAGES) else ".md")


def _content(path: Path) -> str | bytes:
    if path.suffix in _IMAGES:
        return path.read_bytes()
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return text
    return f"{_UNSEARCHED}# `{path.relative_to(ROOT).as_posix()}`\n\n````{path.suffix[1:]}\n{text}\n````\n"
