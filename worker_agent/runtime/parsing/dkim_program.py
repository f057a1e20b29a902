"""Verify one signature of the mail on standard input: `python dkim_program.py INDEX KEY_HEX`. See process.py."""

from __future__ import annotations

import re
import sys

import dkim


def is_valid(raw: bytes, index: int, key: bytes) -> bool:
    """Return whether a mail's DKIM signature matches a key, which is the text of a DNS record."""
    try:
        verifier = dkim.DKIM(raw)
        signatures = [value for name, value in verifier.headers if name.lower() == b"dkim-signature"]
        tags = dkim.parse_tag_value(signatures[index])
        # dkimpy needs quadratic time for a run of spaces in a relaxed body. Shortening runs keeps the hash.
        if tags.get(b"c", b"").endswith(b"/relaxed"):
            verifier.body = re.sub(rb"[ \t]{2,}", b" ", verifier.body)
        return bool(verifier.verify(index, lambda name, timeout: key))
    except Exception:  # Malformed input makes dkimpy raise many types.
        return False


if __name__ == "__main__":
    is_verified = is_valid(sys.stdin.buffer.read(), int(sys.argv[1]), bytes.fromhex(sys.argv[2]))
    sys.exit(0 if is_verified else 1)
