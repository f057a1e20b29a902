"""The join token format, and the signature that proves possession of a token."""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from coordinator.api.v1.enrolment_pb2 import JoinRequest
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.join_token import JOIN_TOKEN_PREFIX

KEY_BYTES = 32
DEFAULT_TTL_S = 900.0
JOIN_PATH = "/join"


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A signing key and the hash of the CA to trust. The key is generated unless it is given."""

    ca_hash: bytes = b""
    """Empty for a plaintext cluster."""
    secret: bytes = field(default_factory=lambda: secrets.token_bytes(KEY_BYTES), repr=False)

    @classmethod
    def decode(cls, text: str) -> JoinToken:
        """Parse a token. Raises InvalidRequest, without quoting the text."""
        # The hash comes first, so that a truncated token cannot pass for a plaintext one.
        match = re.fullmatch(JOIN_TOKEN_PREFIX + r"([\w-]{43}|)\.([\w-]{43})", text.strip(), re.ASCII)
        if match is None:
            raise InvalidRequest("the join token is malformed; copy all of it from `clusterctl nodes tokens create`")
        return cls(*(base64.urlsafe_b64decode(part + "=") for part in match.groups()))

    def encode(self) -> str:
        """Return the token as text, including its secret."""
        parts = (base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (self.ca_hash, self.secret))
        return JOIN_TOKEN_PREFIX + ".".join(parts)

    @property
    def public_key(self) -> bytes:
        """The part that the masters store."""
        return Ed25519PrivateKey.from_private_bytes(self.secret).public_key().public_bytes_raw()

    @property
    def id(self) -> str:
        """The token's public name."""
        return token_id(self.public_key)

    def sign(self, node_id: str, signing_request: bytes) -> JoinRequest:
        """Build a join request that is valid only for this worker id and certificate signing request."""
        request = JoinRequest(token_id=self.id, node_id=node_id, signing_request=signing_request)
        request.signature = Ed25519PrivateKey.from_private_bytes(self.secret).sign(_signed_bytes(request))
        return request


def token_id(public_key: bytes) -> str:
    """Derive a token's id."""
    return hashlib.sha256(public_key).hexdigest()[:16]


def is_signed_by(request: JoinRequest, public_key: bytes) -> bool:
    """Return whether the holder of the token with this public key made the request."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(request.signature, _signed_bytes(request))
    except InvalidSignature:
        return False
    return True


def _signed_bytes(request: JoinRequest) -> bytes:
    return hashlib.sha256(request.signing_request).digest() + request.node_id.encode()
