"""Read the text files and the piped input that an operator gives us.

`decoding` has the rule for encodings. Here every line end also becomes a line feed, as in Python's text mode.
"""

import io
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from coordinator.common.config.decoding import UndecodableText, decode, decode_stream
from coordinator.common.model.errors import ConfigError

STANDARD_INPUT = "standard input"


def read_text(path: Path) -> str:
    """Return a file's text. Raises ConfigError, whose cause is the OSError if there was one."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from error
    return decode_text(data, str(path))


def decode_text(data: bytes, source: str) -> str:
    """Return the text of a file's bytes. `source` names the file in errors. Raises ConfigError."""
    try:
        text = decode(data, source)
    except UndecodableText as error:
        raise ConfigError([str(error)]) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_standard_input() -> str:
    """Return all of the piped input. Raises ConfigError."""
    return decode_text(sys.stdin.buffer.read(), STANDARD_INPUT)


def read_file_or_input(path: Path) -> str:
    """Return a file's text, or the piped input if the path is "-". Raises ConfigError."""
    return read_standard_input() if str(path) == "-" else read_text(path)


def read_piped_lines(pipe: io.BufferedIOBase) -> Iterator[str]:
    """Yield each line of the piped input as soon as it has arrived, without its line end. Raises ConfigError."""
    chunks = iter(partial(pipe.read1, io.DEFAULT_BUFFER_SIZE), b"")
    unfinished = ""
    try:
        for text in decode_stream(chunks, STANDARD_INPUT):
            *lines, unfinished = (unfinished + text).split("\n")
            for line in lines:
                yield line.removesuffix("\r")
    except UndecodableText as error:
        raise ConfigError([str(error)]) from None
    if unfinished:
        yield unfinished
