"""The only way in which a command prints. Everything is escaped here, so commands need not know what is untrusted.

A `str` is one line, and its newlines are escaped like any other control character. Only a `Block` spans lines. Build
one with `join_lines`, `join_sections`, `multiline` or a function of `table.py`. Concatenating or formatting a block
gives a plain `str` again, so a mistake shows up as an escaped newline and never as a forged line.
"""

from __future__ import annotations

import codecs
import sys
from typing import IO, Any

import click

from coordinator.common.model.escaping import escape, safe_json


class Block(str):
    """Escaped text whose line breaks are intended."""

    __slots__ = ()


def safe(text: str) -> str:
    """Escape a line. A block is returned as it is."""
    return text if isinstance(text, Block) else escape(text)


def join_lines(*parts: str) -> Block:
    """Put lines and blocks below each other."""
    return Block("\n".join(map(safe, parts)))


def join_sections(*parts: str) -> Block:
    """Put lines and blocks below each other with blank lines between them, leaving out empty ones."""
    return Block("\n\n".join(safe(part) for part in parts if part))


def multiline(text: str, prefix: str = "") -> Block:
    """Keep the newlines and tabs of a document. Give untrusted text a `prefix` if other output surrounds it."""
    return Block("\n".join(escape(prefix + line, keep="\t") for line in text.split("\n")))


def json_text(value: object, indent: int | None = None) -> Block:
    """Format a value as JSON, losslessly."""
    return Block(safe_json(value, indent=indent))


def yaml_text(value: object, width: int = 100) -> Block:
    """Format a value as YAML, losslessly."""
    from coordinator.common.console.yaml_output import dump_yaml

    return multiline(dump_yaml(value, width).rstrip("\n"))


def echo(text: str, *, err: bool = False, file: IO[Any] | None = None, newline: bool = True) -> None:
    """Print a line or a block to standard output, standard error or `file`."""
    click.echo(safe(text), file=file, err=err, nl=newline)


class RawOutput:
    """Writes bytes to standard output: exactly to a pipe or a file, and as escaped text to a terminal."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")

    def write(self, data: bytes, *, is_last: bool = False) -> None:
        """Write a chunk, which may end within a character unless it is the last."""
        if sys.stdout.isatty():
            click.echo(multiline(self._decoder.decode(data, is_last).replace("\r\n", "\n")), nl=False)
        else:
            click.echo(data, nl=False)
