"""The encryption of an app's variables."""

import pytest
from cryptography.exceptions import InvalidTag

from coordinator.api.v1.release_pb2 import AppVariable, Deployment
from coordinator.apps.deployments.variables import decrypt, encrypt

APP = "shop:app"
KEY = b"k" * 32
DEPLOYMENT = Deployment(variables=[AppVariable(name="STRIPE_KEY", value="secret")])


def test_variables_can_be_decrypted_only_for_their_app() -> None:
    """A worker that is given another app must not start it with these."""
    encrypted = encrypt(DEPLOYMENT, app=APP, key=KEY)
    assert decrypt(encrypted, app=APP, key=KEY) == DEPLOYMENT
    with pytest.raises(InvalidTag):
        decrypt(encrypted, app="blog:app", key=KEY)


def test_each_encryption_has_its_own_nonce() -> None:
    """AES-GCM leaks the plaintext if one repeats."""
    assert encrypt(DEPLOYMENT, app=APP, key=KEY) != encrypt(DEPLOYMENT, app=APP, key=KEY)
