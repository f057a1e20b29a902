"""The feature list, generic tables, event subscriptions and the cluster version."""

from dataclasses import fields, replace

import pytest

from coordinator.api.v1 import command_pb2, snapshot_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import CronJob, CronJobSpec
from coordinator.common.model.errors import UpgradeRequired
from coordinator.core.control.feature import ControlPart, Subscription, control_parts
from coordinator.core.control.interface import Applied, Event, HeartbeatReceived, Reaction
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import machine_parts
from coordinator.core.machine.machine import apply_bytes, supported_version
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate
from coordinator.features.cron.machine.tables import JOBS, JobChanged
from tests.support.drivers.control import heartbeat
from tests.support.drivers.machine import START_MS, MachineDriver
from tests.unit.coordinator.core.control.test_leader import Scene

JOB = CronJob(CronJobSpec("job", "* * * * *"))
UNKNOWN_COMMAND = b"\xc2\x3e\x00"
"""An empty message in field 1000."""


def test_features_do_not_share_names() -> None:
    """No table, index or handler shadows another, and every table has a snapshot field."""
    parts = machine_parts()
    tables = [table.name for part in parts for table in part.tables]
    indexes = [index.name for part in parts for index in part.indexes]
    operations = [name for part in parts for handlers in part.handlers.values() for name in handlers]
    names = [*tables, *indexes, *operations, *(field.name for field in fields(State))]
    assert len(set(names)) == len(names)
    assert set(tables) <= set(snapshot_pb2.Snapshot.DESCRIPTOR.fields_by_name)


def test_a_table_emits_one_event_per_change() -> None:
    """Repeated writes emit nothing, earlier states are untouched, and an emptied table leaves no trace."""
    draft, paused = Draft(State(), 1, START_MS, ""), replace(JOB, paused=True)
    for row in (JOB, JOB, paused):
        JOBS.put(draft, row)
    filled = draft.finish()
    JOBS.delete(draft, JOB.id)
    JOBS.delete(draft, JOB.id)
    assert draft.changes == [JobChanged(None, JOB), JobChanged(JOB, paused), JobChanged(paused, None)]
    assert draft.finish() == State(index=1, time_ms=START_MS)
    assert JOBS.of(decode_snapshot(encode_snapshot(filled))) == Map({"job": paused})


def test_an_unlisted_table_fails_validation() -> None:
    """Rows that a snapshot would lose are noticed by the first test that writes them."""
    with pytest.raises(AssertionError, match="snapshots would lose"):
        validate(replace(JOBS, name="unlisted").with_rows(State(), Map({"job": JOB})))


@pytest.mark.parametrize("name", [field.name for field in fields(State)])
def test_a_field_missing_from_the_draft_is_an_error(name: str) -> None:
    """No field of the state can silently reset to its default."""
    draft = Draft(State(), 1, START_MS, "")
    delattr(draft, name)
    with pytest.raises(AttributeError, match=name):
        draft.finish()


def test_every_field_of_the_state_is_saved_or_derived() -> None:
    """A field added to the state needs a place in the snapshot."""
    saved = {name.replace("_unix", "") for name in snapshot_pb2.Snapshot.DESCRIPTOR.fields_by_name}
    rebuilt = {"tables", "move_of_shard", "shard_index", "result_order", "next_result_position"}
    assert {field.name for field in fields(State)} - saved == rebuilt


class Recorder:
    """A controller that records its calls and wakes 0.1 s after each event."""

    def __init__(self) -> None:
        self.events: list[type[Event]] = []
        self.wakes = 0

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        self.events.append(type(event))
        return Reaction((), Monotonic(now + 0.1))

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        self.wakes += 1
        return Reaction()


def test_controllers_after_cron_get_their_own_events_and_wake_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats go to subscribers only, from current sessions only, and overwrite no other controller's timer."""
    beats, last = Recorder(), Recorder()
    extra = ControlPart(lambda leader: [Subscription(beats, [HeartbeatReceived]), Subscription(last, [Applied])])
    monkeypatch.setattr("coordinator.core.control.leader.control_parts", lambda: (*control_parts(), extra))
    scene = Scene()
    scene.settle(scene.advance())
    scene.join(1, "w1")
    scene.tell(heartbeat(99, "w1"))
    assert beats.events == [HeartbeatReceived]
    assert set(last.events) == {Applied}
    beats.wakes = last.wakes = 0
    scene.advance(0.2)
    assert (beats.wakes, last.wakes) == (1, 1)


@pytest.mark.parametrize("in_batch", [False, True])
def test_an_unknown_command_stops_the_master(in_batch: bool) -> None:
    """Newer masters apply the command, so skipping it would diverge."""
    command = command_pb2.Command.FromString(UNKNOWN_COMMAND)
    if in_batch:
        command = command_pb2.Command(batch=command_pb2.Batch(commands=[command]))
    with pytest.raises(UpgradeRequired, match="field 1000"):
        apply_bytes(State(), command.SerializeToString(), 1, START_MS)


def test_an_unsupported_version_stops_the_master() -> None:
    """The version is checked in the log and in snapshots."""
    version = supported_version() + 1
    with pytest.raises(UpgradeRequired, match="install a newer release"):
        MachineDriver().run(set_cluster_version=command_pb2.SetClusterVersion(version=version))
    with pytest.raises(UpgradeRequired, match="install a newer release"):
        decode_snapshot(encode_snapshot(State(cluster_version=version)))


def test_the_version_only_rises_and_survives_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A late proposal from an earlier leader cannot disable commands again."""
    monkeypatch.setattr("coordinator.core.machine.machine.supported_version", lambda: 3)
    driver = MachineDriver()
    for version in (3, 2):
        driver.accept(set_cluster_version=command_pb2.SetClusterVersion(version=version))
    assert decode_snapshot(encode_snapshot(driver.state)).cluster_version == 3
