"""Sign requests as Twilio, a Standard Webhooks sender and Google Pub/Sub do."""

import base64
import json
import time
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode
from uuid import uuid4

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from google.auth import crypt, jwt
from standardwebhooks.webhooks import Webhook
from twilio.request_validator import RequestValidator

PUBLIC_URL = "https://agent.example.com"
TWILIO_TOKEN = "twilio-secret-0123456789"
SECRET = "whsec_" + base64.b64encode(b"standard-secret-0123456789").decode()
ENVIRONMENT = {"TWILIO_AUTH_TOKEN": TWILIO_TOKEN, "PUBLIC_URL": PUBLIC_URL}


class Signed(NamedTuple):
    """The arguments of `AppTester.webhook`."""

    url: str
    body: bytes
    headers: dict[str, str]


class GoogleKey:
    """Signs pushes to /in, for the audience `aud` and the service account `push@p`."""

    def __init__(self) -> None:
        key, encoding = rsa.generate_private_key(65537, 2048), serialization.Encoding.PEM
        self._private = key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        self.public = key.public_key().public_bytes(encoding, serialization.PublicFormat.PKCS1).decode()

    def push(self, key_id: str = "a", data: bytes = b"\xfbhi", **changes: object) -> Signed:
        """Sign a message whose id is `key_id`. `changes` replace claims of the token."""
        claims = {"iss": "https://accounts.google.com", "aud": "aud", "email": "push@p", "email_verified": True}
        claims |= {"iat": int(time.time()), "exp": int(time.time()) + 600} | changes
        library: Any = jwt, crypt
        token = library[0].encode(library[1].RSASigner.from_string(self._private, key_id), claims).decode()
        body = {"subscription": "s", "message": {"messageId": key_id, "data": base64.b64encode(data).decode()}}
        return Signed("/in", json.dumps(body).encode(), {"Authorization": f"Bearer {token}"})


def twilio_request(url: str, **fields: str) -> Signed:
    """Sign a form for a path or a public URL."""
    url, fields = url.removeprefix(PUBLIC_URL), {"AccountSid": "AC" + "0" * 32, "To": "+15550000000", **fields}
    signature = RequestValidator(TWILIO_TOKEN).compute_signature(PUBLIC_URL + url, fields)
    return Signed(url, urlencode(fields).encode(), {"X-Twilio-Signature": signature})


def sms(sender: str, text: str) -> Signed:
    """Sign a new text message."""
    return twilio_request("/sms", Body=text, From=sender, FromCity="OSLO", MessageSid=f"SM{uuid4().hex}")


def standard_request(path: str, event: Any, event_id: str = "", at: datetime | None = None) -> Signed:
    """Sign an event."""
    body, event_id, at = json.dumps(event), event_id or uuid4().hex, at or datetime.now(UTC)
    signature = Webhook(SECRET).sign(event_id, at, body)
    headers = {"webhook-id": event_id, "webhook-timestamp": str(int(at.timestamp())), "webhook-signature": signature}
    return Signed(path, body.encode(), headers)
