"""Check, select and encrypt an app's variables. No error quotes a value."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coordinator.api.v1.release_pb2 import AppVariable, Deployment
from coordinator.common.config.environment import PREFIX
from coordinator.common.model.errors import ConfigError, InvalidRequest

VARIABLES_BYTES_MAX = 120 << 10
"""For all together. Linux starts no process with one variable above 128 KiB."""
_NONCE_BYTES = 12


def check_variables(variables: Sequence[AppVariable]) -> None:
    """Raise InvalidRequest unless an app can have these variables."""
    for variable in variables:
        name = variable.name
        if not re.fullmatch(r"[A-Za-z_][\w.-]*", name):
            raise InvalidRequest(f"invalid variable name {name[:64]!r}; use letters, digits and underscores")
        if name.upper().startswith(PREFIX):
            raise InvalidRequest(
                f"{name} configures a machine, and cannot be deployed; keep it in that machine's environment file, "
                "or, for a model, use the [llm] table and the provider's variable, such as OPENAI_API_KEY"
            )
        if "\0" in variable.value:
            raise InvalidRequest(f"variable {name} contains a NUL character; remove it")
    size_bytes = sum(variable.ByteSize() for variable in variables)
    if size_bytes > VARIABLES_BYTES_MAX:
        raise InvalidRequest(f"the variables have {size_bytes} bytes; shorten them to {VARIABLES_BYTES_MAX}")


def variables_of_pools(variables: Sequence[AppVariable], pools: Collection[str]) -> dict[str, str]:
    """Return the variables of an instance that serves these pools. A pool's own replace those of the app.

    Raises:
        ConfigError: Two of the pools need different values. An instance's processes all have one environment.
    """
    common = {each.name: each.value for each in variables if not each.pool}
    chosen: dict[str, AppVariable] = {}
    for pool in sorted(pools):
        own = {each.name: each.value for each in variables if each.pool == pool}
        for name, value in (common | own).items():
            first = chosen.setdefault(name, AppVariable(name=name, pool=pool, value=value))
            if first.value != value:
                problem = f"pools {first.pool} and {pool} need different values of {name}, but share an instance"
                raise ConfigError([f"{problem}; use two names, or give each pool its own workers with worker.pools"])
    return common | {name: each.value for name, each in chosen.items()}


def encrypt(deployment: Deployment, *, app: str, key: bytes) -> bytes:
    """Return a random nonce and a deployment in AES-256-GCM, under a key that is derived for the app."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + _cipher(app, key).encrypt(nonce, deployment.SerializeToString(), None)


def decrypt(encrypted: bytes, *, app: str, key: bytes) -> Deployment:
    """Undo `encrypt`. Raises InvalidTag or ValueError for another app, another key or altered data."""
    content = _cipher(app, key).decrypt(encrypted[:_NONCE_BYTES], encrypted[_NONCE_BYTES:], None)
    return Deployment.FromString(content)


def _cipher(app: str, key: bytes) -> AESGCM:
    derivation = HKDF(SHA256(), length=32, salt=None, info=f"variables/{app}".encode())
    return AESGCM(derivation.derive(key))
