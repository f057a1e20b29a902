"""Turn an operator's bytes into text: UTF-8, or the UTF-16 that a byte order mark announces.

Nothing is guessed, and no byte is replaced. Most callers want `text_files`. This module imports nothing from the
project, so that the script that starts jobs can use it. Errors never quote the content, which may be a secret.
"""

import os
from collections.abc import Iterable, Iterator

import webencodings  # type: ignore[import-untyped]

LIBRARY_DIRECTORY: str = os.path.dirname(os.path.dirname(webencodings.__file__))
"""What a Python that runs without site-packages needs on its path to import this module."""

_NUL_PROBLEM = "has a NUL character, so it is binary, UTF-32, or UTF-16 without a byte order mark; save it as UTF-8"


class UndecodableText(ValueError):
    """Bytes are not text in a supported encoding. The message names the source and the remedy."""


def decode(data: bytes, source: str) -> str:
    """Return the text without its byte order mark. `source` names the input in errors. Raises UndecodableText."""
    text: str
    try:
        text, _ = webencodings.decode(data, webencodings.UTF8, errors="strict")
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        raise UndecodableText(f"{source}:{line}: {_explain(error)}") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise UndecodableText(f"{source}:{line}: {_NUL_PROBLEM}")
    return text


def decode_secret(data: bytes, source: str) -> str:
    """Decode a secret, for which a refusal has a second remedy. Raises UndecodableText."""
    try:
        return decode(data, source)
    except UndecodableText as error:
        raise UndecodableText(f"{error}, or encode binary data in base64") from None


def decode_stream(chunks: Iterable[bytes], source: str) -> Iterator[str]:
    """Decode like `decode`, but without waiting for the end of the input. Raises UndecodableText."""
    decoder = webencodings.IncrementalDecoder(webencodings.UTF8, errors="strict")
    try:
        for chunk in chunks:
            # The decoder waits for three bytes to rule out a mark, but a first line such as "y" is shorter.
            is_whole_line = decoder.encoding is None and chunk.isascii() and chunk.endswith(b"\n")
            text = decoder.decode(chunk, final=is_whole_line)
            if "\0" in text:
                raise UndecodableText(f"{source}: {_NUL_PROBLEM}")
            yield text
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise UndecodableText(f"{source}: {_explain(error)}") from None


def _explain(error: UnicodeDecodeError) -> str:
    return f"is not {error.encoding.upper()} text; save it as UTF-8"
