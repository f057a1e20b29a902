"""Grants, the rotation of their key, and what they allow in the shards."""

from dataclasses import replace
from typing import Any

import pytest
from google.protobuf.message import Message
from worker_agent.tasks.journal.layout import HEAD, OPEN, ROWS, Address, done_key, token_prefix
from worker_agent.tasks.timers.layout import DEFINITION, OUTBOX, STATUS

from coordinator.api.v1.access_types_pb2 import Revocation
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P4
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.keys_pb2 import UpdateClusterKeys
from coordinator.api.v1.schedule_pb2 import Outbox, ScheduleDefinition
from coordinator.api.v1.state_pb2 import Mutation, ScanRequest, WriteRequest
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
    signed = grants.issue("t", TaskAssignment(user="ann"), "s1")
    assert grants.verify(signed, "s1").user == "ann"
    with pytest.raises(Forbidden, match="no valid grant"):
        grants.verify(signed.replace(b"ann", b"bob"), "s1")
    clock.advance(81)
    with pytest.raises(Forbidden, match="expired"):
        grants.verify(signed, "s1")


@pytest.mark.parametrize("user", ["ann", ""])
def test_a_grant_covers_only_its_own_journal(user: str) -> None:
    """An instance cannot touch another journal, or plant a row that the collector would act on for someone else."""
    grants, owner = make_grants(ManualClock()), Address.of("t", user).owner
    grant = grants.issue("t", TaskAssignment(user=user, name="chat"), "s1")

    def write(key: str, value: bytes) -> WriteRequest:
        return WriteRequest(user=owner, mutations=[Mutation(key=key, put=value)], grant=grant)

    def opened(**changes: Any) -> WriteRequest:
        row = TaskAssignment(**{"task_id": "t", "user": user, "name": "chat", **changes})
        return write(OPEN + "t", row.SerializeToString())

    check_access(grants, opened(), "s1")
    foreign = token_prefix("u") + "0" * 16
    refused: list[Any] = [opened(user="bob"), opened(name="pay"), opened(task_id="u"), opened(priority=1)]
    refused += [write(HEAD + "u", b""), write(HEAD + "t", b"\xff"), write(f"{ROWS}{foreign}/steps/1", b"")]
    refused += [write(HEAD + "t", JournalHead(token=foreign).SerializeToString())]
    refused += [
        write(done_key("t", 1), f"{foreign} 1".encode()),
        WriteRequest(user=owner, mutations=[Mutation(key=GENERATION_KEY, delete=True)], grant=grant),
    ]
    refused += [ScanRequest(user=owner, prefix=ROWS, include_hidden=True, grant=grant)]
    for request in refused:
        with pytest.raises(Forbidden, match="does not cover"):
            check_access(grants, request, "s1")


def test_a_grant_covers_only_its_own_schedules_and_outbox() -> None:
    """An instance cannot drop its class limit, write a status, or act as another parent."""
    grants = make_grants(ManualClock())
    grant = grants.issue("t", TaskAssignment(user="ann", priority_max=TASK_PRIORITY_P4), "s1")

    def write(key: str, row: Message, user: str = "ann") -> WriteRequest:
        return WriteRequest(user=user, mutations=[Mutation(key=key, put=row.SerializeToString())], grant=grant)

    schedule, outbox = ScheduleDefinition(priority_max=TASK_PRIORITY_P4), OUTBOX + token_prefix("t")
    own = Outbox(parent_id="t", priority_max=TASK_PRIORITY_P4)
    check_access(grants, write(DEFINITION + "a", schedule), "s1")
    check_access(grants, write(outbox, own), "s1")
    own.instance_pool = "trusted"
    check_access(grants, forged := write(outbox, own), "s1")
    assert Outbox.FromString(forged.mutations[0].put).instance_pool == "t"
    refused: list[Any] = [write(DEFINITION + "a", ScheduleDefinition()), write(DEFINITION + "a", schedule, "bob")]
    refused += [write(STATUS + "a", schedule), write(DEFINITION + OUTBOX, schedule), write(outbox, own, "bob")]
    refused += [write(outbox, Outbox(parent_id="t")), write(OUTBOX + token_prefix("u"), own)]
    refused += [write(outbox, Outbox(parent_id="u", priority_max=TASK_PRIORITY_P4))]
    refused += [ScanRequest(user="bob", prefix=DEFINITION, include_hidden=True, grant=grant)]
    for request in refused:
        with pytest.raises(Forbidden, match="does not cover"):
            check_access(grants, request, "s1")


def test_a_revocation_replaces_only_the_grant_key() -> None:
    """The old key gets an expiry, the task id key stays, and both survive a snapshot."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.state = replace(driver.state, cluster_version=2)
    driver.accept(update_cluster_keys=UpdateClusterKeys(task_id_key=b"a" * 32, grant_key=b"b" * 32))
    driver.accept(revoke_certificates=Revocation(role="worker", id="w1"))
    assert current_keys(driver.state) is None
    driver.accept(update_cluster_keys=UpdateClusterKeys(task_id_key=b"c" * 32, grant_key=b"d" * 32))
    keys = current_keys(decode_snapshot(encode_snapshot(driver.state)))
    assert keys is not None
    assert keys.task_id_key == b"a" * 32
    assert [(key.secret[:1], bool(key.expires_unix_ms)) for key in keys.grant_keys] == [(b"b", True), (b"d", False)]
