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

from worker_agent.channels import reasons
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
    """A mail cannot be verified as written by its claimed sender."""

    def __init__(self, reason: reasons.Reason) -> None:
        super().__init__(reason.text)
        self.reason = reason


class Signed(NamedTuple):
    """What identifies a verified mail."""

    fingerprint: str
    """A hash of the date, subject and body without white space. It is the same in every copy that verifies."""
    date_s: float
    """The signed Date header, in Unix seconds."""
    covers_recipient: bool
    """Whether the signature shows that it was written to us. If not, it needs a token (link_tokens.py)."""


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
    """Check that a mail was written by its `claimed_sender`, and names the recipient.

    Raises:
        Unverified: It has no valid signature of its sender's own domain that covers what we rely on.
        Outage: It may have one, but DNS is failing.
    """
    import dkim

    sender = claimed_sender(raw)
    if not sender:
        raise Unverified(reasons.MALFORMED)
    head, _, body = raw.partition(b"\r\n\r\n")
    fields, _ = dkim.rfc822_parse(head)
    headers = {name.lower(): value for name, value in fields}
    signatures = [value for name, value in fields if name.lower() == b"dkim-signature"]
    sender_domain = sender.partition("@")[2].encode()
    reason = reasons.OTHER_DOMAIN if signatures else reasons.UNSIGNED
    dns_failure = None
    without_recipient = None
    for index, signature in enumerate(signatures[:SIGNATURES_MAX]):
        if len(signature) > SIGNATURE_BYTES_MAX:
            reason = reasons.INVALID_SIGNATURE
            continue
        try:
            tags = dkim.parse_tag_value(signature)
            if tags[b"d"].lower() != sender_domain:  # Not even a parent domain, which could be a public suffix.
                continue
            _check_strength(tags, headers)
            signed = _identify(headers, body, covers_recipient=_covers_recipient(tags, headers, recipient))
            key = _fetch_key(resolver, tags[b"s"] + b"._domainkey." + tags[b"d"] + b".")
        except Outage as error:  # A later signature may still be valid.
            dns_failure = error
            continue
        except Unverified as error:
            reason = error.reason
            continue
        except Exception:  # Malformed input makes the libraries raise many types.
            reason = reasons.INVALID_SIGNATURE
            continue
        if not key or len(key) > KEY_BYTES_MAX or not _is_valid(raw, index, key):
            reason = reasons.INVALID_SIGNATURE
        elif signed.covers_recipient:
            return signed
        else:  # A company's gateway may have added a signature that does.
            without_recipient = signed
    if without_recipient:
        return without_recipient
    raise dns_failure or Unverified(reason)


def _is_valid(raw: bytes, index: int, key: bytes) -> bool:
    verification = in_turn(partial(run_program, "dkim_program", raw, [str(index), key.hex()]))
    return verification.result().has_succeeded


def _identify(headers: dict[bytes, bytes], body: bytes, *, covers_recipient: bool) -> Signed:
    # Not by the Message-ID, which many providers do not sign. A copy may differ in white space and still verify.
    date = headers[b"date"]
    subject = headers.get(b"subject", b"")
    content = b" ".join(part.translate(None, b" \t\r\n\v\f") for part in (date, subject, body))
    return Signed(
        fingerprint=hashlib.sha256(content).hexdigest()[:32],
        date_s=utils.parsedate_to_datetime(date.decode()).timestamp(),
        covers_recipient=covers_recipient,
    )


def _check_strength(tags: dict[bytes, bytes], headers: dict[bytes, bytes]) -> None:
    """Raise Unverified unless a signature, if it is valid, shows that the sender wrote all of this.

    The tags are those of RFC 6376, section 3.5.
    """
    if not re.fullmatch(rb"[\w.-]+", tags[b"s"]):  # The selector becomes part of a DNS name.
        raise Unverified(reasons.INVALID_SIGNATURE)
    relied_on = {b"from", b"date", b"subject"} & headers.keys()
    covers_headers = b"date" in headers and relied_on <= _signed_names(tags)
    covers_body = b"l" not in tags  # A limit on the signed length would let anybody append text.
    if tags[b"a"] != b"rsa-sha256" or not covers_headers or not covers_body:
        raise Unverified(reasons.WEAK_SIGNATURE)


def _covers_recipient(tags: dict[bytes, bytes], headers: dict[bytes, bytes], recipient: str) -> bool:
    """Return whether a signature covers a header that names the recipient.

    Raises:
        Unverified: No header names it, or the signature shows that the mail was written to somebody else.
    """
    signed = _signed_names(tags)
    naming = {name for name in (b"to", b"cc") if recipient.lower() in _addresses(headers.get(name, b""))}
    if naming & signed:
        return True
    if not naming or b"to" in signed:
        raise Unverified(reasons.OTHER_RECIPIENT)
    return False


def _signed_names(tags: dict[bytes, bytes]) -> set[bytes]:
    return {name.strip().lower() for name in tags[b"h"].split(b":")}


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
