"""Decode a text that tells its encoding, by a byte order mark or a label. For the rest, see encoding_program.py.

These functions take linear time, so they need no process of their own.
"""

from __future__ import annotations

import codecs
from typing import cast

import webencodings  # type: ignore[import-untyped]

_PYTHON_CODECS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape")
"""Python decodes these, but they are not charsets. The first two take quadratic time."""
_WIDER_CODECS = {
    "gbk": "gb18030",
    "iso-2022-jp": "iso2022_jp_ext",
    "euc-kr": "cp949",
    "shift_jis": "cp932",
    "big5": "big5hkscs",
}
"""Python's codecs of these names lack characters that a browser reads. webencodings 0.6 maps only the last three."""
_NOT_FOR_MAIL = ("replacement", "x-user-defined", "utf-16le")
"""What browsers make of labels that mean more in a mail: ISO-2022-KR is text, and UTF-16 may have either byte order."""


def codec_of(label: str) -> str | None:
    """Return Python's codec for a charset. Mail programs use labels as browsers do, where "gb2312" means a superset."""
    try:
        encoding = webencodings.lookup(label)
        if encoding and encoding.name not in _NOT_FOR_MAIL:
            label = _WIDER_CODECS.get(encoding.name, encoding.codec_info.name)
        codec = codecs.lookup(label).name
        "a".encode(codec)  # Some codecs, such as "hex", are not for text.
    except LookupError, ValueError:  # Real mail has charsets such as "unknown-8bit".
        return None
    return None if codec in _PYTHON_CODECS else codec


def decode(content: bytes, codec: str) -> str:
    """Decode by the byte order mark, or else with a codec. An invalid byte becomes U+FFFD."""
    text, _ = webencodings.decode(content, webencodings.Encoding(codec, codecs.lookup(codec)))
    return cast(str, text)


def decode_unicode(content: bytes, *, is_cut: bool = False) -> str | None:
    """Return a text that is valid UTF-8, or valid under its byte order mark, and None for anything else.

    Args:
        is_cut: The content is the start of a file, and may end inside a character.
    """
    try:
        text: str = webencodings.IncrementalDecoder("utf-8", errors="strict").decode(content, final=not is_cut)
    except UnicodeDecodeError:
        return None
    # UTF-16 without a mark, UTF-32 and ISO-2022 can be valid too.
    return None if "\0" in text or "\x1b$" in text else text


def decode_declared(content: bytes, label: str) -> str | None:
    """Decode a text by its label, which may be empty or unknown. Return None if its encoding must be detected."""
    codec = codec_of(label)
    if codec is None:
        return decode_unicode(content)
    if codec == "cp1252":  # Scripts put "us-ascii" or "iso-8859-1" on UTF-8, and nobody means "Ã¼".
        return decode_unicode(content) or decode(content, codec)
    return decode(content, codec)
