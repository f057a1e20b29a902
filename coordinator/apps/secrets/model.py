"""The names and limits of secrets. No error quotes a value."""

from __future__ import annotations

import re

from coordinator.api.v1.keys_pb2 import ClusterKeys
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge

SECRETS_MAX = 100
VALUE_BYTES_MAX = 16 << 10
BROWSER_PROFILE_BYTES_MAX = 512 << 10


def check_name(name: str) -> str:
    """Return a secret's name. Raises InvalidRequest."""
    if not isinstance(name, str) or not re.fullmatch(r"(?!\.)[\w.:@-]{1,128}", name, re.ASCII):
        rule = "use up to 128 ASCII letters, digits and _ . - : @, and do not start with a dot"
        raise InvalidRequest(f"invalid secret name {name!r:.140}; {rule}")
    return name


def check_value(value: bytes) -> bytes:
    """Return a secret's value. Raises InvalidRequest or PayloadTooLarge."""
    if len(value) > VALUE_BYTES_MAX:
        raise PayloadTooLarge(f"the secret exceeds {VALUE_BYTES_MAX} bytes; store only the password or key")
    if not value:
        raise InvalidRequest("the secret is empty; give it a value, or delete it")
    try:
        value.decode()
    except UnicodeDecodeError:
        raise InvalidRequest("the secret is not UTF-8 text; encode binary data, for example in base64") from None
    return value


def secrets_key(keys: ClusterKeys, number: int) -> bytes:
    """Return the cluster's key for secrets after this many rotations."""
    return keys.secrets_keys[number - 1] if number else keys.task_id_key
