"""How a primary's role goes from hand to hand (replication/handoff.py), step by step, and what comes
between."""

from __future__ import annotations

import pytest

from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CorruptData, NotPrimary
from tests.support.drivers.replica import PROMISE_S, TIMES, Cluster, Node
from worker_agent.cluster.replication.handoff import QUIET_S
from worker_agent.cluster.replication.interface import PeerMessage, PrepareEpoch, Progress
from worker_agent.cluster.storage.operations import ApplyLog, SeeEpoch, StoreFailed


def stop(cluster: Cluster, node: Node) -> None:
    """Step by step until the primary serves no more."""
    while node.replica.is_serving:
        assert cluster.deliver(1) or any(each.work(1) for each in cluster.nodes.values()), "it goes on for ever"


def test_handoff_goes_directly_to_the_successor() -> None:
    """The old primary finishes what is in flight and stops; its target serves at once, before the masters decide."""
    cluster = Cluster("w1", "w2")
    old = cluster.form("w1", "w2")
    cluster.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    old.submit(1)
    stop(cluster, old)
    assert cluster.nodes["w2"].store.position().applied == 1, "it stops once its successor has nothing left to do"
    old.submit(2)
    cluster.settle()
    assert old.settled[1].sequence == 1
    assert isinstance(old.settled[2].error, NotPrimary)
    assert old.report.progress is Progress.HANDED_OFF
    new = cluster.nodes["w2"]
    assert new.replica.may_read(cluster.now)
    new.submit(3)
    cluster.settle()
    assert new.settled[3].sequence == 2
    cluster.assign(cluster.view(2, "w2", "w1"))
    new.submit(4)
    cluster.settle()
    assert new.settled[4].sequence == 3, "it goes on where the masters say the same"
    cluster.pass_time(TIMES.heartbeat_s)
    assert old.store.get("a") == new.store.get("a") == "v4"


def test_handoff_with_unfinished_writes_defers_to_the_masters() -> None:
    """Writes that are on their way when the time is over are nobody's to vouch for: the successor asks everybody."""
    cluster = Cluster("w1", "w2", "w3")
    old = cluster.form("w1", "w2", "w3")
    cluster.cut("w1", "w3")
    old.submit(1)
    cluster.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"))
    cluster.pass_time(2 * TIMES.handoff_wait_s + 0.1)
    assert old.report.progress is Progress.HANDED_OFF
    new = cluster.nodes["w2"]
    assert not new.replica.is_serving
    cluster.assign(cluster.view(2, "w2", "w1", "w3"))
    cluster.settle()
    assert new.replica.is_serving


def test_cutover_does_not_wait_for_disk_writes() -> None:
    """A primary serves until every replica has the next epoch on disk; then the next one has nothing to write."""
    cluster = Cluster("w1", "w2", "w3")
    old, new = cluster.form("w1", "w2", "w3"), cluster.nodes["w2"]
    old.submit(1)
    cluster.settle()
    old.feed(PrepareEpoch(2))
    assert [type(operation) for operation in old.queue] == [SeeEpoch]
    assert old.replica.epoch == 1, "what is foreseen is not followed"
    new.is_stuck = True
    # The assignment of the others is late: what they have to know they hear from the primary.
    cluster.assign(cluster.view(2, "w1", "w2", "w3", handoff_to="w2"), "w1")
    cluster.settle()
    assert old.replica.is_serving
    new.is_stuck = False
    stop(cluster, old)
    assert {node.store.position().epoch_seen for node in cluster.nodes.values()} == {3}
    cluster.deliver()
    assert new.replica.is_serving
    cluster.settle()
    assert new.store.position().applied == 1, "the last commit point came with the word"


def test_continuously_written_shard_is_handed_off() -> None:
    """A moment without writes is waited for, but not for long."""
    cluster = Cluster("w1", "w2")
    old = cluster.form("w1", "w2")
    cluster.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    begun, token = cluster.now, 0
    while old.replica.is_serving:
        assert cluster.now - begun < QUIET_S + 0.01
        old.submit(token := token + 1)
        cluster.deliver()
        cluster.nodes["w2"].work()
        old.submit(token := token + 1)
        cluster.deliver()
        old.work()
        cluster.now = Monotonic(cluster.now + 0.005)
    cluster.settle()
    assert cluster.nodes["w2"].replica.is_serving
    assert cluster.now - begun >= QUIET_S


def test_unwritable_replica_does_not_block_a_handoff() -> None:
    """The preparation ends after `handoff_wait_s`, and the primary serves all that time."""
    cluster = Cluster("w1", "w2", "w3")
    old = cluster.form("w1", "w2", "w3")
    cluster.nodes["w3"].is_stuck = True
    cluster.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"))
    cluster.pass_time(TIMES.handoff_wait_s - 0.1)
    assert old.replica.is_serving
    cluster.pass_time(TIMES.heartbeat_s)
    assert not old.replica.is_serving
    assert cluster.nodes["w2"].replica.is_serving


def test_read_leases_transfer_with_the_primary_role() -> None:
    """A successor answers reads before it has heard from anybody, and nobody else while the leases run that it got."""
    cluster = Cluster("w1", "w2", "w3")
    old, new, third = cluster.form("w1", "w2", "w3"), cluster.nodes["w2"], cluster.nodes["w3"]
    cluster.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"))
    stop(cluster, old)
    cluster.mail = type(cluster.mail)(mail for mail in cluster.mail if mail[1].node_id == "w2")
    cluster.deliver(len(cluster.mail))
    assert new.replica.may_read(cluster.now)
    # The masters take both for lost, and choose the third: that has lent its lease, whoever it was given to.
    cluster.cuts = {(a, b) for a in cluster.nodes for b in cluster.nodes if a != b}
    cluster.mail.clear()
    cluster.assign(cluster.view(3, "w3"), "w3")
    begun, answered = cluster.now, 0
    while not third.replica.may_read(cluster.now):
        answered += new.replica.may_read(cluster.now)
        cluster.pass_time(0.05)
    assert answered
    assert not new.replica.may_read(cluster.now)
    assert cluster.now - begun <= PROMISE_S + 0.1


@pytest.mark.parametrize(("old_rate", "new_rate"), [(1.1, 0.9), (1.0, 1.0)])
def test_transferred_leases_never_overlap_despite_clock_drift(old_rate: float, new_rate: float) -> None:
    """Also where the successor was silent before it took over, and its clock is slow: the two never answer both."""
    cluster = Cluster()
    old, new = cluster.add("w1", rate=old_rate), cluster.add("w2", rate=new_rate)
    cluster.form("w1", "w2")
    old.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    while old.replica.is_serving:
        cluster.now = Monotonic(cluster.now + 0.01)
        old.advance()
        old.work()
    while cluster.mail:
        _, mail = cluster.mail.popleft()
        new.feed(PeerMessage("w1", mail.message, is_response=False))
        new.work()
        cluster.mail = type(cluster.mail)(each for each in cluster.mail if each[0] == "w1")
    assert new.replica.may_read(new.now)
    cluster.cut("w1", "w2")
    cluster.cut("w2", "w1")
    old.assign(cluster.view(3, "w1"))
    while not old.replica.may_read(old.now):
        cluster.now = Monotonic(cluster.now + 0.005)
        old.advance()
        old.work()
    assert not new.replica.may_read(new.now)


def test_a_handed_off_primary_serves_again_at_the_next_epoch() -> None:
    """A move is rolled back to an epoch behind the successor's; the old primary goes on once that lease is over."""
    cluster = Cluster("w1", "w2")
    old = cluster.form("w1", "w2")
    cluster.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    cluster.settle()
    assert old.report.progress is Progress.HANDED_OFF
    cluster.pass_time(3.0)
    assert not old.replica.is_serving
    cluster.assign(cluster.view(3, "w1", "w2"))
    cluster.pass_time(0.2)
    assert not old.replica.is_serving
    cluster.pass_time(PROMISE_S)
    assert old.replica.may_read(cluster.now)


def test_old_primary_reports_the_same_state_as_it_handed_off() -> None:
    """A successor that was not told who has the whole log waits for the masters, whoever has shown it by then."""
    cluster = Cluster("w1", "w2", "w3")
    old = cluster.form("w1", "w2", "w3")
    cluster.cut("w1", "w3")
    old.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"))
    cluster.settle()
    cluster.now = Monotonic(cluster.now + TIMES.handoff_wait_s)
    old.advance()
    assert not old.replica.is_serving
    cluster.repair("w1", "w3")
    late = [mail for mail in cluster.mail if mail[1].node_id == "w2"]
    cluster.mail = type(cluster.mail)(mail for mail in cluster.mail if mail[1].node_id != "w2")
    cluster.settle()
    cluster.mail.extend(late)
    cluster.settle()
    assert not cluster.nodes["w2"].replica.is_serving
    assert old.report.progress is Progress.HANDED_OFF
    assert old.report.caught_up == ()


def test_corrupt_replica_does_not_take_over() -> None:
    """Corruption that is found after the old primary's word, while the last writes are applied, ends all roles."""
    cluster = Cluster("w1", "w2")
    old = cluster.form("w1", "w2")
    old.submit(1)
    old.work()
    cluster.deliver()
    new = cluster.nodes["w2"]
    new.feed(PrepareEpoch(2))
    new.work()
    cluster.deliver()
    old.work()
    new.is_stuck = True
    cluster.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    cluster.settle()
    assert [type(operation) for operation in new.queue] == [ApplyLog]
    new.feed(StoreFailed(SeeEpoch(0), CorruptData("a row does not match its checksum"), None))
    new.is_stuck = False
    cluster.settle()
    assert new.replica.state == "lost"
    assert new.report.progress is Progress.LOST
