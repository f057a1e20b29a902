"""A secret's row names the cluster key that has encrypted it."""

from copy import copy

import pytest

from coordinator.common.model.errors import Unreachable
from coordinator.common.model.keys import SECRET_PREFIX
from tests.support.drivers.owner import Fleet
from tests.support.fakes.grants import KEYS
from worker_agent.tasks.owner.secrets import Reencryption

STORED = bytes.fromhex("0000018bcfe56800e2f719057f9c3ad048e62dfb6b5307fa7ffa26f00215f7c66ed6b21b25b1bd0a60ee99")
"""Ann's secret "mail", under key 0. Rows outlive the code that wrote them."""


def test_a_rotation_replaces_the_rows_of_older_keys() -> None:
    """A worker that still lacks the new key reports a passing fault, and not an altered row."""
    owner = Fleet().worker.owner
    tenant = owner.tenant("ann")
    tenant.put(SECRET_PREFIX + "mail", STORED)
    rotated = copy(KEYS)
    rotated.secrets_keys.append(b"s" * 32)
    owner.context.grants.keys = lambda: rotated
    assert owner.secrets.read(tenant, "mail") == "hunter2"

    counts = Reencryption()
    for _ in range(2):
        owner.secrets.reencrypt(tenant, counts)
    assert counts == Reencryption(reencrypted=1)
    assert owner.secrets.read(tenant, "mail") == "hunter2"

    owner.context.grants.keys = lambda: KEYS
    with pytest.raises(Unreachable, match="has not received key 1"):
        owner.secrets.read(tenant, "mail")
