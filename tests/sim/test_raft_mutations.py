"""Show that each Raft protection is needed: without it one of a few seeds fails, and with it that seed passes.

Each hazard or protection, and the test that covers it:

    the log is never synced and has no checksums    WITHOUT["sync_of_the_log"], raft/test_bare_pysyncobj.py
    term and vote are durable before they are sent      WITHOUT["sync_of_the_vote"]
    directory entries are synced too                    WITHOUT["sync_of_the_names"]
    entries are acknowledged only when durable          WITHOUT["sync_before_answering"]
    the same holds after a failed sync                  WITHOUT["second_write_after_a_failed_sync"]
    the log is truncated only on conflict               test_a_log_is_truncated_on_conflict_only,
                                                        raft/test_bare_pysyncobj.py
    the commit index must therefore be clamped          WITHOUT["clamp_of_the_commit_index"]
    responses carry the term                            test_responses_from_another_term_are_ignored
    a rejection names the index to resume from          test_append_rejection_includes_the_index_to_resume_from
    voters that hear a leader ignore candidates         WITHOUT["steady_voters"]
    the lease counts from the send time                 WITHOUT["lease_from_sending"]
    the lease also elapses while the machine sleeps     WITHOUT["clock_that_counts_sleep"], test_clock.py
    a replicated method raises                          raft/test_bare_pysyncobj.py, raft/test_consensus.py
    a snapshot fails to load                            raft/test_bare_pysyncobj.py, raft/test_snapshot.py
    snapshots fork the process                          raft/test_bare_pysyncobj.py
    pickles are accepted from any peer                  raft/test_bare_pysyncobj.py, raft/test_engine.py
    LEADER_CHANGED is taken to mean "not committed"     WITHOUT["doubt_about_leader_changed"]
    snapshots omit some attributes                      raft/test_bare_pysyncobj.py
    an election becomes due within a tick               WITHOUT["one_look_at_the_clock"]
    a master that lost its disk does not vote           WITHOUT["silence_of_empty_disks"]
    membership changes overlap                          raft/test_bare_pysyncobj.py, test_raft_membership.py
    a read does not share a barrier already in flight   WITHOUT["barrier_of_its_own"]
    the log is compacted without a durable snapshot WITHOUT["sync_of_the_snapshot"], raft/test_bare_pysyncobj.py

Each row has its own plan with only the relevant faults, so that few seeds are needed.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from pysyncobj.node import Node

from coordinator.api.v1 import command_pb2
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.elections import Protections
from coordinator.core.raft.protocol.proposals import Proposals
from coordinator.core.raft.storage.segment import Segment
from coordinator.core.raft.transport.frames import Message
from tests.sim.raft.checks import WatchedJournal
from tests.sim.raft.disk import Disk, installed
from tests.sim.raft.faults import Plan
from tests.sim.raft.world import Mutation, run_seed
from tests.sim.seeds import SeedFailed
from tests.support.raft.network import network


class CutOnOverlap(WatchedJournal):
    """Truncates the log on every overlapping append, as PySyncObj requests."""

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        self._truncate(self._entries[entryFrom][1])


class TrustsTheCache(WatchedJournal):
    """Assumes that a sync makes everything in the page cache at startup durable."""

    def _rewrite_unmarked(self, segment: Segment) -> None:
        pass


class Unclamped(Consensus):
    """Accepts the leader's commit index without clamping it."""

    def _adjust_append(self, node: Node, message: Message) -> None:
        told = message["commit_index"]
        super()._adjust_append(node, message)
        message["commit_index"] = told


class StandsWhenDue(Consensus):
    """Lets PySyncObj start an election by its own clock reading, which may be later than the master's."""

    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        tick = self._engine.tick
        self._engine.tick = lambda *, may_campaign: tick(may_campaign=True)  # type: ignore[method-assign]


async def share_any_barrier(self: Proposals, timeout_s: float | None = None) -> None:
    """Replace Proposals.barrier with a version in which callers share a barrier that is already in flight."""
    if self._barrier_runner is None:
        barrier = command_pb2.Command(cause="barrier", barrier=command_pb2.Barrier())
        runner: Any = asyncio.ensure_future(self.propose(barrier))
        runner.add_done_callback(lambda _: setattr(self, "_barrier_runner", None))
        self._barrier_runner = runner
    await asyncio.shield(self._barrier_runner)


@dataclass(frozen=True, slots=True)
class Row:
    """A mutation, the faults that expose it, and the number of seeds to try."""

    mutation: Mutation
    plan: Plan
    seeds: int
    finding: str
    """The failure message must contain this."""


POWER = Plan(seconds=2.0, fault_every_s=0.2, kinds=("power", "power_all", "power_in_disk"))
WITHOUT = {
    "sync_of_the_log": Row(Mutation(lies_about=("journal-*",)), POWER, 10, "journal-"),
    "sync_of_the_vote": Row(Mutation(lies_about=("vote*",)), POWER, 10, "vote.json"),
    "sync_of_the_snapshot": Row(
        Mutation(lies_about=("snapshot*",)),
        Plan(seconds=5.0, fault_every_s=1.0, kinds=("power_all",), think_s=0.02),
        20,
        "disk/snapshot",
    ),
    "sync_of_the_names": Row(Mutation(lies_about=("/",)), POWER, 10, "durable and committed"),
    "sync_before_answering": Row(
        Mutation(Protections(sync_before_response=False)), POWER, 20, "without the committed entry"
    ),
    "second_write_after_a_failed_sync": Row(
        Mutation(journal_type=TrustsTheCache),
        Plan(seconds=5.0, fault_every_s=0.25, kinds=(*["failing_disk"] * 3, "power"), think_s=0.02),
        20,
        "checksum mismatch",
    ),
    "clamp_of_the_commit_index": Row(
        Mutation(consensus_type=Unclamped),
        Plan(seconds=3.0, fault_every_s=0.15, kinds=("strand", "congest")),
        100,
        "another one",
    ),
    "steady_voters": Row(
        Mutation(Protections(leader_stickiness=False)),
        Plan(seconds=4.0, fault_every_s=0.3, kinds=("hole",), think_s=2.0),
        60,
        "hold the lease at the same time",
    ),
    "lease_from_sending": Row(
        Mutation(Protections(lease_from_send_time=False)),
        Plan(seconds=4.0, fault_every_s=0.3, kinds=("pause", "slow_net"), think_s=0.02),
        60,
        "hold the lease at the same time",
    ),
    "clock_that_counts_sleep": Row(
        Mutation(clocks_stop_in_pauses=True),
        Plan(seconds=4.0, fault_every_s=0.3, kinds=("pause",), think_s=0.02),
        60,
        "hold the lease at the same time",
    ),
    "silence_of_empty_disks": Row(
        Mutation(trusts_empty_disks=True),
        Plan(seconds=4.0, fault_every_s=0.25, kinds=("lose_disk", "kill", "cut_off"), think_s=0.03),
        30,
        "without the committed entry",
    ),
    "one_look_at_the_clock": Row(
        Mutation(consensus_type=StandsWhenDue),
        Plan(seconds=4.0, fault_every_s=0.25, kinds=("lose_disk", "cut_off"), think_s=0.5, preempted_share=0.2),
        60,
        "stood for election with a disk",
    ),
    "barrier_of_its_own": Row(
        Mutation(barrier=share_any_barrier),
        Plan(seconds=2.0, fault_every_s=0.5, kinds=("slow_net", "hole"), think_s=0.005, clients=10),
        20,
        "is not linearizable",
    ),
    "doubt_about_leader_changed": Row(
        Mutation(takes_leader_changed_for_denied=True),
        Plan(seconds=3.0, fault_every_s=0.2, kinds=("hole", "cut_off", "pause"), think_s=0.02, clients=5),
        30,
        "though its client heard",
    ),
}


@pytest.mark.campaign
@pytest.mark.parametrize("name", WITHOUT)
def test_disabling_a_protection_fails_a_seed(name: str) -> None:
    """Without each protection, one of a few seeds fails in the expected way. With it, that seed passes."""
    row = WITHOUT[name]
    for seed in range(row.seeds):
        try:
            run_seed(seed, row.plan, row.mutation)
        except SeedFailed as failure:
            first = str(failure).partition("\n")[0]
            if row.finding in first:
                run_seed(seed, row.plan)
                return
    raise AssertionError(f"{row.seeds} seeds do without {name}")


@pytest.mark.parametrize("is_protected", [True, False])
def test_a_log_is_truncated_on_conflict_only(is_protected: bool) -> None:
    """Acknowledged entries survive a power cut during a repeated append.

    The window lies between the truncation and the sync of one step, and about one random run in a hundred hits it. With
    CutOnOverlap, 5 of 600 seeds with congested links and power cuts lost "durable and committed" entries.
    """
    disk = Disk(random.Random(1))
    with installed():
        raft_log = (WatchedJournal if is_protected else CutOnOverlap)(disk.path, "test/m1", 4_000)
        entries = [(b"command", index, 1) for index in range(1, 7)]
        for entry in entries:
            raft_log.add(*entry)
        raft_log.sync()
        # PySyncObj does this for an append of entries 3 and 4.
        raft_log.deleteEntriesFrom(2)
        for entry in entries[2:4]:
            raft_log.add(*entry)
        disk.lose_power()
        found = WatchedJournal(disk.path, "test/m1", 4_000)
        assert (list(found) == entries) is is_protected


@pytest.mark.parametrize("is_protected", [True, False])
def test_responses_from_another_term_are_ignored(tmp_path: Path, is_protected: bool) -> None:
    """A response from an earlier term commits an entry only if the term check is disabled.

    A random run is unlikely to find this: the response would have to outlive two elections on one connection.
    """
    protections = Protections(check_response_term=is_protected)
    with network(tmp_path, protections=protections) as net:
        leader = net.elect()
        master = net.masters[leader]
        before = master.commit_index
        others = [id for id in net.ids if id != leader]
        for id in others:
            net.links[id].disconnected(leader)
        net.propose(leader, "pending")
        master.step()
        answer = {"type": "next_node_idx", "next_node_idx": before + 2, "reset": False, "success": True}
        master.receive(Node(others[0]), answer | {"term": master.term - 1, "sent_at_us": 0})
        master.step()
        assert master.commit_index == (before if is_protected else before + 1)


@pytest.mark.parametrize("is_protected", [True, False])
def test_append_rejection_includes_the_index_to_resume_from(tmp_path: Path, is_protected: bool) -> None:
    """A follower with 80 conflicting entries is repaired in a few round trips. Plain PySyncObj needs one per entry.

    A random run would not notice: it would only be slower, and its links are fast.
    """
    with network(tmp_path, protections=Protections(resume_at_commit=is_protected)) as net:
        old = net.elect()
        others = [id for id in net.ids if id != old]
        for id in others:
            net.cut(old, id)
        for number in range(80):
            net.propose(old, f"lost-{number}")
        net.run(lambda: net.leader() not in (None, old))
        new = net.leader()
        assert new is not None
        for number in range(80):
            net.commit(new, f"kept-{number}")
        # The next leader starts probing at the end of its log, where the follower has a different entry.
        third = next(id for id in others if id != new)
        net.run(lambda: net.masters[new].transfer(third) == 0)
        net.run(lambda: net.leader() == third)
        refusals = []
        receive = net.masters[third].receive

        def count(node: Node, message: Message) -> None:
            if message["type"] == "next_node_idx" and message["reset"]:
                refusals.append(message["next_node_idx"])
            receive(node, message)

        net.links[third].setOnMessageReceivedCallback(count)
        net.repair(old, third)
        net.run(lambda: net.masters[old].applied_index == net.masters[third].applied_index, seconds=20.0)
        assert len(refusals) < 5 if is_protected else len(refusals) > 40, len(refusals)
