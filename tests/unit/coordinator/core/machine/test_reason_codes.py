"""The codes that replace the wording of reasons in the replicated state, at both cluster versions.

A log of version 1 must replay as it did on the masters that wrote it, which stored no codes. So the wording decides
there. At version 2, the code decides however the text is worded.
"""

from __future__ import annotations

import pytest

from coordinator.api.v1 import types_pb2
from coordinator.api.v1.provisioning_types_pb2 import INSTANCE_PHASE_READY, INSTANCE_REASON_SCALE_IN
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, get_pool
from tests.support.drivers.machine import MachineDriver

JOB = {"id": "tick", "schedule": "* * * * *", "command": {"argv": ["true"]}, "overlap": types_pb2.OVERLAP_POLICY_SKIP}
TRIGGER = {"job_id": "tick", "trigger": types_pb2.LAUNCH_TRIGGER_MANUAL, "check_overlap": True}


def run_commands(*, version: int, has_codes: bool, merge_reason: str, roll_reason: str) -> MachineDriver:
    """Start a move for a merge, roll an instance, fail another, and trigger a job that is running."""

    def code(**fields: object) -> dict[str, object]:
        return fields if has_codes else {}

    machine = MachineDriver()
    machine.bootstrap(shards=1)
    machine.accept(set_cluster_version={"version": version})
    for name in ("w1", "w2", "w3"):
        machine.add_worker(name)
    machine.assign(1, "w1", "w2")
    move = {"shard_id": 1, "source": "w2", "target": "w3", "kind": types_pb2.MOVE_KIND_BALANCE, "reason": merge_reason}
    machine.accept(start_move=move | {"expected_epoch": machine.shard(1).epoch} | code(prepares_merge=True))

    ready: dict[str, object] = {"pool": "gpt", "phase": INSTANCE_PHASE_READY}
    rows = [ready | {"id": "old"}, ready | {"id": "spare"} | code(reason_code=INSTANCE_REASON_SCALE_IN)]
    pool: dict[str, object] = {"name": "gpt", **code(failed_instance_id="new")}
    machine.accept(update_instances={"pool": pool, "instances": rows})
    machine.accept(replace_instance={"id": "old", "reason": roll_reason, **code(is_rolling=True)})

    machine.accept(apply_job={"spec": JOB})
    machine.accept(commit_launch=TRIGGER)
    machine.refuse(request_id="second", commit_launch=TRIGGER)
    return machine


def run_with_wording_of_0_1_0(*, version: int, has_codes: bool) -> MachineDriver:
    return run_commands(
        version=version,
        has_codes=has_codes,
        merge_reason="preparing to merge with shard 2",
        roll_reason="rolling to a new version",
    )


def test_version_1_stores_no_code() -> None:
    with_codes = run_with_wording_of_0_1_0(version=1, has_codes=True).state
    without_codes = run_with_wording_of_0_1_0(version=1, has_codes=False).state
    assert encode_snapshot(with_codes) == encode_snapshot(without_codes)
    assert not with_codes.results["second"].result.refusal.is_busy


@pytest.mark.parametrize("version", [1, 2])
def test_what_0_1_0_has_stored_keeps_its_meaning(version: int) -> None:
    state = run_with_wording_of_0_1_0(version=version, has_codes=False).state
    assert state.moves[1].serves_split_or_merge
    assert MANAGED_INSTANCES.of(state)["old"].is_rolling


@pytest.mark.parametrize("has_codes", [True, False])
def test_version_2_decides_by_the_code(has_codes: bool) -> None:
    machine = run_commands(version=2, has_codes=has_codes, merge_reason="other words", roll_reason="other words")
    state = decode_snapshot(encode_snapshot(machine.state))
    assert state.moves[1].serves_split_or_merge is has_codes
    assert MANAGED_INSTANCES.of(state)["old"].is_rolling is has_codes
    assert get_pool(state, "gpt").failed_instance_id == ("new" if has_codes else "")
    assert state.results["second"].result.refusal.is_busy
