"""Grants, the rotation of their key, and what they allow in the shards."""

from typing import Any

import pytest

from coordinator.api.v1.access_types_pb2 import Revocation
from coordinator.api.v1.keys_pb2 import AddSecretsKey, UpdateClusterKeys
from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import Forbidden
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.auth.keys.machine import current_keys
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.grants import make_grants
from worker_agent.tasks.state_access import check_access


def test_a_grant_expires_and_cannot_be_altered() -> None:
    """Only the unchanged, unexpired grant is accepted."""
    grants = make_grants(clock := ManualClock())
    signed = grants.issue(Task(id="t", user="ann"), 0, "s1")
    assert grants.verify(signed, "s1").user == "ann"
    with pytest.raises(Forbidden, match="no valid grant"):
        grants.verify(signed.replace(b"ann", b"bob"), "s1")
    clock.advance(81)
    with pytest.raises(Forbidden, match="expired"):
        grants.verify(signed, "s1")


def test_a_grant_reaches_no_state_except_its_users_generation() -> None:
    """An instance gets everything else through the owner of its task."""
    grants = make_grants(ManualClock())
    common: dict[str, Any] = {"grant": grants.issue(Task(id="t", user="ann"), 0, "s1"), "include_hidden": True}
    check_access(grants, ReadRequest(user="ann", keys=[GENERATION_KEY], **common), "s1")
    refused: list[Any] = [ReadRequest(user="bob", keys=[GENERATION_KEY], **common), ScanRequest(user="ann", **common)]
    refused += [ReadRequest(user="ann", keys=keys, **common) for keys in ([], [GENERATION_KEY, "a"])]
    refused += [WriteRequest(user="ann", mutations=[Mutation(key=key)], **common) for key in ("a", GENERATION_KEY)]
    refused += [WriteRequest(user="ann", sweeps_logs=True, **common)]
    for request in refused:
        with pytest.raises(Forbidden, match="does not cover"):
            check_access(grants, request, "s1")


def test_a_revocation_replaces_only_the_grant_key() -> None:
    """The old key gets an expiry, the other keys stay, and all survive a snapshot."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.accept(update_cluster_keys=UpdateClusterKeys(task_id_key=b"a" * 32, grant_key=b"b" * 32))
    driver.accept(add_secrets_key=AddSecretsKey(secret=b"s" * 32))
    driver.accept(revoke_certificates=Revocation(role="worker", id="w1"))
    assert current_keys(driver.state) is None
    driver.accept(update_cluster_keys=UpdateClusterKeys(task_id_key=b"c" * 32, grant_key=b"d" * 32))
    keys = current_keys(decode_snapshot(encode_snapshot(driver.state)))
    assert keys is not None
    assert keys.task_id_key == b"a" * 32
    assert keys.secrets_keys == [b"s" * 32]
    assert [(key.secret[:1], bool(key.expires_unix_ms)) for key in keys.grant_keys] == [(b"b", True), (b"d", False)]
