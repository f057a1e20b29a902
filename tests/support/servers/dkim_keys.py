"""A DNS server on loopback that publishes one DKIM key for every domain, and mail that is signed with it."""

from __future__ import annotations

import base64
import socketserver
import threading
from email import policy, utils
from email.message import EmailMessage
from functools import cache
from typing import Any

import dkim
import dns.message
import dns.rcode
import dns.resolver
import dns.rrset
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

ASSISTANT = "assistant@agent.example"
SIGNED = ("from", "to", "cc", "subject", "date")
"""Like several large providers, leave out the Message-ID and the content type."""
SIGNED_BY_MICROSOFT = ("from", "date", "subject", "message-id", "content-type", "mime-version")
"""Outlook.com and Microsoft 365 sign these and a header of their own, but neither To nor Cc (seen in November 2026)."""


@cache
def _key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65_537, 2_048)


def compose(sender: str, text: str = "hi", *files: tuple[bytes, str], **headers: str | None) -> bytes:
    """Return an unsigned mail to the assistant. A header of None is left out."""
    message = EmailMessage(policy.SMTP)
    defaults = {"From": sender, "To": ASSISTANT, "Subject": "Re: chat", "Date": utils.formatdate()}
    for name, value in {**defaults, "Message_ID": utils.make_msgid(domain="example.com"), **headers}.items():
        if value is not None:
            message.set_raw(name.replace("_", "-"), value)
    message.set_content(text)
    for content, name in files:
        message.add_attachment(content, "application", "pdf", filename=name)
    return message.as_bytes(policy=policy.SMTP.clone(refold_source="none"))


def sign(raw: bytes, domain: str = "example.com", selector: str = "key", **options: Any) -> bytes:
    """Add a signature. Only the selector "key" has a key."""
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL
    pem = _key().private_bytes(encoding, form, serialization.NoEncryption())
    options = {"include_headers": SIGNED, "canonicalize": (b"relaxed", b"relaxed"), **options}
    return bytes(dkim.sign(raw, selector.encode(), domain.encode(), pem, **options)) + raw


def from_outlook(sender: str, text: str = "hi", *files: tuple[bytes, str], **headers: str | None) -> bytes:
    """Return a mail that is signed as Microsoft does it."""
    return sign(compose(sender, text, *files, **headers), include_headers=SIGNED_BY_MICROSOFT)


def resolver(port: int) -> dns.resolver.Resolver:
    """Return a resolver that asks only the server on a port."""
    made = dns.resolver.Resolver(configure=False)
    made.port, made.nameservers = port, ["127.0.0.1"]
    return made


class _Handler(socketserver.BaseRequestHandler):
    server: KeyServer

    def handle(self) -> None:
        query = dns.message.from_wire(self.request[0])
        response, name = dns.message.make_response(query), str(query.question[0].name)
        self.server.asked.append(name)
        if name in self.server.failing:
            response.set_rcode(dns.rcode.SERVFAIL)
        elif name.startswith("key._domainkey."):
            response.answer.append(dns.rrset.from_text(name, 0, "IN", "TXT", self.server.record))
        else:
            response.set_rcode(dns.rcode.NXDOMAIN)
        self.request[1].sendto(response.to_wire(max_size=4_096), self.client_address)


class KeyServer(socketserver.UDPServer):
    """Records the names that it is `asked` for, and answers SERVFAIL for those in `failing`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port = self.server_address[1]
        self.asked: list[str] = []
        self.failing: set[str] = set()
        der = (
            _key()
            .public_key()
            .public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        )
        key = base64.b64encode(der).decode()
        self.record = f'"v=DKIM1; p={key[:200]}" "{key[200:]}"'
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()
