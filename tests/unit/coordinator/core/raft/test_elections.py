"""Pre-votes, leader stickiness, the leader lease, and syncing before acknowledging, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest
from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from coordinator.common.config.settings import RaftSettings
from coordinator.core.raft.protocol.elections import LEASE_SHARE, Protections
from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S
from coordinator.core.raft.transport.frames import parse, to_message
from tests.sim.seeds import tiered
from tests.support.raft.machine import applied
from tests.support.raft.network import Network, network

SETTINGS = RaftSettings()
LEASE_S = LEASE_SHARE * SETTINGS.election_timeout_s_min


def others(net: Network, id: str) -> list[str]:
    return [other for other in net.ids if other != id]


def cut_off(net: Network, id: str) -> None:
    for other in others(net, id):
        net.cut(id, other)


def bring_back(net: Network, id: str) -> None:
    for other in others(net, id):
        net.repair(id, other)


def turn_for(net: Network, seconds: float) -> None:
    """Advance virtual time."""
    end_s = net.now_s + seconds
    while net.now_s < end_s:
        net.turn()


def elect_and_be_heard(net: Network) -> str:
    """Elect a leader, wait until all followers know that its first entry is committed, and return it."""
    leader = net.elect()
    net.run(lambda: {master.commit_index for master in net.masters.values()} == {net.masters[leader].commit_index})
    return leader


def test_rejoining_master_does_not_depose_the_leader(tmp_path: Path) -> None:
    """A follower comes back from a partition with the term it left with, and the leader stays."""
    with network(tmp_path) as net:
        leader = net.elect()
        away = others(net, leader)[0]
        term = net.masters[leader].term
        cut_off(net, away)
        turn_for(net, 10.0)
        assert net.masters[away].term == term
        bring_back(net, away)
        turn_for(net, 2.0)
        assert net.leader() == leader
        assert {master.term for master in net.masters.values()} == {term}


def test_without_pre_vote_a_rejoining_master_deposes_the_leader(tmp_path: Path) -> None:
    """With the protection disabled, a partitioned follower deposes the leader."""
    with network(tmp_path, protections=Protections(leader_stickiness=False)) as net:
        leader = net.elect()
        away = others(net, leader)[0]
        term = net.masters[leader].term
        # Keep one of the two links, so that PySyncObj campaigns repeatedly.
        net.cut(leader, away)
        turn_for(net, 5.0)
        assert max(master.term for master in net.masters.values()) > term


def test_a_partly_partitioned_follower_does_not_depose_the_leader(tmp_path: Path) -> None:
    """A follower that reaches another follower but not the leader gets no vote, however long it asks."""
    with network(tmp_path) as net:
        leader = net.elect()
        term = net.masters[leader].term
        net.cut(leader, others(net, leader)[0])
        turn_for(net, 10.0)
        assert net.leader() == leader
        assert net.masters[leader].term == term


@pytest.mark.parametrize("ids", [("m1", "m2", "m3"), ("m1", "m2", "m3", "m4", "m5")])
def test_simultaneous_pre_votes_elect_one_leader(tmp_path: Path, ids: tuple[str, ...]) -> None:
    """Followers whose election timeouts expire together elect a leader in one round."""
    with network(tmp_path, ids) as net:
        leader = elect_and_be_heard(net)
        term = net.masters[leader].term
        left = others(net, leader)
        net.stop(leader)
        turn_for(net, SETTINGS.election_timeout_s_min - 0.01)
        for id in left:
            net.masters[id]._engine.campaign()
        net.run(lambda: net.leader() is not None, seconds=0.1)
        assert net.masters[max(left)].term == term + 1
        assert net.leader() == max(left)


def test_granting_a_pre_vote_delays_campaigning(tmp_path: Path) -> None:
    """A voter whose timeout expires as it receives a pre-vote request does not campaign in the same term."""
    with network(tmp_path) as net:
        leader = elect_and_be_heard(net)
        term = net.masters[leader].term
        first, second = others(net, leader)
        net.stop(leader)
        turn_for(net, SETTINGS.election_timeout_s_min - 0.01)
        net.now_s += 0.02
        net.masters[first]._engine.campaign()
        net.masters[first].step()
        net.masters[second]._engine.campaign()
        net.links[second].receive(first, net.queue(first, second).popleft())
        net.masters[second].step()
        net.run(lambda: net.leader() is not None, seconds=0.1)
        assert net.leader() == first
        assert net.masters[second].term == term + 1


def test_a_voter_with_an_active_leader_ignores_candidates(tmp_path: Path) -> None:
    """A vote request for a later term changes neither term nor leader while the leader is active."""
    with network(tmp_path) as net:
        leader = net.elect()
        voter, candidate = others(net, leader)
        term = net.masters[voter].term
        index = net.masters[voter].commit_index
        request = {"type": "request_vote", "term": term + 5, "last_log_index": index + 9, "last_log_term": term + 4}
        for asked in (voter, leader):
            net.masters[asked].receive(Node(candidate), request | {"is_transfer": False})
            assert net.masters[asked].term == term
        assert net.leader() == leader


def test_a_voter_that_has_just_started_waits(tmp_path: Path) -> None:
    """A restarted voter does not vote while the leader from before its restart may still hold a lease."""
    with network(tmp_path) as net:
        leader = net.elect()
        voter, candidate = others(net, leader)
        net.stop(voter)
        net.start(voter)
        term = net.masters[voter].term
        request = {"type": "request_vote", "term": term + 1, "last_log_index": 10**6, "last_log_term": term}
        net.masters[voter].receive(Node(candidate), request | {"is_transfer": False})
        assert net.masters[voter].term == term


def test_a_later_term_of_a_follower_makes_the_leader_campaign_again(tmp_path: Path) -> None:
    """A follower with a later term, which would reject the leader forever, rejoins after an election."""
    with network(tmp_path) as net:
        leader = net.elect()
        odd = others(net, leader)[0]
        net.masters[odd]._engine.become_follower(net.masters[odd].term + 3)
        net.run(lambda: len({master.term for master in net.masters.values()}) == 1 and net.leader() is not None)
        net.commit(net.elect(), "on")
        net.run(lambda: all(applied(master.state) == ["on"] for master in net.masters.values()))


def test_lease_starts_at_the_send_time(tmp_path: Path) -> None:
    """A partitioned leader loses its lease one lease duration after sending its last acknowledged append."""
    with network(tmp_path) as net:
        leader = net.elect()
        turn_for(net, 0.5)
        assert net.masters[leader].has_lease
        cut_off(net, leader)
        turn_for(net, LEASE_S + 2 * HEARTBEAT_INTERVAL_S)
        assert not net.masters[leader].has_lease
        assert net.masters[leader].is_raft_leader, "it has lost its lease before it knows that it is deposed"


def test_delayed_ack_gives_no_lease(tmp_path: Path) -> None:
    """An ack that was delayed for seconds counts from when the append was sent, not from its arrival."""
    for protections, expected in ((Protections(), False), (Protections(lease_from_send_time=False), True)):
        directory = tmp_path / str(expected)
        directory.mkdir()
        with network(directory, protections=protections) as net:
            leader = net.elect()
            turn_for(net, 0.5)
            late = net.now_s
            net.now_s += 5.0
            master = net.masters[leader]
            answer = {"type": "next_node_idx", "next_node_idx": 1, "reset": False, "success": False}
            for id in others(net, leader):
                master.receive(Node(id), answer | {"term": master.term, "sent_at_us": round(late * 1e6)})
            assert master.elections.has_lease() is expected


def test_a_refused_append_gives_no_lease(tmp_path: Path) -> None:
    """The reply to a rejected append from an older term carries no send time."""
    with network(tmp_path) as net:
        leader = net.elect()
        voter = others(net, leader)[0]
        master = net.masters[voter]
        net.links[voter].disconnected(leader)
        net.queue(voter, leader).clear()
        append = {"type": "append_entries", "commit_index": 1, "entries": [], "prevLogIdx": 1, "prevLogTerm": 0}
        master.receive(Node(leader), append | {"term": master.term - 1, "sent_at_us": 10**15})
        master.step()
        answer = to_message(parse(net.queue(voter, leader)[-1][4:]))
        assert answer is not None
        assert (answer["type"], answer["success"], answer["sent_at_us"]) == ("next_node_idx", False, 0)


def test_a_new_leader_is_elected_only_after_the_old_ones_lease(tmp_path: Path) -> None:
    """For every seed, a partitioned leader's lease expires before another master leads."""
    for seed in range(30):
        directory = tmp_path / str(seed)
        directory.mkdir()
        with network(directory, seed=seed) as net:
            old = net.elect()
            turn_for(net, 0.3)
            cut_off(net, old)
            while net.leader() in (None, old):
                net.turn()
                leading = [id for id, master in net.masters.items() if master.is_raft_leader and id != old]
                assert not (leading and net.masters[old].has_lease), f"seed {seed}"


@pytest.mark.parametrize("seed", tiered(10))
def test_lease_uses_the_shortest_election_timeout(tmp_path: Path, seed: int) -> None:
    """A leader restarted with longer election timeouts bases its lease on the shorter ones of its peers."""
    with network(tmp_path, seed=seed) as net:
        first = net.elect()
        net.stop(first)
        net.settings = RaftSettings(election_timeout_s_min=2.0, election_timeout_s_max=4.0)
        net.start(first)
        net.run(lambda: net.masters[net.elect()].transfer(first) == FAIL_REASON.SUCCESS)
        net.run(lambda: net.leader() == first)
        turn_for(net, 0.3)
        assert net.masters[first].has_lease
        cut_off(net, first)
        while net.leader() in (None, first):
            net.turn()
            leading = [id for id, master in net.masters.items() if master.is_raft_leader and id != first]
            assert not (leading and net.masters[first].has_lease)


def test_a_single_master_always_has_its_lease(tmp_path: Path) -> None:
    """A single-node cluster needs no acks for its lease."""
    with network(tmp_path, ids=("m1",)) as net:
        assert net.masters[net.elect()].has_lease
        net.commit("m1", "alone")


def test_a_transfer_needs_no_timeout_and_ends_the_lease(tmp_path: Path) -> None:
    """The transfer target is elected at once despite the active leader, which drops its lease first."""
    with network(tmp_path) as net:
        old = net.elect()
        net.commit(old, "before")
        turn_for(net, 0.5)
        target = others(net, old)[1]
        assert net.masters[old].transfer(target) == FAIL_REASON.SUCCESS
        assert not net.masters[old].has_lease
        net.run(lambda: net.leader() == target, seconds=0.2)
        net.commit(target, "after")


def test_voting_for_another_master_cancels_a_pending_transfer(tmp_path: Path) -> None:
    """A transfer request expires with its term, even if the next message comes from another candidate."""
    with network(tmp_path) as net:
        old = net.elect()
        turn_for(net, 0.5)
        first, second = others(net, old)
        term = net.masters[old].term
        assert net.masters[old].transfer(second) == FAIL_REASON.SUCCESS
        net.deliver()
        net.masters[second].step()
        net.masters[first].receive(Node(old), {"type": "timeout_now", "term": term})
        net.deliver()
        net.run(lambda: net.leader() == second, seconds=0.2)
        turn_for(net, 2.0)
        assert (net.leader(), net.masters[second].term) == (second, term + 1)


def test_nothing_is_appended_while_a_transfer_is_in_flight(tmp_path: Path) -> None:
    """Commands proposed during a transfer are held back, so the target has the whole log and wins."""
    with network(tmp_path) as net:
        old = net.elect()
        target = others(net, old)[0]
        index = net.commit(old, "before")
        net.run(lambda: net.masters[old].transfer(target) == FAIL_REASON.SUCCESS)
        last = net.masters[old]._last_index
        outcomes = [net.propose(old, f"meanwhile-{number}") for number in range(3)]
        net.masters[old].step()
        assert net.masters[old]._last_index == last >= index
        net.run(lambda: net.masters[target].is_ready_leader and all(outcomes))
        # MISSING_LEADER means definitely not applied, so the caller retries at the new leader.
        assert {reason for outcome in outcomes for _, reason in outcome} <= {
            FAIL_REASON.MISSING_LEADER,
            FAIL_REASON.SUCCESS,
        }


def test_failed_transfer_leads_to_a_new_election(tmp_path: Path) -> None:
    """If the transfer target never campaigns, a leader with a lease is elected in a new term."""
    with network(tmp_path) as net:
        old = net.elect()
        turn_for(net, 0.5)
        target = others(net, old)[0]
        term = net.masters[old].term
        net.masters[old].transfer(target)
        net.queue(old, target).clear()
        turn_for(net, 5.0)
        leader = net.elect()
        assert net.masters[leader].term > term
        assert net.masters[leader].has_lease


def test_nothing_is_acknowledged_before_it_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Followers answer, and the leader commits, only after a sync that came after the write."""
    with network(tmp_path) as net:
        leader = net.elect()
        turn_for(net, 0.3)
        synced: list[int] = []
        monkeypatch.setattr("coordinator.core.raft.storage.log._fdatasync", synced.append)
        follower = others(net, leader)[0]
        outcome = net.propose(leader, "durable")
        net.masters[leader].step()
        assert synced == [], "the append leaves before the leader's own sync"
        frames = list(net.queue(leader, follower))
        assert frames
        net.queue(leader, follower).clear()
        for frame in frames:
            net.links[follower].receive(leader, frame)
        assert not net.queue(follower, leader), "nothing leaves before the sync"
        net.masters[follower].step()
        assert len(synced) == 1
        assert net.queue(follower, leader)
        net.deliver()
        assert not outcome
        net.masters[leader].step()
        assert len(synced) >= 2, "the leader's own entry counts once it is synced"
        assert [reason for _, reason in outcome] == [FAIL_REASON.SUCCESS]


def test_concurrent_commands_share_one_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Group commit: a hundred commands in one turn cost the leader one sync."""
    with network(tmp_path) as net:
        leader = net.elect()
        turn_for(net, 0.3)
        synced: list[int] = []
        outcomes = [net.propose(leader, f"c{number}") for number in range(100)]
        net.masters[leader].step()
        monkeypatch.setattr("coordinator.core.raft.storage.log._fdatasync", synced.append)
        net.masters[leader].step()
        assert len(synced) == 1
        net.run(lambda: all(outcomes))


def test_a_disk_that_fails_stops_the_master(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sync error propagates from the step and nothing is acknowledged; RaftNode then stops."""
    with network(tmp_path) as net:
        leader = net.elect()
        outcome = net.propose(leader, "lost")
        net.masters[leader].step()

        def full(fd: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr("coordinator.core.raft.storage.log._fdatasync", full)
        with pytest.raises(OSError, match="No space left"):
            net.masters[leader].step()
        assert not outcome
        monkeypatch.undo()


def test_partitioned_master_reports_no_leader(tmp_path: Path) -> None:
    """A master does not report a leader that it cannot reach; unmodified PySyncObj would do so forever."""
    with network(tmp_path) as net:
        leader = net.elect()
        away = others(net, leader)[0]
        assert net.masters[away].leader_id == leader
        cut_off(net, away)
        assert net.masters[away].leader_id is None
        turn_for(net, 5.0)
        assert net.masters[away].leader_id is None
        bring_back(net, away)
        net.run(lambda: net.masters[away].leader_id == leader)
        cut_off(net, leader)
        net.run(lambda: net.masters[leader].leader_id is None)
