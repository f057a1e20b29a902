"""Verify Twilio's requests for messages and calls.

Twilio signs the URL followed by the sorted names and values, with nothing between them. Whoever has seen a request can
therefore move the boundaries and keep the signature. Three rules make that useless:

1. An event is identified by its signature, so a rearranged request is a redelivery.
2. `From` is a number, and no other place in the signed text could be read as that field, with a sender of any kind.
3. The fields begin at the first "AccountSid" in the signed text. So the query is fixed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from urllib.parse import urlencode, urlsplit

from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from worker_agent.webhooks.model import Verifier, WebhookRequest

BODY_BYTES_MAX = 64 << 10
"""A message has up to 1,600 characters, each of up to 12 bytes. Decoding precedes the check of the signature."""

_ALGORITHMS = ("HMAC_SHA1", "HMAC_SHA256")
_NUMBER = r"(?:(?:whatsapp|messenger|rcs):)?\+?[0-9]{3,20}"
_SENDER = re.compile(r"From\S")
"""Could begin the real sender: a number, a SIP or client address, "Anonymous" or an alphanumeric id."""
_ADDRESS = re.compile(r"From(?:\+?[0-9]{3}|\w{1,20}:)")
_PLACES = ("FromCity", "FromCountry", "FromState", "FromZip")
_NAME = re.compile(r"[A-Za-z][^+]*")


class Signatures:
    """Checks `X-Twilio-Signature` with the account's auth token, and with its shared key if it has one."""

    def __init__(self, auth_token: str, shared_key: str) -> None:
        with requires_extra("webhooks", "Twilio"):
            from twilio.request_validator import RequestValidator
        if not auth_token:
            raise ValueError("the Twilio auth token is empty; copy it from the Twilio console")
        self._validators = [RequestValidator(each) for each in (auth_token, shared_key) if each]
        self._has_shared_key = bool(shared_key)

    def check(self, request: WebhookRequest, urls: Sequence[str]) -> str:
        """Return the signature of a request for one of these URLs. Raises Forbidden."""
        from twilio.request_validator import get_signature_algorithm

        signature = request.headers.get("x-twilio-signature", "")
        settings = request.headers.get("x-twilio-webhooks-signature-settings", "")
        algorithm = get_signature_algorithm(settings).upper()
        if algorithm not in _ALGORITHMS:  # The library would write a line to the log for each such request.
            raise Forbidden(f"the signature's algorithm is unknown; choose {' or '.join(_ALGORITHMS)} at Twilio")
        if signature and len(request.body) <= BODY_BYTES_MAX:
            with suppress(InvalidRequest, ValueError):
                for validator, url in product(self._validators, urls):
                    if validator.validate(url, request.form, signature, algorithm):
                        return signature
        if settings and not self._has_shared_key:
            raise Forbidden("the request says that a shared key has signed it; pass that key's secret as shared_key")
        secret = "shared_key" if settings else "the auth token"
        raise Forbidden(f"X-Twilio-Signature is missing or wrong; check {secret} and the url")


class Twilio(Verifier):
    """Accepts Twilio's form requests. `request.form["From"]` and `request.query` can be trusted."""

    covers_path = True
    wait_s_max = 12.0
    """Twilio gives up after 15 s."""
    remember_s = 100 * 366 * DAY_S
    """The signature has no time, so a captured request stays valid."""

    def __init__(self, auth_token: str, *, url: str, shared_key: str = "") -> None:
        """Create a verifier.

        Args:
            auth_token: The account's auth token.
            url: The public address that precedes the webhook's path, such as "https://agent.example.com". Twilio signs
                it, and a proxy's headers could be forged.
            shared_key: The secret of the shared key, if a webhook rule in Twilio's console signs with one.

        Raises:
            ValueError: An argument is invalid.
            ConfigError: The webhooks extra is not installed.
        """
        self._signatures = Signatures(auth_token, shared_key)
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or re.search("[?#@]", url):
            raise ValueError("invalid url for Twilio; give the public address, such as https://agent.example.com")
        self._url = url.rstrip("/")

    async def verify(self, request: WebhookRequest) -> str:
        """Return a digest of the signature, or the id in a `resume_url`.

        Args:
            request: The request as it arrived.

        Raises:
            Forbidden: The request is not genuine.
            InvalidRequest: The body or the query is malformed.
        """
        url = self._url + request.path + (f"?{request.query_string}" if request.query_string else "")
        signature = self._signatures.check(request, [url])
        _check_boundaries(url, request.form)
        if resumed := request.query.get("resume"):
            return resumed
        if request.form.keys() & {"Digits", "SpeechResult"} and not request.query.get("turn"):
            raise InvalidRequest(
                "a caller who repeats an answer would look like a redelivery; "
                "give the TwiML verb `action=twilio.next_turn_url(request)`"
            )
        return hashlib.sha256(signature.encode()).hexdigest()[:32]

    def next_turn_url(self, request: WebhookRequest, path: str = "") -> str:
        """Return the `action` for a `<Gather>` that answers a request.

        Args:
            request: The verified request.
            path: The webhook that takes the next turn. By default, the same one.
        """
        return self._link(request, path or request.path, "turn")

    def resume_url(self, request: WebhookRequest) -> str:
        """Return the URL for a `<Redirect>` that goes on waiting for the task of `request`.

        The webhook's function runs again, and must name the same task and user. Its arguments are then not used.

        Args:
            request: The verified request.
        """
        return self._link(request, request.path, "resume")

    def _link(self, request: WebhookRequest, path: str, name: str) -> str:
        """Keep the app's own query parameters, by which it may choose the task or the user."""
        kept = {key: value for key, value in request.query.items() if key not in ("turn", "resume")}
        return f"{self._url}{path}?{urlencode(kept | {name: request.id})}"


def _check_boundaries(url: str, form: dict[str, str]) -> None:
    if min(form, default="") != "AccountSid" or "AccountSid" in url or not all(map(_NAME.fullmatch, form)):
        raise Forbidden("the request does not have the form fields of a Twilio message or call")
    if "From" in form and not re.fullmatch(_NUMBER, form["From"]):
        raise Forbidden("From is not a number; anonymous, SIP, client and alphanumeric senders cannot be verified")
    is_call = "CallSid" in "".join(name + form[name] for name in sorted(form))
    # The signed text, without each "From" that is accounted for.
    parts = {name: name + form[name] for name in sorted(form)}
    if "From" in form:
        parts |= {name: parts[name].replace("From", "-", 1) for name in ("From", *_PLACES) if name in form}
        if re.fullmatch(f"({_NUMBER})?", form.get("ForwardedFrom", "-")):
            parts["ForwardedFrom"] = "-"
    has_address = _ADDRESS.search("".join(parts.values()))
    if "From" in form and "Body" in form and not is_call:
        # Allow "Fromage". An alphanumeric id is too short to hold a phone number, and its sender sets no later field.
        parts["Body"] = "-"
    if has_address or _SENDER.search("".join(parts.values())):
        raise Forbidden('the sender is ambiguous, because another field contains "From" directly followed by text')
