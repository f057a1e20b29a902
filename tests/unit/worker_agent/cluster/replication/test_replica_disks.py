"""The replica machine on disks that are full or hang: what is refused, what keeps its place, and who takes over."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

from coordinator.common.model.errors import OutcomeUnknown
from tests.sim.replica.store import SimStore
from tests.support.drivers.replica import PROMISE_S, TIMES, Cluster
from worker_agent.cluster.replication.core import WRITE_PROBE_INTERVAL_S
from worker_agent.cluster.replication.interface import ReplicaRole, ReportReplica
from worker_agent.cluster.storage.interface import StoreFull
from worker_agent.cluster.storage.operations import ReadChunk


def test_a_full_disk_refuses_writes_and_serves_reads() -> None:
    """What was sent may be applied, what comes later is refused definitely; with room again everything goes on."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    primary.store.is_full = True
    primary.submit(1)
    primary.submit(2)
    primary.work(1)
    assert isinstance(primary.settled[1].error, OutcomeUnknown)
    assert isinstance(primary.settled[2].error, StoreFull)
    primary.submit(3)
    assert isinstance(primary.settled[3].error, StoreFull)
    cluster.pass_time(1.0)
    assert primary.replica.may_read(cluster.now)
    assert "no space" in primary.report.reason
    primary.store.is_full = False
    cluster.pass_time(1.0)
    primary.submit(4)
    cluster.settle()
    assert primary.settled[4].sequence == 2
    assert primary.store.get("a") == "v4"
    assert primary.report.reason == ""


def test_possibly_replicated_record_keeps_its_sequence_on_a_full_disk() -> None:
    """Also when the disk fails once more after the stream broke: another record under its number would be lost."""
    cluster = Cluster("w1", "w2")
    primary, secondary = cluster.form("w1", "w2"), cluster.nodes["w2"]
    primary.store.is_full = True
    primary.submit(1, "a")
    cluster.deliver()
    secondary.work()
    cluster.cut("w1", "w2")
    cluster.settle()
    assert isinstance(primary.settled[1].error, OutcomeUnknown)
    assert (secondary.store.position().last, primary.store.position().last) == (1, 0)
    cluster.repair("w1", "w2")
    cluster.pass_time(0.1)
    cluster.cut("w1", "w2")
    cluster.pass_time(1.0)
    cluster.repair("w1", "w2")
    primary.store.is_full = False
    cluster.pass_time(1.0)
    primary.submit(2, "b")
    cluster.settle()
    assert (primary.settled[2].sequence, primary.settled[2].error) == (2, None)
    assert [node.store.get("a") for node in (primary, secondary)] == ["v1", "v1"]


def test_idle_last_copy_detects_freed_disk_space() -> None:
    """It looks by itself, as long as nothing can be written and no longer: nobody need write to the shard for that."""
    cluster = Cluster("w1")
    primary = cluster.form("w1")
    primary.store.is_full = True
    primary.submit(1)
    cluster.settle()
    assert isinstance(primary.settled[1].error, StoreFull)
    cluster.pass_time(2 * WRITE_PROBE_INTERVAL_S)
    assert "no space" in primary.replica.problem
    primary.store.is_full = False
    cluster.pass_time(WRITE_PROBE_INTERVAL_S + 1.0)
    assert (primary.replica.problem, primary.report.reason, primary.store.position().last) == ("", "", 0)


def test_failover_does_not_need_the_primarys_hung_disk() -> None:
    """Its append never ends; another replica takes over with all that was acknowledged, and nothing is read here."""
    cluster = Cluster("w1", "w2", "w3")
    primary, successor = cluster.form("w1", "w2", "w3"), cluster.nodes["w2"]
    primary.submit(1)
    cluster.settle()
    primary.is_stuck = True
    primary.submit(2, "b")
    cluster.settle()
    cluster.assign(cluster.view(2, "w2", "w3"))
    cluster.pass_time(PROMISE_S + 0.1)
    assert (successor.replica.is_serving, primary.replica.may_read(cluster.now)) == (True, False)
    assert isinstance(primary.settled[2].error, OutcomeUnknown)
    assert successor.store.get("a") == "v1"


def test_a_replica_with_a_full_disk_lags() -> None:
    """It goes on granting its lease, acknowledges nothing, and is named."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.nodes["w2"].store.is_full = True
    primary.submit(1)
    cluster.pass_time(1.25 * TIMES.lag_timeout_s + 0.1)  # It is looked for at least four times in that time.
    assert primary.report.lagging == ("w2",)
    assert primary.replica.may_read(cluster.now)
    cluster.nodes["w2"].store.is_full = False
    cluster.pass_time(1.5)
    assert primary.settled[1].sequence == 1
    assert not primary.report.lagging


def test_a_chunk_that_comes_after_a_failure_changes_nothing() -> None:
    """The throttle held it back, its receiver went, a write found no room: nobody counts on it when it is read."""
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2")
    primary.submit(1)
    cluster.settle()
    primary.holds_chunks = True
    cluster.nodes["w3"].store = SimStore(is_complete=False)
    cluster.assign(cluster.view(2, "w1", "w2", joining=("w3",)))
    cluster.settle()
    [held] = primary.queue
    assert isinstance(held, ReadChunk)
    cluster.cut("w1", "w3")
    primary.queue.clear()
    primary.store.is_full = True
    primary.submit(2)
    primary.work()
    primary.store.is_full, primary.holds_chunks = False, False
    primary.queue.append(held)
    cluster.pass_time(2.0)
    primary.submit(3)
    cluster.settle()
    assert primary.settled[3].error is None


def test_primary_with_a_rolled_back_disk_stops_serving() -> None:
    """A replica has applied what this log lacks: to serve, or to have that one copied over, would lose writes."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    older = deepcopy(primary.store)
    primary.submit(1)
    cluster.pass_time(1.0)
    primary.store = older
    primary.restart(cluster.view(2, "w1", "w2"))
    cluster.assign(cluster.view(2, "w1", "w2"), "w2")
    cluster.pass_time(2.0)
    assert primary.replica.state == "lost"
    assert "w2 has applied record 1" in primary.report.reason


def test_restarted_stores_are_unconfirmed_until_two_logs_are_compared() -> None:
    """Both roles say so; a new shard's stores never are."""
    cluster = Cluster("w1", "w2")
    primary, secondary = cluster.form("w1", "w2"), cluster.nodes["w2"]
    assert not any(each.is_unconfirmed for each in primary.actions if isinstance(each, ReportReplica))
    cluster.cut("w1", "w2")
    view = cluster.view(2, "w1", "w2")
    primary.restart(view)
    secondary.restart(replace(view, role=ReplicaRole.IN_SYNC))
    cluster.pass_time(5.0)
    assert [node.report.is_unconfirmed for node in (primary, secondary)] == [True, True]
    cluster.repair("w1", "w2")
    cluster.settle()
    assert [node.report.is_unconfirmed for node in (primary, secondary)] == [False, False]


def test_successor_with_outdated_assignments_does_not_take_over() -> None:
    """A full disk held back the one that takes the shard away; opened again behind that, it serves by the cutover."""
    cluster = Cluster("w1", "w2")
    cluster.form("w1", "w2")
    successor = cluster.nodes["w2"]
    cluster.assign(cluster.view(4, "w1", "w2", handoff_to="w2"), "w1")
    cluster.pass_time(3 * TIMES.handoff_wait_s)
    successor.restart(cluster.view(5, "w2", "w1"))
    cluster.assign(cluster.view(5, "w2", "w1"), "w1")
    cluster.pass_time(PROMISE_S + 0.1)
    assert successor.replica.state == "serving"


def test_reports_for_one_move_do_not_apply_to_the_next() -> None:
    """The target came back with an empty disk, and the primary hears of the second move only."""
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2")
    primary.submit(1)
    cluster.assign(cluster.view(2, "w1", "w2", joining=("w3",), move_id=1))
    cluster.pass_time(1.0)
    assert "w3" in primary.report.caught_up
    cluster.cut("w1", "w3")
    cluster.assign(cluster.view(4, "w1", "w2", joining=("w3",), move_id=2), "w1", "w2")
    cluster.pass_time(0.2)
    assert not primary.report.caught_up
