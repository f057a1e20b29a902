"""Decide from its DKIM signature whether a mail was written by its sender, and to us.

A signature proves little by itself: anybody can sign with their own domain, add headers to a signed mail, or pass it
on to another recipient. `Authentication-Results` is ignored, because a sender can write that too.
"""

from __future__ import annotations

import hashlib
import re
from email import utils
from functools import partial
from typing import Any, NamedTuple

from worker_agent.errors import Outage
from worker_agent.runtime.parsing.process import in_turn, run_program

HEAD_BYTES_MAX = 64_000
SIGNATURES_MAX = 3
SIGNATURE_BYTES_MAX = 4_000
KEY_BYTES_MAX = 4_000
DNS_TIMEOUT_S = 5

_HEAD = re.compile(rb"(?:[!-9;-~]++:[^\r\n]*+\r\n(?:[ \t][^\r\n]*+\r\n)*+)++\r\n")
"""Matches a well-formed header block.

It rejects bare line breaks and other faults, on which dkimpy and the standard parser would see different headers.
"""
_FROM = re.compile(rb"""(?:(?:"(?:[^"\\]|\\.)*+"|[^"<>@,;:\\])*+(<))?(?P<address>[\w.+'=-]++@[A-Za-z0-9.-]++)(?(1)>)""")
"""One ASCII address, bare or as `Name <address>`. Lower case would turn some other letters into ASCII ones."""
_SINGLE = (b"from", b"to", b"cc", b"subject", b"date", b"content-type", b"content-transfer-encoding")
"""The headers that may occur only once.

A signature covers the last header of a name, so a forger could add another one above it.
"""


class Unverified(Exception):
    """A mail cannot be verified as written by its claimed sender. The error's message says why."""


class Signed(NamedTuple):
    """What identifies a verified mail."""

    fingerprint: str
    """A hash of the date, subject and body without white space. It is the same in every copy that verifies."""
    date_s: float
    """The signed Date header, in Unix seconds."""


def claimed_sender(raw: bytes) -> str:
    """Return the one From address in lower case, or "" if the headers are malformed or ambiguous."""
    import dkim

    head = _HEAD.match(raw, 0, HEAD_BYTES_MAX)
    if head is None:
        return ""
    fields, _ = dkim.rfc822_parse(head[0])
    names = [name.lower() for name, _ in fields]
    if any(names.count(name) > 1 for name in _SINGLE):
        return ""
    headers = {name.lower(): value for name, value in fields}
    sender = _FROM.fullmatch(headers.get(b"from", b"").strip())
    return sender["address"].decode().lower() if sender else ""


def verify(raw: bytes, recipient: str, resolver: Any = None) -> Signed:
    """Check that a mail was written by its `claimed_sender`, to the recipient.

    Raises:
        Unverified: It has no valid signature of its sender's own domain that covers what we rely on.
        Outage: It may have one, but DNS is failing.
    """
    import dkim

    sender = claimed_sender(raw)
    if not sender:
        raise Unverified("its headers are malformed or ambiguous")
    head, _, body = raw.partition(b"\r\n\r\n")
    fields, _ = dkim.rfc822_parse(head)
    headers = {name.lower(): value for name, value in fields}
    signatures = [value for name, value in fields if name.lower() == b"dkim-signature"]
    dns_failure = None
    for index, signature in enumerate(signatures[:SIGNATURES_MAX]):
        if len(signature) > SIGNATURE_BYTES_MAX:
            continue
        try:
            tags = dkim.parse_tag_value(signature)
            if not _is_sufficient(tags, headers, sender=sender, recipient=recipient):
                continue
            key = _fetch_key(resolver, tags[b"s"] + b"._domainkey." + tags[b"d"] + b".")
            signed = _identify(headers, body)
        except Outage as error:  # A later signature may still be valid.
            dns_failure = error
            continue
        except Exception:  # Malformed input makes the libraries raise many types.
            continue
        if key and len(key) <= KEY_BYTES_MAX and _is_valid(raw, index, key):
            return signed
    if dns_failure:
        raise dns_failure
    raise Unverified("no valid DKIM signature of its domain covers its body, date, subject and To or Cc")


def _is_valid(raw: bytes, index: int, key: bytes) -> bool:
    verification = in_turn(partial(run_program, "dkim_program", raw, [str(index), key.hex()]))
    return verification.result().has_succeeded


def _identify(headers: dict[bytes, bytes], body: bytes) -> Signed:
    # Not by the Message-ID, which many providers do not sign. A copy may differ in white space and still verify.
    date = headers[b"date"]
    subject = headers.get(b"subject", b"")
    content = b" ".join(part.translate(None, b" \t\r\n\v\f") for part in (date, subject, body))
    return Signed(
        fingerprint=hashlib.sha256(content).hexdigest()[:32],
        date_s=utils.parsedate_to_datetime(date.decode()).timestamp(),
    )


def _is_sufficient(tags: dict[bytes, bytes], headers: dict[bytes, bytes], *, sender: str, recipient: str) -> bool:
    """Return whether a signature, if it is valid, shows that the sender wrote all of this to the recipient.

    The tags are those of RFC 6376, section 3.5.
    """
    sender_domain = sender.partition("@")[2].encode()
    if tags[b"d"].lower() != sender_domain:  # Not even a parent domain, which could be a public suffix.
        return False
    if tags[b"a"] != b"rsa-sha256":
        return False
    if not re.fullmatch(rb"[\w.-]+", tags[b"s"]):  # The selector becomes part of a DNS name.
        return False
    if b"l" in tags:  # A limit on the signed length would let anybody append text.
        return False
    signed = {name.strip().lower() for name in tags[b"h"].split(b":")} & headers.keys()
    relied_on = {b"from", b"date", b"subject"} & headers.keys()
    if not relied_on <= signed:
        return False
    return any(recipient.lower() in _addresses(headers[name]) for name in signed & {b"to", b"cc"})


def _addresses(header: bytes) -> list[str]:
    unfolded = " ".join(header.decode("ascii", "replace").split())
    return [address.lower() for _, address in utils.getaddresses([unfolded])]


def _fetch_key(resolver: Any, name: bytes) -> bytes | None:
    from dns import exception
    from dns import resolver as dns

    try:
        records = (resolver or dns).resolve(name.decode(), "TXT", lifetime=DNS_TIMEOUT_S)
        return b"".join(records[0].strings)
    except dns.NXDOMAIN, dns.NoAnswer:
        return None
    except (exception.Timeout, dns.NoNameservers, dns.NoResolverConfiguration) as error:
        raise Outage(f"cannot look up {name.decode()}: {error}") from None
